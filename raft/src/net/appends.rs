//! One stream of appends to a member.
//!
//! A single task drives the stream: it writes requests as openraft produces them, bounded by bytes in flight, and reads
//! the responses in order. The stream ends if neither a response arrives nor bytes are accepted or delivered within
//! the stall timeout.
//!
//! Under a steady stream of commits, only work that a commit waits for is done at once. The rest is batched:
//!
//! - A *spare* member, which isn't needed for a majority ([`Majority`]), gets an append every [`BATCH_INTERVAL`], and
//!   syncs its log once for all entries in it. If a needed member stops responding, one commit is delayed until the
//!   spare member's next batch.
//! - Every member learns of commits every [`BATCH_INTERVAL`], and applies them together. openraft sends a request
//!   without entries for each commit; most such requests are merged with the next append.
//!
//! If a client on the member waits for a commit ([`EagerMode`]), the member gets each entry at once, and this module
//! sends it a *commit notice*, an append without entries, as soon as the leader has counted a majority.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::ready;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::BoxFuture;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, StreamAppendError, StreamAppendResult,
};
use tokio::sync::Semaphore;

use super::client::{Error, network, stopped, unreachable};
use super::codec::{self, MAX_CALL_BYTES};
use super::delivery::Delivery;
use super::eager::EagerMode;
use super::frame::{self, FrameReader};
use super::link::Link;
use super::pack::Packer;
use crate::NodeId;
use crate::majority::Majority;
use crate::read::AnnouncedCommit;
use crate::types::{C, LogId, Vote, log_id};

/// The interval between appends to a spare member, and between commit updates to any member.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How long a commit notice waits to be merged with the next append.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(3);
/// How long a redundant commit notice, which has no new information, waits to be merged with the next append.
const REDUNDANT_NOTICE_DELAY: Duration = Duration::from_millis(20);
/// The interval between checks whether the connection delivers bytes.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(500);

/// The member that a stream replicates to.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) link: Arc<Link>,
    pub(crate) eager: Arc<EagerMode>,
    pub(crate) majority: Arc<Majority>,
    /// The member's [`Majority::rollbacks`] before the stream was opened.
    pub(crate) rollbacks: u64,
}

/// The sending half of the stream.
pub(crate) struct RequestSink {
    pub(crate) send: quinn::SendStream,
    pub(crate) packer: Packer,
    pub(crate) announced: Arc<AnnouncedCommit>,
    /// The maximum number of bytes in flight.
    pub(crate) window: usize,
}

/// Sends `input`, and returns the responses. After `stall_timeout` without progress, the stream ends with the error
/// `stalled`.
pub(crate) fn exchange<S>(
    member: Member,
    input: S,
    sink: RequestSink,
    responses: FrameReader,
    delivery: Delivery,
    (stall_timeout, stalled): (Duration, Error),
) -> impl Stream<Item = Result<AppendResult<C>, Error>>
where
    S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
{
    let in_flight = Arc::new(Window::new(sink.window));
    let requests = Box::pin(write_requests(input, sink, member.clone(), in_flight.clone()));
    let appends = AppendStream {
        member,
        responses,
        delivery,
        next_check: Instant::now(),
        in_flight,
        requests: Some(requests),
        stall_timeout,
        next: None,
        ended: false,
    };
    stream::unfold((appends, stalled), |(mut appends, stalled)| async move {
        let item = appends.next(&stalled).await?;
        Some((item.map(|result| result.map_err(AppendError::from)), (appends, stalled)))
    })
}

/// Flow control: the requests that await a response.
struct Window {
    window: Semaphore,
    max: usize,
    state: Mutex<InFlight>,
}

struct InFlight {
    /// Unanswered requests, oldest first.
    requests: VecDeque<PendingRequest>,
    /// When bytes were last written or delivered, or a response read.
    progress: Instant,
}

/// A request that awaits its response.
struct PendingRequest {
    /// The request's share of the window, in bytes.
    size: u32,
    /// Where the request came from.
    origin: Origin,
}

/// Who issued a request, which determines the responses that openraft expects.
enum Origin {
    /// openraft sent this request.
    Core,
    /// openraft sent a commit notice and then this request, and both were merged into one. openraft still expects a
    /// response to the notice, which confirms this log id.
    MergedNotice(Option<LogId>),
    /// This module sent a commit notice, and openraft expects no response.
    OwnNotice,
}

