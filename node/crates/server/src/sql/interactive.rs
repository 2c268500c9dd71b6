//! Runs transactions over several requests. Each one has a thread and a connection. While it is open, it
//! holds the database's lease, like an app between `BEGIN IMMEDIATE` and `COMMIT`, so all other writers wait. To bound
//! that wait, a transaction is rolled back after an idle timeout, or at its deadline.

use super::batch::{BeginError, CommitResult, WriteConnection};
use super::connect::shrink_caches;
use super::guard::SqlOrigin;
use super::request::Request;
use super::run;
use super::service::LEADER_TIMEOUT;
use super::writer::{WriteError, WriterSettings};
use quire_node_engine::db::database::Database;
use quire_node_load::Cancellation;
use quire_node_util::lock::lock;
use quire_node_util::text::hex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The maximum number of open transactions, including those that are still waiting to begin.
const MAX_OPEN: usize = 64;
/// Delay between attempts to begin.
const BEGIN_RETRY_DELAY: Duration = Duration::from_millis(5);

/// A command for a transaction's thread.
#[derive(Debug)]
enum Command {
    Run(Arc<Request>, Cancellation, oneshot::Sender<Result<Vec<u8>, TransactionError>>),
    /// Commits. The thread sets the flag before it tries, so that a caller that gets no reply can tell whether the
    /// commit was attempted.
    Commit(Arc<AtomicBool>, oneshot::Sender<Result<Option<u64>, TransactionError>>),
    Rollback(oneshot::Sender<Result<Option<u64>, TransactionError>>),
}

/// Why a transaction can't continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// No open transaction on this node has this id.
    #[error(
        "there is no such transaction on this node: it has ended, timed out, or was begun on another node"
    )]
    NotFound,
    /// The transaction's request queue is full.
    #[error("the transaction is at work")]
    Busy,
    /// The transaction was rolled back, for this reason.
    #[error("{0}; nothing was changed")]
    RolledBack(String),
    /// The transaction may or may not have been committed.
    #[error("outcome unknown: {0}; check before you retry")]
    Unknown(String),
}

impl TransactionError {
    /// The `code` of the HTTP response.
    pub fn code(&self) -> &'static str {
        match self {
            TransactionError::NotFound => "not_found",
            TransactionError::Busy => "busy",
            TransactionError::RolledBack(_) => "rolled_back",
            TransactionError::Unknown(_) => super::UNKNOWN_OUTCOME_CODE,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Transactions(Mutex<HashMap<String, SyncSender<Command>>>);

/// How long a transaction may last.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The deadline of the entire transaction.
    pub until: Instant,
    /// Timeout between two requests.
    pub idle: Duration,
}

impl Transactions {
    /// Begins a transaction, and returns its id.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        database: Arc<Database>,
        settings: WriterSettings,
        timeouts: Timeouts,
    ) -> Result<String, WriteError> {
        let mut random = [0; 16];
        getrandom::fill(&mut random)
            .map_err(|error| WriteError::Refused(format!("can't generate a transaction id: {error}")))?;
        let id = hex(&random);
        let (commands, received) = sync_channel(1);
        {
            let mut all = lock(&self.0);
            if all.len() >= MAX_OPEN {
                return Err(WriteError::Overloaded(format!(
                    "{MAX_OPEN} interactive transactions are open or waiting on this node; end one, or try again"
                )));
            }
            all.insert(id.clone(), commands);
        }
        let (begun, begin_result) = oneshot::channel();
        let (transactions, name) = (self.clone(), id.clone());
        let thread = std::thread::Builder::new().name(super::THREAD.to_owned());
        let spawned = thread.spawn(move || {
            let _registration = Registration(transactions, name);
            let _in_flight = settings.node.upgrade().map(|node| node.transactions.enter(None));
            match begin(&database, &settings, timeouts.until) {
                Ok(open) => {
                    if begun.send(Ok(())).is_ok() {
                        serve(&open, &received, timeouts);
                    }
                }
                Err(error) => {
                    let _ = begun.send(Err(error));
                }
            }
        });
        if let Err(error) = spawned {
            lock(&self.0).remove(&id);
            return Err(WriteError::TimedOut(format!("can't start a thread: {error}")));
        }
        let begun = begin_result.await.unwrap_or_else(|_| Err(WriteError::TimedOut("internal error".into())));
        begun.map(|()| id)
    }

    async fn send_command<T>(
        &self,
        id: &str,
        command: impl FnOnce(oneshot::Sender<Result<T, TransactionError>>) -> Command,
    ) -> Result<T, TransactionError> {
        let commands = lock(&self.0).get(id).cloned().ok_or(TransactionError::NotFound)?;
        let (reply, response) = oneshot::channel();
        commands.try_send(command(reply)).map_err(|error| match error {
            TrySendError::Full(_) => TransactionError::Busy,
            TrySendError::Disconnected(_) => TransactionError::NotFound,
        })?;
        response.await.unwrap_or(Err(TransactionError::NotFound))
    }

    /// Runs statements in a transaction. Dropping the future interrupts them.
    pub(crate) async fn run(&self, id: &str, request: Arc<Request>) -> Result<Vec<u8>, TransactionError> {
        let cancellation = Cancellation::default();
        let _cancel = cancellation.cancel_on_drop();
        self.send_command(id, |reply| Command::Run(request, cancellation, reply)).await
    }

