//! Keeps the claims of apps that run on one node at a time: the leader's table ([`quire_node_core::claim`]), and the
//! connections of apps that run on this node.

use crate::runtime::clock;
use quire_node_core::claim::{ClaimTable, EXPIRY};
use quire_node_core::command::DbId;
use quire_node_core::lease::SessionId;
use quire_node_util::lock::lock;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Requests a flush of an app's files, and gets its result.
pub(crate) type FlushSender = mpsc::UnboundedSender<oneshot::Sender<Result<(), String>>>;

#[derive(Debug, Default)]
pub(crate) struct Claims {
    table: Mutex<ClaimTable>,
    local: Mutex<LocalClaims>,
}

#[derive(Debug, Default)]
struct LocalClaims {
    /// Claims that this node holds.
    held: BTreeSet<u64>,
    /// Connections that write under a claim.
    sessions: HashMap<SessionId, u64>,
    /// Claims whose apps have replicated files, with the database that holds those. An entry outlives its claim, so that late commits fail.
    files: HashMap<u64, (String, FlushSender)>,
    /// Who has written each database while a claim was held.
    writers: HashMap<(u64, DbId), KnownWriters>,
}

#[derive(Debug)]
struct KnownWriters {
    /// The database's last entry, when the claim's app last wrote or began to.
    last: u64,
    /// When another writer's commit was last found.
    other_at: Option<Instant>,
}

impl Claims {
    /// Records that this node leads in this term. New claims wait until earlier ones have expired, unless this node is
    /// the only member.
    pub(crate) fn begin(&self, term: u64, is_alone: bool) {
        let grant_delay = if is_alone { Duration::ZERO } else { EXPIRY };
        lock(&self.table).begin(term, clock::now() + grant_delay);
    }

    /// The leader's table, in the term in which this node leads.
    pub(crate) fn table(&self, term: u64) -> MutexGuard<'_, ClaimTable> {
        let mut table = lock(&self.table);
        table.begin(term, clock::now() + EXPIRY);
        table
    }

    /// Records a claim of this node.
    pub(crate) fn hold(&self, number: u64) {
        lock(&self.local).held.insert(number);
    }

    pub(crate) fn lose(&self, number: u64) {
        let mut local = lock(&self.local);
        local.held.remove(&number);
        local.writers.retain(|(claim, _), _| *claim != number);
    }

    /// Whether this node has a claim, as far as it knows.
    pub(crate) fn is_held(&self, number: u64) -> bool {
        lock(&self.local).held.contains(&number)
    }

    /// Records that a connection writes under this claim.
    pub(crate) fn bind(&self, session: SessionId, number: u64) {
        lock(&self.local).sessions.insert(session, number);
    }

    /// Records the end of a connection.
    pub(crate) fn unbind(&self, session: SessionId) {
        lock(&self.local).sessions.remove(&session);
    }

    /// Makes the commits under a claim wait for its app's files.
    pub(crate) fn set_files(&self, number: u64, database: String, flushes: FlushSender) {
        let LocalClaims { held, sessions, files, .. } = &mut *lock(&self.local);
        files.retain(|claim, _| held.contains(claim) || sessions.values().any(|used| used == claim));
        files.insert(number, (database, flushes));
    }

    /// Where a connection requests a flush before it commits, if it has to.
    pub(crate) fn files_of(&self, session: SessionId, database: &str) -> Option<FlushSender> {
        let local = lock(&self.local);
        let (own, flushes) = local.files.get(local.sessions.get(&session)?)?;
        (own != database).then(|| flushes.clone())
    }

    /// Records that a connection with a claim begins to write on entry `base`. Returns how long ago a writer without that
    /// claim was last noticed.
    pub(crate) fn record_grant(&self, claim: u64, database: DbId, base: u64) -> Option<Duration> {
        let mut local = lock(&self.local);
        let known =
            local.writers.entry((claim, database)).or_insert(KnownWriters { last: base, other_at: None });
        if std::mem::replace(&mut known.last, base) != base {
            known.other_at = Some(clock::now());
        }
        known.other_at.map(clock::since)
    }

    /// Records a connection's commit, for [`Claims::record_grant`].
    pub(crate) fn record_commit(&self, session: SessionId, database: DbId, index: u64) {
        let LocalClaims { sessions, writers, .. } = &mut *lock(&self.local);
        if let Some(known) = sessions.get(&session).and_then(|claim| writers.get_mut(&(*claim, database))) {
            known.last = index;
        }
    }

    /// The claim under which a connection writes, if it needs one.
    pub(crate) fn of(&self, session: SessionId) -> Option<u64> {
        lock(&self.local).sessions.get(&session).copied()
    }
}