impl Window {
    fn new(window: usize) -> Self {
        let state = Mutex::new(InFlight { requests: VecDeque::new(), progress: Instant::now() });
        Window { window: Semaphore::new(window), max: window, state }
    }

    fn state(&self) -> MutexGuard<'_, InFlight> {
        self.state.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Removes the oldest request, and frees its share of the window.
    fn pop_oldest(&self) -> Option<PendingRequest> {
        let mut s = self.state();
        s.progress = Instant::now();
        let request = s.requests.pop_front()?;
        self.window.add_permits(request.size as usize);
        Some(request)
    }
}

/// The vote, last entry and commit position that were last sent to the member.
struct SentState {
    vote: Vote,
    /// The last entry that was sent.
    last: Option<LogId>,
    /// The commit position that the member has been sent.
    committed: Option<LogId>,
    /// When that position was sent.
    notified_at: Instant,
}

impl SentState {
    fn after(before: Option<&SentState>, req: &AppendEntriesRequest<C>) -> SentState {
        let last = req.entries.last().map(|entry| entry.log_id).or(req.prev_log_id);
        let committed = before.and_then(|sent| sent.committed).max(req.leader_commit);
        let notified_at = before
            .filter(|sent| sent.committed == committed)
            .map_or_else(Instant::now, |sent| sent.notified_at);
        SentState { vote: req.vote, last, committed, notified_at }
    }

    /// Removes the new commit position from an append if the member was notified within the batch interval. Returns the
    /// withheld position.
    fn withhold(&self, req: &mut AppendEntriesRequest<C>, now: Instant) -> Option<LogId> {
        let is_early = !req.entries.is_empty()
            && req.leader_commit > self.committed
            && now < self.notified_at + BATCH_INTERVAL;
        is_early.then(|| std::mem::replace(&mut req.leader_commit, self.committed)).flatten()
    }

    /// A commit notice for entries up to `upto`, if those entries were sent and their commit has not been announced to
    /// the member yet.
    fn notice(&self, upto: LogId) -> Option<AppendEntriesRequest<C>> {
        let upto = Some(upto);
        (upto > self.committed && upto <= self.last).then(|| AppendEntriesRequest {
            vote: self.vote,
            prev_log_id: self.last,
            entries: Vec::new(),
            leader_commit: upto,
        })
    }

    /// Whether a request without entries tells the member nothing new.
    fn is_redundant(&self, req: &AppendEntriesRequest<C>) -> bool {
        self.committed.is_some() && req.leader_commit <= self.committed && req.prev_log_id == self.last
    }
}

