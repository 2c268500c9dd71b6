//! Checks what depends on some tables, before and after these change.

use super::catalog::TableNames;
use super::foreign_keys::References;
use super::virtual_tables::VirtualTable;
use super::{MAIN, Policy, RevertError, triggers};
use rusqlite::Connection;
use std::collections::BTreeMap;

/// The state before the change. What was already wrong then is no reason to refuse.
pub(super) struct Checks<'p> {
    policy: &'p Policy,
    references: Option<References>,
    broken: BTreeMap<String, String>,
    /// The full-text indexes of the tables, and whether each matched its content.
    indexes: Vec<(VirtualTable, bool)>,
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
        let references = (!policy.force).then(|| References::record(db, tables)).transpose()?;
        Ok(Checks { policy, references, broken: triggers::broken(db)?, indexes })
    }

    /// Verifies the result, and rebuilds stale full-text indexes.
    ///
    /// An index that never matched its content, such as one of published posts only, would become another index
    /// by a rebuild. It is accepted if it is among the `maintained` ones, which the change has updated itself.
    pub(super) fn finish(
        self,
        db: &mut Connection,
        maintained: &TableNames,
    ) -> Result<Vec<String>, RevertError> {
        let Checks { policy, references, broken, indexes } = self;
        let mut notes = Vec::new();
        if let Some(references) = references {
            notes = references.verify(db, &policy.history)?;
            if let Some((object, error)) =
                triggers::broken(db)?.into_iter().find(|(object, _)| !broken.contains_key(object))
            {
                return Err(RevertError::Broken { object, error });
            }
        }
        for (index, matched) in indexes {
            if !matched && maintained.contains(&index.name) || index.matches_content(db)? {
                continue;
            }
            if !matched && !policy.force {
                return Err(RevertError::PartialIndex(index.name));
            }
            notes.push(index.rebuild(db)?);
        }
        Ok(notes)
    }
}
