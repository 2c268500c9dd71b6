//! Restores part of a database to an earlier state: [`undo()`] reverses the changes between two states and keeps later
//! ones, and [`revert_tables`] restores entire tables.
//!
//! Both run inside the caller's write transaction, with foreign keys off, and with the earlier state attached
//! as the schema [`EARLIER`]. An undo also needs the later state as [`UNTIL`]. After an error the caller must roll
//! back; a preview is a run that is rolled back.
//!
//! The result mixes rows of two points in time, so it is checked before it may commit:
//!
//! | module | what it does |
//! |---|---|
//! | `undo`, `rows` | reverses changes: of the schema, and row by row |
//! | `tables` | recreates a table from the earlier state |
//! | `checks` | runs the three checks below around a change |
//! | `foreign_keys` | no row loses its parent, or gets another one through a reused key |
//! | `virtual_tables` | full-text indexes match their content; shadow tables are never mixed |
//! | `triggers` | views and triggers still compile; what triggers write |
//! | `derived` | the node's collations and functions corrupt no index or generated column |
//! | `checksums` | the same for the load of a dump |
//! | `catalog` | queries about a schema |

mod catalog;
mod checks;
mod checksums;
mod derived;
mod foreign_keys;
mod rows;
mod tables;
#[cfg(test)]
mod tests;
mod triggers;
mod undo;
mod virtual_tables;

pub(crate) use checksums::{ExpectedChecksums, checksum_comments};
pub(crate) use derived::PriorChecks;
pub(crate) use foreign_keys::{KeyHistory, ParentKey};
pub(crate) use rows::Undone;
pub(crate) use tables::{Reverted, revert_tables};
pub(crate) use undo::{ChangeSource, Selection, tables_to_write, undo};
pub(crate) use virtual_tables::shadow_tables;

use quire_node_rowdiff::RowsError;
use quire_node_util::extensions::with_hint;

/// The schema name of the state that is restored.
pub(crate) const EARLIER: &str = "was";
/// The schema name under which the state at the end of the undone range is attached.
pub(crate) const UNTIL: &str = "until";
pub(crate) const MAIN: &str = "main";

const MISMATCH: &str = "the node doesn't compare text or compute values as the app does";
const MISMATCH_REMEDY: &str = "revert the whole database, or let the app copy the rows from a fork. If the cause is an \
    extension rather than SQLite's version, start the nodes with the same SQLite extensions as the app (--load-extension)";

/// Determines which changes the checks accept.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policy {
    /// Whether to override the errors for which [`RevertError::can_force`] is true.
    pub force: bool,
    pub history: KeyHistory,
    pub prior: PriorChecks,
}

