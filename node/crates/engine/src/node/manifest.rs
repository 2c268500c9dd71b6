//! The manifest `DIR/manifest` has the durable state of the state machine, apart from the databases
//! themselves. Little-endian, replaced atomically.
//!
//! ```text
//!  0  "QUIREMAN", u32 version 5
//! 12  u64 term, u64 leader, u64 index of the last entry whose effects are all on disk (all 1s: none)
//! 36  u32 flags: 1 = ahead of the log, as a snapshot was installed
//! 40  u32 length, membership in Raft's own encoding
//!     u32 number of databases; for each: u64 id, u32 page size, u16 length, name
//!     u32 number of drops; for each: u64 id, u64 index of the entry that drops it (all 1s: not known), u16 length, name
//!     u32 number of ids of members that were removed; each u64, ascending
//!     u32 length, the cluster's settings in JSON (`core/settings.rs`)
//!     the heads of the databases (`core/head_table.rs`)
//!     u32 crc32 of everything before
//! ```
//!
//! Entries after that position are read again from the log at the next start.
//!
//! Version 4 has no settings, and is written while the cluster has none. Version 3 has no heads either, and at least
//! one removed member. Version 2 has none of these fields. Until a node that has read version 2 or 3
//! stores its manifest again, its snapshots have that version too.

use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_core::head_table::HeadTable;
use quire_node_core::settings::ClusterSettings;
use quire_node_util::files::replace_file;
use quire_raft::{AppliedState, LogPosition, NodeId};
use quire_vfs::format::{FormatError, PageSize, VersionError};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

const MAGIC: &[u8; 8] = b"QUIREMAN";
const VERSION: u32 = 5;
/// The format version without settings.
const WITHOUT_SETTINGS: u32 = 4;
/// The format version without settings and heads.
const WITHOUT_HEADS: u32 = 3;
/// The format version without settings, heads and the ids of removed members.
const WITHOUT_REMOVED: u32 = 2;
/// Largest manifest that is accepted, in bytes.
const MAX_SIZE: u64 = 64 << 20;

/// The contents of the manifest file, which is also the payload of a Raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The last entry up to which everything is on disk.
    pub position: Option<LogPosition>,
    /// The membership at that entry, in Raft's encoding.
    pub membership: Vec<u8>,
    /// The databases that exist.
    pub(crate) databases: Vec<DbDescriptor>,
    /// Databases that were dropped by entries after the position.
    pub(crate) dropped: Vec<Dropped>,
    /// Ids of removed members, which are never used again.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Whether the position comes from a snapshot that the log may not know yet.
    pub ahead: bool,
    /// The databases' heads, as of the position or a later entry; `None` in manifests of earlier versions.
    pub(crate) heads: Option<HeadTable>,
    /// The cluster's settings, as of the position or a later entry. They are stored only together with heads.
    pub settings: ClusterSettings,
}

/// A dropped database. If earlier entries are replayed, they must find its name taken, as they did the first time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Dropped {
    pub id: DbId,
    /// The entry that drops it; `None` if that entry hasn't been replayed yet.
    pub by: Option<u64>,
    pub name: String,
}

impl Dropped {
    /// Whether, at the entry `index`, this database had the name.
    pub(crate) fn has_name(&self, name: &str, index: u64) -> bool {
        self.name == name && self.id.0 <= index && self.by.is_none_or(|by| index < by)
    }
}

/// The manifest can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The file can't be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// This build doesn't support the file's format version.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The file is corrupt.
    #[error("{0}; remove this node from its cluster, and let it join again with an empty directory")]
    Format(#[from] FormatError),
}

impl Manifest {
    /// The applied state for Raft.
    pub(crate) fn applied(&self) -> AppliedState {
        let membership = (!self.membership.is_empty()).then(|| self.membership.clone().into());
        AppliedState { position: self.position, membership, ahead: self.ahead }
    }

