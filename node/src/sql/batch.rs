//! A batch of requests: run in one transaction, committed as one entry, answered when the outcome is known.
//! [`super::writer`] has the rules.

use super::autocommit::{Ran, settle, unshown};
use super::consent::{self, Origin};
use super::gates::{ConnectError, GateLog, is_current, open_writer};
use super::guard::{Gone, Guard, SqlOrigin};
use super::json::Json;
use super::nesting::{Nesting, has_steps};
use super::request::{Request, Statement};
use super::run::{self, Bounded, FOREIGN_KEY, Failure, Runner, write_error};
use super::writer::{Job, WriteError, Writer, WriterSettings};
use super::{MAX_RESULT, ffi};
use crate::core::lock::lock;
use crate::db::database::Database;
use bytes::Bytes;
use quire_vfs::gate::proto::{Outcome, Refusal, RefusalCode};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode};
use std::cell::RefCell;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tracing::{debug, error};

/// Once a transaction's results have this many bytes, no further request joins it.
const MAX_BATCH_RESULTS: usize = 64 << 20;
/// Once a transaction has run for this long, no further request joins it. A request that takes longer gets
/// its own transaction.
const LONG: Duration = Duration::from_millis(100);
/// Pause between two attempts while the cluster isn't ready.
const PAUSE: Duration = Duration::from_millis(20);

struct Member {
    job: Job,
    /// Whether it has started, so that its client can't cancel it any more.
    has_started: bool,
    began: Instant,
    json: Json,
    /// The error of the whole request.
    error: Option<String>,
    /// Statements that have ended a transaction, with their errors.
    known: Vec<(usize, String)>,
    /// Whether its results are final without a change: a request with `transaction` that has failed.
    is_done: bool,
    /// When it has run for too long to share a transaction.
    leaves: Option<Instant>,
}

impl Member {
    fn new(job: Job) -> Member {
        Member {
            job,
            has_started: false,
            began: Instant::now(),
            json: Json::default(),
            error: None,
            known: Vec::new(),
            is_done: false,
            leaves: None,
        }
    }

    /// Whether it may run; once true, always true.
    fn start(&mut self) -> bool {
        self.has_started = self.has_started || self.job.start.take();
        self.has_started
    }

    /// The deadline of its statements.
    fn limit(&self) -> Instant {
        let limit = self.job.request.db_timeout.map(|timeout| Instant::now() + timeout);
        [limit, self.leaves].into_iter().flatten().fold(self.job.deadline, Instant::min)
    }

    fn answer(mut self, index: Option<u64>) {
        let json = std::mem::take(&mut self.json);
        let results = self.document(json, index);
        let _ = self.job.reply.send(Ok(results));
    }

    /// The whole answer.
    fn document(&self, mut json: Json, index: Option<u64>) -> Vec<u8> {
        if let Some(error) = &self.error {
            // Also in the results, as some clients read only those.
            write_error(&mut json, error);
        }
        run::end(&mut json, &self.job.request.output, self.error.as_deref(), self.began, index);
        json.out
    }

    /// The node to ask before a part of it is committed; the results aren't known yet.
    fn alone(&self) -> Option<(Origin, Option<Bytes>)> {
        self.job.origin.map(|origin| (origin, None))
    }

    /// The node to ask before it is committed, and the answer without the index.
    fn asked(&self) -> Option<(Origin, Option<Bytes>)> {
        if !self.has_started {
            return None;
        }
        let fits = self.json.out.len() <= consent::MAX_RESULTS;
        Some((
            self.job.origin?,
            fits.then(|| self.document(self.json.clone(), Some(consent::INDEX_TO_COME)).into()),
        ))
    }

    /// Its node no longer waits for it.
    fn abandon(self) {
        self.fail(abandoned());
    }

    fn fail(self, error: WriteError) {
        let _ = self.job.reply.send(Err(error));
    }
}

/// SQLite ended the transaction.
struct Lost;

pub(super) enum Committed {
    /// At this index; none if nothing changed.
    Yes(Option<u64>),
    /// It isn't committed; another attempt may succeed.
    NotNow(String),
    /// It isn't committed, and another attempt would fail, too.
    Never(String),
    /// It may be committed.
    Unknown(String),
}

