//! A deterministic simulation of the engine: complete nodes with all their background tasks, in one thread, over
//! a simulated Raft, network and clock. The seed determines the entire run.
//! `tests/README.md` explains how to run it.
//!
//! | module | what it is |
//! |---|---|
//! | [`world`] | the nodes, and all that a run keeps track of |
//! | [`lifecycle`] | how they start and how they crash |
//! | [`net`] | what connects them |
//! | [`deltas`] | the delta encoding of pages on their way |
//! | [`raft`] | a small Raft, as adverse as Raft may be |
//! | [`consensus`] | that Raft behind the product's interface |
//! | [`app`] | what SQLite and the VFS do for an app, with faults |
//! | [`readers`] | apps that only read, or query outcomes |
//! | [`files`] | the files that an app has open |
//! | [`ledger`] | what apps write |
//! | [`nemesis`] | faults of nodes and of the network |
//! | [`failover`] | leader changes, which must fail no transaction |
//! | [`witness`] | two nodes with a witness: their faults, and what must be true of them |
//! | [`file_faults`] | corruption, removed files, and changes while a node is down |
//! | [`restore`] | directories that are restored from backups |
//! | [`model`] | what each database must contain after each entry |
//! | [`check`] | what must be true after each step |
//! | [`checker`] | what must be true of the outcomes, and at the end of a run |
//! | [`violation`] | the error that a failed check returns |
//! | [`pairs`] | which rare states occurred together |
//! | [`logs`] | the log store of each node, on a disk in memory |
//! | [`disk`] | what a power cut leaves of the files of databases |
//! | [`times`] | the times of files |
//! | [`follower`] | how the feed finds the transactions of a database |
//! | [`store`] | the object store that nodes archive to |
//! | [`archive`] | what a restore from it must give |
//! | [`feed`] | a change feed, which checkpoints wait for |
//! | [`transfer`] | snapshots, and the streams that carry databases' states |
//! | [`liveness`] | whether every node can write again after a fault |
//! | [`idle`] | nodes that recover while no app writes |
//! | [`rest`] | whether the nodes have settled |
//! | [`random`] | random numbers of the system |
//! | [`threads`] | threads that block, one at a time |
//!
//! Each run draws which faults happen, and how often. Some runs heal each fault before the next; in the others, faults
//! overlap. At its end all faults are healed and the cluster has to settle. Then one node misses the last writes, the
//! others purge them, and nodes stop and start while no app writes. Besides the invariants of [`checker`], this must hold:
//!
//! - Every request of an app gets a response within its deadline. After healing, each app can write again within a minute, and all
//!   nodes reach the same state.
//! - Every node can apply and restart. No node fences a database, unless its files were corrupted, or it couldn't
//!   receive a state. Corruption is repaired, and abandoned large transactions are voided, without a write.
//! - Once a quorum runs, each database can be opened on each node within a minute, although no app writes.
//! - After a crash a log opens with everything that was reported as synced, the vote, and nothing that was never written.
//! - Nothing panics, nothing keeps a crashed node in memory, and two runs of a seed are identical.

mod app;
mod archive;
mod check;
mod checker;
mod consensus;
mod deltas;
mod disk;
mod failover;
mod feed;
mod file_faults;
mod files;
mod follower;
mod idle;
mod ledger;
mod lifecycle;
mod liveness;
mod logs;
mod model;
mod nemesis;
mod net;
mod pairs;
mod raft;
mod random;
mod readers;
mod rest;
mod restore;
mod store;
mod tests;
pub(crate) mod threads;
mod times;
mod transfer;
mod violation;
mod witness;
mod world;

use crate::runtime::clock;
use app::App;
use checker::Sum;
use liveness::HEAL_TIMEOUT;
use nemesis::{Fault, Nemesis};
use quire_node_archive::store::Archive;
use quire_node_core::rule::{RuleChecks, SIMULATED_CHECKS};
use quire_raft::DUMMY_LEADER;
use quire_raft::rng::Rng;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use world::{FaultRates, Profile, World};

