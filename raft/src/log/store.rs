//! Implements openraft's log storage. Calls only touch memory and the writer's queue, except for reads of entries that
//! have left the cache, which go to a blocking thread.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::{oneshot, watch};

use super::Shared;
use super::plug::Plug;
use super::record::{self, Kind};
use super::state::{Location, Segment, entry_bytes};
use super::writer::Op;
use crate::types::{C, Command, Entry, LogId, Vote, log_id, position};
use crate::{Latencies, LogPosition, encode};

/// A handle to the log. Clones share it.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<Shared>,
    queue: Arc<Plug>,
    reader: LogReader,
}

/// A handle that only reads; it doesn't keep the writer running.
#[derive(Clone)]
pub(crate) struct LogReader {
    shared: Arc<Shared>,
    read_bytes: usize,
}

/// An entry to be returned: in memory, or still to be read from disk.
enum EntrySource {
    Ready(Entry),
    OnDisk(LogPosition, Arc<Segment>, Location),
}

impl LogStore {
    pub(crate) fn new(shared: Arc<Shared>, queue: mpsc::Sender<Op>, read_bytes: usize) -> Self {
        let reader = LogReader { shared: shared.clone(), read_bytes };
        LogStore { shared, queue: Arc::new(Plug::new(queue)), reader }
    }

    pub(crate) fn plug(&self) -> Arc<Plug> {
        self.queue.clone()
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Watches the highest durable index.
    pub(crate) fn flushed(&self) -> watch::Receiver<u64> {
        self.shared.flushed.subscribe()
    }

    /// The highest durable index.
    pub(crate) fn durable(&self) -> u64 {
        *self.shared.flushed.borrow()
    }

    /// See [`crate::Raft::log_syncs`].
    pub(crate) fn syncs(&self) -> &Latencies {
        &self.shared.syncs
    }

    /// See [`crate::Raft::log_batch_in_flight`].
    pub(crate) fn batch_in_flight(&self) -> Option<u64> {
        let batch = self.shared.batches.load(Ordering::Relaxed);
        (batch % 2 == 1 && self.shared.pool.growth_error().is_none()).then_some(batch)
    }

    /// Why the log failed, if it has.
    pub(crate) fn failed(&self) -> Option<String> {
        self.shared.failed()
    }

    /// See [`Shared::check_space`].
    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), super::NoSpace> {
        self.shared.check_space(bytes)
    }

    /// Whether the writer waits for space on a full disk.
    #[cfg(test)]
    pub(crate) fn is_waiting(&self) -> bool {
        self.shared.pool.is_waiting()
    }

    /// The size on disk of a command of this length.
    pub(crate) fn record_bytes(command: usize) -> u64 {
        record::size(command) as u64
    }

    /// The position of the entry at `index`, if that entry is in the log or is the last purged entry.
    pub(crate) fn position_at(&self, index: u64) -> Option<LogPosition> {
        let s = self.shared.state();
        match s.purged {
            Some(p) if p.index >= index => (p.index == index).then_some(p),
            _ if index < s.next() => s.terms.at(index),
            _ => None,
        }
    }

    /// Whether this node's vote is for `leader`. The store saves a new vote before any other node learns of it.
    pub(crate) fn follows(&self, leader: &Vote) -> bool {
        self.shared.state().vote.is_some_and(|vote| vote.leader_id() == leader.leader_id())
    }

    /// Advances the commit position, which is written with the next record.
    pub(crate) fn advance_committed(&self, upto: LogPosition) {
        let committed = &mut self.shared.state().committed;
        if committed.is_none_or(|known| known.index < upto.index) {
            *committed = Some(upto);
        }
    }

    /// The entries from `from` through `upto`, if all are cached.
    pub(crate) fn cached_entries(&self, from: u64, upto: LogPosition) -> Option<Vec<Entry>> {
        let s = self.shared.state();
        let entries: Vec<_> =
            (from..=upto.index).map(|index| s.cache.get(index).cloned()).collect::<Option<_>>()?;
        entries.last().is_some_and(|last| position(&last.log_id) == upto).then_some(entries)
    }

    /// Index of the newest membership entry that this process has appended.
    pub(crate) fn last_membership(&self) -> Option<u64> {
        self.shared.state().membership
    }