/// A writing connection with its guard.
pub(super) struct WriteConnection {
    pub(super) connection: Connection,
    guard: Guard,
    gate_log: GateLog,
    /// The transactions of the client's SQL.
    nesting: RefCell<Nesting>,
}

/// A writer at work.
pub(super) struct BatchRunner<'a> {
    writer: &'a Writer,
    /// Its connection, if it has one.
    pub(super) open: Option<WriteConnection>,
    /// The largest transaction when that was opened. A connection learns it only then.
    max_transaction: Option<u64>,
}

impl<'a> BatchRunner<'a> {
    /// Begins without a connection.
    pub(super) fn new(writer: &'a Writer) -> BatchRunner<'a> {
        BatchRunner { writer, open: None, max_transaction: None }
    }

    /// Runs requests until each has an answer.
    pub(super) fn run(&mut self, jobs: Vec<Job>) {
        let mut batch: Vec<Member> = jobs.into_iter().map(Member::new).collect();
        if batch.first().is_some_and(|member| member.job.alone) {
            if let Some(open) = &self.open {
                ffi::forget_last_rowid(&open.connection);
            }
            if let Some(member) = batch.pop() {
                self.alone(member);
            }
            // The request may have changed the connection's settings.
            self.open = None;
            return;
        }
        self.together(batch);
    }

    /// The connection, opened if necessary, without an open transaction.
    fn open(&mut self) -> Result<&WriteConnection, ConnectError> {
        let is_usable =
            |open: &mut WriteConnection| open.connection.is_autocommit() && is_current(&open.connection);
        let limit = self.writer.place.node.upgrade().map(|node| node.max_transaction());
        let is_outdated = std::mem::replace(&mut self.max_transaction, limit) != limit;
        self.open.take_if(|open| is_outdated || !is_usable(open));
        match self.open {
            Some(ref open) => Ok(open),
            None => Ok(self.open.insert(WriteConnection::new(&self.writer.database, &self.writer.place)?)),
        }
    }

    /// Runs requests until each has an answer: in one transaction, or in several if necessary.
    fn together(&mut self, mut batch: Vec<Member>) {
        let mut company = batch.len();
        let mut before_long = None;
        let mut lost = 0;
        'attempt: while self.begin(&mut batch) {
            let began = Instant::now();
            let Some(open) = &self.open else { return };
            let mut ran = 0;
            let mut room = MAX_BATCH_RESULTS;
            let members = before_long.take().unwrap_or(company);
            for member in batch.iter_mut().take(members) {
                ran += 1;
                member.leaves = (ran > 1).then(|| Instant::now() + LONG);
                let (known, is_done) = (member.known.len(), member.is_done);
                let ended = open.together(member);
                if member.leaves.is_some_and(|leaves| Instant::now() >= leaves) {
                    // The others are committed without it.
                    member.known.truncate(known);
                    member.is_done = is_done;
                    open.rollback();
                    before_long = Some(ran - 1);
                    continue 'attempt;
                }
                if ended.is_err() {
                    lost += 1;
                    // Each new attempt repeats all earlier requests, so after a few, each runs by itself.
                    company = if lost > 8 { 1 } else { company };
                    continue 'attempt;
                }
                room = room.saturating_sub(member.json.out.len());
                // Requests whose results would need too much memory, or that would wait for a long one, run
                // after these.
                if room == 0 || began.elapsed() >= LONG {
                    break;
                }
            }
            let asking = Asking::before(self.writer, open, batch.iter().take(ran).filter_map(Member::asked));
            let committed = open.commit();
            let without = asking.end();
            if !without.is_empty() {
                let is_meant = |m: &mut Member| m.job.origin.is_some_and(|origin| without.contains(&origin));
                batch.extract_if(.., is_meant).for_each(Member::abandon);
                continue;
            }
            let mut answer = |answer: &dyn Fn(Member)| batch.drain(..ran).for_each(answer);
            match committed {
                Committed::Yes(index) => {
                    self.writer.place.stats.committed(ran, index.is_some(), began.elapsed());
                    self.writer.line.answers(ran);
                    answer(&|member| member.answer(index));
                }
                Committed::NotNow(why) => {
                    debug!(database = self.writer.database.name, "a batch is run again: {why}");
                    std::thread::sleep(PAUSE);
                }
                Committed::Never(_) if ran > 1 => company = 1,
                Committed::Never(why) => answer(&|member| member.fail(WriteError::Refused(why.clone()))),
                Committed::Unknown(why) => {
                    answer(&|member| member.fail(WriteError::Unknown(why.clone())));
                    self.open = None;
                    self.writer.place.stats.unknown();
                }
            }
        }
    }

