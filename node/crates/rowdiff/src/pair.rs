//! Matches the tables and columns of two states.
//!
//! Pages don't record which statements ran, so a rename is inferred from the schemas and from a sample of the rows.
//! Rows are then compared under the chosen match: an ambiguous case changes how the difference is described, never the
//! result of applying it. The choice depends on the content alone, so all nodes make the same choice.

use super::{Change, Column, Comparison, Row, RowsError, ScanControl, Side, Table};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Limits on the sample of a table: the number of rows, and their approximate total size.
const SAMPLE_ROWS: usize = 1000;
const SAMPLE_BYTES: usize = 4 << 20;

/// A table in both states.
#[derive(Clone, Debug)]
pub struct Pair {
    /// The table in the old state; `None` if it was created since.
    pub old: Option<Arc<Table>>,
    /// The table in the new state; `None` if it was dropped.
    pub new: Option<Arc<Table>>,
    /// For each column of `new`, the matching column of `old`, which may have another name.
    pub sources: Vec<Option<usize>>,
}

impl Pair {
    /// Matches the columns by name.
    pub fn new(old: Option<Arc<Table>>, new: Option<Arc<Table>>) -> Pair {
        let source = |(at, column): (usize, &Column)| {
            let old = &old.as_ref()?.columns;
            let has_same_name = |old: &Column| old.name == column.name;
            if old.get(at).is_some_and(has_same_name) { Some(at) } else { old.iter().position(has_same_name) }
        };
        let sources = new.iter().flat_map(|new| new.columns.iter().enumerate()).map(source).collect();
        Pair { old, new, sources }
    }

    /// The same pair, from the new state to the old one.
    pub fn reversed(&self) -> Pair {
        let count = self.old.as_ref().map_or(0, |old| old.columns.len());
        let sources = (0..count).map(|old| self.sources.iter().position(|source| *source == Some(old)));
        Pair { old: self.new.clone(), new: self.old.clone(), sources: sources.collect() }
    }

    fn both(&self) -> Option<(&Table, &Table)> {
        self.old.as_deref().zip(self.new.as_deref())
    }

    /// The table's old name, if it was renamed.
    pub fn renamed_from(&self) -> Option<&str> {
        self.both().filter(|(old, new)| old.name != new.name).map(|(old, _)| old.name.as_str())
    }

    /// Whether the primary key now consists of different columns.
    pub(crate) fn has_new_key(&self) -> bool {
        self.both().is_some_and(|(old, new)| {
            !new.key.iter().map(|at| self.sources[*at]).eq(old.key.iter().copied().map(Some))
        })
    }

    /// Whether identical record bytes decode to the same row in both states.
    pub(super) fn has_same_layout(&self) -> bool {
        let Some((old, new)) = self.both() else { return false };
        let fields = old.columns.iter().map(|column| column.field + 1).max().unwrap_or(0);
        let reads_the_same = |(at, column): (usize, &Column)| match self.sources[at] {
            Some(source) => {
                let was = &old.columns[source];
                (was.field, was.is_real, &was.default) == (column.field, column.is_real, &column.default)
                    && (old.alias == Some(source)) == (new.alias == Some(at))
            }
            None => column.field >= fields && new.alias != Some(at),
        };
        new.columns.iter().enumerate().all(reads_the_same)
    }

    /// Whether a row has changed in a way that the schema change alone doesn't explain.
    pub(super) fn is_changed(&self, change: &Change) -> bool {
        let (Some(before), Some(after), Some(new)) = (&change.before, &change.after, &self.new) else {
            return true;
        };
        (0..new.columns.len()).any(|at| differs(new, at, self.sources[at], (before, after)))
    }
}

/// Whether the new value in column `at` differs from the old value in column `source`, or from the default if there is
/// no source column.
fn differs(new: &Table, at: usize, source: Option<usize>, (before, after): (&Row, &Row)) -> bool {
    after.values[at] != *source.map_or(&new.columns[at].default, |source| &before.values[source])
}

