//! Opens a log: verifies all records, truncates a torn tail, and starts the threads.
//!
//! Opening reads every record of every segment and verifies the checksums: a log is opened rarely, and corruption that
//! is found late has already spread. `segment.rs` distinguishes corruption from a torn tail; [`Replay`] rebuilds the
//! state from the records.
//!
//! # Invariant
//! Everything in an open log is durable, however the last process ended. That process may have been killed between a
//! write and its sync, or a sync may have failed. Then the bytes that are read now may only be in the page cache, and
//! after a failed sync the kernel considers them clean and never writes them. So this module syncs the directory before
//! listing it, and repeats and syncs the last write to the log and to the vote file.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};

use tokio::sync::watch;

use super::Shared;
use super::disk::{Disk, DiskFile, RealDisk};
use super::pool::Pool;
use super::record::{ALIGN, Header, Kind};
use super::segment::{self, DATA_START, Fault, Owner, SegmentHeader};
use super::state::{Location, Locations, Segment, State, Terms};
use super::store::LogStore;
use super::vote::{self, VoteError, VoteFile};
use super::writer::{Tail, Writer, new_seed};
use crate::{LogError, LogPosition};

/// The settings of a log.
#[derive(Clone, Debug)]
pub(crate) struct LogOptions {
    pub(crate) owner: Owner,
    pub(crate) segment_bytes: u64,
    pub(crate) cache_bytes: usize,
    pub(crate) read_bytes: usize,
    /// Whether appends on a full disk wait for space (until the log is closed) instead of failing.
    pub(crate) wait_for_space: bool,
}

/// Opens the log in `dir`, creating it if absent. Blocks on the disk.
pub(crate) fn open(dir: &Path, options: LogOptions) -> Result<LogStore, LogError> {
    let io_at = |path: &Path| {
        let path = path.to_owned();
        move |source| LogError::Io { path, source }
    };
    let log_dir = dir.join("log");
    let disk = RealDisk::new(&log_dir).map_err(io_at(&log_dir))?;
    let path = dir.join("lock");
    let lock = File::options().write(true).create(true).truncate(false).open(&path).map_err(io_at(&path))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(std::fs::TryLockError::WouldBlock) => return Err(LogError::Locked { path }),
        Err(std::fs::TryLockError::Error(e)) => return Err(io_at(&path)(e)),
    }
    open_on(Arc::new(disk), options, Some(lock))
}

/// Opens a log on any disk. `lock` is held until the writer thread has ended.
pub(crate) fn open_on(
    disk: Arc<dyn Disk>,
    options: LogOptions,
    lock: Option<File>,
) -> Result<LogStore, LogError> {
    let (store, writer) = prepare(disk, &options)?;
    let shared = store.shared().clone();
    let pool = shared.pool.clone();
    let thread_error = |source| LogError::Io { path: shared.disk.path(""), source };
    let preparer = std::thread::Builder::new().name("quire-log-prep".into()).spawn(move || pool.run());
    let preparer = preparer.map_err(thread_error)?;
    let finished = shared.clone();
    let run = move || {
        writer.run();
        // Another process may open the directory once both threads have ended.
        let _ = preparer.join();
        drop(lock);
        finished.closed.send_replace(true);
    };
    std::thread::Builder::new().name("quire-log".into()).spawn(run).map_err(thread_error)?;
    Ok(store)
}

/// Opens a log, without its threads.
pub(crate) fn prepare(disk: Arc<dyn Disk>, options: &LogOptions) -> Result<(LogStore, Writer), LogError> {
    let io_of = |name: &str| {
        let path = disk.path(name);
        move |source| LogError::Io { path, source }
    };
    disk.sync_directory().map_err(io_of(""))?;
    let mut names = disk.list().map_err(io_of(""))?;
    names.sort();
    for name in names.iter().filter(|n| n.ends_with(".tmp")) {
        disk.remove(name).map_err(io_of(name))?;
    }
    let segments: Vec<u64> = names.iter().filter_map(|n| segment::parse_file_name(n)).collect();
    let votes = open_votes(&disk, &names, &segments, options.owner)?;
    let spares = names.into_iter().filter(|n| n.ends_with(".free")).collect();
    let pool = Pool::new(disk.clone(), options.segment_bytes, spares, options.wait_for_space);
    let pool = pool.map_err(io_of(""))?;

    let replay = match segments.as_slice() {
        [] => create_first(&disk, options)?,
        sequences => replay(&disk, sequences, options.owner)?,
    };
    let active = replay
        .segments
        .back()
        .cloned()
        .ok_or_else(|| fault(&disk, "", Fault::corrupt(0, "the log has no segments")))?;

    let next = replay.locations.next();
    let committed = replay.committed_position();
    let mut state = State {
        vote: votes.vote(),
        committed,
        last: None,
        purged: None,
        terms: replay.terms,
        locations: replay.locations,
        segments: replay.segments,
        ..State::default()
    };
    state.last = state.locations.first().and_then(|_| state.terms.at(next - 1)).or(replay.purged);
    state.purged = replay.purged;
    let shared = Arc::new(Shared {
        disk,
        pool: Arc::new(pool),
        state: Mutex::new(state),
        flushed: watch::Sender::new(next.saturating_sub(1)),
        cache_bytes: options.cache_bytes,
        segment_bytes: options.segment_bytes,
        syncs: Default::default(),
        batches: Default::default(),
        free_bytes: (active.bytes - replay.end).into(),
        closed: watch::Sender::new(false),
    });

    let (queue, ops) = mpsc::channel();
    let tail = Tail {
        active,
        synced: replay.end,
        next,
        purge_segment: replay.purge_segment,
        needs_mark: replay.needs_mark,
    };
    let writer = Writer::new(shared.clone(), ops, options.owner, votes, tail);
    Ok((LogStore::new(shared, queue, options.read_bytes), writer))
}

