//! `GET /db/changes` without `to`: the rows that transactions change, as it happens. The node needs a feed of
//! the database (`--changes`).
//!
//! `from=INDEX` is the last entry that the reader has, 0 if it has none; without it, the answer begins with what changes from now on.
//! The header `x-quire-epoch` names the history; a reader gives it back as `epoch` ([`super::position`]).
//!
//! The lines are those of [`super::changes`]. A line with `index` alone says that there is nothing more up to
//! that entry. It comes when a reader has caught up after changes of other tables, and every ten seconds.
//! With `Accept: text/event-stream` each is an event, whose `id` browsers send back as `Last-Event-ID`.
//! Removed changes come from a member that still has them, or from the archive (`older`). If neither has
//! them, the answer is 410 with the entry after which all changes are stored: `{"oldest":900,"error":"…"}`.
//!
//! A line with `error` and `status` ends a stream that no node can continue: 400 for a table that doesn't exist, 410
//! for a transaction that only the archive can give as requested ([`crate::feed::select`]).
//!
//! Readers don't delay the node, as each reads files. The connection of one that takes nothing for 30 s is
//! closed.

use super::Params;
use super::common::{self, Api};
use super::missing;
use super::older::{ArchivedChanges, Older};
use super::position;
use super::refused::Refused;
use crate::cluster::catalog;
use crate::core::command::DbId;
use crate::feed::event;
use crate::feed::keep::{Feeds, Over};
use crate::feed::segment::FeedRecord;
use crate::feed::select::{FeedFilter, SelectError};
use crate::feed::tail::{Tail, TailItem};
use crate::feed::values::ValueFormat;
use crate::node::leader;
use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use serde_json::json;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};

/// A reader that takes nothing for this long is disconnected.
const STALLED: Duration = Duration::from_secs(30);
/// The longest pause between two lines.
const MARK: Duration = Duration::from_secs(10);
/// The shortest pause between two lines about entries without matching changes.
const SOON: Duration = Duration::from_secs(1);
/// How long lines wait until this node's own readers see their changes.
const VISIBLE: Duration = Duration::from_secs(5);
/// Approximate bytes that are sent at once, and of a line.
const PIECE: usize = 256 << 10;
const LINE: usize = 1 << 20;

