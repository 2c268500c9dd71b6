//! Performs the steps that [`WitnessStep`] chooses. It follows `engine/src/witness/steps.rs` and `raft/src/witness.rs`.
//!
//! The task pauses only where it waits for Raft. Other pauses would add no behaviour: a request may arrive at any later
//! time anyway, and after a fence, the log changes only with a vote that also refuses the append.

use super::actions::{Action, Request, require};
use super::log::{Address, DUMMY, contains, term, vote};
use super::world::{Task, Wait, World};
use super::{Flaw, Scenario};
use crate::witness::{PairView, StepResult, WitnessReading, WitnessStep};
use quire_raft::{LogEnd, LogPosition, NodeId};
use std::ops::ControlFlow::{self, Break, Continue};

/// What the timer and the store tell a task. It is independent of what the peer does, and of which requests arrive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Circumstance {
    Normal,
    /// The read was served before the membership was opened.
    DelayedRead,
    LostPeer,
    /// The create of the winner also ends with an error.
    LostPeerAndResponse,
}

impl Circumstance {
    pub(super) const ALL: [Self; 4] =
        [Self::Normal, Self::DelayedRead, Self::LostPeer, Self::LostPeerAndResponse];
}

impl Scenario {
    pub(super) fn begin(
        &self,
        world: &mut World,
        at: Address,
        index: u8,
        circumstance: Circumstance,
    ) -> Option<()> {
        require(world.machines[at].task.is_none() && self.broken != Some(at))?;
        // That would be `Flaw::FailsDuringChange`.
        require(circumstance != Circumstance::DelayedRead || world.failure.is_none())?;
        let has_lost_peer =
            matches!(circumstance, Circumstance::LostPeer | Circumstance::LostPeerAndResponse);
        let view = PairView { has_lost_peer, ..self.view(world, at, index) };
        self.run(world, WitnessStep::first(view), view, circumstance);
        Some(())
    }

    pub(super) fn resume(&self, world: &mut World, at: Address) -> Option<()> {
        let machine = &world.machines[at];
        let Task { step, wait } = machine.task?;
        let result = match (wait, step) {
            (Wait::Committed(entry), _) => {
                require(world.committed.has(entry) || self.has(Flaw::OpensBeforeCommit))?;
                StepResult::Committed(entry.into())
            }
            (Wait::Durable(entry), _) => {
                require(machine.log.prefix(machine.durable).has(entry))?;
                StepResult::Done
            }
            (Wait::Core(vote), _) if vote < machine.vote => StepResult::Failed,
            (Wait::Core(vote), WitnessStep::Append { end, .. }) => {
                require(machine.log.has(end.last.into()))?;
                world.cast(at, vote);
                let machine = &mut world.machines[at];
                machine.truncate(end.last.index as u8);
                machine.task = Some(Task { step, wait: Wait::Durable(machine.log.push(vote, 1 << at)) });
                return Some(());
            }
            (Wait::Core(vote), _) => {
                require(world.fences < self.fences)?;
                world.fences += 1;
                if !self.has(Flaw::NoFence) {
                    world.cast(at, vote);
                }
                StepResult::Fenced(term(vote))
            }
        };
        self.finish(world, at, result)
    }

    pub(super) fn abort(&self, world: &mut World, at: Address) -> Option<()> {
        self.finish(world, at, StepResult::Failed)
    }

    fn finish(&self, world: &mut World, at: Address, result: StepResult) -> Option<()> {
        let step = world.machines[at].task.take()?.step;
        let view = self.view(world, at, world.machines[at].log.membership().index);
        self.run(world, step.next(result, view), view, Circumstance::Normal);
        Some(())
    }

    fn view(&self, world: &World, at: Address, index: u8) -> PairView {
        let machine = &world.machines[at];
        let voters = machine.log.voters_at(index);
        let is_in_pair =
            voters.count_ones() == 2 && (contains(voters, at) || self.has(Flaw::LearnerContends));
        PairView {
            id: at as NodeId,
            membership: is_in_pair.then(|| machine.log.id(index).into()),
            is_leader: machine.is_leader(),
            has_lost_peer: false,
            is_fit: true,
        }
    }

