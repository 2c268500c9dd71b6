//! Handles requests for SQL: finds the database and the leader, waits for fresh data, and runs or queues the
//! request.
//!
//! Writes run on the leader. Other nodes forward the request, and repeat it as long as it certainly had no
//! effect and there is time. Reads run here: a node that doesn't lead asks the leader which entry it must
//! have applied (Raft's read index), so that results never cross the network twice.

use super::consent::{self, AwaitedRequest, Origin, RequestFate, Sent};
use super::crew::Crew;
use super::forward::{ConsentRequest, Forward, ForwardAnswer, encode_consent};
use super::fresh::{fresh, open};
use super::guard::Gone;
use super::interactive::{EndError, Timeouts, Transactions};
use super::nesting::is_whole;
use super::options::Options;
use super::params::Params;
use super::queue::Queues;
use super::reader::{ReadError, Readers, Reading, Results, Source};
use super::request::{Kind, Param, ParseError, Request, Statement, parse_json, parse_text};
use super::run::NOT_WHOLE;
use super::stats::Stats;
use super::threads::HttpThreads;
use super::words::needs_a_connection;
use super::writer::{Job, Start, WriteError, Writer, WriterSettings};
use crate::archive::ArchiveError;
use crate::archive::history::point_in_time::PointInTime;
use crate::archive::uploader::resolver::ViewResolver;
use crate::core::command::DbId;
use crate::core::consensus::replaced;
use crate::core::lock::lock;
use crate::db::database::Database;
use crate::node::Node;
use crate::node::leader;
use bytes::Bytes;
use quire_raft::{NodeId, RequestError};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::debug;

/// Unused connections to a database are closed after this time, or earlier if its files are.
const IDLE: Duration = Duration::from_secs(30);
/// Limit for the leader to answer a short question.
pub(super) const ELECTION: Duration = Duration::from_secs(5);
/// rqlite's error without a leader.
pub(super) const NO_LEADER: &str = "leader not found";
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(30);
/// The longest time after which the outcome of a transaction is known.
const GRACE: Duration = Duration::from_secs(15);

/// A request from a client.
#[derive(Clone, Debug)]
pub struct Call {
    /// The endpoint.
    pub kind: Kind,
    pub query: String,
    /// The body is plain SQL.
    pub text: bool,
    pub body: Bytes,
}

#[derive(Debug)]
pub enum Reply {
    /// Results, complete.
    Results(Bytes),
    /// Whether results are still being read.
    Stream(Bytes, Reading),
    /// No results.
    Failed {
        status: u16,
        message: String,
        /// The client may try again.
        retry: bool,
    },
    /// The leader's HTTP address.
    Redirect(String),
}

impl Reply {
    /// An invalid request.
    pub fn bad(message: impl Into<String>) -> Reply {
        Reply::Failed { status: 400, message: message.into(), retry: false }
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Reply {
        Reply::Failed { status: 503, message: message.into(), retry: true }
    }

    /// A leader's answer.
    fn of(status: u16, retry: bool, body: Bytes) -> Reply {
        match status {
            200 => Reply::Results(body),
            _ => Reply::Failed { status, message: String::from_utf8_lossy(&body).into_owned(), retry },
        }
    }

    /// The error of a writing request. It is also in the results, as some clients only look for errors there.
    fn not_done(options: &Options, message: &str) -> Reply {
        let mut json = super::run::begin(&options.output);
        super::run::write_error(&mut json, message);
        Reply::beside(json, message)
    }

    /// The error of a whole request, beside its results, in rqlite's form.
    pub(super) fn beside(mut json: super::json::Json, message: &str) -> Reply {
        super::run::end(&mut json, &Default::default(), Some(message), Instant::now(), None);
        Reply::Results(json.out.into())
    }
}

/// An answer, and the node that has sent it.
#[derive(Debug)]
pub struct Served {
    pub reply: Reply,
    /// The HTTP address of the node that gave it, if it was another.
    pub by: Option<String>,
    /// The error of a request that is committed, or may be, and so must not run again.
    pub(super) in_doubt: Option<String>,
}

impl Served {
    fn in_doubt(options: &Options, why: String) -> Served {
        Served { reply: Reply::not_done(options, &why), by: None, in_doubt: Some(why) }
    }
}

impl From<Reply> for Served {
    fn from(reply: Reply) -> Served {
        Served { reply, by: None, in_doubt: None }
    }
}

/// A request that is being served, with what each step needs.
#[derive(Clone, Copy)]
pub struct Serving<'a> {
    pub node: &'a Arc<Node>,
    pub call: &'a Call,
    pub options: &'a Options,
    pub request: &'a Arc<Request>,
    pub deadline: Instant,
}

