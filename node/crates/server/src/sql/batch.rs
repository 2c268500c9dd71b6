//! A batch of requests: run in one transaction, committed as one entry, and responded to once the outcome is
//! known. [`super::writer`] has the rules.

use super::autocommit::{AutocommitResult, classify, committed_but_not_visible};
use super::connect::{ConnectError, GateLog, is_reusable, open_writer};
use super::consent::{self, Origin};
use super::extension_tables;
use super::guard::{Guard, SqlOrigin};
use super::json::Json;
use super::nesting::{Nesting, has_transaction_control};
use super::request::{Request, Statement};
use super::results::{LocalResults, RequestFailure};
use super::run::{self, BoundedSink, FOREIGN_KEY_ERROR, Failure, StatementRunner, write_error};
use super::writer::{Job, WriteError, Writer, WriterSettings};
use super::{MAX_RESULT_BYTES, ffi};
use quire_node_engine::db::database::Database;
use quire_node_engine::db::memory::budget::{self, Exhausted};
use quire_node_load::Cancellation;
use quire_node_util::lock::lock;
use quire_vfs::gate::proto::{Outcome, Refusal, RefusalCode};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode};
use std::cell::RefCell;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tracing::{debug, error};

/// Once a transaction's results have this many bytes, no further request joins it.
const MAX_BATCH_RESULT_BYTES: usize = 64 << 20;
/// Once a transaction has run for this long, no further request joins it. A request that takes longer gets
/// its own transaction.
const MAX_SHARED_RUNTIME: Duration = Duration::from_millis(100);
/// Delay between attempts while the cluster isn't ready.
const RETRY_DELAY: Duration = Duration::from_millis(20);

struct BatchItem {
    job: Job,
    /// Whether the writer has claimed the request, so that the client can no longer withdraw it.
    has_started: bool,
    began: Instant,
    json: Json,
    /// The error of the request as a whole.
    error: Option<RequestFailure>,
    /// Statements that aborted a transaction, by index, with their errors. Retries skip them.
    aborted_statements: Vec<(usize, String)>,
    /// Set if a request with the `transaction` option has aborted the batch's transaction. Its results are
    /// then final, and retries of the batch skip it.
    is_rolled_back: bool,
    /// If the request is still running at this time, it is moved to a transaction of its own.
    sharing_deadline: Option<Instant>,
}

impl BatchItem {
    fn new(job: Job) -> BatchItem {
        BatchItem {
            job,
            has_started: false,
            began: Instant::now(),
            json: Json::default(),
            error: None,
            aborted_statements: Vec::new(),
            is_rolled_back: false,
            sharing_deadline: None,
        }
    }

    /// Claims the request for the writer. Returns false if the client has already cancelled it.
    fn start(&mut self) -> bool {
        self.has_started = self.has_started || self.job.start.claim();
        self.has_started
    }

    /// The deadline for the request's statements.
    fn deadline(&self) -> Instant {
        let deadline = self.job.request.db_timeout.map(|timeout| Instant::now() + timeout);
        [deadline, self.sharing_deadline].into_iter().flatten().fold(self.job.deadline, Instant::min)
    }

    fn respond(mut self, index: Option<u64>) {
        let json = std::mem::take(&mut self.json);
        let results = self.results(json, index);
        let _ = self.job.reply.send(Ok(results));
    }

    fn results(&self, json: Json, index: Option<u64>) -> LocalResults {
        let (output, error) = (self.job.request.output, self.error.clone());
        LocalResults { json, output, began: self.began, error, index }
    }

    /// This request's item in a consent request that is built before the request runs, and so has no results.
    fn consent_without_results(&self) -> Option<(Origin, Option<LocalResults>)> {
        self.job.origin.map(|origin| (origin, None))
    }

    /// This request's item in a consent request. It includes the results if they are small enough to send.
    fn consent_with_results(&self) -> Option<(Origin, Option<LocalResults>)> {
        if !self.has_started {
            return None;
        }
        let fits = self.json.out.len() <= consent::MAX_INLINE_RESULT_BYTES;
        Some((self.job.origin?, fits.then(|| self.results(self.json.clone(), None))))
    }

