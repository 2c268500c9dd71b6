//! Computes the rows that each transaction changes, from the pages before and after it.

use crate::{
    Change, Comparison, Object, Pages, Pair, Parents, RowsError, ScanControl, Side, Table, TablesAt,
};
use std::io;
use std::sync::Arc;

/// Selects the tables whose rows are compared.
pub(crate) type SelectTables<'a> = &'a mut dyn FnMut(&[Object]) -> Result<Vec<Arc<Table>>, RowsError>;
/// Receives each changed row, or `None` if the table's SQL has changed.
pub(crate) type ChangeVisitor<'a> = &'a mut dyn FnMut(&Pair, Option<&Change>) -> io::Result<()>;

/// Tracks a database's schema and page tree from one transaction to the next.
#[derive(Debug, Default)]
pub struct ChangeTracker {
    schema: Vec<Object>,
    tables: Vec<Arc<Table>>,
    /// `None` until the first state is read.
    parents: Option<Parents>,
}

impl ChangeTracker {
    /// A tracker that starts from an empty database.
    pub fn empty() -> ChangeTracker {
        ChangeTracker { parents: Some(Parents::default()), ..ChangeTracker::default() }
    }

    /// Whether the tracker has read a first state.
    pub fn is_known(&self) -> bool {
        self.parents.is_some()
    }

    /// Delivers the changes of a transaction that has written these pages. After an error, the caller must start over
    /// with a new tracker.
    pub fn compare(
        &mut self,
        (before, after): (&dyn Pages, &dyn Pages),
        written: &[u32],
        select_tables: SelectTables<'_>,
        take: ChangeVisitor<'_>,
    ) -> Result<(), RowsError> {
        let (old, new) = (Side::new(before)?, Side::new(after)?);
        if self.parents.is_none() {
            self.schema = old.schema()?;
            self.tables = select_tables(&self.schema)?;
            self.parents = Some(Parents::build(&old, &self.tables)?);
        }
        let parents = self.parents.get_or_insert_default();
        let mut tables = None;
        if !old.has_schema_of(&new)? {
            let schema = new.schema()?;
            if schema != self.schema {
                tables = Some(select_tables(&schema)?);
                self.schema = schema;
            }
        }
        let state = TablesAt { side: &old, tables: &self.tables };
        let comparison = Comparison::new(state, &new, written, parents)?;
        let same = |table: &Arc<Table>| Pair::new(Some(table.clone()), Some(table.clone()));
        let pairs = match &tables {
            Some(tables) => comparison.pairs(&self.tables, tables)?,
            None => self.tables.iter().filter(|table| comparison.touches(table)).map(same).collect(),
        };
        for pair in pairs {
            // If the primary key has changed, a reader couldn't find the old rows after the schema change. So report
            // them as deleted before the schema change, and all rows as inserted after it.
            let replaced = pair.old.as_ref().filter(|_| pair.has_new_key());
            if let Some(old) = replaced {
                let unaltered = same(old);
                comparison.old_rows(old, |row| {
                    take(&unaltered, Some(&Change { before: Some(row), after: None }))?;
                    Ok(ScanControl::Continue)
                })?;
            }
            let [old, new] = [&pair.old, &pair.new].map(|table| table.as_ref().map(|table| &table.sql));
            if old != new {
                take(&pair, None)?;
            }
            let created = replaced.map(|_| Pair::new(None, pair.new.clone()));
            comparison.rows(created.as_ref().unwrap_or(&pair), parents, |change| {
                take(&pair, Some(&change))?;
                Ok(ScanControl::Continue)
            })?;
        }
        self.tables = tables.unwrap_or_else(|| std::mem::take(&mut self.tables));
        Ok(())
    }
}
