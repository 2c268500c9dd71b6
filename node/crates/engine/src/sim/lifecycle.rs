//! How a node starts, what runs on it, and how it crashes.

use super::consensus::RaftHandle;
use super::violation::Violation;
use super::world::{COMMIT_DEADLINE, Live, Member, World, note};
use super::{Hooks, Visit, archive, check, disk, feed, times};
use crate::config::Config;
use crate::config::args::NodeArgs;
use crate::db::context::Context;
use crate::db::storage::incoming::Incoming;
use crate::db::storage::side_file::SideFile;
use crate::gate::historical::ViewSource;
use crate::gate::session;
use crate::maintenance::checkpointer::checkpoint_all;
use crate::node::Node;
use crate::node::archived::HistoryError;
use crate::node::machine::Machine;
use crate::runtime::boot::Boot;
use crate::runtime::clock;
use crate::startup;
use crate::tasks::RunningNode;
use crate::uploader;
use futures_util::future::BoxFuture;
use quire_node_archive::ArchiveError;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_archive::history::view::HistoricalView;
use quire_raft::{ClusterKey, Latencies, StateMachine};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::watch;

/// Short, like the commit deadline, so that stalled apps outlast it.
const LEASE_TIMEOUT_MS: u64 = 1000;

impl World {
    pub(crate) fn start(&self, id: u64) {
        if !self.is_down(id) {
            return;
        }
        let dir = self.node_dir(id);
        // Clocks of machines differ, and may be set while a node is down.
        super::set_wall_clock(
            self.rng(|rng| rng.millis(3_000_000, 3_020_000)).as_micros() as u64,
            self.start,
        );
        let (live, tasks) = match self.open(id, &dir) {
            Ok(opened) => opened,
            Err(why) => return self.fail(format!("node {id} does not start: {why}")),
        };
        let mut inner = self.inner();
        if let Some(member) = inner.members.get_mut(&id) {
            (member.live, member.tasks) = (Some(Arc::new(live)), Some(tasks));
            (member.applying, member.reporting, member.syncing) = (false, false, false);
        }
        drop(inner);
        note!(self, "node {id} started");
        check::step(self, id);
        self.changed(id);
    }

    fn config(&self, id: u64, dir: &Path) -> Result<Config, Violation> {
        let args = NodeArgs {
            data_dir: Some(dir.to_owned()),
            node_id: Some(id),
            node_name: Some(format!("n{id}")),
            http_adv_addr: Some(format!("n{id}:1")),
            raft_adv_addr: Some(format!("n{id}:2")),
            commit_timeout_ms: Some(COMMIT_DEADLINE.as_millis() as u64),
            stopped_timeout_ms: Some(LEASE_TIMEOUT_MS),
            lease_timeout_ms: self.profile.is_limited.then_some(LEASE_TIMEOUT_MS),
            changes: if self.profile.has_feeds { vec!["*".into()] } else { Vec::new() },
            archive: self.profile.has_archive.then(|| archive::URL.into()),
            witness: self.profile.is_pair,
            ..NodeArgs::default()
        };
        let mut config = Config::new(args).map_err(Violation::new)?;
        config.invitation_key = Some(ClusterKey::from_bytes([0; 32]));
        if !self.profile.has_defaults {
            config.databases.checkpoint_bytes = 64 << 10;
            config.databases.checkpoint_idle = Some(Duration::from_secs(1));
            config.log_retain_bytes = self.rng(|rng| rng.pick(&[0, 64 << 10]));
            config.open_limits.max_open = 4;
            config.open_limits.idle_timeout = Duration::from_millis(500);
            config.scrub_interval = Duration::from_secs(3);
            config.leader_window = Duration::from_secs(1);
        }
        Ok(config)
    }

