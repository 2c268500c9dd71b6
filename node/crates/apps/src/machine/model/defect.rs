//! What can be wrong with an app, and what its probes then find.

use crate::health::{ProbeHistory, ProbeVerdict};
use crate::machine::AppEvent;
use crate::probe::{AddressCheck, AddressOwner, AppProbe, HealthFailure};
use std::ops::Range;

/// The uptimes of a probe that a sound start passes, of those that show a defect, and of those after the start's timeout.
const FIRST_PROBE: Range<u64> = 4..5;
pub(super) const LATER_PROBES: Range<u64> = 6..46;
pub(super) const LAST_PROBES: Range<u64> = 300..340;
/// Slow probes make for few steps.
const PROBE_SECONDS: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Defect {
    None,
    Hook,
    Files,
    Crashes,
    Freezes,
    /// It freezes just after its first response, before the start has passed.
    FreezesEarly,
    NeverHealthy,
    RespondsWithErrors,
    /// It responds with errors for a while, and then passes.
    WarmsUp,
    /// Another program responds at its address.
    AddressTaken,
    /// Its release command fails.
    Migration,
    /// It works, but its worker exits.
    Worker,
}

impl Defect {
    /// Whether the app works, once it is spawned and has had its time.
    pub(super) fn lets_app_serve(self) -> bool {
        matches!(self, Defect::None | Defect::WarmsUp | Defect::Worker)
    }

    /// The event of a start's first probe, if that passes.
    pub(super) fn first_pass(self) -> Option<AppEvent> {
        let defect = if matches!(self, Defect::Hook | Defect::Freezes) { Defect::None } else { self };
        let event = defect.probe(&mut ProbeHistory::default(), FIRST_PROBE);
        matches!(event, AppEvent::Probed { verdict: ProbeVerdict::Passed, .. }).then_some(event)
    }

    /// The event of the last probe, once the app has had this defect for a while.
    pub(super) fn show(self, has_passed: bool, warms_up: bool, seconds: Range<u64>) -> AppEvent {
        let mut history = ProbeHistory::new(warms_up);
        if has_passed {
            Defect::None.probe(&mut history, FIRST_PROBE);
        }
        if self == Defect::FreezesEarly {
            Defect::None.probe(&mut history, 0..1);
        }
        self.probe(&mut history, seconds)
    }

    fn probe(self, history: &mut ProbeHistory, seconds: Range<u64>) -> AppEvent {
        let mut verdict = ProbeVerdict::Tolerated;
        for at in seconds.step_by(PROBE_SECONDS) {
            let mut probe = AppProbe::at(at, self.response());
            if self == Defect::AddressTaken {
                probe
                    .addresses
                    .push(AddressCheck { is_strict: true, owner: AddressOwner::Other(String::new()) });
            }
            verdict = history.record(&probe);
        }
        AppEvent::Probed { verdict, has_errors: history.has_errors() }
    }

    fn response(self) -> Result<Option<u16>, HealthFailure> {
        match self {
            Defect::None | Defect::Hook | Defect::Files | Defect::AddressTaken => Ok(Some(200)),
            Defect::Migration | Defect::Worker => Ok(Some(200)),
            Defect::Crashes | Defect::NeverHealthy => Err(HealthFailure::Closed(String::new())),
            Defect::Freezes | Defect::FreezesEarly => Err(HealthFailure::NoResponse(String::new())),
            Defect::RespondsWithErrors | Defect::WarmsUp => Err(HealthFailure::Status(500)),
        }
    }
}