impl Policy {
    /// Passes on the result of a check. An overridden failure becomes a note, so that `force` hides no problem from the
    /// user.
    fn check<T>(
        &self,
        result: Result<T, RevertError>,
        notes: &mut Vec<String>,
    ) -> Result<Option<T>, RevertError> {
        match result {
            Err(RevertError::Check(problem)) if self.force => {
                notes.push(format!("Forced, although {problem}."));
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// The result of an undo or a revert.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RevertReport<T> {
    pub tables: Vec<T>,
    /// Side effects and omissions that the user should know about, one sentence each.
    pub notes: Vec<String>,
    /// Whether any row or schema object is restored.
    pub has_changes: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RevertError {
    /// Not a refusal: add these keys to [`Policy::history`], and run again.
    #[error("the history of referenced keys is needed")]
    NeedsHistory(Vec<ParentKey>),
    #[error("there was no table {0} at that time")]
    NoTable(String),
    #[error("{0} is a view; name its tables instead")]
    View(String),
    #[error(
        "{0} is a virtual table or belongs to one, and can't be restored on its own; undo entire commits, or revert or \
         fork the database"
    )]
    VirtualTable(String),
    #[error(
        "the virtual table {0} was dropped or renamed, which can't be undone; revert or fork the database"
    )]
    VirtualTableDropped(String),
    #[error("the virtual table {0} has changed since, and can't be rebuilt; revert or fork the database")]
    VirtualTableChanged(String),
    #[error(
        "{0} was altered by the commits to undo; limit the undo to other tables, or revert the table, which discards its later changes"
    )]
    Altered(String),
    #[error(
        "{0} has been altered or dropped since; take the rows from a fork of the database, or revert the table, \
         which discards its later changes"
    )]
    AlteredSince(String),
    #[error("another table is named {0} now; rename it first")]
    NameTaken(String),
    #[error("the columns of {0} hide its rowid, so its rows can't be identified; revert the table")]
    NoRowid(String),
    #[error(
        "row {key} of {table} can't be restored, as a later row has the same value or a constraint forbids it ({error}); \
         change the later row first, or limit the undo to other rows"
    )]
    Conflict { table: String, key: String, error: rusqlite::Error },
    #[error(
        "a trigger prevents the undo of row {key} of {table}; undo the entire commit, which fires no triggers"
    )]
    Prevented { table: String, key: String },
    #[error(
        "the {kind} {name} can't be restored ({}); resolve that first, or limit the undo to other tables",
        with_hint(.error)
    )]
    Object { kind: String, name: String, error: rusqlite::Error },
    #[error("{MISMATCH}, and would corrupt {0}; {MISMATCH_REMEDY}")]
    Mismatch(String),
    #[error("{0}; {remedy}", remedy = .0.remedy())]
    Check(FailedCheck),
    #[error("{0}; confirm that, or limit the undo to one row")]
    GroupCommit(String),
    #[error(transparent)]
    Rows(#[from] RowsError),
    #[error("{}; revert or fork the database instead", with_hint(.0))]
    Sqlite(#[from] rusqlite::Error),
}

/// A problem that [`Policy::force`] overrides.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FailedCheck {
    #[error("rows of {child} would violate a foreign key ({count})")]
    Orphans { child: String, parent: String, count: u64 },
    #[error("rows of {child} would belong to another row of {parent}, as its key {key} has been reused")]
    ReusedKey { child: String, parent: String, key: String },
    #[error(
        "rows of {child} might belong to another row of {parent}, as its key {key} may have been reused ({why})"
    )]
    UnknownKey { child: String, parent: String, key: String, why: String },
    #[error("the foreign keys of {child} can't be checked ({error})")]
    Unchecked { child: String, error: rusqlite::Error },
    #[error("triggers maintain the virtual table {0}, which would no longer match")]
    Maintained(String),
    #[error("the full-text index {0} is already out of sync with its content, and would stay so")]
    PartialIndex(String),
    #[error("{object} would stop working ({error})")]
    Broken { object: String, error: String },
    #[error(
        "the change of row {key} of {table} would stay, and may be one half of a move or of a change of its key, \
         so the row might be lost or duplicated"
    )]
    HalfMove { table: String, key: String },
    #[error("triggers of {writer} write {table}, so its changes would be undone twice")]
    UndoneTwice { writer: String, table: String },
    #[error("{0} has no key, and a VACUUM since may have renumbered its rows")]
    Renumbered(String),
    #[error("{MISMATCH}, and might corrupt {0}")]
    Unverified(String),
    #[error("{MISMATCH}, and might fail to find row {key} of {table}")]
    UnverifiedSearch { table: String, key: String },
}

impl FailedCheck {
    fn remedy(&self) -> String {
        match self {
            Self::Orphans { child, parent, .. } => format!("include {child} and {parent}, or force the change"),
            Self::ReusedKey { .. } => "give the later row another key first, or force the change".into(),
            Self::UnknownKey { .. } => "check that, and force the change".into(),
            Self::Unchecked { .. } => "force the change to skip the check".into(),
            Self::Maintained(_) => {
                "undo with a table filter so that they fire, revert the database, or force the change".into()
            }
            Self::PartialIndex(_) => {
                "undo with a table filter so that triggers fire, or force the change, which indexes every row".into()
            }
            Self::Broken { .. } => "include the tables that it uses, or force the change".into(),
            Self::HalfMove { .. } => {
                "change the key of the later row that has this key, undo the later change first, or force the change".into()
            }
            Self::UndoneTwice { writer, .. } => format!("undo the entire commit or only {writer}, or force the change"),
            Self::Renumbered(_) => {
                "take the rows from a fork of the database, or force the change if there was no VACUUM".into()
            }
            Self::Unverified(_) | Self::UnverifiedSearch { .. } => MISMATCH_REMEDY.into(),
        }
    }
}

impl RevertError {
    /// Whether [`Policy::force`] overrides this error.
    pub(crate) fn can_force(&self) -> bool {
        matches!(self, Self::Check(_))
    }

    pub(crate) fn is_foreign_key(&self) -> bool {
        use FailedCheck::{Orphans, ReusedKey, Unchecked, UnknownKey};
        matches!(self, Self::Check(Orphans { .. } | ReusedKey { .. } | UnknownKey { .. } | Unchecked { .. }))
    }

    /// The table that can be restored only by reverting it entirely, because its definition was altered.
    pub(crate) fn altered_table(&self) -> Option<&str> {
        match self {
            Self::Altered(table) | Self::AlteredSince(table) => Some(table),
            _ => None,
        }
    }
}
