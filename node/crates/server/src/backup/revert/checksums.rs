//! Lets a load prove that it has rebuilt what the app had stored.
//!
//! A dump has only rows. Its load computes indexes and stored generated columns again, with collations and functions that may
//! differ from the app's ([`super::derived`]). So before its `COMMIT`, a dump has a comment for each of them that depends on one:
//!
//! ```text
//! -- quire-checksum TABLE INPUT RESULT
//! ```
//!
//! All three are hexadecimal: the table's name, a hash of the object's definition and of the values that it is derived from, and
//! a hash of what was stored. A load that has the same input must have the same result. So an edited dump still loads.

use super::catalog::is_sql_error;
use super::derived::{Checksum, checksums};
use quire_node_util::text::hex;
use rusqlite::{Connection, ErrorCode, Result};
use std::collections::BTreeMap;

const PREFIX: &str = "-- quire-checksum ";
/// Bounds the memory that a script's comments can take.
const MAX_COMMENT_BYTES: usize = 16 << 20;

/// The comments for a table, each with its newline.
pub(crate) fn checksum_comments(db: &Connection, table: &str) -> Result<String> {
    // A load converts the text to UTF-8, which has another binary order.
    if db.query_row("PRAGMA encoding", [], |row| row.get::<_, String>(0))? != "UTF-8" {
        return Ok(String::new());
    }
    let all = match checksums(db, table) {
        // A dump needs only the rows, so it can save those of a table with a corrupt index.
        Err(error)
            if is_sql_error(&error) || error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt) =>
        {
            Vec::new()
        }
        all => all?,
    };
    let name = hex(table.as_bytes());
    let comment = |it: &Checksum| format!("{PREFIX}{name} {:016x} {:016x}\n", it.input, it.result);
    Ok(all.iter().map(comment).collect())
}

/// The checksums in a script.
#[derive(Debug, Default)]
pub(crate) struct ExpectedChecksums {
    /// The result for each input, by the table's name in hexadecimal.
    tables: BTreeMap<String, BTreeMap<u64, u64>>,
    bytes: usize,
}

impl ExpectedChecksums {
    /// Records those that precede a statement.
    pub(crate) fn read(&mut self, statement: &[u8]) {
        for line in statement.trim_ascii_start().split(|byte| *byte == b'\n') {
            let Some((table, input, result)) = parse(line) else { return };
            self.bytes += line.len();
            if self.bytes <= MAX_COMMENT_BYTES {
                self.tables.entry(table.to_owned()).or_default().insert(input, result);
            }
        }
    }

    /// Describes an object that differs from its checksum, if there is one.
    pub(crate) fn find_mismatch(&self, db: &Connection) -> Result<Option<String>> {
        if self.tables.is_empty() {
            return Ok(None);
        }
        let mut select = db.prepare("SELECT CAST(name AS BLOB) FROM sqlite_schema WHERE type = 'table'")?;
        let names: Vec<Vec<u8>> = select.query_map([], |row| row.get(0))?.collect::<Result<_>>()?;
        for name in names {
            let Some(expected) = self.tables.get(&hex(&name)) else { continue };
            for found in checksums(db, &String::from_utf8_lossy(&name))? {
                if expected.get(&found.input).is_some_and(|result| *result != found.result) {
                    return Ok(Some(found.object));
                }
            }
        }
        Ok(None)
    }
}

fn parse(line: &[u8]) -> Option<(&str, u64, u64)> {
    let fields = str::from_utf8(line.strip_prefix(PREFIX.as_bytes())?).ok()?;
    let [table, input, result] = Vec::from_iter(fields.trim_end().splitn(3, ' '))[..] else { return None };
    Some((table, u64::from_str_radix(input, 16).ok()?, u64::from_str_radix(result, 16).ok()?))
}
