//! A node's binary files. `fix_checksums` corrects the checksums first, so that the code behind them is reached too.

use crate::db::DbError;
use crate::db::storage::incoming::{Incoming, StagingFile, incoming_path};
use crate::db::storage::side_file;
use crate::node::manifest::Manifest;
use quire_node_core::command::DbId;
use quire_vfs::format::checksum::page_hash;
use quire_vfs::format::{PageNo, PageSize};
use std::path::Path;

const ID: DbId = DbId(9);

/// Makes the last four bytes of a range the crc32 of those before.
fn seal(bytes: &mut [u8], from: usize, to: usize) {
    if let Some(range) = bytes.get_mut(from..to)
        && let Some((body, crc)) = range.split_last_chunk_mut::<4>()
    {
        *crc = crc32fast::hash(body).to_le_bytes();
    }
}

/// A manifest survives a round trip. A flipped bit, a truncation and a trailing byte are rejected.
pub fn manifest(bytes: &mut Vec<u8>, fix_checksums: bool) {
    let len = bytes.len();
    if fix_checksums {
        seal(bytes, 0, len);
    }
    let Ok(manifest) = Manifest::decode(bytes) else { return };
    let again = manifest.encode();
    assert_eq!(Manifest::decode(&again).ok().as_ref(), Some(&manifest));
    let _ = manifest.applied();
    for at in 0..again.len() {
        let mut bad = again.clone();
        bad[at] ^= 1 << (at % 8);
        assert!(Manifest::decode(&bad).is_err(), "byte {at}");
        assert!(Manifest::decode(&again[..at]).is_err(), "cut at {at}");
    }
    bytes.push(0);
    if fix_checksums {
        let len = bytes.len();
        seal(bytes, 0, len);
    }
    assert!(Manifest::decode(bytes).is_err(), "trailing byte");
}

/// The hashes of a side file match the page count and the checksum in its durable slot.
pub fn side(bytes: &mut [u8], fix_checksums: bool) {
    if fix_checksums {
        seal(bytes, 0, 40);
        let slot = if bytes.get(8) == Some(&2) { 76 } else { 120 };
        seal(bytes, 512, 512 + slot);
        seal(bytes, 1024, 1024 + slot);
        (0..16).map(|n| 2048 + 128 * n).for_each(|at| seal(bytes, at, at + 60));
    }
    let size = PageSize::DEFAULT;
    let Ok((slot, ring, contents)) = side_file::decode(bytes, ID, size) else { return };
    assert!(slot > 0 && contents.records.len() <= 16);
    assert!(ring > 0 || contents.records.is_empty());
    let durable = contents.durable;
    assert_eq!(contents.hashes.len(), durable.pages);
    if durable.target == durable.position.index {
        assert_eq!(contents.hashes.checksum(), durable.checksum);
    }
}

/// The file of an incoming transfer, written to `directory`. A sealed file has only pages within its size, and `check`
/// verifies their images. Resuming a staged file keeps only complete records.
pub fn incoming(directory: &Path, bytes: &mut Vec<u8>, fix_checksums: bool) {
    let size = PageSize::new(512).expect("a valid page size");
    if fix_checksums {
        let len = bytes.len();
        let at = bytes.get(24..32).and_then(|b| b.first_chunk()).map_or(0, |b| u64::from_le_bytes(*b));
        seal(bytes, 0, 48);
        if let Ok(at) = usize::try_from(at)
            && (64..len).contains(&at)
        {
            seal(bytes, at, len);
        }
        for at in (64..len.saturating_sub(520)).step_by(520).take(8) {
            let mut crc = crc32fast::Hasher::new();
            crc.update(&bytes[at..at + 4]);
            crc.update(&bytes[at + 8..at + 520]);
            bytes[at + 4..at + 8].copy_from_slice(&crc.finalize().to_le_bytes());
        }
    }
    let db = directory.join("a.db");
    std::fs::write(incoming_path(&db), &bytes).expect("the disk has space");
    if let Ok(Some(incoming)) = Incoming::find(&db, ID, size) {
        let valid = incoming.check().is_ok();
        for (page, image) in incoming.pages() {
            assert!(page.0 > 0 && page.0 <= incoming.hashes.len() && image.len() == size.bytes());
            assert!(!valid || incoming.hashes.get(page) == Some(page_hash(page, image)));
        }
    }
    let mut staging = match StagingFile::open(&db, ID, size) {
        Ok(staging) => staging,
        Err(error) => {
            assert!(matches!(error, DbError::Version { .. }), "an invalid file is started over: {error}");
            assert!(
                std::fs::read(incoming_path(&db)).is_ok_and(|found| found == *bytes),
                "the file is unchanged"
            );
            return;
        }
    };
    let (before, mut hashes) = (staging.len(), Vec::new());
    // A page number is not bounded by anything before the seal.
    if bytes.len() >= 68 && (64..bytes.len()).step_by(520).all(|at| page_at(bytes, at) < 1 << 16) {
        staging.overlay(&mut hashes);
        assert!(hashes.iter().filter(|hash| **hash != 0).count() <= before);
    }
    staging.stage(PageNo(1), &[7; 512]).expect("the disk has space");
    drop(staging);
    let staging = StagingFile::open(&db, ID, size).expect("staging resumes");
    assert!(staging.len() == before || staging.len() == before + 1);
    staging.discard();
}

fn page_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b))
}