    /// Fails a request that its originating node no longer waits for.
    fn abandon(self) {
        self.fail(abandoned_error());
    }

    fn fail(self, error: WriteError) {
        let _ = self.job.reply.send(Err(error));
    }
}

/// SQLite rolled back the entire transaction.
struct TransactionAborted;

pub(super) enum CommitResult {
    /// The log index of the commit, or `None` if the transaction changed nothing.
    Committed(Option<u64>),
    /// The transaction did not commit; another attempt may succeed.
    Retryable(String),
    /// The transaction did not commit, and another attempt would fail, too.
    Rejected(String),
    /// The transaction may have committed.
    Unknown(String),
}

/// A write connection with its guard.
pub(super) struct WriteConnection {
    pub(super) connection: Connection,
    /// The database's name.
    name: String,
    guard: Guard,
    gate_log: GateLog,
    /// The transactions and savepoints that the client's SQL has opened.
    nesting: RefCell<Nesting>,
}

/// The state of a writer's thread.
pub(super) struct BatchRunner<'a> {
    writer: &'a Writer,
    /// The write connection, if one is open.
    pub(super) open: Option<WriteConnection>,
    /// The transaction size limit that applied when the connection was opened. A connection never rereads it.
    max_transaction: Option<u64>,
    /// Why the last commit was refused, until its requests begin again.
    refusal: Option<String>,
}

