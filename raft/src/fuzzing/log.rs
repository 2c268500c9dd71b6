//! Fuzzes a log directory: segments and a vote file on an in-memory disk, opened as at startup. The segments consist of
//! records with correct checksums whose order and fields may be wrong. Some bytes are then corrupted.
//!
//! An open log has no gaps, each entry is read with its own position, and the entries survive a power cut and a
//! restart. A valid log opens and contains exactly what was written. Errors name a file. Memory use depends on the data
//! on disk, not on the value of a field.

use crate::LogPosition;
use crate::log::disk::Disk;
use crate::log::open::open_on;
use crate::log::record::{self, Header, Kind};
use crate::log::segment::{Owner, SegmentHeader, file_name};
use crate::log::simdisk::SimDisk;
use crate::log::{LogOptions, LogStore, vote};
use crate::types::position;
use arbitrary::{Arbitrary, Unstructured};
use std::sync::Arc;
use std::time::Duration;

const OWNER: Owner = Owner { cluster: [3; 16], node: 1 };
const FILE: usize = 8 << 10;

#[derive(Debug, Arbitrary)]
struct Log {
    first: Option<u64>,
    segments: Vec<Segment>,
    corruptions: Vec<Corruption>,
    cut: Option<u16>,
}

#[derive(Debug, Arbitrary)]
struct Segment {
    bad_field: Option<BadField>,
    records: Vec<Record>,
}

/// One header field with a wrong value.
#[derive(Debug, Arbitrary)]
enum BadField {
    Sequence(u64),
    Next(u64),
    PrevEnd(u64),
    PrevSeed(u64),
    FileBytes(u64),
    Node(u64),
}

#[derive(Debug, Arbitrary)]
struct Record {
    kind: u8,
    term: u8,
    back: u8,
    /// Overrides the next consecutive index.
    index: Option<u64>,
    synced: Option<u64>,
    committed: Option<u64>,
    payload: u8,
}

#[derive(Debug, Arbitrary)]
struct Corruption {
    segment: u8,
    at: u16,
    mask: u8,
}

/// Checks one input.
pub fn run(data: &[u8]) {
    if let Ok(log) = Log::arbitrary(&mut Unstructured::new(data)) {
        build_and_open(&log);
    }
}

/// The expected content of the log.
#[derive(Default)]
struct Model {
    first: u64,
    /// Terms of the entries from `first` on.
    terms: Vec<u64>,
    purged: Option<LogPosition>,
    term: u64,
    /// Whether the log writer could have produced this log.
    valid: bool,
}

impl Model {
    fn next(&self) -> u64 {
        self.first.wrapping_add(self.terms.len() as u64)
    }
}

fn build_and_open(log: &Log) {
    let disk = SimDisk::default();
    let votes = disk.create(vote::FILE_NAME, vote::FILE_BYTES).expect("the disk has space");
    vote::VoteFile::init(votes, OWNER).expect("a new vote file is initialized");
    let mut model = Model { valid: log.cut.is_none(), ..Model::default() };
    let first = log.first.unwrap_or(1).max(1);
    model.valid &= first == 1;
    let (mut end, mut seed) = (0, 0);
    for (n, segment) in log.segments.iter().take(4).enumerate() {
        let sequence = first.wrapping_add(n as u64);
        let prev = (end, seed);
        seed = 0x1234_5678_0000_0001 + n as u64 * 0x1_0000_0002;
        let mut header = SegmentHeader {
            owner: OWNER,
            sequence,
            seed,
            next_index: model.next(),
            prev_end: prev.0,
            prev_seed: prev.1,
            file_bytes: FILE as u64,
        };
        model.valid &= segment.bad_field.is_none();
        match segment.bad_field {
            Some(BadField::Sequence(it)) => header.sequence = it,
            Some(BadField::Next(it)) => {
                header.next_index = it;
                if n == 0 {
                    model.first = it;
                }
            }
            Some(BadField::PrevEnd(it)) => header.prev_end = it,
            Some(BadField::PrevSeed(it)) => header.prev_seed = it,
            Some(BadField::FileBytes(it)) => header.file_bytes = it,
            Some(BadField::Node(it)) => header.owner.node = it,
            None => {}
        }
        let mut bytes = header.encode();
        for record in segment.records.iter().take(24) {
            put(&mut bytes, seed, record, &mut model);
        }
        end = bytes.len() as u64;
        bytes.resize(FILE, 0);
        let name = file_name(sequence);
        disk.create(&name, FILE as u64).expect("the disk has space");
        disk.corrupt(&name, |file| *file = bytes);
    }
    for Corruption { segment, at, mask } in log.corruptions.iter().take(3) {
        let n = u64::from(*segment) % log.segments.len().clamp(1, 4) as u64;
        let name = file_name(first.wrapping_add(n));
        if disk.contents().contains_key(&name) {
            disk.corrupt(&name, |file| file[usize::from(*at) % FILE] ^= mask);
            model.valid &= *mask == 0;
        }
    }
    if let Some(cut) = log.cut
        && let Some(name) = disk.contents().keys().rfind(|name| name.ends_with(".seg"))
    {
        disk.corrupt(name, |file| file.truncate(usize::from(cut)));
    }
    disk.sync_directory().expect("the simulated disk doesn't fail");
    check_open(&disk, &model);
}

