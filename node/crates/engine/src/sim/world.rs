//! The world: nodes and what connects them. Real nodes run over a simulated Raft, network and clock;
//! their files are in memory (`/dev/shm`).

use super::checker::Checker;
use super::failover::Outage;
use super::file_faults::FileFaults;
use super::model::Model;
use super::pairs::State;
use super::raft::{Entry, Replica, Role};
use super::restore::Backup;
use super::store::Bucket;
use super::witness::Milestone;
use super::{Visit, feed, logs};
use crate::node::Node;
use crate::node::machine::Machine;
use crate::runtime::clock;
use crate::tasks::RunningNode;
use quire_raft::rng::Rng;
use quire_raft::simulation::{Disk, Log, membership};
use quire_raft::{LogPosition, Payload, ProposeError, RaftStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};

pub(crate) const COMMIT_DEADLINE: Duration = Duration::from_secs(4);

/// The probabilities of faults in a run, in thousandths.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultRates {
    pub(crate) drop: u64,
    pub(crate) twice: u64,
    pub(crate) slow: u64,
    pub(crate) slow_sync: u64,
    /// The probability that blocking work has to wait for a thread.
    pub(crate) slow_work: u64,
    /// The probabilities that an app dies or stalls, at each step of a commit.
    pub(crate) dies: u64,
    pub(crate) stalls: u64,
}

/// A node that runs.
pub(crate) struct Live {
    pub(crate) node: Arc<Node>,
    pub(super) machine: Arc<Machine>,
    pub(super) status: watch::Sender<RaftStatus>,
    pub(super) flushed: watch::Sender<u64>,
    pub(super) is_receiving: AtomicBool,
    pub(super) incarnation: u64,
}

impl Live {
    /// Whether the node is receiving a snapshot.
    pub(super) fn is_receiving(&self) -> bool {
        self.is_receiving.load(Ordering::Relaxed)
    }
}

pub(super) struct Member {
    pub(super) replica: Replica,
    /// The node's log while it runs; `disk` holds what survives a stop.
    pub(super) log: Option<Log>,
    pub(super) disk: Disk,
    pub(super) live: Option<Arc<Live>>,
    pub(super) tasks: Option<RunningNode>,
    pub(super) incarnations: u64,
    pub(super) applying: bool,
    pub(super) reporting: bool,
    pub(super) syncing: bool,
    /// The tasks of its previous incarnation are still ending.
    pub(super) is_ending: bool,
    /// The number of entries that are durable in the node's databases.
    pub(super) durable: u64,
    /// The number of entries covered by a received snapshot, which may be ahead of the node's log.
    pub(super) ahead: u64,
    /// A copy of its directory from an earlier stop.
    pub(super) backup: Option<Backup>,
    /// Proposals of this node whose entry is in its log: term, and who waits.
    pub(super) pending: BTreeMap<u64, (u64, oneshot::Sender<Result<LogPosition, ProposeError>>)>,
}