pub(crate) use world::note;

/// The database that is never dropped.
const MAIN: &str = "main";
/// The database that is dropped and created again.
const OTHER: &str = "other";
/// The database that only one node at a time writes.
const SOLO: &str = "solo";
/// The slots of the apps that pipeline their commits. The last of them writes to [`OTHER`].
const PIPELINED_SLOTS: std::ops::Range<u64> = 4..8;
/// The slot of the app that writes to [`SOLO`].
const SOLO_SLOT: u64 = 8;

/// The simulation's hooks in a node's context.
#[derive(Debug, Default)]
pub(crate) struct Hooks {
    simulated: Option<Simulated>,
    /// For tests without a simulation: whether an app counts as having each database open.
    has_apps: bool,
}

#[derive(Debug)]
struct Simulated {
    world: Arc<World>,
    node: u64,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Hooks {
    fn of(world: Arc<World>, node: u64) -> Hooks {
        Hooks { simulated: Some(Simulated { world, node, tasks: Mutex::default() }), has_apps: false }
    }

    /// The hooks of a node that isn't simulated, and whose databases count as open in an app.
    pub(crate) fn with_apps() -> Hooks {
        Hooks { simulated: None, has_apps: true }
    }

    pub(crate) fn is_simulated(&self) -> bool {
        self.simulated.is_some()
    }

    /// Registers a new task of the node, so that a crash can abort it.
    pub(crate) fn started(&self, task: AbortHandle) {
        let Some(simulated) = self.simulated.as_ref() else { return };
        let mut tasks = simulated.tasks.lock().unwrap();
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(task);
    }

    /// Runs blocking work on a simulated thread.
    pub(crate) fn run(&self, work: Box<dyn FnOnce() + Send>) {
        let Some(simulated) = self.simulated.as_ref() else { return };
        let (world, node) = (simulated.world.clone(), simulated.node);
        let slow = world.rates().slow_work;
        let delay = world.rng(|rng| if rng.chance(slow) { rng.millis(2, 200) } else { rng.micros(1, 300) });
        self.started(
            tokio::runtime::Handle::current()
                .spawn(async move {
                    tokio::time::sleep(delay).await;
                    let waits = || {
                        world.poll_power();
                        check::step(&world, node);
                    };
                    threads::drive(work, waits).await;
                })
                .abort_handle(),
        );
    }

    /// Blocks until a condition holds. It always yields briefly, so that other work interleaves as with a real thread.
    pub(crate) fn wait_for(&self, time_limit: Duration, holds: impl Fn() -> bool) -> bool {
        let Some(simulated) = self.simulated.as_ref().filter(|_| threads::is_simulated()) else {
            return holds();
        };
        let deadline = clock::now() + time_limit;
        threads::sleep(
            simulated.world.rng(|rng| if rng.chance(500) { rng.micros(1, 100) } else { rng.millis(0, 30) }),
        );
        while !holds() {
            if clock::now() >= deadline {
                return false;
            }
            threads::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Aborts all tasks of the node at their await points.
    fn abort(&self) {
        let Some(simulated) = self.simulated.as_ref() else { return };
        simulated.tasks.lock().unwrap().drain(..).for_each(|task| task.abort());
    }

    /// The archive in the simulated store.
    pub(crate) fn archive(&self) -> Option<Archive> {
        let Simulated { world, node, .. } = self.simulated.as_ref()?;
        Some(Archive::on_store(Arc::new(store::FaultyStore { world: world.clone(), node: *node })))
    }

    /// Whether an app is stalled.
    pub(crate) fn is_stopped(&self, pid: u32) -> Option<bool> {
        self.simulated.as_ref().map(|simulated| simulated.world.is_stopped(pid))
    }

    /// Whether an app has the database open.
    pub(crate) fn is_attached(&self, path: &Path) -> bool {
        self.simulated.as_ref().map_or(self.has_apps, |simulated| simulated.world.is_attached(path))
    }
}

/// A rule of the product that a test disables, to check that the simulation detects the resulting failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Only the holder of the lease may send a transaction, and only on the last entry.
    Lease,
    /// An entry changes a database only if its base is the last entry.
    Base,
    /// An entry counts only in the term of its lease.
    Term,
    /// A transaction that was reported as not committed is never admitted later.
    Bar,
    /// Once a WAL is dropped, the records of what was published in it are void.
    Void,
    /// Every writer of the WAL holds the gate lock.
    GateLock,
    /// Log entries are on disk before they are acknowledged.
    Sync,
    /// What a checkpoint has copied is synced before it is recorded as durable.
    Checkpoint,
    /// What was published is known to be committed after a restart.
    Memory,
    /// A checkpoint discards nothing that the change feed has yet to read.
    FeedWatermark,
    /// A replica that differs from its database's head is fenced.
    Head,
    /// The leader voids a large transaction whose writer is gone.
    Abandoned,
    /// An offline change is adopted only if it was made on the last entry.
    Proof,
    /// A quorum confirms the snapshot of a write transaction that changes nothing.
    Confirm,
    /// An app sends a refused transaction again under a new id.
    NewId,
    /// What has outlived its deadline is settled.
    Deadlines,
    /// The store keeps the files that it has acknowledged.
    Store,
    /// The store lets only one node create `M.winner`.
    AtomicCreate,
    /// A leader closes a membership with two voters before it demotes one.
    Close,
    /// A winner votes for the dummy leader before it reads the end of its log.
    Fence,
    /// A leader that commits nothing resigns.
    Progress,
}

impl Rule {
    const ALL: [Rule; 21] = [
        Rule::Lease,
        Rule::Base,
        Rule::Term,
        Rule::Bar,
        Rule::Void,
        Rule::GateLock,
        Rule::Sync,
        Rule::Checkpoint,
        Rule::Memory,
        Rule::FeedWatermark,
        Rule::Head,
        Rule::Abandoned,
        Rule::Proof,
        Rule::Confirm,
        Rule::NewId,
        Rule::Deadlines,
        Rule::Store,
        Rule::AtomicCreate,
        Rule::Close,
        Rule::Fence,
        Rule::Progress,
    ];

    /// Parses a comma-separated list of rule names.
    fn named(names: &str) -> Vec<Rule> {
        Rule::ALL
            .into_iter()
            .filter(|rule| names.split(',').any(|name| name == format!("{rule:?}")))
            .collect()
    }
}

thread_local! {
    static BROKEN: RefCell<Vec<Rule>> = const { RefCell::new(Vec::new()) };
    static WALL: Cell<Option<(u64, Instant)>> = const { Cell::new(None) };
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Whether a rule is disabled in this thread's simulation.
pub(crate) fn is_broken(rule: Rule) -> bool {
    BROKEN.with_borrow(|broken| broken.contains(&rule))
}

fn set_wall_clock(micros: u64, start: Instant) {
    WALL.set(Some((micros, start)));
}

/// Microseconds on the wall clock of the node that was started last.
pub(crate) fn wall_clock() -> Option<u64> {
    let (micros, start) = WALL.get()?;
    Some(micros + clock::since(start).as_micros() as u64)
}

/// Situations that at least some seeds must reach: the states of a database that recovers (`db/database/recovering.rs`), the ways
/// out of them, and writers that lose their lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Visit {
    /// A node starts after an interrupted checkpoint.
    Begun,
    /// A node is started, and its files may lack what was published.
    Published,
    /// A node is started, and a state of another node waits to be installed.
    Sealed,
    /// A node's log didn't record that what its databases need is committed.
    Remembered,
    /// A node has received a snapshot.
    Snapshot,
    /// A node can't read a database while no app writes.
    Idle,
    /// A writer that stalled, or was cut off, was refused.
    GaveWay,
    /// A leader behind a narrow path was replaced, and didn't return.
    Resigned,
    /// A node has committed an offline change.
    Adopted,
    /// A restore has confirmed what a node reports of the archive.
    Archived,
    /// A node refuses a snapshot that is older than its log, and names a database that was dropped since.
    LateSnapshot,
    /// All nodes were restarted, and all lack the same last entries until they have a leader.
    LackingAlike,
    /// A transaction that began on an undecided one has committed.
    CommittedOnTip,
    /// A transaction that began on an undecided one was refused.
    RefusedOnTip,
    /// A write transaction has succeeded without changing a page.
    Unchanged,
    /// A transaction has committed after its app sent it again.
    Resent,
    /// A leader with a fenced replica has handed over.
    FencedLeader,
    /// The leadership has moved once to a fitter node, and has stayed there.
    SettledLeader,
    /// A successor that had failed to take over got no second transfer.
    HeldDown,
    /// A node of a ready pair has committed alone after a failure.
    Survived,
    /// A stopping node has lent its vote.
    LentVote,
    /// The link has failed between a promotion and the open of the next membership.
    Flapped,
    /// A node's create of `M.winner` has succeeded after its crash.
    DeadWinner,
    /// A winner has seen a higher vote between its fence and its append.
    RefusedTakeover,
}

impl Visit {
    /// Those that the long form must reach.
    const ALL: [Visit; 20] = [
        Visit::Begun,
        Visit::Published,
        Visit::Sealed,
        Visit::Remembered,
        Visit::Snapshot,
        Visit::Idle,
        Visit::GaveWay,
        Visit::Adopted,
        Visit::Archived,
        Visit::LateSnapshot,
        Visit::LackingAlike,
        Visit::CommittedOnTip,
        Visit::RefusedOnTip,
        Visit::Unchanged,
        Visit::Resent,
        Visit::Survived,
        Visit::LentVote,
        Visit::Flapped,
        Visit::DeadWinner,
        Visit::RefusedTakeover,
    ];
}

/// The options of a run, besides its seed.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) broken: Vec<Rule>,
    /// The faults to inject; if empty, the seed chooses.
    pub(crate) faults: Vec<Fault>,
    pub(crate) verbose: bool,
    /// See [`Profile::checks_at_end`].
    pub(crate) checks_at_end: bool,
    /// The maximum number of faults to inject.
    pub(crate) steps: u64,
}

impl Options {
    fn is_pair(&self) -> bool {
        self.faults.contains(&Fault::Pair)
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            broken: Vec::new(),
            faults: Vec::new(),
            verbose: false,
            checks_at_end: false,
            steps: u64::MAX,
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) failure: Option<String>,
    pub(crate) fingerprint: u64,
    pub(crate) sum: Sum,
    /// The number of injected faults.
    pub(crate) steps: u64,
    /// The number of committed takeovers in a pair.
    pub(crate) takeovers: usize,
    pub(crate) visits: Vec<Visit>,
    /// The combinations of rare states that replicas were in.
    pub(crate) combinations: Vec<u32>,
    pub(crate) virtual_time: Duration,
}

/// Runs a seed.
pub(crate) fn run(seed: u64, options: &Options) -> Report {
    crate::db::sql::register().expect("the VFS");
    BROKEN.set(options.broken.clone());
    let checks = SIMULATED_CHECKS.replace(RuleChecks {
        base: !is_broken(Rule::Base),
        term: !is_broken(Rule::Term),
        lease: !is_broken(Rule::Lease),
        bar: !is_broken(Rule::Bar),
    });
    let dir = tempfile::Builder::new()
        .prefix(&format!("quire-sim-{}-", std::process::id()))
        .tempdir_in("/dev/shm")
        .expect("a directory in memory");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime");
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|panic| {
        // A panic of the main task leaves no report.
        eprintln!("{panic}");
        PANICS.with_borrow_mut(|panics| panics.push(panic.to_string()));
    }));
    disk::begin(dir.path());
    let mut report = runtime.block_on(simulate(seed, options, dir.path()));
    runtime.shutdown_timeout(Duration::ZERO);
    disk::end();
    std::panic::set_hook(hook);
    if let Some(panic) = PANICS.take().into_iter().next() {
        report.failure.get_or_insert(panic);
    }
    BROKEN.take();
    SIMULATED_CHECKS.set(checks);
    WALL.set(None);
    report
}

