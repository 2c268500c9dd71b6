//! Finds where the last transactions of a database begin, so that they can be listed without those before them.

use super::ArchiveError;
use super::chain::{ArchiveFiles, records};
use super::locate::{attempt, first_transaction, next_state};
use super::moment::Moment;
use super::store::Folder;
use super::summary::holes;
use std::collections::BTreeSet;

/// The entry before the last `count` transactions up to another entry, or before as many as the archive has
/// without a gap.
pub(super) async fn before_last(folder: &Folder, last: usize, through: u64) -> Result<u64, ArchiveError> {
    attempt(|| find(folder, last, through)).await
}

async fn find(folder: &Folder, last: usize, through: u64) -> Result<u64, ArchiveError> {
    let files = folder.list().await?;
    let Some((first, _)) = next_state(folder, &files, 0).await? else {
        return Err(ArchiveError::Empty(folder.database.clone()));
    };
    let begins = first.saturating_sub(1);
    let is_whole = is_before_first(folder, &files, Moment::Entry(begins)).await?;
    let begins = if is_whole { begins } else { first };
    let after_holes = holes(&files, through).into_iter().filter_map(|(_, to)| to).filter(|to| *to <= through);
    let floor = after_holes.max().unwrap_or_default().max(begins);
    let mut found = BTreeSet::new();
    for file in files.journals.iter().rev().filter(|file| file.min <= through) {
        // Merged journals overlap with others, so the number of files doesn't show the number of
        // transactions.
        if file.max <= floor || found.len() >= last && found.first().is_some_and(|first| file.max < *first) {
            break;
        }
        let records = records(folder, file).await?.into_iter().map(|record| record.index);
        found.extend(records.filter(|index| *index > floor && *index <= through));
        while found.len() > last {
            found.pop_first();
        }
    }
    Ok(found.first().map_or(through, |first| first - 1))
}

/// Whether the archive has a database from its first transaction on.
pub(super) async fn is_before_creation(folder: &Folder, moment: Moment) -> Result<bool, ArchiveError> {
    is_before_first(folder, &folder.list().await?, moment).await
}

async fn is_before_first(
    folder: &Folder,
    files: &ArchiveFiles,
    moment: Moment,
) -> Result<bool, ArchiveError> {
    Ok(first_transaction(folder, files, 0).await?.is_some_and(|first| match moment {
        Moment::Entry(index) => index < first.index,
        Moment::Time(time) => time < first.time,
        Moment::Newest | Moment::Ago(_) => false,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::tests::Sample;

    #[tokio::test]
    async fn the_last_transactions_begin_where_the_archive_allows() {
        let mut sample = Sample::new();
        for index in [10, 20, 30, 40, 50] {
            sample.write(index, 4).await;
        }
        let find = async |sample: &Sample, last, through| {
            before_last(&sample.archive.of("app"), last, through).await.unwrap()
        };
        assert_eq!(find(&sample, 2, 50).await, 39);
        assert_eq!(find(&sample, 2, 45).await, 29);
        assert_eq!(find(&sample, 9, 50).await, 9);
        // After a gap, those that come after it.
        sample.upload_whole().await;
        sample.write(60, 4).await;
        sample.lose(30).await;
        assert_eq!(find(&sample, 9, 60).await, 59);
    }
}