#[derive(Default)]
pub(super) struct Inner {
    pub(super) members: BTreeMap<u64, Member>,
    /// By sender and receiver.
    pub(super) deltas: BTreeMap<(u64, u64), super::deltas::DeltaStream>,
    /// Pairs (from, to) between which nothing gets through.
    pub(super) cut: BTreeSet<(u64, u64)>,
    /// Whether a firewall rejects those packets, so that their senders needn't wait for a timeout.
    pub(super) rejects: bool,
    /// Pairs (from, to) between which only small messages get through.
    pub(super) narrow: BTreeSet<(u64, u64)>,
    /// The node that receives heartbeats, but no entries.
    pub(super) stalled_log: Option<u64>,
    /// The node, slot and database of each app that writes.
    pub(super) apps: Vec<(u64, u64, &'static str)>,
    /// The node whose app writes [`super::SOLO`].
    pub(super) solo_owner: u64,
    /// What was applied first at each index, with a hash of its payload.
    pub(super) committed: Vec<(LogPosition, u64)>,
    pub(super) commands: Vec<Payload>,
    /// How many apps have a database file open, by its inode.
    attached: BTreeMap<u64, usize>,
    /// The rare states that apps are in, with their node and database.
    pub(super) activities: Vec<Activity>,
    /// Apps begin no transaction before this time.
    lull: Option<Instant>,
    /// The apps of this node only poll until this time: their conditions fail, so they change nothing.
    polling: Option<(u64, Instant)>,
    /// The nodes that have failed in a run of leader changes.
    pub(super) outages: Vec<Outage>,
    /// The number of leadership transfers that have begun.
    pub(super) transfers: u64,
    /// Whether transactions may fail only with their node.
    pub(super) must_commit: bool,
    /// Stalled apps.
    stopped: BTreeSet<u32>,
}

type Activity = (u64, &'static str, State);

/// Marks an app as being in a rare state until this guard is dropped.
pub(crate) struct Active(Arc<World>, Activity);

impl Drop for Active {
    fn drop(&mut self) {
        let activities = &mut self.0.inner().activities;
        if let Some(at) = activities.iter().position(|activity| *activity == self.1) {
            activities.swap_remove(at);
        }
    }
}

/// Keeps an app stalled until it is dropped.
pub(crate) struct Stopped(Arc<World>, u32);

impl Drop for Stopped {
    fn drop(&mut self) {
        self.0.inner().stopped.remove(&self.1);
    }
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Profile {
    /// Whether the trace is printed.
    pub(crate) verbose: bool,
    /// Whether a lease times out while other writers wait.
    pub(crate) is_limited: bool,
    /// Whether nodes have the default settings for maintenance. Otherwise their sizes and intervals are so small that a
    /// run reaches them many times.
    pub(crate) has_defaults: bool,
    /// Members list their lease holders wrongly, or not at all.
    pub(crate) has_wrong_holders: bool,
    /// Each fault is healed before the next one, and all nodes must then be able to write.
    pub(crate) heals_each_fault: bool,
    /// The only faults are leader changes.
    pub(crate) has_only_failovers: bool,
    /// Nodes have a change feed.
    pub(crate) has_feeds: bool,
    /// The leader uploads to an archive.
    pub(crate) has_archive: bool,
    /// There are two nodes, and the archive is their witness.
    pub(crate) is_pair: bool,
    /// A node of a pair doesn't raise its term while it can't reach its peer.
    pub(crate) has_pre_vote: bool,
    /// Further apps pipeline their commits.
    pub(crate) has_pipelines: bool,
    /// The share of transactions that are sent in parts, in thousandths.
    pub(crate) large: u64,
    /// The share of transactions that only set or clear a flag, in thousandths.
    pub(crate) flags: u64,
    /// The share of transactions that may change nothing, depending on the flag, in thousandths.
    pub(crate) conditional: u64,
    /// Replicas and outcomes are only checked at the end, which shows how far a fault spreads.
    pub(crate) checks_at_end: bool,
}

pub(crate) struct World {
    this: Weak<World>,
    pub(crate) rates: Mutex<FaultRates>,
    rng: Mutex<Rng>,
    dir: PathBuf,
    pub(super) start: Instant,
    pub(super) profile: Profile,
    pub(super) checker: Checker,
    model: Mutex<Model>,
    file_faults: Mutex<FileFaults>,
    /// Each combination of rare states that a replica was in.
    pub(super) combinations: Mutex<BTreeSet<u32>>,
    pub(super) bucket: Bucket,
    /// What the change feeds of the nodes have on their disks.
    pub(super) feeds: Mutex<BTreeMap<u64, feed::Kept>>,
    fingerprint: Mutex<u64>,
    failure: Mutex<Option<String>>,
    failed: watch::Sender<bool>,
    /// Announces the id of a machine whose apps end, as in a power cut.
    pub(super) power: watch::Sender<u64>,
    /// Announces the steps by which a node of a pair changes the voters.
    pub(super) milestone: watch::Sender<Option<(u64, Milestone)>>,
    visits: Mutex<BTreeSet<Visit>>,
    inner: Mutex<Inner>,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("World")
    }
}

/// Writes a line of the trace.
macro_rules! note {
    ($world:expr, $($arg:tt)*) => { $world.note(format_args!($($arg)*)) };
}
pub(crate) use note;

impl World {
    pub(crate) fn new(dir: &Path, nodes: u64, rng: Rng, profile: Profile) -> Arc<World> {
        let now = clock::now();
        let members: Vec<_> = (1..=nodes).collect();
        let world = Arc::new_cyclic(|this| World {
            this: this.clone(),
            rates: Mutex::default(),
            rng: Mutex::new(rng),
            dir: dir.to_owned(),
            start: now,
            profile,
            checker: Checker::default(),
            model: Mutex::default(),
            file_faults: Mutex::default(),
            combinations: Mutex::default(),
            bucket: Bucket::default(),
            feeds: Mutex::default(),
            fingerprint: Mutex::default(),
            failure: Mutex::default(),
            failed: watch::Sender::new(false),
            power: watch::Sender::new(0),
            milestone: watch::Sender::new(None),
            visits: Mutex::default(),
            inner: Mutex::default(),
        });
        for id in &members {
            let position = LogPosition::default();
            let payload = Payload::Membership(membership(position, &members, &members));
            let first = Entry { position, payload };
            let disk = logs::with(*id, &first);
            let replica = Replica::new(*id, members.clone(), first, now);
            let member = Member {
                replica,
                log: None,
                disk,
                live: None,
                tasks: None,
                incarnations: 0,
                applying: false,
                reporting: false,
                syncing: false,
                is_ending: false,
                durable: 0,
                ahead: 0,
                backup: None,
                pending: BTreeMap::new(),
            };
            world.inner().members.insert(*id, member);
        }
        world
    }

    pub(super) fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        self.model.lock().unwrap()
    }

    pub(super) fn file_faults(&self) -> MutexGuard<'_, FileFaults> {
        self.file_faults.lock().unwrap()
    }

