//! The lease table of one database, on the leader. It lets one writer at a time write in the whole cluster,
//! first come, first served.
//!
//! Leases only prevent conflicts, by making writers take turns. Correctness rests on the commit rule alone
//! ([`super::rule`]), so a lease that outlives its leader, or that two writers hold at once, does no harm.
//!
//! - Each lease covers one transaction, and has a token that is unique within its term.
//! - The table grants only while it is *open*: this node leads, and no proposal of the database is in flight. A lease
//!   names its *head*, the database's last entry at that time. The writer begins once its own node has that entry.
//! - A holder keeps its lease for as long as its process runs, as in SQLite. While others wait, the leader sends
//!   liveness probes to the holder's node ([`LeaseTable::holder_to_probe`]). The holder loses the lease if no probe
//!   succeeds within a timeout, as when its app is stopped, or sooner if its node is dead. Where a limit is set
//!   ([`LeaseTimeouts::progress`]), only progress counts. If a former holder still sends its transaction, its token is
//!   refused.
//! - SQLite requests the lock in short attempts, with backoff between them. A writer whose attempt has ended has a
//!   *reservation*: if it returns soon, it gets its old position in the queue.
//! - A writer that waited has a stale snapshot if others have written meanwhile. It returns the lease unused, backs
//!   off, and retries, and the same could happen again. So it *lingers*: no other writer gets the lease until it
//!   retries. SQLite's backoff grows with each attempt, and so does the time that the table waits.
//! - A new leader waits in the same way for the writer that had the lease in the previous term.
//! - The table can grant a writer its next lease before it requests one, if no other writer has the lease or waits.
//! - Messages may be lost, duplicated or reordered. A session is queued at most once, and has a new *ticket* for each
//!   attempt. A repeated ticket gets the same lease; a new ticket from the holder means that its lease has ended.

use quire_vfs::format::transaction::TxnId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A connection to a gate; unique on its node across restarts.
pub type SessionId = u64;

/// How long the table waits for a writer whose snapshot was stale, by the number of failed attempts: SQLite's backoff
/// (`sqliteDefaultBusyCallback`), plus a margin.
const LINGER_MS: [u64; 13] = [10, 12, 15, 20, 25, 30, 35, 35, 35, 60, 60, 110, 150];

fn linger(attempts: u32) -> Duration {
    let ms = LINGER_MS.get(attempts as usize).or(LINGER_MS.last());
    Duration::from_millis(ms.copied().unwrap_or_default())
}

/// How long a writer that gets BUSY keeps its reservation: longer than the backoff of SQLite's busy handler, also on
/// a busy machine. Otherwise the writers that were just served would always return first.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of waiting writers per node.
pub(crate) const MAX_WAITING_PER_NODE: usize = 1024;
/// Maximum number of waiting writers of all nodes, and also of reservations.
pub(crate) const MAX_WAITING: usize = 4096;
/// Maximum number of transactions that are barred under one lease; one more ends the lease.
const MAX_BARRED: usize = 64;

/// The leader doesn't probe a holder that has made progress within this time.
pub const SLOW_WRITER_THRESHOLD: Duration = Duration::from_secs(1);

/// How long a writer may keep others waiting.
#[derive(Clone, Copy, Debug)]
pub struct LeaseTimeouts {
    /// How long the holder keeps the lease without a successful liveness probe.
    pub silence: Duration,
    /// How long the holder keeps the lease without progress in its transaction, even if it is alive. Unlimited by
    /// default.
    pub progress: Option<Duration>,
}

impl Default for LeaseTimeouts {
    fn default() -> LeaseTimeouts {
        LeaseTimeouts { silence: Duration::from_secs(10), progress: None }
    }
}

/// A node's reply to a liveness probe of the lease's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeReply {
    /// The app's process id; 0 if the node doesn't know it.
    pub pid: u32,
    /// Whether the app still holds the lease, and its process isn't stopped.
    pub is_alive: bool,
}

/// Identifies a writer in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Who {
    /// The id of the writer's node.
    pub node: u64,
    /// The writer's connection to that node's gate.
    pub session: SessionId,
}

/// A granted right to write one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease's fencing token.
    pub token: u64,
    /// The term of the leader that granted the lease.
    pub term: u64,
    /// The database's last entry when the lease was granted.
    pub head: u64,
}

/// The condition under which the table may grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantCondition {
    /// The term in which this node leads.
    pub term: u64,
    /// The database's last entry.
    pub head: u64,
}