pub(super) async fn follow(
    api: Arc<Api>,
    params: &Params,
    headers: &HeaderMap,
    values: ValueFormat,
) -> Response {
    let accepts = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let form = if accepts.contains("text/event-stream") { Form::Events } else { Form::Lines };
    let (name, feeds, id, mut tail) = match begin(&api, params, headers).await {
        Ok(begun) => begun,
        Err(refused) => return refused.into_response(),
    };
    let epoch = match position::epoch(&api.node) {
        Ok(epoch) => epoch.map(|id| [("x-quire-epoch", id)]),
        Err(refused) => return refused.into_response(),
    };
    let filter = FeedFilter { tables: common::tables(params), values };
    let missing = match missing_tables(&api, (&name, &feeds), &filter.tables, params, headers).await {
        Ok(missing) => missing,
        Err(refused) => return refused.into_response(),
    };
    let (from, mut older) = (tail.index(), None);
    if let Some(oldest) = tail.gone() {
        // Earlier entries can only be of another database with that name.
        let found = match from < id.0 {
            true => Err(String::new()),
            false => Older::find(&api, (&name, id), (from, oldest)).await,
        };
        match found {
            Ok(found) => {
                older = Some(found);
                tail.skip_to(oldest);
            }
            Err(why) => {
                let gone = gone(oldest) + &why;
                return (StatusCode::GONE, Json(json!({ "oldest": oldest, "error": gone }))).into_response();
            }
        }
    }
    let (pieces, mut ready) = mpsc::channel(1);
    let lines = Lines {
        form,
        filter,
        missing,
        has_failed: false,
        open: None,
        out: Vec::new(),
        sent: from,
        left_out: false,
        is_amid: false,
    };
    let follower = Follower { api, feeds, name, id, older, tail, lines, pieces, last: 0, spoke: None };
    tokio::spawn(follower.run());
    let body = futures_util::stream::poll_fn(move |context| ready.poll_recv(context));
    let kind = match form {
        Form::Lines => "application/x-ndjson",
        Form::Events => "text/event-stream",
    };
    let headers = [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-store")];
    (headers, epoch, Body::from_stream(body)).into_response()
}

fn gone(oldest: u64) -> String {
    format!("changes are kept after entry {oldest}: read all rows, and go on from there")
}

/// The requested tables that don't exist now. They are an error, unless the reader's past changes mention them.
async fn missing_tables(
    api: &Api,
    (name, feeds): (&str, &Feeds),
    tables: &[String],
    params: &Params,
    headers: &HeaderMap,
) -> Result<Vec<String>, Refused> {
    // A browser may reconnect during a migration, between the drop of a table and the rename of its successor.
    if params.flag("allow_missing") || headers.contains_key("last-event-id") {
        return Ok(Vec::new());
    }
    let missing = missing::tables(api, name, tables).await?;
    let Some(table) = missing.first() else { return Ok(missing) };
    if params.get("from").is_none() {
        return Err(missing::message(name, table).into());
    }
    // The feed must have the drop of such a table before the reader reaches its end.
    let (now, mut position) = (api.node.taken(), feeds.position());
    if !timeout(VISIBLE, position.wait_for(|at| *at >= now)).await.is_ok_and(|read| read.is_ok()) {
        return Err(Refused::unavailable(format!("the feed has yet to read entry {now}")));
    }
    Ok(missing)
}

async fn begin(
    api: &Api,
    params: &Params,
    headers: &HeaderMap,
) -> Result<(String, Arc<Feeds>, DbId, Tail), Refused> {
    let name = common::database_name(params)?;
    let node = api.node.clone();
    let has_feed = node.context().fed.get().is_some_and(|fed| fed.has(&name));
    let feeds = api.feeds.clone();
    if !has_feed {
        return Err(Refused(
            StatusCode::CONFLICT,
            format!(
                "this node keeps no feed of {name}: start it with --changes {name}, or use `quire config set changes`; or add to=now for the changes up to now, from \
                 the archive"
            ),
        ));
    }
    if params.get("key").is_some() {
        return Err("key: needs to=now, as it is looked for in the archive".into());
    }
    let index = |text: &str| {
        text.parse::<u64>().map_err(|_| "from: give the index of a log entry; other moments need to=now")
    };
    let from = params.get("from").map(index).transpose()?;
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok()).and_then(|id| id.parse().ok());
    if let Some(from) = from.max(last) {
        position::check(&node, from, params.get("epoch")).await?;
    }
    let now = node.taken();
    let missing = || format!("there is no database {name}");
    let id = catalog::find(&node, &name).await?.ok_or_else(missing)?;
    // A database has no changes before the entry that has created it.
    let from = match from.max(last) {
        None => now.max(id.0),
        Some(0) => id.0,
        Some(from) => from,
    };
    let tail = Tail::open(&node, &feeds, id, from).await;
    let tail = tail.map_err(|why| Refused::unavailable(format!("{name}: {why}")))?.ok_or_else(missing)?;
    Ok((name, feeds, id, tail))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Lines,
    Events,
}

/// Formats stored changes as lines.
struct Lines {
    form: Form,
    filter: FeedFilter,
    /// Requested tables that don't exist, and that no record has mentioned so far.
    missing: Vec<String>,
    /// The last line was an error, and nothing may follow.
    has_failed: bool,
    /// The current line.
    open: Option<Vec<u8>>,
    out: Vec<u8>,
    /// The last entry that the reader knows of.
    sent: u64,
    /// Whether there were other changes since.
    left_out: bool,
    /// Whether the current transaction has more parts.
    is_amid: bool,
}

impl Lines {
    fn take(&mut self, record: &FeedRecord) -> io::Result<()> {
        self.missing.retain(|name| {
            !name.eq_ignore_ascii_case(&record.table) && !name.eq_ignore_ascii_case(&record.other)
        });
        let events = match self.filter.events(record) {
            Ok(events) => events,
            Err(SelectError::Corrupt(error)) => return Err(error),
            Err(why) => {
                let why = format!("{why}: read that entry from the archive (to=now), or read all rows again");
                return self.fail(StatusCode::GONE, &why);
            }
        };
        if !events.is_empty() {
            match &mut self.open {
                Some(line) if line.len() + events.len() <= LINE => line.push(b','),
                open => {
                    if let Some(line) = open.take() {
                        self.close(line, None)?;
                    }
                    self.open = Some(event::begin_line(record.index, record.time).out);
                }
            }
            self.open.get_or_insert_default().extend_from_slice(&events);
        }
        self.is_amid = record.more;
        if record.more {
            return Ok(());
        }
        match self.open.take() {
            Some(line) => {
                self.close(line, Some(record.index))?;
                (self.sent, self.left_out) = (record.index, false);
            }
            None => self.left_out = true,
        }
        Ok(())
    }

