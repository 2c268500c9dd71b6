//! Pairs the changed rows of a table by their primary keys, in bounded memory. Each key gets one change.
//!
//! A small diff is buffered in memory and delivered in key order. A large diff takes several passes. The
//! first pass delivers the rows that were updated in place. The remaining rows may have moved, and are matched by a
//! hash join that holds only keys and addresses, in as many partitions as the memory limit requires.

use super::table::Key;
use super::tree::{self, RowAddress};
use super::{Change, Comparison, Pair, Parents, RowsError, ScanControl, Table};
use std::collections::BTreeMap;
use std::hash::Hash as _;

/// Approximate memory for an entry of the join, without its key's values.
const ENTRY_BYTES: usize = 96;

pub(super) struct KeyJoin<'a> {
    pub(super) comparison: &'a Comparison<'a>,
    pub(super) pair: &'a Pair,
    pub(super) old: &'a Table,
    pub(super) new: &'a Table,
}

type Visit<'a> = &'a mut dyn FnMut(Change) -> Result<ScanControl, RowsError>;

impl KeyJoin<'_> {
    pub(super) fn run(&self, parents: &mut Parents, take: Visit<'_>) -> Result<ScanControl, RowsError> {
        let (mut rows, mut size) = (BTreeMap::<Key, Change>::new(), 0);
        let buffered = self.scan(parents, |key, change, _| {
            size += change.before.iter().chain(&change.after).map(|row| row.size()).sum::<usize>();
            let merged_change = rows.entry(key).or_default();
            merged_change.before = change.before.or(merged_change.before.take());
            merged_change.after = change.after.or(merged_change.after.take());
            Ok(if size > self.comparison.max_pairing_bytes {
                ScanControl::Stop
            } else {
                ScanControl::Continue
            })
        })?;
        if buffered == ScanControl::Stop {
            drop(rows);
            return self.run_in_passes(parents, take);
        }
        for change in rows.into_values().filter(|change| self.pair.is_changed(change)) {
            if take(change)? == ScanControl::Stop {
                return Ok(ScanControl::Stop);
            }
        }
        Ok(ScanControl::Continue)
    }

    fn run_in_passes(&self, parents: &mut Parents, take: Visit<'_>) -> Result<ScanControl, RowsError> {
        let (mut removed_bytes, mut has_added) = (0, false);
        let updated = self.scan(parents, |key, change, _| {
            match (&change.before, &change.after) {
                (Some(_), Some(_)) => return take(change),
                (Some(_), None) => removed_bytes += ENTRY_BYTES + key.size(),
                (None, _) => has_added = true,
            }
            Ok(ScanControl::Continue)
        })?;
        if updated == ScanControl::Stop || removed_bytes == 0 && !has_added {
            return Ok(updated);
        }
        if removed_bytes == 0 || !has_added {
            return self.scan(parents, |_, change, _| match (&change.before, &change.after) {
                (Some(_), Some(_)) => Ok(ScanControl::Continue),
                _ => take(change),
            });
        }
        let partitions = removed_bytes.div_ceil(self.comparison.max_pairing_bytes);
        for partition in 0..partitions {
            if self.join(|key| hash(key) % partitions == partition, parents, take)? == ScanControl::Stop {
                return Ok(ScanControl::Stop);
            }
        }
        Ok(ScanControl::Continue)
    }

    /// Matches the removed and the added rows of one partition.
    fn join(
        &self,
        is_in_partition: impl Fn(&Key) -> bool,
        parents: &mut Parents,
        take: Visit<'_>,
    ) -> Result<ScanControl, RowsError> {
        let mut removed = BTreeMap::new();
        self.scan(parents, |key, change, address| {
            if change.after.is_none() && is_in_partition(&key) {
                removed.insert(key, address);
            }
            Ok(ScanControl::Continue)
        })?;
        let old_row = |address| tree::row_at(self.comparison.old, self.old, address);
        let added = self.scan(parents, |key, mut change, _| {
            if change.before.is_some() || !is_in_partition(&key) {
                return Ok(ScanControl::Continue);
            }
            change.before = removed.remove(&key).map(old_row).transpose()?;
            if self.pair.is_changed(&change) { take(change) } else { Ok(ScanControl::Continue) }
        })?;
        if added == ScanControl::Stop {
            return Ok(ScanControl::Stop);
        }
        for address in removed.into_values() {
            if take(Change { before: Some(old_row(address)?), after: None })? == ScanControl::Stop {
                return Ok(ScanControl::Stop);
            }
        }
        Ok(ScanControl::Continue)
    }

    /// Makes one pass over the differing records. A change has both `before` and `after` only if the row was updated in
    /// place.
    fn scan(
        &self,
        parents: &mut Parents,
        mut take: impl FnMut(Key, Change, RowAddress) -> Result<ScanControl, RowsError>,
    ) -> Result<ScanControl, RowsError> {
        self.comparison.changed_records_with_addresses(self.pair, parents, |change, address| {
            let old_key = change.before.as_ref().map(|row| self.old.key_of(row));
            let new_key = change.after.as_ref().map(|row| self.new.key_of(row));
            match (old_key, new_key) {
                (Some(old), Some(new)) if old != new => {
                    match take(old, Change { before: change.before, after: None }, address)? {
                        ScanControl::Continue => {
                            take(new, Change { before: None, after: change.after }, address)
                        }
                        ScanControl::Stop => Ok(ScanControl::Stop),
                    }
                }
                (Some(key), _) | (_, Some(key)) if self.pair.is_changed(&change) => {
                    take(key, change, address)
                }
                _ => Ok(ScanControl::Continue),
            }
        })
    }
}

/// Hashes a key without a seed, so that each node and each call delivers the changes in the same order.
fn hash(key: &Key) -> usize {
    let mut hasher = crc32fast::Hasher::new();
    key.hash(&mut hasher);
    hasher.finalize() as usize
}