impl Comparison<'_> {
    /// Pairs the tables of both states: first by name, then by detecting renames.
    pub fn pairs(&self, old: &[Arc<Table>], new: &[Arc<Table>]) -> Result<Vec<Pair>, RowsError> {
        let mut unmatched = old.to_vec();
        let mut same_name = |new: &Arc<Table>| {
            let at = unmatched.iter().position(|old| old.name.eq_ignore_ascii_case(&new.name))?;
            Some(unmatched.swap_remove(at))
        };
        let same_names: Vec<_> = new.iter().map(&mut same_name).collect();
        let mut all = Vec::new();
        for (new, same_name) in new.iter().zip(same_names) {
            let mut pair = self.pair(same_name, Some(new.clone()))?;
            // A renamed table keeps its root page. But a new table may also reuse a dropped table's root page.
            if let Some(at) = unmatched.iter().position(|old| pair.old.is_none() && old.root == new.root) {
                let renamed = self.pair(Some(unmatched[at].clone()), Some(new.clone()))?;
                if self.is_same_table(&renamed)? {
                    unmatched.swap_remove(at);
                    pair = renamed;
                }
            }
            all.push(pair);
        }
        all.extend(unmatched.into_iter().map(|old| Pair::new(Some(old), None)));
        Ok(all)
    }

    /// Whether a pair is one renamed table: it has kept its key and at least one sampled row, or it was empty and has
    /// kept its columns.
    fn is_same_table(&self, pair: &Pair) -> Result<bool, RowsError> {
        let Some((old, new)) = pair.both().filter(|_| !pair.has_new_key()) else { return Ok(false) };
        if self.old.rows(old, |_| Ok(ScanControl::Stop))? == ScanControl::Continue {
            return Ok(old.columns == new.columns);
        }
        let is_unchanged =
            |(before, after)| !pair.is_changed(&Change { before: Some(before), after: Some(after) });
        Ok(pair.sources.iter().any(Option::is_some) && self.sample(old, new)?.into_iter().any(is_unchanged))
    }

    /// Matches the columns of a table, including renamed columns.
    pub fn pair(&self, old: Option<Arc<Table>>, new: Option<Arc<Table>>) -> Result<Pair, RowsError> {
        let mut pair = Pair::new(old.clone(), new.clone());
        let Some((old, new)) = old.zip(new) else { return Ok(pair) };
        let (old_order, new_order) = (old.declared(), new.declared());
        // The matches that RENAME COLUMN and ADD COLUMN alone can explain.
        let mut by_position = vec![None; new.columns.len()];
        new_order.iter().zip(&old_order).for_each(|(at, source)| by_position[*at] = Some(*source));
        let has_no_fewer_columns = old.columns.len() <= new.columns.len();
        if has_no_fewer_columns && by_position == pair.sources {
            return Ok(pair);
        }
        let sample = self.sample(&old, &new)?;
        let mismatches = |at: usize, source: Option<usize>| {
            sample.iter().filter(|(before, after)| differs(&new, at, source, (before, after))).count()
        };
        let is_same_position = |at: usize, source: usize| {
            let (is, was) = (&new.columns[at], &old.columns[source]);
            by_position[at] == Some(source)
                && (&is.declared_type, is.is_generated) == (&was.declared_type, was.is_generated)
        };
        let mut unmatched: Vec<usize> =
            old_order.iter().copied().filter(|source| !pair.sources.contains(&Some(*source))).collect();
        for &at in &new_order {
            if pair.sources[at].is_some() {
                continue;
            }
            let mismatches_if_added = mismatches(at, None);
            // A column with a different position or type counts as renamed only if at least half of the sampled values
            // match.
            let candidate = |source: &usize| {
                let (count, is_same_position) =
                    (mismatches(at, Some(*source)), is_same_position(at, *source));
                let is_likely = match is_same_position {
                    true => count <= mismatches_if_added,
                    false => count < mismatches_if_added && 2 * count <= sample.len(),
                };
                is_likely.then_some((count, !is_same_position, *source))
            };
            if let Some((.., source)) = unmatched.iter().filter_map(candidate).min() {
                pair.sources[at] = Some(source);
                unmatched.retain(|other| *other != source);
            }
        }
        // One column may have been renamed to another column's old name.
        let total = |sources: &[Option<usize>]| -> usize {
            sources.iter().enumerate().map(|(at, source)| mismatches(at, *source)).sum()
        };
        if has_no_fewer_columns
            && new_order.iter().zip(&old_order).all(|(at, source)| is_same_position(*at, *source))
            && total(&by_position) < total(&pair.sources)
        {
            pair.sources = by_position;
        }
        Ok(pair)
    }

    /// Samples the table's first rows that have the same key in both states.
    fn sample(&self, old: &Table, new: &Table) -> Result<Vec<(Row, Row)>, RowsError> {
        let first_rows = |side: &Side<'_>, table: &Table| {
            let (mut rows, mut size) = (BTreeMap::new(), 0);
            let read = side.rows(table, |row| {
                size += row.size();
                rows.insert(table.key_of(&row), row);
                Ok(if rows.len() < SAMPLE_ROWS && size < SAMPLE_BYTES {
                    ScanControl::Continue
                } else {
                    ScanControl::Stop
                })
            });
            read.map(|_| rows)
        };
        let (before, mut after) = (first_rows(self.old, old)?, first_rows(self.new, new)?);
        Ok(before.into_iter().filter_map(|(key, row)| Some((row, after.remove(&key)?))).collect())
    }
}