impl<'a> BatchRunner<'a> {
    /// Creates a runner, which opens its connection on first use.
    pub(super) fn new(writer: &'a Writer) -> BatchRunner<'a> {
        BatchRunner { writer, open: None, max_transaction: None, refusal: None }
    }

    /// Runs requests until each has a response.
    pub(super) fn run(&mut self, jobs: Vec<Job>) {
        let mut batch: Vec<BatchItem> = jobs.into_iter().map(BatchItem::new).collect();
        if batch.first().is_some_and(|item| item.job.exclusive) {
            if let Some(open) = &self.open {
                ffi::reset_last_rowid(&open.connection);
            }
            if let Some(item) = batch.pop() {
                self.run_exclusive(item);
            }
            // The request may have changed the connection's settings.
            self.open = None;
            return;
        }
        self.run_shared(batch);
    }

    /// Returns the write connection, and opens a new one if necessary. The connection has no open transaction.
    fn ensure_connection(&mut self) -> Result<&WriteConnection, ConnectError> {
        let is_usable =
            |open: &mut WriteConnection| open.connection.is_autocommit() && is_reusable(&open.connection);
        let limit = self.writer.settings.node.upgrade().map(|node| node.max_transaction());
        let is_outdated = std::mem::replace(&mut self.max_transaction, limit) != limit;
        self.open.take_if(|open| is_outdated || !is_usable(open));
        match self.open {
            Some(ref open) => Ok(open),
            None => {
                let open = WriteConnection::new(&self.writer.database, &self.writer.settings)?;
                // A node that has forwarded a request consents to one proposal only.
                open.gate_log.disable_resumption();
                Ok(self.open.insert(open))
            }
        }
    }

    /// Runs requests until each has a response: in one transaction, or in several if necessary.
    fn run_shared(&mut self, mut batch: Vec<BatchItem>) {
        let mut max_size = batch.len();
        let mut count_before_slow = None;
        let mut aborts = 0;
        'attempt: while self.begin(&mut batch) {
            let began = Instant::now();
            let Some(open) = &self.open else { return };
            let mut ran = 0;
            let mut remaining_bytes = MAX_BATCH_RESULT_BYTES;
            let count = count_before_slow.take().unwrap_or(max_size);
            for item in batch.iter_mut().take(count) {
                ran += 1;
                item.sharing_deadline = (ran > 1).then(|| Instant::now() + MAX_SHARED_RUNTIME);
                let (aborted_count, is_rolled_back) = (item.aborted_statements.len(), item.is_rolled_back);
                let ended = open.run_request(item);
                let lacks_memory = budget::take_contention();
                if item.sharing_deadline.is_some_and(|sharing_deadline| Instant::now() >= sharing_deadline) {
                    // This request is slow: commit the earlier requests without it.
                    item.aborted_statements.truncate(aborted_count);
                    item.is_rolled_back = is_rolled_back;
                    open.rollback();
                    count_before_slow = Some(ran - 1);
                    continue 'attempt;
                }
                if lacks_memory {
                    // Refuse the entire request, so that it can be sent again.
                    open.rollback();
                    batch.remove(ran - 1).fail(WriteError::Overloaded(Exhausted.to_string()));
                    continue 'attempt;
                }
                if ended.is_err() {
                    aborts += 1;
                    // Each retry repeats all earlier requests, so after a few aborts each request runs
                    // separately.
                    max_size = if aborts > 8 { 1 } else { max_size };
                    continue 'attempt;
                }
                remaining_bytes = remaining_bytes.saturating_sub(item.json.out.len());
                // The remaining requests go into the next transaction, to bound memory and latency.
                if remaining_bytes == 0 || began.elapsed() >= MAX_SHARED_RUNTIME {
                    break;
                }
            }
            let hook = ConsentHook::install(
                self.writer,
                open,
                batch.iter().take(ran).filter_map(BatchItem::consent_with_results),
            );
            open.gate_log
                .set_requests(batch.iter().take(ran).map(|item| usize::from(item.job.requests)).sum());
            let committed = open.commit();
            open.gate_log.set_requests(1);
            let abandoned = hook.finish();
            if !abandoned.is_empty() {
                let is_abandoned =
                    |item: &mut BatchItem| item.job.origin.is_some_and(|origin| abandoned.contains(&origin));
                batch.extract_if(.., is_abandoned).for_each(BatchItem::abandon);
                continue;
            }
            let mut finish = |respond: &dyn Fn(BatchItem)| batch.drain(..ran).for_each(respond);
            match committed {
                CommitResult::Committed(index) => {
                    self.writer.settings.stats.record_commit(ran, index.is_some(), began.elapsed());
                    self.writer.queue.record_responses(ran);
                    finish(&|item| item.respond(index));
                }
                CommitResult::Retryable(why) => {
                    debug!(database = self.writer.database.name, "retrying a batch: {why}");
                    self.refusal = Some(why);
                    std::thread::sleep(RETRY_DELAY);
                }
                CommitResult::Rejected(_) if ran > 1 => max_size = 1,
                CommitResult::Rejected(why) => finish(&|item| item.fail(WriteError::Refused(why.clone()))),
                CommitResult::Unknown(why) => {
                    finish(&|item| item.fail(WriteError::Unknown(why.clone())));
                    self.open = None;
                    self.writer.settings.stats.record_unknown();
                }
            }
        }
    }

    /// Begins a transaction for a batch, and removes requests that have timed out. Returns false if no
    /// requests are left.
    fn begin(&mut self, batch: &mut Vec<BatchItem>) -> bool {
        let mut why = self.refusal.take().unwrap_or_else(|| "the database is busy".into());
        loop {
            let now = Instant::now();
            let fail = |item: BatchItem, error: &WriteError| item.fail(error.clone());
            let timed_out = WriteError::TimedOut(why.clone());
            batch.extract_if(.., |item| item.job.deadline <= now).for_each(|item| fail(item, &timed_out));
            batch.retain(|item| !item.job.reply.is_closed());
            if batch.is_empty() {
                return false;
            }
            // The database's files were replaced, so the senders have to retry.
            if let Some(why) = self.writer.database.storage.retired() {
                let not_leader = WriteError::NotLeader(why.to_owned());
                batch.drain(..).for_each(|item| fail(item, &not_leader));
                self.open = None;
                return false;
            }
            let opened = self.ensure_connection().map(WriteConnection::begin);
            match opened {
                Ok(Ok(())) => return true,
                Ok(Err(BeginError::Wait(reason))) if reason != why => {
                    batch.iter().for_each(|item| item.job.start.set_wait_reason(&reason));
                    why = reason;
                }
                Ok(Err(BeginError::Wait(_))) => {}
                Ok(Err(BeginError::Error(_))) if self.writer.database.storage.retired().is_some() => {}
                Ok(Err(BeginError::Error(error))) => {
                    batch.drain(..).for_each(|item| fail(item, &error));
                    return false;
                }
                Err(error) => why = error.to_string(),
            }
            std::thread::sleep(RETRY_DELAY / 10);
        }
    }