    pub(super) fn this(&self) -> Arc<World> {
        self.this.upgrade().expect("the world still exists")
    }

    pub(crate) fn rng<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap())
    }

    pub(crate) fn rates(&self) -> FaultRates {
        *self.rates.lock().unwrap()
    }

    /// A line of the trace.
    pub(crate) fn note(&self, what: std::fmt::Arguments<'_>) {
        let at = clock::since(self.start);
        let line = format!("{:>10.6} {what}", at.as_secs_f64());
        // The directory has another name in each process.
        let line = line.replace(&*self.dir.to_string_lossy(), "");
        let mut fingerprint = self.fingerprint.lock().unwrap();
        let mut hasher = DefaultHasher::new();
        (*fingerprint, &line).hash(&mut hasher);
        *fingerprint = hasher.finish();
        if self.profile.verbose {
            println!("{line}");
        }
    }

    /// The trace's hash, which is the same for every run of a seed.
    pub(crate) fn fingerprint(&self) -> u64 {
        *self.fingerprint.lock().unwrap()
    }

    /// Records a violation, which fails the run.
    pub(crate) fn fail(&self, what: impl Into<String>) {
        let what = what.into();
        note!(self, "VIOLATION: {what}");
        self.failure.lock().unwrap().get_or_insert(what);
        self.failed.send_replace(true);
    }

    /// Like [`Self::fail`], for the continuous checks, which a run may disable.
    pub(crate) fn fail_early(&self, what: impl Into<String>) {
        if !self.profile.checks_at_end {
            self.fail(what);
        }
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap().clone()
    }

    /// Records that the run has reached a situation.
    pub(crate) fn saw(&self, what: Visit) {
        self.visits.lock().unwrap().insert(what);
    }

    pub(crate) fn visits(&self) -> Vec<Visit> {
        self.visits.lock().unwrap().iter().copied().collect()
    }

    pub(crate) async fn until_failed(&self) {
        let _ = self.failed.subscribe().wait_for(|failed| *failed).await;
    }

    pub(crate) fn nodes(&self) -> Vec<u64> {
        self.inner().members.keys().copied().collect()
    }

    pub(crate) fn live(&self, id: u64) -> Option<Arc<Live>> {
        self.inner().members.get(&id).and_then(|member| member.live.clone())
    }

    /// Whether a node may be started.
    pub(crate) fn is_down(&self, id: u64) -> bool {
        self.inner().members.get(&id).is_some_and(|member| member.live.is_none() && !member.is_ending)
    }

    pub(crate) fn live_nodes(&self) -> Vec<u64> {
        let inner = self.inner();
        inner.members.iter().filter(|(_, member)| member.live.is_some()).map(|(id, _)| *id).collect()
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        let inner = self.inner();
        let leaders =
            inner.members.iter().filter(|(_, m)| m.live.is_some() && m.replica.role == Role::Leader);
        leaders.max_by_key(|(_, member)| member.replica.term).map(|(id, _)| *id)
    }

    /// Everything that was committed, in order, as far as a node has applied it.
    pub(crate) fn committed(&self) -> Vec<(LogPosition, Payload)> {
        let inner = self.inner();
        inner.committed.iter().map(|(at, _)| *at).zip(inner.commands.iter().cloned()).collect()
    }

    /// The committed entries from `from` to `to`, inclusive.
    pub(super) fn entries(&self, from: u64, to: u64) -> Vec<(LogPosition, Payload)> {
        let inner = self.inner();
        let all = inner.committed.iter().map(|(at, _)| *at).zip(inner.commands.iter().cloned());
        all.skip(from as usize).take((to + 1).saturating_sub(from) as usize).collect()
    }

    /// The index of the last committed entry.
    pub(crate) fn last_committed(&self) -> Option<u64> {
        self.inner().committed.last().map(|(at, _)| at.index)
    }

    pub(crate) fn database_path(&self, id: u64, name: &str) -> PathBuf {
        crate::db::storage::database_path(&self.node_dir(id).join("db"), name)
    }

    pub(super) fn node_dir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("n{id}"))
    }

    /// Records that an app has opened or closed a database.
    pub(crate) fn attach(&self, inode: u64, is_open: bool) {
        let mut inner = self.inner();
        let count = inner.attached.entry(inode).or_default();
        *count = if is_open { *count + 1 } else { *count - 1 };
    }

    pub(crate) fn stop(&self, pid: u32) -> Stopped {
        self.inner().stopped.insert(pid);
        Stopped(self.this(), pid)
    }

    pub(crate) fn is_stopped(&self, pid: u32) -> bool {
        self.inner().stopped.contains(&pid)
    }

    pub(crate) fn is_attached(&self, path: &Path) -> bool {
        let Ok(found) = std::fs::metadata(path) else { return false };
        self.inner().attached.get(&found.ino()).is_some_and(|count| *count > 0)
    }

    pub(super) fn enter(&self, node: u64, name: &'static str, state: State) -> Active {
        self.inner().activities.push((node, name, state));
        Active(self.this(), (node, name, state))
    }

    /// Keeps apps from beginning transactions for at least this long from now.
    pub(super) fn lull(&self, time: Duration) {
        note!(self, "no app writes for {time:?}");
        let lull = &mut self.inner().lull;
        *lull = (*lull).max(Some(clock::now() + time));
    }

    /// Lets the apps of a node change nothing for this long. A commit that can't complete would hold them all up.
    pub(super) fn poll_only(&self, node: u64, time: Duration) {
        note!(self, "the apps of node {node} only poll for {time:?}");
        self.inner().polling = Some((node, clock::now() + time));
    }

    pub(super) fn is_polling(&self, node: u64) -> bool {
        self.inner().polling.is_some_and(|(of, until)| of == node && clock::now() < until)
    }

    pub(super) fn end_lull(&self) {
        self.inner().lull = None;
    }

    pub(super) fn is_lull(&self) -> bool {
        self.inner().lull.is_some_and(|until| clock::now() < until)
    }
}
