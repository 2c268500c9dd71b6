//! What can happen to the world.

use super::defect::{LAST_PROBES, LATER_PROBES};
use super::*;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Grant,
    NoticeExpiry,
    FinishTask,
    ExitOnSignal,
    Observe,
    AdvanceMove,
    RecordPass,
    RequestTrial,
    // Timers.
    FinishDelay,
    FinishWarmUp,
    ObserveVacancy,
    ShowDefect,
    JudgeWorkers,
    // Long timers.
    PassDeadline,
    TimeOutWarmUp,
    TimeOutMove,
    // At any time.
    Replace,
    // Faults.
    Kill,
    Stop,
    Interrupt,
    Crash,
    Expire,
    EndRound,
    MoveHere,
    Deploy,
    MissLeader,
}

use Action::*;
pub(super) const PROMPT: [Action; 8] =
    [Grant, NoticeExpiry, FinishTask, ExitOnSignal, Observe, AdvanceMove, RecordPass, RequestTrial];
pub(super) const TIMERS: [Action; 5] = [FinishDelay, FinishWarmUp, ObserveVacancy, ShowDefect, JudgeWorkers];
/// These take longer than all others.
pub(super) const LONG_TIMERS: [Action; 3] = [PassDeadline, TimeOutWarmUp, TimeOutMove];
pub(super) const FAULTS: [Action; 7] = [Kill, Stop, Interrupt, Crash, Expire, EndRound, MoveHere];

impl Scenario {
    /// Those of these actions that can happen, each with its node.
    pub(super) fn possible(&self, world: &World, actions: &[Action]) -> Vec<(usize, Action)> {
        let mut possible = Vec::new();
        for &action in actions {
            for n in 0..NODES {
                if self.is_possible(world, n, action) {
                    possible.push((n, action));
                }
            }
        }
        possible
    }

    fn is_possible(&self, world: &World, n: usize, action: Action) -> bool {
        use AppEffect::{AwaitHandover, AwaitOffer, AwaitRestart, Terminate};
        let host = &world.hosts[n];
        let is_delay = matches!(host.task, Some(AwaitRestart | AwaitOffer | AwaitHandover));
        match action {
            Grant => host.claim == Claim::Requested && world.holder().is_none(),
            NoticeExpiry => host.claim == Claim::Expired,
            FinishTask => !is_delay && !matches!(host.task, None | Some(Terminate)),
            FinishDelay => is_delay,
            ExitOnSignal => matches!(host.task, Some(Terminate)),
            ObserveVacancy => world.holder().is_none(),
            AdvanceMove | JudgeWorkers | TimeOutMove => world.target() == Some(n),
            RecordPass => self.tracks_releases() && host.machine.phase() == AppPhase::Healthy,
            RequestTrial => self.policy.has_release_id && host.machine.phase().stands_by(),
            Replace => self.policy.has_release_id && !host.is_deployed && self.can_replace(world),
            FinishWarmUp => self.defect(world, n) == Defect::WarmsUp && host.machine.had_start_errors(),
            PassDeadline => self.is_timed && host.machine.next_deadline().is_some(),
            // The history of probes isn't part of the state, so earlier ones would take this verdict back.
            ShowDefect if host.machine.verdict() == Some(ProbeVerdict::Broken) && self.has_warmed_up => false,
            ShowDefect | Crash => host.is_running,
            TimeOutWarmUp => {
                self.has(Safeguard::WarmUpTimeout) && self.defect(world, n) == Defect::RespondsWithErrors
            }
            Expire => host.claim == Claim::Held,
            EndRound => host.has_round,
            MoveHere | Deploy => host.machine.phase().stands_by() && world.last_move.is_none(),
            Observe | Kill | Stop | Interrupt | MissLeader => true,
        }
    }

