//! Chooses the key with which a handle writes, and refuses an archive that its URL or keys don't fit.
//!
//! An archive has one key for life. The manifest names it. If the manifest is lost, the files' headers do, and only an
//! archive without either gets the first key of the list. Every writer reads the manifest or creates one before it
//! uploads or removes a file, so a wrong key changes nothing.

use super::Archive;
use super::content::RangeReader;
use super::listing::FileListing;
use crate::ArchiveError;
use crate::key::{ArchiveKey, ArchiveKeys, KeyError};
use quire_node_util::lock::lock;
use std::sync::Mutex;

/// The keys of a handle to an encrypted archive.
#[derive(Debug)]
pub(super) struct Keyring {
    /// An error is reported only on use, as the witness needs no key.
    keys: Result<ArchiveKeys, KeyError>,
    /// The archive's key, once the manifest or a file has named it.
    chosen: Mutex<Option<ArchiveKey>>,
}

impl Keyring {
    pub(super) fn new(keys: Result<ArchiveKeys, KeyError>) -> Keyring {
        Keyring { keys, chosen: Mutex::default() }
    }

    pub(super) fn keys(&self) -> Result<&ArchiveKeys, KeyError> {
        self.keys.as_ref().map_err(KeyError::clone)
    }

    /// The key for new files and manifests.
    pub(super) fn write_key(&self) -> Result<ArchiveKey, KeyError> {
        let first = self.keys()?.first();
        Ok(lock(&self.chosen).as_ref().unwrap_or(first).clone())
    }

    fn choose(&self, fingerprint: &str) -> Result<(), KeyError> {
        *lock(&self.chosen) = Some(self.keys()?.find(fingerprint)?.clone());
        Ok(())
    }
}

impl Archive {
    /// The fingerprint of an encrypted archive's key, once this handle has read or written the manifest.
    pub fn key_fingerprint(&self) -> Option<String> {
        let chosen = lock(&self.keyring.as_ref()?.chosen);
        chosen.as_ref().map(|key| key.fingerprint().to_owned())
    }

    /// Fails if the URL demands encryption, and there is no valid key.
    pub(super) fn check_has_keys(&self) -> Result<(), KeyError> {
        self.keyring.as_ref().map_or(Ok(()), |keyring| keyring.keys().map(drop))
    }

    /// Chooses the key that a manifest or a takeover record names. `None` stands for a plain archive.
    pub(super) fn choose_key(&self, fingerprint: Option<&str>) -> Result<(), KeyError> {
        match (&self.keyring, fingerprint) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err(KeyError::Encrypted),
            (Some(_), None) => Err(KeyError::NotEncrypted),
            (Some(keyring), Some(fingerprint)) => keyring.choose(fingerprint),
        }
    }

    /// Chooses the key of an encrypted archive before its first change by a new owner, even if it has no manifest.
    pub(super) async fn choose_key_as_owner(&self) -> Result<(), ArchiveError> {
        let Some(keyring) = &self.keyring else { return Ok(()) };
        if self.manifest().await?.is_some() {
            return Ok(());
        }
        let mut listing = FileListing::new(self, self.prefix().cloned());
        while let Some((database, file)) = listing.next().await? {
            match RangeReader::open(&self.of(&database), &file).await.map(|reader| reader.key_fingerprint()) {
                Ok(Some(fingerprint)) => return Ok(keyring.choose(&fingerprint)?),
                // A tombstone names no key.
                Ok(None) => {}
                Err(why) if why.is_lost() => {}
                Err(why) => return Err(why),
            }
        }
        Ok(keyring.choose(keyring.keys()?.first().fingerprint())?)
    }
}
