//! The cluster key of a running node. A rotation (`cluster::rotation`) stores the new key as `DIR/cluster.key`, even if
//! `--cluster-key` names another file. That file may be read-only, so it keeps the old key.

use crate::node::Node;
use quire_node_util::files::replace_file;
use quire_node_util::lock::lock;
use quire_node_util::text::hex;
use quire_raft::{ClusterKey, KeyError, KeyPhase, KeySecret, RotationError, StartError};
use ring::hmac;
use std::io::{self, ErrorKind::NotFound};
use std::path::{Path, PathBuf};
use tracing::info;

/// The name of the key file in a data directory.
pub const KEY_FILE: &str = "cluster.key";

/// Returns the rotated key in the data directory if it belongs to the same cluster as `given` and is not older, or else
/// `given`. Fails if the rotated key can't be read, as `given` may be revoked.
pub fn newest(data_dir: &Path, given: ClusterKey) -> Result<ClusterKey, KeyError> {
    const UNROTATED_BYTES: u64 = 32;
    let path = data_dir.join(KEY_FILE);
    if path
        .metadata()
        .map_or_else(|error| error.kind() == NotFound, |metadata| metadata.len() == UNROTATED_BYTES)
    {
        return Ok(given);
    }
    let own = ClusterKey::load(path)?;
    Ok(if own.cluster_id() == given.cluster_id() && own.generation() >= given.generation() {
        own
    } else {
        given
    })
}

/// A phase of a key rotation failed on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RotateKeyError {
    #[error(transparent)]
    Rotation(#[from] RotationError),
    #[error("{}: {error}", path.display())]
    Store { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Transport(#[from] StartError),
}

impl Node {
    /// The generation of the secret that this node signs with.
    pub fn key_generation(&self) -> u64 {
        lock(&self.parts.key).generation()
    }

    /// The latest generation that this node trusts.
    pub(crate) fn latest_key_generation(&self) -> u64 {
        lock(&self.parts.key).secrets().map(|secret| secret.generation).max().unwrap_or_default()
    }

    /// Keys for the connections that `quire run --listen` forwards between machines: one per trusted secret, the
    /// signing secret's first. They reveal nothing of the secrets.
    pub(crate) fn forwarding_keys(&self) -> Vec<String> {
        let derive = |secret: &KeySecret| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &secret.bytes);
            hex(hmac::sign(&key, b"quire run forwarding v1").as_ref())
        };
        lock(&self.parts.key).secrets().map(derive).collect()
    }

    /// Applies one phase of a key rotation, and stores the key durably. Blocks.
    pub(crate) fn rotate_key(&self, secret: KeySecret, phase: KeyPhase) -> Result<(), RotateKeyError> {
        // Use a separate lock: the key's own lock must not be held during disk I/O.
        let _guard = lock(&self.rotating);
        let before = lock(&self.parts.key).clone();
        let key = before.rotated(secret, phase)?;
        if key != before {
            let path = self.config().data_dir.join(KEY_FILE);
            replace_file(&path, &key.encode()).map_err(|error| RotateKeyError::Store { path, error })?;
            self.raft().set_key(&key)?;
            *lock(&self.parts.key) = key;
            info!(generation = secret.generation, ?phase, "rotating the cluster key");
        }
        Ok(())
    }
}
