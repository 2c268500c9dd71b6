//! A node's data directory: its lock, its cluster key and its identity.
//!
//! ```text
//! DIR/lock          one process at a time
//! DIR/identity      which node of which cluster this directory belongs to
//! DIR/state         how far the node has come in entering its cluster
//! DIR/cluster.key   unless --cluster-key names another file, and the key was never rotated
//! DIR/key-generation  how often the key was rotated; refuses an older key
//! DIR/archive       the archive that this node has seen
//! DIR/events        what has happened in the cluster
//! DIR/flags         the flags for cluster settings at the last start
//! DIR/http-addr     where commands on this machine find the node
//! DIR/http-token    with local-auth, the password of those commands
//! DIR/names         the other members' names
//! DIR/restore/      databases being restored from the archive, when a cluster is formed
//! DIR/manifest      the state machine's durable position
//! DIR/raft/         Raft's log and vote
//! DIR/changes/      the change feeds
//! DIR/staging/      temporary files of loads and backups; emptied at startup
//! DIR/uploads/      records of unfinished multipart uploads to the archive
//! DIR/db/           databases, and the socket quire.sock
//! ```

use super::identity::Identity;
use super::key;
use crate::config::Config;
use nix::fcntl::{Flock, FlockArg};
use quire_raft::{ClusterKey, KeyError};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Why a node can't use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A file in the data directory can't be read or written.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// Another process holds this lock file.
    #[error("{}: another node is running on this data directory; stop it first, or use another one", .0.display())]
    Locked(PathBuf),
    /// The identity file or the cluster key is missing, is corrupt, or belongs to another node or cluster.
    #[error("{}: {reason}", path.display())]
    Identity {
        /// The file.
        path: PathBuf,
        /// What is wrong, and how to fix it.
        reason: String,
    },
    /// The cluster key can't be loaded or stored.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A node that joins has no key at this path.
    #[error(
        "can't become part of a cluster: a node that joins needs an invitation (quire invite) or the cluster's key: \
         copy cluster.key from a member to {}, or name it with --cluster-key",
        .0.display()
    )]
    NoKey(PathBuf),
}

/// Checks that a locked directory belongs to this node, and returns the cluster key. A new directory gets its key and
/// its identity.
pub(crate) fn identify(config: &Config) -> Result<ClusterKey, DataDirError> {
    let identity = config.data_dir.join("identity");
    let key = cluster_key(config)?;
    check_or_create_identity(&identity, Identity { cluster: key.cluster_id(), node: config.node_id })?;
    key::record_generation(&config.data_dir, &key)?;
    Ok(key)
}

/// Locks a data directory through its lock file at `path`. Fails if another process holds the lock.
pub fn lock(path: &Path) -> Result<Flock<File>, DataDirError> {
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path);
    let file = file.map_err(|error| DataDirError::Io { path: path.to_owned(), error })?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| DataDirError::Locked(path.to_owned()))
}

/// Loads the cluster key from `--cluster-key`, the data directory or an invitation. A key is generated only for a
/// new single-node cluster.
fn cluster_key(config: &Config) -> Result<ClusterKey, DataDirError> {
    let key = key::newest(&config.data_dir, find_key(config)?)?;
    if config.invitation_key.as_ref().is_some_and(|invited| invited.cluster_id() != key.cluster_id()) {
        let path = config.cluster_key.clone().unwrap_or_else(|| config.data_dir.join(key::KEY_FILE));
        let reason =
            "this key and the invitation belong to different clusters; use an empty data directory".into();
        return Err(DataDirError::Identity { path, reason });
    }
    // An earlier join may have stored the key of an outdated invitation, and been refused. Use the newer key.
    match &config.invitation_key {
        Some(invited) if invited.generation() > key.generation() => {
            let path = config.data_dir.join(key::KEY_FILE);
            let stored = quire_node_util::files::replace_file(&path, &invited.encode());
            stored.map(|()| invited.clone()).map_err(|error| DataDirError::Io { path, error })
        }
        _ => Ok(key),
    }
}

/// Fails for a path that is unreadable, as a node must not found a cluster over its own files.
pub(super) fn exists(path: &Path) -> Result<bool, DataDirError> {
    path.try_exists().map_err(|error| DataDirError::Io { path: path.to_owned(), error })
}

fn find_key(config: &Config) -> Result<ClusterKey, DataDirError> {
    if let Some(path) = &config.cluster_key {
        return Ok(ClusterKey::load(path)?);
    }
    let path = config.data_dir.join(key::KEY_FILE);
    if exists(&path)? {
        return Ok(ClusterKey::load(&path)?);
    }
    if let Some(key) = &config.invitation_key {
        key.save(&path)?;
        return Ok(key.clone());
    }
    if !config.join.is_empty() {
        return Err(DataDirError::NoKey(path));
    }
    if exists(&config.data_dir.join("identity"))? {
        let reason = "the cluster key is missing; restore it from another node of the cluster".into();
        return Err(DataDirError::Identity { path, reason });
    }
    Ok(ClusterKey::generate(&path)?)
}

/// Checks that the directory belongs to this node of this cluster; a new directory gets its identity file.
fn check_or_create_identity(path: &Path, expected: Identity) -> Result<(), DataDirError> {
    let io = |error| DataDirError::Io { path: path.to_owned(), error };
    let bad = |reason: String| DataDirError::Identity { path: path.to_owned(), reason };
    let found = match std::fs::read_to_string(path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return quire_node_util::files::replace_file(path, expected.encode().as_bytes()).map_err(io);
        }
        Err(error) => return Err(io(error)),
    };
    let found = Identity::decode(&found).map_err(|error| bad(error.to_string()))?;
    if found.cluster != expected.cluster {
        return Err(bad("this data directory belongs to another cluster (or the cluster key is wrong); \
                        use that cluster's key, or an empty directory"
            .into()));
    }
    if found.node != expected.node {
        let (configured, stored) = (expected.node, found.node);
        return Err(bad(format!(
            "this data directory belongs to node {stored}, not to node {configured}: start it with --node-id {stored}, or use an \
             empty directory"
        )));
    }
    Ok(())
}