    /// Begins a transaction for a batch, and removes requests whose time is over. False if none are left.
    fn begin(&mut self, batch: &mut Vec<Member>) -> bool {
        let mut why = String::from("the database is busy");
        loop {
            let now = Instant::now();
            let fail = |member: Member, error: &WriteError| member.fail(error.clone());
            let late = WriteError::TimedOut(why.clone());
            batch.extract_if(.., |m| m.job.deadline <= now).for_each(|member| fail(member, &late));
            batch.retain(|member| !member.job.reply.is_closed());
            if batch.is_empty() {
                return false;
            }
            // The database has new files, so the senders have to try again.
            if let Some(why) = self.writer.database.storage.retired() {
                let again = WriteError::NotLeader(why.to_owned());
                batch.drain(..).for_each(|member| fail(member, &again));
                self.open = None;
                return false;
            }
            let opened = self.open().map(WriteConnection::begin);
            match opened {
                Ok(Ok(())) => return true,
                Ok(Err(NotBegun::Wait(reason))) if reason != why => {
                    batch.iter().for_each(|member| member.job.start.waits(&reason));
                    why = reason;
                }
                Ok(Err(NotBegun::Wait(_))) => {}
                Ok(Err(NotBegun::Error(_))) if self.writer.database.storage.retired().is_some() => {}
                Ok(Err(NotBegun::Error(error))) => {
                    batch.drain(..).for_each(|member| fail(member, &error));
                    return false;
                }
                Err(error) => why = error.to_string(),
            }
            std::thread::sleep(PAUSE / 10);
        }
    }

    /// Runs a request with its own connection.
    fn alone(&mut self, mut member: Member) {
        if !member.start() {
            return;
        }
        let request = member.job.request.clone();
        member.json = run::begin(&request.output);
        let limit = member.limit();
        let mut index = None;
        if request.transaction || request.statements.iter().any(|statement| has_steps(&statement.sql)) {
            let mut batch = vec![member];
            while self.begin(&mut batch) {
                let (Some(mut member), Some(open)) = (batch.pop(), &self.open) else { return };
                let asking = Asking::before(self.writer, open, member.alone());
                member.error = None;
                member.json = run::begin(&request.output);
                // An earlier attempt may have changed them.
                let keys = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
                let _ = open.connection.set_db_config(keys, self.writer.place.foreign_keys);
                match open.unit(&mut member, SqlOrigin::Alone) {
                    Err(Lost) if member.is_done => return member.answer(None),
                    // Without the statement that did it.
                    Err(Lost) => {
                        drop(asking);
                        batch.push(member);
                        continue;
                    }
                    Ok(()) => {}
                }
                let committed = open.commit();
                if !asking.end().is_empty() {
                    return member.abandon();
                }
                match committed {
                    Committed::Yes(index) => return member.answer(index),
                    Committed::NotNow(why) => {
                        debug!(database = self.writer.database.name, "a request is run again: {why}");
                        batch.push(member);
                        std::thread::sleep(PAUSE);
                    }
                    Committed::Never(why) => return member.fail(WriteError::Refused(why)),
                    Committed::Unknown(why) => return member.fail(WriteError::Unknown(why)),
                }
            }
            return;
        }
        for (i, statement) in request.statements.iter().enumerate() {
            if member.job.reply.is_closed() {
                return;
            }
            let mark = member.json.mark();
            match self.autocommit(&mut member, statement, limit) {
                Ok(at) => {
                    index = at.or(index);
                    let is_last = i + 1 == request.statements.len();
                    let open = self.open.as_ref().filter(|_| is_last);
                    if let Some(why) = open.and_then(|open| open.guard.switched_in_vain()) {
                        member.json.reset(mark);
                        write_error(&mut member.json, &why);
                    }
                }
                Err(error) if i == 0 => return member.fail(error),
                // The statements before it stay committed.
                Err(WriteError::TimedOut(why)) => {
                    member.error = Some(format!("timeout: {why}; only what has a result was run"));
                    break;
                }
                Err(error) => {
                    member.error = Some(error.to_string());
                    break;
                }
            }
        }
        member.answer(index);
    }

