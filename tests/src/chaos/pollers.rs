//! Clients that poll one row with write transactions, as workers poll a job queue. Each node has one, which uses both an app
//! and HTTP. Most of their transactions change no page, so the commit rule never sees them.
//!
//! Such a transaction can only succeed on stale state while its node holds an outdated lease, and the first real write
//! there blocks all others. So the pollers have a database of their own, in which one node at a time changes the row.

use super::check::Status;
use super::clients::{Client, Endpoint, Process, Transport};
use super::run::Shared;
use super::workload::{Chooser, FIRST_VERSION, Op};
use std::sync::Mutex;
use std::thread::sleep;
use std::time::Duration;

/// The longest delay between two operations. Several must fit into the time in which an isolated leader steps down.
const MAX_THINK_TIME_MS: u64 = 80;
/// The number of transactions of [`Poller::write_back_to_back`].
const BURST_LEN: usize = 10;

const APP: Transport = Transport::Vfs { is_deferred: false, hold_ms: 0 };

/// The poller of one node.
#[derive(Debug)]
pub struct Poller {
    client: Client,
    chooser: Chooser,
    /// The version that it has last seen.
    version: u64,
}

impl Poller {
    /// Client `number` of a run, whose app will be in `process`.
    pub fn new(seed: u64, number: usize, process: Process) -> Poller {
        let (client, chooser) = (Client::new(number, process), Chooser::new(seed, number));
        Poller { client, chooser, version: FIRST_VERSION }
    }

    /// Commits without a pause from its app, so that a follower prefetches leases. Stops at the first failure.
    pub fn write_back_to_back(&mut self, shared: &Shared, endpoint: &Endpoint) -> anyhow::Result<()> {
        for _ in 0..BURST_LEN {
            let status = self.execute(shared, endpoint, Op::CompareAndSet(self.version), APP);
            anyhow::ensure!(status == Status::Done, "node {} doesn't accept writes", endpoint.id);
        }
        Ok(())
    }

    /// Runs a transaction that changes nothing from its app.
    pub fn poll_from_app(&mut self, shared: &Shared, endpoint: &Endpoint) {
        let op = self.no_op();
        self.execute(shared, endpoint, op, APP);
    }

    fn step(&mut self, shared: &Shared, slot: usize) {
        let Some(endpoint) = shared.endpoint(slot) else { return };
        let is_writer = shared.writer_slot() == slot;
        let op = if is_writer { Op::CompareAndSet(self.version) } else { self.no_op() };
        let transport = match self.chooser.below(2) {
            0 => Transport::Vfs { is_deferred: self.chooser.below(4) == 0, hold_ms: 0 },
            _ => Transport::Http { is_interactive: self.chooser.below(4) == 0 },
        };
        self.execute(shared, &endpoint, op, transport);
    }

    fn no_op(&mut self) -> Op {
        match self.chooser.below(3) {
            // This fails, as the version only grows.
            0 => Op::CompareAndSet(self.version - 1),
            _ => Op::PollVersion(self.chooser.no_op()),
        }
    }

    fn execute(&mut self, shared: &Shared, endpoint: &Endpoint, op: Op, transport: Transport) -> Status {
        let record = self.client.execute(shared, endpoint, op, transport);
        self.version = self.version.max(record.number().unwrap_or(0));
        record.status()
    }
}

/// Runs the poller of a slot until the run ends. Between its operations, the nemesis may take the poller over.
pub fn run(shared: &Shared, slot: usize, poller: &Mutex<Poller>) {
    while !shared.should_stop() {
        let mut poller = poller.lock().unwrap();
        poller.step(shared, slot);
        let think_time = Duration::from_millis(1 + poller.chooser.below(MAX_THINK_TIME_MS));
        drop(poller);
        sleep(think_time);
    }
    poller.lock().unwrap().client.end(shared);
}
