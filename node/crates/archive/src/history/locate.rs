//! Finds the state at a point in time, and the files that restore it. If earlier files are missing or not yet uploaded,
//! the search fails, and the error names the nearest complete states.
//!
//! The manifest records the entry and the time up to which the archive is complete.
//!
//! That time never passes a quorum's last confirmation, so after all nodes have stopped, a time in their last 30 s may
//! be refused. A time that occurred twice, as a clock was set back, is refused too. That can't be detected if the
//! leader stopped before it recorded the clock's change in the manifest.

use super::point_in_time::{PointInTime, rfc3339};
use crate::ArchiveError;
use crate::format::chain::{ArchiveFiles, Chain, File, cover, header, records};
use crate::format::journal;
use crate::store::Folder;
use crate::store::reader::first_record;
use quire_node_core::settings::Epoch;
use quire_node_core::uncertain::{UncertainPeriod, Uncertainty};

/// The maximum number of attempts if compaction keeps removing listed files.
const MAX_ATTEMPTS: u32 = 5;
/// A requested entry above this number is probably meant as a Unix time.
const UNIX_TIME_THRESHOLD: u64 = 1_000_000_000;

/// A database's files, and what the manifest records about them.
pub struct History<'a> {
    folder: &'a Folder,
    pub(crate) files: ArchiveFiles,
    end: Progress,
    epochs: Vec<Epoch>,
    uncertain: Vec<UncertainPeriod>,
}

/// How far the archive is complete, according to the manifest.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The archive has everything up to this entry.
    index: Option<u64>,
    /// The archive has everything that was committed before this time, in milliseconds since 1970.
    time: Option<u64>,
    /// The last entry that changed the database; `u64::MAX` if its state isn't archived yet.
    last: u64,
}

/// A complete state: its entry, and the commit time in milliseconds since 1970.
pub type ArchivedState = (u64, u64);

fn describe((index, time): ArchivedState) -> String {
    format!("entry {index} ({})", rfc3339(time))
}

/// Runs a search that lists files and reads them. Compaction may remove a file in between; the search is then retried.
pub(crate) async fn retry_if_compacted<T, F>(find: impl Fn() -> F) -> Result<T, ArchiveError>
where
    F: Future<Output = Result<T, ArchiveError>>,
{
    for _ in 1..MAX_ATTEMPTS {
        match find().await {
            Err(why) if why.is_listing_stale() => {}
            found => return found,
        }
    }
    find().await
}

/// The first transaction of the incarnation that starts after entry `after`. Returns `None` if an LTX file yields an
/// earlier state, or the incarnation's first journal is missing.
pub(super) async fn first_transaction(
    folder: &Folder,
    files: &ArchiveFiles,
    after: u64,
) -> Result<Option<journal::JournalRecord>, ArchiveError> {
    let ltx_file = files.next_complete(after);
    let incarnation = files.incarnations_after(after).next();
    match incarnation.filter(|incarnation| ltx_file.is_none_or(|ltx_file| incarnation.max <= ltx_file.max)) {
        Some(incarnation) => first_record(folder, &incarnation).await,
        None => Ok(None),
    }
}

/// The first complete state after an entry.
pub(crate) async fn next_state(
    folder: &Folder,
    files: &ArchiveFiles,
    after: u64,
) -> Result<Option<ArchivedState>, ArchiveError> {
    // An incarnation's first journal starts from an empty database, so its first transaction is a complete state.
    let first = first_transaction(folder, files, after).await?;
    if let Some(first) = first.filter(|first| first.index > after) {
        return Ok(Some((first.index, first.time)));
    }
    let Some(file) = files.next_complete(after) else { return Ok(None) };
    Ok(Some((file.max, header(folder, &file).await?.time)))
}

impl<'a> History<'a> {
    /// Lists the files, and finds the chain for a point in time.
    pub async fn look_up(
        folder: &'a Folder,
        point: PointInTime,
        has_waited: bool,
    ) -> Result<(History<'a>, Chain), ArchiveError> {
        retry_if_compacted(async || {
            let history = History::open(folder, has_waited).await?;
            let chain = history.find(point).await?;
            Ok((history, chain))
        })
        .await
    }

