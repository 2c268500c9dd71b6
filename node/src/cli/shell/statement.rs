//! Classifies a statement for the shell: whether it begins or ends a transaction, whether it can be repeated,
//! whether it changes the schema. SQLite decides everything else.

use quire_node_server::sql::guard::is_setting_pragma;
use quire_node_server::sql::words::{Word, words};

/// The byte-order mark that a file may begin with.
const BOM: char = '\u{feff}';

/// What a statement does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StatementKind {
    /// The statement is only whitespace, comments and semicolons.
    Empty,
    Begin,
    Commit,
    /// A rollback of the transaction, not to a savepoint.
    Rollback,
    /// Outside a transaction, SQLite would begin one.
    Savepoint,
    /// The statement is safe to repeat.
    Read,
    /// The statement changes which tables and columns there are.
    Schema,
    Write,
}

/// What a statement does, by its first words.
pub(super) fn kind(sql: &str) -> StatementKind {
    let mut words = words(sql.trim_start_matches(BOM));
    let Some(first) = words.next() else { return StatementKind::Empty };
    let mut has = |keywords: &[&str]| words.any(|word| is_any(word, keywords));
    match first {
        _ if is_any(first, &["begin"]) => StatementKind::Begin,
        _ if is_any(first, &["commit", "end"]) => StatementKind::Commit,
        _ if is_any(first, &["rollback"]) && !has(&["to"]) => StatementKind::Rollback,
        _ if is_any(first, &["savepoint"]) => StatementKind::Savepoint,
        // An assignment may change the database, and must not be retried like a read.
        _ if is_any(first, &["pragma"]) && sql.contains('=') => StatementKind::Write,
        _ if is_any(first, &["select", "values", "explain", "pragma"]) => StatementKind::Read,
        _ if is_any(first, &["with"]) && !has(&["insert", "update", "delete", "replace"]) => {
            StatementKind::Read
        }
        _ if is_any(first, &["create", "drop", "alter"]) => StatementKind::Schema,
        _ => StatementKind::Write,
    }
}

/// The first word of a `BEGIN`, `COMMIT` or `ROLLBACK` that SQLite's syntax doesn't allow. SQLite never sees these statements.
pub(super) fn unexpected_word(sql: &str) -> Option<String> {
    let mut rest = words(sql.trim_start_matches(BOM)).skip(1).peekable();
    if kind(sql) == StatementKind::Begin {
        rest.next_if(|word| is_any(*word, &["deferred", "immediate", "exclusive"]));
    }
    if rest.next_if(|word| word.is("transaction")).is_some() {
        // Its name.
        rest.next();
    }
    rest.next().map(Word::name)
}

/// If a statement creates connection-scoped state, returns a description of that state. Outside a transaction, each
/// statement has its own connection.
pub(super) fn connection_scoped(sql: &str) -> Option<&'static str> {
    let words: Vec<Word<'_>> = words(sql).take(6).collect();
    let is = |at: usize, keywords: &[&str]| words.get(at).is_some_and(|word| is_any(*word, keywords));
    if is(0, &["create"]) && is(1, &["temp", "temporary"]) {
        return Some("a temporary object");
    }
    let at = if words.get(2) == Some(&Word::Symbol(b'.')) { 3 } else { 1 };
    // Turning a setting off needs no warning, as off is the default.
    let sets = is(0, &["pragma"])
        && matches!(words.get(at + 1), Some(Word::Symbol(b'=' | b'(')))
        && !is(at + 2, &["off", "no", "false", "0"]);
    (sets && words.get(at).is_some_and(|name| is_setting_pragma(&name.name()))).then_some("a setting")
}

fn is_any(word: Word<'_>, keywords: &[&str]) -> bool {
    keywords.iter().any(|keywords| word.is(keywords))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds() {
        for (sql, expected) in [
            ("", StatementKind::Empty),
            (" ; -- x", StatementKind::Empty),
            ("/* a; */ -- b\n ;", StatementKind::Empty),
            ("/* open", StatementKind::Empty),
            ("BEGIN", StatementKind::Begin),
            ("; /**/ begin immediate;", StatementKind::Begin),
            ("END TRANSACTION;", StatementKind::Commit),
            ("commit", StatementKind::Commit),
            ("rollback;", StatementKind::Rollback),
            ("ROLLBACK TO x", StatementKind::Write),
            ("rollback transaction to savepoint x", StatementKind::Write),
            ("SELECT 1", StatementKind::Read),
            ("select* from t", StatementKind::Read),
            ("EXPLAIN DELETE FROM t", StatementKind::Read),
            ("WITH a AS (SELECT 'x; insert') SELECT * FROM a", StatementKind::Read),
            ("WITH a AS (SELECT 1) INSERT INTO t SELECT * FROM a", StatementKind::Write),
            ("Create Table t(a)", StatementKind::Schema),
            ("PRAGMA table_info(t)", StatementKind::Read),
            ("PRAGMA user_version = 7", StatementKind::Write),
            ("begins", StatementKind::Write),
            ("\u{e9}", StatementKind::Write),
            ("'begin'", StatementKind::Write),
        ] {
            assert_eq!(kind(sql), expected, "{sql:?}");
        }
    }

    #[test]
    fn connection_scoped_statements_are_recognized() {
        for sql in ["PRAGMA foreign_keys=ON;", "pragma main.foreign_keys ( 1 )", "PRAGMA busy_timeout = 100"]
        {
            assert_eq!(connection_scoped(sql), Some("a setting"), "{sql}");
        }
        assert_eq!(connection_scoped("CREATE /**/ TEMP TABLE t(a);"), Some("a temporary object"));
        for sql in [
            "PRAGMA foreign_keys;",
            "PRAGMA foreign_keys=OFF;",
            "PRAGMA user_version=7",
            "PRAGMA table_info(t)",
            "CREATE TABLE temp(a)",
            "SELECT 1",
            "",
        ] {
            assert_eq!(connection_scoped(sql), None, "{sql}");
        }
    }
}
