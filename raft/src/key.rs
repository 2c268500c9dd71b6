//! The cluster key: 32 random bytes that authenticate a machine as a member of the cluster.
//!
//! The file holds exactly the 32 raw bytes and is readable by its owner only. Everything else is derived from it
//! with HKDF-SHA256 (salt `quire cluster key v1`): the CA key with which every node issues its own certificate
//! (info `ca ed25519 seed`), the cluster id that is written into every file (info `cluster id`), the key of QUIC's
//! stateless resets (info `quic reset key ` and the node's id, u64), and that of its connection ids (info
//! `quic connection id key`).
//!
//! A rotated key keeps the cluster id of the original key, and has several secrets during a rotation. Its file uses
//! format version 2:
//!
//! ```text
//!     0   "QUIREKEY", u32 version 2
//!     12  16 bytes     the cluster's id
//!     28  secrets      each u64 generation, 32 bytes. The first signs this node's certificate; all are trusted
//!     …   u32          CRC-32 of all preceding bytes
//! ```

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use ring::rand::SecureRandom;

use crate::{KeyError, RotationError};

const KEY_BYTES: usize = 32;

const MAGIC: &[u8; 12] = b"QUIREKEY\x02\0\0\0";
const SECRET_BYTES: usize = 8 + KEY_BYTES;
/// Each interrupted rotation may leave a secret behind, until a later rotation succeeds.
const MAX_SECRETS: usize = 256;
const MAX_FILE_BYTES: usize = 32 + MAX_SECRETS * SECRET_BYTES;

/// The secrets shared by the nodes of one cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey {
    id: [u8; 16],
    /// The secret that signs this node's certificate.
    primary: KeySecret,
    /// Additional secrets that are trusted during a rotation.
    others: Vec<KeySecret>,
}

/// One secret of a key. A newer secret compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeySecret {
    /// 0 for a cluster's first secret.
    pub generation: u64,
    /// The secret's random bytes.
    pub bytes: [u8; KEY_BYTES],
}

/// A phase of a rotation. A phase may begin once all members have stored the previous phase, so that any two nodes
/// always trust each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPhase {
    /// Trusts the new secret, too.
    Trust,
    /// Signs with the new secret.
    Use,
    /// Stops trusting earlier secrets.
    Retire,
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(redacted)")
    }
}

fn fail(path: &Path, reason: impl Into<String>, remedy: impl Into<String>) -> KeyError {
    KeyError { path: path.to_owned(), reason: reason.into(), remedy: remedy.into() }
}

