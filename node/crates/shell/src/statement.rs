//! Classifies a statement for the shell: whether it begins or ends a transaction, whether it can be repeated,
//! whether it changes the schema. SQLite decides everything else.

use quire_node_server::sql::guard::{is_on, is_setting_pragma};
use quire_node_server::sql::words::{Word, words};

pub(super) const FOREIGN_KEYS: &str = "foreign_keys";
/// The only setting that changes which rows a query finds.
pub(super) const CASE_SENSITIVE_LIKE: &str = "case_sensitive_like";
/// The settings that change what later statements write, and that a transaction can turn on.
const WRITE_SETTINGS: [&str; 5] = [
    CASE_SENSITIVE_LIKE,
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
    let mut words = words(sql);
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
    let mut rest = words(sql).skip(1).peekable();
    if kind(sql) == StatementKind::Begin {
        rest.next_if(|word| is_any(*word, &["deferred", "immediate", "exclusive"]));
    }
    if rest.next_if(|word| word.is("transaction")).is_some() {
        // Its name.
        rest.next();
    }
    rest.next().map(Word::name)
}

/// A table, view, index or trigger that ends with its connection.
#[derive(Clone, Debug)]
pub(super) struct TemporaryObject {
    pub(super) name: String,
    /// Its `type` in `sqlite_schema`.
    pub(super) kind: String,
    /// Its `tbl_name`, if known. An index or a trigger is dropped with that table.
    pub(super) table: Option<String>,
    /// Whether the database may have an object of the same name, which a `DROP` would remove instead.
    pub(super) hides_another: bool,
}

impl TemporaryObject {
    /// Whether a statement drops this object, and can't mean another.
    pub(super) fn is_dropped_by(&self, sql: &str) -> bool {
        let words = Vec::from_iter(words(sql).take(8));
        let rest = match &words[..] {
            [drop, kind, rest @ ..] if drop.is("drop") && kind.is(&self.kind) => rest,
            _ => return false,
        };
        let rest = match rest {
            [first, second, rest @ ..] if first.is("if") && second.is("exists") => rest,
            rest => rest,
        };
        let is_named = |word: &Word<'_>, name: &str| word.name().eq_ignore_ascii_case(name);
        match rest {
            [name] => is_named(name, &self.name) && !self.hides_another,
            [schema, Word::Symbol(b'.'), name] => is_named(schema, "temp") && is_named(name, &self.name),
            _ => false,
        }
    }
}

pub(super) fn begins_with(sql: &str, keywords: &[&str]) -> bool {
    words(sql).next().is_some_and(|word| is_any(word, keywords))
}

/// Whether a write is an `INSERT`, `UPDATE` or `DELETE`, rather than a pragma or the like.
pub(super) fn changes_rows(sql: &str) -> bool {
    kind(sql) == StatementKind::Write && begins_with(sql, &["insert", "replace", "update", "delete", "with"])
}

/// Whether a statement may change the database in a way that `total_changes()` doesn't count.
pub(super) fn changes_metadata(sql: &str) -> bool {
    kind(sql) == StatementKind::Schema && temporary_object(sql).is_none()
        || begins_with(sql, &["analyze"])
        || pragma_assignment(sql).is_some_and(|set| ["user_version", "application_id"].contains(&&*set.name))
}

/// The functions by which a statement asks its connection about earlier statements.
pub(super) fn history_functions(sql: &str) -> Vec<String> {
    // Triggers, views and defaults call them later. In `RETURNING`, they tell of the statement itself.
    let creates_table = || words(sql).take(3).any(|word| word.is("table"));
    if kind(sql) == StatementKind::Schema && !(creates_table() && words(sql).any(|word| word.is("select"))) {
        return Vec::new();
    }
    let calls =
        words(sql).take_while(|word| !word.is("returning")).zip(words(sql).skip(1)).zip(words(sql).skip(2));
    let names =
        calls.filter(|((_, open), close)| (*open, *close) == (Word::Symbol(b'('), Word::Symbol(b')')));
    let functions = ["last_insert_rowid", "changes", "total_changes"];
    names.map(|((name, _), _)| name).filter(|name| is_any(*name, &functions)).map(Word::name).collect()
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
    value: String,
    /// Whether words follow the value, as when a semicolon is missing.
    pub(super) has_more: bool,
}

impl Assignment {
    pub(super) fn is_on(&self) -> bool {
        is_on(&self.value)
    }
}

