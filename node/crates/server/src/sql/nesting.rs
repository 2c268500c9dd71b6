//! Handles transactions that a client's SQL begins and ends, in a script or a request.
//!
//! Scripts and requests run inside a transaction that the node opens, and that several requests may share. A
//! client's `BEGIN` therefore becomes a savepoint, `COMMIT` releases it, and `ROLLBACK` rolls back to it. So
//! the result is the same as with real transactions in SQLite's shell. SQLite never runs the client's transaction
//! control statements, only the node's savepoints.

use super::request::Statement;
use super::run::is_single_statement;
use super::splitter::split;
use super::words::{Word, Words, words};
use rusqlite::hooks::TransactionOperation;

/// The name prefix of the savepoints that the node creates in place of a client's transactions and
/// savepoints.
const SAVEPOINT_PREFIX: &str = "quire ";

pub(crate) fn is_internal_savepoint(savepoint: &str) -> bool {
    savepoint.starts_with(SAVEPOINT_PREFIX)
}

/// The effect of a statement on transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TxnEffect {
    Begin,
    Commit,
    Rollback,
    Savepoint(String),
    Release(String),
    RollbackTo(String),
}

impl TxnEffect {
    /// Converts an operation that SQLite's authorizer reports. `name` is the savepoint's name, if any.
    pub(crate) fn of(operation: TransactionOperation, name: Option<&str>) -> Option<TxnEffect> {
        // rusqlite has no variant for the operation "COMMIT", so the wildcard arm matches it.
        Some(match (operation, name.map(str::to_owned)) {
            (TransactionOperation::Begin, None) => TxnEffect::Begin,
            (TransactionOperation::Rollback, None) => TxnEffect::Rollback,
            (_, None) => TxnEffect::Commit,
            (TransactionOperation::Begin, Some(name)) => TxnEffect::Savepoint(name),
            (TransactionOperation::Release, Some(name)) => TxnEffect::Release(name),
            (TransactionOperation::Rollback, Some(name)) => TxnEffect::RollbackTo(name),
            (_, Some(_)) => return None,
        })
    }

    /// Parses a transaction control statement, such as `BEGIN` or `RELEASE`. Returns `None` for any other
    /// SQL.
    pub(super) fn parse(sql: &str) -> Option<TxnEffect> {
        const KINDS: [&str; 3] = ["deferred", "immediate", "exclusive"];
        let mut words = words(sql).peekable();
        let first = words.next().filter(|word| word.is_transaction_control())?;
        if first.is("begin") {
            words.next_if(|word| KINDS.iter().any(|kind| word.is(kind)));
        }
        let is_transaction = words.next_if(|word| word.is("transaction")).is_some();
        let is_rollback_to = first.is("rollback") && words.next_if(|word| word.is("to")).is_some();
        if is_rollback_to || first.is("release") {
            words.next_if(|word| word.is("savepoint"));
        }
        let name = words.next().map(Word::name);
        // Trailing words are a syntax error, which is left for SQLite to report.
        if words.next().is_some() {
            return None;
        }
        match name {
            Some(name) if first.is("savepoint") => Some(TxnEffect::Savepoint(name)),
            Some(name) if first.is("release") => Some(TxnEffect::Release(name)),
            Some(name) if is_rollback_to => Some(TxnEffect::RollbackTo(name)),
            // BEGIN TRANSACTION accepts a name, and ignores it.
            Some(_) if !is_transaction => None,
            _ if is_rollback_to || first.is("savepoint") || first.is("release") => None,
            _ if first.is("begin") => Some(TxnEffect::Begin),
            _ if first.is("rollback") => Some(TxnEffect::Rollback),
            _ => Some(TxnEffect::Commit),
        }
    }
}

/// A `BEGIN` or `SAVEPOINT` that has not ended.
#[derive(Debug)]
struct OpenTransaction {
    /// `None` for a `BEGIN`.
    name: Option<String>,
    line: u64,
}

/// A client's open transactions and savepoints, outermost first.
#[derive(Debug, Default)]
pub(crate) struct Nesting {
    open: Vec<OpenTransaction>,
    /// The outermost transaction, if SQLite rolled it back before the client ended it.
    aborted: Option<OpenTransaction>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum NestingError {
    /// The transaction was aborted. Its remaining statements must not run, as they would commit on their own.
    #[error("the transaction was rolled back by an error: its remaining statements are not run")]
    Aborted,
    #[error("no such savepoint: {0}")]
    NoSuchSavepoint(String),
    #[error("cannot start a transaction within a transaction")]
    AlreadyOpen,
    #[error("ROLLBACK, but no transaction is active")]
    NotOpen,
}

impl Nesting {
    /// The line on which the outermost open transaction began.
    pub(crate) fn outermost_begin_line(&self) -> Option<u64> {
        self.open.first().map(|begun| begun.line)
    }

