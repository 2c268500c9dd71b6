//! Runs an SQL script of any size as one transaction, statement by statement as it is read.
//!
//! [`Splitter`] finds the ends of statements. The script's own transactions are nested in the enclosing transaction,
//! and have the same effect as in SQLite's shell (see the `nesting` module). A script is refused if it ends inside
//! a transaction, or is the dump of a damaged database, which `sqlite3` ends with `ROLLBACK; -- due to errors`.
//! Statements that access anything outside the database are refused too. A [`Stop`] can cancel the script at any time,
//! even within a statement.
//!
//! A script is UTF-8, or has a byte-order mark ([`quire_node_util::text`]). Only a dump may have other bytes: SQLite
//! doesn't validate text, and `sqlite3` dumps it as it is stored.

use crate::backup::revert::ExpectedChecksums;
use crate::sql::ffi::{Failed, execute};
use crate::sql::nesting::{self, Nesting, TxnEffect};
use crate::sql::splitter::Splitter;
use crate::sql::{extension_tables, guard};
use quire_node_engine::db::memory::{self, StatementScope};
use quire_node_load::{ScriptError, Stop};
use quire_node_util::extensions::with_hint;
use quire_node_util::lock::lock;
use quire_node_util::text::{CONVERT_HINT, NUL_HINT, Utf8};
use rusqlite::config::DbConfig;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};
use std::ffi::{CStr, CString};
use std::io::{self, Read};
use std::sync::{Arc, Mutex};

/// The longest statement, in bytes.
pub const MAX_STATEMENT: usize = 64 << 20;
/// The first statement of a dump by `sqlite3`, rqlite or Quire.
const DUMP_HEADER: &str = "PRAGMA foreign_keys=OFF;";
/// Bytes read at once.
const CHUNK_BYTES: usize = 64 << 10;

/// Pragmas that are ignored, as the node has its own settings for them.
const IGNORED_PRAGMAS: [&str; 12] = [
    "cache_size",
    "cache_spill",
    "journal_mode",
    "journal_size_limit",
    "locking_mode",
    "mmap_size",
    "page_size",
    "synchronous",
    "temp_store",
    "threads",
    "wal_autocheckpoint",
    "wal_checkpoint",
];
/// Pragmas that scripts may set, in addition to those that any request may set. Other pragmas may affect the whole
/// process.
const DUMP_PRAGMAS: [&str; 4] = ["encoding", "legacy_alter_table", "legacy_file_format", "writable_schema"];

/// The authorizer's notes about the running statement.
#[derive(Debug, Default)]
struct AuthorizerLog {
    refused: Option<String>,
    steps: Vec<TxnEffect>,
}

/// Runs the script. The connection must not be in a transaction, and must not be used for anything else
/// afterwards. Returns whether the script's last transaction ends in `COMMIT`.
pub(crate) fn run(connection: &mut Connection, script: impl Read, stop: &Stop) -> Result<bool, ScriptError> {
    run_with(connection, script, false, stop)
}

/// Like [`run`]. If the result `replaces` a database, the script is also refused if the rollback of its last transaction
/// leaves no table: a failed dump may have lost its comment.
pub(crate) fn run_with(
    connection: &mut Connection,
    script: impl Read,
    replaces: bool,
    stop: &Stop,
) -> Result<bool, ScriptError> {
    let failed = |what| move |error| ScriptError::Transaction { what, error };
    let log: Arc<Mutex<AuthorizerLog>> = Arc::default();
    // Turn foreign keys off, as a script may insert children before their parents.
    connection.execute_batch("PRAGMA foreign_keys=OFF; BEGIN IMMEDIATE").map_err(failed("beginning"))?;
    let shared_log = log.clone();
    let authorize = move |context: AuthContext<'_>| authorize_action(&context.action, &mut lock(&shared_log));
    connection.authorizer(Some(authorize)).map_err(failed("beginning"))?;
    let attached = forbid_attach(connection).map_err(failed("beginning"))?;
    stop.watch(connection).map_err(failed("beginning"))?;

    let (nesting, mut checksums) = (Nesting::default(), ExpectedChecksums::default());
    let has_commit = Runner {
        connection,
        log: &log,
        stop,
        nesting,
        checksums: &mut checksums,
        end: None,
        was_left_empty: false,
        is_dump: false,
        text: Vec::new(),
        line: 1,
        column: 1,
    }
    .run_all(script, replaces)?;

    let none = None::<fn(AuthContext<'_>) -> Authorization>;
    connection.authorizer(none).map_err(failed("committing"))?;
    if let Some(object) = checksums.find_mismatch(connection).map_err(failed("checking the indexes"))? {
        return Err(ScriptError::Mismatch(object));
    }
    connection.progress_handler(0, None::<fn() -> bool>).map_err(failed("committing"))?;
    // Restore the limit, as the caller may run VACUUM, which attaches a file.
    connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, attached).map_err(failed("committing"))?;
    connection.execute_batch("COMMIT").map(|()| has_commit).map_err(failed("committing"))
}