    /// Ends a line: the last one of the transaction in this entry, or one before it.
    fn close(&mut self, mut line: Vec<u8>, index: Option<u64>) -> io::Result<()> {
        line.extend_from_slice(if index.is_some() { b"]}" } else { b"],\"more\":true}" });
        self.send(&line, index)
    }

    /// Ends the lines with an error that a retry would get again.
    fn fail(&mut self, status: StatusCode, why: &str) -> io::Result<()> {
        self.send(json!({ "error": why, "status": status.as_u16() }).to_string().as_bytes(), None)?;
        self.has_failed = true;
        Ok(())
    }

    fn send(&mut self, line: &[u8], index: Option<u64>) -> io::Result<()> {
        if self.has_failed {
            return Ok(());
        }
        if self.form == Form::Lines {
            self.out.extend_from_slice(line);
            self.out.push(b'\n');
            return Ok(());
        }
        if let Some(index) = index {
            writeln!(self.out, "id: {index}")?;
        }
        self.out.extend_from_slice(b"data: ");
        self.out.extend_from_slice(line);
        self.out.extend_from_slice(b"\n\n");
        Ok(())
    }

    /// Notes that there are no more changes up to this entry.
    fn mark(&mut self, index: u64) -> io::Result<()> {
        self.sent = self.sent.max(index);
        self.left_out = false;
        self.send(format!("{{\"index\":{}}}", self.sent).as_bytes(), Some(self.sent))
    }

    /// Ends the lines, as the feed has ended for this reader.
    fn end(&mut self, over: Over) -> io::Result<()> {
        let (line, index) = match over {
            Over::Dropped(index) => (json!({ "index": index, "events": [], "dropped": true }), Some(index)),
            Over::Gap => (json!({ "error": "the feed has a gap here: ask again" }), None),
        };
        self.send(line.to_string().as_bytes(), index)
    }
}

struct Follower {
    api: Arc<Api>,
    feeds: Arc<Feeds>,
    name: String,
    id: DbId,
    /// Changes before those of `tail`.
    older: Option<Older>,
    tail: Tail,
    lines: Lines,
    pieces: mpsc::Sender<io::Result<Bytes>>,
    /// The last transaction that was read.
    last: u64,
    /// When something was last sent.
    spoke: Option<Instant>,
}

impl Follower {
    /// Reads and sends changes, for as long as the client reads.
    async fn run(mut self) {
        let pieces = self.pieces.clone();
        let failed = loop {
            match self.round().await {
                Ok(Some(next)) => self = next,
                Ok(None) => return,
                Err(error) => break error,
            }
        };
        // A client that doesn't read gets no error.
        let _ = pieces.try_send(Err(failed));
    }

