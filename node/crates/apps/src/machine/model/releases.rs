//! The leader's part in a release, by the real rules of [`AppRecord`], and a platform that replaces the machines one by one.
//!
//! The platform picks any machine, and goes on at any instant at which the probes of all replaced ones pass.

use super::*;
use crate::claim::StandbyRank;
use crate::machine::ProxyAccess;
use crate::record::{AppRecord, AppRunners, FormerWorkers};
use crate::release::{ReleaseId, ReleaseTrial};
use crate::{ExitRecord, RunReport};

fn name(is_new: bool) -> &'static str {
    if is_new { "new" } else { "old" }
}

fn release_id(is_new: bool) -> ReleaseId {
    ReleaseId { release: Some(name(is_new).into()), variables: None }
}

impl World {
    /// Whether a start on this node would use the new release.
    pub(super) fn has_new_release(&self, n: usize) -> bool {
        self.releases[n].pinned().map_or(self.hosts[n].is_deployed, |pinned| pinned.earlier)
    }

    pub(super) fn origin(&self, n: usize) -> StartOrigin {
        self.last_move.as_ref().map_or(StartOrigin::Other, |last| last.origin_on(n as u64))
    }

    fn record(&self) -> AppRecord {
        AppRecord { last_move: self.last_move.clone(), releases: self.passed.clone(), ..AppRecord::default() }
    }

    fn report(&self, n: usize) -> RunReport {
        let host = &self.hosts[n];
        let is_new = if host.is_running { host.is_new } else { self.has_new_release(n) };
        RunReport {
            single: true,
            phase: Some(host.machine.phase()),
            failures: host.has_failed_since_move.into(),
            start_error: (host.machine.verdict() == Some(ProbeVerdict::Broken)).then(String::new),
            has_failed_to_start: host.machine.has_failed_to_start(),
            release: Some(name(is_new).into()),
            trial: host.machine.trial(),
            ..RunReport::default()
        }
    }
}

impl Scenario {
    /// Otherwise the passed releases would only multiply the states.
    pub(super) fn tracks_releases(&self) -> bool {
        self.policy.has_release_id || self.policy.has_release_command
    }

    pub(super) fn has_passed_release(&self, world: &World, n: usize) -> bool {
        self.policy.has_release_id && world.record().has_passed_release(&world.report(n))
    }

    pub(super) fn needs_command(&self, world: &World, n: usize) -> bool {
        let release = name(world.has_new_release(n));
        self.has(Safeguard::ReleaseCommand) && world.passed.needs_command(Some(release), world.origin(n))
    }

    pub(super) fn record_pass(&self, world: &mut World, n: usize) -> Option<()> {
        let report = world.report(n);
        let has_passed = world.holder() == Some(n) && world.record().has_passed_start(&report);
        has_passed.then(|| world.passed.record(&report.release_id()))
    }

    pub(super) fn must_yield(&self, world: &World, n: usize) -> bool {
        let rank = |n: usize| StandbyRank {
            is_impaired: world.hosts[n].machine.has_failed_to_start(),
            difference: match self.tracks_releases() && self.has(Safeguard::Rank) {
                true => world.passed.difference(&world.report(n).release_id()),
                false => None,
            },
        };
        (0..NODES).any(|other| world.hosts[other].claim == Claim::Requested && rank(n).yields_to(rank(other)))
    }

    pub(super) fn request_trial(&self, world: &mut World, n: usize) -> Option<()> {
        let mut report = world.report(n);
        if !self.has(Safeguard::SingleTrial) && report.trial == Some(ReleaseTrial::Begun) {
            report.trial = Some(ReleaseTrial::Due);
        }
        if !world.record().admits_trial(&report, &world.report(world.holder()?)) {
            return None;
        }
        world.require(world.hosts[n].is_deployed, "a release that has passed moves nothing");
        world.trials += 1;
        self.begin_move(world, n)
    }

    pub(super) fn begin_move(&self, world: &mut World, n: usize) -> Option<()> {
        let [from, to] = [world.holder()?, n].map(|node| MoveEnd { node: node as u64, failures: 0 });
        let mut begun = AppMove::new(0, from, to, 1);
        if self.has_sidecars && self.has(Safeguard::Workers) {
            begun.workers = Some(FormerWorkers::default());
        }
        world.last_move = Some(begun);
        Some(())
    }