    pub(crate) fn ids(&self) -> BTreeSet<DbId> {
        self.databases.iter().map(|database| database.id).collect()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        let version = match self.heads {
            Some(_) if self.settings.index == 0 => WITHOUT_SETTINGS,
            Some(_) => VERSION,
            None if self.removed.is_empty() => WITHOUT_REMOVED,
            None => WITHOUT_HEADS,
        };
        out.extend_from_slice(&version.to_le_bytes());
        let words = self.position.map_or([u64::MAX; 3], |p| [p.term, p.leader, p.index]);
        words.iter().for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        out.extend_from_slice(&u32::from(self.ahead).to_le_bytes());
        out.extend_from_slice(&(self.membership.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.membership);
        out.extend_from_slice(&(self.databases.len() as u32).to_le_bytes());
        for DbDescriptor { id, name, page_size } in &self.databases {
            out.extend_from_slice(&id.0.to_le_bytes());
            out.extend_from_slice(&page_size.get().to_le_bytes());
            out.extend_from_slice(&(name.len() as u16).to_le_bytes());
            out.extend_from_slice(name.as_bytes());
        }
        out.extend_from_slice(&(self.dropped.len() as u32).to_le_bytes());
        for Dropped { id, by, name } in &self.dropped {
            out.extend_from_slice(&id.0.to_le_bytes());
            out.extend_from_slice(&by.unwrap_or(u64::MAX).to_le_bytes());
            out.extend_from_slice(&(name.len() as u16).to_le_bytes());
            out.extend_from_slice(name.as_bytes());
        }
        if version != WITHOUT_REMOVED {
            out.extend_from_slice(&(self.removed.len() as u32).to_le_bytes());
            self.removed.iter().for_each(|id| out.extend_from_slice(&id.to_le_bytes()));
        }
        if version == VERSION {
            let settings = serde_json::to_vec(&self.settings).unwrap_or_default();
            out.extend_from_slice(&(settings.len() as u32).to_le_bytes());
            out.extend_from_slice(&settings);
        }
        self.heads.iter().for_each(|heads| heads.encode(&mut out));
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        let has_version = |version: &u32| bytes.get(8..12) == Some(&version.to_le_bytes());
        let earlier = [WITHOUT_REMOVED, WITHOUT_HEADS, WITHOUT_SETTINGS].into_iter().find(has_version);
        if earlier.is_none() {
            VersionError::check("manifest", bytes, MAGIC, VERSION)?;
        }
        Ok(Manifest::decode_version(bytes, earlier.unwrap_or(VERSION))?)
    }

    fn decode_version(bytes: &[u8], version: u32) -> Result<Manifest, FormatError> {
        let err = |offset: usize, reason: &str| FormatError {
            what: "manifest",
            offset: offset as u64,
            reason: reason.to_owned(),
        };
        if bytes.get(..8) != Some(MAGIC) {
            return Err(err(0, "this is not a Quire manifest"));
        }
        let Some((body, crc)) = bytes.split_last_chunk::<4>() else { return Err(err(0, "too short")) };
        if crc32fast::hash(body).to_le_bytes() != *crc {
            return Err(err(body.len(), "crc32 does not match"));
        }
        let mut at = 12;
        let mut take = |n: usize| {
            let taken = body.get(at..at + n).ok_or_else(|| err(at, "too short"));
            at += n;
            taken
        };
        let u64 = |b: &[u8]| b.first_chunk::<8>().map_or(0, |b| u64::from_le_bytes(*b));
        let u32 = |b: &[u8]| b.first_chunk::<4>().map_or(0, |b| u32::from_le_bytes(*b));
        let (term, leader, index) = (u64(take(8)?), u64(take(8)?), u64(take(8)?));
        let position = (index != u64::MAX).then_some(LogPosition { term, leader, index });
        let ahead = u32(take(4)?) & 1 != 0;
        let len = u32(take(4)?) as usize;
        let membership = take(len)?.to_vec();
        let name =
            |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| err(0, "a name is not UTF-8"));
        let u16 = |b: &[u8]| b.first_chunk::<2>().map_or(0, |b| u16::from_le_bytes(*b));
        let mut databases = Vec::new();
        for _ in 0..u32(take(4)?) {
            let id = DbId(u64(take(8)?));
            let page_size = PageSize::new(u32(take(4)?)).ok_or_else(|| err(0, "invalid page size"))?;
            let len = u16(take(2)?);
            databases.push(DbDescriptor { id, name: name(take(usize::from(len))?)?, page_size });
        }
        let mut dropped = Vec::new();
        for _ in 0..u32(take(4)?) {
            let (id, by) = (DbId(u64(take(8)?)), u64(take(8)?));
            let len = u16(take(2)?);
            let by = (by != u64::MAX).then_some(by);
            dropped.push(Dropped { id, by, name: name(take(usize::from(len))?)? });
        }
        let mut removed = BTreeSet::new();
        if version != WITHOUT_REMOVED {
            for _ in 0..u32(take(4)?) {
                let id = u64(take(8)?);
                if removed.last().is_some_and(|last| *last >= id) {
                    return Err(err(at, "the ids of removed members are not in order"));
                }
                removed.insert(id);
            }
            if removed.is_empty() && version == WITHOUT_HEADS {
                return Err(err(at, "version 3 requires at least one removed member"));
            }
        }
        let mut settings = ClusterSettings::default();
        if version == VERSION {
            let len = u32(take(4)?) as usize;
            let json = take(len)?;
            let is_canonical =
                |parsed: &ClusterSettings| serde_json::to_vec(parsed).is_ok_and(|again| again == json);
            let parsed =
                serde_json::from_slice(json).ok().filter(|parsed| is_canonical(parsed) && parsed.index > 0);
            settings = parsed.ok_or_else(|| err(at, "malformed settings"))?;
        }
        let heads = match version {
            WITHOUT_SETTINGS | VERSION => {
                Some(HeadTable::decode(&body[at..]).ok_or_else(|| err(at, "malformed heads"))?)
            }
            _ if at != body.len() => return Err(err(at, "unexpected trailing bytes")),
            _ => None,
        };
        Ok(Manifest { position, membership, databases, dropped, removed, ahead, heads, settings })
    }