    /// Runs a request with its own connection.
    fn run_exclusive(&mut self, mut item: BatchItem) {
        if !item.start() {
            return;
        }
        let request = item.job.request.clone();
        item.json = run::begin(&request.output);
        let deadline = item.deadline();
        let mut index = None;
        if request.transaction
            || request.statements.iter().any(|statement| has_transaction_control(&statement.sql))
        {
            let mut batch = vec![item];
            while self.begin(&mut batch) {
                let (Some(mut item), Some(open)) = (batch.pop(), &self.open) else { return };
                let hook = ConsentHook::install(self.writer, open, item.consent_without_results());
                item.error = None;
                item.json = run::begin(&request.output);
                // An earlier attempt may have changed this setting.
                let foreign_keys_option = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
                let foreign_keys = self.writer.settings.foreign_keys;
                if let Err(error) = open.connection.set_db_config(foreign_keys_option, foreign_keys) {
                    return item.fail(WriteError::Refused(format!("can't configure foreign keys: {error}")));
                }
                budget::take_contention();
                let ran = open.run_statements(&mut item, SqlOrigin::Exclusive);
                if budget::take_contention() {
                    open.rollback();
                    return item.fail(WriteError::Overloaded(Exhausted.to_string()));
                }
                match ran {
                    Err(TransactionAborted) if item.is_rolled_back => return item.respond(None),
                    // Retry without the statement that caused the rollback.
                    Err(TransactionAborted) => {
                        drop(hook);
                        batch.push(item);
                        continue;
                    }
                    Ok(()) => {}
                }
                let committed = open.commit();
                if !hook.finish().is_empty() {
                    return item.abandon();
                }
                match committed {
                    CommitResult::Committed(index) => return item.respond(index),
                    CommitResult::Retryable(why) => {
                        debug!(database = self.writer.database.name, "retrying a request: {why}");
                        batch.push(item);
                        std::thread::sleep(RETRY_DELAY);
                    }
                    CommitResult::Rejected(why) => return item.fail(WriteError::Refused(why)),
                    CommitResult::Unknown(why) => return item.fail(WriteError::Unknown(why)),
                }
            }
            return;
        }
        for (i, statement) in request.statements.iter().enumerate() {
            if item.job.reply.is_closed() {
                return;
            }
            let mark = item.json.mark();
            match self.run_autocommit(&mut item, statement, deadline) {
                Ok(at) => {
                    index = at.or(index);
                    let is_last = i + 1 == request.statements.len();
                    let open = self.open.as_ref().filter(|_| is_last);
                    if let Some(why) = open.and_then(|open| open.guard.ineffective_pragma()) {
                        item.json.reset(mark);
                        write_error(&mut item.json, &why);
                    }
                }
                Err(error) if i == 0 => return item.fail(error),
                // The earlier statements of the request stay committed.
                Err(WriteError::TimedOut(why)) => {
                    let message = format!("timeout: {why}; only the statements with a result were run");
                    item.error = Some(RequestFailure::Error(message));
                    break;
                }
                Err(error) => {
                    item.error = Some(match error {
                        WriteError::Unknown(_) => RequestFailure::Unknown(error.to_string()),
                        _ => RequestFailure::Error(error.to_string()),
                    });
                    break;
                }
            }
        }
        item.respond(index);
    }

