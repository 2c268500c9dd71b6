//! Checks the archive that the nodes' uploaders write to the [store](super::store), by restores:
//!
//! - Each restored state is one that the model has at that entry.
//! - If a node reports the archive as healthy up to an entry, each database can be restored at that entry or later.
//! - Once all faults have ended, the archive catches up.

use super::liveness::HEAL_TIMEOUT;
use super::nemesis::PAIR_TIME_SCALE;
use super::world::World;
use super::{MAIN, OTHER, SOLO, Visit, until};
use quire_node_archive::ArchiveError;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_archive::history::restore::{RestoreProgress, restore};
use quire_node_archive::store::Archive;
use quire_node_util::user_files::Privacy;
use std::sync::Arc;
use tokio::time::sleep;

pub(super) const URL: &str = "s3://simulated";

struct NoProgress;

impl RestoreProgress for NoProgress {
    fn begin(&self, _: u64) {}
    fn advance(&self, _: u64) {}
}

/// The entry up to which a node reports the archive as complete and healthy.
fn claim(world: &World, node: u64) -> Option<u64> {
    let status = world.live(node)?.node.archive().status()?;
    status.index.filter(|_| status.error.is_none() && status.complete_until.is_some())
}

/// Checks the archive at random times. Never returns.
pub(super) async fn audit(world: &World) {
    // The runs of a pair are long, and restores are slow.
    let scale = if world.profile.is_pair { PAIR_TIME_SCALE } else { 1 };
    loop {
        sleep(scale * world.rng(|rng| rng.millis(100, 2000))).await;
        check(world).await;
    }
}

/// Waits until the leader reports everything as archived, and checks that.
pub(super) async fn settle(world: &Arc<World>) {
    let last = world.last_committed();
    let is_complete = || world.leader().and_then(|leader| claim(world, leader)) >= last;
    until(world, 2 * HEAL_TIMEOUT, "the archive does not catch up", is_complete).await;
    check(world).await;
}

async fn check(world: &World) {
    let claimed = world.nodes().into_iter().filter_map(|node| claim(world, node)).max().unwrap_or(0);
    for name in [MAIN, OTHER, SOLO] {
        let newest = restore_checked(world, name, PointInTime::Newest).await;
        let states: Vec<u64> = {
            let model = world.model();
            let since = model.id_of(name).map_or(&[][..], |id| model.history(id).since(claimed));
            // A database is archived from its first transaction on.
            let is_claimed = since.first().is_some_and(|first| first.txn.is_some());
            since.iter().filter(|_| is_claimed).map(|version| version.index).collect()
        };
        let Some(&needed) = states.first() else { continue };
        let mut is_restorable = newest.as_ref().is_ok_and(|index| *index >= needed);
        // The newest state is refused while a gap waits for its snapshot, and an earlier gap may have skipped some states.
        for index in states {
            is_restorable = is_restorable
                || restore_checked(world, name, PointInTime::Entry(index)).await.is_ok_and(|at| at >= needed);
        }
        if !is_restorable {
            world.fail(format!(
                "LOST: the archive is reported up to entry {claimed}, but lacks entry {needed} of {name}: {newest:?}"
            ));
        }
        world.saw(Visit::Archived);
    }
}

/// Restores a state without faults, compares it with the model, and returns its entry.
async fn restore_checked(world: &World, name: &str, point: PointInTime) -> Result<u64, ArchiveError> {
    let dir = tempfile::tempdir_in("/dev/shm").expect("a directory in memory");
    let folder = Archive::on_store(world.bucket.files.clone()).of(name);
    let restored =
        restore(&folder, point, &dir.path().join("restored.db"), Privacy::Umask, &NoProgress).await;
    if let Err(corrupt @ ArchiveError::Corrupt { .. }) = &restored {
        world.fail(format!("DIFFERENT: {corrupt}"));
    }
    let (restored, model) = (restored?, world.model());
    let mut versions =
        model.histories().filter(|(_, it)| it.name == name).filter_map(|(_, it)| it.made_by(restored.index));
    if !versions.any(|version| version.checksum == restored.checksum) {
        world.fail(format!(
            "DIFFERENT: the archive has a state of {name} that was never committed: {restored:?}"
        ));
    }
    Ok(restored.index)
}