#[derive(Clone)]
struct Entry {
    writer: Arc<Writer>,
    readers: Arc<Readers>,
    used: Instant,
}

impl Entry {
    /// Whether no request is under way.
    fn is_unused(&self) -> bool {
        Arc::strong_count(&self.readers) == 1 && self.writer.is_unused()
    }

    /// It is no longer in the table.
    fn end(self) {
        self.writer.line.end();
    }
}

pub struct Service {
    pub(super) place: WriterSettings,
    /// Connections to a database that nobody asks for are closed after so long.
    idle: Duration,
    databases: Mutex<HashMap<DbId, Entry>>,
    /// The queue of writes.
    pub queues: Queues,
    /// Transactions over several requests.
    pub transactions: Arc<Transactions>,
    /// Past states, as far as the node has an archive.
    pub pasts: ViewResolver,
    crew: Arc<Crew>,
    /// Where requests run.
    pub threads: HttpThreads,
}

impl Service {
    /// Starts the service with its threads.
    pub fn start(node: &Arc<Node>) -> std::io::Result<Arc<Service>> {
        let threads = HttpThreads::start(node.config().http_threads)?;
        let runtime = threads.first().clone();
        let _inside = runtime.enter();
        let place = WriterSettings {
            node: Arc::downgrade(node),
            foreign_keys: node.config().foreign_keys,
            stats: Arc::default(),
            sent: Arc::new(Sent::new()?),
            runtime: runtime.clone(),
        };
        let idle = node.config().keep.idle.min(IDLE);
        let service = Arc::new(Service {
            place,
            idle,
            databases: Mutex::default(),
            queues: Queues::default(),
            transactions: Arc::default(),
            pasts: ViewResolver::default(),
            crew: Arc::new(Crew::new(runtime.clone())),
            threads,
        });
        let weak = Arc::downgrade(&service);
        let pause = idle.min(Duration::from_secs(10));
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(pause).await;
                let Some(service) = weak.upgrade() else { return };
                let _ = tokio::task::spawn_blocking(move || service.tidy()).await;
            }
        });
        Ok(service)
    }

    pub fn runtime(&self) -> &Handle {
        &self.place.runtime
    }

    pub fn stats(&self) -> &Stats {
        &self.place.stats
    }

    /// Requests that wait to be written, by database.
    pub fn waiting(&self) -> Vec<(DbId, usize)> {
        lock(&self.databases).iter().map(|(id, entry)| (*id, entry.writer.line.waiting())).collect()
    }

    /// Closes unused connections. Blocks.
    fn tidy(&self) {
        let unused: Vec<_> = {
            let mut databases = lock(&self.databases);
            let old = |_: &DbId, entry: &mut Entry| entry.used.elapsed() > self.idle && entry.is_unused();
            databases.extract_if(old).map(|(_, entry)| entry).collect()
        };
        unused.into_iter().for_each(Entry::end);
        let all: Vec<_> = lock(&self.databases).values().map(|entry| entry.readers.clone()).collect();
        all.iter().for_each(|readers| readers.tidy());
    }

    /// Makes room for another database, by removing the least recently used one, if it is idle.
    fn make_room(&self, databases: &mut HashMap<DbId, Entry>, most: usize) {
        if databases.len() < most {
            return;
        }
        let unused = databases.iter().filter(|(_, entry)| entry.is_unused());
        let oldest = unused.min_by_key(|(_, entry)| entry.used).map(|(id, _)| *id);
        if let Some(entry) = oldest.and_then(|id| databases.remove(&id)) {
            // Closing connections takes long.
            self.runtime().spawn_blocking(move || entry.end());
        }
    }

    fn entry(&self, node: &Node, database: &Arc<Database>) -> Entry {
        let mut databases = lock(&self.databases);
        match databases.get_mut(&database.id) {
            Some(entry) if entry.writer.is_of(database) => {
                entry.used = Instant::now();
                return entry.clone();
            }
            // It has other files by now.
            Some(_) => {
                let old = databases.remove(&database.id);
                self.runtime().spawn_blocking(move || old.map(Entry::end));
            }
            None => {}
        }
        // Those that were dropped meanwhile.
        databases.retain(|id, _| node.registry().contains(*id));
        self.make_room(&mut databases, node.config().keep.most);
        let source = Source::Database(database.clone());
        let entry = Entry {
            used: Instant::now(),
            writer: Writer::new(database.clone(), self.place.clone()),
            readers: Readers::new(source, self.crew.clone(), self.place.foreign_keys),
        };
        databases.insert(database.id, entry.clone());
        entry
    }

    pub async fn serve(self: &Arc<Self>, node: &Arc<Node>, call: Call) -> Served {
        let options = match Options::new(&Params::parse(&call.query)) {
            Ok(options) => options,
            Err(why) => return Reply::bad(why).into(),
        };
        let is_queued = options.queue && call.kind == Kind::Execute;
        let request = match request(&call, &options) {
            Ok(request) => Arc::new(request),
            // An empty request waits for the queue.
            Err(ParseError::Empty) if is_queued && options.wait => Arc::new(Request::nothing(call.kind)),
            // An empty text has no results.
            Err(ParseError::Empty) if call.text && !is_queued => {
                let mut json = super::run::begin(&options.output);
                super::run::end(&mut json, &options.output, None, Instant::now(), None);
                return Reply::Results(json.out.into()).into();
            }
            Err(error) => return Reply::bad(error.to_string()).into(),
        };
        if !is_whole(&request.statements) {
            return Reply::not_done(&options, NOT_WHOLE).into();
        }
        let deadline = Instant::now() + options.timeout;
        let asked = Serving { node, call: &call, options: &options, request: &request, deadline };
        if let Some(moment) = options.at {
            return self.read_past(asked, moment).await.into();
        }
        if is_queued {
            return self.queues.submit(self, asked).await.into();
        }
        // A write doesn't need this node's copy, only the leader's.
        let is_writers = || call.kind == Kind::Execute && node.registry().is_unusable(&options.database);
        if is_writers() {
            return self.write(asked).await;
        }
        let database = match open(node, &options.database, deadline).await {
            Ok(database) => database,
            Err(_) if is_writers() => return self.write(asked).await,
            Err(reply) => return reply.into(),
        };
        let may_read = match call.kind {
            Kind::Execute => false,
            Kind::Query => true,
            Kind::Request => !request.statements.iter().any(|s| certainly_writes(&s.sql)),
        };
        if may_read && let Ok(reply) = self.read(asked, &database).await {
            return reply.into();
        }
        self.write(asked).await
    }

    pub async fn begin(
        &self,
        node: &Arc<Node>,
        query: &str,
        idle: Duration,
    ) -> Result<String, Result<Reply, WriteError>> {
        let options = Options::new(&Params::parse(query)).map_err(|why| Ok(Reply::bad(why)))?;
        let until = Instant::now() + options.timeout;
        let database = open(node, &options.database, until).await.map_err(Ok)?;
        self.transactions.begin(database, self.place.clone(), Timeouts { until, idle }).await.map_err(Err)
    }

    /// Runs statements within one; the outer error is for an invalid request.
    pub async fn go_on(&self, id: &str, call: &Call) -> Result<Result<Vec<u8>, EndError>, String> {
        let options = Options::new(&Params::parse(&call.query))?;
        let request = request(call, &options).map_err(|error| error.to_string())?;
        Ok(self.transactions.run(id, Arc::new(request)).await)
    }

    /// Answers a question of the leader.
    pub fn consent(&self, from: NodeId, question: &Bytes) -> Bytes {
        let answer = |question| encode_consent(&self.place.sent.consent(from, question));
        ConsentRequest::decode(question).map_or_else(Bytes::new, answer)
    }

    /// Serves a node that doesn't lead.
    pub async fn serve_node(
        self: &Arc<Self>,
        node: &Arc<Node>,
        from: NodeId,
        forward: Forward,
    ) -> ForwardAnswer {
        let Forward { kind, text, timeout, number, query, body } = forward;
        let origin = number.map(|number| Origin { node: from, number });
        let call = Call { kind, query, text, body };
        let options = match Options::new(&Params::parse(&call.query)) {
            Ok(options) => options,
            Err(why) => return Reply::bad(why).into(),
        };
        let request = match request(&call, &options) {
            Ok(request) => Arc::new(request),
            Err(error) => return Reply::bad(error.to_string()).into(),
        };
        let deadline = Instant::now() + timeout;
        let asked = Serving { node, call: &call, options: &options, request: &request, deadline };
        match self.write_here(asked, origin).await {
            // A node that sends no number can't search the log.
            ForwardAnswer::Unknown(why) if number.is_none() => {
                Reply::not_done(&options, &WriteError::Unknown(why).to_string()).into()
            }
            answer => answer,
        }
    }

    /// Runs a request at the leader, here or elsewhere.
    pub async fn write(&self, asked: Serving<'_>) -> Served {
        let Serving { node, options, request, deadline, .. } = asked;
        let mut tries = 0;
        let mut numbered = true;
        let mut why = String::from(NO_LEADER);
        loop {
            let place = consent::LogSearch {
                database: node.registry().id_of(&options.database),
                since: node.taken(),
            };
            let (mut waiting, mut by) = (None, None);
            let answer = if node.leadership().leading().is_ok() {
                let waits = waiting.insert(self.place.sent.wait(node.id()));
                let origin = Some(Origin { node: node.id(), number: waits.number });
                Some(self.write_here(asked, origin).await)
            } else {
                match leader::elsewhere(node) {
                    Some((_, peer)) if options.redirect => return Reply::Redirect(peer.http_addr).into(),
                    Some((id, peer)) => {
                        waiting = numbered.then(|| self.place.sent.wait(id));
                        by = Some(peer.http_addr);
                        let answer = self.forward(asked, id, waiting.as_ref()).await;
                        if answer.is_none() {
                            numbered = false;
                            continue;
                        }
                        answer
                    }
                    None if leader::is_given_up(node) => return Reply::unavailable(NO_LEADER).into(),
                    None => None,
                }
            };
            why = match (answer, waiting) {
                (None, _) => why,
                (Some(ForwardAnswer::Response { status, retry, body }), _) => {
                    return Served { reply: Reply::of(status, retry, body), by, in_doubt: None };
                }
                (Some(ForwardAnswer::NotLeader(reason)), _) => reason,
                (Some(ForwardAnswer::Unknown(reason)), None) => {
                    return Served::in_doubt(options, WriteError::Unknown(reason).to_string());
                }
                // The answer doesn't have the outcome, so the log decides.
                (Some(ForwardAnswer::Unknown(reason)), Some(waiting)) => {
                    let said = match consent::fate(node, place, request, waiting.end(), deadline).await {
                        RequestFate::Done(index, Some(results)) if options.output.raft_index => {
                            return Reply::Results(consent::with_index(results, index)).into();
                        }
                        RequestFate::Done(_, Some(results)) => return Reply::Results(results).into(),
                        RequestFate::Done(index, None) => Some(format!(
                            "it is committed at index {index}, but its results are lost: {reason}; don't try again"
                        )),
                        RequestFate::InPart(index) => Some(format!(
                            "it is committed up to index {index}, perhaps not all of it: {reason}; look before you try again"
                        )),
                        RequestFate::Unknown(doubt) => {
                            Some(WriteError::Unknown(format!("{reason}; {doubt}")).to_string())
                        }
                        RequestFate::NotDone => None,
                    };
                    if let Some(said) = said {
                        return Served::in_doubt(options, said);
                    }
                    debug!("a request was not done, and is tried again: {reason}");
                    reason
                }
            };
            tries += 1;
            if Instant::now() + PAUSE >= deadline || options.retries.is_some_and(|max| tries > max) {
                return Reply::unavailable(why).into();
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Has the leader run a request. `None`: it is of an older version, and doesn't know requests with a number; nothing was done.
    async fn forward(
        &self,
        asked: Serving<'_>,
        to: NodeId,
        waiting: Option<&AwaitedRequest>,
    ) -> Option<ForwardAnswer> {
        let Serving { node, call, deadline, .. } = asked;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let Call { kind, query, text, body } = call.clone();
        let number = waiting.map(|waiting| waiting.number);
        let message = Forward { kind, text, timeout, number, query, body }.message();
        let status = node.raft().watch();
        let term = status.borrow().term;
        let unknown = |why: &str| ForwardAnswer::Unknown(format!("leader (node {to}): {why}"));
        let away = |why: &str| ForwardAnswer::NotLeader(format!("leader not contactable: {why}"));
        let answer = tokio::select! {
            biased;
            answer = node.raft().request(to, message, timeout + GRACE) => answer,
            // The log shows the outcome earlier than a leader that may have lost its quorum.
            Ok(()) = replaced(status, term, to), if number.is_some() => {
                return Some(unknown("another node leads by now"));
            }
        };
        Some(match answer {
            Ok(bytes) => match ForwardAnswer::decode(&bytes) {
                Some(ForwardAnswer::NotLeader(why)) => away(&why),
                Some(ForwardAnswer::Unknown(why)) => unknown(&why),
                Some(answer) => answer,
                None => unknown("malformed answer"),
            },
            Err(RequestError::TooLarge { limit, .. }) => {
                let limit = limit >> 20;
                let why = format!("the request exceeds {limit} MiB, which is what nodes send each other");
                ForwardAnswer::Response { status: 413, retry: false, body: why.into() }
            }
            Err(RequestError::Older) => return None,
            Err(error @ RequestError::Unreachable(_)) => away(&error.to_string()),
            Err(error) => unknown(&error.to_string()),
        })
    }

    /// Runs a request on this node, which should lead.
    async fn write_here(&self, asked: Serving<'_>, origin: Option<Origin>) -> ForwardAnswer {
        let Serving { node, options, deadline, .. } = asked;
        let request = asked.request.clone();
        if let Err(refusal) = node.leadership().leading() {
            return ForwardAnswer::NotLeader(refusal.message);
        }
        let database = match open(node, &options.database, deadline).await {
            Ok(database) => database,
            Err(reply) => return reply.into(),
        };
        let (reply, answer) = oneshot::channel();
        let alone = request.statements.iter().any(|s| needs_a_connection(&s.sql));
        let gone = Gone::default();
        let _waiter = gone.waiter();
        let start = Start::default();
        let job = Job { request, alone, deadline, origin, gone, start: start.clone(), reply };
        let submitted = self.entry(node, &database).writer.submit(job);
        let written = match submitted {
            Err(error) => Err(error),
            Ok(()) => result(answer, deadline, &start).await,
        };
        // The writer can't name that cause, as it is the one that hangs.
        let stalled = || Some(format!("the disk of node {} is stalled: {}", node.id(), node.disk_stalled()?));
        let written = written.map_err(|error| match error {
            WriteError::TimedOut(why) => WriteError::TimedOut(stalled().unwrap_or(why)),
            WriteError::Unknown(why) => WriteError::Unknown(stalled().unwrap_or(why)),
            error => error,
        });
        let error = match written {
            Ok(results) => return Reply::Results(results.into()).into(),
            Err(error) => error,
        };
        let message = error.to_string();
        match error {
            WriteError::NotLeader(why) => ForwardAnswer::NotLeader(why),
            WriteError::Unknown(why) => ForwardAnswer::Unknown(why),
            WriteError::Overloaded => Reply::unavailable(message).into(),
            WriteError::TimedOut(_) => Reply::Failed { status: 408, message, retry: true }.into(),
            WriteError::Refused(_) => Reply::not_done(options, &message).into(),
        }
    }

    async fn read(&self, asked: Serving<'_>, database: &Arc<Database>) -> Result<Reply, Writes> {
        let Serving { node, options, deadline, .. } = asked;
        let readers = self.entry(node, database).readers;
        if let Err(reply) = fresh(asked, database).await {
            return Ok(reply);
        }
        if !database.is_dropped() {
            return answer(&readers, asked).await;
        }
        // Another one of its name may have been created since.
        let again = async {
            let database = open(node, &options.database, deadline).await?;
            fresh(asked, &database).await?;
            Ok(self.entry(node, &database).readers)
        };
        match Box::pin(again).await {
            Ok(readers) => answer(&readers, asked).await,
            Err(reply) => Ok(reply),
        }
    }

    async fn read_past(&self, asked: Serving<'_>, moment: PointInTime) -> Reply {
        const READ_ONLY: &str = "a past state can't be changed; to write, leave out at=";
        let Serving { node, call, options, .. } = asked;
        if call.kind == Kind::Execute {
            return Reply::bad(READ_ONLY);
        }
        let get = |moment| self.pasts.get(node, &options.database, moment, options.timeout);
        let found = async {
            let other = match options.against {
                Some(moment) => Some(get(moment).await?),
                None => None,
            };
            Ok::<_, ArchiveError>((get(moment).await?, other))
        };
        let (past, other) = match found.await {
            Ok(found) => found,
            Err(error) if error.is_absent() => {
                return Reply::Failed { status: 404, message: error.to_string(), retry: false };
            }
            Err(error) => return Reply::unavailable(format!("the archive: {error}")),
        };
        answer(&Readers::new(Source::Past(past, other), self.crew.clone(), false), asked)
            .await
            .unwrap_or_else(|Writes| Reply::bad(READ_ONLY))
    }
}

async fn answer(readers: &Arc<Readers>, asked: Serving<'_>) -> Result<Reply, Writes> {
    Ok(match readers.read(asked.request.clone(), asked.deadline).await {
        Ok(Results::Whole(all)) => Reply::Results(all),
        Ok(Results::Stream(first, rest)) => Reply::Stream(first, rest),
        Err(ReadError::Writes) => return Err(Writes),
        Err(error @ ReadError::TimedOut) => {
            Reply::Failed { status: 408, message: error.to_string(), retry: true }
        }
        Err(error @ ReadError::Bug) => {
            Reply::Failed { status: 500, message: error.to_string(), retry: false }
        }
        Err(error) => Reply::unavailable(error.to_string()),
    })
}

/// Waits for the writer's answer. A request that hasn't begun by the deadline is cancelled.
async fn result(
    mut answer: oneshot::Receiver<Result<Vec<u8>, WriteError>>,
    deadline: Instant,
    start: &Start,
) -> Result<Vec<u8>, WriteError> {
    let said = match tokio::time::timeout_at(deadline.into(), &mut answer).await {
        Err(_) if start.take() => {
            return Err(WriteError::TimedOut(start.reason()));
        }
        Err(_) => tokio::time::timeout_at((deadline + GRACE).into(), answer).await,
        said => said,
    };
    match said {
        Ok(Ok(written)) => written,
        Ok(Err(_)) => Err(WriteError::Unknown("the writer failed by a bug".into())),
        Err(_) => Err(WriteError::Unknown("no answer from the writer in time".into())),
    }
}

/// A request that came as a read writes.
struct Writes;

impl From<Reply> for ForwardAnswer {
    fn from(reply: Reply) -> ForwardAnswer {
        let (status, retry, body) = match reply {
            Reply::Results(body) => (200, false, body),
            Reply::Failed { status, message, retry } => (status, retry, message.into()),
            // Writes never have these answers.
            Reply::Stream(..) | Reply::Redirect(_) => (500, false, "a write has no such answer".into()),
        };
        ForwardAnswer::Response { status, retry, body }
    }
}

fn request(call: &Call, options: &Options) -> Result<Request, ParseError> {
    let mut statements =
        if call.text { parse_text(&call.body, options.split) } else { parse_json(&call.body) }?;
    let Options { transaction, output, db_timeout, .. } = *options;
    if !output.exact {
        statements.iter_mut().flat_map(|statement| &mut statement.params).for_each(Param::read_literal);
    }
    Ok(Request { kind: call.kind, statements, transaction, output, db_timeout })
}

/// Statements that begin with these words write; for others, SQLite has to parse them.
fn certainly_writes(sql: &str) -> bool {
    const WORDS: [&str; 7] = ["insert", "update", "delete", "replace", "create", "drop", "alter"];
    let sql = sql.trim_start();
    WORDS.iter().any(|word| sql.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word)))
}

/// A request from statements, to be sent to another node.
pub(super) fn encode(statements: &[Statement]) -> Bytes {
    let mut json = super::json::Json::new(false);
    json.begin_array();
    for statement in statements {
        json.begin_array();
        json.string(&statement.sql);
        for param in &statement.params {
            let value = rusqlite::types::ValueRef::from(&param.value);
            match &param.name {
                None => json.value(value, true),
                Some(name) => {
                    json.begin_object();
                    json.key(name);
                    json.value(value, true);
                    json.end_object();
                }
            }
        }
        json.end_array();
    }
    json.end_array();
    json.out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_survive_being_sent() {
        let body = br#"["A",["B",1,1.5,null,"x",[0,255]],["C",{"n":true}]]"#;
        let statements = parse_json(body).unwrap();
        assert_eq!(parse_json(&encode(&statements)).unwrap(), statements);
    }

    #[test]
    fn what_certainly_writes() {
        assert!(certainly_writes(" insert INTO t VALUES(1)") && certainly_writes("CREATE TABLE t(x)"));
        assert!(!certainly_writes("SELECT 1") && !certainly_writes("WITH a AS (SELECT 1) SELECT 1"));
        assert!(!certainly_writes("é") && !certainly_writes(""));
    }
}
