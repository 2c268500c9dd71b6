//! The keys of encrypted archives.
//!
//! A key is a post-quantum age identity. age has no signatures, so whoever has the public half can forge files. That half
//! is therefore never printed or stored, and a key is named by its *fingerprint*, the SHA-256 of the public half's text.

use age::pq::{Identity, Recipient};
use age::secrecy::ExposeSecret as _;
use quire_node_util::text::hex;
use ring::digest::{SHA256, digest};
use std::fmt;
use std::sync::Arc;

/// The environment variable with the keys, separated by commas. The first one starts new archives.
pub const KEY_VARIABLE: &str = "QUIRE_ARCHIVE_KEY";

/// An archive can't be used with this process's keys, or with this URL. No variant holds a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The variable is unset or empty.
    #[error(
        "{KEY_VARIABLE} is not set, and an archive with the prefix age+ needs it. Set it to the archive's key; \
         `quire archive-key` makes one for a new archive"
    )]
    Missing,
    /// The variable's entry with this number, counted from 1, can't be parsed.
    #[error(
        "key {0} of {KEY_VARIABLE} is not valid: it must be a whole post-quantum key, from AGE-SECRET-KEY-PQ-1 on and \
         without quotes. Separate keys by commas. `quire archive-key` makes one for a new archive"
    )]
    Malformed(usize),
    /// The archive needs the key with this fingerprint.
    #[error(
        "{KEY_VARIABLE} lacks the key that the archive is encrypted with (fingerprint {}): add that key",
        abbreviate(.0)
    )]
    Wrong(String),
    /// The URL lacks the prefix.
    #[error("the archive is encrypted: put age+ before its URL, and set {KEY_VARIABLE}")]
    Encrypted,
    /// The URL has the prefix.
    #[error("the archive is not encrypted, but its URL begins with age+: remove that, or name a new archive")]
    NotEncrypted,
}

/// A key. Clones share it.
#[derive(Clone)]
pub struct ArchiveKey(Arc<KeyPair>);

struct KeyPair {
    identity: Identity,
    recipient: Recipient,
    fingerprint: String,
}

impl ArchiveKey {
    fn new(identity: Identity) -> ArchiveKey {
        let recipient = identity.to_public();
        let fingerprint = hex(digest(&SHA256, recipient.to_string().as_bytes()).as_ref());
        ArchiveKey(Arc::new(KeyPair { identity, recipient, fingerprint }))
    }

    /// The name of the key, in hexadecimal. It isn't secret.
    pub fn fingerprint(&self) -> &str {
        &self.0.fingerprint
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.0.identity
    }

    pub(crate) fn recipient(&self) -> &Recipient {
        &self.0.recipient
    }
}

impl fmt::Debug for ArchiveKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ArchiveKey({})", self.fingerprint())
    }
}

/// One or more keys.
#[derive(Clone, Debug)]
pub struct ArchiveKeys {
    first: ArchiveKey,
    others: Vec<ArchiveKey>,
}

impl ArchiveKeys {
    /// The keys in [`KEY_VARIABLE`].
    pub fn from_env() -> Result<ArchiveKeys, KeyError> {
        ArchiveKeys::parse(&std::env::var_os(KEY_VARIABLE).unwrap_or_default().to_string_lossy())
    }

    /// Parses a value of [`KEY_VARIABLE`].
    pub fn parse(text: &str) -> Result<ArchiveKeys, KeyError> {
        let mut keys = Vec::new();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let identity = entry.parse().map_err(|_| KeyError::Malformed(keys.len() + 1))?;
            keys.push(ArchiveKey::new(identity));
        }
        let mut keys = keys.into_iter();
        Ok(ArchiveKeys { first: keys.next().ok_or(KeyError::Missing)?, others: keys.collect() })
    }

    /// The key of new archives.
    pub fn first(&self) -> &ArchiveKey {
        &self.first
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ArchiveKey> {
        std::iter::once(&self.first).chain(&self.others)
    }

    pub(crate) fn find(&self, fingerprint: &str) -> Result<&ArchiveKey, KeyError> {
        let found = self.iter().find(|key| key.fingerprint() == fingerprint);
        found.ok_or_else(|| KeyError::Wrong(fingerprint.escape_debug().to_string()))
    }
}

/// The beginning of a fingerprint, as messages show it.
pub fn abbreviate(fingerprint: &str) -> String {
    format!("{fingerprint:.16}")
}

/// Generates a key, and returns its secret text.
pub fn generate() -> String {
    Identity::generate().to_string().expose_secret().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_as_people_write_it() {
        let (new, old) = (generate(), generate());
        let fingerprint = |text: &str| ArchiveKeys::parse(text).unwrap().first().fingerprint().to_owned();
        for list in [format!("{new},{old}"), format!(" {new} , {old},\r\n")] {
            let keys = ArchiveKeys::parse(&list).unwrap();
            assert_eq!(keys.first().fingerprint(), fingerprint(&new));
            assert!(keys.find(&fingerprint(&old)).is_ok());
        }
    }

    #[test]
    fn a_mistake_is_named_by_its_position() {
        let key = generate();
        let error = |text: &str| ArchiveKeys::parse(text).unwrap_err();
        assert_eq!(error(" "), KeyError::Missing);
        assert_eq!(error("a passphrase"), KeyError::Malformed(1));
        assert_eq!(error(&format!("\"{key}\"")), KeyError::Malformed(1));
        assert_eq!(error(&format!("{key},{}", &key[..key.len() - 1])), KeyError::Malformed(2));
    }

    #[test]
    fn debug_output_has_neither_half() {
        let keys = ArchiveKeys::parse(&generate()).unwrap();
        assert_eq!(format!("{:?}", keys.first()), format!("ArchiveKey({})", keys.first().fingerprint()));
    }
}