struct Runner<'a> {
    connection: &'a Connection,
    log: &'a Mutex<AuthorizerLog>,
    stop: &'a Stop,
    nesting: Nesting,
    checksums: &'a mut ExpectedChecksums,
    /// The last `COMMIT` or `ROLLBACK`, and its line.
    end: Option<(TxnEffect, u64)>,
    /// Whether the last `ROLLBACK` left no table.
    was_left_empty: bool,
    /// Whether [`DUMP_HEADER`] has been read.
    is_dump: bool,
    /// The text read since the end of the last statement.
    text: Vec<u8>,
    /// The line and column at which `text` begins.
    line: u64,
    column: u64,
}

impl Runner<'_> {
    fn run_all(&mut self, script: impl Read, replaces: bool) -> Result<bool, ScriptError> {
        let mut script = Utf8::new(script);
        let mut splitter = Splitter::default();
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let n = match script.read(&mut chunk) {
                Ok(0) => break,
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.into()),
            };
            let mut from = 0;
            for (at, byte) in chunk[..n].iter().enumerate() {
                if splitter.feed(*byte) {
                    self.text.extend_from_slice(&chunk[from..=at]);
                    from = at + 1;
                    self.run_buffered_statement()?;
                }
            }
            self.text.extend_from_slice(&chunk[from..n]);
            if splitter.may_hide_statements() {
                let why = "a comment hides the text after it, as the line ends with CR alone; save the script with LF or CRLF";
                return Err(self.error(None, why.into()));
            }
            if self.text.len() > MAX_STATEMENT {
                return Err(
                    self.error(None, format!("the statement has more than {} MiB", MAX_STATEMENT >> 20))
                );
            }
        }
        // The last statement needs no semicolon.
        self.run_buffered_statement()?;
        match (self.nesting.outermost_begin_line(), self.end.take()) {
            (Some(line), _) => Err(ScriptError::CutOff { line }),
            (None, Some((TxnEffect::Rollback, line))) if replaces && self.was_left_empty => {
                Err(ScriptError::RolledBack { line })
            }
            (None, end) => Ok(matches!(end, Some((TxnEffect::Commit, _)))),
        }
    }

    /// Runs the buffered statement.
    fn run_buffered_statement(&mut self) -> Result<(), ScriptError> {
        // One of several dumps may have failed.
        if let Some((TxnEffect::Rollback, line)) = self.end
            && self.text.trim_ascii_start().starts_with(b"-- due to errors")
        {
            return Err(ScriptError::RolledBack { line });
        }
        self.checksums.read(&self.text);
        // A short statement may end before SQLite calls the progress handler.
        if let Some(why) = self.stop.reason() {
            return Err(self.stopped(why));
        }
        self.is_dump |= self.text.ends_with(DUMP_HEADER.as_bytes());
        if !self.is_dump
            && let Err(error) = str::from_utf8(&self.text)
        {
            let why = format!(
                "this is not valid UTF-8; {CONVERT_HINT}. To store the bytes as they are, begin with \
                 `{DUMP_HEADER}`, as a dump does"
            );
            return Err(self.error(Some(error.valid_up_to()), why));
        }
        let sql = match CString::new(std::mem::take(&mut self.text)) {
            Ok(sql) => sql,
            Err(error) => {
                let at = error.nul_position();
                self.text = error.into_vec();
                return Err(self.error(Some(at), format!("the script contains a NUL character; {NUL_HINT}")));
            }
        };
        let stop = self.stop.clone();
        let scope = StatementScope::enter(move || stop.reason().is_some());
        let result = self.execute(&sql);
        drop(scope);
        self.text = sql.into_bytes();
        if let Err(Failed { error, offset }) = result {
            if let Some(why) = self.stop.reason() {
                return Err(self.stopped(why));
            }
            let refused = lock(self.log).refused.take();
            let refused = refused.or_else(|| memory::check_refused().err().map(|why| why.to_string()));
            return Err(self.error(offset, refused.unwrap_or_else(|| with_hint(error))));
        }
        let (line, _) = self.position(None);
        let steps = std::mem::take(&mut lock(self.log).steps);
        for step in steps {
            let is_rollback = matches!(step, TxnEffect::Rollback);
            if matches!(step, TxnEffect::Commit | TxnEffect::Rollback) {
                self.end = Some((step.clone(), line));
            }
            let savepoint_sql =
                self.nesting.apply(step, line).map_err(|why| self.error(None, why.to_string()))?;
            let done = self.connection.execute_batch(&savepoint_sql);
            done.map_err(|error| self.error(None, error.to_string()))?;
            if is_rollback {
                let is_empty =
                    self.connection.query_row("SELECT count(*) = 0 FROM sqlite_schema", [], |row| row.get(0));
                self.was_left_empty = is_empty.map_err(|error| self.error(None, error.to_string()))?;
            }
        }
        (self.line, self.column) = self.position(Some(self.text.len()));
        self.text.clear();
        Ok(())
    }

    fn execute(&self, sql: &CStr) -> Result<(), Failed> {
        let failed = |error| Failed { error, offset: None };
        if extension_tables::is_redundant_create(self.connection, sql.to_bytes()).map_err(failed)? {
            return Ok(());
        }
        for extension in extension_tables::missing(self.connection, sql.to_bytes()).map_err(failed)? {
            extension.initialize(self.connection).map_err(failed)?;
        }
        execute(self.connection, sql).or_else(|failed| self.retry_with_sequence_table(sql, failed))
    }

    /// Dumps mention `sqlite_sequence` even if the last table with AUTOINCREMENT was dropped. In that case the table is
    /// created, empty, and the statement runs again.
    fn retry_with_sequence_table(&self, sql: &CStr, failed: Failed) -> Result<(), Failed> {
        const CREATE_SEQUENCE_TABLE: &str =
            "CREATE TABLE \"quire's sequence\"(id INTEGER PRIMARY KEY AUTOINCREMENT);
            DROP TABLE \"quire's sequence\";";
        if !failed.error.to_string().ends_with("no such table: sqlite_sequence") {
            return Err(failed);
        }
        let made = self.connection.execute_batch(CREATE_SEQUENCE_TABLE);
        made.map_err(|error| Failed { error, offset: None })?;
        execute(self.connection, sql)
    }

    /// The line and column of the byte at offset `at`; by default, of the first byte that isn't whitespace.
    fn position(&self, at: Option<usize>) -> (u64, u64) {
        let before = &self.text[..at.unwrap_or_else(|| self.start_offset()).min(self.text.len())];
        let lines = before.iter().filter(|byte| **byte == b'\n').count();
        let last = before.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        let characters = String::from_utf8_lossy(last).chars().count() as u64;
        (self.line + lines as u64, characters + if lines == 0 { self.column } else { 1 })
    }

    fn start_offset(&self) -> usize {
        self.text.iter().position(|byte| !byte.is_ascii_whitespace()).unwrap_or(self.text.len())
    }

    fn error(&self, at: Option<usize>, why: String) -> ScriptError {
        const MAX_SHOWN_CHARS: usize = 80;
        let (line, column) = self.position(at);
        let rest = &self.text[at.unwrap_or_else(|| self.start_offset()).min(self.text.len())..];
        let cut = |text: &str, max_chars: usize| {
            // The text in one line, without control characters.
            let plain = text.chars().map(|c| if c.is_control() { ' ' } else { c });
            let mut shown: String = plain.clone().take(max_chars).collect();
            if plain.count() > max_chars {
                shown.push('…');
            }
            shown
        };
        // A character has 4 bytes at most.
        let text =
            cut(&String::from_utf8_lossy(&rest[..rest.len().min(4 * MAX_SHOWN_CHARS + 4)]), MAX_SHOWN_CHARS);
        ScriptError::Statement { line, column, text, why: cut(&why, 3 * MAX_SHOWN_CHARS) }
    }

    fn stopped(&self, why: &'static str) -> ScriptError {
        ScriptError::Stopped { line: self.position(None).0, why }
    }
}