/// Why a writer can't be queued for a database's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueFull {
    /// The limit for the writer's node is reached.
    #[error("too many writers on this node are waiting for it")]
    Node,
    /// The limit for all nodes together is reached.
    #[error("too many writers are waiting for it")]
    Cluster,
}

/// A message to a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The writer has been granted the lease.
    Grant {
        /// The writer.
        who: Who,
        /// The attempt that the grant responds to.
        ticket: u64,
        /// The new lease.
        lease: Lease,
    },
    /// The writer's attempt to get the lease has timed out.
    Expire(Who),
    /// The writer has lost the lease because it is stopped, unreachable or too slow.
    Revoked(Who),
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    who: Who,
    ticket: u64,
    deadline: Instant,
    /// The writer's position in the queue.
    position: u64,
    attempts: u32,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    who: Who,
    ticket: u64,
    lease: Lease,
    position: u64,
    attempts: u32,
    /// When the lease was granted.
    since: Instant,
    /// When the holder's transaction last made progress.
    progress: Instant,
    /// When a liveness probe last succeeded, or when probing began; `None` if the holder was never probed.
    alive_at: Option<Instant>,
}

/// A queue position that is kept for a writer.
#[derive(Clone, Copy, Debug)]
struct Reservation {
    who: Who,
    position: u64,
    attempts: u32,
    until: Instant,
}

/// The lease of one database, and the queue of writers that wait for it.
#[derive(Debug, Default)]
pub struct LeaseTable {
    next_token: u64,
    next_position: u64,
    timeouts: LeaseTimeouts,
    holder: Option<Holder>,
    /// Transactions that the holder may not send any more.
    barred: Vec<TxnId>,
    /// The waiting writers, sorted by queue position.
    waiters: VecDeque<Waiter>,
    reservations: VecDeque<Reservation>,
    /// The lingering writer that others wait for.
    linger: Option<Reservation>,
}

impl LeaseTable {
    /// An empty table whose tokens begin after `first_token`.
    pub fn new(first_token: u64, timeouts: LeaseTimeouts) -> LeaseTable {
        LeaseTable { next_token: first_token, timeouts, ..LeaseTable::default() }
    }

    /// The writer that has the lease, and that lease.
    pub fn holder(&self) -> Option<(Who, Lease)> {
        self.holder.map(|holder| (holder.who, holder.lease))
    }

    /// When the current lease was granted.
    pub fn held_since(&self) -> Option<Instant> {
        self.holder.map(|holder| holder.since)
    }

    /// The holder and its token, if a liveness probe is due: the holder is slow while others wait, or was probed
    /// before.
    pub fn holder_to_probe(&mut self, now: Instant) -> Option<(Who, u64)> {
        // A writer with a short timeout may never be queued at this instant, but its reservation outlasts its attempt.
        let is_waited_for = !self.waiters.is_empty() || self.reservations.iter().any(|it| it.until > now);
        let holder = self.holder.as_mut().filter(|holder| {
            let is_slow = now.saturating_duration_since(holder.progress) >= SLOW_WRITER_THRESHOLD;
            holder.alive_at.is_some() || is_waited_for && is_slow
        })?;
        holder.alive_at.get_or_insert(now);
        Some((holder.who, holder.lease.token))
    }

    /// Records a successful liveness probe of the holder.
    pub fn record_alive(&mut self, token: u64, now: Instant) {
        if let Some(holder) = self.holder.as_mut().filter(|holder| holder.lease.token == token) {
            holder.alive_at = Some(now);
        }
    }

    /// The number of writers in the queue.
    pub fn waiting(&self) -> usize {
        self.waiters.len()
    }