/// What a statement assigns, if it is a pragma. The argument of one that only reports, such as `table_info`, is no value.
pub(super) fn pragma_assignment(sql: &str) -> Option<Assignment> {
    let words: Vec<Word<'_>> = words(sql).take(9).collect();
    let at = words.iter().position(|word| matches!(word, Word::Symbol(b'=' | b'(')))?;
    let name = words.get(at.checked_sub(1)?).filter(|_| words[0].is("pragma"))?.name().to_ascii_lowercase();
    let mut values = words[at + 1..].iter().filter(|word| !matches!(word, Word::Symbol(b'+' | b')')));
    let value = values.next()?.name().to_ascii_lowercase();
    let reports = ["info", "_list", "_check"].iter().any(|suffix| name.ends_with(suffix));
    (!reports).then_some(Assignment { name, value, has_more: values.next().is_some() })
}

/// The setting of [`WRITE_SETTINGS`] that a statement assigns, if any, and whether it turns that on.
pub(super) fn write_setting(sql: &str) -> Option<(&'static str, bool)> {
    let set = pragma_assignment(sql)?;
    Some((WRITE_SETTINGS.into_iter().find(|setting| set.name == *setting)?, set.is_on()))
}

/// The temporary object that a statement creates, if any.
pub(super) fn temporary_object(sql: &str) -> Option<TemporaryObject> {
    let mut words = words(sql).peekable();
    let mut skip = |keywords: &[&str]| words.next_if(|word| is_any(*word, keywords));
    skip(&["create"])?;
    let mut is_temporary = skip(&["temp", "temporary"]).is_some();
    skip(&["unique", "virtual"]);
    let kind = skip(&["table", "view", "index", "trigger"])?.name().to_ascii_lowercase();
    for keyword in ["if", "not", "exists"] {
        skip(&[keyword]);
    }
    let mut name = words.next()?.name();
    if words.next() == Some(Word::Symbol(b'.')) {
        is_temporary = name.eq_ignore_ascii_case("temp");
        name = words.next()?.name();
    }
    is_temporary.then_some(TemporaryObject { name, kind, table: None, hides_another: true })
}

/// Whether a statement has `name`, or that of the temporary schema's table, where SQLite's syntax allows the name of a
/// temporary object.
pub(super) fn may_refer_to(sql: &str, name: &str) -> bool {
    // The last five are those of `UPDATE OR`.
    const BEFORE_NAME: [&str; 19] = [
        "analyze", "exists", "from", "in", "index", "into", "join", "on", "reindex", "table", "to",
        "trigger", "update", "view", "abort", "fail", "ignore", "replace", "rollback",
    ];
    // `words` splits a name at a doubled quote.
    let key = |name: &str| name.split(['"', '\'', '`']).next().unwrap_or_default().to_ascii_lowercase();
    let (name, is_pragma) = (key(name), begins_with(sql, &["pragma"]));
    let (mut before, mut has_from) = ([Word::Symbol(b';'); 2], false);
    words(sql).any(|word| {
        let [schema, previous] = before;
        before = [previous, word];
        has_from |= previous.is("from");
        let (is_name, schema_table) = match previous {
            Word::Symbol(b'.') => (key(&schema.name()) == "temp", "sqlite_"),
            Word::Symbol(b',' | b'(') => (is_pragma || has_from, "sqlite_temp_"),
            _ => (is_pragma || is_any(previous, &BEFORE_NAME), "sqlite_temp_"),
        };
        is_name && (key(&word.name()) == name || key(&word.name()).starts_with(schema_table))
    })
}

/// What a statement creates that ends with its connection, if anything.
pub(super) fn connection_scoped(sql: &str) -> Option<&'static str> {
    if temporary_object(sql).is_some() {
        return Some("a temporary object");
    }
    // Turning a setting off needs no warning, as off is the default.
    let set = pragma_assignment(sql)
        .filter(|set| !["off", "no", "false", "0"].contains(&&*set.value) && is_setting_pragma(&set.name))?;
    (write_setting(sql).is_none() && set.name != FOREIGN_KEYS).then_some("a setting")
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
        for sql in [
            "PRAGMA defer_foreign_keys=ON;",
            "pragma main.defer_foreign_keys ( 1 )",
            "PRAGMA busy_timeout = 100",
        ] {
            assert_eq!(connection_scoped(sql), Some("a setting"), "{sql}");
        }
        for sql in [
            "CREATE /**/ TEMP TABLE t(a);",
            "CREATE TABLE IF NOT EXISTS \"temp\".t(a)",
            "CREATE VIRTUAL TABLE temp.t USING fts5(a)",
        ] {
            assert_eq!(temporary_object(sql).unwrap().name, "t", "{sql}");
        }
        for sql in [
            "PRAGMA foreign_keys;",
            "PRAGMA foreign_keys=OFF;",
            "PRAGMA foreign_keys=ON;",
            "PRAGMA user_version=7",
            "PRAGMA table_info(t)",
            "CREATE TABLE temp(a)",
            "CREATE VIEW v AS SELECT temp.a FROM t temp",
            "SELECT 1",
            "",
        ] {
            assert_eq!(connection_scoped(sql), None, "{sql}");
        }
    }
}