    /// A broken worker exits within its first seconds.
    pub(super) fn advance_move(&self, world: &mut World, n: usize, times: MoveTimes) -> Option<()> {
        let (host, defect) = (world.hosts[n], self.defect(world, n));
        let mut worker =
            RunReport { since: host.machine.admits_workers().then_some(0), ..RunReport::default() };
        if defect == Defect::Worker && !times.uptime.is_zero() {
            worker.exits.push(ExitRecord::failure(0, String::new()));
        }
        let target = AppRunners { primary: world.report(n), workers: vec![worker], time: 0 };
        let next = world.last_move.as_ref()?.advance(Some(&target), times)?;
        if next.stage == MoveStage::Done && next.error.is_none() {
            world.require(host.is_running, "a successful move has started the app");
            world.require(defect != Defect::Worker, "a successful move has started the workers");
        }
        let mut record = world.record();
        record.advance_move(next, Some(&target.primary));
        if self.tracks_releases() {
            world.passed = record.releases;
        }
        world.last_move = record.last_move.filter(|last| last.stage != MoveStage::Done);
        match &mut world.last_move {
            Some(last) => last.error = Some(String::new()),
            None => world.hosts.iter_mut().for_each(|host| host.has_failed_since_move = false),
        }
        Some(())
    }

    /// Whether `/readyz?app` passes.
    fn is_ready(&self, world: &World, n: usize) -> bool {
        let mut report = world.report(n);
        if !self.has(Safeguard::ReleaseProbe) {
            (report.trial, report.has_failed_to_start) = (Some(ReleaseTrial::Passed), false);
        }
        report.why_unready().is_none()
    }

    /// The update begins on a cluster that works.
    pub(super) fn can_replace(&self, world: &World) -> bool {
        let has_begun = world.hosts.iter().any(|host| host.is_deployed);
        world.passed.contains(Some(name(false)))
            && world.hosts.iter().all(|host| !host.is_replaced)
            && (0..NODES).all(|n| has_begun && !world.hosts[n].is_deployed || self.is_ready(world, n))
    }

    /// Checks what must hold after each action of a node.
    pub(super) fn check_releases(&self, before: &World, world: &mut World, n: usize) {
        let (host, phase_before) = (world.hosts[n], before.hosts[n].machine.phase());
        let has_entered = |phase| host.machine.phase() == phase && phase_before != phase;
        if self.policy.has_release_command && host.is_new && has_entered(AppPhase::Starting) {
            world.require(world.is_migrated, "a release starts after its release command");
        }
        if has_entered(AppPhase::Releasing) && world.origin(n) != StartOrigin::Move {
            let has_passed = world.passed.contains(Some(name(host.is_new)));
            world.require(!has_passed, "a failover to a release that has passed runs no command");
        }
        if !self.policy.has_release_id {
            return;
        }
        // Only a move judges the workers, so a fault may start a release whose worker is broken.
        let works = self.defect(world, n) != Defect::Worker || world.faults > 0;
        world.has_new_worked |= host.is_new && host.machine.phase() == AppPhase::Healthy && works;
        if host.is_deployed && !world.has_new_worked {
            let serves_clients = host.machine.proxy_access() == ProxyAccess::Open;
            let passes = serves_clients || self.is_ready(world, n);
            world.require(!passes, "no probe passes for a release that has worked nowhere");
        }
        world.require(world.trials <= 1 + world.faults, "an update takes one move");
        let is_failover = has_entered(AppPhase::Activating) && world.last_move.is_none();
        if is_failover && !host.is_deployed && world.passed.is_last(&release_id(true)) {
            let has_new = |other: &Host| {
                other.is_deployed && other.claim == Claim::Requested && !other.machine.has_failed_to_start()
            };
            world.require(!world.hosts.iter().any(has_new), "a failover keeps the release");
        }
    }

    /// What is wrong with an update that has come to rest.
    pub(super) fn violation_of_update(&self, world: &World) -> Option<&'static str> {
        // A fault may fail a start, and so stop an update.
        if !self.policy.has_release_id || world.faults > 0 {
            return None;
        }
        let replaced = world.hosts.iter().filter(|host| host.is_deployed).count();
        match self.new_defects[0] {
            Defect::None => (replaced != NODES).then_some("an update to a sound release finishes"),
            _ => (replaced != 1).then_some("an update to a broken release stops at its first machine"),
        }
    }
}