async fn simulate(seed: u64, options: &Options, dir: &Path) -> Report {
    let start = clock::now();
    let mut rng = Rng::new(seed);
    let is_pair = options.is_pair();
    let nodes = if is_pair {
        2
    } else if rng.chance(850) {
        3
    } else {
        5
    };
    let calm = rng.chance(100);
    let mut some = |most: u64| if calm || rng.chance(300) { 0 } else { rng.below(most) };
    let mut rates = FaultRates {
        drop: some(60),
        twice: some(60),
        slow: some(60),
        slow_sync: some(100),
        slow_work: some(200),
        dies: some(25),
        stalls: some(25),
    };
    // Use high fault rates in some runs, and whenever a rule is disabled.
    let is_storm = !options.broken.is_empty() || seed.is_multiple_of(4);
    if is_storm {
        rates =
            FaultRates { drop: 60, twice: 60, slow: 150, slow_sync: 150, slow_work: 0, dies: 15, stalls: 50 };
    }
    let is_swarm = !is_storm && !is_pair && !seed.is_multiple_of(10);
    let has_only_failovers = options.faults == [Fault::Failover];
    if has_only_failovers {
        rates = FaultRates::default();
    }
    let nemesis = Nemesis::new(&mut rng, options, is_storm, is_swarm);
    // With a limit, a lease times out while other writers wait; without one, only if its holder stalls.
    let is_limited = !has_only_failovers && (!options.broken.is_empty() || seed.is_multiple_of(2));
    // No feeds if another rule is disabled, as their failures wouldn't be specific to that rule.
    let has_feeds =
        options.broken.is_empty() && !seed.is_multiple_of(2) || options.broken == [Rule::FeedWatermark];
    let profile = Profile {
        has_defaults: rng.chance(500),
        has_wrong_holders: !has_only_failovers && seed % 7 < 2,
        has_only_failovers,
        has_feeds,
        // A simulated upgrade erases a node's epochs, which no real one does.
        has_archive: options.broken.is_empty()
            && rng.chance(500)
            && options.faults.is_empty()
            && !nemesis.may_inject(Fault::Upgrade)
            || options.faults.contains(&Fault::StoreOutage)
            || is_pair,
        is_pair,
        has_pre_vote: is_pair && rng.chance(600),
        has_pipelines: matches!(options.broken[..], [] | [Rule::Confirm]) && seed.is_multiple_of(3),
        is_limited,
        heals_each_fault: options.broken.is_empty() && !has_only_failovers && seed % 5 == 2,
        large: rng.pick(&[0, 100, 400, 900]),
        flags: rng.pick(&[0, 0, 300, 700]),
        conditional: rng.pick(&[0, 200, 500, 800]),
        verbose: options.verbose,
        checks_at_end: options.checks_at_end,
    };
    let world = World::new(dir, nodes, rng, profile);
    note!(
        world,
        "seed {seed}: {nodes} nodes, {rates:?}, {} large and {} flags of 1000",
        profile.large,
        profile.flags
    );
    let checker = &world.checker;
    let mut sum = Sum::default();
    let mut steps = 0;
    {
        let run = async {
            play(&world, nemesis, rates, &mut steps).await;
            if world.failure().is_none() {
                sum = checker.verify(&world);
            }
        };
        tokio::pin!(run);
        tokio::select! {
            biased;
            () = &mut run => {}
            () = world.until_failed() => {}
            () = archive::audit(&world), if profile.has_archive => {}
        }
    }
    checker.finish();
    let virtual_time = clock::since(start);
    let (failure, fingerprint) = (world.failure(), world.fingerprint());
    for id in world.nodes() {
        world.crash(id, false).await;
    }
    if failure.is_none() {
        world.check_logs();
    }
    let visits = world.visits();
    let combinations = world.combinations.lock().unwrap().iter().copied().collect();
    Report {
        failure: failure.or(world.failure()),
        fingerprint,
        sum,
        steps,
        takeovers: world.committed().iter().filter(|(at, _)| at.leader == DUMMY_LEADER).count(),
        visits,
        combinations,
        virtual_time,
    }
}

