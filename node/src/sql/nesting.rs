//! Handles transactions that a client's SQL begins and ends, in a script or a request.
//!
//! Both run within a transaction of the node's, which a request may even share with others. There `BEGIN` is
//! a savepoint, `COMMIT` releases it, and `ROLLBACK` undoes what came after it. So the result is the same as
//! with real transactions in SQLite's shell. SQLite itself only gets the node's savepoints.

use super::request::Statement;
use super::run::is_single;
use super::splitter::split;
use super::words::{Word, Words, words};
use rusqlite::hooks::TransactionOperation;

/// The prefix of the node's savepoints.
const OURS: &str = "quire ";

pub(crate) fn is_ours(savepoint: &str) -> bool {
    savepoint.starts_with(OURS)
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
    /// Reads it from SQLite's authorizer, with the name of a savepoint.
    pub(crate) fn of(operation: TransactionOperation, name: Option<&str>) -> Option<TxnEffect> {
        // SQLite reports "COMMIT" for it, which rusqlite doesn't know.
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

    /// The effect of one statement, if it only begins or ends transactions.
    pub(super) fn read(sql: &str) -> Option<TxnEffect> {
        const KINDS: [&str; 3] = ["deferred", "immediate", "exclusive"];
        let mut words = words(sql).peekable();
        let first = words.next().filter(|word| word.is_transactions())?;
        if first.is("begin") {
            words.next_if(|word| KINDS.iter().any(|kind| word.is(kind)));
        }
        let is_transaction = words.next_if(|word| word.is("transaction")).is_some();
        let is_to = first.is("rollback") && words.next_if(|word| word.is("to")).is_some();
        if is_to || first.is("release") {
            words.next_if(|word| word.is("savepoint"));
        }
        let name = words.next().map(Word::name);
        // SQLite will report the error.
        if words.next().is_some() {
            return None;
        }
        match name {
            Some(name) if first.is("savepoint") => Some(TxnEffect::Savepoint(name)),
            Some(name) if first.is("release") => Some(TxnEffect::Release(name)),
            Some(name) if is_to => Some(TxnEffect::RollbackTo(name)),
            // BEGIN TRANSACTION accepts a name, and ignores it.
            Some(_) if !is_transaction => None,
            _ if is_to || first.is("savepoint") || first.is("release") => None,
            _ if first.is("begin") => Some(TxnEffect::Begin),
            _ if first.is("rollback") => Some(TxnEffect::Rollback),
            _ => Some(TxnEffect::Commit),
        }
    }
}

/// A `BEGIN` or `SAVEPOINT` that has not ended.
#[derive(Debug)]
struct Begun {
    /// `None` for a `BEGIN`.
    name: Option<String>,
    line: u64,
}

/// The open ones, outermost first.
#[derive(Debug, Default)]
pub(crate) struct Nesting {
    open: Vec<Begun>,
    /// Whether SQLite has undone the outermost one before its end.
    lost: Option<Begun>,
}

/// The rest of a lost transaction must not be committed alone.
const LOST: &str = "the transaction was rolled back by an error: nothing more of it runs";

impl Nesting {
    /// The line of the outermost one.
    pub(crate) fn begun(&self) -> Option<u64> {
        self.open.first().map(|begun| begun.line)
    }

    pub(super) fn depth(&self) -> usize {
        self.open.len()
    }

    /// Called when SQLite has ended the transaction by an error. Returns the SQL that undoes the open ones;
    /// until their end, nothing runs.
    pub(super) fn lose(&mut self) -> String {
        if let Some(Begun { name, line }) = self.open.first() {
            self.lost = Some(Begun { name: name.clone(), line: *line });
        }
        self.undo(0)
    }

    /// Why other statements can't run now.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.lost.is_some() { Err(LOST.into()) } else { Ok(()) }
    }

    fn last(&self, name: &str) -> Option<usize> {
        let is_it = |begun: &Begun| begun.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name));
        self.open.iter().rposition(is_it)
    }

    /// Applies a statement on this line, and returns the SQL for it. The error is SQLite's.
    pub(crate) fn take(&mut self, step: TxnEffect, line: u64) -> Result<String, String> {
        if let Some(Begun { name, .. }) = &self.lost {
            let is_it = |other: &String| name.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(other));
            let ends = matches!(&step, TxnEffect::Commit | TxnEffect::Rollback)
                || matches!(&step, TxnEffect::Release(name) if is_it(name));
            self.lost.take_if(|_| ends);
            return if step == TxnEffect::Rollback { Ok(String::new()) } else { Err(LOST.into()) };
        }
        let last = |name: &str| self.last(name).ok_or_else(|| format!("no such savepoint: {name}"));
        let name = match step {
            TxnEffect::Begin if !self.open.is_empty() => {
                return Err("cannot start a transaction within a transaction".into());
            }
            TxnEffect::Begin => None,
            TxnEffect::Savepoint(name) => Some(name),
            TxnEffect::Commit if self.open.is_empty() => return Ok(String::new()),
            TxnEffect::Commit => {
                self.open.clear();
                return Ok(release(0));
            }
            TxnEffect::Rollback if self.open.is_empty() => {
                return Err("ROLLBACK, but no transaction is active".into());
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
        self.open.push(Begun { name, line });
        Ok(format!("SAVEPOINT \"{OURS}{}\"", self.open.len() - 1))
    }

    /// Ends all except for the outermost `keep`, and returns the SQL that undoes them.
    pub(super) fn undo(&mut self, depth: usize) -> String {
        if self.open.len() <= depth {
            return String::new();
        }
        self.open.truncate(depth);
        roll_back(depth) + ";" + &release(depth)
    }
}