/// Writes requests until there are no more.
async fn write_requests<S>(
    input: S,
    sink: RequestSink,
    Member { id, eager, majority, .. }: Member,
    in_flight: Arc<Window>,
) -> Result<(), Error>
where
    S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
{
    let RequestSink { mut send, mut packer, announced, .. } = sink;
    let (plug, mut input) = (majority.log().plug(), input.fuse());
    let mut input = stream::poll_fn(|cx| {
        ready!(plug.poll_unplugged(cx));
        input.poll_next_unpin(cx)
    });
    let mut committed = eager.subscribe();
    let mut sent = None::<SentState>;
    let mut withheld = None;
    loop {
        // The next append carries a withheld commit position. If no append follows by this deadline, send a commit
        // notice instead.
        let overdue = async {
            let (sent, upto) = sent.as_ref().zip(withheld)?;
            tokio::time::sleep_until((sent.notified_at + BATCH_INTERVAL + COMMIT_NOTICE_DELAY).into()).await;
            sent.notice(upto)
        };
        let (mut req, mut origin) = tokio::select! {
            biased;
            req = input.next() => match req {
                Some(req) => (req, Origin::Core),
                None => break,
            },
            Some(notice) = overdue => (notice, Origin::OwnNotice),
            Ok(()) = committed.changed() => {
                let upto = committed.borrow_and_update().map(log_id);
                match sent.as_ref().zip(upto).and_then(|(sent, upto)| sent.notice(upto)) {
                    Some(notice) => (notice, Origin::OwnNotice),
                    None => continue,
                }
            }
        };
        if req.entries.is_empty() && matches!(origin, Origin::Core) {
            let next = match sent.as_ref().is_some_and(|sent| sent.is_redundant(&req)) {
                true => tokio::time::timeout(REDUNDANT_NOTICE_DELAY, input.next()).await.ok(),
                false => {
                    eager.wait_unless_enabled(tokio::time::timeout(COMMIT_NOTICE_DELAY, input.next())).await
                }
            };
            if let Some(Some(next)) = next {
                debug_assert!(next.leader_commit >= req.leader_commit);
                origin = Origin::MergedNotice(std::mem::replace(&mut req, next).prev_log_id);
            }
        }
        withheld = sent
            .as_ref()
            .filter(|_| !eager.is_enabled())
            .and_then(|sent| sent.withhold(&mut req, Instant::now()));
        let last = sent.insert(SentState::after(sent.as_ref(), &req)).last;
        announced.advance(req.leader_commit.as_ref());
        let body = packer.pack(codec::append(&req)).map_err(network)?;
        let mut chunks = frame::framed(body);
        let size = chunks.iter().map(|c| c.len()).sum::<usize>().min(in_flight.max) as u32;
        in_flight.window.acquire_many(size).await.map_err(network)?.forget();
        {
            let mut s = in_flight.state();
            s.requests.push_back(PendingRequest { size, origin });
            s.progress = Instant::now();
        }
        let mut unwritten = &mut chunks[..];
        while !unwritten.is_empty() {
            let written = send.write_chunks(unwritten).await.map_err(network)?;
            in_flight.state().progress = Instant::now();
            unwritten = &mut unwritten[written.chunks..];
        }
        tracing::trace!(target: "quire_commit", "append sent");
        if req.entries.is_empty() {
            continue;
        }
        if majority.can_defer(id, last.as_ref()) {
            eager
                .wait_unless_enabled(tokio::time::timeout(BATCH_INTERVAL, std::future::pending::<()>()))
                .await;
        }
        // Let proposals that are ready on this thread reach the log first, so that they share the next append.
        tokio::task::yield_now().await;
    }
    send.finish().map_err(network)
}

/// One append stream.
struct AppendStream {
    member: Member,
    responses: FrameReader,
    delivery: Delivery,
    /// When to check for progress next.
    next_check: Instant,
    in_flight: Arc<Window>,
    /// `None` once all requests are written.
    requests: Option<BoxFuture<'static, Result<(), Error>>>,
    stall_timeout: Duration,
    /// A second response to return, for a merged request.
    next: Option<StreamAppendResult<C>>,
    ended: bool,
}

impl AppendStream {
    async fn next(&mut self, stalled: &Error) -> Option<Result<StreamAppendResult<C>, Error>> {
        if self.ended {
            return None;
        }
        let item = match self.next.take() {
            Some(response) => Some(Ok(response)),
            None => self.step(stalled).await,
        };
        self.ended = !matches!(item, Some(Ok(Ok(_))));
        item
    }

    async fn step(&mut self, stalled: &Error) -> Option<Result<StreamAppendResult<C>, Error>> {
        loop {
            if self.in_flight.state().requests.is_empty() {
                // End the stream once all requests are written and acknowledged.
                self.requests.as_ref()?;
            }
            tokio::select! {
                biased;
                response = self.responses.next(MAX_CALL_BYTES) => match self.handle_response(response) {
                    Ok(Some(response)) => return Some(Ok(response)),
                    Ok(None) => {}
                    Err(error) => return Some(Err(error)),
                },
                written = async { match &mut self.requests { Some(r) => r.await, None => std::future::pending().await } } => {
                    self.requests = None;
                    if let Err(e) = written {
                        return Some(Err(e));
                    }
                }
                () = tokio::time::sleep_until(self.next_check.into()) => {
                    if self.is_stalled() {
                        return Some(Err(stalled.clone()));
                    }
                }
            }
        }
    }

    /// Records the connection's progress. Returns whether requests have waited for the stall timeout without any.
    fn is_stalled(&mut self) -> bool {
        self.next_check = Instant::now() + DELIVERY_INTERVAL;
        let has_advanced = self.delivery.has_advanced();
        let mut s = self.in_flight.state();
        if s.requests.is_empty() {
            return false;
        }
        if has_advanced {
            s.progress = Instant::now();
            self.member.link.record_delivery();
        }
        s.progress.elapsed() >= self.stall_timeout
    }

