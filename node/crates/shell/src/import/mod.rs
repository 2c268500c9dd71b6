//! Imports a text file into a table through a node, in one transaction over several requests.

#[cfg(test)]
mod tests;

use super::cell::Cell;
use super::error::ShellError;
use super::session::ShellSession;
use quire_node_server::backup::import::{ImportColumn, ImportError, ImportTarget, Plan};
use serde_json::{Value, json};
use std::time::Duration;

/// Timeout of each batch of rows, and of the commit.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(3600);

impl From<ImportError> for ShellError {
    fn from(error: ImportError) -> ShellError {
        match error {
            ImportError::Invalid(why) => ShellError::Message(why),
            ImportError::Interrupted => ShellError::Interrupted("; nothing was changed"),
        }
    }
}

impl ImportTarget for ShellSession {
    type Error = ShellError;

    fn run(&mut self, statements: &[Value]) -> Result<Option<(usize, String)>, ShellError> {
        self.execute_in_open_transaction(statements)
    }
}

/// The insertable columns of a table; none if there is no such table.
pub fn columns(session: &mut ShellSession, table: &str) -> Result<Vec<ImportColumn>, ShellError> {
    let found = session.rows("SELECT name, type FROM pragma_table_info(?)", &[json!(table)])?.0;
    let column = |row: &Vec<Cell>| match &row[..] {
        [name, kind] => Some(ImportColumn { name: name.text(""), kind: kind.text(""), commas: None }),
        _ => None,
    };
    Ok(found.iter().filter_map(column).collect())
}

/// Inserts all rows, and returns their number. Calls `progress` after each request with the number of rows in that
/// request.
pub fn run(
    plan: &Plan<'_>,
    command: &str,
    session: &mut ShellSession,
    progress: &dyn Fn(u64),
) -> Result<u64, ShellError> {
    let timeout = session.timeout;
    let done = session.in_transaction(command, |session| {
        session.timeout = IMPORT_TIMEOUT;
        plan.load(session, progress)
    });
    session.timeout = timeout;
    done
}