fn release(at: usize) -> String {
    format!("RELEASE \"{OURS}{at}\"")
}

fn roll_back(at: usize) -> String {
    format!("ROLLBACK TO \"{OURS}{at}\"")
}

/// Whether a text may hold statements that begin or end transactions.
pub(super) fn has_steps(sql: &str) -> bool {
    let mut begins = true;
    Words(sql.as_bytes()).any(|word| {
        let found = begins && word.is_transactions();
        begins = word == Word::Sign(b';');
        found
    })
}

/// Whether statements end each transaction that they begin, and no others. Otherwise they are only a part of
/// the client's transaction, and running them alone could commit what the client wants to undo. A text of
/// several statements has to be complete by itself.
pub(super) fn is_whole(statements: &[Statement]) -> bool {
    let fits = |nesting: &mut Nesting, sql: &str| {
        if !words(sql).next().is_some_and(Word::is_transactions) {
            return true;
        }
        let Some(step) = TxnEffect::read(sql) else { return false };
        let undoes = matches!(step, TxnEffect::Rollback | TxnEffect::RollbackTo(_));
        // Other errors are reported with their statement, and change nothing.
        nesting.take(step, 0).is_ok() || !undoes
    };
    let mut nesting = Nesting::default();
    let fit = statements.iter().all(|Statement { sql, .. }| {
        if is_single(sql) {
            return fits(&mut nesting, sql);
        }
        let (mut own, is_within) = (Nesting::default(), nesting.depth() > 0);
        let ends =
            |sql| is_within && matches!(TxnEffect::read(sql), Some(TxnEffect::Commit | TxnEffect::Rollback));
        // A text without them is not read twice.
        !has_steps(sql) || split(sql).all(|sql| !ends(sql) && fits(&mut own, sql)) && own.depth() == 0
    });
    fit && nesting.depth() == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use rusqlite::Connection;
    use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
    use std::sync::{Arc, Mutex};

    /// What SQLite makes of a statement.
    fn told(sql: &str) -> Option<TxnEffect> {
        let mut connection = Connection::open_in_memory().unwrap();
        let heard: Arc<Mutex<Option<TxnEffect>>> = Arc::default();
        let hears = heard.clone();
        let authorize = move |context: AuthContext<'_>| {
            *hears.lock().unwrap() = match context.action {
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
        heard.lock().unwrap().take()
    }

    #[test]
    fn steps_are_read_as_sqlite_reads_them() {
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
            assert_eq!(TxnEffect::read(sql), told(sql), "{sql}");
        }
    }

    #[test]
    fn requests_that_are_whole() {
        let is_whole = |sql: &[&str]| {
            let statement = |sql: &&str| Statement { sql: (*sql).to_owned(), params: Vec::new() };
            super::is_whole(&sql.iter().map(statement).collect::<Vec<_>>())
        };
        for whole in [
            &["INSERT", "SELECT"][..],
            &["BEGIN", "INSERT", "ROLLBACK"],
            &["BEGIN; INSERT; COMMIT", "INSERT"],
            &["SAVEPOINT a", "INSERT", "ROLLBACK TO a", "RELEASE a"],
            &["INSERT", "COMMIT"],
            &["BEGIN", "SAVEPOINT a; ROLLBACK TO a; RELEASE a", "COMMIT"],
            &["CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT 1; END; SELECT 1"],
        ] {
            assert!(is_whole(whole), "{whole:?}");
        }
        for part in [
            &["BEGIN", "INSERT"][..],
            &["INSERT", "ROLLBACK"],
            &["BEGIN; INSERT", "COMMIT"],
            &["BEGIN", "INSERT; COMMIT"],
            &["SAVEPOINT a", "INSERT"],
            &["ROLLBACK TO a"],
            // Not readable here.
            &["SAVEPOINT \"a\"\"b\"", "RELEASE \"a\"\"b\""],
        ] {
            assert!(!is_whole(part), "{part:?}");
        }
    }
}
