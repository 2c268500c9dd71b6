//! What a node's lifecycle remembers across restarts: `DIR/state`, one JSON object.
//!
//! | key | value |
//! |---|---|
//! | `version` | 1 |
//! | `joiner` | whether the directory was created with `--join` |
//! | `entering` | `"founder"` or `"joiner"` until the node has become a member, else `null` |
//! | `wants_vote` | whether the node asks for a vote when it has none |
//! | `had_peers` | whether the cluster has ever had another member |
//! | `incarnation` | the cluster's incarnation, as a number; 0 if it is unknown |
//!
//! Versions up to 0.2.0 have the empty files `joiner`, `vote-lent` and `raft/log/admitted` instead.

use super::directory::{DataDirError, exists};
use crate::config::Config;
use quire_node_core::lifecycle::{Entrance, LifecycleRecord};
use quire_node_util::files::replace_file;
use quire_raft::Incarnation;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

const FILE: &str = "state";
const VERSION: u64 = 1;

#[derive(Serialize, Deserialize)]
struct StateFile {
    version: u64,
    joiner: bool,
    entering: Option<Entrance>,
    wants_vote: bool,
    had_peers: bool,
    incarnation: u64,
}

pub(crate) fn encode(record: LifecycleRecord) -> Vec<u8> {
    let LifecycleRecord { is_joiner: joiner, entering, wants_vote, had_peers, incarnation } = record;
    let incarnation = Incarnation::encode(incarnation);
    serde_json::to_vec(&StateFile { version: VERSION, joiner, entering, wants_vote, had_peers, incarnation })
        .unwrap_or_default()
}

pub(crate) fn decode(bytes: &[u8]) -> Result<LifecycleRecord, String> {
    let corrupt = |error| {
        format!(
            "it is corrupt ({error}). If this node was a member of its cluster, delete the file; otherwise use an \
             empty data directory"
        )
    };
    let value: serde_json::Value = serde_json::from_slice(bytes).map_err(corrupt)?;
    if let Some(version) = value["version"].as_u64().filter(|version| *version != VERSION) {
        return Err(format!(
            "it has version {version}, and this build of Quire reads version {VERSION}: run the version that wrote it"
        ));
    }
    let StateFile { joiner, entering, wants_vote, had_peers, incarnation, .. } =
        serde_json::from_value(value).map_err(corrupt)?;
    Ok(LifecycleRecord {
        is_joiner: joiner,
        entering,
        wants_vote,
        had_peers,
        incarnation: Incarnation::decode(incarnation),
    })
}

/// Durably replaces the file. Blocks.
pub(crate) fn store(directory: &Path, record: LifecycleRecord) -> Result<(), DataDirError> {
    let path = directory.join(FILE);
    replace_file(&path, &encode(record)).map_err(|error| DataDirError::Io { path, error })
}

/// Reads the file of a locked directory. Creates it for a new directory, and from an earlier version's files.
pub(crate) fn load(config: &Config) -> Result<LifecycleRecord, DataDirError> {
    let directory = &config.data_dir;
    let path = directory.join(FILE);
    let stored = match std::fs::read(&path) {
        Ok(bytes) => Some(decode(&bytes).map_err(|reason| DataDirError::Identity { path, reason })?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(DataDirError::Io { path, error }),
    };
    let markers = ["joiner", "vote-lent", "raft/log/admitted"].map(|name| directory.join(name));
    let (was_joiner, has_lent) = (exists(&markers[0])?, exists(&markers[1])?);
    let mut record = stored.unwrap_or_default();
    let is_new = !exists(&directory.join("identity"))?;
    record.is_joiner |= was_joiner || is_new && !config.join.is_empty();
    record.wants_vote |= has_lent;
    // A default record says no more than a missing file.
    if record != stored.unwrap_or_default() {
        match store(directory, record) {
            // A node is upgraded on a full disk, too: the markers stay until the next start.
            Err(_) if !is_new => return Ok(record),
            stored => stored?,
        }
    }
    for marker in markers {
        // One that remains is read again at the next start.
        let _ = std::fs::remove_file(marker);
    }
    Ok(record)
}
