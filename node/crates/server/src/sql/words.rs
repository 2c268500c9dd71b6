//! Checks of SQL before SQLite parses it.

pub use quire_node_util::words::{Word, Words, words};

/// The expressions of the generated columns in a `CREATE TABLE`, in their order. SQLite has no pragma for them.
pub(crate) fn generated_expressions(sql: &str) -> Vec<&str> {
    let (mut words, mut expressions) = (Words(sql.as_bytes()), Vec::new());
    let (mut depth, mut start, mut follows_as) = (0, None, false);
    while let Some(word) = words.next() {
        let end = sql.len() - words.0.len();
        match word {
            Word::Symbol(b'(') => {
                depth += 1;
                if depth == 2 && follows_as {
                    start = Some(end);
                }
            }
            Word::Symbol(b')') => {
                depth -= 1;
                if depth == 1 {
                    expressions.extend(start.take().map(|start| &sql[start..end - 1]));
                }
            }
            _ => {}
        }
        follows_as = word.is("as");
    }
    expressions
}

/// Whether a request with this statement needs a connection of its own, in autocommit mode: the statement can't run in
/// a transaction, or would affect later requests. A false negative makes the guard deny the statement; a false positive
/// only makes the request slower.
pub(crate) fn needs_own_connection(sql: &str) -> bool {
    let mut words = Words(sql.as_bytes()).peekable();
    let mut previous: Option<Word<'_>> = None;
    while let Some(word) = words.next() {
        let is_statement_start =
            previous.is_none_or(|b| b == Word::Symbol(b';') || b.is("explain") || b.is("plan"));
        let is_after_create = previous.is_some_and(|b| b.is("create"));
        if is_statement_start && (word.is("pragma") || word.is("vacuum"))
            || is_after_create && (word.is("temp") || word.is("temporary"))
            || word.is_name("temp") && words.peek() == Some(&Word::Symbol(b'.'))
        {
            return true;
        }
        previous = Some(word);
    }
    false
}

/// Whether `sql` is `PRAGMA journal_mode` without a value, which SQLite counts as a write.
pub(super) fn queries_journal_mode(sql: &str) -> bool {
    let words: Vec<_> = words(sql).take(5).collect();
    match words.as_slice() {
        [pragma, name] | [pragma, _, Word::Symbol(b'.'), name] => {
            pragma.is("pragma") && name.is_name("journal_mode")
        }
        _ => false,
    }
}

/// Whether a statement may read what the connection did before, such as `changes()`.
pub(super) fn reads_connection_state(sql: &str) -> bool {
    let names = ["last_insert_rowid", "changes", "total_changes"];
    Words(sql.as_bytes()).any(|word| names.iter().any(|name| word.is_name(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_that_read_connection_state() {
        assert!(
            reads_connection_state("INSERT INTO t VALUES(last_insert_rowid ())")
                && reads_connection_state("SELECT \"Changes\"()")
        );
        assert!(!reads_connection_state("INSERT INTO exchanges VALUES('last insert_rowid')"));
    }

    #[test]
    fn journal_mode_queries_are_recognized() {
        for sql in ["PRAGMA journal_mode", "pragma main.journal_mode; -- x", "PRAGMA/**/\"journal_mode\";"] {
            assert!(queries_journal_mode(sql), "{sql}");
        }
        for sql in
            ["PRAGMA journal_mode=wal", "PRAGMA journal_mode(wal)", "PRAGMA optimize", "journal_mode", ""]
        {
            assert!(!queries_journal_mode(sql), "{sql}");
        }
    }

    #[test]
    fn only_keywords_require_an_own_connection() {
        for sql in [
            "PRAGMA foreign_keys=ON",
            "/* x */ pragma user_version",
            "EXPLAIN PRAGMA foreign_keys=ON",
            "SELECT 1; -- x;\n vacuum",
            "VACUUM",
            "CREATE TEMP TABLE x(y)",
            "create/**/temporary view v AS SELECT 1",
            "CREATE TABLE temp.x(y)",
            "CREATE TABLE \"temp\" . x(y)",
            "CREATE TRIGGER [Temp].x AFTER INSERT ON y BEGIN SELECT 1; END",
            "SELECT * FROM t; INSERT INTO 'temp'.x VALUES(1)",
        ] {
            assert!(needs_own_connection(sql), "{sql}");
        }
        for sql in [
            "",
            ";",
            "'",
            "[",
            "/*",
            "--",
            "INSERT INTO temperatures VALUES(1); INSERT INTO temperatures VALUES(2)",
            "UPDATE template SET attempt=attempt+1",
            "INSERT INTO r(temp, vacuum) VALUES('PRAGMA x', 'it''s; VACUUM')",
            "SELECT temp FROM r WHERE temp>1.5",
            "CREATE TABLE t(temporary, pragma)",
            "SELECT 1 /* ; PRAGMA x */ -- ; VACUUM",
            "SELECT * FROM pragma_table_info('t')",
            "SELECT ':temp', :temp, \"temp\"\".x\", é",
        ] {
            assert!(!needs_own_connection(sql), "{sql}");
        }
    }
}