    /// Runs a statement in its own transaction, and repeats it while it certainly had no effect.
    fn autocommit(
        &mut self,
        member: &mut Member,
        statement: &Statement,
        limit: Instant,
    ) -> Result<Option<u64>, WriteError> {
        let request = member.job.request.clone();
        loop {
            let (deadline, writer) = (member.job.deadline, self.writer);
            let open = match self.open() {
                Ok(open) => open,
                Err(error) if Instant::now() >= deadline => {
                    return Err(WriteError::TimedOut(error.to_string()));
                }
                Err(_) => {
                    std::thread::sleep(PAUSE);
                    continue;
                }
            };
            let mark = member.json.mark();
            open.gate_log.take();
            let asking = Asking::before(writer, open, member.alone());
            let gone = &member.job.gone;
            let ran = open.statement(&request, statement, SqlOrigin::Alone, (limit, gone), &mut member.json);
            let is_abandoned = !asking.end().is_empty() || member.job.reply.is_closed();
            let why = match settle(ran, open.gate_log.take(), run::is_single(&statement.sql)) {
                Ran::Done(index) => return Ok(index),
                Ran::InPart(index, why) => {
                    member.json.reset(mark);
                    write_error(&mut member.json, &why);
                    return Ok(Some(index));
                }
                Ran::Failed(error) => {
                    member.json.reset(mark);
                    return Err(error);
                }
                Ran::Nothing(why) => why,
            };
            member.json.reset(mark);
            if is_abandoned {
                return Err(abandoned());
            }
            if Instant::now() >= limit {
                return Err(WriteError::TimedOut(why));
            }
            std::thread::sleep(PAUSE);
        }
    }
}

fn abandoned() -> WriteError {
    WriteError::NotLeader("the node that sent it no longer waits for it".into())
}

/// Asks the nodes whose requests are about to be committed on a connection.
struct Asking<'a> {
    open: &'a WriteConnection,
    without: Arc<Mutex<Vec<Origin>>>,
}

impl<'a> Asking<'a> {
    fn before(
        writer: &Writer,
        open: &'a WriteConnection,
        requests: impl IntoIterator<Item = (Origin, Option<Bytes>)>,
    ) -> Asking<'a> {
        let asking = Asking { open, without: Arc::default() };
        let requests: Vec<_> = requests.into_iter().collect();
        if requests.is_empty() {
            return asking;
        }
        let (without, place) = (asking.without.clone(), writer.place.clone());
        open.gate_log.ask_first(Some(Box::new(move |id| {
            let node = place.node.upgrade().ok_or("the node is stopping")?;
            let missing = consent::ask(&node, (&place.runtime, &place.sent), id, &requests);
            if missing.is_empty() {
                return Ok(());
            }
            lock(&without).extend(missing);
            Err("nobody waits for a request in it any more".into())
        })));
        asking
    }

    /// Ends the question, and returns the requests that nobody waits for.
    fn end(self) -> Vec<Origin> {
        std::mem::take(&mut *lock(&self.without))
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.open.gate_log.ask_first(None);
    }
}

pub(super) enum NotBegun {
    Wait(String),
    Error(WriteError),
}