    pub(super) fn depth(&self) -> usize {
        self.open.len()
    }

    /// Records that an error has rolled back the transaction. Returns the SQL that undoes the open
    /// savepoints. Statements fail until the client ends its transaction.
    pub(super) fn abort(&mut self) -> String {
        if let Some(OpenTransaction { name, line }) = self.open.first() {
            self.aborted = Some(OpenTransaction { name: name.clone(), line: *line });
        }
        self.undo(0)
    }

    /// Fails while the client's transaction is aborted.
    pub(super) fn check_not_aborted(&self) -> Result<(), NestingError> {
        if self.aborted.is_some() { Err(NestingError::Aborted) } else { Ok(()) }
    }

    fn find_savepoint(&self, name: &str) -> Option<usize> {
        let matches_name = |begun: &OpenTransaction| {
            begun.name.as_ref().is_some_and(|open_name| open_name.eq_ignore_ascii_case(name))
        };
        self.open.iter().rposition(matches_name)
    }

    /// Applies a statement from line `line`, and returns the SQL to run in its place. Errors use SQLite's
    /// wording.
    pub(crate) fn apply(&mut self, effect: TxnEffect, line: u64) -> Result<String, NestingError> {
        if let Some(OpenTransaction { name, .. }) = &self.aborted {
            let matches_name =
                |other: &String| name.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(other));
            let ends = matches!(&effect, TxnEffect::Commit | TxnEffect::Rollback)
                || matches!(&effect, TxnEffect::Release(name) if matches_name(name));
            self.aborted.take_if(|_| ends);
            return if effect == TxnEffect::Rollback {
                Ok(String::new())
            } else {
                Err(NestingError::Aborted)
            };
        }
        let last = |name: &str| {
            self.find_savepoint(name).ok_or_else(|| NestingError::NoSuchSavepoint(name.to_owned()))
        };
        let name = match effect {
            TxnEffect::Begin if !self.open.is_empty() => {
                return Err(NestingError::AlreadyOpen);
            }
            TxnEffect::Begin => None,
            TxnEffect::Savepoint(name) => Some(name),
            TxnEffect::Commit if self.open.is_empty() => return Ok(String::new()),
            TxnEffect::Commit => {
                self.open.clear();
                return Ok(release(0));
            }
            TxnEffect::Rollback if self.open.is_empty() => {
                return Err(NestingError::NotOpen);
            }
            TxnEffect::Rollback => return Ok(self.undo(0)),
            TxnEffect::Release(name) => {
                let at = last(&name)?;
                self.open.truncate(at);
                return Ok(release(at));
            }
            TxnEffect::RollbackTo(name) => {
                let at = last(&name)?;
                self.open.truncate(at + 1);
                return Ok(roll_back(at));
            }
        };
        self.open.push(OpenTransaction { name, line });
        Ok(format!("SAVEPOINT \"{SAVEPOINT_PREFIX}{}\"", self.open.len() - 1))
    }

    /// Ends all but the outermost `depth` transactions, and returns the SQL that rolls back the ended ones.
    pub(super) fn undo(&mut self, depth: usize) -> String {
        if self.open.len() <= depth {
            return String::new();
        }
        self.open.truncate(depth);
        roll_back(depth) + ";" + &release(depth)
    }
}

fn release(at: usize) -> String {
    format!("RELEASE \"{SAVEPOINT_PREFIX}{at}\"")
}

fn roll_back(at: usize) -> String {
    format!("ROLLBACK TO \"{SAVEPOINT_PREFIX}{at}\"")
}

/// Whether a text may hold statements that begin or end transactions.
pub(super) fn has_transaction_control(sql: &str) -> bool {
    let mut is_statement_start = true;
    Words(sql.as_bytes()).any(|word| {
        let is_control = is_statement_start && word.is_transaction_control();
        is_statement_start = word == Word::Symbol(b';');
        is_control
    })
}

