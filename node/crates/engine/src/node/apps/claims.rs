//! Keeps the claims of apps that run on one node at a time: the leader's table ([`quire_node_apps::claim`]), and the
//! connections of apps that run on this node.

use crate::runtime::clock;
use quire_node_apps::claim::{ClaimTable, EXPIRY};
use quire_node_apps::heartbeat::{AppHeartbeat, HeartbeatResponse};
use quire_node_core::command::DbId;
use quire_node_core::lease::SessionId;
use quire_node_util::lock::lock;
use quire_node_util::name::FILES_SUFFIX;
use std::collections::{BTreeMap, HashMap};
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
    /// Claims that this node holds, with their apps, and the time before which no other node gets them.
    held: BTreeMap<u64, (String, Instant)>,
    /// The last heartbeat of each runner.
    heartbeats: BTreeMap<SessionId, LastHeartbeat>,
    /// Whether the node is about to stop, and hands its apps over.
    is_evacuating: bool,
    /// Connections that write under a claim.
    sessions: HashMap<SessionId, u64>,
    /// Claims whose apps have replicated files. An entry outlives its claim, so that late commits fail.
    files: HashMap<u64, FileBarrier>,
    /// Who has written each database while a claim was held.
    writers: HashMap<(u64, DbId), KnownWriters>,
}

#[derive(Debug)]
struct LastHeartbeat {
    heartbeat: AppHeartbeat,
    /// The runner's process, if it is visible here.
    pid: Option<u32>,
    at: Instant,
}

#[derive(Debug)]
struct FileBarrier {
    /// The database that holds the files.
    database: String,
    flushes: FlushSender,
    /// Whether the takeover is complete. Until then, only the app's own connections wait.
    is_ready: bool,
}

impl LocalClaims {
    /// The runners that may have processes under a claim. A frozen one isn't waited for.
    fn users(&self, claim: u64) -> impl Iterator<Item = &AppHeartbeat> {
        let recent = self.heartbeats.values().filter(|last| clock::since(last.at) < EXPIRY);
        recent.map(|last| &last.heartbeat).filter(move |heartbeat| heartbeat.claim == Some(claim))
    }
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

    /// Records that the leader has granted or renewed a claim of this node, on a request that was sent `age` ago.
    pub(crate) fn hold(&self, number: u64, app: &str, age: Duration) {
        lock(&self.local).held.insert(number, (app.to_owned(), clock::now() + EXPIRY.saturating_sub(age)));
    }

    /// Whether this node has an app's claim, as far as it knows.
    pub(crate) fn holds_app(&self, app: &str) -> bool {
        lock(&self.local).held.values().any(|(held, _)| held == app)
    }

    pub(crate) fn set_evacuating(&self) {
        lock(&self.local).is_evacuating = true;
    }

    pub(crate) fn is_evacuating(&self) -> bool {
        lock(&self.local).is_evacuating
    }

    /// Records a runner's heartbeat, and returns what this node knows by itself.
    pub(crate) fn record_heartbeat(
        &self,
        session: SessionId,
        pid: Option<u32>,
        heartbeat: &AppHeartbeat,
    ) -> HeartbeatResponse {
        let (mut local, now) = (lock(&self.local), clock::now());
        local.heartbeats.insert(session, LastHeartbeat { heartbeat: heartbeat.clone(), pid, at: now });
        let runners =
            || local.heartbeats.values().map(|last| &last.heartbeat).filter(|it| it.app == heartbeat.app);
        let primaries = runners().filter(|it| it.primary.is_some() && heartbeat.primary.is_none());
        let expiry = heartbeat.claim.and_then(|claim| local.held.get(&claim));
        HeartbeatResponse {
            valid_ms: expiry
                .map_or(0, |(_, expiry)| expiry.saturating_duration_since(now).as_millis() as u64),
            sidecars: heartbeat
                .claim
                .map_or(0, |claim| local.users(claim).filter(|it| it.primary.is_none()).count()),
            wanted_searches: runners().map(|it| it.wanted_searches).max().unwrap_or(0),
            job_began: runners()
                .filter(|it| it.wanted_searches > 0)
                .map(|it| it.job_began)
                .min()
                .unwrap_or(0),
            primary: primaries.max_by_key(|it| it.claim).cloned(),
            ..HeartbeatResponse::default()
        }
    }

    /// Whether a runner may still have processes under a claim.
    pub(crate) fn is_in_use(&self, claim: u64) -> bool {
        lock(&self.local).users(claim).next().is_some()
    }

    /// The claims under which the descendants of runners write, by the runner's process.
    pub(crate) fn inherited(&self) -> BTreeMap<u32, u64> {
        let local = lock(&self.local);
        local.heartbeats.values().filter_map(|last| last.pid.zip(last.heartbeat.inherited_claim())).collect()
    }

    pub(crate) fn lose(&self, number: u64) {
        let mut local = lock(&self.local);
        local.held.remove(&number);
        local.writers.retain(|(claim, _), _| *claim != number);
    }

    /// Whether this node has a claim, as far as it knows.
    pub(crate) fn is_held(&self, number: u64) -> bool {
        lock(&self.local).held.contains_key(&number)
    }

    /// Records that a connection writes under this claim.
    pub(crate) fn bind(&self, session: SessionId, number: u64) {
        lock(&self.local).sessions.insert(session, number);
    }

    /// Records the end of a connection.
    pub(crate) fn unbind(&self, session: SessionId) {
        let mut local = lock(&self.local);
        local.sessions.remove(&session);
        local.heartbeats.remove(&session);
    }

    /// Makes the commits under a claim wait for its app's files.
    pub(crate) fn set_files(&self, number: u64, database: String, flushes: FlushSender) {
        let LocalClaims { held, sessions, files, .. } = &mut *lock(&self.local);
        files.retain(|claim, _| held.contains_key(claim) || sessions.values().any(|used| used == claim));
        files.insert(number, FileBarrier { database, flushes, is_ready: false });
    }

    /// Makes all commits to the databases of a claim's app wait for its files.
    pub(crate) fn set_files_ready(&self, number: u64) {
        lock(&self.local).files.entry(number).and_modify(|barrier| barrier.is_ready = true);
    }

    pub(crate) fn files_of_claim(&self, number: u64) -> Option<FlushSender> {
        lock(&self.local).files.get(&number).map(|barrier| barrier.flushes.clone())
    }

    /// The apps with files that are active here, but for that of this connection.
    pub(crate) fn files_of_others(&self, session: SessionId) -> Vec<(String, FlushSender)> {
        let local = lock(&self.local);
        let is_other = |claim| local.held.contains_key(claim) && local.sessions.get(&session) != Some(claim);
        let others = local.files.iter().filter(|(claim, barrier)| barrier.is_ready && is_other(*claim));
        others
            .filter_map(|(_, it)| {
                Some((it.database.strip_suffix(FILES_SUFFIX)?.to_owned(), it.flushes.clone()))
            })
            .collect()
    }

    /// Where a connection requests a flush before it commits, if it has to.
    pub(crate) fn files_of(&self, session: SessionId, database: &str) -> Option<FlushSender> {
        let local = lock(&self.local);
        let barrier = local.files.get(local.sessions.get(&session)?)?;
        (barrier.database != database).then(|| barrier.flushes.clone())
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
