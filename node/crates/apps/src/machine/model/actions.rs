//! What can happen to the world.

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Grant,
    NoticeExpiry,
    FinishTask,
    ExitOnSignal,
    Observe,
    AdvanceMove,
    // Timers.
    FinishDelay,
    FinishWarmUp,
    ObserveVacancy,
    ShowDefect,
    PassDeadline,
    TimeOutMove,
    // Faults.
    Kill,
    Stop,
    Interrupt,
    Crash,
    Expire,
    EndRound,
    MoveHere,
    Deploy,
}

use Action::*;
pub(super) const PROMPT: [Action; 6] = [Grant, NoticeExpiry, FinishTask, ExitOnSignal, Observe, AdvanceMove];
pub(super) const TIMERS: [Action; 4] = [FinishDelay, FinishWarmUp, ObserveVacancy, ShowDefect];
/// These take longer than all others.
pub(super) const LONG_TIMERS: [Action; 2] = [PassDeadline, TimeOutMove];
pub(super) const FAULTS: [Action; 7] = [Kill, Stop, Interrupt, Crash, Expire, EndRound, MoveHere];

impl Scenario {
    /// The state after an action, if that is possible and changes anything.
    pub(super) fn apply(&self, before: &World, n: usize, action: Action) -> Option<World> {
        let (mut world, host) = (before.clone(), before.hosts[n]);
        let defect = self.defect(before, n);
        let phase = host.machine.phase();
        let is_delay = matches!(
            host.task,
            Some(AppEffect::AwaitRestart | AppEffect::AwaitOffer | AppEffect::AwaitHandover)
        );
        match action {
            Grant if host.claim == Claim::Requested && world.holder().is_none() => {
                let must_yield = host.machine.has_failed_to_start() && world.has_ready_standby(n);
                world.target().map_or(!must_yield, |target| target == n).then_some(())?;
                let origin =
                    world.last_move.as_ref().map_or(StartOrigin::Other, |last| last.origin_on(n as u64));
                if self.has_pins {
                    world.releases[n].prepare(origin, &world.is_deployed);
                }
                world.hosts[n].claim = Claim::Held;
                if self.is_timed {
                    world.moves += u8::from(std::mem::replace(&mut world.last_holder, n) != n);
                }
                world.step(n, AppEvent::Granted);
            }
            NoticeExpiry if host.claim == Claim::Expired => world.step(n, AppEvent::ClaimLost),
            ExitOnSignal if host.task == Some(AppEffect::Terminate) => self.exit(&mut world, n, true),
            FinishTask if host.task == Some(AppEffect::Spawn) => world.step(n, defect.first_pass()?),
            FinishTask | FinishDelay if is_delay == (action == FinishDelay) => {
                let is_ok = match world.hosts[n].task.take()? {
                    AppEffect::Terminate => return None,
                    AppEffect::Activate => defect != Defect::Hook,
                    AppEffect::Prepare => defect != Defect::Files,
                    AppEffect::Deactivate => {
                        (world.hosts[n].has_marker, world.hosts[n].has_address) = (false, false);
                        true
                    }
                    _ => true,
                };
                world.step(n, AppEvent::Finished { is_ok });
            }
            Observe => self.observe(&mut world, n, false),
            ObserveVacancy if world.holder().is_none() => self.observe(&mut world, n, true),
            AdvanceMove => world.advance_move(n, Duration::ZERO)?,
            TimeOutMove => world.advance_move(n, Duration::MAX)?,
            ShowDefect if defect == Defect::Crashes && host.is_running => self.exit(&mut world, n, false),
            ShowDefect if defect == Defect::Freezes && phase == AppPhase::Healthy => {
                world.step(n, defect.show(true))
            }
            ShowDefect if phase == AppPhase::Starting && defect.first_pass().is_none() => {
                world.step(n, defect.show(false));
            }
            FinishWarmUp
                if defect == Defect::WarmsUp
                    && phase == AppPhase::Starting
                    && host.machine.had_start_errors() =>
            {
                world.step(n, Defect::None.first_pass()?);
            }
            PassDeadline if self.is_timed && host.machine.next_deadline().is_some() => {
                world.step(n, AppEvent::DeadlinePassed);
            }
            Deploy if world.hosts[world.holder()?].machine.phase() == AppPhase::Healthy => {
                world = self.apply(&world, n, MoveHere)?;
                world.is_deployed = true;
                world.releases.iter_mut().for_each(ReleaseHistory::unpin);
            }
            Kill => self.restart(&mut world, n),
            Stop => world.step(n, AppEvent::Stop(Ending::Stopped)),
            Interrupt => world.step(n, AppEvent::Stop(Ending::Retired)),
            Crash if host.is_running => self.exit(&mut world, n, self.policy.has_health),
            Expire if host.claim == Claim::Held => world.hosts[n].claim = Claim::Expired,
            EndRound if host.has_round => {
                world.hosts[n].has_round = false;
                world.step(n, AppEvent::RoundOver);
            }
            MoveHere if phase.stands_by() && world.last_move.is_none() => {
                let [from, to] = [world.holder()?, n].map(|node| MoveEnd { node: node as u64, failures: 0 });
                world.last_move = Some(AppMove {
                    id: 0,
                    from,
                    to,
                    timeout_ms: 1,
                    fails_fast: true,
                    stage: MoveStage::Out,
                    error: None,
                });
            }
            _ => return None,
        }
        if !self.has_rounds {
            world.step(n, AppEvent::RoundOver);
        }
        let host = world.hosts[n];
        if host.machine.phase() == AppPhase::Ended {
            world.require(
                !host.is_running && !host.has_address && host.claim == Claim::None,
                "a command cleans up",
            );
            let is_asked = matches!(host.machine.ending(), Some(Ending::Stopped | Ending::Retired));
            world.require(is_asked && world.faults > 0, "a failing app doesn't end its command");
            self.restart(&mut world, n);
        }
        let is_unfenced = |host: &&Host| (host.is_running || host.has_address) && host.claim == Claim::Held;
        world.require(world.hosts.iter().filter(is_unfenced).count() <= 1, "one active instance");
        let has_claim = |host: &Host| matches!(host.claim, Claim::Held | Claim::Expired);
        world.require(
            world.hosts.iter().all(|host| !host.is_running || has_claim(host)),
            "one active instance",
        );
        let is_on_trial = world.last_move.as_ref().is_some_and(|last| last.stage == MoveStage::Out);
        if self.is_timed && is_on_trial && world.target() == Some(n) && host.machine.admits_requests() {
            world.require(host.machine.responds(), "a move gives no request to a start that may fail");
        }
        let has_wrongly_passed = host.machine.phase() == AppPhase::Healthy && defect == Defect::AddressTaken;
        world.require(!has_wrongly_passed, "no other program passes for the app");
        world.require(world.moves <= MAX_MOVES, "moves are bounded");
        (world != *before).then_some(world)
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
        let observation = AppObservation {
            holder: Whereabouts::of(world.holder().map(|id| id as u64), n as u64),
            is_vacant,
            destination,
            has_standby: (0..NODES).any(|other| other != n && world.hosts[other].claim == Claim::Requested),
            has_ready_standby: self.has_ready_standbys && world.has_ready_standby(n),
            has_passed_elsewhere: passed.is_some(),
            had_errors_elsewhere: passed.is_some_and(|holder| holder.had_start_errors()),
            deploys: world.is_deployed.into(),
        };
        world.step(n, AppEvent::Observed(observation));
    }

    fn exit(&self, world: &mut World, n: usize, is_success: bool) {
        let host = &mut world.hosts[n];
        (host.is_running, host.is_new, host.task) = (false, false, None);
        let (recent_failures, has_sidecars) = (host.failures.into(), self.has_sidecars);
        let exit = AppExit::Ended { is_success, recent_failures, is_server: true, has_sidecars };
        world.step(n, AppEvent::Exited(exit));
    }
}
