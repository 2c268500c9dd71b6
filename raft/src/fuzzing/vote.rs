//! Fuzzes the vote file.
//!
//! - Even first byte: arbitrary bytes as a slot, with the checksum corrected if the second byte is odd. A decoded slot
//!   survives a round trip.
//! - Odd first byte: a valid file that is then corrupted. A bit flip in one slot is detected and never loses the vote.
//!   Flips in both yield an error or the last vote. The vote of an open file survives a power cut and a restart.

use crate::log::disk::Disk;
use crate::log::segment::Owner;
use crate::log::simdisk::SimDisk;
use crate::log::vote::{FILE_BYTES, FILE_NAME, VoteFile, decode, encode};
use crate::types::Vote;
use arbitrary::{Arbitrary, Unstructured};

const OWNER: Owner = Owner { cluster: [5; 16], node: 2 };
const SLOT: usize = 96;
const STRIDE: usize = 4096;

#[derive(Debug, Arbitrary)]
struct Votes {
    saved: Vec<(u64, u64, bool)>,
    /// Each corruption: whether it is in the second slot, the byte's offset, and the bits to flip.
    corruptions: Vec<(bool, u8, u8)>,
    length: Option<u16>,
}

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&mode, rest)) = data.split_first() else { return };
    if mode % 2 == 0 {
        slot(rest);
    } else if let Ok(votes) = Votes::arbitrary(&mut Unstructured::new(rest)) {
        file(&votes);
    }
}

fn slot(data: &[u8]) {
    let Some((&fix_checksums, bytes)) = data.split_first() else { return };
    let mut bytes = bytes.to_vec();
    if fix_checksums % 2 == 1 && bytes.len() >= SLOT {
        let mut crc = crc32fast::Hasher::new();
        crc.update(&bytes[..12]);
        crc.update(&bytes[16..SLOT]);
        bytes[12..16].copy_from_slice(&crc.finalize().to_le_bytes());
    }
    let _ = decode(&bytes, Some(&OWNER));
    let Ok(found) = decode(&bytes, None) else { return };
    let again = encode(&OWNER, &found);
    assert_eq!(decode(&again, Some(&OWNER)), Ok(found));
    assert_eq!(again[..12], bytes[..12], "magic and version");
    for at in 0..SLOT {
        let mut bad = again;
        bad[at] ^= 1 << (at % 8);
        assert!(decode(&bad, None).is_err(), "byte {at}");
    }
}

fn vote(&(term, node, committed): &(u64, u64, bool)) -> Vote {
    if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
}

fn file(votes: &Votes) {
    let disk = SimDisk::default();
    let file = disk.create(FILE_NAME, FILE_BYTES).expect("the disk has space");
    disk.sync_directory().expect("the simulated disk doesn't fail");
    let mut open = VoteFile::init(file, OWNER).expect("a new vote file is initialized");
    for saved in votes.saved.iter().take(6) {
        open.save(Some(vote(saved))).expect("the simulated disk doesn't fail");
    }
    let last = open.vote();
    drop(open);
    let mut corrupted = [false; 2];
    disk.corrupt(FILE_NAME, |bytes| {
        for (second, at, mask) in votes.corruptions.iter().take(4) {
            let before = bytes.clone();
            bytes[usize::from(*second) * STRIDE + usize::from(*at) % SLOT] ^= mask;
            corrupted[usize::from(*second)] |= *bytes != before;
        }
        if let Some(length) = votes.length {
            bytes.resize(usize::from(length), 0);
        }
    });
    let full_length = votes.length.is_none_or(|length| u64::from(length) == FILE_BYTES);
    let reopen = |disk: &SimDisk| {
        let file = disk.open(FILE_NAME).expect("the vote file exists");
        VoteFile::open(file, OWNER).map(|open| open.vote())
    };
    match reopen(&disk) {
        Ok(found) => {
            assert!(full_length, "a file of the wrong length was accepted");
            assert_eq!(found, last, "a flipped bit is detected");
            for disk in [disk.image(|_, _| false, 0), disk.fork()] {
                assert_eq!(reopen(&disk).ok(), Some(last), "the vote survives a restart");
            }
        }
        Err(_) => assert!(!full_length || corrupted == [true; 2], "one slot is enough"),
    }
}