impl WriteConnection {
    pub(super) fn new(
        database: &Arc<Database>,
        place: &WriterSettings,
    ) -> Result<WriteConnection, ConnectError> {
        let (mut connection, gate_log) = open_writer(&place.node, database)?;
        let guard = Guard::install(&mut connection, place.foreign_keys)?;
        // Writers wait at the gate by themselves, and know the reason.
        connection.busy_timeout(Duration::ZERO)?;
        Ok(WriteConnection { connection, guard, gate_log, nesting: RefCell::default() })
    }

    /// Runs a client's statement, up to the deadline and as long as somebody waits for it.
    pub(super) fn statement(
        &self,
        request: &Request,
        statement: &Statement,
        mode: SqlOrigin,
        (limit, gone): (Instant, &Gone),
        json: &mut Json,
    ) -> Result<(), Failure> {
        let answers = may_return_rows(&statement.sql) && self.own("SAVEPOINT answers").is_ok();
        self.guard.enter(mode, Some(limit));
        if mode != SqlOrigin::Shared && !self.connection.is_autocommit() {
            self.guard.fix_keys(Some(self.checks_keys()));
        }
        self.guard.runs_for(gone);
        let ran = self.runner(request).statement(statement, json, &mut Bounded(MAX_RESULT));
        self.guard.leave();
        if answers { self.answered(ran) } else { ran }
    }

    /// Ends a statement that writes and returns rows. All its changes come before its first row, and are
    /// undone if the answer couldn't be completed.
    fn answered(&self, ran: Result<(), Failure>) -> Result<(), Failure> {
        let undone = match &ran {
            Err(failure) if failure.written => self.own("ROLLBACK TO answers"),
            _ => Ok(()),
        };
        // Without a transaction around it, this commits.
        let ended = undone.and_then(|()| self.own("RELEASE answers"));
        match (ran, ended) {
            (Ok(()), Err(error)) => {
                let _ = self.own("ROLLBACK TO answers").and_then(|()| self.own("RELEASE answers"));
                Err(Failure::sqlite(&error))
            }
            (ran, _) => ran,
        }
    }

    /// Ends a transaction without its effects.
    pub(super) fn rollback(&self) {
        let _ = self.own("ROLLBACK");
    }

