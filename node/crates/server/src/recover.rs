//! Recovery of a cluster that has permanently lost its quorum, on a survivor's data directory.
//! [`quire_raft::recover`] changes the Raft log; this file handles the directory's lock, identity and
//! manifest.

use nix::fcntl::Flock;
use quire_node_core::command::Command;
use quire_node_engine::node::directory::{DataDirError, lock};
use quire_node_engine::node::identity::Identity;
use quire_node_engine::node::manifest::Manifest;
use quire_raft::AppliedState;
use quire_raft::recover::{RecoverError, Recovery};
use std::fs::File;
use std::io;
use std::path::Path;

/// A directory can't be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The identity file or the lock file can't be opened.
    #[error(transparent)]
    Node(#[from] DataDirError),
    /// The directory belongs to no node, or to another one.
    #[error("{0}")]
    Directory(String),
    /// The Raft log can't be recovered.
    #[error(transparent)]
    Recover(#[from] RecoverError),
}

/// A stopped node's directory, locked, that can be recovered.
#[derive(Debug)]
pub struct Survivor {
    /// The cluster's id, in hexadecimal.
    pub cluster_id: String,
    /// The planned change to the Raft log.
    pub recovery: Recovery,
    /// Whether the node is one of a pair with a witness, so that its peer may have continued alone.
    pub has_witness: bool,
    _lock: Flock<File>,
}

impl Survivor {
    /// Locks and opens the directory of a stopped node. This may create files, so the process must run as the node's user.
    pub async fn open(dir: &Path, node_id: Option<u64>) -> Result<Survivor, RecoveryError> {
        let identity = dir.join("identity");
        // Read the identity before locking, so that no lock file is created in an unrelated directory.
        let stored_identity = match std::fs::read_to_string(&identity) {
            Ok(text) => Identity::decode(&text)
                .map_err(|why| RecoveryError::Directory(format!("{}: {why}", identity.display())))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(RecoveryError::Directory(format!(
                    "{} is not a node's data directory (it has no identity file); nothing to recover",
                    dir.display()
                )));
            }
            Err(error) => return Err(DataDirError::Io { path: identity, error }.into()),
        };
        let Identity { cluster, node } = stored_identity;
        if let Some(expected) = node_id.filter(|&id| id != node) {
            return Err(RecoveryError::Directory(format!(
                "{} belongs to node {node}, not to node {expected}",
                dir.display()
            )));
        }
        let dir_lock = lock(&dir.join("lock")).map_err(|error| match error {
            DataDirError::Locked(_) => RecoveryError::Directory(format!(
                "a node is running on {}; stop it first. If it still responds, check with `quire status` \
                 whether recovery is needed",
                dir.display()
            )),
            error => error.into(),
        })?;
        let path = dir.join("manifest");
        let manifest = Manifest::load(&path)
            .map_err(|error| RecoveryError::Directory(format!("{}: {error}", path.display())))?;
        let membership = (!manifest.membership.is_empty()).then(|| manifest.membership.into());
        let applied = AppliedState { position: manifest.position, membership, ahead: manifest.ahead };
        let recovery = Recovery::open(&dir.join("raft"), cluster, node, &applied).await?;
        // The manifest lags behind the log.
        let mut settings = manifest.settings;
        let replayed = recovery.scan_commands(|index, command| {
            if let Ok(Command::Configure(change)) = Command::decode(command) {
                settings.apply(index, change);
            }
        });
        replayed.await?;
        let has_witness = settings.has_witness() && recovery.plan().voters.len() <= 2;
        Ok(Survivor { cluster_id: stored_identity.cluster_id(), recovery, has_witness, _lock: dir_lock })
    }
}
