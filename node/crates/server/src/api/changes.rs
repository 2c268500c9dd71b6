//! `GET /db/changes`: the rows that each transaction has changed, between two points in time from the
//! archive, or as they happen (`live`).
//!
//! Without `to`, the response doesn't end. `last=50`, instead of `from`, begins with the last 50
//! transactions, at most 1000. `counts` returns the number of rows for each table, instead of the rows
//! ([`super::tally`]). `timeout` limits how long the client may read slower than 64 KiB/s.
//!
//! Each line is one transaction, in the shape of rqlite's change data capture:
//!
//! ```text
//! {"index":1207,"commit_timestamp":1777630830123,"events":[{"op":"UPDATE","table":"orders","old_row_id":7,"before":{…},"new_row_id":7,"after":{…}}]}
//! {"index":1300}
//! ```
//!
//! `op` is `INSERT`, `UPDATE`, `DELETE`, or `SCHEMA` with the table's SQL and columns before and after. A
//! line of more than 1 MiB is divided: all parts but the last have `"more":true`. The final line has the
//! index up to which everything was read, or the `error` that ended the response. With `last`, it also has
//! `from`, the entry after which the returned transactions begin: pass it as `to` for the previous page.

use super::common::{self, ARCHIVE_TIMEOUT, Api, ApiState};
use super::refused::Refused;
use super::sink::{self, BodySink};
use super::tally::Tally;
use super::{Params, live};
use crate::backup::row_budget::{RowBudget, RowUse};
use crate::feed::event;
use crate::feed::values::ValueFormat;
use crate::sql::json::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use quire_node_archive::history::changes::{At, ChangeFilter, Changes, ChangesError, Event};
use quire_node_archive::history::diff::Cancelled;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_load::Stop;
use serde_json::json;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tracing::warn;

/// The approximate maximum size of a line.
const MAX_LINE_BYTES: usize = 1 << 20;
/// Limit for the parameter `last`.
const MAX_LAST: usize = 1000;
/// A line that took longer than this to produce is flushed at once; faster lines are buffered.
const FLUSH_THRESHOLD: Duration = Duration::from_millis(100);

pub(super) async fn changes(State(api): ApiState, params: Params, headers: HeaderMap) -> Response {
    let values = ValueFormat { exact: params.flag("exact"), blob_array: params.flag("blob_array") };
    // Commands of 0.7.0 require this header.
    let exact = values.exact.then_some([("x-quire-exact", "true")]);
    if params.get("to").is_none() {
        return (exact, Box::pin(live::follow(api, &params, &headers, values)).await).into_response();
    }
    let begun = Box::pin(begin(api, &params, values)).await;
    begun.map(|body| ([(header::CONTENT_TYPE, "application/x-ndjson")], exact, body)).into_response()
}

async fn begin(api: Arc<Api>, params: &Params, values: ValueFormat) -> Result<Body, Refused> {
    let name = common::database_name(params)?;
    let last = params.get("last").map(|text| {
        let last = text.parse::<usize>().ok().filter(|last| *last > 0);
        last.ok_or_else(|| format!("last={text}: give a whole number, such as 50"))
    });
    let last = last.transpose()?;
    let time_range = match last {
        Some(_) if params.get("from").is_some() => return Err("give either from or last".into()),
        Some(_) => (PointInTime::Newest, common::point_in_time(params, "to")?),
        None => common::time_range(params)?,
    };
    if let PointInTime::Entry(from) = time_range.0 {
        super::position::check_epoch(&api.node, from, params.get("epoch")).await?;
    }
    let output = OutputOptions {
        counts: params.flag("counts"),
        reports_start: last.is_some(),
        values,
        allows_missing: params.flag("allow_missing"),
    };
    let filter = common::change_filter(params);
    let grace = params.duration("timeout")?.unwrap_or(sink::DEFAULT_GRACE).min(sink::MAX_GRACE);
    let permit = api.compare_permit()?;
    let limit = last.map(|last| last.min(MAX_LAST));
    let changes = api.sql.views.changes(&api.node, &name, time_range, limit, ARCHIVE_TIMEOUT).await?;
    let (sink, body) = sink::sink(grace);
    spawn_blocking(move || {
        if let Err(why) = send(&changes, &filter, output, &api, sink) {
            warn!(database = name, "the response with changes was cut off: {why}");
        }
        drop(permit);
    });
    Ok(body)
}