    /// The state after an action, if that is possible and changes anything.
    pub(super) fn apply(&self, before: &World, n: usize, action: Action) -> Option<World> {
        if !self.is_possible(before, n, action) {
            return None;
        }
        let mut world = before.clone();
        self.act(&mut world, n, action)?;
        if std::mem::take(&mut world.hosts[n].is_unannounced) {
            let is_pinned = world.releases[n].pinned().is_some() && self.has(Safeguard::DropPin);
            let has_served = world.has_served && self.has(Safeguard::HasServed);
            let deploys = world.hosts[n].is_deployed.into();
            world.step(n, AppEvent::Spawned(SpawnedApp { deploys, is_pinned, has_served }));
            world.is_migrated |= world.hosts[n].is_new && !self.policy.has_release_command;
        }
        world.has_served |= self.is_timed && world.hosts[n].machine.phase() == AppPhase::Healthy;
        if !self.has(Safeguard::Rounds) {
            world.step(n, AppEvent::RoundOver);
        }
        let host = world.hosts[n];
        if host.machine.phase() == AppPhase::Ended {
            world.require(
                !host.is_running && !host.has_address && host.claim == Claim::None,
                "a command cleans up",
            );
            let is_asked = matches!(host.machine.ending(), Some(Ending::Stopped | Ending::Retired));
            let has_reason = world.faults > 0 || host.is_replaced;
            world.require(is_asked && has_reason, "a failing app doesn't end its command");
            self.restart(&mut world, n);
        }
        if world == *before {
            return None;
        }
        self.check_step(before, &mut world, n);
        Some(world)
    }

    fn act(&self, world: &mut World, n: usize, action: Action) -> Option<()> {
        match action {
            Grant => self.grant(world, n)?,
            NoticeExpiry => {
                world.hosts[n].claim = Claim::Lost;
                world.step(n, AppEvent::ClaimLost);
                world.hosts[n].is_killed &= self.has(Safeguard::Kill);
            }
            FinishTask | FinishDelay => self.finish_task(world, n)?,
            ExitOnSignal => self.exit(world, n, true),
            Observe => self.observe(world, n, false),
            ObserveVacancy => self.observe(world, n, true),
            AdvanceMove => self.advance_move(world, n, MoveTimes::default())?,
            JudgeWorkers => {
                self.advance_move(world, n, MoveTimes { uptime: WORKER_UPTIME, ..MoveTimes::default() })?;
            }
            TimeOutMove => {
                self.advance_move(world, n, MoveTimes { elapsed: Duration::MAX, ..MoveTimes::default() })?;
            }
            RecordPass => self.record_pass(world, n)?,
            RequestTrial => self.request_trial(world, n)?,
            Replace => {
                world.hosts[n].is_replaced = true;
                world.step(n, AppEvent::Stop(Ending::Stopped));
            }
            ShowDefect => self.show_defect(world, n, LATER_PROBES),
            TimeOutWarmUp => self.show_defect(world, n, LAST_PROBES),
            FinishWarmUp => world.step(n, Defect::None.first_pass()?),
            PassDeadline => world.step(n, AppEvent::DeadlinePassed),
            Kill => self.restart(world, n),
            Stop => world.step(n, AppEvent::Stop(Ending::Stopped)),
            Interrupt => world.step(n, AppEvent::Stop(Ending::Retired)),
            Crash => {
                let is_app = world.hosts[n].machine.phase() != AppPhase::Releasing;
                self.exit(world, n, is_app && self.policy.has_health);
            }
            Expire => world.hosts[n].claim = Claim::Expired,
            EndRound => {
                world.hosts[n].has_round = false;
                world.step(n, AppEvent::RoundOver);
            }
            MissLeader => self.miss_leader(world, n),
            MoveHere => self.begin_move(world, n)?,
            Deploy => {
                if world.hosts[world.holder()?].machine.phase() != AppPhase::Healthy {
                    return None;
                }
                world.hosts.iter_mut().for_each(|host| host.is_deployed = true);
                world.releases.iter_mut().for_each(ReleaseHistory::unpin);
                self.act(world, n, MoveHere)?;
            }
        }
        Some(())
    }

    fn grant(&self, world: &mut World, n: usize) -> Option<()> {
        let must_yield = match world.target() {
            Some(target) => target != n,
            None => self.must_yield(world, n),
        };
        if must_yield {
            return None;
        }
        if self.has(Safeguard::Pin) {
            let origin = world.origin(n);
            world.releases[n].prepare(origin, &world.hosts[n].is_deployed);
        }
        world.hosts[n].claim = Claim::Held;
        if self.is_timed && world.last_holder != n {
            (world.last_holder, world.moves) = (n, world.moves + 1);
        }
        world.step(n, AppEvent::Granted);
        Some(())
    }