    /// Lists the files. `has_waited` means that the caller has already waited for the archive to reach the point in
    /// time.
    pub(crate) async fn open(folder: &'a Folder, has_waited: bool) -> Result<History<'a>, ArchiveError> {
        // Read the manifest first, so that the listing includes every file that the manifest records.
        let manifest = folder.archive.manifest().await?;
        let files = folder.list().await?;
        let mut end = Progress::default();
        if let Some(manifest) = &manifest {
            end.last = manifest.last_of(&folder.database);
            (end.index, end.time) =
                if has_waited { (None, None) } else { (Some(manifest.index), manifest.time) };
        }
        let (epochs, uncertain) =
            manifest.map(|manifest| (manifest.epochs, manifest.uncertain)).unwrap_or_default();
        Ok(History { folder, files, end, epochs, uncertain })
    }

    /// The chain for a point in time.
    pub(crate) async fn find(&self, point: PointInTime) -> Result<Chain, ArchiveError> {
        if self.files.all().next().is_none() {
            return Err(ArchiveError::Empty(self.folder.database.clone()));
        }
        match point {
            PointInTime::Newest | PointInTime::Ago(_) => self.at_entry(u64::MAX, PointInTime::Newest).await,
            PointInTime::Entry(index) => {
                let chain = self.at_entry(index, point).await?;
                self.check_not_lost(index).await.map(|()| chain)
            }
            PointInTime::Time(time) => {
                let chain = self.at_time(time).await?;
                self.check_unambiguous(time, &chain).await.map(|()| chain)
            }
        }
    }

    /// Fails for an entry that may have been committed, but not archived, before a cluster was restored.
    async fn check_not_lost(&self, index: u64) -> Result<(), ArchiveError> {
        let Some(epoch) = self.epochs.iter().find(|epoch| epoch.may_have_lost(index)) else { return Ok(()) };
        // The files may be newer than the manifest.
        match self.last_transaction(&self.chain(epoch.first - 1).await?.0).await? {
            Some(last) if last.0 < index => Err(ArchiveError::Gap(format!(
                "entry {index} may be lost, as the cluster was restored from an archive that didn't have it: it \
                 continued with the state of {} at {}",
                self.folder.database,
                describe(last)
            ))),
            _ => Ok(()),
        }
    }

    /// Fails if `time` doesn't identify a single state, because of a cluster restore or a clock that was set back.
    async fn check_unambiguous(&self, time: u64, chain: &Chain) -> Result<(), ArchiveError> {
        let (database, first) = (&self.folder.database, chain.through);
        for period in self.uncertain.iter().filter(|period| period.from < time && time < period.to) {
            let (at, from, to) = (rfc3339(time), rfc3339(period.from), rfc3339(period.to));
            let why = match period.cause {
                Uncertainty::Restore => format!(
                    "commits before {at} may be lost: the archive was complete until {from}, and the cluster was \
                     restored from it at {to}. The archive has {database} at entry {first} for that time"
                ),
                Uncertainty::Clock { paused_at } => {
                    let second = match self.at_time(paused_at).await {
                        Err(ArchiveError::NotYetArchived(_)) => {
                            self.at_entry(u64::MAX, PointInTime::Newest).await?
                        }
                        found => found?,
                    };
                    let second = self.last_transaction(&second).await?.map_or(first, |(index, _)| index);
                    if second <= first {
                        continue;
                    }
                    format!(
                        "{at} is ambiguous, as the clock was set back from {} to about {from}: {database} was at \
                         entry {first} the first time, and at entry {second} or an earlier one the second time",
                        rfc3339(paused_at)
                    )
                }
            };
            return Err(ArchiveError::Gap(format!("{why}. Give an entry instead of the time")));
        }
        Ok(())
    }

    async fn at_entry(&self, through: u64, point: PointInTime) -> Result<Chain, ArchiveError> {
        let (mut chain, next) = self.chain(through).await?;
        if chain.reach() < through || chain.is_empty() {
            self.check_no_gap_after(&chain, next, point).await?;
        }
        if point == PointInTime::Newest {
            // Pin the target entry, so that a retry doesn't pick up newer files.
            chain.through = chain.reach();
        }
        Ok(chain)
    }

    /// The chain that reaches farthest towards an entry, and the first entry of the next incarnation, if one starts
    /// later.
    async fn chain(&self, through: u64) -> Result<(Chain, Option<u64>), ArchiveError> {
        let chain = self.files.chain(through);
        if chain.reach() >= through {
            return Ok((chain, None));
        }
        let incarnations = || self.files.incarnations_after(chain.reach());
        // An incarnation's first journal either contains the entry or starts after it.
        let mut next = None;
        for incarnation in incarnations().filter(|incarnation| incarnation.max > through) {
            if let Some(first) = first_record(self.folder, &incarnation).await? {
                if first.index <= through {
                    return Ok((self.files.chain_from(incarnation, through), None));
                }
                next = Some(first.index);
                break;
            }
        }
        // An incarnation whose snapshot is missing is restored from its journals.
        match incarnations().rfind(|incarnation| incarnation.max <= through) {
            Some(incarnation) => Ok((self.files.chain_from(incarnation, through), next)),
            None => Ok((chain, next)),
        }
    }

    /// Checks that nothing is missing between the last file and the requested entry.
    async fn check_no_gap_after(
        &self,
        chain: &Chain,
        next: Option<u64>,
        point: PointInTime,
    ) -> Result<(), ArchiveError> {
        if chain.is_empty() {
            return Err(self.too_early_error(point).await?);
        }
        let reach = chain.reach();
        let is_after_gap = |file: &&File| file.max > reach && next.is_none_or(|next| file.max < next);
        let has_later = self.files.all().any(|file| is_after_gap(&file));
        if next.is_none() && self.end.last == u64::MAX && (point == PointInTime::Newest || !has_later) {
            let last = self
                .last_transaction(chain)
                .await?
                .map(|last| format!("; the last archived state is that of {}", describe(last)));
            return Err(ArchiveError::NotYetArchived(format!(
                "the current state of {} is not archived yet{}",
                self.folder.database,
                last.unwrap_or_default()
            )));
        }
        if has_later || next.is_none() && self.end.last > reach {
            return Err(self.gap_error(chain, point).await?);
        }
        let is_pending = match point {
            PointInTime::Newest | PointInTime::Ago(_) => false,
            PointInTime::Entry(index) => self.end.index.is_some_and(|end| index > end),
            PointInTime::Time(time) => self.end.time.is_some_and(|end| time > end),
        };
        if next.is_some() || !is_pending {
            return Ok(());
        }
        let newest = match self.last_transaction(chain).await? {
            Some(state) => {
                format!(", and the newest state of {} is that of {}", self.folder.database, describe(state))
            }
            None => String::new(),
        };
        let until = match point {
            PointInTime::Time(_) => {
                self.end.time.map(|time| format!("what was committed until {}", rfc3339(time)))
            }
            _ => self.end.index.map(|index| format!("the log up to entry {index}")),
        };
        let until = until.unwrap_or_default();
        let hint = match point {
            PointInTime::Entry(index) if index > UNIX_TIME_THRESHOLD => {
                "; write seconds since 1970 with an @ prefix"
            }
            _ => "",
        };
        Err(ArchiveError::NotYetArchived(format!(
            "{point} is not archived: the archive has {until}{newest}{hint}"
        )))
    }

    async fn at_time(&self, time: u64) -> Result<Chain, ArchiveError> {
        let (folder, point) = (self.folder, PointInTime::Time(time));
        // Times ascend with the entries, so the requested transaction is in or just before the first file that ends
        // after `time`.
        let ltx = &self.files.ltx;
        let (mut low, mut high) = (0, ltx.len());
        while low < high {
            let middle = low.midpoint(high);
            let is_before = header(folder, &ltx[middle]).await?.time <= time;
            if is_before { low = middle + 1 } else { high = middle }
        }
        let before = low.checked_sub(1).map_or(0, |last| ltx[last].max);
        let after = ltx.get(low).map_or(u64::MAX, |file| file.max);
        // A merged file has the transactions of many journals.
        let mut journals = match before {
            0 => Vec::new(),
            _ => cover(self.files.journals.iter(), before, after),
        };
        for incarnation in
            self.files.incarnations_after(before).take_while(|incarnation| incarnation.max <= after)
        {
            journals.push(incarnation);
            journals.extend(cover(self.files.journals.iter(), incarnation.max, after));
        }
        let (mut low, mut high) = (0, journals.len());
        while low < high {
            let middle = low.midpoint(high);
            let is_before = self.starts_at_or_before(&journals[..=middle], time).await?;
            if is_before { low = middle + 1 } else { high = middle }
        }
        // A gap could hide a later transaction that was committed before `time`. So unless the transaction after
        // `found` was read, check that no gap follows `found`.
        let (mut found, mut is_next_known) = (before, false);
        if let Some(last) = low.checked_sub(1) {
            for record in records(folder, &journals[last]).await? {
                if record.time <= time {
                    found = found.max(record.index);
                } else {
                    is_next_known = true;
                }
            }
        }
        let end = match journals.get(low) {
            Some(next) if next.is_initial() => {
                first_record(folder, next).await?.map_or(after, |first| first.index)
            }
            Some(_) => return self.at_entry(found, point).await,
            None => after,
        };
        if !is_next_known {
            let through = found.max(end.saturating_sub(1));
            let (rest, next) = self.chain(through).await?;
            if rest.reach() < through {
                self.check_no_gap_after(&rest, next, point).await?;
            }
        }
        self.at_entry(found, point).await
    }

    /// Whether the last non-empty journal starts at or before `time`.
    async fn starts_at_or_before(&self, journals: &[File], time: u64) -> Result<bool, ArchiveError> {
        for journal in journals.iter().rev() {
            // A tombstone has no transactions.
            if let Some(first) = first_record(self.folder, journal).await? {
                return Ok(first.time <= time);
            }
        }
        Ok(true)
    }

    /// The last transaction of a chain.
    async fn last_transaction(&self, chain: &Chain) -> Result<Option<ArchivedState>, ArchiveError> {
        for journal in chain.journals.iter().rev() {
            let records = records(self.folder, journal).await?;
            let counts = |record: &&journal::JournalRecord| record.index <= chain.through;
            if let Some(record) = records.iter().rfind(counts) {
                return Ok(Some((record.index, record.time)));
            }
        }
        let Some(file) = chain.files.last() else { return Ok(None) };
        Ok(Some((file.max, header(self.folder, file).await?.time)))
    }

    async fn gap_error(&self, chain: &Chain, point: PointInTime) -> Result<ArchiveError, ArchiveError> {
        let (before, after) =
            (self.last_transaction(chain).await?, next_state(self.folder, &self.files, chain.reach()).await?);
        let nearest = match (before, after) {
            (Some(before), Some(after)) => {
                format!(
                    "the nearest complete states are those of {} and {}",
                    describe(before),
                    describe(after)
                )
            }
            (Some(before), None) => format!("the last complete state is that of {}", describe(before)),
            (None, Some(after)) => format!("the first complete state is that of {}", describe(after)),
            (None, None) => "no state is complete".into(),
        };
        Ok(ArchiveError::Gap(format!(
            "{} can't be restored as of {point}: the archive lacks files after entry {}; {nearest}",
            self.folder.database,
            chain.reach()
        )))
    }

    async fn too_early_error(&self, point: PointInTime) -> Result<ArchiveError, ArchiveError> {
        let oldest = next_state(self.folder, &self.files, 0)
            .await?
            .map_or_else(String::new, |oldest| format!(": its oldest state is that of {}", describe(oldest)));
        Ok(ArchiveError::Missing(format!(
            "the archive has no state of {} at {point}{oldest}",
            self.folder.database
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{Fixture, time};

    #[tokio::test]
    async fn an_incomplete_state_is_refused_and_the_nearest_ones_are_named() {
        let mut fixture = Fixture::new();
        for index in [10, 20, 30, 40, 50] {
            fixture.write(index, 4).await;
        }
        fixture.has(30, 40).await;
        fixture.lose(30).await;
        fixture.has_entry(20, 20).await;
        for index in [29, 30, 45, 50] {
            fixture
                .lacks(index, "lacks files after entry 20; the last complete state is that of entry 20 (1970")
                .await;
        }
        let why = fixture.restored(PointInTime::Newest).await.unwrap_err();
        assert!(why.contains("the newest state: the archive lacks files after entry 20"), "{why}");

        fixture.upload_snapshot().await;
        fixture.write(60, 4).await;
        for index in [29, 30, 49] {
            fixture
                .lacks(
                    index,
                    "the nearest complete states are those of entry 20 (1970-01-01T00:00:20.000Z) and entry 50",
                )
                .await;
        }
        fixture.has(50, 60).await;
        fixture.has(60, 70).await;
    }

    #[tokio::test]
    async fn the_loss_of_the_newest_files_is_detected() {
        let mut fixture = Fixture::new();
        for index in [10, 20, 30] {
            fixture.write(index, 4).await;
        }
        fixture.record(35, time(35)).await;
        fixture.has(30, 35).await;
        fixture.lacks(36, "is not archived: the archive has").await;
        let why = fixture.restored(PointInTime::Entry(1_777_630_830)).await.unwrap_err();
        assert!(why.contains("the log up to entry 35") && why.contains("with an @"), "{why}");
        fixture.lose(30).await;
        fixture.has_entry(20, 20).await;
        for index in [30, 34, 36] {
            fixture.lacks(index, "the last complete state is that of entry 20").await;
        }
        assert!(fixture.restored(PointInTime::Newest).await.is_err());
        let future = PointInTime::Time(crate::history::point_in_time::now() + 5000);
        assert!(fixture.restored(future).await.unwrap_err().contains("is in the future"));
    }

    #[tokio::test]
    async fn each_incarnation_of_a_name_is_found() {
        let mut fixture = Fixture::new();
        for (first, size) in [(10, 4), (110, 7), (210, 3), (310, 5)] {
            for index in [first, first + 10, first + 20] {
                fixture.write(index, size).await;
            }
            fixture.drop_database(first + 50).await;
        }
        for first in [10, 110, 210, 310] {
            fixture.has(first, first + 10).await;
            fixture.has(first + 10, first + 20).await;
            // The last state stays until there is another database of that name.
            fixture.has(first + 20, first + 100).await;
        }
        fixture.lacks(9, "its oldest state is that of entry 10").await;
        // The next incarnation must not hide the loss of this one's last transaction.
        fixture.lose(130).await;
        fixture.has_entry(120, 120).await;
        for index in [130, 150, 200] {
            fixture.lacks(index, "the nearest complete states are those of entry 120").await;
        }
        fixture.has(210, 220).await;
    }

    /// If a snapshot is corrupt, earlier files may still restore the state.
    #[tokio::test]
    async fn a_corrupt_snapshot_is_skipped_if_other_files_restore_the_state() {
        let mut fixture = Fixture::new();
        for index in [10, 20] {
            fixture.write(index, 4).await;
        }
        fixture.upload_snapshot().await;
        fixture.write(30, 4).await;
        let files = fixture.archive.of("app").list().await.unwrap();
        let ltx_file = files.ltx.iter().find(|file| file.is_initial() && file.max == 20).unwrap();
        fixture
            .archive
            .of("app")
            .create(*ltx_file, time(20))
            .finish(b"LTX1, and nothing else".to_vec())
            .await
            .unwrap();
        fixture.has_entry(30, 30).await;
        fixture.lose(10).await;
        let why = fixture.restored(PointInTime::Entry(30)).await.unwrap_err();
        assert!(why.contains("is corrupt"), "{why}");
    }

    /// The snapshot and later LTX files may be missing.
    #[tokio::test]
    async fn journals_suffice_for_a_restore() {
        let mut fixture = Fixture::new();
        for index in [10, 20, 30, 40] {
            fixture.write(index, 4).await;
        }
        let files = fixture.archive.of("app").list().await.unwrap();
        for file in files.ltx.iter().filter(|file| [10, 30].contains(&file.max)) {
            fixture.archive.of("app").remove(file).await.unwrap();
        }
        for index in [10, 20, 30, 40] {
            fixture.has(index, index + 10).await;
        }
    }
}
