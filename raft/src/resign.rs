//! Lets a leader give up its term without a successor, so that the other voters elect one.
//!
//! An ordinary transfer needs a voter that has the whole log, and a leader whose entries don't get through has none. So it
//! begins a transfer to no node. openraft then refuses proposals, stops the heartbeats, and tells the voters. They campaign at
//! once.
//!
//! The old leader has the longest log, and would win again. So it *abstains*: it doesn't campaign, and sends nothing that the
//! voters would take for a heartbeat. That ends when it hears from a successor, or after a timeout if none can be elected.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::election::NO_NODE;
use crate::raft::{CORE_CALL_TIMEOUT, RaftResult, stopped, timed};
use crate::{Raft, ServerState};

/// How long a node abstains at most, in liveness timeouts. That allows for several rounds of an election.
const ABSTAIN_TIMEOUTS: u32 = 5;

/// The term that this node has given up, and until when it abstains.
#[derive(Debug, Default)]
pub(crate) struct Resignation(Mutex<Option<(u64, Instant)>>);

impl Resignation {
    fn state(&self) -> MutexGuard<'_, Option<(u64, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn abstains(&self) -> bool {
        self.state().is_some_and(|(_, until)| Instant::now() < until)
    }

    /// Records that `term` has another leader.
    pub(crate) fn record_leader(&self, term: u64) {
        self.state().take_if(|(resigned, _)| *resigned < term);
    }
}

impl Raft {
    /// Gives up the leadership of `term`. The other voters must be a majority, as this node refuses its vote to a
    /// shorter log. Returns without waiting for the election.
    pub async fn resign(&self, term: u64) -> RaftResult<()> {
        // This doesn't take the lock of administrative calls: a change of membership may hold it, and wait for a commit.
        let status = self.status();
        if status.state != ServerState::Leader || status.term != term {
            return Err(self.not_leader());
        }
        let until = Instant::now() + ABSTAIN_TIMEOUTS * self.liveness_timeout();
        *self.inner.links.resignation.state() = Some((term, until));
        self.inner.transfer_term.store(term, Ordering::Relaxed);
        timed(CORE_CALL_TIMEOUT, "resign", self.inner.core.trigger().transfer_leader(NO_NODE))
            .await?
            .map_err(stopped)
    }
}