/// Durably creates a file with mode 0600. The file appears only once it is complete, and never replaces another.
fn store(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(format!(".{}.tmp", std::process::id()));
    let temp_path = Path::new(&temp_path);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(temp_path)?;
    // Use a hard link, which fails if the target exists. A rename would replace the target.
    let stored =
        write(&mut file).and_then(|()| file.sync_all()).and_then(|()| fs::hard_link(temp_path, path));
    let removed = fs::remove_file(temp_path);
    stored.and(removed)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

impl ClusterKey {
    /// A key from raw bytes.
    pub fn from_bytes(bytes: [u8; KEY_BYTES]) -> Self {
        let primary = KeySecret { generation: 0, bytes };
        ClusterKey { id: primary.derive(b"cluster id"), primary, others: Vec::new() }
    }

    /// Encodes the key file. Any machine that has these bytes can act as a node of the cluster.
    pub fn encode(&self) -> Vec<u8> {
        if *self == ClusterKey::from_bytes(self.primary.bytes) {
            return self.primary.bytes.to_vec();
        }
        let mut out = [&MAGIC[..], &self.id].concat();
        for secret in self.secrets() {
            out.extend(secret.generation.to_le_bytes());
            out.extend(secret.bytes);
        }
        out.extend(crc32fast::hash(&out).to_le_bytes());
        out
    }

    /// Decodes a key file. Returns `None` if it is invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if let Ok(raw) = bytes.try_into()
            && !bytes.starts_with(MAGIC)
        {
            return Some(ClusterKey::from_bytes(raw));
        }
        let (body, crc) = bytes.split_last_chunk().filter(|_| bytes.len() <= MAX_FILE_BYTES)?;
        let (id, secrets) = body.strip_prefix(MAGIC)?.split_first_chunk()?;
        if u32::from_le_bytes(*crc) != crc32fast::hash(body) {
            return None;
        }
        let secret = |bytes: &[u8]| {
            let (generation, bytes) = bytes.split_first_chunk()?;
            Some(KeySecret { generation: u64::from_le_bytes(*generation), bytes: bytes.try_into().ok()? })
        };
        let mut secrets = secrets.chunks(SECRET_BYTES).map(secret);
        Some(ClusterKey { id: *id, primary: secrets.next()??, others: secrets.collect::<Option<_>>()? })
    }

    /// The generation of the signing secret.
    pub fn generation(&self) -> u64 {
        self.primary.generation
    }

    /// All trusted secrets, starting with the signing one.
    pub fn secrets(&self) -> impl Iterator<Item = &KeySecret> {
        std::iter::once(&self.primary).chain(&self.others)
    }

    /// The key after a phase of the rotation to `new`. Phases may be repeated, and rotations may overlap: the newer
    /// secret wins, and the other rotation fails.
    pub fn rotated(&self, new: KeySecret, phase: KeyPhase) -> Result<ClusterKey, RotationError> {
        if new < self.primary {
            return Err(RotationError::Superseded);
        }
        let primary = if phase == KeyPhase::Trust { self.primary } else { new };
        let mut others: BTreeSet<_> = self.secrets().copied().chain([new]).collect();
        others.retain(|secret| *secret != primary && (phase != KeyPhase::Retire || *secret > new));
        if others.len() >= MAX_SECRETS {
            return Err(RotationError::TooManySecrets);
        }
        Ok(ClusterKey { id: self.id, primary, others: others.into_iter().collect() })
    }

    /// Reads a key file. Refuses a file that is malformed or accessible to other users. Group access is allowed if the
    /// file's group is that of its set-group-ID directory.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, KeyError> {
        let path = path.as_ref();
        let remedy = "set --cluster-key to the file that the other nodes use";
        let mut file = File::open(path).map_err(|e| fail(path, e.to_string(), remedy))?;
        let meta = file.metadata().map_err(|e| fail(path, e.to_string(), remedy))?;
        if !meta.is_file() {
            return Err(fail(path, "not a regular file", remedy));
        }
        // Kubernetes' `fsGroup` gives a volume to a pod's group, and marks its directories as set-group-ID.
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let is_shared = dir.metadata().is_ok_and(|dir| dir.mode() & 0o2000 != 0 && dir.gid() == meta.gid());
        if meta.mode() & if is_shared { 0o007 } else { 0o077 } != 0 {
            let mode = meta.mode() & 0o7777;
            return Err(fail(
                path,
                format!("its mode {mode:04o} gives other users access"),
                format!("run: chmod 600 {}", path.display()),
            ));
        }
        let mut bytes = Vec::new();
        let read = (&mut file).take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes);
        read.map_err(|e| fail(path, e.to_string(), remedy))?;
        ClusterKey::decode(&bytes).ok_or_else(|| match bytes.starts_with(&MAGIC[..8]) {
            true => fail(path, "the file is corrupt, or was written by a later version of Quire", remedy),
            false => fail(path, format!("{} bytes long, not {KEY_BYTES} raw bytes", meta.len()), remedy),
        })
    }

    /// Generates a key, and stores it durably in a new file (mode 0600). Never overwrites a file, and never leaves a
    /// partial one.
    pub fn generate(path: impl AsRef<Path>) -> Result<Self, KeyError> {
        let path = path.as_ref();
        let mut key = [0; KEY_BYTES];
        let random = ring::rand::SystemRandom::new().fill(&mut key);
        random.map_err(|_| fail(path, "the system's random number generator failed", "try again"))?;
        let key = ClusterKey::from_bytes(key);
        key.save(path)?;
        Ok(key)
    }

    /// Writes the key to a new file, as [`ClusterKey::generate`] does.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), KeyError> {
        let path = path.as_ref();
        let remedy = "choose a new file name in an existing directory with free space";
        store(path, |file| file.write_all(&self.encode())).map_err(|e| fail(path, e.to_string(), remedy))
    }

    /// The cluster's id: 16 bytes derived from its first key, not secret.
    pub fn cluster_id(&self) -> [u8; 16] {
        self.id
    }

    /// The seed of the signing CA's Ed25519 key.
    pub(crate) fn ca_seed(&self) -> [u8; 32] {
        self.primary.ca_seed()
    }

    /// The key of a node's QUIC stateless resets; the same after a restart.
    pub(crate) fn reset_key(&self, node: u64) -> [u8; 32] {
        let mut info = b"quic reset key ".to_vec();
        info.extend_from_slice(&node.to_le_bytes());
        self.primary.derive(&info)
    }

    /// The key by which a node recognizes its own QUIC connection ids; the same after a restart.
    pub(crate) fn connection_id_key(&self) -> u64 {
        u64::from_le_bytes(self.primary.derive(b"quic connection id key"))
    }
}