    /// The last entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<LogPosition> {
        self.shared.state().committed
    }

    /// Reads entries of `start..end`, up to the reader's byte limit.
    pub(crate) async fn read_batch(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.reader.read(start, end, self.reader.read_bytes).await
    }

    pub(crate) fn reader(&self) -> LogReader {
        self.reader.clone()
    }

    /// The purge mark: the position of the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogPosition> {
        self.shared.state().purged
    }

    /// See [`crate::Raft::log_bytes`].
    pub(crate) fn log_bytes(&self) -> u64 {
        self.shared.state().log_bytes()
    }

    /// See [`crate::Raft::bytes_after`].
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        self.shared.state().bytes_after(index)
    }

    /// See [`crate::Raft::purge_point`].
    pub(crate) fn purge_point(&self, durable: u64, retain_bytes: u64) -> Option<u64> {
        self.shared.state().purge_point(durable, retain_bytes)
    }

    /// The purge mark, and the entries on both sides of each change of leader, up to `committed`. Empty if the log
    /// lacks that entry.
    pub(crate) fn boundaries(&self, committed: LogPosition) -> Vec<LogPosition> {
        if self.position_at(committed.index) != Some(committed) {
            return Vec::new();
        }
        let s = self.shared.state();
        let starts = s.terms.starts().flat_map(|start| [start.saturating_sub(1), start.max(s.first())]);
        let live = starts.filter(|index| (s.first()..=committed.index).contains(index));
        s.purged.into_iter().chain(live.filter_map(|index| s.terms.at(index))).collect()
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        self.shared.state().vote
    }

    /// The term of the stored vote; 0 if there is none.
    pub(crate) fn term(&self) -> u64 {
        self.shared.state().vote.map_or(0, |v| v.leader_id().term)
    }

    /// The last position in the log (or the purge mark).
    pub(crate) fn last(&self) -> Option<LogPosition> {
        self.shared.state().last
    }

    /// See [`crate::Raft::sync_log`].
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        self.submit(Op::Sync(tx))?;
        Self::wait(rx).await
    }

    /// Makes a full disk fail the log instead of blocking it. Called when the node is about to stop.
    pub(crate) fn stop_waiting_for_space(&self) {
        self.shared.pool.stop_waiting();
    }

    /// Writes out what is queued, stops the threads and releases the directory. Returns false on timeout.
    pub(crate) async fn close(&self, deadline: Duration) -> bool {
        let _ = self.submit(Op::Close);
        self.shared.pool.stop_waiting();
        let mut closed = self.shared.closed.subscribe();
        tokio::time::timeout(deadline, closed.wait_for(|c| *c)).await.is_ok_and(|r| r.is_ok())
    }

    /// Waits until the writer's queue is drained and the preparer is idle.
    #[cfg(test)]
    pub(crate) async fn settled(&self) {
        let (tx, rx) = oneshot::channel();
        let _ = self.submit(Op::Probe(tx));
        let _ = Self::wait(rx).await;
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while !self.shared.pool.is_idle() {
            assert!(std::time::Instant::now() < deadline, "the preparer never becomes idle");
            tokio::task::yield_now().await;
            std::thread::yield_now();
        }
    }

    /// Makes the writer do its idle work now.
    #[cfg(test)]
    pub(crate) async fn run_idle(&self) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        self.submit(Op::Idle(tx))?;
        Self::wait(rx).await
    }

    /// Whether the preparer will create no more files: it has exited, or has a spare ready.
    #[cfg(test)]
    pub(crate) fn is_preparer_done(&self) -> bool {
        self.shared.pool.ended() || self.shared.pool.has_spare()
    }

    fn submit(&self, op: Op) -> io::Result<()> {
        self.queue.submit(op)
    }

    async fn wait(rx: oneshot::Receiver<io::Result<()>>) -> io::Result<()> {
        rx.await.map_err(|_| io::Error::other("the log writer ended"))?
    }
}

impl LogReader {
    /// Finds the entries of `start..end`, clipped to the log, up to `max` bytes (but at least one).
    fn find(&self, start: u64, end: u64, max: usize) -> io::Result<Vec<EntrySource>> {
        let s = self.shared.state();
        let (start, end) = (s.first_from(start), end.min(s.next()));
        let mut sources = Vec::new();
        let mut bytes = 0usize;
        for index in start..end {
            let item = match s.cache.get(index) {
                Some(e) => {
                    bytes = bytes.saturating_add(entry_bytes(e));
                    EntrySource::Ready(e.clone())
                }
                None => {
                    let missing =
                        || io::Error::other(format!("entry {index} is missing from the log's index"));
                    let location = s.locations.get(index).ok_or_else(missing)?;
                    let position = s.terms.at(index).ok_or_else(missing)?;
                    let segment = s.segment(location.segment).ok_or_else(missing)?;
                    bytes = bytes.saturating_add(location.len as usize + record::HEADER_BYTES);
                    EntrySource::OnDisk(position, segment, location)
                }
            };
            if bytes > max && !sources.is_empty() {
                break;
            }
            sources.push(item);
        }
        Ok(sources)
    }

    /// Reads the entries of `start..end` on the caller's thread.
    pub(crate) fn read_blocking(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.find(start, end, usize::MAX)?.into_iter().map(EntrySource::load).collect()
    }

    async fn read(&self, start: u64, end: u64, max: usize) -> io::Result<Vec<Entry>> {
        let found = self.find(start, end, max)?;
        if found.iter().all(|f| matches!(f, EntrySource::Ready(_))) {
            return Ok(found.into_iter().filter_map(EntrySource::ready).collect());
        }
        let load = move || found.into_iter().map(EntrySource::load).collect();
        tokio::task::spawn_blocking(load).await.map_err(io::Error::other)?
    }
}

impl EntrySource {
    fn ready(self) -> Option<Entry> {
        match self {
            EntrySource::Ready(e) => Some(e),
            EntrySource::OnDisk(..) => None,
        }
    }