    fn finish_task(&self, world: &mut World, n: usize) -> Option<()> {
        let (defect, host) = (self.defect(world, n), &mut world.hosts[n]);
        let event = match host.task.take()? {
            AppEffect::SpawnReleaseCommand if defect == Defect::Migration => {
                self.exit(world, n, false);
                return Some(());
            }
            AppEffect::SpawnReleaseCommand => {
                host.is_running = false;
                world.is_migrated |= host.is_new;
                AppEvent::ReleaseCommandPassed
            }
            AppEffect::Spawn => defect.first_pass()?,
            AppEffect::Activate => AppEvent::Finished { is_ok: defect != Defect::Hook },
            AppEffect::Prepare if defect == Defect::Files => AppEvent::Finished { is_ok: false },
            AppEffect::Prepare | AppEffect::Resume => {
                AppEvent::Prepared { needs_command: self.needs_command(world, n) }
            }
            AppEffect::Deactivate => {
                (host.has_marker, host.has_address) = (false, false);
                AppEvent::Finished { is_ok: true }
            }
            _ => AppEvent::Finished { is_ok: true },
        };
        world.step(n, event);
        Some(())
    }

    fn show_defect(&self, world: &mut World, n: usize, seconds: Range<u64>) {
        let (defect, host) = (self.defect(world, n), world.hosts[n]);
        let warms_up = self.has(Safeguard::WarmUp) && host.warms_up == Some(host.is_new);
        match (defect, host.machine.phase()) {
            (_, AppPhase::Releasing) => {}
            (Defect::Crashes, _) => self.exit(world, n, false),
            (Defect::Freezes, AppPhase::Healthy) => world.step(n, defect.show(true, warms_up, seconds)),
            (_, AppPhase::Starting) if defect.first_pass().is_none() => {
                world.step(n, defect.show(false, warms_up, seconds));
            }
            _ => {}
        }
    }

    fn observe(&self, world: &mut World, n: usize, is_vacant: bool) {
        let is_back = world.last_move.as_ref().is_some_and(|last| last.stage == MoveStage::Back);
        let destination = match world.target() {
            None => AppDestination::Anywhere,
            Some(target) if target == n => AppDestination::Here,
            Some(_) if is_back => AppDestination::Back,
            Some(_) => AppDestination::Elsewhere,
        };
        // The node asks the holder only on behalf of a pin or of a start that has failed with errors.
        let machine = world.hosts[n].machine;
        let asks = world.releases[n].pinned().is_some()
            || machine.has_failed_to_start() && machine.had_start_errors();
        let passed = if asks && world.target().is_none() { world.passed_elsewhere(n) } else { None };
        let detects_loops = self.has(Safeguard::CrashLoopDetection);
        let has_standby = (0..NODES).any(|other| other != n && world.hosts[other].claim == Claim::Requested);
        let observation = AppObservation {
            holder: Whereabouts::of(world.holder().map(|id| id as u64), n as u64),
            is_vacant,
            destination,
            has_standby,
            has_ready_standby: detects_loops
                && self.has(Safeguard::ReadyStandbys)
                && world.has_ready_standby(n),
            has_passed_elsewhere: passed.is_some(),
            had_errors_elsewhere: passed.is_some_and(|holder| holder.had_start_errors()),
            has_passed_release: self.has_passed_release(world, n),
            deploys: world.hosts[n].is_deployed.into(),
        };
        world.step(n, AppEvent::Observed(observation));
    }

    /// The leader doesn't respond to one of the node's requests.
    fn miss_leader(&self, world: &mut World, n: usize) {
        let placement = (!self.has(Safeguard::UnknownDestination)).then(Placement::default);
        let (has_passed, deploys) = (self.has_passed_release(world, n), world.hosts[n].is_deployed.into());
        let observation = AppObservation::new(placement.as_ref(), false, has_passed, deploys);
        world.step(n, AppEvent::Observed(observation));
    }

    fn exit(&self, world: &mut World, n: usize, is_success: bool) {
        let host = &mut world.hosts[n];
        (host.is_running, host.is_killed, host.is_new, host.task) = (false, false, false, None);
        let recent_failures = if self.has(Safeguard::CrashLoopDetection) { host.failures.into() } else { 0 };
        let has_sidecars = self.has_sidecars;
        let exit = AppExit::Ended { is_success, recent_failures, is_server: true, has_sidecars };
        world.step(n, AppEvent::Exited(exit));
    }
}
