//! The cluster key of a running node. A rotation (`cluster::rotation`) stores the new key as `DIR/cluster.key`, even if
//! `--cluster-key` names another file. That file may be read-only, so it keeps the old key.
//!
//! So that a node never falls back to that revoked key, `DIR/key-generation` records the generation that it has signed
//! with: a decimal number and a newline. It is written after the key, and is absent before the first rotation.

use crate::node::Node;
use quire_node_util::files::replace_file;
use quire_node_util::lock::lock;
use quire_node_util::text::hex;
use quire_raft::{ClusterKey, KeyError, KeyPhase, KeySecret, RotationError, StartError};
use ring::hmac;
use std::io::{self, ErrorKind::NotFound, ErrorKind::QuotaExceeded, ErrorKind::StorageFull};
use std::path::{Path, PathBuf};
use tracing::{info, warn};

/// The name of the key file in a data directory.
pub const KEY_FILE: &str = "cluster.key";
const GENERATION_FILE: &str = "key-generation";
const LOST_KEY_REMEDY: &str = "replace it with cluster.key from another member's data directory";

/// Returns the rotated key in the data directory if it belongs to the same cluster as `given` and is not older, or else
/// `given`. Fails if the rotated key can't be read, as `given` may be revoked.
pub fn newest(data_dir: &Path, given: ClusterKey) -> Result<ClusterKey, KeyError> {
    const UNROTATED_BYTES: usize = 32;
    let path = data_dir.join(KEY_FILE);
    match std::fs::read(&path) {
        Err(error) if error.kind() == NotFound => return Ok(given),
        Ok(bytes) if ClusterKey::decode(&bytes).is_none() => {
            let reason = "the file is corrupt, or was written by a later version of Quire".into();
            return Err(KeyError { path, reason, remedy: LOST_KEY_REMEDY.into() });
        }
        Ok(bytes) if bytes.len() == UNROTATED_BYTES => return Ok(given),
        _ => {}
    }
    let own = ClusterKey::load(path)?;
    Ok(if own.cluster_id() == given.cluster_id() && own.generation() >= given.generation() {
        own
    } else {
        given
    })
}

/// Fails if the node has signed with a later generation than `key` has. Otherwise records the key's generation.
pub(super) fn record_generation(data_dir: &Path, key: &ClusterKey) -> Result<(), KeyError> {
    let path = data_dir.join(GENERATION_FILE);
    let fail = |reason, remedy: &str| KeyError { path: path.clone(), reason, remedy: remedy.into() };
    let recorded = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == NotFound => Ok(0),
        Err(error) => Err(error.to_string()),
        Ok(text) => text.trim_end().parse::<u64>().map_err(|_| "the file is corrupt".to_owned()),
    };
    let recorded =
        recorded.map_err(|why| fail(why, "delete it if cluster.key beside it is the current key"))?;
    // After an interrupted rotation, another member's key may only trust the generation that this node has signed with.
    if key.secrets().all(|secret| secret.generation < recorded) {
        let reason = format!(
            "the file is missing or out of date: this node has used key generation {recorded}, but now has only \
             generation {}, which may be revoked",
            key.generation()
        );
        return Err(KeyError { path: data_dir.join(KEY_FILE), reason, remedy: LOST_KEY_REMEDY.into() });
    }
    if key.generation() > recorded {
        match replace_file(&path, format!("{}\n", key.generation()).as_bytes()) {
            // The key itself is stored, and a node with a full disk must still start, to serve reads.
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                warn!("can't write {} until the next start: {error}", path.display());
            }
            stored => stored.map_err(|error| fail(error.to_string(), "make the data directory writable"))?,
        }
    }
    Ok(())
}

/// A phase of a key rotation failed on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RotateKeyError {
    #[error(transparent)]
    Rotation(#[from] RotationError),
    #[error("{}: {error}", path.display())]
    Store { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Generation(#[from] KeyError),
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

    /// Keys for the connections that `quire run --listen` forwards between machines.
    pub(crate) fn forwarding_keys(&self) -> Vec<String> {
        self.derive_keys("quire run forwarding v1")
    }

    /// One key for this purpose per trusted secret, the signing secret's first. They reveal nothing of the secrets.
    pub(super) fn derive_keys(&self, purpose: &str) -> Vec<String> {
        let derive = |secret: &KeySecret| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &secret.bytes);
            hex(hmac::sign(&key, purpose.as_bytes()).as_ref())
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
            record_generation(&self.config().data_dir, &key)?;
            self.raft().set_key(&key)?;
            *lock(&self.parts.key) = key;
            self.update_local_auth();
            info!(generation = secret.generation, ?phase, "rotating the cluster key");
        }
        Ok(())
    }
}
