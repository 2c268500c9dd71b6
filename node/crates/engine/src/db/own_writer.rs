//! Records the gate's responses to the node's own SQL writers, as SQLite's result codes don't show whether the
//! outcome of a transaction is unknown.

use quire_node_util::lock::lock;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{NodeStatus, Outcome, ReadGoal, Refusal, RefusalCode, WalTarget};
use quire_vfs::gate::{DatabaseInfo, Gate, Grant};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a writer waits for the lease before it checks whether its clients are still waiting.
const ACQUIRE_TIMEOUT: Duration = Duration::from_millis(100);

/// The gate's responses to a writer.
#[derive(Debug, Default)]
pub struct GateResponses {
    /// Why the last request for the lease was refused.
    pub refusal: Option<Refusal>,
    /// The database's size in pages when the last lease was granted.
    pub granted_pages: Option<u32>,
    /// The outcome of the last transaction.
    pub outcome: Option<Outcome>,
    /// The index of the last commit.
    pub committed: Option<u64>,
}

/// A hook called with each transaction's id before it is proposed. An error prevents the proposal, and its text becomes
/// the [`Outcome::Refused`].
pub(crate) type BeforeProposal = Box<dyn FnMut(TxnId) -> Result<(), String> + Send>;

/// A shared record of the gate's responses, which the writer reads after each operation.
#[derive(Clone, Default)]
pub struct GateLog {
    responses: Arc<Mutex<GateResponses>>,
    before_proposal: Arc<Mutex<Option<BeforeProposal>>>,
    is_rolling_back: Arc<AtomicBool>,
    never_resumes: Arc<AtomicBool>,
    requests: Arc<AtomicU16>,
}

impl GateLog {
    /// Sets or removes the hook that runs before each transaction is proposed.
    pub fn set_before_proposal(&self, hook: Option<BeforeProposal>) {
        *lock(&self.before_proposal) = hook;
    }

    /// Makes every refusal final, for a writer whose requests run again on the next leader.
    pub fn disable_resumption(&self) {
        self.never_resumes.store(true, Relaxed);
    }

    /// Sets how many HTTP requests share the next transactions.
    pub fn set_requests(&self, requests: usize) {
        self.requests.store(requests.try_into().unwrap_or(u16::MAX), Relaxed);
    }

    /// Runs a rollback. To the VFS, it may look like a commit without changes, which would wait for a quorum.
    pub fn roll_back<T>(&self, rollback: impl FnOnce() -> T) -> T {
        self.is_rolling_back.store(true, Relaxed);
        let result = rollback();
        self.is_rolling_back.store(false, Relaxed);
        result
    }

    fn record(&self, outcome: &Outcome) {
        let mut responses = lock(&self.responses);
        if let Outcome::Committed(index) = outcome {
            responses.committed = Some(*index);
        }
        responses.outcome = Some(outcome.clone());
    }

    /// Takes the responses since the last call.
    pub fn take(&self) -> GateResponses {
        std::mem::take(&mut *lock(&self.responses))
    }
}

/// A writer's gate that records its responses.
pub(crate) struct WatchedGate {
    inner: Box<dyn Gate>,
    gate_log: GateLog,
}

impl WatchedGate {
    /// Wraps a gate, and returns the log of its responses.
    pub(crate) fn wrap(inner: Box<dyn Gate>) -> (WatchedGate, GateLog) {
        let gate_log = GateLog::default();
        (WatchedGate { inner, gate_log: gate_log.clone() }, gate_log)
    }
}

impl Gate for WatchedGate {
    fn info(&self) -> &DatabaseInfo {
        self.inner.info()
    }

    fn acquire(&mut self, wait: Duration) -> Result<Grant, Refusal> {
        // Connections that write for clients have no busy handler; they retry for as long as the clients wait.
        let response = self.inner.acquire(wait.max(ACQUIRE_TIMEOUT));
        let mut responses = lock(&self.gate_log.responses);
        responses.refusal = response.as_ref().err().cloned();
        responses.granted_pages = response.as_ref().ok().map(|grant| grant.pages);
        response
    }

    fn requests(&self) -> u16 {
        self.gate_log.requests.load(Relaxed).max(1)
    }

    fn part(&mut self, grant: &Grant, message: Vec<u8>) -> Result<(), Refusal> {
        let response = self.inner.part(grant, message);
        if let Err(why) = &response {
            self.gate_log.record(&Outcome::Refused(why.message.clone()));
        }
        response
    }

    fn commit(&mut self, grant: &Grant, id: TxnId, target: WalTarget, message: Vec<u8>) -> Outcome {
        // Publishing a commit must not fail for a client's timeout or lack of memory.
        super::memory::exempt();
        let response = lock(&self.gate_log.before_proposal).as_mut().map_or(Ok(()), |hook| hook(id));
        let outcome = match response {
            Ok(()) => self.inner.commit(grant, id, target, message),
            Err(why) => Outcome::Refused(why),
        };
        self.gate_log.record(&outcome);
        outcome
    }

    fn resume(&mut self, grant: &Grant, wait: Duration) -> Option<Result<(), Refusal>> {
        if self.gate_log.never_resumes.load(Relaxed) { None } else { self.inner.resume(grant, wait) }
    }

    fn release(&mut self, grant: Grant, linger: bool) {
        self.inner.release(grant, linger);
    }

    fn confirm(&mut self, grant: Grant) -> Result<(), Refusal> {
        if self.gate_log.is_rolling_back.load(Relaxed) {
            self.inner.release(grant, false);
            return Err(Refusal::new(RefusalCode::Invalid, "it was rolled back"));
        }
        let response = self.inner.confirm(grant);
        if let Err(why) = &response {
            self.gate_log.record(&Outcome::Refused(why.message.clone()));
        }
        response
    }

    fn is_replaced(&self) -> bool {
        self.inner.is_replaced()
    }

    fn read(&mut self, goal: ReadGoal, wait: Duration) -> Result<(u64, Duration), Refusal> {
        self.inner.read(goal, wait)
    }

    fn status(&mut self) -> Result<NodeStatus, Refusal> {
        self.inner.status()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_outcome_does_not_erase_the_commit_index() {
        let gate_log = GateLog::default();
        gate_log.record(&Outcome::Committed(7));
        gate_log.record(&Outcome::Refused("the leader has changed".into()));
        let responses = gate_log.take();
        assert_eq!(responses.committed, Some(7));
        assert!(matches!(responses.outcome, Some(Outcome::Refused(_))));
        assert_eq!(gate_log.take().committed, None);
    }
}