/// A second safeguard besides the authorizer: no file can be attached, created or written. Returns the previous limit
/// on attached databases.
fn forbid_attach(connection: &Connection) -> rusqlite::Result<i32> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_ATTACH_CREATE, false)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_ATTACH_WRITE, false)?;
    let attached = connection.limit(Limit::SQLITE_LIMIT_ATTACHED)?;
    connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    Ok(attached)
}

/// Decides whether a script may perform an action.
fn authorize_action(action: &AuthAction<'_>, log: &mut AuthorizerLog) -> Authorization {
    let why;
    let refusal = match action {
        // Transaction statements are ignored here, and emulated with savepoints in the enclosing transaction.
        AuthAction::Transaction { operation } => {
            log.steps.extend(TxnEffect::of(*operation, None));
            return Authorization::Ignore;
        }
        AuthAction::Savepoint { savepoint_name, .. } if nesting::is_internal_savepoint(savepoint_name) => {
            return Authorization::Allow;
        }
        AuthAction::Savepoint { operation, savepoint_name } => {
            log.steps.extend(TxnEffect::of(*operation, Some(savepoint_name)));
            return Authorization::Ignore;
        }
        // If the file name isn't a literal, SQLite omits it, and rusqlite reports the action as `Unknown`.
        AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Unknown { code: ffi::SQLITE_ATTACH | ffi::SQLITE_DETACH, .. } => {
            "a script may not use other databases"
        }
        AuthAction::Function { function_name } if function_name.eq_ignore_ascii_case("load_extension") => {
            "a script may not load extensions"
        }
        AuthAction::Pragma { pragma_name, pragma_value } => {
            let is = |list: &[&str]| list.iter().any(|known| known.eq_ignore_ascii_case(pragma_name));
            // Reading these pragmas is allowed, as modules such as rtree need some of them.
            if is(&IGNORED_PRAGMAS) && (pragma_value.is_some() || is(&["wal_checkpoint"])) {
                return Authorization::Ignore;
            }
            if pragma_value.is_none() || is(&DUMP_PRAGMAS) || guard::is_harmless_pragma(pragma_name) {
                return Authorization::Allow;
            }
            why = format!("PRAGMA {pragma_name} can't be set by a script");
            &why
        }
        _ => return Authorization::Allow,
    };
    log.refused = Some(refusal.to_owned());
    Authorization::Deny
}

