//! Classifies a statement for the shell: whether it begins or ends a transaction, whether it can be repeated,
//! whether it changes the schema. SQLite decides everything else.

use quire_node_server::sql::guard::is_setting_pragma;
use quire_node_server::sql::words::{Word, words};

/// The byte-order mark that a file may begin with.
const BOM: char = '\u{feff}';
/// The settings that change what later statements write, and that a transaction can turn on.
const WRITE_SETTINGS: [&str; 5] = [
    "case_sensitive_like",
    "ignore_check_constraints",
    "legacy_alter_table",
    "recursive_triggers",
    "reverse_unordered_selects",
];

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

impl StatementKind {
    pub(super) fn may_write(self) -> bool {
        matches!(self, Self::Begin | Self::Savepoint | Self::Schema | Self::Write)
    }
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
        _ if is_any(first, &["pragma"]) && pragma_assignment(sql).is_some() => StatementKind::Write,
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

/// State that ends with its connection. Outside a transaction, each statement has its own.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ConnectionState {
    pub(super) what: &'static str,
    /// Whether later statements may write something else without it.
    pub(super) affects_writes: bool,
}

/// Whether a write is an `INSERT`, `UPDATE` or `DELETE`, rather than a pragma or the like.
pub(super) fn changes_rows(sql: &str) -> bool {
    let first = words(sql.trim_start_matches(BOM)).next();
    first.is_some_and(|word| is_any(word, &["insert", "replace", "update", "delete", "with"]))
}

/// The function by which a statement asks its connection about earlier statements, if any.
pub(super) fn history_function(sql: &str) -> Option<String> {
    // Triggers, views and defaults call them later. In `RETURNING`, they tell of the statement itself.
    let creates_table = || words(sql).take(3).any(|word| word.is("table"));
    if kind(sql) == StatementKind::Schema && !(creates_table() && words(sql).any(|word| word.is("select"))) {
        return None;
    }
    let calls =
        words(sql).take_while(|word| !word.is("returning")).zip(words(sql).skip(1)).zip(words(sql).skip(2));
    let mut names =
        calls.filter(|((_, open), close)| (*open, *close) == (Word::Symbol(b'('), Word::Symbol(b')')));
    let functions = ["last_insert_rowid", "changes", "total_changes"];
    let ((name, _), _) = names.find(|((name, _), _)| is_any(*name, &functions))?;
    Some(name.name())
}

/// Whether every build of `sqlite3` refuses a statement with this error of SQLite. Syntax, names and protections differ
/// between builds, and foreign keys are off in `sqlite3`.
pub(super) fn fails_in_sqlite3(sql: &str, error: &str) -> bool {
    let violates = |what: &&str| error.starts_with(&format!("{what} constraint failed"));
    ["UNIQUE", "NOT NULL", "CHECK"].iter().any(violates)
        || error.ends_with(" already exists")
        || error.starts_with("duplicate column name")
        || matches!(kind(sql), StatementKind::Commit | StatementKind::Rollback)
        || error.starts_with("no such ") && words(sql).next().is_some_and(|word| word.is("drop"))
}

/// A pragma that is given a value.
pub(super) struct Assignment {
    /// In lower case.
    pub(super) name: String,
    pub(super) is_off: bool,
}

/// What a statement assigns, if it is a pragma. The argument of one that only reports, such as `table_info`, is no value.
pub(super) fn pragma_assignment(sql: &str) -> Option<Assignment> {
    let words: Vec<Word<'_>> = words(sql.trim_start_matches(BOM)).take(6).collect();
    let at = words.iter().position(|word| matches!(word, Word::Symbol(b'=' | b'(')))?;
    let name = words.get(at.checked_sub(1)?).filter(|_| words[0].is("pragma"))?.name().to_ascii_lowercase();
    let is_off = words.get(at + 1).is_some_and(|value| is_any(*value, &["off", "no", "false", "0"]));
    let reports = ["info", "_list", "_check"].iter().any(|suffix| name.ends_with(suffix));
    (!reports).then_some(Assignment { name, is_off })
}

/// The setting of [`WRITE_SETTINGS`] that a statement turns on or off, if any.
pub(super) fn write_setting(sql: &str) -> Option<&'static str> {
    let name = pragma_assignment(sql)?.name;
    WRITE_SETTINGS.into_iter().find(|setting| name == *setting)
}

/// The state that a statement creates in its connection, if any.
pub(super) fn connection_scoped(sql: &str) -> Option<ConnectionState> {
    let words: Vec<Word<'_>> = words(sql).take(9).collect();
    let is = |at: usize, keywords: &[&str]| words.get(at).is_some_and(|word| is_any(*word, keywords));
    let is_in_temp =
        |pair: &[Word<'_>]| pair[0].name().eq_ignore_ascii_case("temp") && pair[1] == Word::Symbol(b'.');
    if is(0, &["create"]) && (is(1, &["temp", "temporary"]) || words.windows(2).any(is_in_temp)) {
        return Some(ConnectionState { what: "a temporary object", affects_writes: true });
    }
    // Turning a setting off needs no warning, as off is the default.
    pragma_assignment(sql).filter(|set| !set.is_off && is_setting_pragma(&set.name))?;
    Some(ConnectionState { what: "a setting", affects_writes: write_setting(sql).is_some() })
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
            ("PRAGMA main.user_version(7)", StatementKind::Write),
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
            assert_eq!(connection_scoped(sql).unwrap().what, "a setting", "{sql}");
        }
        for sql in [
            "CREATE /**/ TEMP TABLE t(a);",
            "CREATE TABLE IF NOT EXISTS \"temp\".t(a)",
            "PRAGMA legacy_alter_table=1",
        ] {
            assert!(connection_scoped(sql).unwrap().affects_writes, "{sql}");
        }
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