#[derive(Clone, Copy)]
struct OutputOptions {
    /// Whether to send row counts instead of the rows.
    counts: bool,
    /// Whether the last line reports the entry after which the changes begin.
    reports_start: bool,
    values: ValueFormat,
    /// Whether to accept a requested table that didn't exist, instead of failing.
    allows_missing: bool,
}

fn send(
    changes: &Changes,
    filter: &ChangeFilter,
    output: OutputOptions,
    api: &Api,
    sink: BodySink,
) -> io::Result<()> {
    let (stop, is_gone) = (Stop::after(sink::MAX_DURATION), sink.disconnect_check());
    let check_cancelled = || match stop.reason() {
        Some(why) => Err(Cancelled::new(why)),
        None if is_gone() => Err(Cancelled::new("the client is gone")),
        None => Ok(()),
    };
    let tally = output.counts.then(Tally::default);
    let mut lines = Lines { sink, open: None, tally, values: output.values, last_write: Instant::now() };
    let budget =
        RowBudget::new(if output.counts { RowUse::Compare } else { RowUse::Render }, check_cancelled);
    let read = changes.read(filter, &api.staging, &budget, &mut |at, event| lines.add_event(at, &event));
    let read = match read {
        Err(ChangesError::NoTable(_)) if output.allows_missing => Ok(()),
        read => read,
    };
    lines.close(None)?;
    let (through, after) = (changes.through, changes.after());
    let last = match read {
        Ok(()) if output.reports_start => format!("{{\"index\":{through},\"from\":{after}}}"),
        Ok(()) => format!("{{\"index\":{through}}}"),
        Err(why) => json!({ "error": why.to_string() }).to_string(),
    };
    lines.write(last.into())?;
    lines.sink.end()
}

struct Lines {
    sink: BodySink,
    /// The line that is being written.
    open: Option<(At, Json)>,
    /// The counts of a transaction, if requested.
    tally: Option<Tally>,
    values: ValueFormat,
    /// When the last line was written.
    last_write: Instant,
}

impl Lines {
    fn write(&mut self, mut line: Vec<u8>) -> io::Result<()> {
        line.push(b'\n');
        let elapsed = self.last_write.elapsed();
        self.sink.began += elapsed;
        self.sink.write_all(&line)?;
        if elapsed > FLUSH_THRESHOLD {
            self.sink.send_buffered()?;
        }
        self.last_write = Instant::now();
        Ok(())
    }

    /// Ends the current line. See [`event::end_line`] for `mark`.
    fn close(&mut self, mark: Option<&str>) -> io::Result<()> {
        if let Some(line) = self.tally.as_mut().and_then(Tally::end) {
            self.write(line)?;
        }
        let Some((_, mut line)) = self.open.take() else { return Ok(()) };
        event::end_line(&mut line, mark);
        self.write(self.values.render(&line.out)?.into_owned())
    }

    fn add_event(&mut self, at: At, event: &Event<'_>) -> io::Result<()> {
        if let Some(tally) = &mut self.tally {
            let before = tally.add_event(at, event);
            return before.map_or(Ok(()), |line| self.write(line));
        }
        if let Some((line_at, line)) = &self.open
            && (*line_at != at || line.out.len() >= MAX_LINE_BYTES)
        {
            let mark = (*line_at == at).then_some("more");
            self.close(mark)?;
        }
        let (_, line) = self.open.get_or_insert_with(|| (at, event::begin_line(at.index, at.time)));
        match event {
            Event::Dropped => return self.close(Some("dropped")),
            Event::Schema(pair) => event::schema(line, pair),
            Event::Row(pair, change) => event::row(line, pair, change),
        }
        Ok(())
    }
}