fn fault(disk: &Arc<dyn Disk>, name: &str, f: Fault) -> LogError {
    f.at(disk.path(name))
}

fn open_votes(
    disk: &Arc<dyn Disk>,
    names: &[String],
    segments: &[u64],
    owner: Owner,
) -> Result<VoteFile, LogError> {
    let io = |source| LogError::Io { path: disk.path(vote::FILE_NAME), source };
    if names.iter().any(|n| n == vote::FILE_NAME) {
        let file = disk.open(vote::FILE_NAME).map_err(io)?;
        let votes = VoteFile::open(file, owner).map_err(|e| match e {
            VoteError::Io(e) => io(e),
            VoteError::Fault(f) => fault(disk, vote::FILE_NAME, f),
        })?;
        if segments.is_empty() && votes.vote().is_some() {
            return Err(fault(
                disk,
                "",
                Fault::corrupt(0, "this node has voted, but its log segments are missing"),
            ));
        }
        return Ok(votes);
    }
    if !segments.is_empty() {
        let missing = Fault::corrupt(0, "the vote file is missing, but there are log segments");
        return Err(fault(disk, vote::FILE_NAME, missing));
    }
    let file = disk.create("vote.tmp", vote::FILE_BYTES).map_err(io)?;
    let votes = VoteFile::init(file, owner).map_err(io)?;
    disk.rename("vote.tmp", vote::FILE_NAME).and_then(|()| disk.sync_directory()).map_err(io)?;
    Ok(votes)
}

fn create_first(disk: &Arc<dyn Disk>, options: &LogOptions) -> Result<Replay, LogError> {
    let name = segment::file_name(1);
    let make = || -> io::Result<Segment> {
        let bytes = options.segment_bytes;
        let file = disk.create("first.tmp", bytes)?;
        let header = SegmentHeader {
            owner: options.owner,
            sequence: 1,
            seed: new_seed()?,
            next_index: 0,
            prev_end: 0,
            prev_seed: 0,
            file_bytes: bytes,
        };
        file.write_at(&header.encode(), 0)?;
        file.sync()?;
        disk.rename("first.tmp", &name)?;
        disk.sync_directory()?;
        Ok(Segment::new(&header, file, 0))
    };
    let segment = make().map_err(|source| LogError::Io { path: disk.path(&name), source })?;
    let mut replay = Replay { end: DATA_START, ..Replay::default() };
    replay.segments.push_back(Arc::new(segment));
    Ok(replay)
}

/// The state that results from replaying all records.
#[derive(Default)]
struct Replay {
    segments: VecDeque<Arc<Segment>>,
    locations: Locations,
    terms: Terms,
    purged: Option<LogPosition>,
    /// The sequence number of the segment with the latest purge record; 0 if there is none.
    purge_segment: u64,
    /// 1 + the highest committed index seen.
    committed: u64,
    /// The offset at which the records of the last segment end.
    end: u64,
    /// The offset at which the last write began.
    last_write: u64,
    /// Whether the log ends without a mark record, which would prove that the preceding record was durable.
    needs_mark: bool,
}

impl Replay {
    /// Replays one record. Fails if it contradicts the earlier records.
    fn record(&mut self, segment: u64, offset: u64, h: &Header) -> Result<(), Fault> {
        self.committed = self.committed.max(h.committed);
        (self.last_write, self.needs_mark) = (h.synced, h.kind != Kind::Mark);
        if h.kind != Kind::Mark && h.position.index == u64::MAX {
            return Err(Fault::corrupt(offset, "the index is u64::MAX, which no entry can have"));
        }
        match h.kind {
            Kind::Mark => {}
            Kind::Base => {
                self.locations.rebase(h.position.index);
                self.terms.truncate(h.position.index);
            }
            Kind::Purge => {
                self.locations.purge(h.position.index);
                if self.locations.first().is_none() {
                    self.terms = Terms::default();
                }
                self.terms.purge(h.position.index);
                self.purged = self.purged.max(Some(h.position));
                self.purge_segment = segment;
            }
            Kind::Blank | Kind::Command | Kind::Membership => {
                let units = u32::try_from(offset / ALIGN as u64)
                    .map_err(|_| Fault::corrupt(offset, "offset too large"))?;
                let expected = self.locations.next();
                let index = h.position.index;
                if !self
                    .locations
                    .push(index, Location { segment: segment as u32, offset: units, len: h.len })
                {
                    return Err(Fault::corrupt(offset, format!("entry {index} found, expected {expected}")));
                }
                self.terms.push(&h.position);
            }
        }
        Ok(())
    }