    /// Reads the manifest; the default if there is none.
    pub fn load(path: &Path) -> Result<Manifest, ManifestError> {
        match std::fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Manifest::default()),
            Ok(metadata) if metadata.len() > MAX_SIZE => {
                let reason = format!("the file is too large ({} bytes)", metadata.len());
                return Err(FormatError { what: "manifest", offset: MAX_SIZE, reason }.into());
            }
            _ => {}
        }
        Manifest::decode(&std::fs::read(path)?)
    }

    /// Replaces the file, durably.
    pub(crate) fn store(&self, path: &Path) -> io::Result<()> {
        replace_file(path, &self.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_every_flipped_byte_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("manifest");
        assert_eq!(Manifest::load(&path).unwrap(), Manifest::default());
        let manifest = Manifest {
            position: Some(LogPosition { term: 3, leader: 2, index: 77 }),
            membership: vec![1, 2, 3],
            databases: vec![
                DbDescriptor { id: DbId(4), name: "main".into(), page_size: PageSize::DEFAULT },
                DbDescriptor { id: DbId(9), name: "b".into(), page_size: PageSize::DEFAULT },
            ],
            dropped: vec![
                Dropped { id: DbId(5), by: Some(80), name: "b".into() },
                Dropped { id: DbId(6), by: None, name: "c".into() },
            ],
            removed: BTreeSet::from([3, 8]),
            ahead: true,
            heads: Some(HeadTable::example()),
            settings: ClusterSettings { index: 9, values: [("k".into(), None)].into(), epochs: Vec::new() },
        };
        manifest.store(&path).unwrap();
        assert_eq!(Manifest::load(&path).unwrap(), manifest);
        let four = Manifest { settings: ClusterSettings::default(), ..manifest.clone() };
        let three = Manifest { heads: None, ..four.clone() };
        let two = Manifest { removed: BTreeSet::new(), ..three.clone() };
        let five = Manifest { removed: BTreeSet::new(), ..manifest.clone() };
        for (version, other) in [(2, two), (3, three), (4, four), (5, five)] {
            assert_eq!(other.encode()[8], version);
            assert_eq!(Manifest::decode(&other.encode()).unwrap(), other);
        }
        Manifest::default().store(&path).unwrap();
        assert_eq!(Manifest::load(&path).unwrap(), Manifest::default());
        let bytes = manifest.encode();
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            assert!(Manifest::decode(&bad).is_err(), "byte {at}");
            assert!(Manifest::decode(&bytes[..at]).is_err(), "cut at {at}");
        }
    }
}