    /// Runs a statement in its own transaction, and retries it as long as it certainly had no effect.
    fn run_autocommit(
        &mut self,
        item: &mut BatchItem,
        statement: &Statement,
        deadline: Instant,
    ) -> Result<Option<u64>, WriteError> {
        let request = item.job.request.clone();
        loop {
            let (request_deadline, writer) = (item.job.deadline, self.writer);
            let open = match self.ensure_connection() {
                Ok(open) => open,
                // The database's files were replaced, so the sender has to retry.
                Err(error) if writer.database.storage.retired().is_some() => {
                    return Err(WriteError::NotLeader(error.to_string()));
                }
                Err(error) if Instant::now() >= request_deadline => {
                    return Err(WriteError::TimedOut(error.to_string()));
                }
                Err(_) => {
                    std::thread::sleep(RETRY_DELAY);
                    continue;
                }
            };
            let mark = item.json.mark();
            open.gate_log.take();
            let hook = ConsentHook::install(writer, open, item.consent_without_results());
            let cancellation = &item.job.cancellation;
            budget::take_contention();
            let ran = open.run_statement(
                &request,
                statement,
                SqlOrigin::Exclusive,
                (deadline, cancellation),
                &mut item.json,
            );
            let is_abandoned = !hook.finish().is_empty() || item.job.reply.is_closed();
            let lacks_memory = ran.is_err() && budget::take_contention();
            let why = match classify(ran, open.gate_log.take(), run::is_single_statement(&statement.sql)) {
                AutocommitResult::Done(None) if lacks_memory => Exhausted.to_string(),
                AutocommitResult::Done(index) => return Ok(index),
                AutocommitResult::Partial(index, why) => {
                    item.json.reset(mark);
                    write_error(&mut item.json, &why);
                    return Ok(Some(index));
                }
                AutocommitResult::Failed(error) => {
                    item.json.reset(mark);
                    return Err(error);
                }
                AutocommitResult::NoEffect(why) => why,
            };
            item.json.reset(mark);
            if is_abandoned {
                return Err(abandoned_error());
            }
            if Instant::now() >= deadline {
                return Err(WriteError::TimedOut(why));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

fn abandoned_error() -> WriteError {
    WriteError::NotLeader("the node that sent the request no longer waits for it".into())
}

/// While installed, requests consent from the originating nodes before each commit on a connection.
struct ConsentHook<'a> {
    open: &'a WriteConnection,
    abandoned: Arc<Mutex<Vec<Origin>>>,
}

impl<'a> ConsentHook<'a> {
    fn install(
        writer: &Writer,
        open: &'a WriteConnection,
        requests: impl IntoIterator<Item = (Origin, Option<LocalResults>)>,
    ) -> ConsentHook<'a> {
        let hook = ConsentHook { open, abandoned: Arc::default() };
        let requests: Vec<_> = requests.into_iter().collect();
        if requests.is_empty() {
            return hook;
        }
        let (abandoned, settings) = (hook.abandoned.clone(), writer.settings.clone());
        open.gate_log.set_before_proposal(Some(Box::new(move |id| {
            let node = settings.node.upgrade().ok_or("the node is stopping")?;
            let missing =
                consent::request_consent(&node, (&settings.runtime, &settings.pending), id, &requests);
            if missing.is_empty() {
                return Ok(());
            }
            lock(&abandoned).extend(missing);
            Err("a request in the transaction was abandoned by the node that sent it".into())
        })));
        hook
    }

    /// Removes the hook, and returns the requests that their originating nodes have abandoned.
    fn finish(self) -> Vec<Origin> {
        std::mem::take(&mut *lock(&self.abandoned))
    }
}

impl Drop for ConsentHook<'_> {
    fn drop(&mut self) {
        self.open.gate_log.set_before_proposal(None);
    }
}

pub(super) enum BeginError {
    Wait(String),
    Error(WriteError),
}

impl WriteConnection {
    pub(super) fn new(
        database: &Arc<Database>,
        settings: &WriterSettings,
    ) -> Result<WriteConnection, ConnectError> {
        let (mut connection, gate_log) = open_writer(&settings.node, database)?;
        let guard = Guard::install(&mut connection, settings.foreign_keys)?;
        // No busy timeout: the caller does the retrying, so that it can report why the gate refused.
        connection.busy_timeout(Duration::ZERO)?;
        Ok(WriteConnection {
            connection,
            name: database.name.clone(),
            guard,
            gate_log,
            nesting: RefCell::default(),
        })
    }

