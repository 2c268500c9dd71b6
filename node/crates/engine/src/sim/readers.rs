//! Apps that don't write: readers with and without the VFS, and clients that query outcomes.

use super::app::{App, End, LEASE_WAIT_TIMEOUT, RESPONSE_GRACE_PERIOD};
use super::check;
use super::files::Files;
use super::pairs::State;
use super::world::{World, note};
use crate::cluster::outcome::{self, Absent, TxnOutcome as Found};
use crate::db::storage::side_file::SideFile;
use quire_vfs::gate::proto::{ReadGoal, Request, Response};
use std::sync::Arc;
use tokio::time::sleep;

/// A reader without the VFS, which needs no node: it periodically holds a database open.
pub(crate) async fn read(world: Arc<World>, node: u64) {
    while !world.checker.is_over() {
        sleep(world.rng(|rng| rng.millis(5, 800))).await;
        let name = if world.rng(|rng| rng.chance(500)) { super::MAIN } else { super::OTHER };
        let path = world.database_path(node, name);
        let is_there = path.exists() && !world.file_faults().has_removed_files(node);
        let Some(files) = is_there.then(|| Files::open(&world, path)).flatten() else { continue };
        let time = world.rng(|rng| rng.millis(50, 1500));
        tokio::select! {
            biased;
            () = world.apps_end(node) => {}
            () = sleep(time) => {}
        }
        drop(files);
    }
}

/// Queries nodes for the outcomes of transactions, as `/outcome` does.
pub(crate) async fn query_outcomes(world: Arc<World>) {
    while !world.checker.is_over() {
        sleep(world.rng(|rng| rng.millis(2, 200))).await;
        let (which, node, with_base) = world.rng(|rng| (rng.number(), rng.number(), rng.chance(500)));
        let nodes = world.live_nodes();
        let live = nodes.get(node as usize % nodes.len().max(1)).and_then(|id| world.live(*id));
        let (Some(attempt), Some(live)) = (world.checker.some_attempt(which), live) else { continue };
        let (node, database) = (live.node.clone(), live.node.registry().id_of(attempt.name));
        drop(live);
        let has_outcome = world.checker.has_outcome(attempt.id);
        // A query makes the leader refuse a transaction that is still on its way.
        if database.is_none() || world.profile.has_only_failovers && !has_outcome {
            continue;
        }
        let base = with_base.then_some(attempt.base);
        let world = world.clone();
        node.clone().spawn(async move {
            let reported = outcome::find(&node, database, attempt.id, base).await;
            note!(world, "node {} reports for {}: {reported:?}", node.id(), attempt.id);
            match reported {
                Found::Logged { index, is_committed, .. } => {
                    world.checker.record_query(attempt.id, node.id(), is_committed.then_some(index));
                }
                Found::Absent(Absent { seen, doubt: None }) => {
                    // Without a base, the result covers only the entries from `since` on.
                    let since = seen.first().and_then(|(_, since)| *since);
                    if with_base || since.is_some_and(|since| since <= attempt.base + 1) {
                        match has_outcome {
                            true => world.checker.record_query(attempt.id, node.id(), None),
                            false => world.checker.record_early_absence(attempt.id, node.id()),
                        }
                    }
                }
                Found::Absent(_) => {}
            }
        });
    }
}

impl App {
    /// Makes linearizable reads until the run is over.
    pub(super) async fn read_fresh(self) {
        while !self.world.checker.is_over() {
            sleep(self.world.rng(|rng| rng.millis(20, 500))).await;
            tokio::select! {
                biased;
                () = self.world.apps_end(self.node) => {}
                _ = self.read_for_a_while() => {}
            }
        }
    }

    /// Each read must see everything that any node had applied when it began.
    async fn read_for_a_while(&self) -> Result<(), End> {
        let Some((mut stream, files)) = self.open().await? else { return Ok(()) };
        let path = self.world.database_path(self.node, self.name);
        let Ok(Some((id, _))) = SideFile::identify(&path) else { return Ok(()) };
        let request =
            Request::Read { goal: ReadGoal::Newest, wait_ms: LEASE_WAIT_TIMEOUT.as_millis() as u32 }.encode();
        while !self.world.checker.is_over() && self.world.rng(|rng| rng.chance(900)) {
            let least = self.world.model().history(id).newest().index;
            let reading = self.world.enter(self.node, self.name, State::FreshRead);
            let response = self
                .request(&mut stream, &request, LEASE_WAIT_TIMEOUT + RESPONSE_GRACE_PERIOD, "Read")
                .await?;
            drop(reading);
            match response {
                Response::Reached { .. } => {
                    let Some(pages) = files.pages() else { return Ok(()) };
                    if let Err(why) = check::pages(&self.world, self.node, id, least, &pages) {
                        self.world.fail_early(format!("STALE: a linearizable read of {why}"));
                    }
                }
                Response::Refused(_) => {}
                other => return self.unexpected("Read", &other),
            }
            sleep(self.world.rng(|rng| rng.millis(1, 400))).await;
        }
        Ok(())
    }
}