fn put(bytes: &mut Vec<u8>, seed: u64, record: &Record, model: &mut Model) {
    let kinds = [Kind::Blank, Kind::Command, Kind::Command, Kind::Base, Kind::Purge, Kind::Mark];
    let kind = kinds[usize::from(record.kind) % kinds.len()];
    let payload = if kind == Kind::Command { usize::from(record.payload) } else { 0 };
    let size = record::size(payload);
    if bytes.len() + size > FILE {
        return;
    }
    let term = model.term + u64::from(record.term % 2);
    let back = u64::from(record.back) % (model.terms.len() as u64 + 1);
    let index = match kind {
        Kind::Base | Kind::Purge => model.next().wrapping_sub(back),
        _ => model.next(),
    };
    let mut position = LogPosition { term, leader: 7, index };
    if kind == Kind::Purge {
        // A purge record must name an existing entry.
        match index.checked_sub(model.first).and_then(|at| model.terms.get(at as usize)) {
            Some(&term) => position.term = term,
            None => return,
        }
    }
    model.valid &= record.index.is_none() && record.synced.is_none() && record.committed.is_none();
    position.index = record.index.unwrap_or(position.index);
    let header = Header {
        kind,
        len: payload as u32,
        position,
        synced: record.synced.unwrap_or(bytes.len() as u64),
        committed: record.committed.unwrap_or(0),
    };
    record::put(bytes, seed, &header, &vec![record.payload; payload]);
    match kind {
        Kind::Blank | Kind::Command | Kind::Membership => {
            model.terms.push(term);
            model.term = term;
        }
        Kind::Base => model.terms.truncate((index - model.first.min(index)) as usize),
        Kind::Purge => {
            model.terms.drain(..=(index - model.first) as usize);
            model.first = index + 1;
            model.purged = Some(position);
        }
        Kind::Mark => {}
    }
}

thread_local! {
    static RUNTIME: tokio::runtime::Runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    RUNTIME.with(|runtime| runtime.block_on(future))
}

fn open(disk: &SimDisk) -> Result<LogStore, String> {
    let options = LogOptions {
        owner: OWNER,
        segment_bytes: FILE as u64,
        cache_bytes: 2000,
        read_bytes: 2000,
        wait_for_space: false,
    };
    open_on(Arc::new(disk.clone()), options, None).map_err(|error| error.to_string())
}

/// Returns the purge mark, the last position, and the positions of all readable entries.
fn read_positions(log: &LogStore) -> (Option<LogPosition>, Option<LogPosition>, Vec<LogPosition>) {
    let (purged, last) = (log.purged(), log.last());
    let mut entries = Vec::new();
    if let Some(last) = last {
        let mut next = purged.map_or(0, |p| p.index.saturating_add(1));
        while next <= last.index {
            let batch = block_on(log.read_batch(next, last.index.saturating_add(1)));
            let Ok(batch) = batch else { break };
            assert!(!batch.is_empty(), "entry {next} of {last} is missing");
            for entry in batch {
                let at = position(&entry.log_id);
                assert_eq!(at.index, next, "entries follow each other");
                assert_eq!(log.position_at(next), Some(at));
                entries.push(at);
                match next.checked_add(1) {
                    Some(it) => next = it,
                    None => return (purged, Some(last), entries),
                }
            }
        }
    }
    (purged, last, entries)
}

fn check_open(disk: &SimDisk, model: &Model) {
    let log = match open(disk) {
        Ok(log) => log,
        Err(why) => {
            assert!(!model.valid, "a valid log is refused: {why}");
            assert!(why.starts_with("sim"), "a refusal names its file: {why}");
            return;
        }
    };
    let positions = read_positions(&log);
    if model.valid {
        let terms: Vec<u64> = positions.2.iter().map(|at| at.term).collect();
        assert_eq!((positions.0, &terms), (model.purged, &model.terms));
    }
    let cut = disk.image(|_, _| false, 0);
    assert!(block_on(log.close(Duration::from_secs(20))), "the log closes in time");
    assert!(disk.violations().is_empty(), "{:?}", disk.violations());
    drop(log);
    for disk in [cut, disk.fork()] {
        let log = open(&disk).unwrap_or_else(|why| panic!("a log that opened before is refused: {why}"));
        assert_eq!(read_positions(&log), positions, "the entries survive a restart");
        assert!(block_on(log.close(Duration::from_secs(20))), "the log closes in time");
    }
}