    /// Runs a client's statement until it completes, times out or is cancelled.
    pub(super) fn run_statement(
        &self,
        request: &Request,
        statement: &Statement,
        mode: SqlOrigin,
        (deadline, cancellation): (Instant, &Cancellation),
        json: &mut Json,
    ) -> Result<(), Failure> {
        let is_outermost = self.connection.is_autocommit();
        if is_outermost && let Err(error) = self.guard.protect(&self.name, &self.connection) {
            write_error(json, &error.to_string());
            return Err(Failure::sqlite(&error));
        }
        if let Err(error) = self.create_extension_tables(&statement.sql) {
            write_error(json, &error.to_string());
            return Err(Failure::sqlite(&error));
        }
        let has_savepoint =
            may_return_rows(&statement.sql) && self.execute_internal("SAVEPOINT results").is_ok();
        self.guard.enter(mode, Some(deadline));
        if mode != SqlOrigin::Shared && !self.connection.is_autocommit() {
            self.guard.pin_foreign_keys(Some(self.enforces_foreign_keys()));
        }
        self.guard.watch_cancellation(cancellation);
        let mark = json.mark();
        let ran = self.runner(request).run_statement(statement, json, &mut BoundedSink(MAX_RESULT_BYTES));
        self.guard.leave();
        // Releasing the savepoint would commit, which looks like the statement's own commit.
        let keeps_nothing = |failure: &Failure| {
            failure.is_reported || !failure.may_keep_rows() && run::is_single_statement(&statement.sql)
        };
        if has_savepoint && is_outermost && ran.as_ref().is_err_and(keeps_nothing) {
            self.rollback();
            return ran;
        }
        if !has_savepoint {
            return ran;
        }
        let has_succeeded = ran.is_ok();
        // The results already say that the statement has succeeded.
        self.finish_returning(ran, is_outermost).inspect_err(|failure| {
            if has_succeeded {
                json.reset(mark);
                write_error(json, &failure.message);
            }
        })
    }

    /// Creates the tables that the extensions in this SQL need, in the open transaction if there is one.
    fn create_extension_tables(&self, sql: &str) -> rusqlite::Result<()> {
        let missing = extension_tables::missing(&self.connection, sql.as_bytes())?;
        if missing.is_empty() || self.guard.is_protected() {
            return Ok(());
        }
        let create = || missing.iter().try_for_each(|extension| extension.initialize(&self.connection));
        if !self.connection.is_autocommit() {
            return create();
        }
        // An extension wouldn't report that it has failed only because the database is busy.
        self.execute_internal("BEGIN IMMEDIATE")?;
        create().and_then(|()| self.execute_internal("COMMIT")).inspect_err(|_| self.rollback())?;
        // This commit says nothing about the outcome of the client's statement.
        self.gate_log.take();
        Ok(())
    }

    /// Finishes a statement with `RETURNING`. SQLite makes all the changes before it returns the first row,
    /// so this function rolls them back if writing the rows failed.
    fn finish_returning(&self, ran: Result<(), Failure>, is_outermost: bool) -> Result<(), Failure> {
        let undone = match &ran {
            Err(failure) if failure.is_reported => self.execute_internal("ROLLBACK TO results"),
            _ => Ok(()),
        };
        // Outside a transaction, releasing the savepoint commits.
        let ended = undone.and_then(|()| self.execute_internal("RELEASE results"));
        match (ran, ended) {
            (Ok(()), Err(error)) if is_outermost => {
                if !self.connection.is_autocommit() {
                    self.rollback();
                }
                Err(Failure::sqlite(&error))
            }
            (Ok(()), Err(error)) => {
                let undone = self
                    .execute_internal("ROLLBACK TO results")
                    .and_then(|()| self.execute_internal("RELEASE results"));
                Err(Failure::sqlite(&error).after_rollback(undone))
            }
            (ran, ended) => ran.map_err(|failure| failure.after_rollback(ended)),
        }
    }

