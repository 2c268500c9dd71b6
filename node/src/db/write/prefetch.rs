//! Asks for a lease before the app does. An app that writes one transaction after the other, away from the leader,
//! saves a round trip for each: its node asks for the next lease with the proposal of a transaction, and the leader
//! grants it with the answer, unless another writer waits.
//!
//! The node returns the lease when another app here wants to write, or after a while ([`patience`]): an unused lease
//! delays a writer on another node no longer than that.
//!
//! An app that reads before it writes can *reserve* its turn: it gets the lease before it reads, so that no other
//! commit makes its snapshot old. As it may never write, it has no gate lock. Its lease is kept here, in the same
//! place, for [`RESERVED`] at most, even if others want to write. When the app acquires it, it becomes an ordinary
//! lease.

use crate::core::lease::{Lease, SessionId};
use crate::db::database::{Database, State};
use crate::db::write::admission::{Arrived, Writers};
use std::sync::Arc;
use std::time::Duration;

/// An app that asks for the lease within this time after a commit writes one transaction after the other. Its
/// node keeps the next lease for the same time.
pub fn patience(is_leader_far: bool) -> Duration {
    Duration::from_millis(if is_leader_far { 10 } else { 2 })
}

/// How long a turn is reserved for an app that reads first. That is enough between the first read and the
/// first write if the app only computes. If it waits for something else, others may write.
pub const RESERVED: Duration = Duration::from_millis(50);

/// The next lease of a session.
#[derive(Debug)]
pub(in crate::db) struct Ahead {
    pub(in crate::db) session: SessionId,
    /// The attempt that it belongs to.
    ticket: u64,
    /// The term of the leader that was asked.
    term: u64,
    /// How long it is kept.
    patience: Duration,
    /// The lease and the node that granted it, once it has arrived.
    pub(in crate::db) lease: Option<(Lease, u64)>,
    /// Whether the session was told, and is reading.
    is_reserved: bool,
}

impl Ahead {
    /// Whether it is the lease with this token.
    pub(in crate::db) fn has(&self, token: u64) -> bool {
        self.lease.is_some_and(|(lease, _)| lease.token == token)
    }
}

impl Writers {
    /// Whether an app here has its turn reserved.
    pub(in crate::db) fn is_reserved(&self) -> bool {
        self.ahead.as_ref().is_some_and(|ahead| ahead.is_reserved)
    }
}

impl Database {
    /// Notes that a session's next lease is being requested. Returns the ticket of that attempt.
    pub fn ask_ahead(self: &Arc<Self>, session: SessionId, patience: Duration) -> u64 {
        let mut state = self.state();
        let term = self.context.leadership.applied_term();
        self.end_ahead(&mut state, |_| true);
        state.writers.next_ticket += 1;
        let ticket = state.writers.next_ticket;
        let (lease, is_reserved) = (None, false);
        state.writers.ahead = Some(Ahead { session, ticket, term, patience, lease, is_reserved });
        ticket
    }

    /// Takes the leader's answer, with the lease or without it.
    pub fn came_ahead(self: &Arc<Self>, ticket: u64, lease: Option<Lease>, lessor: u64) {
        let mut state = self.state();
        let ahead = state.writers.ahead.take_if(|ahead| ahead.ticket == ticket);
        let asking = state.writers.grants.iter().find(|(_, waiting)| waiting.ticket == ticket);
        let asking = asking.map(|(session, _)| *session);
        match (lease, asking, ahead) {
            (Some(lease), Some(session), _) => {
                self.arrive(&mut state, Arrived { session, ticket, lease, lessor });
            }
            (None, Some(session), _) => self.ask(&mut state, session),
            (Some(lease), None, Some(ahead)) if state.writers.grants.is_empty() => {
                self.keep_ahead(&mut state, Ahead { lease: Some((lease, lessor)), ..ahead });
            }
            (Some(lease), None, _) => self.give_back(&mut state, lessor, lease, false),
            (None, None, _) => {}
        }
        self.advance(&mut state);
    }

    fn keep_ahead(self: &Arc<Self>, state: &mut State, ahead: Ahead) {
        let (ticket, patience) = (ahead.ticket, ahead.patience);
        state.writers.ahead = Some(ahead);
        let database = self.clone();
        self.context.spawn(async move {
            tokio::time::sleep(patience).await;
            let mut state = database.state();
            database.end_ahead(&mut state, |ahead| ahead.ticket == ticket);
            database.advance(&mut state);
        });
    }