    fn open(&self, id: u64, dir: &Path) -> Result<(Live, RunningNode), Violation> {
        let config = self.config(id, dir)?;
        let (mut context, requests) = Context::new(config.node_id, config.databases);
        context.sim = Hooks::of(self.this(), id);
        self.inspect_files(&dir.join("db"));
        let opened = startup::open_with(config, context, requests).map_err(Violation::new)?;
        let machine = opened.machine();
        let applied = machine.applied().map_err(Violation::new)?;
        let durable = applied.position.map_or(0, |at| at.index + 1);
        let all = self.first(u64::MAX);
        let (status, incarnation) = {
            let mut inner = self.inner();
            let member = inner.members.get_mut(&id).expect("a member");
            if applied.ahead {
                member.ahead = member.ahead.max(durable);
                member.durable = member.durable.max(durable);
            }
            self.recover(id, member, &all)?;
            machine.log_opened(member.log.as_ref().expect("a recovered log").commands());
            let kept = member.replica.len();
            if durable > kept {
                return Err(Violation::new(format!(
                    "its state is that of {durable} entries, its log has {kept}"
                )));
            }
            if !super::is_broken(super::Rule::Memory) {
                self.remember(member, &machine)?;
            }
            self.rng(|rng| member.replica.restart(durable, clock::now(), rng));
            member.incarnations += 1;
            (watch::Sender::new(member.replica.status()), member.incarnations)
        };
        let flushed = watch::Sender::new(0);
        let raft = Arc::new(RaftHandle {
            world: self.this(),
            id,
            incarnation,
            watch: status.subscribe(),
            flushed: flushed.subscribe(),
            log_syncs: Latencies::default(),
        });
        let mut running = opened.start(raft, |_, _, _, _| unreachable!("simulated nodes have a log"));
        let node = running.node().clone();
        check::fences(self, &node);
        running.spawn(check::watch(self.this(), node.clone()));
        // A model of the server's change feed.
        if self.profile.has_feeds {
            running.spawn(feed::run(self.this(), id, node.clone(), dir.to_owned()));
        }
        if self.profile.has_archive {
            running.spawn(uploader::task::run(node.clone()));
        }
        let is_receiving = AtomicBool::new(false);
        Ok((Live { is_receiving, node, machine, status, flushed, incarnation }, running))
    }

