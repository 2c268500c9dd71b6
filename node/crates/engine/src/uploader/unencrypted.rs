//! Reports a plain archive where an encrypted one is expected, or seems to be intended.

use crate::node::Node;
use quire_node_archive::key::{ArchiveKeys, KeyError};
use quire_node_archive::url::is_encrypted;
use quire_node_core::faults::FaultCause;

const UNENCRYPTED: &str = "the archive is not encrypted, although expect-encryption is on, as in a copy of an \
                           encrypted archive. Begin a new one with `quire config set archive age+URL` and delete this \
                           one, or accept it with `quire config set expect-encryption off`";
const KEY_UNUSED: &str = "warning: it has QUIRE_ARCHIVE_KEY, but the archive is not encrypted. Begin a new one with \
                          `quire config set archive age+URL`";

/// Follows the settings, until the node stops.
pub(super) async fn run(node: &Node) {
    let mut settings = node.settings().watch();
    let has_key = !matches!(ArchiveKeys::from_env(), Err(KeyError::Missing));
    loop {
        let shared = settings.borrow_and_update().clone();
        let is_plain = shared.archive.is_some_and(|url| !is_encrypted(&url));
        let is_unexpected = is_plain && shared.expect_encryption;
        let is_key_unused = is_plain && has_key && !is_unexpected;
        node.set_fault(FaultCause::ArchiveUnencrypted, is_unexpected.then(|| UNENCRYPTED.to_owned()));
        node.set_fault(FaultCause::ArchiveKeyUnused, is_key_unused.then(|| KEY_UNUSED.to_owned()));
        if settings.changed().await.is_err() {
            return;
        }
    }
}