#[cfg(test)]
mod tests {
    mod stock;

    use super::*;
    use std::time::Duration;

    fn run_any(connection: &mut Connection, script: impl Read) -> Result<(), ScriptError> {
        super::run(connection, script, &Stop::after(Duration::from_secs(600))).map(drop)
    }

    #[test]
    fn a_failed_dump_among_others_is_refused() {
        let script =
            b"BEGIN;\nCREATE TABLE t(a);\nROLLBACK; -- due to errors\nBEGIN;\nCREATE TABLE u(a);\nCOMMIT;";
        let result = run(&mut Connection::open_in_memory().unwrap(), script);
        assert!(matches!(result, Err(ScriptError::RolledBack { line: 3 })), "{result:?}");
    }

    fn run(connection: &mut Connection, script: &[u8]) -> Result<(), ScriptError> {
        run_any(connection, script)
    }

    #[test]
    fn only_a_dump_may_have_text_that_is_not_utf_8() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Connection::open(dir.path().join("db")).unwrap();
        let script = b"CREATE TABLE t(a);\nINSERT INTO t VALUES('g\xf6');\n";
        let why = run(&mut open(), script).unwrap_err().to_string();
        assert!(why.contains("line 2") && why.contains("iconv") && why.contains(DUMP_HEADER), "{why}");