    /// Performs steps until one has to wait.
    fn run(
        &self,
        world: &mut World,
        mut next: Option<WitnessStep>,
        view: PairView,
        circumstance: Circumstance,
    ) {
        let at = view.id as Address;
        while let Some(step) = next {
            let result = match self.perform(world, step, view, circumstance) {
                Continue(result) => result,
                Break(wait) => return world.machines[at].task = Some(Task { step, wait }),
            };
            next = match (self.flaw, step, result) {
                (Some(Flaw::TimeoutWins), WitnessStep::Contend(won), StepResult::Failed) => {
                    Some(WitnessStep::Fence(won))
                }
                (Some(Flaw::OnlySuccessWins), WitnessStep::Contend(won), StepResult::Done) => {
                    let created = self.apply(world, at, Action::Deliver(Request::CreateWinner, won.into()));
                    created.map(|()| WitnessStep::Fence(won))
                }
                // A further read is the same as a new run.
                _ => step.next(result, view).filter(|next| !matches!(next, WitnessStep::Read(_))),
            };
        }
    }

    fn perform(
        &self,
        world: &mut World,
        step: WitnessStep,
        view: PairView,
        circumstance: Circumstance,
    ) -> ControlFlow<Wait, StepResult> {
        let at = view.id as Address;
        let machine = &mut world.machines[at];
        match step {
            WitnessStep::Read(_) if self.has(Flaw::NeedsPeerProbe) && self.broken.is_some() => {
                return Continue(StepResult::Failed);
            }
            WitnessStep::Read(membership) => {
                let mut reading = self.read(world, membership, view);
                reading.is_open &= circumstance != Circumstance::DelayedRead;
                return Continue(StepResult::Read(reading));
            }
            WitnessStep::Propose(last) => {
                if machine.log.membership() != last.into() || !self.may_change(machine) {
                    return Continue(StepResult::Failed);
                }
                // The task holds the lock for membership changes.
                machine.closed = None;
                return Break(Wait::Committed(machine.log.push(machine.vote, machine.log.voters())));
            }
            WitnessStep::Open(membership) => world.objects_mut(membership.into()).is_open_sent = true,
            WitnessStep::Contend(membership) => {
                world.objects_mut(membership.into()).contenders |= 1 << at;
                if circumstance == Circumstance::LostPeerAndResponse {
                    return Continue(StepResult::Failed);
                }
            }
            // A leader may be elected in that term before the core gets the vote.
            WitnessStep::Fence(_) => return Break(Wait::Core(vote(term(machine.vote) + 1, DUMMY))),
            WitnessStep::ReadEnd(won, _) => {
                let membership =
                    if self.has(Flaw::NoLastCheck) { won } else { machine.log.membership().into() };
                return Continue(StepResult::End(LogEnd { last: machine.log.last().into(), membership }));
            }
            WitnessStep::Append { term, .. } => return Break(Wait::Core(vote(term, DUMMY))),
            WitnessStep::Elect(_) => self.attempt(world, at, &[Action::Campaign]),
            WitnessStep::DeleteOpen(membership) => world.objects_mut(membership.into()).is_delete_sent = true,
        }
        Continue(StepResult::Done)
    }

    fn read(&self, world: &World, membership: LogPosition, view: PairView) -> WitnessReading {
        let objects = world.objects(membership.into());
        let winner = objects.winner.map(|winner| winner as NodeId);
        WitnessReading {
            is_open: objects.is_open || self.has(Flaw::NoOpenCheck),
            winner: match self.flaw {
                Some(Flaw::OnlySuccessWins) => None,
                Some(Flaw::ReplacesOwnWin) if !view.has_lost_peer => winner.and(Some(view.id ^ 1)),
                _ => winner,
            },
            has_own_archive: true,
        }
    }
}