    /// Records the recovery states that a starting node's files are in, for coverage.
    fn inspect_files(&self, dir: &Path) {
        let entries =
            std::fs::read_dir(dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()));
        for path in entries.filter(|path| path.extension().is_some_and(|it| it == "db")) {
            let Ok(Some((id, size))) = SideFile::identify(&path) else { continue };
            if let Ok((durable, published, _)) = SideFile::read_summary(&path, id, size) {
                if durable.target > durable.position.index {
                    self.saw(Visit::Begun);
                }
                if published > durable.position.index {
                    self.saw(Visit::Published);
                }
            }
            if let Ok(Some(_)) = Incoming::find(&path, id, size) {
                self.saw(Visit::Sealed);
            }
        }
    }

    /// As Raft does when it starts: what the state machine had applied is committed, though the log doesn't record that yet.
    fn remember(&self, member: &mut Member, machine: &Machine) -> Result<(), Violation> {
        let (Some(log), replica) = (&member.log, &mut member.replica) else { return Ok(()) };
        let (first, next) = log.range();
        let newer = |index: &u64| *index >= replica.commit && *index >= first && *index < next;
        for index in machine.recently_applied().into_iter().filter(newer) {
            let found = log.read(index, index + 1).map_err(Violation::new)?;
            if found.first().is_some_and(|entry| machine.has_applied(entry)) {
                self.saw(Visit::Remembered);
                replica.commit = index + 1;
                break;
            }
        }
        Ok(())
    }

    /// Makes a node checkpoint all its databases now, in addition to its own schedule.
    pub(crate) fn checkpoint(&self, id: u64) {
        if let Some(live) = self.live(id) {
            note!(self, "node {id} checkpoints");
            let node = live.node.clone();
            live.node.context().run_blocking(move || _ = checkpoint_all(&node, crate::runtime::clock::now()));
        }
    }

    /// Makes a node close its idle databases now, in addition to its own schedule.
    pub(crate) fn close_idle(&self, id: u64) {
        if let Some(live) = self.live(id) {
            note!(self, "node {id} closes what is idle");
            let registry = live.node.registry().clone();
            live.node.context().run_blocking(move || registry.close_idle());
        }
    }

    /// Crashes a node. With `power`, its unsynced writes may be lost, too.
    pub(crate) async fn crash(&self, id: u64, power: bool) {
        if let Some(gone) = self.kill(id, power) {
            self.settle(id, power, gone).await;
        }
    }

    /// Called when a node's work blocks or ends: crashes the node if its machine has lost power meanwhile.
    pub(super) fn poll_power(&self) {
        let Some(id) = disk::is_cut() else { return };
        if let Some(gone) = self.kill(id, true) {
            let this = self.this();
            tokio::spawn(async move { this.settle(id, true, gone).await });
        }
    }

    /// Aborts all tasks of a node.
    fn kill(&self, id: u64, power: bool) -> Option<Weak<Node>> {
        let live = self.live(id)?;
        note!(self, "node {id} {}", if power { "loses power" } else { "is killed" });
        {
            let mut inner = self.inner();
            let member = inner.members.get_mut(&id)?;
            (member.live, member.tasks, member.is_ending) = (None, None, true);
            member.pending.clear();
            member.replica.crash();
            self.leave(member, power);
        }
        live.node.context().sim.abort();
        Some(Arc::downgrade(&live.node))
    }

    /// Waits until nothing is left of a node's process.
    async fn settle(&self, id: u64, power: bool, gone: Weak<Node>) {
        for _ in 0..10_000 {
            if gone.strong_count() == 0 {
                break;
            }
            tokio::task::yield_now().await;
        }
        if gone.strong_count() > 0 {
            self.fail(format!("node {id} still has {} references after its crash", gone.strong_count()));
        }
        // Nodes and apps share one process here, so a new file can't be kept apart from the removed one that an app has open.
        if power || self.file_faults().has_removed_files(id) {
            self.end_apps(id).await;
        }
        if power {
            self.lose_caches(id);
            Boot::cut(&self.node_dir(id).join("db"), times::now());
        }
        if let Some(member) = self.inner().members.get_mut(&id) {
            member.is_ending = false;
        }
    }

    /// Ends the apps of a machine. They are started again after a while.
    pub(super) async fn end_apps(&self, id: u64) {
        self.power.send_replace(id);
        tokio::task::yield_now().await;
    }

    /// Resolves when the apps of a machine end.
    pub(crate) async fn apps_end(&self, id: u64) {
        let mut power = self.power.subscribe();
        while power.changed().await.is_ok() && *power.borrow_and_update() != id {}
    }

    /// Applies a power cut to a node's files: removes wal-indexes, which are never synced, and loses unsynced writes.
    fn lose_caches(&self, id: u64) {
        let dir = self.node_dir(id).join("db");
        self.rng(|rng| disk::lose_power(id, &dir, rng));
        let Ok(entries) = std::fs::read_dir(&dir) else { return };
        let mut paths: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
        paths.sort();
        for path in paths {
            let name = path.to_string_lossy().into_owned();
            if name.ends_with("-shm") {
                let _ = std::fs::remove_file(&path);
            } else if name.ends_with("-wal") {
                let (inode, len) = std::fs::metadata(&path).map_or((0, 0), |m| (m.ino(), m.len()));
                let left = self.rng(|rng| rng.below(len + 1)).max(disk::synced_prefix(inode).min(len));
                let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
                file.set_len(left).unwrap();
            }
        }
    }

    /// A connection of an app to its node.
    pub(crate) fn connect(&self, id: u64, pid: u32) -> Option<DuplexStream> {
        let live = self.live(id)?;
        let (ours, theirs) = duplex(1 << 20);
        let session = live.node.new_session();
        let node = live.node.clone();
        live.node.spawn(async move {
            session::run(tokio::io::split(theirs), (session, Some(pid)), node, Arc::new(NoHistory)).await
        });
        Some(ours)
    }
}

/// Simulated apps read only the current state.
struct NoHistory;

impl ViewSource for NoHistory {
    fn view<'a>(
        &'a self,
        _: &'a Arc<Node>,
        database: &'a str,
        _: PointInTime,
        _: Duration,
    ) -> BoxFuture<'a, Result<Arc<HistoricalView>, HistoryError>> {
        Box::pin(async { Err(ArchiveError::Empty(database.to_owned()).into()) })
    }
}