impl std::fmt::Debug for KeySecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "KeySecret({}, redacted)", self.generation)
    }
}

impl KeySecret {
    /// The seed of the Ed25519 key of this secret's CA.
    pub(crate) fn ca_seed(&self) -> [u8; 32] {
        self.derive(b"ca ed25519 seed")
    }

    fn derive<const N: usize>(&self, info: &[u8]) -> [u8; N] {
        struct Len(usize);
        impl ring::hkdf::KeyType for Len {
            fn len(&self) -> usize {
                self.0
            }
        }
        let salt = ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, b"quire cluster key v1");
        let prk = salt.extract(&self.bytes);
        let mut out = [0; N];
        // HKDF-SHA256 yields up to 255 * 32 bytes, so neither step can fail for 16 or 32 bytes.
        const { assert!(N <= 64) };
        let filled = prk.expand(&[info], Len(N)).and_then(|okm| okm.fill(&mut out));
        debug_assert!(filled.is_ok());
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn generate_then_load() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let key = ClusterKey::generate(&path).unwrap();
        assert_eq!(key, ClusterKey::load(&path).unwrap());
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(ClusterKey::generate(&path).is_err(), "must not overwrite");
        assert_eq!(key, ClusterKey::load(&path).unwrap());
        assert_eq!(format!("{key:?}"), "ClusterKey(redacted)");
        assert_ne!(key.cluster_id(), [0; 16]);
        assert_ne!(key.cluster_id()[..], key.ca_seed()[..16]);
    }

    #[test]
    fn a_rotated_key_keeps_its_id_and_detects_corruption() {
        let first = ClusterKey::from_bytes([1; 32]);
        let key = first.rotated(KeySecret { generation: 1, bytes: [2; 32] }, KeyPhase::Use).unwrap();
        let bytes = key.encode();
        assert_eq!((key.cluster_id(), ClusterKey::decode(&bytes)), (first.cluster_id(), Some(key)));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(ClusterKey::decode(&flipped), None, "{at}");
            assert_eq!(ClusterKey::decode(&bytes[..at]), None, "{at}");
        }
    }

    proptest::proptest! {
        /// Two rotations, interleaved in any order and interrupted at any step.
        #[test]
        fn nodes_trust_each_other_throughout(turns in proptest::collection::vec(0..2_usize, 0..24), other in 1..3_u64) {
            let mut nodes = vec![ClusterKey::from_bytes([9; 32]); 3];
            let secrets = [KeySecret { generation: 1, bytes: [1; 32] }, KeySecret { generation: other, bytes: [2; 32] }];
            let mut steps = [0, 0];
            for turn in turns {
                let Some(phase) = [KeyPhase::Trust, KeyPhase::Use, KeyPhase::Retire].get(steps[turn] / 3) else { continue };
                let node = &mut nodes[(steps[turn] + turn) % 3];
                let Ok(next) = node.rotated(secrets[turn], *phase) else { continue };
                (*node, steps[turn]) = (next, steps[turn] + 1);
                let trusts_all = |node: &ClusterKey| nodes.iter().all(|peer| node.secrets().any(|it| *it == peer.primary));
                proptest::prop_assert!(nodes.iter().all(trusts_all));
            }
            let is_retired = nodes.iter().flat_map(ClusterKey::secrets).all(|secret| secret.generation > 0);
            proptest::prop_assert!(is_retired || !steps.contains(&9));
        }
    }

    #[test]
    fn a_key_that_could_not_be_written_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let full = store(&path, |file| {
            file.write_all(&[7; KEY_BYTES / 2])?;
            assert!(!path.exists(), "a partial key file is visible under its final name");
            Err(io::ErrorKind::StorageFull.into())
        });
        assert_eq!(full.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let key = ClusterKey::generate(&path).unwrap();
        assert!(ClusterKey::generate(&path).is_err(), "must not overwrite");
        assert_eq!(key, ClusterKey::load(&path).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing else is left");
    }

    #[test]
    fn loose_mode_and_wrong_length_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        ClusterKey::generate(&path).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        let e = ClusterKey::load(&path).unwrap_err().to_string();
        assert!(e.contains("0640") && e.contains("chmod 600"), "{e}");
        for len in [0, 31, 33, 64] {
            std::fs::write(&path, vec![7; len]).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
            let e = ClusterKey::load(&path).unwrap_err().to_string();
            assert!(e.contains(&format!("{len} bytes")), "{e}");
        }
    }
}
