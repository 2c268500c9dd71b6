//! Batches and caches Raft ReadIndex requests. A *confirmed position* is the leader's commit index at an instant when a
//! quorum confirmed its leadership. A replica that has applied that index has every commit from before that instant.
//! Only this node's monotonic clock is needed.
//!
//! A confirmation takes a round trip from the leader to a quorum, and on a follower one more to the leader.
//! One such round serves all readers that arrived before the round began. The next round begins when the last one has
//! ended, or after `ROUND_INTERVAL` if the nodes are far apart. Thus many readers cost little more than one, and no
//! reader waits much longer than one round. A read that permits an older state uses the last round, if that is recent
//! enough.

use crate::node::Node;
use futures_util::future::BoxFuture;
use quire_node_util::lock::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// Interval between the starts of two rounds, if the earlier round hasn't ended by then.
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// Delay after a failed round, unless the leader changes earlier.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A node that lacks committed entries is stuck if it applies none for this long.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of one ReadIndex request to the leader.
#[derive(Clone, Debug)]
pub enum Confirmation {
    /// A quorum has confirmed the leader, which has committed up to this index.
    Confirmed(u64),
    /// The leader refused for this reason; a retry won't help.
    Refused(String),
    /// The request failed for this reason, and may be retried.
    Failed(String),
}

/// No confirmed position is available.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfirmError {
    /// The leader refused, with this reason.
    #[error("{0}")]
    Refused(String),
    /// The deadline expired. The text describes the last failed round.
    #[error("{0} in time")]
    TimedOut(String),
}

/// Sends one ReadIndex request to the leader.
pub(crate) type ReadIndexFn = fn(Arc<Node>) -> BoxFuture<'static, Confirmation>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Confirmed {
    /// Everything that was committed before this instant is at or below the index.
    pub(crate) at: Instant,
    pub(crate) index: u64,
}

/// The last confirmed position, and the running round.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    last: Mutex<Option<Confirmed>>,
    /// Why the last round has failed, if it has.
    failed: Mutex<Option<String>>,
    round: Mutex<Option<Round>>,
    /// The node's last dispatched entry, and when a later one was first confirmed.
    behind: Mutex<Option<(u64, Instant)>>,
    /// A committed entry that the node lacked, and when that was confirmed. It is kept until the node has it.
    missing: Mutex<Option<(u64, Instant)>>,
}

/// A ReadIndex request to the leader.
#[derive(Clone, Debug)]
struct Round {
    began: Instant,
    response: watch::Receiver<Option<Confirmation>>,
}

impl Confirmations {
    /// The error if nothing was confirmed in time.
    pub(crate) fn timeout_message(&self) -> String {
        let failed = lock(&self.failed);
        let why = failed.as_deref().unwrap_or("no response yet");
        format!("no leader has confirmed what is committed ({why})")
    }

    /// Records the response to a request that was sent at `at`.
    fn record(&self, at: Instant, response: &Confirmation) {
        let failed = match response {
            Confirmation::Confirmed(index) => {
                let mut last = lock(&self.last);
                // A later round may have ended earlier.
                *last = last.filter(|last| last.at > at).or(Some(Confirmed { at, index: *index }));
                None
            }
            Confirmation::Refused(_) => return,
            Confirmation::Failed(why) => Some(why.clone()),
        };
        *lock(&self.failed) = failed;
    }

    fn record_behind(&self, dispatched: u64, committed: u64) {
        let mut behind = lock(&self.behind);
        if behind.is_none_or(|(index, _)| index != dispatched) {
            *behind = Some((dispatched, Instant::now()));
        }
        let mut missing = lock(&self.missing);
        if missing.is_none_or(|(index, _)| index <= dispatched) {
            *missing = Some((committed, Instant::now()));
        }
    }
}

