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

use super::directory::{DataDirError, exists};
use super::migrate;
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
    let mut record = stored.unwrap_or_default();
    migrate::read_markers(directory, &mut record)?;
    let is_new = !exists(&directory.join("identity"))?;
    record.is_joiner |= is_new && !config.join.is_empty();
    // A default record says no more than a missing file.
    if record != stored.unwrap_or_default() {
        match store(directory, record) {
            // A node is upgraded on a full disk, too: the markers stay until the next start.
            Err(_) if !is_new => return Ok(record),
            stored => stored?,
        }
    }
    migrate::remove_markers(directory);
    Ok(record)
}