    /// Queues a session that wants to write, until `deadline`. `attempts` counts its failed attempts, also at other
    /// leaders. Returns the lease if the session has it already; fails if the queue is full.
    pub fn request(
        &mut self,
        who: Who,
        (ticket, attempts): (u64, u32),
        head: u64,
        deadline: Instant,
        now: Instant,
    ) -> Result<Option<Lease>, QueueFull> {
        if let Some(holder) = self.holder.filter(|holder| holder.who == who) {
            if holder.ticket == ticket {
                return Ok(Some(holder.lease));
            }
            // The holder's release message was lost or is delayed.
            let linger = holder.lease.head == head;
            self.release(holder.lease.token, linger, now);
        }
        if let Some(waiter) = self.waiters.iter_mut().find(|waiter| waiter.who == who) {
            (waiter.ticket, waiter.deadline) = (ticket, deadline);
            return Ok(None);
        }
        let waiting_on_node = self.waiters.iter().filter(|waiter| waiter.who.node == who.node).count();
        if waiting_on_node >= MAX_WAITING_PER_NODE {
            return Err(QueueFull::Node);
        }
        if self.waiters.len() >= MAX_WAITING {
            return Err(QueueFull::Cluster);
        }
        let reservation = self
            .reservations
            .iter()
            .position(|reservation| reservation.who == who)
            .and_then(|n| self.reservations.remove(n));
        let reservation = self
            .linger
            .filter(|reservation| reservation.who == who)
            .or(reservation.filter(|reservation| reservation.until > now));
        let (position, attempts) = match reservation {
            Some(reservation) => (reservation.position, reservation.attempts.max(attempts)),
            None => {
                self.next_position += 1;
                (self.next_position, attempts)
            }
        };
        let at = self.waiters.partition_point(|waiter| waiter.position < position);
        self.waiters.insert(at, Waiter { who, ticket, deadline, position, attempts });
        Ok(None)
    }

    /// Whether a request was overtaken by a later attempt of its session.
    pub fn is_superseded(&self, who: Who, ticket: u64) -> bool {
        let attempts = self.holder.iter().map(|it| (it.who, it.ticket));
        attempts
            .chain(self.waiters.iter().map(|it| (it.who, it.ticket)))
            .any(|it| it.0 == who && it.1 > ticket)
    }

    /// Grants the next lease only to this writer, until the given time.
    pub fn reserve(&mut self, who: Who, until: Instant) {
        self.linger = Some(Reservation { who, position: 0, attempts: 0, until });
    }

    /// Keeps the reservation of a writer whose attempt has failed.
    fn keep_reservation(&mut self, reservation: Reservation) {
        if self.reservations.len() == MAX_WAITING {
            self.reservations.pop_front();
        }
        self.reservations.push_back(reservation);
    }

    /// Releases a lease. `lingers` means that the writer's snapshot was stale, so the table waits for its retry.
    /// Returns false if `token` isn't that of the current lease.
    pub fn release(&mut self, token: u64, lingers: bool, now: Instant) -> bool {
        match self.holder {
            Some(Holder { who, lease, position, attempts, .. }) if lease.token == token => {
                self.holder = None;
                let until = now + linger(attempts);
                self.linger = lingers.then_some(Reservation { who, position, attempts: attempts + 1, until });
                true
            }
            _ => false,
        }
    }

    /// Bars a transaction from being proposed, as its app is about to be notified that it isn't in the log. The bar
    /// need only last as long as the current lease: a transaction is sent only under leases that were granted
    /// before its app could query the outcome.
    pub fn bar(&mut self, id: TxnId) {
        if self.barred.contains(&id) {
            return;
        }
        if self.barred.len() == MAX_BARRED {
            self.holder = None;
        } else if self.holder.is_some() {
            self.barred.push(id);
        }
    }

    /// Whether the holder may not send this transaction any more.
    pub fn is_barred(&self, id: TxnId) -> bool {
        self.barred.contains(&id)
    }

    /// The deadline for the lingering writer's retry, if there is one.
    pub fn lingers_until(&self) -> Option<Instant> {
        self.linger.map(|reservation| reservation.until)
    }

    /// Notes that the holder has made progress.
    pub fn progress(&mut self, token: u64, now: Instant) {
        if let Some(holder) = self.holder.as_mut().filter(|holder| holder.lease.token == token) {
            holder.progress = now;
        }
    }

    /// Removes all writers for which `gone` is true, with their leases and reservations. Returns the removed writers
    /// that were waiting.
    pub fn forget(&mut self, gone: impl Fn(Who) -> bool) -> Vec<Who> {
        self.holder = self.holder.filter(|holder| !gone(holder.who));
        self.linger = self.linger.filter(|reservation| !gone(reservation.who));
        self.reservations.retain(|reservation| !gone(reservation.who));
        let waited = self.waiters.iter().map(|waiter| waiter.who).filter(|who| gone(*who)).collect();
        self.waiters.retain(|waiter| !gone(waiter.who));
        waited
    }

    /// Empties the table, as this node can't grant leases. Returns the waiting writers. A lease of the current `term`
    /// stays, as this node may get its quorum back.
    pub fn close(&mut self, term: Option<u64>) -> Vec<Who> {
        let holder = self.holder.filter(|holder| Some(holder.lease.term) == term);
        let waited = self.forget(|_| true);
        self.holder = holder;
        waited
    }

