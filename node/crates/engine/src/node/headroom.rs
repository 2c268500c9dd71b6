//! What a node can run out of: disk space, and the validity of its HTTPS certificate. The server measures both.

use serde::{Deserialize, Serialize};

/// The latest measurements.
#[derive(Clone, Copy, Debug, Default)]
pub struct Headroom {
    /// The fuller one of the disks of the log and of the databases.
    pub disk: Option<DiskSpace>,
    /// When the certificate in use expires, in seconds since 1970.
    pub certificate_expiry: Option<i64>,
}

/// The space on a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// What the node's user can still write.
    pub free_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
}
