//! Finds where a database's last N transactions start, so that they can be listed without reading earlier ones.

use super::locate::{first_transaction, next_state, retry_if_compacted};
use super::point_in_time::PointInTime;
use super::summary::find_gaps;
use crate::ArchiveError;
use crate::format::chain::{ArchiveFiles, records};
use crate::store::Folder;
use std::collections::BTreeSet;

/// Returns the log index just before the last `count` transactions up to entry `through`. Fewer than `count`
/// transactions follow that index if the archive has a gap or starts later.
pub async fn index_before_last(folder: &Folder, count: usize, through: u64) -> Result<u64, ArchiveError> {
    retry_if_compacted(|| find(folder, count, through)).await
}

async fn find(folder: &Folder, count: usize, through: u64) -> Result<u64, ArchiveError> {
    let files = folder.list().await?;
    let Some((first, _)) = next_state(folder, &files, 0).await? else {
        return Err(ArchiveError::Empty(folder.database.clone()));
    };
    let start = first.saturating_sub(1);
    let has_creation = is_before_first(folder, &files, PointInTime::Entry(start)).await?;
    let start = if has_creation { start } else { first };
    let gap_ends =
        find_gaps(&files, through).into_iter().filter_map(|(_, to)| to).filter(|to| *to <= through);
    let floor = gap_ends.max().unwrap_or_default().max(start);
    let mut indexes = BTreeSet::new();
    for file in files.journals.iter().rev().filter(|file| file.min <= through) {
        // Merged journals overlap with their inputs, so the number of files doesn't show the number of transactions.
        if file.max <= floor
            || indexes.len() >= count && indexes.first().is_some_and(|first| file.max < *first)
        {
            break;
        }
        let records = records(folder, file).await?.into_iter().map(|record| record.index);
        indexes.extend(records.filter(|index| *index > floor && *index <= through));
        while indexes.len() > count {
            indexes.pop_first();
        }
    }
    Ok(indexes.first().map_or(through, |first| first - 1))
}

/// Whether this point precedes the database's first transaction, and the archive has that transaction.
pub async fn is_before_creation(folder: &Folder, point: PointInTime) -> Result<bool, ArchiveError> {
    is_before_first(folder, &folder.list().await?, point).await
}

/// Like [`is_before_creation`], for files that are listed already.
pub async fn is_before_first(
    folder: &Folder,
    files: &ArchiveFiles,
    point: PointInTime,
) -> Result<bool, ArchiveError> {
    Ok(first_transaction(folder, files, 0).await?.is_some_and(|first| match point {
        PointInTime::Entry(index) => index < first.index,
        PointInTime::Time(time) => time < first.time,
        PointInTime::Newest | PointInTime::Ago(_) => false,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Fixture;

    #[tokio::test]
    async fn the_last_transactions_begin_where_the_archive_allows() {
        let mut fixture = Fixture::new();
        for index in [10, 20, 30, 40, 50] {
            fixture.write(index, 4).await;
        }
        let find = async |fixture: &Fixture, last, through| {
            index_before_last(&fixture.archive.of("app"), last, through).await.unwrap()
        };
        assert_eq!(find(&fixture, 2, 50).await, 39);
        assert_eq!(find(&fixture, 2, 45).await, 29);
        assert_eq!(find(&fixture, 9, 50).await, 9);
        // Only transactions after a gap count.
        fixture.upload_snapshot().await;
        fixture.write(60, 4).await;
        fixture.lose(30).await;
        assert_eq!(find(&fixture, 9, 60).await, 59);
    }
}