    /// Returns the messages that are due. The table grants only if `open` is set. `alive` is called with the holder's
    /// node and the time of the holder's last progress, and returns whether that node is up.
    pub fn poll(
        &mut self,
        now: Instant,
        open: Option<GrantCondition>,
        alive: impl Fn(u64, Instant) -> bool,
    ) -> Vec<Action> {
        self.reservations.retain(|reservation| reservation.until > now);
        if let Some(reservation) = self.linger.take_if(|reservation| reservation.until <= now) {
            // The linger time is over. The writer keeps a reservation, unless it is queued again already.
            if self.waiters.iter().all(|waiter| waiter.who != reservation.who) {
                self.keep_reservation(Reservation { until: now + RESERVATION_TIMEOUT, ..reservation });
            }
        }
        // Grant first: on a busy machine, a writer's deadline may pass before the table is polled at all.
        let mut actions = open.map_or_else(Vec::new, |open| self.grant_next(now, open, alive));
        let expired: Vec<_> = self.waiters.iter().filter(|waiter| waiter.deadline <= now).copied().collect();
        for Waiter { who, position, attempts, .. } in expired {
            actions.push(Action::Expire(who));
            self.keep_reservation(Reservation {
                who,
                position,
                attempts: attempts + 1,
                until: now + RESERVATION_TIMEOUT,
            });
        }
        self.waiters.retain(|waiter| waiter.deadline > now);
        actions
    }

    /// Grants the lease to the next writer, if it is free or can be revoked.
    fn grant_next(
        &mut self,
        now: Instant,
        open: GrantCondition,
        alive: impl Fn(u64, Instant) -> bool,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        // Leases of earlier terms are void.
        self.holder = self.holder.filter(|holder| holder.lease.term == open.term);
        if let Some(holder) = self.holder
            && !self.waiters.is_empty()
            && (self.is_overdue(&holder, now) || !alive(holder.who.node, holder.progress))
        {
            self.holder = None;
            actions.push(Action::Revoked(holder.who));
        }
        if self.holder.is_some() {
            return actions;
        }
        let next = match self.linger {
            Some(first) => self.waiters.iter().position(|waiter| waiter.who == first.who),
            None => (!self.waiters.is_empty()).then_some(0),
        };
        if let Some(waiter) = next.and_then(|n| self.waiters.remove(n)) {
            let lease = self.grant(waiter, open, now);
            actions.push(Action::Grant { who: waiter.who, ticket: waiter.ticket, lease });
        }
        actions
    }

    /// Changes the timeouts, also for the current holder.
    pub fn set_timeouts(&mut self, timeouts: LeaseTimeouts) {
        self.timeouts = timeouts;
    }

    /// Whether a holder has kept others waiting for too long.
    fn is_overdue(&self, holder: &Holder, now: Instant) -> bool {
        let (since, timeout) = match (self.timeouts.progress, holder.alive_at) {
            (Some(timeout), _) => (holder.progress, timeout),
            (None, Some(alive_at)) => (alive_at.max(holder.progress), self.timeouts.silence),
            (None, None) => return false,
        };
        now.saturating_duration_since(since) >= timeout
    }

    fn grant(&mut self, waiter: Waiter, open: GrantCondition, now: Instant) -> Lease {
        let Waiter { who, ticket, position, attempts, .. } = waiter;
        self.next_token += 1;
        self.linger = None;
        self.barred.clear();
        let lease = Lease { token: self.next_token, term: open.term, head: open.head };
        self.holder = Some(Holder {
            who,
            ticket,
            lease,
            position,
            attempts,
            since: now,
            progress: now,
            alive_at: None,
        });
        lease
    }

