//! Maintains the archive: writes its own record, merges files, and notices missing files. No transaction
//! waits for that.

use super::{Feeder, LOOK, RECORD};
use crate::archive::ArchiveError;
use crate::archive::compact;
use crate::archive::expire::Limit;
use crate::archive::lineage;
use crate::archive::monitor::observe;
use crate::archive::store::{ArchiveHead, ArchiveWriter, Archived, REFRESH};
use crate::archive::survey::{Survey, survey};
use crate::core::command::DbId;
use crate::node::archived::{ArchiveStatus, Ending};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{info, warn};

/// Pause between two surveys: of a directory, and of a store, which may charge for them.
const SURVEY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));
/// A survey takes at most this fraction of the time.
const SHARE: u32 = 20;
/// A new record is written after this many bytes of log.
const MUCH: u64 = 16 << 20;
/// If the clock steps ahead by more than this many milliseconds while the node runs, it is ignored, as old
/// states would be removed too early.
const JUMP: u64 = 3_600_000;

impl Feeder<'_> {
    pub(super) async fn keep_house(&mut self) -> Result<(), ArchiveError> {
        // The last entry is reported at once, as a reader of a past state may wait for it.
        if self.kept.elapsed() < LOOK && !self.waiting.is_empty() {
            return Ok(());
        }
        self.kept = Instant::now();
        self.tend_wholes().await?;
        // Without all pages of a database, later files can't be used.
        let index = self.chains.values().all(|chain| chain.has_base).then(|| self.first_missing() - 1);
        let oldest = self.oldest();
        let delayed =
            self.delayed.values().next().map(|delayed| format!("{}: {}", delayed.name, delayed.why));
        self.node.archive().update(|status| {
            (status.waits_since, status.delayed) = (oldest, delayed);
            status.reached(index);
        });
        if self.node.archive().ending() == Ending::Now {
            return Ok(());
        }
        self.refresh().await;
        self.look_around().await?;
        self.tidy();
        if self.is_record_due() {
            self.record().await?;
        }
        Ok(())
    }

    /// The first entry of which the archive may lack something.
    pub(super) fn first_missing(&self) -> u64 {
        self.waiting.first_key_value().map_or(self.next, |(first, _)| *first)
    }

    /// Commit time of the oldest transaction that isn't uploaded yet.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.waiting.first_key_value().map(|(_, waiting)| waiting.time)
    }

    /// Whether the archive's own record is due to be read, and rewritten if something has changed.
    fn is_record_due(&self) -> bool {
        let (elapsed, written) =
            (self.recorded.elapsed(), self.written.as_ref().map_or(0, |head| head.index));
        // The log keeps all later entries, up to a limit, and is read for recent states.
        let most = MUCH.min(self.node.config().archive_log_bytes / 4);
        let is_urgent =
            || self.node.archive().awaited() > written || self.node.raft().bytes_after(written) > most;
        elapsed >= self.interval.max(RECORD) || elapsed >= RECORD && is_urgent()
    }

    /// Writes the archive's own record, unless another node has changed it.
    pub(super) async fn record(&mut self) -> Result<(), ArchiveError> {
        self.recorded = Instant::now();
        let found = self.archive.head().await?;
        if found != self.written {
            // Another node leads by now and has continued, or this is an older archive.
            observe(self.node, found.as_ref())?;
            return Err(ArchiveError::Changed);
        }
        let head = self.head();
        let is_same =
            self.written.as_ref().is_some_and(|written| written.without_times() == head.without_times());
        let archive = self.node.archive();
        let is_due = archive.ending() == Ending::Now
            || archive.status().is_some_and(|status| status.has_failed())
            || self.refreshed.elapsed() >= REFRESH;
        if is_same && !is_due {
            observe(self.node, self.written.as_ref())?;
            return Ok(());
        }
        self.archive.set_head(&head, false).await?;
        archive.update(ArchiveStatus::written);
        observe(self.node, Some(&head))?;
        (self.written, self.refreshed) = (Some(head), Instant::now());
        Ok(())
    }

    pub(super) fn head(&self) -> ArchiveHead {
        let now = self.node.machine().calendar().now();
        let taken = self.node.taken();
        // An unfinished large transaction needs its first part again.
        let needed = self.chains.values().filter_map(|chain| chain.cursor.needs()).min();
        let missing = self.first_missing();
        let index = needed.unwrap_or(self.next).min(missing) - 1;
        let unread = (self.next <= taken).then(|| self.node.machine().calendar().time(self.next));
        let time = self.oldest().into_iter().chain(unread).min().unwrap_or(now);
        let based = self.chains.iter().filter(|(_, chain)| chain.has_base);
        let databases = based
            .map(|(id, chain)| (id.0, Archived { name: chain.name.clone(), last: chain.archived }))
            // A new database: its creation is read again.
            .filter(|(id, archived)| archived.last > 0 || *id <= index);
        let unbased = self.chains.iter().filter(|(_, chain)| !chain.has_base);
        let unbased = unbased.map(|(id, chain)| (id.0, chain.name.clone()));
        let open =
            self.delayed.iter().map(|(id, delayed)| (id.0, delayed.name.clone())).chain(unbased).collect();
        let status = self.node.archive().status().unwrap_or_default();
        let mut head = ArchiveHead {
            cluster: self.node.cluster_id(),
            size: status.size,
            oldest: status.oldest,
            index,
            term: self.node.raft().term_at(index).unwrap_or_default(),
            databases: databases.collect(),
            time: Some(time.saturating_sub(1)),
            open,
            interval: self.interval.as_millis() as u64,
            uncertain: self.node.archive().uncertain().clone(),
            ..ArchiveHead::default()
        };
        let stopped = self.node.archive().ending() == Ending::Now;
        let epochs = self.node.settings().cluster().borrow().epochs.clone();
        head.claim(epochs, ArchiveWriter { stopped, ..lineage::writer(self.node) });
        head
    }

    /// Merges and removes files, one database after the other.
    fn tidy(&mut self) {
        while let Some(done) = self.tidying.try_join_next() {
            // A database with more work comes again after the others.
            self.untidy.extend(done.ok().flatten());
        }
        if !self.tidying.is_empty() || !self.surveys.is_empty() {
            return;
        }
        // Merges must not go beyond a file with all pages.
        let is_open =
            |name: &String| self.chains.values().any(|chain| chain.is_coming_whole && chain.name == *name);
        let next = self.untidy.iter().position(|name| !is_open(name));
        let Some(name) = next.and_then(|next| self.untidy.remove(next)) else { return };
        let (archive, limit) = (self.archive.clone(), self.limit());
        self.tidying.spawn(async move {
            let done = compact::tidy(&archive.of(&name), limit.as_ref()).await;
            let has_more = done.unwrap_or_else(|why| {
                warn!(database = name, "archive compaction failed: {why}");
                false
            });
            has_more.then_some(name)
        });
    }

    /// How long states are kept; `None`: for ever.
    fn limit(&self) -> Option<Limit> {
        let keep = self.node.settings().get(|shared| shared.archive_keep)?;
        // A clock that jumps ahead must not make everything old.
        let latest = self.began.1 + self.began.0.elapsed().as_millis() as u64 + JUMP;
        Some(Limit::new(keep, self.node.machine().calendar().clock().min(latest)))
    }

    /// Surveys the archive: its size, its oldest state, and missing files.
    async fn look_around(&mut self) -> Result<(), ArchiveError> {
        while let Some(done) = self.surveys.try_join_next() {
            match done.map_err(ArchiveError::from).flatten() {
                Ok((found, took)) => {
                    let pause = if self.archive.is_directory() { SURVEY.0 } else { SURVEY.1 };
                    self.survey_at = Instant::now() + pause.max(took * SHARE);
                    self.take_survey(found).await?;
                }
                Err(why) => warn!("failed to list the archive's files: {why}"),
            }
        }
        // The first files of a new archive may have been written since.
        let is_new = self.node.archive().status().is_none_or(|status| status.oldest.is_none());
        let is_due = Instant::now() >= self.survey_at || is_new && self.kept >= self.surveyed + RECORD;
        let is_busy = !self.tidying.is_empty() || !self.surveys.is_empty();
        if !is_due || is_busy {
            return Ok(());
        }
        self.surveyed = Instant::now();
        self.survey_at = self.surveyed + SURVEY.1;
        let uploaded = self.chains.values().filter(|chain| chain.archived > 0 && chain.has_base);
        // The last one of several databases with one name.
        let expected: BTreeMap<String, u64> =
            uploaded.map(|chain| (chain.name.clone(), chain.archived)).collect();
        let (archive, limit) = (self.archive.clone(), self.limit());
        self.surveys.spawn(async move {
            let began = Instant::now();
            Ok((survey(&archive, &expected, limit.as_ref()).await?, began.elapsed()))
        });
        Ok(())
    }

    async fn take_survey(&mut self, found: Survey) -> Result<(), ArchiveError> {
        // A writer that has lost the archive may still have had uploads in flight.
        match lineage::check_files(self.node, self.archive, found.ahead).await {
            Err(ArchiveError::History(_)) => return Err(ArchiveError::Changed),
            checked => checked?,
        }
        // If that was an upload of all pages, only a newer one keeps Litestream from starting with it.
        let cluster = self.node.settings().cluster().borrow().clone();
        let restored =
            cluster.epochs.iter().rfind(|epoch| epoch.is_restored()).map_or(0, |epoch| epoch.first);
        let holes = found.databases.values().map(|found| found.holes).sum();
        self.node.archive().update(|status| {
            (status.size, status.oldest, status.holes) = (found.size, found.oldest, holes);
        });
        self.node.archive().uncertain().retain(|period| Some(period.to) >= found.oldest);
        if self.untidy.is_empty() {
            self.untidy = found.untidy;
        }
        self.end_unknown(found.unknown).await;
        let mut broken: Vec<DbId> = Vec::new();
        for (id, chain) in &mut self.chains {
            let is_known = chain.archived > 0 && chain.has_base;
            let Some(found) = found.databases.get(&chain.name).filter(|_| is_known) else {
                continue;
            };
            if found.is_whole && !found.has_pages {
                info!(
                    database = chain.name,
                    "an LTX file is missing from the archive; uploading a full snapshot"
                );
            }
            let needs_whole =
                found.needs_whole || found.is_whole && (!found.has_pages || found.base < restored);
            chain.needs_whole = needs_whole && self.surveyed >= chain.whole_from;
            if !found.is_whole {
                broken.push(*id);
            } else if chain.holes.replace(found.holes).is_some_and(|before| before < found.holes) {
                warn!(database = chain.name, "files of the archive are gone; some states can't be restored");
                self.node.archive().update(|status| status.gaps += 1);
            }
        }
        for id in broken {
            if let Some(chain) = self.chains.get(&id) {
                warn!(
                    database = chain.name,
                    "files of the archive are gone; continuing with a full snapshot, and some earlier states can't be restored"
                );
            }
            self.begin_after_gap(id).await?;
        }
        Ok(())
    }
}