    /// Commits a transaction. Returns the log index, if it changed anything.
    pub(crate) async fn commit(&self, id: &str) -> Result<Option<u64>, TransactionError> {
        let is_attempted = Arc::new(AtomicBool::new(false));
        let ended = self.send_command(id, |reply| Command::Commit(is_attempted.clone(), reply)).await;
        match ended {
            // Without a reply, the outcome is unknown.
            Err(TransactionError::NotFound) if is_attempted.load(SeqCst) => {
                Err(TransactionError::Unknown("internal error during the commit".into()))
            }
            ended => ended,
        }
    }

    pub(crate) async fn rollback(&self, id: &str) -> Result<Option<u64>, TransactionError> {
        self.send_command(id, Command::Rollback).await
    }
}

/// Unregisters a transaction when its thread ends, even if the thread panics.
struct Registration(Arc<Transactions>, String);

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

fn begin(
    database: &Arc<Database>,
    settings: &WriterSettings,
    until: Instant,
) -> Result<WriteConnection, WriteError> {
    let began = Instant::now();
    let mut open = None;
    loop {
        let why = match &open {
            None => match WriteConnection::new(database, settings) {
                Ok(new) => {
                    open = Some(new);
                    continue;
                }
                Err(error) => error.to_string(),
            },
            Some(connection) => match connection.begin() {
                Ok(()) => {
                    return open
                        .ok_or_else(|| WriteError::Refused("the transaction could not be started".into()));
                }
                // A new leader may be known soon.
                Err(BeginError::Error(WriteError::NotLeader(why))) if began.elapsed() < LEADER_TIMEOUT => why,
                Err(BeginError::Error(error)) => return Err(error),
                Err(BeginError::Wait(why)) => why,
            },
        };
        if Instant::now() + BEGIN_RETRY_DELAY >= until {
            return Err(WriteError::TimedOut(why));
        }
        std::thread::sleep(BEGIN_RETRY_DELAY);
    }
}

fn serve(open: &WriteConnection, commands: &Receiver<Command>, timeouts: Timeouts) {
    loop {
        let remaining = timeouts.until.saturating_duration_since(Instant::now());
        match commands.recv_timeout(remaining.min(timeouts.idle)) {
            Ok(Command::Run(request, cancellation, reply)) => {
                let ran = run_statements(open, &request, (timeouts.until, &cancellation));
                shrink_caches(&open.connection);
                let is_rolled_back = ran.is_err();
                let _ = reply.send(ran);
                if is_rolled_back {
                    return;
                }
            }
            Ok(Command::Commit(is_attempted, reply)) => {
                is_attempted.store(true, SeqCst);
                let _ = reply.send(match open.commit() {
                    CommitResult::Committed(index) => Ok(index),
                    CommitResult::Retryable(why) | CommitResult::Rejected(why) => {
                        Err(TransactionError::RolledBack(why))
                    }
                    CommitResult::Unknown(why) => Err(TransactionError::Unknown(why)),
                });
                return;
            }
            Ok(Command::Rollback(reply)) => {
                open.rollback();
                let _ = reply.send(Ok(None));
                return;
            }
            // Roll back explicitly, although dropping the connection would also do so.
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return open.rollback(),
        }
    }
}

fn run_statements(
    open: &WriteConnection,
    request: &Request,
    (until, cancellation): (Instant, &Cancellation),
) -> Result<Vec<u8>, TransactionError> {
    let began = Instant::now();
    let limit = request.db_timeout.map_or(until, |timeout| until.min(began + timeout));
    let mut json = run::begin(&request.output);
    for statement in &request.statements {
        let ran =
            open.run_statement(request, statement, SqlOrigin::Exclusive, (limit, cancellation), &mut json);
        if open.is_aborted(&ran) {
            let why = ran.err().map_or_else(|| "a statement ended it".into(), |failure| failure.message);
            return Err(TransactionError::RolledBack(format!("the transaction was rolled back: {why}")));
        }
    }
    run::end(&mut json, &request.output, None, began, None);
    Ok(json.out)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Registers a transaction whose thread passes its first command to `thread`, and then exits.
    fn transactions(thread: impl FnOnce(Command) + Send + 'static) -> Transactions {
        let (commands, received) = sync_channel(1);
        std::thread::spawn(move || thread(received.recv().unwrap()));
        Transactions(Mutex::new(HashMap::from([("id".to_owned(), commands)])))
    }

    #[tokio::test]
    async fn a_commit_without_a_reply_is_unknown_once_it_was_tried() {
        let tried = transactions(|command| {
            let Command::Commit(is_attempted, _) = command else { panic!("{command:?}") };
            is_attempted.store(true, SeqCst);
        });
        assert!(matches!(tried.commit("id").await, Err(TransactionError::Unknown(_))));
        assert_eq!(tried.commit("id").await, Err(TransactionError::NotFound));
        assert_eq!(transactions(drop).commit("id").await, Err(TransactionError::NotFound));
        assert_eq!(transactions(drop).rollback("id").await, Err(TransactionError::NotFound));
        assert_eq!(tried.commit("other").await, Err(TransactionError::NotFound));
    }
}