    /// Notes that a session has its turn reserved, and reads first.
    pub(in crate::db) fn keep_reserved(self: &Arc<Self>, state: &mut State, arrived: Arrived) {
        let Arrived { session, ticket, lease, lessor } = arrived;
        let (term, lease) = (self.context.leadership.applied_term(), Some((lease, lessor)));
        self.keep_ahead(state, Ahead { session, ticket, term, patience: RESERVED, lease, is_reserved: true });
    }

    /// Whether a session already has the lease that it asks for, or will get it with an answer that is on its
    /// way.
    pub(in crate::db) fn has_ahead(self: &Arc<Self>, state: &mut State, session: SessionId) -> bool {
        let term = self.context.leadership.applied_term();
        let is_its = |ahead: &mut Ahead| ahead.session == session && ahead.term == term;
        let Some(ahead) = state.writers.ahead.take_if(is_its) else {
            self.end_ahead(state, |ahead| {
                ahead.lease.is_some() && (ahead.session == session || !ahead.is_reserved)
            });
            return false;
        };
        let Some(waiting) = state.writers.grants.get_mut(&session) else { return false };
        (waiting.ticket, waiting.is_asked, waiting.is_parked) = (ahead.ticket, true, false);
        match ahead.lease {
            Some((lease, lessor)) => {
                self.arrive(state, Arrived { session, ticket: ahead.ticket, lease, lessor });
            }
            None => state.writers.ahead = Some(ahead),
        }
        true
    }