    /// Whether the transaction has ended with a statement that had this result, or must not continue. Closing the
    /// connection rolls it back.
    pub(super) fn is_aborted(&self, ran: &Result<(), Failure>) -> bool {
        self.connection.is_autocommit() || ran.as_ref().is_err_and(|failure| failure.aborts_transaction)
    }

    /// Rolls back the open transaction, if any.
    pub(super) fn rollback(&self) {
        let _ = self.gate_log.roll_back(|| self.execute_internal("ROLLBACK"));
    }

    fn runner<'a>(&'a self, request: &Request) -> StatementRunner<'a> {
        StatementRunner {
            connection: &self.connection,
            guard: &self.guard,
            nesting: &self.nesting,
            kind: request.kind,
            output: request.output,
        }
    }

    /// Runs the node's own SQL, without the cache of prepared statements: a client that sends the same text
    /// would get a statement that the authorizer has never checked.
    fn execute_internal(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare(sql)?.raw_execute().map(drop)
    }

    pub(super) fn begin(&self) -> Result<(), BeginError> {
        self.guard.leave();
        self.gate_log.take();
        self.nesting.take();
        let protect = |()| self.guard.protect(&self.name, &self.connection).inspect_err(|_| self.rollback());
        let Err(error) = self.execute_internal("BEGIN IMMEDIATE").and_then(protect) else { return Ok(()) };
        let busy = error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy);
        Err(match self.gate_log.take().refusal {
            Some(Refusal { code: RefusalCode::NotLeader, message, .. }) => {
                BeginError::Error(WriteError::NotLeader(message))
            }
            Some(Refusal {
                code: RefusalCode::Full | RefusalCode::Invalid | RefusalCode::NotFound,
                message,
                ..
            }) => BeginError::Error(WriteError::Refused(message)),
            Some(refusal) => BeginError::Wait(refusal.message),
            None if busy => BeginError::Wait("the database is busy".into()),
            None => BeginError::Error(WriteError::Refused(error.to_string())),
        })
    }

    /// Runs a request within the batch's transaction.
    fn run_request(&self, item: &mut BatchItem) -> Result<(), TransactionAborted> {
        if item.is_rolled_back || !item.start() {
            return Ok(());
        }
        budget::take_contention();
        item.error = None;
        item.json = run::begin(&item.job.request.output);
        ffi::reset_last_rowid(&self.connection);
        self.run_statements(item, SqlOrigin::Shared)
    }

    /// Runs the statements of a request: atomically, or independently of each other.
    fn run_statements(&self, item: &mut BatchItem, mode: SqlOrigin) -> Result<(), TransactionAborted> {
        let request = item.job.request.clone();
        let deadline = item.deadline();
        // Whether a savepoint is open for the deferred foreign key check, which runs at the end of the
        // statement or of the client's own transaction.
        let mut has_check_savepoint = false;
        self.nesting.take();
        if request.transaction {
            self.open_savepoint()?;
        }
        for (i, statement) in request.statements.iter().enumerate() {
            if let Some((_, error)) = item.aborted_statements.iter().find(|(index, _)| *index == i) {
                write_error(&mut item.json, error);
                let undo = self.nesting.borrow_mut().abort();
                self.connection.execute_batch(&undo).map_err(|error| self.abort(&error))?;
                if std::mem::take(&mut has_check_savepoint) {
                    self.release_savepoint(false)?;
                }
                continue;
            }
            if !request.transaction && !has_check_savepoint && self.enforces_foreign_keys() {
                self.open_savepoint()?;
                has_check_savepoint = true;
            }
            let mark = item.json.mark();
            let until = (deadline, &item.job.cancellation);
            let mut ran = self.run_statement(&request, statement, mode, until, &mut item.json);
            if i + 1 == request.statements.len()
                && let Some(why) = self.guard.ineffective_pragma().filter(|_| ran.is_ok())
            {
                item.json.reset(mark);
                write_error(&mut item.json, &why);
                ran = Err(why.into());
            }
            if self.is_aborted(&ran) {
                // Only a failed statement can have ended the transaction.
                let message =
                    ran.err().map_or_else(|| "the transaction ended".into(), |failure| failure.message);
                item.is_rolled_back = request.transaction;
                item.aborted_statements.push((i, message));
                return Err(TransactionAborted);
            }
            let ends_check = has_check_savepoint && self.nesting.borrow().depth() == 0;
            let failed = ran.is_err() || (ends_check && ffi::has_foreign_key_violations(&self.connection));
            if ends_check {
                has_check_savepoint = false;
                if failed && ran.is_ok() {
                    item.json.reset(mark);
                    write_error(&mut item.json, FOREIGN_KEY_ERROR);
                }
                self.release_savepoint(failed)?;
            }
            if failed && request.transaction {
                return self.release_savepoint(true);
            }
        }
        let undo = self.nesting.borrow_mut().undo(0);
        self.connection.execute_batch(&undo).map_err(|error| self.abort(&error))?;
        if has_check_savepoint {
            self.release_savepoint(false)?;
        }
        if request.transaction {
            let unresolved = ffi::has_foreign_key_violations(&self.connection);
            if unresolved {
                item.error = Some(RequestFailure::Error(FOREIGN_KEY_ERROR.into()));
            }
            self.release_savepoint(unresolved)?;
        }
        Ok(())
    }

    fn enforces_foreign_keys(&self) -> bool {
        self.connection.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY).unwrap_or(true)
    }

    fn open_savepoint(&self) -> Result<(), TransactionAborted> {
        self.execute_internal("SAVEPOINT request").map_err(|error| self.abort(&error))
    }

    fn release_savepoint(&self, undo: bool) -> Result<(), TransactionAborted> {
        let undone = if undo { self.execute_internal("ROLLBACK TO request") } else { Ok(()) };
        undone.and_then(|()| self.execute_internal("RELEASE request")).map_err(|error| self.abort(&error))
    }

    /// Rolls back after a savepoint operation has failed, as the transaction's state is unknown.
    fn abort(&self, error: &rusqlite::Error) -> TransactionAborted {
        error!("a savepoint operation failed, so the transaction is rolled back: {error}");
        self.rollback();
        TransactionAborted
    }

    pub(super) fn commit(&self) -> CommitResult {
        self.gate_log.take();
        let done = self.execute_internal("COMMIT");
        let responses = self.gate_log.take();
        if !self.connection.is_autocommit() {
            self.rollback();
        }
        match (done, responses.outcome) {
            (_, Some(Outcome::Unknown(why))) => CommitResult::Unknown(why),
            (Ok(()), Some(Outcome::Committed(index))) => CommitResult::Committed(Some(index)),
            (Ok(()), _) => CommitResult::Committed(None),
            (Err(error), Some(Outcome::Committed(index))) => {
                CommitResult::Unknown(committed_but_not_visible(index, &error.to_string()))
            }
            (Err(_), Some(Outcome::Refused(why))) => CommitResult::Retryable(why),
            (Err(error), None) => CommitResult::Rejected(error.to_string()),
        }
    }
}

/// Whether a text may hold a statement that writes and returns rows.
fn may_return_rows(sql: &str) -> bool {
    const WORD: &[u8] = b"returning";
    sql.as_bytes().windows(WORD.len()).any(|part| part.eq_ignore_ascii_case(WORD))
}