    /// Converts a response for openraft. Returns `None` for the response to this module's own commit notice.
    fn handle_response(
        &mut self,
        response: Result<Option<bytes::Bytes>, frame::FrameError>,
    ) -> Result<Option<StreamAppendResult<C>>, Error> {
        let body = response.map_err(network)?.ok_or_else(|| network("the peer ended the append stream"))?;
        if body == codec::MISSING_CONTENT {
            self.member.link.record_missing_content();
            return Err(network("the peer can't restore a shortened entry; resending it in full"));
        }
        let result = codec::read_append_result(body).map_err(network)?.ok_or_else(stopped)?;
        tracing::trace!(target: "quire_commit", "response received");
        let Member { id, majority, rollbacks, .. } = &self.member;
        if let Ok(Some(at)) = &result
            && !majority.record_match(*id, *rollbacks, at)
        {
            return Err(network("the peer's log was rolled back since this stream was opened"));
        }
        if let Err(StreamAppendError::Conflict(at)) = &result {
            majority.record_rollback(*id);
            // Hide this conflict from openraft, which would resend the log at once. The member must first learn from a
            // heartbeat which entries it has lost (`history.rs`). So only the response to a heartbeat may reset the
            // member's replication progress.
            if majority.is_matched(*id, at.index()) {
                return Err(unreachable("the peer has lost entries that it had acknowledged"));
            }
        }
        let request = self.in_flight.pop_oldest().ok_or_else(|| network("a response without a request"))?;
        match (request.origin, &result) {
            (Origin::OwnNotice, Ok(_)) => Ok(None),
            // The response to the merged request confirms the commit notice too.
            (Origin::MergedNotice(confirmed), Ok(_)) => {
                self.next = Some(result);
                Ok(Some(Ok(confirmed)))
            }
            _ => Ok(Some(result)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogPosition;
    use crate::types::Entry;
    use openraft::EntryPayload;

    fn at(index: u64) -> Option<LogId> {
        Some(log_id(LogPosition { term: 1, leader: 1, index }))
    }

    fn request(prev: u64, entries: std::ops::Range<u64>, committed: u64) -> AppendEntriesRequest<C> {
        let entry = |index| Some(Entry { log_id: at(index)?, payload: EntryPayload::Blank });
        AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: at(prev),
            entries: entries.filter_map(entry).collect(),
            leader_commit: at(committed),
        }
    }

    #[test]
    fn commit_notices_are_batched() {
        let sent = SentState::after(None, &request(4, 5..6, 4));
        let withhold = |entries, later| {
            let mut req = request(5, entries, 5);
            (sent.withhold(&mut req, sent.notified_at + later), req.leader_commit)
        };
        assert_eq!(withhold(6..7, BATCH_INTERVAL / 2), (at(5), at(4)));
        assert_eq!(withhold(6..7, BATCH_INTERVAL), (None, at(5)));
        assert_eq!(withhold(0..0, BATCH_INTERVAL / 2), (None, at(5)), "a commit notice");
        assert_eq!(SentState::after(Some(&sent), &request(5, 6..7, 4)).notified_at, sent.notified_at);
    }

    #[test]
    fn a_member_is_notified_once_and_after_the_entry() {
        let nothing = 0..0;
        let sent = SentState::after(None, &request(4, 5..8, 4));
        let notice = |upto| {
            let request = sent.notice(upto)?;
            Some((request.prev_log_id, request.entries.len(), request.leader_commit))
        };
        assert_eq!(at(8).and_then(notice), None, "the entry was not sent yet");
        assert_eq!(at(4).and_then(notice), None, "the member was already notified");
        assert_eq!(at(6).and_then(notice), Some((at(7), 0, at(6))));

        let notified = SentState::after(Some(&sent), &request(7, nothing.clone(), 6));
        assert!(
            notified.is_redundant(&request(7, nothing.clone(), 6))
                && notified.is_redundant(&request(7, nothing.clone(), 5))
        );
        assert!(!notified.is_redundant(&request(7, nothing.clone(), 7)), "another commit");
        assert!(!notified.is_redundant(&request(6, nothing, 6)), "another previous entry");
        // openraft's commit position lags behind the notice.
        assert_eq!(SentState::after(Some(&notified), &request(7, 8..9, 5)).committed, at(6));
    }
}