    /// Grants the lease to a writer that will request it soon, unless another writer has it or waits.
    pub fn grant_ahead(
        &mut self,
        who: Who,
        ticket: u64,
        open: GrantCondition,
        now: Instant,
    ) -> Option<Lease> {
        let is_free = self.holder.is_none() && self.waiters.is_empty() && self.linger.is_none();
        is_free.then(|| {
            self.next_position += 1;
            let (deadline, position, attempts) = (now, self.next_position, 0);
            self.grant(Waiter { who, ticket, deadline, position, attempts }, open, now)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    const MS: Duration = Duration::from_millis(1);
    const TIMEOUT: Duration = Duration::from_millis(400);

    fn who(node: u64, session: u64) -> Who {
        Who { node, session }
    }

    fn open(term: u64, head: u64) -> Option<GrantCondition> {
        Some(GrantCondition { term, head })
    }

    fn granted(actions: &[Action]) -> Option<(Who, Lease)> {
        actions.iter().find_map(|action| match action {
            Action::Grant { who, lease, .. } => Some((*who, *lease)),
            _ => None,
        })
    }

    /// A table with a progress timeout.
    fn table() -> (LeaseTable, Instant) {
        (
            LeaseTable::new(100, LeaseTimeouts { progress: Some(TIMEOUT), ..LeaseTimeouts::default() }),
            Instant::now(),
        )
    }

    fn up(_: u64, _: Instant) -> bool {
        true
    }

    #[test]
    fn first_come_first_served_across_nodes() {
        let (mut t, now) = table();
        for (n, w) in [who(1, 1), who(2, 1), who(1, 2)].into_iter().enumerate() {
            assert_eq!(t.request(w, (n as u64, 0), 7, now + 50 * MS, now), Ok(None));
        }
        assert!(t.poll(now, None, up).is_empty(), "closed");
        let (first, lease) = granted(&t.poll(now, open(4, 7), up)).unwrap();
        assert_eq!((first, lease), (who(1, 1), Lease { token: 101, term: 4, head: 7 }));
        assert!(t.poll(now, open(4, 7), up).is_empty(), "one at a time");
        assert!(!t.release(99, false, now), "an old token releases nothing");
        assert!(t.release(101, false, now));
        let (second, lease) = granted(&t.poll(now, open(4, 9), up)).unwrap();
        assert_eq!((second, lease), (who(2, 1), Lease { token: 102, term: 4, head: 9 }));
        assert_eq!(t.poll(now + 50 * MS, open(4, 9), up), [Action::Expire(who(1, 2))]);
        assert!(t.forget(|w| w.node == 2).is_empty());
        assert_eq!(t.holder(), None);
    }

    /// The node can stall beyond a writer's deadline, which is no reason for BUSY while the lease is free.
    #[test]
    fn a_free_lease_is_granted_however_late_the_table_is_polled() {
        let (mut t, now) = table();
        for session in [1, 2] {
            assert_eq!(t.request(who(1, session), (0, 0), 7, now + 20 * MS, now), Ok(None));
        }
        let actions = t.poll(now + 30 * MS, open(4, 7), up);
        assert!(matches!(actions[..], [Action::Grant { who: first, .. }, _] if first == who(1, 1)));
        assert_eq!(actions[1], Action::Expire(who(1, 2)));
    }

    #[test]
    fn a_transaction_reported_as_absent_is_barred() {
        let (mut t, now) = table();
        let id = |n: usize| TxnId([n as u8; 16]);
        t.bar(id(1));
        assert!(!t.is_barred(id(1)), "no lease, so nothing to bar");
        t.request(who(1, 1), (1, 0), 7, now + 50 * MS, now).unwrap();
        let (_, lease) = granted(&t.poll(now, open(4, 7), up)).unwrap();
        t.bar(id(1));
        t.bar(id(1));
        assert!(t.is_barred(id(1)) && !t.is_barred(id(2)), "its holder may send any other");
        assert_eq!(t.holder(), Some((who(1, 1), lease)));
        // A barred transaction stays barred until the lease ends, however many others are barred.
        (2..=MAX_BARRED).for_each(|n| t.bar(id(n)));
        assert_eq!(t.holder(), Some((who(1, 1), lease)));
        t.bar(id(MAX_BARRED + 1));
        assert_eq!(t.holder(), None);
        t.request(who(2, 1), (1, 0), 7, now + 50 * MS, now).unwrap();
        assert!(granted(&t.poll(now, open(4, 7), up)).is_some());
        assert!(!t.is_barred(id(2)), "the next lease is another's");
    }

    #[test]
    fn a_lease_is_granted_ahead_only_without_contention() {
        let (mut t, now) = table();
        let open = open(1, 3).unwrap();
        let lease = t.grant_ahead(who(2, 1), 5, open, now).unwrap();
        assert_eq!(t.holder(), Some((who(2, 1), lease)));
        // A request that crossed the grant gets the same lease.
        assert_eq!(t.request(who(2, 1), (5, 0), 3, now + MS, now), Ok(Some(lease)));
        assert_eq!(t.grant_ahead(who(3, 1), 1, open, now), None, "it has a holder");
        t.release(lease.token, true, now);
        assert_eq!(t.grant_ahead(who(3, 1), 1, open, now), None, "its holder is waited for");
        t.forget(|who| who.node == 2);
        t.request(who(1, 1), (1, 0), 3, now + MS, now).unwrap();
        assert_eq!(t.grant_ahead(who(3, 1), 1, open, now), None, "another waits");
    }

    #[test]
    fn a_lingering_writer_goes_first_but_not_for_long() {
        let (mut t, now) = table();
        t.request(who(1, 1), (1, 0), 0, now + 100 * MS, now).unwrap();
        t.request(who(2, 2), (1, 0), 0, now + 100 * MS, now).unwrap();
        let (_, lease) = granted(&t.poll(now, open(1, 0), up)).unwrap();
        assert!(t.release(lease.token, true, now));
        assert!(t.poll(now, open(1, 0), up).is_empty(), "waits for the first");
        t.request(who(1, 1), (2, 0), 0, now + 100 * MS, now).unwrap();
        let (again, lease) = granted(&t.poll(now + MS, open(1, 0), up)).unwrap();
        assert_eq!(again, who(1, 1));
        assert!(t.release(lease.token, true, now));
        assert_eq!(granted(&t.poll(now + linger(1), open(1, 0), up)).unwrap().0, who(2, 2));
    }

    /// Two writers write continuously. A third has reached SQLite's backoff of 100 ms, so its snapshot is stale at
    /// each retry until the table waits long enough for it.
    #[test]
    fn a_writer_with_a_long_backoff_does_not_starve() {
        let (mut t, mut now) = table();
        let (mut head, mut ticket) = (1, 0);
        let slow = who(3, 1);
        let (mut retry_at, mut snapshot, mut tries) = (now, None, 0);
        for step in 0..2000 {
            now += MS;
            for n in [1, 2] {
                ticket += 1;
                if t.holder().is_none_or(|(holder, _)| holder.node != n) {
                    t.request(who(n, 1), (ticket, 0), head, now + 100 * MS, now).unwrap();
                }
            }
            if now >= retry_at && snapshot.is_none() {
                (ticket, snapshot) = (ticket + 1, Some(head));
                t.request(slow, (ticket, 0), head, now + 100 * MS, now).unwrap();
            }
            if step % 5 == 0
                && let Some((holder, lease)) = t.holder()
            {
                head += u64::from(holder != slow);
                t.release(lease.token, false, now);
            }
            for action in t.poll(now, open(1, head), up) {
                match action {
                    Action::Grant { who, lease, .. } if who == slow => {
                        if snapshot == Some(head) {
                            assert!(tries < 20, "{tries}");
                            return;
                        }
                        t.release(lease.token, true, now);
                        (retry_at, snapshot, tries) = (now + 100 * MS, None, tries + 1);
                    }
                    Action::Expire(who) if who == slow => {
                        (retry_at, snapshot, tries) = (now + 100 * MS, None, tries + 1);
                    }
                    _ => {}
                }
            }
        }
        panic!("it starves");
    }

    #[test]
    fn a_holder_yields_only_to_waiters_and_not_while_it_progresses() {
        let (mut t, now) = table();
        t.request(who(1, 1), (1, 0), 0, now + MS, now).unwrap();
        let (_, lease) = granted(&t.poll(now, open(1, 0), up)).unwrap();
        assert!(t.poll(now + 10 * TIMEOUT, open(1, 0), up).is_empty(), "no writer waits");
        t.request(who(2, 1), (1, 0), 0, now + 100 * TIMEOUT, now).unwrap();
        t.progress(lease.token, now + 10 * TIMEOUT);
        assert!(t.poll(now + 10 * TIMEOUT + MS, open(1, 0), up).is_empty(), "it makes progress");
        assert!(t.poll(now + 20 * TIMEOUT, None, up).is_empty(), "its commit is in flight");
        let actions = t.poll(now + 20 * TIMEOUT, open(1, 0), up);
        assert_eq!(actions[0], Action::Revoked(who(1, 1)));
        let (next, second) = granted(&actions).unwrap();
        assert!(next == who(2, 1) && second.token != lease.token);
        assert!(!t.release(lease.token, false, now), "the old token means nothing any more");
        // A dead node's lease ends at once.
        t.request(who(3, 1), (1, 0), 0, now + 100 * TIMEOUT, now).unwrap();
        let dead = |node: u64, _: Instant| node != 2;
        assert_eq!(granted(&t.poll(now + 20 * TIMEOUT, open(1, 0), dead)).unwrap().0, who(3, 1));
    }

    #[test]
    fn a_live_holder_keeps_its_lease() {
        let timeouts = LeaseTimeouts::default();
        let silence = timeouts.silence;
        let (mut t, mut now) = (LeaseTable::new(100, timeouts), Instant::now());
        t.request(who(1, 1), (1, 0), 0, now + MS, now).unwrap();
        let (_, lease) = granted(&t.poll(now, open(1, 0), up)).unwrap();
        now += 100 * silence;
        assert_eq!(t.holder_to_probe(now), None, "no writer waits");
        t.request(who(2, 1), (1, 0), 0, now + 100 * silence, now).unwrap();
        assert!(t.poll(now, open(1, 0), up).is_empty(), "it was never probed");
        for _ in 0..30 {
            assert_eq!(t.holder_to_probe(now), Some((who(1, 1), lease.token)));
            now += silence - MS;
            assert!(t.poll(now, open(1, 0), up).is_empty(), "it is alive");
            t.record_alive(lease.token, now);
            t.record_alive(lease.token + 1, now + 100 * silence);
        }
        // Now the holder is stopped. Probing continues while the other writers back off.
        t.forget(|who| who.node == 2);
        assert_eq!(t.holder_to_probe(now + silence), Some((who(1, 1), lease.token)), "it is still probed");
        assert!(t.poll(now + silence, open(1, 0), up).is_empty(), "no writer waits");
        t.request(who(2, 1), (2, 0), 0, now + 100 * silence, now + silence).unwrap();
        let actions = t.poll(now + silence, open(1, 0), up);
        assert_eq!(actions[0], Action::Revoked(who(1, 1)));
        assert_eq!(granted(&actions).unwrap().0, who(2, 1));
        // The new holder has just begun, so it isn't probed.
        t.request(who(1, 1), (2, 0), 0, now + 100 * silence, now + silence).unwrap();
        assert_eq!(t.holder_to_probe(now + silence), None);
    }

    /// The release of a lease can be lost, so the holder is probed even if no writer is waiting at that moment.
    #[test]
    fn a_holder_is_probed_after_a_short_attempt_has_failed() {
        let (mut t, now) = table();
        t.request(who(1, 1), (1, 0), 0, now + MS, now).unwrap();
        let (_, lease) = granted(&t.poll(now, open(1, 0), up)).unwrap();
        t.request(who(2, 1), (1, 0), 0, now + MS, now).unwrap();
        assert_eq!(t.poll(now + MS, open(1, 0), up), [Action::Expire(who(2, 1))]);
        assert_eq!(t.holder_to_probe(now + 2 * RESERVATION_TIMEOUT), None, "that writer has given up");
        assert_eq!(t.holder_to_probe(now + SLOW_WRITER_THRESHOLD), Some((who(1, 1), lease.token)));
    }

    #[test]
    fn the_progress_timeout_applies_to_a_live_holder() {
        let (mut t, now) = table();
        t.request(who(1, 1), (1, 0), 0, now + MS, now).unwrap();
        let (_, lease) = granted(&t.poll(now, open(1, 0), up)).unwrap();
        t.request(who(2, 1), (1, 0), 0, now + 100 * TIMEOUT, now).unwrap();
        t.record_alive(lease.token, now + TIMEOUT);
        assert_eq!(t.poll(now + TIMEOUT, open(1, 0), up)[0], Action::Revoked(who(1, 1)));
    }

    #[test]
    fn a_writer_that_retries_soon_keeps_its_position() {
        let (mut t, now) = table();
        for n in 1..=3 {
            t.request(who(n, 1), (1, 0), 0, now + 10 * MS * n as u32, now).unwrap();
        }
        let (_, lease) = granted(&t.poll(now, open(1, 0), up)).unwrap();
        assert_eq!(t.poll(now + 25 * MS, open(1, 0), up), [Action::Expire(who(2, 1))]);
        t.request(who(2, 1), (2, 0), 0, now + 100 * MS, now + 60 * MS).unwrap();
        assert_eq!(t.waiting(), 2);
        t.release(lease.token, false, now);
        assert_eq!(granted(&t.poll(now + 29 * MS, open(1, 0), up)).unwrap().0, who(2, 1));
    }

    #[test]
    fn messages_may_be_duplicated_or_reordered() {
        let (mut t, now) = table();
        t.request(who(1, 1), (1, 0), 5, now + 100 * MS, now).unwrap();
        let (_, lease) = granted(&t.poll(now, open(1, 5), up)).unwrap();
        assert_eq!(
            t.request(who(1, 1), (1, 0), 5, now + 100 * MS, now),
            Ok(Some(lease)),
            "the response was lost"
        );
        t.request(who(2, 1), (1, 0), 5, now + 100 * MS, now).unwrap();
        // The next request arrives before the release of the previous lease.
        assert_eq!(t.request(who(1, 1), (2, 0), 6, now + 100 * MS, now), Ok(None));
        assert_eq!(granted(&t.poll(now, open(1, 6), up)).unwrap().0, who(2, 1));
        assert!(!t.release(lease.token, false, now));
        assert!(t.holder().is_some_and(|(holder, _)| holder == who(2, 1)));
    }

    #[test]
    fn queues_are_bounded() {
        let (mut t, now) = table();
        for session in 0..MAX_WAITING_PER_NODE as u64 {
            t.request(who(1, session), (1, 0), 0, now + MS, now).unwrap();
        }
        assert!(t.request(who(1, 1 << 40), (1, 0), 0, now + MS, now).is_err());
        assert_eq!(t.request(who(1, 5), (2, 0), 0, now + MS, now), Ok(None), "is queued already");
        assert_eq!(t.request(who(2, 1), (1, 0), 0, now + MS, now), Ok(None));
        t.poll(now + MS, None, up);
        assert!(t.reservations.len() <= MAX_WAITING && t.waiting() == 0);
    }

    proptest! {
        /// In any order of events: there is one holder, tokens are unique, every waiter gets a response, and a
        /// lease ends only by its holder's action, its node's failure, or a timeout.
        #[test]
        fn invariants_hold_in_any_order_of_events(
            events in proptest::collection::vec((0u8..8, 1u64..4, 1u64..4, any::<bool>()), 0..300),
            limited in any::<bool>(),
        ) {
            let mut now = Instant::now();
            let progress = if limited { Some(30 * MS) } else { None };
            let mut t = LeaseTable::new(0, LeaseTimeouts { silence: 30 * MS, progress });
            let mut tokens = BTreeSet::new();
            let mut waiting = BTreeMap::new();
            let (mut ticket, mut head, mut moved) = (0, 0, now);
            for (event, node, session, flag) in events {
                now += MS;
                let w = who(node, session);
                match event {
                    0 | 1 => {
                        ticket += u64::from(flag);
                        let before = t.holder();
                        match t.request(w, (ticket, 0), head, now + 20 * MS, now).unwrap() {
                            Some(lease) => prop_assert_eq!(before, Some((w, lease))),
                            None => { waiting.insert(w, ticket); }
                        }
                        prop_assert!(t.holder().is_none_or(|(holder, _)| holder != w) || before.is_some());
                    }
                    2 => if let Some((_, lease)) = t.holder() {
                        prop_assert!(!t.release(lease.token + 1, flag, now));
                        prop_assert!(t.release(lease.token, flag, now));
                    },
                    3 => for gone in t.forget(|other| other == w) { waiting.remove(&gone); },
                    4 => if let Some((_, lease)) = t.holder() {
                        if limited || flag { t.progress(lease.token, now) } else { t.record_alive(lease.token, now) }
                        moved = now;
                    },
                    5 if flag && session == 1 => for gone in t.close(None) { prop_assert!(waiting.remove(&gone).is_some()); },
                    5 => head += 1,
                    _ => {
                        let mut before = t.holder();
                        let others = waiting.len();
                        for action in t.poll(now, flag.then_some(GrantCondition { term: 1, head }), |n, _| n != 3 || session != 3) {
                            match action {
                                Action::Grant { who, ticket, lease } => {
                                    prop_assert!(before.is_none() && tokens.insert(lease.token));
                                    prop_assert_eq!(waiting.remove(&who), Some(ticket));
                                    prop_assert_eq!(lease.head, head);
                                    moved = now;
                                }
                                Action::Expire(who) => prop_assert!(waiting.remove(&who).is_some()),
                                Action::Revoked(who) => {
                                    let dead = who.node == 3 && session == 3;
                                    prop_assert!(others > 0 && (dead || now - moved >= 30 * MS));
                                    prop_assert_eq!(before.take().map(|(holder, _)| holder), Some(who));
                                }
                            }
                        }
                    }
                }
                prop_assert_eq!(t.waiting(), waiting.len());
                let positions: Vec<_> = t.waiters.iter().map(|waiter| waiter.position).collect();
                prop_assert!(positions.is_sorted());
            }
            for action in t.poll(now + Duration::from_secs(1), None, up) {
                let Action::Expire(who) = action else { panic!("granted while closed") };
                prop_assert!(waiting.remove(&who).is_some());
            }
            prop_assert!(waiting.is_empty());
        }
    }
}
