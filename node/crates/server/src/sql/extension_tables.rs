//! Creates the tables of an extension, such as `sqlean_define`, once a statement that may write uses that extension.
//! [Loading it](extensions::load) creates none, so other databases never get them.

use super::words::{Word, Words};
use quire_node_util::extensions::{self, Extension, has_object};
use rusqlite::{Connection, Result};

/// The extensions that `sql` uses, and whose tables the database lacks.
pub(crate) fn missing(connection: &Connection, sql: &[u8]) -> Result<Vec<&'static Extension>> {
    let mut missing = Vec::new();
    for extension in extensions::with_schema() {
        if uses(sql, extension) && !extension.has_schema_in(connection)? {
            missing.push(extension);
        }
    }
    Ok(missing)
}

/// Whether SQL calls a function of the extension, names one of its modules, or reads or writes one of its tables.
fn uses(sql: &[u8], extension: &Extension) -> bool {
    let mut previous = Word::Symbol(b';');
    let (mut is_definition, mut is_trigger) = (false, false);
    for word in Words(sql) {
        if previous == Word::Symbol(b';') {
            is_trigger &= !word.is("end");
            is_definition = is_trigger || word.is("create");
        }
        is_trigger |= is_definition && word.is("trigger");
        let is_use = match word {
            // A table or an index may have the name of a function, and a definition calls none.
            Word::Symbol(b'(') => {
                !is_definition && matches!(previous, Word::Plain(_)) && extension.provides(&previous.name())
            }
            _ if previous.is("using") => extension.provides(&word.name()),
            _ if precedes_table(previous) => !is_definition && extension.creates(&word.name()),
            _ => false,
        };
        if is_use {
            return true;
        }
        previous = word;
    }
    false
}

fn precedes_table(word: Word<'_>) -> bool {
    word == Word::Symbol(b'.') || ["into", "from", "join", "update"].iter().any(|keyword| word.is(keyword))
}

/// Whether the statement creates an object of an extension that the database already has. The dump of a database with
/// such a table must also load where that extension has been used.
pub(crate) fn is_redundant_create(connection: &Connection, statement: &[u8]) -> Result<bool> {
    let mut words = Words(statement).filter(|word| !word.is("unique"));
    let (Some(verb), Some(_kind), Some(name)) = (words.next(), words.next(), words.next()) else {
        return Ok(false);
    };
    Ok(verb.is("create") && extensions::creates(&name.name()) && has_object(connection, &name.name())?)
}
