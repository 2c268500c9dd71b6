//! The files of `history.rs`. Each is replaced atomically, and may be absent.
//!
//! `DIR/history`, text:
//! ```text
//! quire history, version 1
//! boundary TERM LEADER INDEX         committed entries, oldest first
//! acknowledged TERM LEADER INDEX     after a rollback, until the log has caught up
//! crc32 XXXXXXXX                     of everything before this line, hexadecimal
//! ```
//!
//! `DIR/diverged`: only its existence matters. Its text is for the operator.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use crate::log::segment::Fault;
use crate::{LogError, LogPosition};

const HISTORY: &str = "history";
const DIVERGED: &str = "diverged";
const HEAD: &str = "quire history, version ";
const VERSION: u32 = 1;
/// An upper bound on the file's size.
const MAX_BYTES: u64 = 1 << 20;

/// The content of `DIR/history`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) boundaries: Vec<LogPosition>,
    pub(crate) acknowledged: Option<LogPosition>,
}

impl Record {
    pub(crate) fn encode(&self) -> String {
        let mut text = format!("{HEAD}{VERSION}\n");
        let boundaries = self.boundaries.iter().map(|at| ("boundary", at));
        for (kind, at) in boundaries.chain(self.acknowledged.iter().map(|at| ("acknowledged", at))) {
            text += &format!("{kind} {} {} {}\n", at.term, at.leader, at.index);
        }
        let crc = crc32fast::hash(text.as_bytes());
        text + &format!("crc32 {crc:08x}\n")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Record, Fault> {
        let text = String::from_utf8_lossy(bytes);
        let mut lines = text.lines();
        match lines.next().and_then(|first| first.strip_prefix(HEAD)?.parse().ok()) {
            Some(VERSION) => {}
            Some(other) => return Err(Fault { offset: 0, ..Fault::version("history file", other, VERSION) }),
            None => return Err(Fault::corrupt(0, format!("the first line is not \"{HEAD}{VERSION}\""))),
        }
        let mut record = Record::default();
        for (kind, at) in lines.filter_map(parse_line) {
            match kind {
                "boundary" => record.boundaries.push(at),
                _ => record.acknowledged = Some(at),
            }
        }
        // Accepts only the exact text that a node writes, checksum included.
        if record.encode() == text { Ok(record) } else { Err(Fault::corrupt(0, "crc32 does not match")) }
    }
}

fn parse_line(line: &str) -> Option<(&str, LogPosition)> {
    let mut words = line.split(' ');
    let kind = words.next()?;
    let mut number = || words.next()?.parse::<u64>().ok();
    Some((kind, LogPosition { term: number()?, leader: number()?, index: number()? }))
}

pub(crate) fn load(dir: &Path) -> Result<Record, LogError> {
    let Some(bytes) = read(dir, HISTORY)? else { return Ok(Record::default()) };
    Record::decode(&bytes).map_err(|fault| fault.at(dir.join(HISTORY)))
}

pub(crate) fn store(dir: &Path, record: &Record) -> Result<(), LogError> {
    replace(dir, HISTORY, &record.encode())
}

/// Reads the recorded reason for the divergence; `None` if the node has not diverged.
pub(crate) fn divergence(dir: &Path) -> Result<Option<String>, LogError> {
    Ok(read(dir, DIVERGED)?.map(|text| String::from_utf8_lossy(&text).trim_end().to_owned()))
}

pub(crate) fn store_divergence(dir: &Path, why: &str) -> Result<(), LogError> {
    replace(dir, DIVERGED, &format!("{why}\n"))
}

/// Clears the rollback and divergence markers: after a recovery, this node's log is the cluster's history.
pub(crate) fn reset(dir: &Path) -> Result<(), LogError> {
    let record = load(dir)?;
    if record.acknowledged.is_some() {
        store(dir, &Record { acknowledged: None, ..record })?;
    }
    let path = dir.join(DIVERGED);
    match std::fs::remove_file(&path).and_then(|()| File::open(dir)?.sync_all()) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(LogError::Io { path, source }),
        _ => Ok(()),
    }
}

fn read(dir: &Path, name: &str) -> Result<Option<Vec<u8>>, LogError> {
    let (path, mut bytes) = (dir.join(name), Vec::new());
    match File::open(&path).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(LogError::Io { path, source }),
    }
}

/// Replaces a file in the Raft directory, atomically and durably.
pub(crate) fn replace(dir: &Path, name: &str, text: &str) -> Result<(), LogError> {
    let (path, new) = (dir.join(name), dir.join(format!("{name}.new")));
    let write = || {
        let mut file = File::create(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, &path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|source| LogError::Io { path: path.clone(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_round_trips_and_detects_corruption() {
        let at = |term, index| LogPosition { term, leader: 1, index };
        let record =
            Record { boundaries: vec![at(1, 1), at(1, 40), at(2, 41)], acknowledged: Some(at(2, 97)) };
        let text = record.encode().into_bytes();
        assert_eq!(Record::decode(&text), Ok(record));
        for i in 0..text.len() {
            let mut bytes = text.clone();
            bytes[i] ^= 1;
            assert!(Record::decode(&bytes).is_err(), "byte {i}");
            assert!(Record::decode(&text[..i]).is_err(), "cut at {i}");
        }
    }

    #[test]
    fn the_longest_history_is_read() {
        let at = LogPosition { term: u64::MAX, leader: u64::MAX, index: u64::MAX };
        let record = Record { boundaries: vec![at; super::super::MAX_BOUNDARIES], acknowledged: Some(at) };
        let dir = tempfile::tempdir().unwrap();
        store(dir.path(), &record).unwrap();
        assert_eq!(load(dir.path()).unwrap(), record);
    }
}