/// Whether this node has known for some seconds that it lacks committed entries, and has got none since. The verdict's
/// periodic confirmations keep this current.
pub fn is_stuck(node: &Node) -> bool {
    let Some((index, since)) = *lock(&node.confirmations.behind) else { return false };
    index == node.dispatched_index() && since.elapsed() >= STUCK_TIMEOUT
}

/// A committed entry that this node has lacked for some seconds, even if it gets earlier ones.
pub(crate) fn overdue_entry(node: &Node) -> Option<u64> {
    let (index, since) = (*lock(&node.confirmations.missing))?;
    (index > node.dispatched_index() && since.elapsed() >= STUCK_TIMEOUT).then_some(index)
}

/// The index that a replica must apply to see everything that is committed now. Fails if the leader refuses, or if no
/// leader confirms an index before the deadline.
pub async fn newest(
    node: &Arc<Node>,
    read_index: ReadIndexFn,
    deadline: Instant,
) -> Result<u64, ConfirmError> {
    Ok(get_until(node, read_index, Instant::now(), deadline).await?.index)
}

/// Like [`get`], with a deadline.
pub(crate) async fn get_until(
    node: &Arc<Node>,
    read_index: ReadIndexFn,
    since: Instant,
    deadline: Instant,
) -> Result<Confirmed, ConfirmError> {
    // Box this large future, which would otherwise be part of every session's future.
    let confirmed = timeout_at(deadline, Box::pin(get(node, read_index, since))).await;
    confirmed.unwrap_or_else(|_| Err(ConfirmError::TimedOut(node.confirmations.timeout_message())))
}

/// Waits for a position that was confirmed at `since` or later. The caller sets a deadline. Fails if the
/// leader refuses.
pub(crate) async fn get(
    node: &Arc<Node>,
    read_index: ReadIndexFn,
    since: Instant,
) -> Result<Confirmed, ConfirmError> {
    loop {
        let last = *lock(&node.confirmations.last);
        if let Some(confirmed) = last.filter(|confirmed| confirmed.at >= since) {
            return Ok(confirmed);
        }
        let Round { began: at, mut response } = join(node, read_index);
        let response = async { response.wait_for(Option::is_some).await.ok()?.clone() };
        if at < since {
            // This round began too early for this caller.
            let _ = timeout_at(at + ROUND_INTERVAL, response).await;
            continue;
        }
        match response.await {
            Some(Confirmation::Confirmed(index)) => return Ok(Confirmed { at, index }),
            Some(Confirmation::Refused(why)) => return Err(ConfirmError::Refused(why)),
            Some(Confirmation::Failed(_)) | None => wait_before_retry(node).await,
        }
    }
}

async fn wait_before_retry(node: &Node) {
    let mut status = node.raft().watch();
    let leader = status.borrow().leader;
    tokio::select! {
        biased;
        true = async { status.wait_for(|now| now.leader != leader).await.is_ok() } => {}
        () = sleep(RETRY_DELAY) => {}
    }
}

/// Joins the running round if it is recent, or else starts a new round.
fn join(node: &Arc<Node>, read_index: ReadIndexFn) -> Round {
    let mut round = lock(&node.confirmations.round);
    let is_recent = |round: &&Round| {
        round.response.borrow().is_none()
            && round.response.has_changed().is_ok()
            && round.began.elapsed() < ROUND_INTERVAL
    };
    if let Some(round) = round.as_ref().filter(is_recent) {
        return round.clone();
    }
    let (sender, response) = watch::channel(None);
    let new = Round { began: Instant::now(), response };
    let (began, task_node) = (new.began, node.clone());
    node.spawn(async move {
        let response = read_index(task_node.clone()).await;
        task_node.confirmations.record(began, &response);
        let dispatched = task_node.dispatched_index();
        if let Confirmation::Confirmed(committed) = response
            && committed > dispatched
        {
            task_node.confirmations.record_behind(dispatched, committed);
        }
        sender.send_replace(Some(response));
    });
    *round = Some(new.clone());
    new
}