        let header = b"/* WARNING: Script requires that SQLITE_DBCONFIG_DEFENSIVE be disabled */\n\
                       PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n";
        run(&mut open(), &[&header[..], script, b"COMMIT;\n"].concat()).unwrap();
        let stored = open().query_row("SELECT typeof(a) || hex(a) FROM t", [], |row| row.get::<_, String>(0));
        assert_eq!(stored.unwrap(), "text67F6");
    }

    #[test]
    fn a_script_is_one_transaction() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let open = || Connection::open(&path).unwrap();
        let count = || open().query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0));
        run(&mut open(), "CREATE TABLE t(a); BEGIN; INSERT INTO t VALUES (1); COMMIT".as_bytes()).unwrap();
        assert_eq!(count(), Ok(1));
        for (bad, expected) in [
            ("BEGIN; INSERT INTO t VALUES (2); COMMIT; INSERT INTO none VALUES (1);", "no such table: none"),
            ("INSERT INTO t VALUES (2);\n\nROLLBACK;", "line 3: ROLLBACK"),
            ("INSERT INTO t VALUES (2); ATTACH 'x' AS x;", "other databases"),
            ("INSERT INTO t VALUES (2); SELECT load_extension('x');", "load extensions"),
            ("INSERT INTO t VALUES (2); SELECT 'abc", "unrecognized token"),
            ("INSERT INTO t VALUES (2); VACUUM INTO 'x'", "within a transaction"),
            ("INSERT INTO t VALUES (2); \u{0}", "NUL"),
        ] {
            let why = run(&mut open(), bad.as_bytes()).unwrap_err().to_string();
            assert!(why.contains(expected), "{bad}: {why}");
            assert_eq!(count(), Ok(1), "{bad}");
        }
        run(&mut open(), "PRAGMA journal_mode=WAL; INSERT INTO t VALUES (2)".as_bytes()).unwrap();
        assert_eq!(count(), Ok(2));
    }

    /// The rows that a script leaves, or why it is refused.
    fn rows_after(script: &str) -> Result<Vec<String>, String> {
        let mut connection = Connection::open_in_memory().unwrap();
        connection.execute_batch("CREATE TABLE t(x)").unwrap();
        run(&mut connection, script.as_bytes()).map_err(|error| error.to_string())?;
        Ok(rows(&connection))
    }

    fn rows(connection: &Connection) -> Vec<String> {
        let mut rows = connection.prepare("SELECT CAST(x AS TEXT) FROM t ORDER BY rowid").unwrap();
        rows.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    /// A truncated dump must not replace a valid database.
    #[test]
    fn a_script_that_is_cut_off_within_a_transaction_is_refused() {
        let dump = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nINSERT INTO t VALUES('a');\nCOMMIT;\n";
        assert_eq!(rows_after(dump).unwrap(), ["a"]);
        let why = rows_after(&dump[..dump.len() - 8]).unwrap_err();
        assert!(why.contains("transaction that begins on line 2: it was cut off"), "{why}");
        assert!(rows_after("SAVEPOINT s; INSERT INTO t VALUES('a')").unwrap_err().contains("line 1"));
    }

    /// A lone CR doesn't end an SQL comment, so a script that such a comment would swallow is refused.
    #[test]
    fn line_ends_of_old_macs_hide_nothing() {
        assert_eq!(rows_after("INSERT INTO t\rVALUES(1);\rINSERT INTO t VALUES(2);\r").unwrap(), ["1", "2"]);
        assert_eq!(rows_after("-- a\r\n-- b\r\r\nINSERT INTO t VALUES(1 -- c\rd\n);").unwrap(), ["1"]);
        let why = rows_after("-- a\rINSERT INTO t VALUES(1);\r").unwrap_err();
        assert!(why.contains("CR alone"), "{why}");
    }

    #[test]
    fn an_error_names_line_column_and_text_in_a_few_words() {
        let values = "('x'),\n".repeat(5000);
        let long = format!("SELECT 1;\nINSERT INTO t VALUES\n{values}('x'), (none);");
        let why = rows_after(&long).unwrap_err();
        assert_eq!(why, "line 5003: no such column: none (column 9: none);)");
        let token = format!("SELECT 1;\n  SELECT 2, '{}", "\u{1b}x".repeat(4000));
        let why = rows_after(&token).unwrap_err();
        assert!(why.starts_with("line 2: ") && why.len() < 500 && !why.contains('\u{1b}'), "{why}");
    }

    proptest::proptest! {
        /// Transactions and savepoints give the same result as when SQLite's shell runs the statements one by one.
        #[test]
        fn transactions_mean_what_they_mean_in_sqlite(steps in proptest::collection::vec(proptest::sample::select(vec![
            "INSERT INTO t VALUES({})", "INSERT INTO t VALUES({})", "DELETE FROM t WHERE x % 3 = 0", "BEGIN", "COMMIT",
            "ROLLBACK", "SAVEPOINT a", "SAVEPOINT A", "SAVEPOINT \"b c\"", "RELEASE a", "RELEASE \"b c\"", "ROLLBACK TO a",
            "ROLLBACK TO \"b c\"", "END TRANSACTION",
        ]), 0..16))
        {
            let statements = (0..).zip(&steps).map(|(n, step)| step.replace("{}", &n.to_string()));
            let statements: Vec<String> = statements.collect();
            let stock = Connection::open_in_memory().unwrap();
            stock.execute_batch("CREATE TABLE t(x)").unwrap();
            let is_stray = |sql: &str| stock.is_autocommit() && (sql == "COMMIT" || sql.starts_with("END"));
            let fails = statements.iter().any(|sql| !is_stray(sql) && stock.execute_batch(sql).is_err());
            let found = rows_after(&statements.join(";\n"));
            if fails || !stock.is_autocommit() {
                proptest::prop_assert!(found.is_err(), "{:?}: {:?}", statements, found);
            } else {
                proptest::prop_assert_eq!(found, Ok(rows(&stock)), "{:?}", statements);
            }
        }
    }

    /// An unterminated statement is not buffered without limit.
    #[test]
    fn statement_length_is_limited() {
        let mut connection = Connection::open_in_memory().unwrap();
        let script = "CREATE TABLE t(a);\nINSERT INTO t VALUES ('".as_bytes().chain(io::repeat(b'x'));
        let why = run_any(&mut connection, script).unwrap_err();
        assert!(
            matches!(&why, ScriptError::Statement { line: 2, why, .. } if why.contains("more than 64 MiB")),
            "{why}"
        );
    }

    /// A script can't attach a file, whichever expression gives the file's name.
    #[test]
    fn a_script_reaches_no_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let other = dir.path().join("other.db");
        let name = other.to_str().unwrap();
        let connection = Connection::open(dir.path().join("db")).unwrap();
        connection.execute_batch("CREATE TABLE name(n)").unwrap();
        connection.execute("INSERT INTO name VALUES (?)", [name]).unwrap();
        drop(connection);
        let stem = name.strip_suffix(".db").unwrap();
        for attach in [
            format!("ATTACH '{name}' AS x"),
            format!("ATTACH '{stem}'||'.db' AS x"),
            format!("ATTACH 'file:{stem}'||'.db?vfs=unix-none' AS x"),
            format!("ATTACH (SELECT '{name}') AS x"),
            format!("ATTACH \"{name}\" AS x"),
            format!("ATTACH CAST('{name}' AS TEXT) AS 'x'||'y'"),
            "ATTACH (SELECT n FROM name) AS x".into(),
            "ATTACH ''||'' AS x".into(),
            "ATTACH NULL AS x".into(),
            "DETACH 'ma'||'in'".into(),
        ] {
            let mut connection = Connection::open(dir.path().join("db")).unwrap();
            let why = run(&mut connection, attach.as_bytes()).unwrap_err().to_string();
            assert!(why.contains("other databases"), "{attach}: {why}");
            assert!(!other.exists(), "{attach}");
        }
        // ATTACH also fails without the authorizer.
        let connection = Connection::open(dir.path().join("db")).unwrap();
        forbid_attach(&connection).unwrap();
        assert!(connection.execute("ATTACH ? AS x", [name]).is_err());
        assert!(!other.exists());
    }

    /// The process is shared, so a script may set only the pragmas that dumps use.
    #[test]
    fn a_script_sets_no_pragma_of_the_process() {
        let fresh = || Connection::open_in_memory().unwrap();
        for pragma in [
            "hard_heap_limit=1",
            "soft_heap_limit(1000)",
            "max_page_count=1",
            "temp_store_directory='/tmp'",
            "trusted_schema=ON",
            "query_only=1",
            "schema_version=7",
            "no_such_pragma=1",
        ] {
            let why = run(&mut fresh(), format!("PRAGMA main.{pragma}").as_bytes()).unwrap_err().to_string();
            assert!(why.contains("can't be set by a script"), "{pragma}: {why}");
            let why = run(&mut fresh(), format!("PRAGMA {pragma}").as_bytes()).unwrap_err().to_string();
            assert!(why.contains("can't be set by a script"), "{pragma}: {why}");
        }
        let dumped = "PRAGMA hard_heap_limit; PRAGMA foreign_keys=OFF; PRAGMA encoding='UTF-16le'; \
                      PRAGMA page_size=1024; PRAGMA auto_vacuum=1; PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; \
                      PRAGMA cache_size=-2000000; PRAGMA user_version=3; PRAGMA application_id=4; \
                      PRAGMA writable_schema=ON; CREATE TABLE t(a); PRAGMA writable_schema=OFF; \
                      CREATE VIRTUAL TABLE r USING rtree(id, a, b); INSERT INTO r VALUES (1, 2, 3);";
        let mut connection = fresh();
        run(&mut connection, dumped.as_bytes()).unwrap();
        let is = |pragma: &str, value: &str| {
            let sql = format!("SELECT CAST({pragma} AS TEXT) FROM pragma_{pragma}");
            assert_eq!(connection.query_row(&sql, [], |row| row.get(0)), Ok(value.to_owned()), "{pragma}");
        };
        is("user_version", "3");
        is("application_id", "4");
        is("encoding", "UTF-16le");
        is("page_size", "4096");
        is("hard_heap_limit", "0");
        // The rtree module was able to read the page size.
        let node = connection.query_row("SELECT length(data) FROM r_node", [], |row| row.get::<_, u32>(0));
        assert!(node.unwrap() > 512);
    }

    /// An endless script can be cancelled within a statement or between statements, and has no effect.
    #[test]
    fn a_script_can_be_cancelled() {
        const FOREVER: &str =
            "INSERT INTO t WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) SELECT n FROM c;";
        let dir = tempfile::tempdir().unwrap();
        let open = || Connection::open(dir.path().join("db")).unwrap();
        open().execute_batch("CREATE TABLE t(a)").unwrap();
        let within = format!("INSERT INTO t VALUES (1);\n{FOREVER}");
        // On a busy machine the time may be up within the first line.
        let mut times = (0..10).map(|n| Duration::from_millis(50 << n));
        let is_stopped = |time| {
            let late = super::run(&mut open(), within.as_bytes(), &Stop::after(time)).unwrap_err();
            let ScriptError::Stopped { line, why } = late else { panic!("{late}") };
            assert!(why.contains("timeout"), "{why}");
            line == 2
        };
        assert!(times.any(is_stopped));
        let soon = Stop::after(Duration::from_millis(50));
        let late = super::run(&mut open(), io::repeat(b';'), &soon).unwrap_err();
        assert!(matches!(late, ScriptError::Stopped { line: 1, .. }), "{late}");
        let stop = Stop::after(Duration::from_secs(600));
        let cancel = stop.cancel_on_drop();
        let running = std::thread::spawn({
            let (mut connection, stop) = (open(), stop.clone());
            move || super::run(&mut connection, FOREVER.as_bytes(), &stop).unwrap_err()
        });
        drop(cancel);
        let gone = running.join().unwrap();
        assert!(matches!(gone, ScriptError::Stopped { why, .. } if why.contains("gone")), "{gone}");
        assert_eq!(open().query_row("SELECT count(*) FROM t", [], |row| row.get(0)), Ok(0));
    }
}
