//! Prepares spare segments: the preparer thread zero-fills a spare in advance, and recycles purged segments.
//!
//! A spare is a file `NNNNNNNNNNNNNNNN.free` of segment size. Its content doesn't matter: records count only if they
//! match the seed in their segment's header, which is regenerated at each use.
//!
//! # Invariants
//! - Segments are retired oldest first, and each rename or removal is durable before the next begins. So the sequence
//!   numbers that remain after a crash are contiguous.
//! - A file is reused only after its `.free` name is durable, and only if it has no readers; otherwise it is removed,
//!   and its readers keep their open file.
//! - [`Pool::growth_error`] is set from the first failure to prepare a spare until the next success. While the disk is
//!   full, the log writer waits for a segment until space is freed or the log is closed. After any other failure, the
//!   writer fails if it needs a segment and none is available or being recycled.
//! - A purge wakes a waiting writer ([`Pool::notify_purge`]), as it may free space. If the writer needs a file larger
//!   than a spare, spares are removed, and no new spare is created.
//!
//! # Failures
//! A spare that can't be created or synced is discarded, as nothing depends on it, and the preparer retries after a
//! delay. A segment that can't be renamed or removed stays first in the queue and is tried again: skipping it would
//! leave a gap in the sequences. A failed directory sync is fatal, as it leaves unknown which file names are on disk
//! ([`Pool::failed`]).

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use super::disk::{Disk, DiskFile};
use super::segment;
use super::state::Segment;

/// The maximum number of spares; further retired segments are removed.
const MAX_SPARES: usize = 4;
/// The interval between attempts to prepare a spare on a full disk, or to retire a segment.
const RETRY_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });
/// How long the writer waits for a spare that is being prepared.
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// A preallocated file, not in use.
pub(crate) struct Spare {
    pub(crate) name: String,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u64,
}

#[derive(Default)]
struct State {
    spares: Vec<Spare>,
    retired: VecDeque<Arc<Segment>>,
    /// A retired segment is being recycled.
    recycling: bool,
    /// The first retired segment could be neither renamed nor removed.
    retire_failed: bool,
    /// Why the last attempt to prepare a spare failed; cleared once a spare is available.
    prepare_error: Option<(io::ErrorKind, String)>,
    /// Set while the writer waits for disk space, to the error that caused the wait.
    waiting: Option<String>,
    /// The writer is waiting for a file larger than a spare.
    oversized: bool,
    /// The writer should check its queue for purges before it waits again.
    purge_pending: bool,
    /// A full disk fails the writer instead of blocking it, as when the log is closing.
    fail_when_full: bool,
    /// The total number of failed attempts to prepare a spare.
    failures: u64,
    /// A directory sync failed, which is fatal.
    failed: Option<String>,
    next_name: u64,
    closing: bool,
    /// The preparer thread has ended.
    #[cfg(test)]
    ended: bool,
    /// There is no preparer thread.
    #[cfg(feature = "simulation")]
    is_inline: bool,
}

/// What the preparer does next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextStep {
    /// Run the next step at once.
    Again,
    /// Wait until woken.
    Wait,
    /// Wait until woken, or for at most [`RETRY_INTERVAL`].
    Retry,
    End,
}

/// Why a step of the preparer failed.
enum StepError {
    /// The directory is unchanged, so the step can be retried.
    Retryable(io::Error),
    /// The directory was changed, but could not be synced.
    Fatal(io::Error),
}

/// The pool of spare segments.
pub(crate) struct Pool {
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
    state: Mutex<State>,
    wake: Condvar,
}

