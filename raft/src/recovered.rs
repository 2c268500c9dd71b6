//! `DIR/recovered`: which members were abandoned when the cluster was recovered (`recover.rs`).
//!
//! Text, replaced atomically (`recovered.new` is written, synced and renamed):
//! ```text
//! quire recovered, version 1
//! entry TERM LEADER INDEX without ID ID ...      one line for each recovery
//! crc32 XXXXXXXX                                 of everything before this line, hexadecimal
//! ```

use std::collections::BTreeSet;

use crate::log::segment::Fault;
use crate::{LogPosition, NodeId};

const HEAD: &str = "quire recovered, version ";
const VERSION: u32 = 1;

/// One recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecoveryRecord {
    /// The membership entry that the recovery appended. If the log lacks this entry, the recovery wasn't completed.
    pub(crate) at: LogPosition,
    /// The members that the recovery abandoned.
    pub(crate) abandoned_ids: BTreeSet<NodeId>,
}

/// Encodes the file.
pub(crate) fn encode(lines: &[RecoveryRecord]) -> String {
    let mut text = format!("{HEAD}{VERSION}\n");
    for RecoveryRecord { at, abandoned_ids } in lines {
        text += &format!("entry {} {} {} without", at.term, at.leader, at.index);
        abandoned_ids.iter().for_each(|id| text += &format!(" {id}"));
        text.push('\n');
    }
    let crc = crc32fast::hash(text.as_bytes());
    text + &format!("crc32 {crc:08x}\n")
}

/// Decodes the file.
pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<RecoveryRecord>, Fault> {
    let text = std::str::from_utf8(bytes)
        .map_err(|error| Fault::corrupt(error.valid_up_to() as u64, "the file is not valid UTF-8"))?;
    let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
    let version = first.strip_prefix(HEAD).and_then(|version| version.parse().ok());
    match version {
        Some(VERSION) => {}
        Some(other) => {
            return Err(Fault { offset: 0, ..Fault::version("recovery file", other, VERSION) });
        }
        None => return Err(Fault::corrupt(0, format!("the first line is not \"{HEAD}{VERSION}\""))),
    }
    let lines = rest
        .lines()
        .take_while(|line| !line.starts_with("crc32 "))
        .map(|text| line(text).ok_or_else(|| text.to_owned()))
        .collect::<Result<Vec<_>, _>>();
    // Accepts only the exact text that a node writes, checksum included.
    match lines {
        Ok(lines) if encode(&lines) == text => Ok(lines),
        Ok(_) => Err(Fault::corrupt(0, "crc32 does not match")),
        Err(line) => Err(Fault::corrupt(0, format!("malformed line: {line:?}"))),
    }
}

fn line(text: &str) -> Option<RecoveryRecord> {
    let (at, abandoned_ids) = text.strip_prefix("entry ")?.split_once(" without")?;
    let at: Vec<u64> = at.split(' ').map(|n| n.parse().ok()).collect::<Option<_>>()?;
    let [term, leader, index] = at[..] else { return None };
    let abandoned_ids = abandoned_ids.split_whitespace().map(|id| id.parse().ok()).collect::<Option<_>>()?;
    Some(RecoveryRecord { at: LogPosition { term, leader, index }, abandoned_ids })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_round_trips_and_detects_corruption() {
        let at = |index| LogPosition { term: 7, leader: 1, index };
        let lines = vec![
            RecoveryRecord { at: at(41), abandoned_ids: BTreeSet::from([2, 3]) },
            RecoveryRecord { at: at(97), abandoned_ids: BTreeSet::from([4]) },
        ];
        let text = encode(&lines).into_bytes();
        assert_eq!(decode(&text), Ok(lines));
        assert_eq!(decode(encode(&[]).as_bytes()), Ok(Vec::new()));
        for i in 0..text.len() {
            let mut bytes = text.clone();
            bytes[i] ^= 1;
            assert!(decode(&bytes).is_err(), "byte {i}");
            assert!(decode(&text[..i]).is_err(), "cut at {i}");
        }
    }

    /// A file of a newer version isn't corrupt, and is no reason to remove the member.
    #[test]
    fn a_newer_version_is_reported_with_its_remedy() {
        let text = encode(&[]).replace("version 1", "version 2");
        let fault = decode(text.as_bytes()).unwrap_err();
        assert!(
            fault.foreign
                && fault.reason.contains("has version 2, this build of Quire reads version 1: a newer")
        );
    }
}
