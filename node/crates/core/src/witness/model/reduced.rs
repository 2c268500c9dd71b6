//! A schedule of the same actions with far fewer states, for the safety of larger bounds. That it hides no violation is
//! argued here, not checked:
//!
//! - A leader commits and opens as soon as it can. That only adds obligations, and enables more actions.
//! - Entries are synced when they are received. To lose them in a crash is the same as to truncate or not to receive.
//!   A leader's own entries are still synced late.
//! - Rules 2 to 5 run without a pause. Winning earlier only stops the peer, and deleting `M.open` only stops a winner.
//! - An attempt that ends early leaves only its fence. So any node that has been a voter may fence at any moment.
//!
//! A fence is always in a new term here. Only the full schedule has one that an election overtakes.

use super::Scenario;
use super::actions::{Action, Request, require};
use super::log::{Address, DUMMY, contains, term, vote};
use super::task::Circumstance;
use super::world::World;

impl Scenario {
    pub(super) fn reduced_actions(&self, world: &World, at: Address, mut add: impl FnMut(Action)) {
        let machine = &world.machines[at];
        if self.may_change(machine) {
            add(Action::Begin(machine.log.membership().index, Circumstance::DelayedRead));
        }
        if world.fences < self.fences {
            add(Action::TakeOver);
            add(Action::FenceOnly);
        }
    }

    /// Unlike [`Self::apply`], this may change the state although it returns `None`.
    pub(super) fn apply_reduced(&self, world: &mut World, at: Address, action: Action) -> Option<()> {
        use Action::*;
        let log = world.machines[at].log;
        match action {
            TakeOver => {
                let read = Begin(log.membership().index, Circumstance::LostPeer);
                self.attempt(
                    world,
                    at,
                    &[Cancel, read, Deliver(Request::CreateWinner, log.membership()), read],
                );
                [Resume, Resume, Cancel].into_iter().try_for_each(|action| self.apply(world, at, action))?;
            }
            FenceOnly => {
                require((1..=log.len()).any(|index| contains(log.voters_at(index), at)))?;
                world.cast(at, vote(term(world.machines[at].vote) + 1, DUMMY));
                world.fences += 1;
            }
            Begin(..) => self.attempt(world, at, &[Cancel, action]),
            Receive(..) | Truncate(..) => {
                self.apply(world, at, action)?;
                while self.apply(world, at, Sync).is_some() {}
            }
            _ => self.apply(world, at, action)?,
        }
        for at in self.all() {
            let machine = &world.machines[at];
            if machine.is_leader() {
                (machine.commit + 1..=machine.log.len())
                    .for_each(|index| self.attempt(world, at, &[Commit(index)]));
            }
        }
        self.all().for_each(|at| self.attempt(world, at, &[Resume]));
        world.store.iter_mut().for_each(|objects| objects.is_open = objects.is_open_sent);
        Some(())
    }
}