/// A run: a cluster starts, runs apps under faults, and must settle.
async fn play(world: &Arc<World>, nemesis: Nemesis, rates: FaultRates, steps: &mut u64) {
    let (ids, checker) = (world.nodes(), &world.checker);
    ids.iter().for_each(|id| world.start(*id));
    tokio::spawn(world.clone().tick());
    tokio::spawn(check::audit(world.clone()));
    until(world, HEAL_TIMEOUT, "there is no leader", || world.leader().is_some()).await;
    for name in [MAIN, OTHER, SOLO] {
        nemesis::create(world, name);
    }
    let mut apps = Vec::new();
    for node in &ids {
        for (slot, name) in [MAIN, MAIN, OTHER].into_iter().enumerate() {
            if ids.len() == 3 || slot > 0 {
                apps.push(App { world: world.clone(), node: *node, slot: slot as u64, name });
            }
        }
        apps.push(App { world: world.clone(), node: *node, slot: SOLO_SLOT, name: SOLO });
        // On two nodes, so that their shared leases compete.
        for slot in PIPELINED_SLOTS.filter(|_| world.profile.has_pipelines && *node <= 2) {
            let name = if slot + 1 == PIPELINED_SLOTS.end { OTHER } else { MAIN };
            apps.push(App { world: world.clone(), node: *node, slot, name });
        }
    }
    world.inner().apps = apps.iter().map(|app| (app.node, app.slot, app.name)).collect();
    world.inner().solo_owner = world.rng(|rng| rng.pick(&ids));
    tokio::spawn(readers::query_outcomes(world.clone()));
    for node in &ids {
        tokio::spawn(readers::read(world.clone(), *node));
        let name = if world.rng(|rng| rng.chance(800)) { MAIN } else { OTHER };
        tokio::spawn(App { world: world.clone(), node: *node, slot: 3, name }.read_fresh());
    }
    let running: Vec<_> = apps.into_iter().map(|app| tokio::spawn(app.run())).collect();
    tokio::time::sleep(Duration::from_millis(200)).await;
    if world.profile.is_pair {
        witness::heal(world).await;
    }
    *world.rates.lock().unwrap() = rates;
    world.inner().must_commit = world.profile.has_only_failovers;
    nemesis.inject_all(world, steps).await;

    liveness::end_faults(world);
    if world.rng(|rng| rng.chance(500)) {
        world.lull(10 * HEAL_TIMEOUT);
        // Check while no app writes, as a later write would void the abandoned transaction.
        let is_void = || !world.model().histories().any(|(_, history)| history.has_open_large_txn());
        until(world, HEAL_TIMEOUT, "an abandoned large transaction is not voided", is_void).await;
    }
    liveness::repair(world).await;
    liveness::check(world).await;
    world.inner().must_commit = false;
    idle::miss_last_writes(world).await;
    checker.finish();
    for app in running {
        if tokio::time::timeout(HEAL_TIMEOUT, app).await.is_err() {
            world.fail("an app does not end");
        }
    }
    idle::recover(world).await;
    if world.profile.is_pair {
        witness::heal(world).await;
    }
    rest::open_all(world).await;
    until(world, HEAL_TIMEOUT, "nodes do not converge", || rest::is_at_rest(world)).await;
    if world.profile.has_archive {
        archive::settle(world).await;
    }
}

/// Waits for a condition. A timeout is a violation.
async fn until(world: &Arc<World>, time_limit: Duration, what: &str, holds: impl Fn() -> bool) {
    let deadline = clock::now() + time_limit;
    while !holds() && world.failure().is_none() {
        if clock::now() >= deadline {
            rest::describe(world);
            return world.fail(format!("{what}, {time_limit:?} after all is well"));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
