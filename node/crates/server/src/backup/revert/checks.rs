//! Checks the foreign keys, views, triggers and full-text indexes that depend on a set of tables, before and after the
//! tables change.

use super::catalog::TableNames;
use super::foreign_keys::References;
use super::virtual_tables::VirtualTable;
use super::{FailedCheck, MAIN, Policy, RevertError, triggers};
use rusqlite::Connection;
use std::collections::BTreeMap;

/// The results of the checks before the change. Problems that already existed don't cause a refusal.
pub(super) struct Checks<'p> {
    policy: &'p Policy,
    references: Option<References>,
    broken: BTreeMap<String, String>,
    /// The full-text indexes of the tables, and whether each matched its content.
    indexes: Vec<(VirtualTable, bool)>,
    notes: Vec<String>,
}

impl<'p> Checks<'p> {
    pub(super) fn begin(
        db: &mut Connection,
        tables: &TableNames,
        policy: &'p Policy,
    ) -> Result<Checks<'p>, RevertError> {
        let mut indexes = Vec::new();
        for index in VirtualTable::list(db, MAIN)?.into_iter().filter(VirtualTable::is_external) {
            if index.indexes(db, tables)? || tables.iter().any(|table| index.owns(table)) {
                let matched = index.matches_content(db)?;
                indexes.push((index, matched));
            }
        }
        let mut notes = Vec::new();
        let references = policy.check(References::record(db, tables), &mut notes)?;
        Ok(Checks { policy, references, broken: triggers::broken_objects(db)?, indexes, notes })
    }

    /// Verifies the result, and rebuilds stale full-text indexes.
    ///
    /// A rebuild would add rows to an index that never matched its content, such as an index of published posts only.
    /// Such an index is accepted if it is in `maintained`, the indexes that the change has updated itself.
    pub(super) fn finish(
        self,
        db: &mut Connection,
        maintained: &TableNames,
    ) -> Result<Vec<String>, RevertError> {
        let Checks { policy, references, broken, indexes, mut notes } = self;
        if let Some(mut references) = references {
            policy.check(references.verify_orphans(db), &mut notes)?;
            let changed = policy.check(references.verify_parents(db, &policy.history), &mut notes)?;
            notes.extend(changed.into_iter().flatten());
        }
        for (object, error) in
            triggers::broken_objects(db)?.into_iter().filter(|(object, _)| !broken.contains_key(object))
        {
            policy.check::<()>(Err(RevertError::Check(FailedCheck::Broken { object, error })), &mut notes)?;
        }
        for (index, matched) in indexes {
            if !matched && maintained.contains(&index.name) || index.matches_content(db)? {
                continue;
            }
            if !matched {
                policy.check::<()>(
                    Err(RevertError::Check(FailedCheck::PartialIndex(index.name.clone()))),
                    &mut notes,
                )?;
            }
            notes.push(index.rebuild(db)?);
        }
        Ok(notes)
    }
}