    async fn read_archive(mut self, older: ArchivedChanges) -> io::Result<Follower> {
        let reading = spawn_blocking(move || {
            let Follower { lines, pieces, .. } = &mut self;
            let runtime = Handle::current();
            let gone = || io::Error::new(io::ErrorKind::BrokenPipe, "the client is gone, or doesn't read");
            let send = |out: &mut Vec<u8>| {
                let piece = std::mem::take(out).into();
                let sent = runtime.block_on(timeout(STALLED, pieces.send(Ok(piece))));
                if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(gone()) }
            };
            let may_go_on = || if pieces.is_closed() { Err("the client is gone".to_owned()) } else { Ok(()) };
            older.read(lines.filter.tables.clone(), &may_go_on, &mut |record| {
                lines.take(record)?;
                if lines.out.len() >= PIECE { send(&mut lines.out) } else { Ok(()) }
            })?;
            if !lines.out.is_empty() {
                send(&mut lines.out)?;
            }
            self.spoke = Some(Instant::now());
            Ok(self)
        });
        reading.await.map_err(io::Error::other)?
    }

    /// Called when the next changes were just removed: gets them from others. The error says why that is
    /// impossible.
    async fn fall_back(&mut self, oldest: u64) -> Result<(), String> {
        if self.lines.is_amid {
            return Err("; the last transaction is not whole".into());
        }
        let range = (self.tail.index(), oldest);
        self.older = Some(Older::find(&self.api, (&self.name, self.id), range).await?);
        self.tail.skip_to(oldest);
        Ok(())
    }

    /// Sends the present changes, and waits for more. `None`: there will be no more.
    async fn round(mut self) -> io::Result<Option<Follower>> {
        match self.older.take() {
            Some(Older::Member(mut member)) => {
                if let Some(records) = member.next().await? {
                    records.iter().try_for_each(|record| self.lines.take(record))?;
                    if !self.lines.is_amid {
                        self.mark_if_due(member.index())?;
                    }
                    self.older = Some(Older::Member(member));
                }
                return Ok(self.send().await?.then_some(self));
            }
            Some(Older::Archive(older)) => return self.read_archive(older).await.map(Some),
            None => {}
        }
        // Read first, so that the changes are complete up to there.
        let position = *self.feeds.position().borrow();
        let reading = spawn_blocking(move || {
            let mut follower = self;
            let step = follower.read();
            (follower, step)
        });
        let (mut follower, step) = reading.await.map_err(io::Error::other)?;
        let step = step?;
        let (is_last, is_idle) = match &step {
            TailItem::Record(_) => (false, false),
            // A line without changes would say that all is well.
            TailItem::Wait if leader::is_given_up(&follower.api.node) => {
                let line =
                    json!({ "error": "this node has no leader, and may lack changes: ask another one" });
                follower.lines.send(line.to_string().as_bytes(), None)?;
                (true, false)
            }
            TailItem::Wait => {
                if let Some(table) = follower.lines.missing.pop() {
                    follower
                        .lines
                        .fail(StatusCode::BAD_REQUEST, &missing::message(&follower.name, &table))?;
                }
                follower.mark_if_due(position)?;
                (false, true)
            }
            TailItem::Over(over) => {
                follower.lines.end(*over)?;
                (true, false)
            }
            TailItem::Gone(oldest) => match follower.fall_back(*oldest).await {
                Ok(()) => (false, false),
                Err(why) => {
                    let line = json!({ "oldest": oldest, "error": gone(*oldest) + &why });
                    follower.lines.send(line.to_string().as_bytes(), None)?;
                    (true, false)
                }
            },
        };
        if !follower.send().await? || is_last {
            return Ok(None);
        }
        if is_idle {
            let next = follower.spoke.unwrap_or_else(Instant::now) + follower.pause();
            let Follower { tail, pieces, .. } = &mut follower;
            tokio::select! {
                () = tail.news() => {}
                () = sleep_until(next) => {}
                () = pieces.closed() => return Ok(None),
            }
        }
        Ok(Some(follower))
    }

    /// Time until the next line is due.
    fn pause(&self) -> Duration {
        if self.lines.left_out { SOON } else { MARK }
    }

    /// Writes a line without changes up to an entry, if the last line was long ago.
    fn mark_if_due(&mut self, index: u64) -> io::Result<()> {
        if self.lines.out.is_empty() && self.spoke.is_none_or(|at| at.elapsed() >= self.pause()) {
            self.lines.mark(index)?;
        }
        Ok(())
    }

    /// Formats changes up to the size of a piece. Returns why it has ended.
    fn read(&mut self) -> io::Result<TailItem> {
        loop {
            let step = self.tail.step()?;
            let TailItem::Record(record) = &step else { return Ok(step) };
            self.lines.take(record)?;
            self.last = record.index;
            if self.lines.out.len() >= PIECE || self.lines.has_failed {
                return Ok(step);
            }
        }
    }

    /// Sends the lines. False: they were the last ones, or the client is gone or doesn't read.
    async fn send(&mut self) -> io::Result<bool> {
        if self.lines.out.is_empty() {
            return Ok(true);
        }
        if let Some(database) = self.api.node.registry().get(self.id) {
            let mut progress = database.progress();
            drop(database);
            let _ = timeout(VISIBLE, progress.wait_for(|at| *at >= self.last)).await;
        }
        let piece = std::mem::take(&mut self.lines.out).into();
        let is_taken = matches!(timeout(STALLED, self.pieces.send(Ok(piece))).await, Ok(Ok(())));
        self.spoke = Some(Instant::now());
        Ok(is_taken && !self.lines.has_failed)
    }
}
