//! Tracks a write by another program to the file of an open database, from its discovery until a full scan finishes
//! without a further write.
//!
//! Meanwhile the side file gets only blank stamps. So if the node stops or closes the database, it scans the entire
//! file when it reopens the database.

use crate::db::storage::stamp::Stamp;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether another program has written the database file.
#[derive(Debug, Default)]
pub(crate) struct ExternalWrites {
    /// A write was detected, and no scan has begun since.
    needs_scan: AtomicBool,
    /// A scan is running.
    is_scanning: AtomicBool,
}

impl ExternalWrites {
    /// Requests a scan if the file no longer matches the last checkpoint's stamp. No checkpoint may be running.
    pub(crate) fn check_stamp(&self, stamp: Stamp, path: &Path) {
        if stamp.is_clean() && !stamp.matches_file(path) {
            self.request_scan();
        }
    }

    /// The stamp to store in the side file: blank while an external write is unresolved.
    pub(crate) fn stamp_to_store(&self, stamp: Stamp) -> Stamp {
        let is_in_doubt = self.needs_scan() || self.is_scanning.load(Ordering::SeqCst);
        if is_in_doubt && stamp.mark.is_none() { stamp.blank() } else { stamp }
    }

    pub(crate) fn needs_scan(&self) -> bool {
        self.needs_scan.load(Ordering::SeqCst)
    }

    pub(crate) fn request_scan(&self) {
        self.needs_scan.store(true, Ordering::SeqCst);
    }

    /// Returns true if a scan is needed and none is running; the caller must then start the scan.
    pub(crate) fn claim_scan(&self) -> bool {
        self.needs_scan() && !self.is_scanning.swap(true, Ordering::SeqCst)
    }

    /// Clears the request, as the scan that begins now covers all writes so far.
    pub(crate) fn begin_scan(&self) {
        self.needs_scan.store(false, Ordering::SeqCst);
    }

    pub(crate) fn end_scan(&self) {
        self.is_scanning.store(false, Ordering::SeqCst);
    }
}
