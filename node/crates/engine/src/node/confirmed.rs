//! Keeps confirmed positions: at some instant, a quorum confirmed its leader (Raft's ReadIndex), which had
//! committed up to that position. A replica that has everything up to there has everything that was committed
//! before that instant. No clock but this node's own monotonic one is needed.
//!
//! A confirmation takes a round trip from the leader to a quorum, and on a follower one more to the leader.
//! It serves all readers that asked before it began. The next round begins when the last one has ended, or
//! after `ROUND_INTERVAL` if the nodes are far apart. So many readers cost little more than one, and none waits much
//! longer than for a round of its own. A read that permits an older state uses the last round, if that is
//! recent enough.

use crate::node::Node;
use futures_util::future::BoxFuture;
use quire_node_util::lock::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// Interval between the starts of two rounds, if the first one takes longer.
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// Delay after a failed round.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of one question to the leader.
#[derive(Clone, Debug)]
pub enum Confirmation {
    /// A quorum has confirmed that it leads, and it has committed up to this index.
    Confirmed(u64),
    /// The refusal is definite.
    Refused(String),
    Failed(String),
}

/// Asks the leader once.
pub(crate) type AskLeader = fn(Arc<Node>) -> BoxFuture<'static, Confirmation>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Confirmed {
    /// Everything that was committed before `since` is at or below the index.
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
}

/// A question to the leader.
#[derive(Clone, Debug)]
struct Round {
    began: Instant,
    answer: watch::Receiver<Option<Confirmation>>,
}

impl Confirmations {
    /// The error if nothing was confirmed in time.
    pub(crate) fn late(&self) -> String {
        let failed = lock(&self.failed);
        let why = failed.as_deref().unwrap_or("it has not answered so far");
        format!("no leader has confirmed what is committed ({why})")
    }

    /// Takes the answer to a question that was sent `at` this time.
    fn take(&self, at: Instant, answer: &Confirmation) {
        let failed = match answer {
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
}

/// The index that a replica needs to have everything that is committed now; or why no leader has confirmed one
/// in time.
pub async fn newest(node: &Arc<Node>, question: AskLeader, deadline: Instant) -> Result<u64, String> {
    match timeout_at(deadline, get(node, question, Instant::now())).await {
        Ok(confirmed) => confirmed.map(|confirmed| confirmed.index),
        Err(_) => Err(format!("{} in time", node.confirmations.late())),
    }
}

/// Waits for a position that was confirmed at `since` or later. The caller sets a deadline. Fails if the
/// leader refuses.
pub(crate) async fn get(node: &Arc<Node>, question: AskLeader, since: Instant) -> Result<Confirmed, String> {
    loop {
        let last = *lock(&node.confirmations.last);
        if let Some(confirmed) = last.filter(|confirmed| confirmed.at >= since) {
            return Ok(confirmed);
        }
        let Round { began: at, mut answer } = join(node, question);
        let answer = async { answer.wait_for(Option::is_some).await.ok()?.clone() };
        if at < since {
            // This round began too early to answer the question.
            let _ = timeout_at(at + ROUND_INTERVAL, answer).await;
            continue;
        }
        match answer.await {
            Some(Confirmation::Confirmed(index)) => return Ok(Confirmed { at, index }),
            Some(Confirmation::Refused(why)) => return Err(why),
            Some(Confirmation::Failed(_)) | None => sleep(RETRY_DELAY).await,
        }
    }
}

/// The running round, or a new one if that is due.
fn join(node: &Arc<Node>, question: AskLeader) -> Round {
    let mut round = lock(&node.confirmations.round);
    let is_recent = |round: &&Round| {
        round.answer.borrow().is_none()
            && round.answer.has_changed().is_ok()
            && round.began.elapsed() < ROUND_INTERVAL
    };
    if let Some(round) = round.as_ref().filter(is_recent) {
        return round.clone();
    }
    let (answered, answer) = watch::channel(None);
    let new = Round { began: Instant::now(), answer };
    let (began, ours) = (new.began, node.clone());
    node.spawn(async move {
        let answer = question(ours.clone()).await;
        ours.confirmations.take(began, &answer);
        answered.send_replace(Some(answer));
    });
    *round = Some(new.clone());
    new
}
