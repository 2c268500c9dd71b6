//! Follows the changes of a database until it is dropped. Each transaction is delivered in full and exactly once,
//! whichever nodes fail.
//!
//! If a node fails, the reader resumes on the next node after the last complete transaction. So it keeps the parts of a
//! large transaction in a file until the last part has arrived. Transactions that the nodes have deleted are read from
//! the archive, if there is one.

use super::lines::{LineHead, LineSink, Lines};
use super::nodes::{FeedNodes, FollowError, check_response};
use super::position::Position;
use anyhow::{Context as _, bail};
use quire_node_client::query::escape;
use std::io::{Read, Seek as _, Write as _};
use std::time::{Duration, Instant};
use tempfile::SpooledTempFile;
use ureq::{Body, http::Response};

/// A transaction beyond this size is spilled to a temporary file.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// Timeout for the first byte of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout between two lines: a node sends its position every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(35);
/// Timeout for the first byte of a response from the archive, and for each later read.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// How often the reader polls for an epoch. A cluster has none until all of its nodes are upgraded.
const EPOCH_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// HTTP status if the node has deleted the requested transactions.
const GONE: u16 = 410;
const NEW_EPOCH: &str =
    "the cluster was recovered or restored, so the receiver may have commits that the cluster has lost";

/// Reads the live changes of one database.
pub(super) struct Live {
    pub(super) nodes: FeedNodes,
    /// The query parameters that all requests share, such as `db=NAME&tables=a,b`.
    pub(super) base_query: String,
    /// Whether a node has accepted the requested tables. After that, a migration may drop them for a while.
    pub(super) tables_validated: bool,
    /// The index of the last entry that was delivered. If `None`, the reader starts with the next transaction.
    pub(super) last: Option<u64>,
    /// The epoch of the history in which `last` was read, once it is known.
    pub(super) epoch: Option<String>,
    /// The webhook's position, if changes go to a webhook. The reader stores the first epoch that it sees there, and
    /// stops if the epoch changes: after a recovery, the stored position may be older than what the receiver
    /// has.
    pub(super) webhook: Option<Position>,
    /// Advice for the user if neither the nodes nor the archive have the changes after `last`.
    pub(super) advice: String,
}

/// Why a stream ended.
enum StreamEnd {
    /// All transactions were read.
    Done,
    /// The cluster had no epoch when the stream was opened; reconnect to see whether it has one now.
    Reopen,
    /// The node or the connection is gone.
    Lost(String),
    /// The node reported an error.
    Failed(String),
    /// The node reported an error that is not retryable.
    Refused(FollowError),
}

impl Live {
    /// Delivers all changes until the database is dropped.
    pub(super) fn follow(&mut self, take: LineSink<'_>) -> anyhow::Result<()> {
        loop {
            let before = self.last;
            let opened = self.open();
            let reopen_at = self.epoch.is_none().then(|| Instant::now() + EPOCH_POLL_INTERVAL);
            let end = match opened {
                Ok(stream) => self.read(stream, take, |nodes, head| {
                    if !head.dropped && reopen_at.is_some_and(|at| Instant::now() >= at) {
                        return Some(StreamEnd::Reopen);
                    }
                    let is_leaderless = head.is_mark() && nodes.is_leaderless();
                    let lost = || StreamEnd::Lost(format!("{} knows no leader", nodes.address()));
                    if head.dropped { Some(StreamEnd::Done) } else { is_leaderless.then(lost) }
                })?,
                Err(refused) => StreamEnd::Refused(refused),
            };
            let why = match (end, self.last) {
                (StreamEnd::Done, _) => return Ok(()),
                (StreamEnd::Reopen, _) => continue,
                (StreamEnd::Lost(why) | StreamEnd::Failed(why), _) => why,
                (StreamEnd::Refused(refused), Some(last)) if refused.status == Some(GONE) => {
                    let archived = self.read_archive(&last.to_string(), take);
                    archived.with_context(|| format!("{refused}; {}", self.advice))?;
                    refused.to_string()
                }
                (StreamEnd::Refused(refused), _) => return Err(refused.into()),
            };
            self.nodes.next_node();
            if self.last == before {
                self.nodes.wait(&why);
            }
        }
    }

    /// The index of the newest committed entry, or a slightly earlier index.
    pub(super) fn latest_index(&mut self) -> anyhow::Result<u64> {
        loop {
            let mut lines = Lines::new(self.open()?);
            match lines.next() {
                // The events of this line weren't delivered, so the position is just before it.
                Ok(Some((head, _))) if head.error.is_none() => {
                    self.tables_validated = true;
                    return Ok(head.index.saturating_sub(u64::from(!head.is_mark())));
                }
                _ => self.nodes.next_node(),
            }
            self.nodes.wait("the stream has ended");
        }
    }