/// Whether the statements end exactly the transactions that they begin. Unbalanced statements are only part
/// of a client's transaction, so running them alone could commit changes that the client later rolls back. A
/// text of several statements has to be balanced by itself.
pub(super) fn is_balanced(statements: &[Statement]) -> bool {
    let is_valid = |nesting: &mut Nesting, sql: &str| {
        if !words(sql).next().is_some_and(Word::is_transaction_control) {
            return true;
        }
        let Some(effect) = TxnEffect::parse(sql) else { return false };
        let undoes = matches!(effect, TxnEffect::Rollback | TxnEffect::RollbackTo(_));
        // Other errors are reported with their statement, and change nothing.
        nesting.apply(effect, 0).is_ok() || !undoes
    };
    let mut nesting = Nesting::default();
    let all_valid = statements.iter().all(|Statement { sql, .. }| {
        if is_single_statement(sql) {
            return is_valid(&mut nesting, sql);
        }
        let (mut inner, is_in_transaction) = (Nesting::default(), nesting.depth() > 0);
        let ends = |sql| {
            is_in_transaction
                && matches!(TxnEffect::parse(sql), Some(TxnEffect::Commit | TxnEffect::Rollback))
        };
        // A text without transaction control statements is not parsed twice.
        !has_transaction_control(sql)
            || split(sql).all(|sql| !ends(sql) && is_valid(&mut inner, sql)) && inner.depth() == 0
    });
    all_valid && nesting.depth() == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use rusqlite::Connection;
    use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
    use std::sync::{Arc, Mutex};

    /// The effect that SQLite's authorizer reports for a statement.
    fn authorizer_effect(sql: &str) -> Option<TxnEffect> {
        let mut connection = Connection::open_in_memory().unwrap();
        let reported: Arc<Mutex<Option<TxnEffect>>> = Arc::default();
        let report = reported.clone();
        let authorize = move |context: AuthContext<'_>| {
            *report.lock().unwrap() = match context.action {
                AuthAction::Transaction { operation } => TxnEffect::of(operation, None),
                AuthAction::Savepoint { operation, savepoint_name } => {
                    TxnEffect::of(operation, Some(savepoint_name))
                }
                _ => None,
            };
            Authorization::Ignore
        };
        connection.authorizer(Some(authorize)).unwrap();
        connection.prepare(sql).ok()?;
        reported.lock().unwrap().take()
    }

    #[test]
    fn effects_are_parsed_as_sqlite_parses_them() {
        for sql in [
            "BEGIN",
            " /* x */ begin immediate",
            "BEGIN EXCLUSIVE TRANSACTION;",
            "begin transaction x",
            "BEGIN x",
            "COMMIT",
            "END TRANSACTION -- x",
            "COMMIT TRANSACTION x",
            "COMMIT TO x",
            "ROLLBACK",
            "ROLLBACK TRANSACTION",
            "ROLLBACK TO a",
            "ROLLBACK TRANSACTION TO SAVEPOINT \"b c\"",
            "SAVEPOINT a",
            "SAVEPOINT [a b]",
            "SAVEPOINT 'x'",
            "SAVEPOINT",
            "RELEASE a",
            "RELEASE SAVEPOINT a",
            "RELEASE",
            "SELECT 1",
            "",
        ] {
            assert_eq!(TxnEffect::parse(sql), authorizer_effect(sql), "{sql}");
        }
    }

    #[test]
    fn balanced_requests_are_recognized() {
        let is_balanced = |sql: &[&str]| {
            let statement = |sql: &&str| Statement { sql: (*sql).to_owned(), params: Default::default() };
            super::is_balanced(&sql.iter().map(statement).collect::<Vec<_>>())
        };
        for balanced in [
            &["INSERT", "SELECT"][..],
            &["BEGIN", "INSERT", "ROLLBACK"],
            &["BEGIN; INSERT; COMMIT", "INSERT"],
            &["SAVEPOINT a", "INSERT", "ROLLBACK TO a", "RELEASE a"],
            &["INSERT", "COMMIT"],
            &["BEGIN", "SAVEPOINT a; ROLLBACK TO a; RELEASE a", "COMMIT"],
            &["CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT 1; END; SELECT 1"],
        ] {
            assert!(is_balanced(balanced), "{balanced:?}");
        }
        for part in [
            &["BEGIN", "INSERT"][..],
            &["INSERT", "ROLLBACK"],
            &["BEGIN; INSERT", "COMMIT"],
            &["BEGIN", "INSERT; COMMIT"],
            &["SAVEPOINT a", "INSERT"],
            &["ROLLBACK TO a"],
            // Doubled quotes are not parsed here.
            &["SAVEPOINT \"a\"\"b\"", "RELEASE \"a\"\"b\""],
        ] {
            assert!(!is_balanced(part), "{part:?}");
        }
    }
}