    /// Reads the entry, and verifies its checksums and its position.
    fn load(self) -> io::Result<Entry> {
        let (at, segment, location) = match self {
            EntrySource::Ready(e) => return Ok(e),
            EntrySource::OnDisk(at, segment, location) => (at, segment, location),
        };
        let offset = u64::from(location.offset) * record::ALIGN as u64;
        let raw = segment.read(offset, record::HEADER_BYTES + location.len as usize)?;
        let invalid_data = |why: &str| {
            let why = format!("log segment {} at offset {offset}: entry {at}: {why}", segment.sequence);
            io::Error::new(io::ErrorKind::InvalidData, why)
        };
        let (h, _) = record::read(&raw, segment.seed).map_err(|e| invalid_data(&e.to_string()))?;
        if h.position != at {
            return Err(invalid_data(&format!("the record has position {} instead", h.position)));
        }
        let payload = raw.slice(record::HEADER_BYTES..);
        let payload = match h.kind {
            Kind::Blank => EntryPayload::Blank,
            Kind::Command => EntryPayload::Normal(payload.into()),
            Kind::Membership => {
                EntryPayload::Membership(encode::read_membership(payload)?.membership().clone())
            }
            Kind::Base | Kind::Purge | Kind::Mark => return Err(invalid_data("not an entry")),
        };
        Ok(Entry { log_id: log_id(at), payload })
    }
}

/// Copies a command out of its receive buffer, which may be much larger and would otherwise stay in the cache.
fn detach_payload(mut entry: Entry) -> Entry {
    if let EntryPayload::Normal(command) = &mut entry.payload {
        command.bytes = Bytes::copy_from_slice(&command.bytes);
    }
    entry
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(n) => *n,
        Bound::Excluded(n) => n.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(n) => n.saturating_add(1),
        Bound::Excluded(n) => *n,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<C> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, self.read_bytes).await
    }

    /// Reads entries for `apply`, piece by piece, and omits their commands. openraft collects a whole range in memory,
    /// whatever its size, so `machine.rs` reads each command when it applies it.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        let piece = Vec::<Entry>::new().into_iter();
        Box::pin(stream::unfold(
            (self.clone(), start, piece),
            move |(reader, mut at, mut piece)| async move {
                loop {
                    if let Some(mut e) = piece.next() {
                        if let EntryPayload::Normal(command) = &mut e.payload {
                            *command = Bytes::new().into();
                        }
                        return Some((Ok(e), (reader, at, piece)));
                    }
                    if at >= end {
                        return None;
                    }
                    match reader.read(at, end, reader.read_bytes).await {
                        Ok(entries) => {
                            at = entries.last()?.log_id.index() + 1;
                            piece = entries.into_iter();
                        }
                        Err(e) => return Some((Err(e), (reader, end, piece))),
                    }
                }
            },
        ))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.state().vote)
    }
}

impl RaftLogReader<C> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.reader.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.reader.read_vote().await
    }
}

impl RaftLogStorage<C> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let s = self.shared.state();
        Ok(LogState { last_purged_log_id: s.purged.map(log_id), last_log_id: s.last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        self.reader.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        self.submit(Op::Vote(*vote, tx))?;
        Self::wait(rx).await?;
        self.shared.state().vote = Some(*vote);
        Ok(())
    }

    /// The commit position is written with the next record, without a sync of its own, as openraft allows.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = &committed {
            self.advance_committed(position(committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.state().committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().map(detach_payload).collect();
        {
            let mut s = self.shared.state();
            if let Some(first) = entries.first().map(|e| e.log_id.index())
                && first != s.next()
            {
                if s.last.is_some() {
                    let expected = s.next();
                    return Err(io::Error::other(format!(
                        "append of index {first} out of order, expected {expected}"
                    )));
                }
                // The very first entry of a log may have any index.
                self.submit(Op::Base(first, None))?;
            }
            entries.iter().for_each(|e| s.append(e));
        }
        let mut has_successor = false;
        for entry in &entries {
            if let EntryPayload::Normal(Command { proposer: Some(proposer), .. }) = &entry.payload {
                has_successor |= proposer.notify_appended(position(&entry.log_id));
            }
        }
        if has_successor {
            self.queue.hold(entries, callback);
            return Ok(());
        }
        self.submit(Op::Append(entries, callback))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let next = last.map_or(0, |l| l.index() + 1);
        let (tx, rx) = oneshot::channel();
        {
            let mut s = self.shared.state();
            if next >= s.next() {
                return Ok(());
            }
            // `history.rs` keeps such requests from reaching openraft.
            if let Some(committed) = s.committed.filter(|committed| committed.index >= next) {
                let last = committed.index;
                return Err(io::Error::other(format!(
                    "refusing to truncate committed entries {next} to {last}"
                )));
            }
            tracing::info!(from = next, to = s.next() - 1, "truncating a deposed leader's entries");
            s.truncate(next);
        }
        self.submit(Op::Base(next, Some(tx)))?;
        Self::wait(rx).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let upto = position(&upto);
        self.shared.state().purge(upto);
        self.submit(Op::Purge(upto))?;
        self.shared.pool.notify_purge();
        Ok(())
    }
}