    fn committed_position(&self) -> Option<LogPosition> {
        let index = self.committed.checked_sub(1)?;
        match self.purged {
            Some(p) if index <= p.index => Some(p),
            // The log has every entry that is known to be committed, unless its tail was lost before this
            // node acknowledged it.
            _ => self.terms.at(index.min(self.locations.next().checked_sub(1)?)),
        }
    }
}

fn replay(disk: &Arc<dyn Disk>, sequences: &[u64], owner: Owner) -> Result<Replay, LogError> {
    let mut files = Vec::with_capacity(sequences.len());
    for (i, &sequence) in sequences.iter().enumerate() {
        let name = segment::file_name(sequence);
        if i > 0 && sequence != sequences[i - 1] + 1 {
            let missing = segment::file_name(sequences[i - 1] + 1);
            return Err(fault(disk, &missing, Fault::corrupt(0, format!("segment missing before {name}"))));
        }
        let io = |source| LogError::Io { path: disk.path(&name), source };
        let file = disk.open(&name).map_err(io)?;
        let len = file.len().map_err(io)?;
        let mut head = vec![0; DATA_START.min(len) as usize];
        file.read_at(&mut head, 0).map_err(io)?;
        let header = SegmentHeader::decode(&head, Some(&owner)).map_err(|f| fault(disk, &name, f))?;
        if header.sequence != sequence {
            let reason = format!("the header has sequence number {}, unlike the file name", header.sequence);
            return Err(fault(disk, &name, Fault::corrupt(40, reason)));
        }
        if header.file_bytes != len {
            let reason = format!("the file has {len} bytes, its header says {}", header.file_bytes);
            return Err(fault(disk, &name, Fault::corrupt(80, reason)));
        }
        files.push((name, file, header));
    }
    let mut replay = Replay::default();
    for i in 0..files.len() {
        replay_segment(disk, &mut replay, &files[i], files.get(i + 1).map(|f| &f.2))?;
    }
    // Segments are retired in order, and only when nothing in them is live, so the log must start right after the purge
    // mark.
    let oldest = files.first().map_or(1, |f| f.2.sequence);
    let first = replay.locations.first().unwrap_or(replay.locations.next());
    if first > replay.purged.map_or(0, |p| p.index + 1) {
        let name = segment::file_name(oldest.max(2) - 1);
        let reason = format!("entries before {first} are neither in the log nor purged");
        return Err(fault(disk, &name, Fault::corrupt(0, reason)));
    }
    Ok(replay)
}

type SegmentFile = (String, Arc<dyn DiskFile>, SegmentHeader);

fn replay_segment(
    disk: &Arc<dyn Disk>,
    replay: &mut Replay,
    (name, file, header): &SegmentFile,
    successor: Option<&SegmentHeader>,
) -> Result<(), LogError> {
    let io = |source| LogError::Io { path: disk.path(name), source };
    if replay.segments.is_empty() {
        replay.locations.rebase(header.next_index);
    } else if header.next_index != replay.locations.next() {
        let reason =
            format!("segment starts at index {}, not {}", header.next_index, replay.locations.next());
        return Err(fault(disk, name, Fault::corrupt(56, reason)));
    }
    if let Some(s) = successor
        && s.prev_seed != header.seed
    {
        let reason = "the next segment names a different predecessor";
        return Err(fault(disk, name, Fault::corrupt(48, reason)));
    }
    let mut bytes = vec![0; header.file_bytes as usize];
    file.read_at(&mut bytes, 0).map_err(io)?;
    // If this segment has no record, the previous segment is sealed and nothing can be torn.
    (replay.last_write, replay.needs_mark) = (DATA_START, false);
    let visit = |at: u64, h: &Header, _: &[u8]| replay.record(header.sequence, at, h);
    let end = segment::scan(&bytes, header.seed, successor.map(|s| s.prev_end), visit);
    let end = end.map_err(|f| fault(disk, name, f))?;
    if successor.is_none() {
        // Everything before the last write was already synced. Repeat the last write; see the module's invariant.
        let from = replay.last_write.clamp(DATA_START, end.end) as usize;
        let mut to = end.end as usize;
        if end.torn {
            tracing::warn!(file = %disk.path(name).display(), offset = end.end, "truncated a torn write at the end of the log");
            bytes[to..].fill(0);
            to = bytes.len();
        }
        if from < to {
            file.write_at(&bytes[from..to], from as u64).map_err(io)?;
        }
        file.sync().map_err(io)?;
        replay.end = end.end;
    }
    let start = replay.segments.back().map_or(0, |s| s.stream_end());
    let segment = Segment::new(header, file.clone(), start);
    segment.set_end(end.end);
    replay.segments.push_back(Arc::new(segment));
    Ok(())
}