    /// Returns such a lease if `is_it` accepts it. One that hasn't arrived yet is returned on arrival.
    pub(in crate::db) fn end_ahead(self: &Arc<Self>, state: &mut State, is_it: impl Fn(&Ahead) -> bool) {
        if let Some(Ahead { lease: Some((lease, lessor)), .. }) =
            state.writers.ahead.take_if(|ahead| is_it(ahead))
        {
            self.give_back(state, lessor, lease, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::command::DbId;
    use crate::core::lease::Who;
    use crate::db::context::{Context, Leases};
    use crate::db::registry::{Keep, Registry};
    use quire_raft::{LogPosition, NodeId};
    use quire_vfs::format::PageSize;
    use std::sync::{Mutex, Weak};
    use std::time::Instant;

    /// The leader, as far as its leases go.
    #[derive(Debug, Default)]
    struct Leader {
        asked: Mutex<Vec<SessionId>>,
        back: Mutex<Vec<u64>>,
    }

    impl Leases for Leader {
        fn acquire(self: Arc<Self>, _: Arc<Database>, session: SessionId, _: (u64, u32), _: Instant) {
            self.asked.lock().unwrap().push(session);
        }

        fn release(self: Arc<Self>, _: NodeId, _: DbId, token: u64, _: bool) {
            self.back.lock().unwrap().push(token);
        }

        fn look(self: Arc<Self>, _: Arc<Database>, _: Who, _: u64) {}
    }

    impl Leader {
        fn asked(&self) -> Vec<SessionId> {
            std::mem::take(&mut self.asked.lock().unwrap())
        }

        fn back(&self) -> Vec<u64> {
            std::mem::take(&mut self.back.lock().unwrap())
        }
    }

    const WAIT: Duration = Duration::from_secs(5);

    /// A database on a node that doesn't lead.
    async fn follower() -> (tempfile::TempDir, Arc<Leader>, Arc<Registry>, Arc<Database>) {
        crate::db::sql::register().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let context = Context::alone();
        let leader = Arc::new(Leader::default());
        let weak: Weak<dyn Leases> = Arc::downgrade(&(leader.clone() as Arc<dyn Leases>));
        context.leases.set(weak).unwrap();
        let keep = Keep { most: 4, idle: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(dir.path(), Arc::new(context), keep).unwrap());
        let position = LogPosition { term: 1, leader: 1, index: 1 };
        registry.create(position, "app", PageSize::DEFAULT).unwrap();
        let database = registry.open(DbId(1)).await.unwrap().unwrap();
        (dir, leader, registry, database)
    }

    #[tokio::test(start_paused = true)]
    async fn a_reserved_turn_keeps_others_out_for_a_moment_and_becomes_the_lease() {
        let (_dir, leader, _registry, database) = follower().await;
        let lease = |token| Lease { token, term: 1, head: 1 };
        let arrives = |session, token| {
            let ticket = database.state().writers.next_ticket;
            database.arrived(session, ticket, lease(token), 9);
        };
        let reserve = async |session, token| {
            let grant = database.acquire(session, WAIT, 0, true);
            assert_eq!(leader.asked(), [session]);
            arrives(session, token);
            assert_eq!(grant.await.unwrap().unwrap().token, token);
        };

        // Another app waits; the one that has read gets the lease, without a question.
        reserve(5, 1).await;
        assert_eq!(database.state().has_lease(5, 1), None, "it may not write yet");
        let mut other = database.acquire(6, WAIT, 0, false);
        assert_eq!((leader.asked(), leader.back()), (vec![6], vec![]));
        assert_eq!(database.acquire(5, WAIT, 0, false).await.unwrap().unwrap().token, 1);
        assert_eq!((database.state().has_lease(5, 1), leader.asked()), (Some(true), vec![]));
        assert!(other.try_recv().is_err());
        database.release(5, 1, false);
        assert_eq!(leader.back(), [1]);
        drop(other);
        database.gone(6);

        // It goes back when the app has only read, ends, or takes too long.
        reserve(5, 2).await;
        database.release(5, 2, false);
        assert_eq!(leader.back(), [2]);
        reserve(5, 3).await;
        database.gone(5);
        assert_eq!(leader.back(), [3]);
        reserve(5, 4).await;
        tokio::time::sleep(2 * RESERVED).await;
        assert_eq!(leader.back(), [4]);

        // The leader has ended it and let another app in, whose lease stays good.
        reserve(5, 5).await;
        let other = database.acquire(6, WAIT, 0, false);
        arrives(6, 6);
        assert_eq!(other.await.unwrap().unwrap().token, 6);
        leader.asked();
        let late = database.acquire(5, WAIT, 0, false);
        assert_eq!((leader.asked(), database.state().has_lease(6, 6)), (vec![5], Some(true)));
        drop(late);
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_lease_is_there_before_it_is_asked_for_and_goes_back_if_it_is_not() {
        const PATIENCE: Duration = Duration::from_millis(2);
        let (_dir, leader, _registry, database) = follower().await;
        let lease = |token| Some(Lease { token, term: 1, head: 1 });
        let (back, asked) = (|| leader.back(), || leader.asked());

        // It comes before the app asks, and after that.
        for (token, is_first) in [(1, true), (2, false)] {
            let ticket = database.ask_ahead(5, PATIENCE);
            let came = || database.came_ahead(ticket, lease(token), 9);
            if is_first {
                came();
            }
            let grant = database.acquire(5, WAIT, 0, false);
            if !is_first {
                came();
            }
            assert_eq!(grant.await.unwrap().unwrap().token, token);
            database.release(5, token, false);
            assert_eq!((asked(), back()), (vec![], vec![token]), "the app has committed nothing");
        }

        // The leader has another writer: the app gets in the queue.
        let ticket = database.ask_ahead(5, PATIENCE);
        let grant = database.acquire(5, WAIT, 0, false);
        assert!(asked().is_empty());
        database.came_ahead(ticket, None, 9);
        assert_eq!(asked(), [5]);
        drop(grant);
        database.gone(5);

        // The node gives it back after a while, when another app here asks, and when its own app ends.
        let ticket = database.ask_ahead(5, PATIENCE);
        database.came_ahead(ticket, lease(3), 9);
        tokio::time::sleep(2 * PATIENCE).await;
        assert_eq!(back(), [3]);
        let ticket = database.ask_ahead(5, PATIENCE);
        database.came_ahead(ticket, lease(4), 9);
        let other = database.acquire(6, WAIT, 0, false);
        assert_eq!((asked(), back()), (vec![6], vec![4]));
        drop(other);
        database.gone(6);
        let ticket = database.ask_ahead(5, PATIENCE);
        database.gone(5);
        database.came_ahead(ticket, lease(5), 9);
        assert_eq!(back(), [5]);
    }
}