impl Pool {
    /// A pool that starts with the given spare files (files of another size are removed). Unless `wait_for_space` is
    /// set, a full disk fails the writer at once.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        spare_names: Vec<String>,
        wait_for_space: bool,
    ) -> io::Result<Self> {
        let mut state = State { fail_when_full: !wait_for_space, ..State::default() };
        for name in spare_names {
            let number = name.strip_suffix(".free").and_then(|n| n.parse::<u64>().ok()).unwrap_or(0);
            state.next_name = state.next_name.max(number + 1);
            let file = disk.open(&name)?;
            if file.len()? == segment_bytes && state.spares.len() < MAX_SPARES {
                state.spares.push(Spare { name, file, bytes: segment_bytes });
            } else {
                disk.remove(&name)?;
            }
        }
        Ok(Pool { disk, segment_bytes, state: Mutex::new(state), wake: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// The error that currently keeps the log from growing, if any.
    pub(crate) fn growth_error(&self) -> Option<String> {
        let s = self.lock();
        let full = s.prepare_error.as_ref().filter(|_| s.spares.is_empty()).map(|(_, why)| why.clone());
        s.waiting.clone().or(full)
    }

    /// Whether the writer is waiting for disk space, so that nothing queued gets written.
    pub(crate) fn is_waiting(&self) -> bool {
        self.lock().waiting.is_some()
    }

    /// Makes current and future waits for disk space fail.
    pub(crate) fn stop_waiting(&self) {
        self.lock().fail_when_full = true;
        self.wake.notify_all();
    }

    /// The fatal error, if a directory sync has failed.
    pub(crate) fn failed(&self) -> Option<String> {
        self.lock().failed.clone()
    }

    /// Whether a spare is available. Only the writer takes spares, so the result stays true until the writer takes one.
    pub(crate) fn has_spare(&self) -> bool {
        !self.lock().spares.is_empty()
    }

    /// Whether the preparer has nothing left to do for now.
    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        let s = self.lock();
        let retiring = s.recycling || !(s.retired.is_empty() || s.retire_failed);
        s.failed.is_some() || !retiring && (s.prepare_error.is_some() || s.oversized || !s.spares.is_empty())
    }

    #[cfg(test)]
    pub(crate) fn ended(&self) -> bool {
        self.lock().ended
    }

    /// Takes a spare of at least `bytes`. An oversized spare is created on demand. Waits for the preparer if necessary,
    /// and for space on a full disk; fails at once if the preparer has failed for another reason. `None` means that the
    /// disk is still full and a purge may be queued: the caller should process the purge and call again.
    pub(crate) fn take(&self, bytes: u64) -> io::Result<Option<Spare>> {
        let taken =
            if bytes > self.segment_bytes { self.create_oversized(bytes) } else { self.take_prepared() };
        if matches!(taken, Ok(None)) {
            return taken;
        }
        let mut s = self.lock();
        (s.oversized, s.purge_pending) = (false, false);
        if s.waiting.take().is_some() {
            tracing::info!(ok = taken.is_ok(), "the log has stopped waiting for disk space");
        }
        self.wake.notify_all();
        taken
    }

    /// Wakes a waiting writer, because a purge was queued.
    pub(crate) fn notify_purge(&self) {
        let mut s = self.lock();
        if s.waiting.is_some() {
            s.purge_pending = true;
            self.wake.notify_all();
        }
    }

    /// Records that the writer is waiting for disk space. Returns false if the writer must fail instead.
    fn begin_waiting(s: &mut State, kind: io::ErrorKind, why: &str) -> bool {
        if kind != io::ErrorKind::StorageFull || s.fail_when_full {
            return false;
        }
        if s.waiting.is_none() {
            tracing::error!("the disk is full ({why}): the log accepts no entries until space is freed");
            s.waiting = Some(why.to_owned());
            // Purges that were queued before the wait began sent no wakeup.
            s.purge_pending = true;
        }
        true
    }

    fn create_oversized(&self, bytes: u64) -> io::Result<Option<Spare>> {
        let bytes = bytes.next_multiple_of(segment::DATA_START);
        loop {
            let mut s = self.lock();
            s.next_name += 1;
            let name = format!("{:016}.free", s.next_name);
            drop(s);
            let error = match self.disk.create(&name, bytes) {
                Ok(file) => return Ok(Some(Spare { name, file, bytes })),
                Err(error) => error,
            };
            let mut s = self.lock();
            if !Self::begin_waiting(&mut s, error.kind(), &error.to_string()) {
                return Err(error);
            }
            s.oversized = true;
            if let Some(spare) = s.spares.pop() {
                drop(s);
                // If this fails, the next start reuses or removes the file.
                let _ = self.disk.remove(&spare.name);
                continue;
            }
            if std::mem::take(&mut s.purge_pending) {
                return Ok(None);
            }
            // Retiring a segment or closing the pool ends this wait early.
            drop(self.wake.wait_timeout(s, RETRY_INTERVAL).unwrap_or_else(|e| e.into_inner()));
        }
    }

    fn take_prepared(&self) -> io::Result<Option<Spare>> {
        let mut s = self.lock();
        let mut failures = s.failures;
        let mut deadline = std::time::Instant::now() + TAKE_TIMEOUT;
        loop {
            if let Some(spare) = s.spares.pop() {
                self.wake.notify_all();
                return Ok(Some(spare));
            }
            if let Some(why) = &s.failed {
                return Err(io::Error::other(why.clone()));
            }
            #[cfg(feature = "simulation")]
            if s.is_inline {
                s = self.step(s).0;
                continue;
            }
            let is_recycling = s.recycling || !(s.retired.is_empty() || s.retire_failed);
            if !is_recycling && let Some((kind, why)) = s.prepare_error.clone() {
                if !Self::begin_waiting(&mut s, kind, &why) {
                    return Err(io::Error::new(kind, why));
                }
                failures = s.failures;
                deadline = std::time::Instant::now() + TAKE_TIMEOUT;
            }
            if !is_recycling && s.failures > failures {
                return Err(io::Error::other("a log segment could not be prepared"));
            }
            let remaining = deadline.saturating_duration_since(std::time::Instant::now());
            if s.waiting.is_some() && std::mem::take(&mut s.purge_pending) {
                return Ok(None);
            }
            if s.closing || remaining.is_zero() {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "no spare log segment was ready in time",
                ));
            }
            s = self.wake.wait_timeout(s, remaining).unwrap_or_else(|e| e.into_inner()).0;
        }
    }

    /// Queues a segment without live entries for recycling. Must be called oldest first.
    pub(crate) fn retire(&self, segment: Arc<Segment>) {
        self.lock().retired.push_back(segment);
        self.wake.notify_all();
    }

    /// Stops the preparer thread.
    pub(crate) fn close(&self) {
        self.lock().closing = true;
        self.wake.notify_all();
    }

    /// The preparer thread.
    pub(crate) fn run(&self) {
        let mut s = self.lock();
        loop {
            let next;
            (s, next) = self.step(s);
            s = match next {
                NextStep::Again => continue,
                NextStep::End => {
                    #[cfg(test)]
                    {
                        s.ended = true;
                    }
                    return;
                }
                NextStep::Wait => self.wake.wait(s).unwrap_or_else(|e| e.into_inner()),
                // Retiring a segment or closing the pool ends this wait early.
                NextStep::Retry => {
                    self.wake.wait_timeout(s, RETRY_INTERVAL).unwrap_or_else(|e| e.into_inner()).0
                }
            };
            s.retire_failed = false;
        }
    }

    /// Does one unit of the preparer's work, if there is any.
    fn step<'a>(&'a self, mut s: MutexGuard<'a, State>) -> (MutexGuard<'a, State>, NextStep) {
        if !s.retire_failed
            && let Some(mut segment) = s.retired.pop_front()
        {
            s.recycling = true;
            let keep = s.spares.len() < MAX_SPARES && !s.oversized;
            drop(s);
            let result = self.recycle(&mut segment, keep);
            s = self.lock();
            s.recycling = false;
            match result {
                Ok(Some(spare)) => {
                    s.prepare_error = None;
                    s.spares.push(spare);
                }
                Ok(None) => {}
                Err(StepError::Retryable(e)) => {
                    tracing::error!(error = %e, "can't retire a log segment; will retry");
                    s.retired.push_front(segment);
                    s.retire_failed = true;
                }
                Err(StepError::Fatal(e)) => s.failed = Some(e.to_string()),
            }
            self.wake.notify_all();
            return (s, NextStep::Again);
        }
        if s.closing || s.failed.is_some() {
            return (s, NextStep::End);
        }
        if !s.spares.is_empty() || s.oversized {
            let next = if s.retire_failed { NextStep::Retry } else { NextStep::Wait };
            return (s, next);
        }
        s.next_name += 1;
        let number = s.next_name;
        drop(s);
        let prepared = self.prepare(number);
        s = self.lock();
        match prepared {
            Ok(spare) => {
                if s.prepare_error.take().is_some() {
                    tracing::info!("the log can grow again");
                }
                s.spares.push(spare);
                self.wake.notify_all();
                (s, NextStep::Again)
            }
            Err(StepError::Fatal(e)) => {
                s.failed = Some(e.to_string());
                self.wake.notify_all();
                (s, NextStep::Again)
            }
            Err(StepError::Retryable(e)) => {
                if s.prepare_error.is_none() {
                    tracing::error!(error = %e, "can't prepare a log segment; writes will be refused");
                }
                s.prepare_error = Some((e.kind(), e.to_string()));
                s.failures += 1;
                self.wake.notify_all();
                (s, NextStep::Retry)
            }
        }
    }

    /// Runs without a preparer thread: `take` does the preparer's work instead.
    #[cfg(feature = "simulation")]
    pub(crate) fn run_inline(&self) {
        self.lock().is_inline = true;
    }

    /// Runs all pending preparer work on the caller's thread, for simulations.
    #[cfg(feature = "simulation")]
    pub(crate) fn catch_up(&self) {
        let mut s = self.lock();
        loop {
            let next;
            (s, next) = self.step(s);
            if next != NextStep::Again {
                s.retire_failed = false;
                return;
            }
        }
    }

    fn prepare(&self, number: u64) -> Result<Spare, StepError> {
        let tmp = format!("{number:016}.tmp");
        let name = format!("{number:016}.free");
        let file = self.disk.create(&tmp, self.segment_bytes).map_err(StepError::Retryable)?;
        if let Err(e) = self.disk.rename(&tmp, &name) {
            // Each attempt creates a new file; if the removal fails too, the next start removes the leftovers.
            let _ = self.disk.remove(&tmp);
            return Err(StepError::Retryable(e));
        }
        self.disk.sync_directory().map_err(StepError::Fatal)?;
        Ok(Spare { name, file, bytes: self.segment_bytes })
    }

    fn recycle(&self, segment: &mut Arc<Segment>, keep: bool) -> Result<Option<Spare>, StepError> {
        let old = segment::file_name(segment.sequence);
        // Without other references, no reader uses the file.
        let unused = Arc::get_mut(segment).is_some();
        if !(keep && unused && segment.bytes == self.segment_bytes) {
            self.disk.remove(&old).map_err(StepError::Retryable)?;
            self.disk.sync_directory().map_err(StepError::Fatal)?;
            return Ok(None);
        }
        let number = {
            let mut s = self.lock();
            s.next_name += 1;
            s.next_name
        };
        let name = format!("{number:016}.free");
        self.disk.rename(&old, &name).map_err(StepError::Retryable)?;
        self.disk.sync_directory().map_err(StepError::Fatal)?;
        Ok(Some(Spare { name, file: segment.file.clone(), bytes: segment.bytes }))
    }
}