    fn runner<'a>(&'a self, request: &Request) -> Runner<'a> {
        Runner {
            connection: &self.connection,
            guard: &self.guard,
            nesting: &self.nesting,
            kind: request.kind,
            output: request.output,
        }
    }

    /// Runs the node's own SQL, without the cache of prepared statements: a client that sends the same text
    /// would get a statement that the authorizer has never checked.
    fn own(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare(sql)?.raw_execute().map(drop)
    }

    pub(super) fn begin(&self) -> Result<(), NotBegun> {
        self.guard.leave();
        self.gate_log.take();
        self.nesting.take();
        let Err(error) = self.own("BEGIN IMMEDIATE") else { return Ok(()) };
        let busy = error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy);
        Err(match self.gate_log.take().refusal {
            Some(Refusal { code: RefusalCode::NotLeader, message }) => {
                NotBegun::Error(WriteError::NotLeader(message))
            }
            Some(Refusal {
                code: RefusalCode::Full | RefusalCode::Invalid | RefusalCode::NotFound,
                message,
            }) => NotBegun::Error(WriteError::Refused(message)),
            Some(refusal) => NotBegun::Wait(refusal.message),
            None if busy => NotBegun::Wait("the database is busy".into()),
            None => NotBegun::Error(WriteError::Refused(error.to_string())),
        })
    }

    /// Runs a request within the batch's transaction.
    fn together(&self, member: &mut Member) -> Result<(), Lost> {
        if member.is_done || !member.start() {
            return Ok(());
        }
        member.error = None;
        member.json = run::begin(&member.job.request.output);
        ffi::forget_last_rowid(&self.connection);
        self.unit(member, SqlOrigin::Shared)
    }

    /// Runs the statements of a request: all or nothing, or each for itself.
    fn unit(&self, member: &mut Member, mode: SqlOrigin) -> Result<(), Lost> {
        let request = member.job.request.clone();
        let limit = member.limit();
        // Whether foreign keys may be violated for now: within a statement, or a transaction of the client's
        // own.
        let mut is_checked = false;
        self.nesting.take();
        if request.transaction {
            self.savepoint()?;
        }
        for (i, statement) in request.statements.iter().enumerate() {
            if let Some((_, error)) = member.known.iter().find(|(known, _)| *known == i) {
                write_error(&mut member.json, error);
                let undo = self.nesting.borrow_mut().lose();
                self.connection.execute_batch(&undo).map_err(|error| self.unusable(&error))?;
                if std::mem::take(&mut is_checked) {
                    self.release(false)?;
                }
                continue;
            }
            if !request.transaction && !is_checked && self.checks_keys() {
                self.savepoint()?;
                is_checked = true;
            }
            let mark = member.json.mark();
            let until = (limit, &member.job.gone);
            let mut ran = self.statement(&request, statement, mode, until, &mut member.json);
            if i + 1 == request.statements.len()
                && let Some(why) = self.guard.switched_in_vain().filter(|_| ran.is_ok())
            {
                member.json.reset(mark);
                write_error(&mut member.json, &why);
                ran = Err(why.into());
            }
            if self.connection.is_autocommit() {
                // Only a failure can have ended it.
                let message =
                    ran.err().map_or_else(|| "the transaction ended".into(), |failure| failure.message);
                member.is_done = request.transaction;
                member.known.push((i, message));
                return Err(Lost);
            }
            let ends = is_checked && self.nesting.borrow().depth() == 0;
            let failed = ran.is_err() || (ends && ffi::unresolved_foreign_keys(&self.connection));
            if ends {
                is_checked = false;
                if failed && ran.is_ok() {
                    member.json.reset(mark);
                    write_error(&mut member.json, FOREIGN_KEY);
                }
                self.release(failed)?;
            }
            if failed && request.transaction {
                return self.release(true);
            }
        }
        let undo = self.nesting.borrow_mut().undo(0);
        self.connection.execute_batch(&undo).map_err(|error| self.unusable(&error))?;
        if is_checked {
            self.release(false)?;
        }
        if request.transaction {
            let unresolved = ffi::unresolved_foreign_keys(&self.connection);
            if unresolved {
                member.error = Some(FOREIGN_KEY.into());
            }
            self.release(unresolved)?;
        }
        Ok(())
    }

    fn checks_keys(&self) -> bool {
        self.connection.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY).unwrap_or(true)
    }

    fn savepoint(&self) -> Result<(), Lost> {
        self.own("SAVEPOINT request").map_err(|error| self.unusable(&error))
    }

    fn release(&self, undo: bool) -> Result<(), Lost> {
        let undone = if undo { self.own("ROLLBACK TO request") } else { Ok(()) };
        undone.and_then(|()| self.own("RELEASE request")).map_err(|error| self.unusable(&error))
    }

    /// Without a savepoint, the transaction isn't reliable, whatever the reason.
    fn unusable(&self, error: &rusqlite::Error) -> Lost {
        error!("savepoint: {error}");
        let _ = self.own("ROLLBACK");
        Lost
    }

    pub(super) fn commit(&self) -> Committed {
        self.gate_log.take();
        let done = self.own("COMMIT");
        let said = self.gate_log.take();
        if !self.connection.is_autocommit() {
            let _ = self.own("ROLLBACK");
        }
        match (done, said.outcome) {
            (_, Some(Outcome::Unknown(why))) => Committed::Unknown(why),
            (Ok(()), Some(Outcome::Committed(index))) => Committed::Yes(Some(index)),
            (Ok(()), _) => Committed::Yes(None),
            (Err(error), Some(Outcome::Committed(index))) => {
                Committed::Unknown(unshown(index, &error.to_string()))
            }
            (Err(_), Some(Outcome::Refused(why))) => Committed::NotNow(why),
            (Err(error), None) => Committed::Never(error.to_string()),
        }
    }
}

/// Whether a text may hold a statement that writes and returns rows.
fn may_return_rows(sql: &str) -> bool {
    const WORD: &[u8] = b"returning";
    sql.as_bytes().windows(WORD.len()).any(|part| part.eq_ignore_ascii_case(WORD))
}