    /// Delivers the archived changes since a point in time.
    pub(super) fn read_archive(&mut self, from: &str, take: LineSink<'_>) -> anyhow::Result<()> {
        let mut from = escape(from);
        loop {
            let path = format!("/db/changes?{}&from={from}&to=now&timeout=10m", self.query());
            let response = self.get(&path, ARCHIVE_TIMEOUT, ARCHIVE_TIMEOUT)?;
            let stream = response.into_body().into_reader();
            match self.read(stream, take, |_, head| head.is_mark().then_some(StreamEnd::Done))? {
                StreamEnd::Done => return Ok(()),
                StreamEnd::Reopen => {}
                StreamEnd::Lost(why) => self.nodes.wait(&why),
                StreamEnd::Failed(why) => bail!(why),
                StreamEnd::Refused(refused) => return Err(refused.into()),
            }
            from = self.last.map_or(from, |last| last.to_string());
        }
    }

    fn query(&self) -> String {
        let epoch = self.epoch.as_deref().map(|epoch| format!("&epoch={}", escape(epoch)));
        let allow_missing = if self.tables_validated { "&allow_missing" } else { "" };
        format!("{}{}{allow_missing}", self.base_query, epoch.unwrap_or_default())
    }

    fn get(
        &mut self,
        path: &str,
        response_timeout: Duration,
        idle_timeout: Duration,
    ) -> Result<Response<Body>, FollowError> {
        self.nodes
            .request(|client| check_response(client, client.stream(path, response_timeout, idle_timeout)))
    }

    fn open(&mut self) -> Result<impl Read + use<>, FollowError> {
        let from = self.last.map_or_else(String::new, |last| format!("&from={last}"));
        let path = format!("/db/changes?{}{from}", self.query());
        let response = self.get(&path, RESPONSE_TIMEOUT, IDLE_TIMEOUT)?;
        if let Some(epoch) = response.headers().get("x-quire-epoch").and_then(|epoch| epoch.to_str().ok()) {
            match (&mut self.webhook, &self.epoch) {
                (Some(position), None) => position.store_epoch(epoch)?,
                (Some(_), Some(expected)) if expected != epoch => {
                    return Err(FollowError { status: None, why: format!("{NEW_EPOCH}; {}", self.advice) });
                }
                _ => {}
            }
            self.epoch = Some(epoch.to_owned());
        }
        Ok(response.into_body().into_reader())
    }

    /// Delivers each complete transaction, until `check_end` returns a reason to end the stream.
    fn read(
        &mut self,
        stream: impl Read,
        take: LineSink<'_>,
        mut check_end: impl FnMut(&mut FeedNodes, &LineHead) -> Option<StreamEnd>,
    ) -> anyhow::Result<StreamEnd> {
        let mut lines = Lines::new(stream);
        let mut buffered = SpooledTempFile::new(MAX_BUFFERED_BYTES);
        loop {
            let (head, line) = match lines.next() {
                Ok(Some(next)) => next,
                Ok(None) => {
                    return Ok(StreamEnd::Lost(format!("{} has ended the stream", self.nodes.address())));
                }
                Err(why) => return Ok(StreamEnd::Lost(format!("{}: {why}", self.nodes.address()))),
            };
            if let Some(why) = &head.error {
                let why = format!("{}: {why}", self.nodes.address());
                return Ok(match head.status {
                    None => StreamEnd::Failed(why),
                    status => StreamEnd::Refused(FollowError { status, why }),
                });
            }
            // A node checks the tables before its first mark.
            self.tables_validated |= head.is_mark();
            // Skip what was delivered already. A mark may repeat the last index.
            if self.last.is_some_and(|last| head.index < last + u64::from(!head.is_mark())) {
                continue;
            }
            if head.more {
                buffered.write_all(line).with_context(spill_error_context)?;
                continue;
            }
            if buffered.stream_position()? > 0 {
                buffered.rewind()?;
                let mut parts =
                    Lines::new(std::mem::replace(&mut buffered, SpooledTempFile::new(MAX_BUFFERED_BYTES)));
                while let Some((head, line)) = parts.next().with_context(spill_error_context)? {
                    take(&head, line)?;
                }
            }
            take(&head, line)?;
            self.last = Some(head.index);
            self.nodes.record_progress();
            if let Some(end) = check_end(&mut self.nodes, &head) {
                return Ok(end);
            }
        }
    }
}

fn spill_error_context() -> String {
    let directory = tempfile::env::temp_dir();
    format!("can't buffer a large transaction in {}; name another directory with TMPDIR", directory.display())
}
