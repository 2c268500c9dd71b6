//! Judges the [probes](crate::probe) of one run of an app.
//!
//! A start lasts until its first pass, or [`START_TIMEOUT`]. Meanwhile no response and the statuses 502 to 504 mean that the
//! app is starting. Any other status is an error, and so is another program at the app's address. Three in a row fail the
//! start, however it came about.
//!
//! A start that has passed a health check, and then stays silent, hangs like any later app. It just did so before it settled.
//!
//! The requests that have waited for a start reach the app at once, and a probe queues behind them. That is no hang while the
//! app responds to them. A restart would only add to the backlog, and a failover might start the former release.
//! The backlog is over once a probe passes again. Later, long polls would look the same, and hide a hang.
//!
//! Some apps respond with errors while they *warm up*. If a release's last pass on a machine has followed errors, they fail
//! its start there only after [`START_TIMEOUT`]. A pass without errors excuses none, as the machine may have broken since.

use crate::probe::{AppProbe, HealthFailure, PROBE_TIMEOUT};
use std::time::Duration;

/// The delay between two probes.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the app doesn't listen yet.
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// No start passes sooner. Another program may respond at the app's address, while the app is about to fail for that reason.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Failed probes are reported after this long, so that a single slow response isn't.
const REPORT_AFTER: Duration = Duration::from_secs(8);
/// They count as a crash after this long.
const RESTART_AFTER: Duration = Duration::from_secs(30);
/// An app that has passed no probe is reported after this long. Silence doesn't get it killed, as it may be migrating.
pub const START_TIMEOUT: Duration = Duration::from_secs(300);

/// A start has failed after this many errors in a row.
const MAX_START_ERRORS: u32 = 3;
/// How long the app's own transaction excuses failed probes, unless the cluster has a lease timeout. It may be a `VACUUM`.
pub const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(300);

/// What the probes so far say about the app.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProbeVerdict {
    /// The app responds, but has run for only a moment.
    Settling,
    /// It responds, but has yet to open one of its ports.
    AwaitsPorts,
    /// It works.
    Passed,
    /// It has failed the probe, but nothing is wrong yet.
    Tolerated,
    /// The status shows the failure.
    Failing,
    /// The start has failed.
    Broken,
    /// The app counts as crashed.
    Unresponsive,
}

/// The probes of one run. Times are the app's uptime.
#[derive(Debug, Default)]
pub struct ProbeHistory {
    /// Whether the release is known to warm up with errors.
    warms_up: bool,
    /// Both are `None` during the start.
    first_pass: Option<Duration>,
    last_pass: Option<Duration>,
    last_probe: Duration,
    /// How long the app has failed since its last pass, without an excuse. During the start, only silence counts.
    failed_for: Duration,
    /// How many probes of the start have got an error in a row.
    errors: u32,
    /// The status of the last health check that has passed, and whether any had a 2xx.
    last_status: Option<u16>,
    has_succeeded: bool,
}

impl ProbeHistory {
    /// Begins a run of a release that is, or isn't, known to warm up with errors.
    pub fn new(warms_up: bool) -> ProbeHistory {
        ProbeHistory { warms_up, ..ProbeHistory::default() }
    }

    /// Records a probe.
    pub fn record(&mut self, probe: &AppProbe) -> ProbeVerdict {
        // A longer gap means that the machine was paused.
        let gap = probe.uptime.saturating_sub(self.last_probe).min(PROBE_INTERVAL + PROBE_TIMEOUT);
        self.last_probe = probe.uptime;
        match (probe.outcome(), self.last_pass) {
            (Ok(status), _) => self.pass(probe, status),
            (Err(failure), None) => self.fail_start(probe, gap, &failure),
            (Err(_), Some(last_pass)) => self.fail(probe, gap, last_pass),
        }
    }

    /// The delay after this probe, which was recorded last; `None` if another one could find nothing.
    pub fn next_delay(&self, probe: &AppProbe) -> Option<Duration> {
        let is_starting = self.last_pass.is_none();
        match probe.outcome() {
            Err(HealthFailure::Closed(_)) if is_starting => Some(CONNECT_INTERVAL),
            Ok(_) if is_starting && probe.uptime < SETTLE_TIME => Some(SETTLE_TIME - probe.uptime),
            // Without `--health`, a probe still finds another program at a strict address.
            Ok(None) if !is_starting && probe.addresses.iter().all(|address| !address.is_strict) => None,
            _ => Some(PROBE_INTERVAL),
        }
    }

    /// Whether the last probe of a start has got an error.
    pub fn has_errors(&self) -> bool {
        self.errors > 0
    }

    /// Whether this probe has failed only as the app is busy with the requests that have waited for its start.
    pub fn is_backlogged(&self, probe: &AppProbe) -> bool {
        // A probe right after the start may overtake those requests, as they come from other machines too.
        let is_over =
            self.first_pass.zip(self.last_pass).is_some_and(|(first, last)| last >= first + PROBE_TIMEOUT);
        self.last_status.is_some()
            && !is_over
            && probe.uptime < START_TIMEOUT
            && matches!(probe.outcome(), Err(HealthFailure::NoResponse(_)))
            && probe.waits.backlog_idle_time.is_some_and(|idle| idle < PROBE_TIMEOUT)
    }

    /// The last status, if the app has passed only with redirects or client errors. Those may come before any of its code.
    pub fn inconclusive_status(&self) -> Option<u16> {
        if self.has_succeeded { None } else { self.last_status }
    }

    fn pass(&mut self, probe: &AppProbe, status: Option<u16>) -> ProbeVerdict {
        (self.errors, self.failed_for, self.last_status) = (0, Duration::ZERO, status);
        self.has_succeeded |= matches!(status, Some(200..300));
        if self.last_pass.is_none() {
            if probe.uptime < SETTLE_TIME {
                return ProbeVerdict::Settling;
            }
            if !probe.are_ports_open() {
                return ProbeVerdict::AwaitsPorts;
            }
            self.first_pass = Some(probe.uptime);
        }
        self.last_pass = Some(probe.uptime);
        ProbeVerdict::Passed
    }

    fn fail_start(&mut self, probe: &AppProbe, gap: Duration, failure: &HealthFailure) -> ProbeVerdict {
        let is_error = match failure {
            // A web server sends these while the app behind it starts.
            HealthFailure::Status(502..=504) => false,
            HealthFailure::Closed(_) | HealthFailure::NoResponse(_) | HealthFailure::Withheld => false,
            HealthFailure::Status(_) | HealthFailure::AddressTaken(_) => true,
        };
        self.errors = if is_error { self.errors.saturating_add(1) } else { 0 };
        let is_warm_up =
            self.warms_up && matches!(failure, HealthFailure::Status(_)) && probe.uptime < START_TIMEOUT;
        if self.errors >= MAX_START_ERRORS && !is_warm_up {
            return if probe.waits.is_excuse() { ProbeVerdict::Failing } else { ProbeVerdict::Broken };
        }
        let is_silent = matches!(failure, HealthFailure::Closed(_) | HealthFailure::NoResponse(_));
        if !is_silent {
            self.failed_for = Duration::ZERO;
        } else if self.last_status.is_some() && self.add_failure(probe, gap) {
            return ProbeVerdict::Unresponsive;
        }
        if probe.uptime >= START_TIMEOUT {
            return ProbeVerdict::Failing;
        }
        ProbeVerdict::Tolerated
    }

    fn fail(&mut self, probe: &AppProbe, gap: Duration, last_pass: Duration) -> ProbeVerdict {
        if self.add_failure(probe, gap) {
            return ProbeVerdict::Unresponsive;
        }
        if probe.uptime.saturating_sub(last_pass) >= REPORT_AFTER {
            return ProbeVerdict::Failing;
        }
        ProbeVerdict::Tolerated
    }

    /// Counts the time since the last probe, unless the app has an excuse. Returns whether it has now failed for too long.
    fn add_failure(&mut self, probe: &AppProbe, gap: Duration) -> bool {
        if probe.waits.is_excuse() || self.is_backlogged(probe) {
            return false;
        }
        self.failed_for += gap;
        self.failed_for >= RESTART_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::ProbeVerdict::{AwaitsPorts, Broken, Failing, Passed, Settling, Tolerated, Unresponsive};
    use super::*;
    use crate::probe::{AddressCheck, AddressOwner};

    const OK: Result<Option<u16>, HealthFailure> = Ok(Some(200));
    const SILENCE: HealthFailure = HealthFailure::NoResponse(String::new());
    const UNAVAILABLE: HealthFailure = HealthFailure::Status(503);
    const ERROR: HealthFailure = HealthFailure::Status(500);

    fn failed(at: u64, failure: HealthFailure, is_excused: bool) -> AppProbe {
        let mut probe = AppProbe::at(at, Err(failure));
        probe.waits.lacks_leader = is_excused;
        probe
    }

    /// The seconds at which the verdict changes, if a probe fails so every two seconds.
    fn changes(
        history: &mut ProbeHistory,
        seconds: std::ops::Range<u64>,
        failure: HealthFailure,
        is_excused: bool,
    ) -> Vec<(u64, ProbeVerdict)> {
        let probe = |at| (at, history.record(&failed(at, failure.clone(), is_excused)));
        let mut verdicts: Vec<_> = seconds.step_by(2).map(probe).collect();
        verdicts.dedup_by_key(|(_, verdict)| *verdict);
        verdicts
    }

    #[test]
    fn a_slow_start_is_reported_but_never_killed() {
        let mut history = ProbeHistory::default();
        assert_eq!(changes(&mut history, 0..6000, UNAVAILABLE, false), [(0, Tolerated), (300, Failing)]);
        assert_eq!(history.record(&AppProbe::at(6000, OK)), Passed);
        let expected = [(6002, Tolerated), (6008, Failing), (6030, Unresponsive)];
        assert_eq!(changes(&mut history, 6002..6100, UNAVAILABLE, false), expected);
    }

    /// This holds even within the app's first seconds, while the start is still settling.
    #[test]
    fn silence_is_a_hang_once_a_start_has_passed_a_health_check() {
        let mut history = ProbeHistory::default();
        assert_eq!(changes(&mut history, 0..2, UNAVAILABLE, false), [(0, Tolerated)]);
        assert_eq!(changes(&mut history, 2..100, SILENCE, false), [(2, Tolerated)]);
        let mut history = ProbeHistory::default();
        assert_eq!(history.record(&AppProbe::at(0, OK)), Settling);
        assert_eq!(changes(&mut history, 2..20, SILENCE, false), [(2, Tolerated)]);
        assert_eq!(changes(&mut history, 20..102, UNAVAILABLE, false), [(20, Tolerated)]);
        assert_eq!(changes(&mut history, 102..200, SILENCE, false), [(102, Tolerated), (130, Unresponsive)]);
    }

    /// Requests that queue up during a long migration can keep a working app from answering its health check.
    #[test]
    fn a_backlog_excuses_only_silence_and_only_after_a_start() {
        let restart_at = |first_pass, failure: HealthFailure, idle| {
            let mut history = ProbeHistory::default();
            history.record(&AppProbe::at(first_pass, OK));
            (6..1000).step_by(2).find(|at| {
                let mut probe = failed(*at, failure.clone(), false);
                probe.waits.backlog_idle_time = Some(Duration::from_secs(idle));
                history.record(&probe) == Unresponsive
            })
        };
        // Before the start has passed, and after it.
        assert_eq!(restart_at(1, SILENCE, 1), Some(328));
        assert_eq!(restart_at(4, SILENCE, 1), Some(328));
        assert_eq!(restart_at(4, SILENCE, 5), Some(34));
        assert_eq!(restart_at(4, ERROR, 1), Some(34));
    }

    /// An app can still answer long polls while its health check hangs, and that must not delay its restart.
    #[test]
    fn slow_responses_are_no_backlog_once_the_app_has_kept_up() {
        let restart_after = |last_pass: u64| {
            let mut history = ProbeHistory::default();
            for at in (4..=last_pass).step_by(2) {
                assert_eq!(history.record(&AppProbe::at(at, OK)), Passed);
            }
            let at = (last_pass + 2..1000).step_by(2).find(|at| {
                let mut probe = failed(*at, SILENCE, false);
                probe.waits.backlog_idle_time = Some(Duration::ZERO);
                history.record(&probe) == Unresponsive
            });
            at.unwrap() - last_pass
        };
        assert_eq!([8, 10, 100].map(restart_after), [320, 30, 30]);
    }

    #[test]
    fn only_consecutive_errors_fail_a_start() {
        let mut history = ProbeHistory::default();
        for starting in [SILENCE, HealthFailure::Status(502), UNAVAILABLE, HealthFailure::Status(504)] {
            assert_eq!(changes(&mut history, 0..4, ERROR, false), [(0, Tolerated)]);
            assert_eq!(changes(&mut history, 0..6, starting, false), [(0, Tolerated)]);
        }
        let errors = [ERROR, HealthFailure::Status(400), ERROR];
        let verdicts = errors.map(|error| history.record(&failed(0, error, false)));
        assert_eq!(verdicts, [Tolerated, Tolerated, Broken]);
        assert_eq!(history.record(&failed(0, ERROR, true)), Failing);
    }

    #[test]
    fn a_known_warm_up_lasts_until_the_timeout_but_excuses_no_taken_address() {
        assert_eq!(
            changes(&mut ProbeHistory::new(true), 0..400, ERROR, false),
            [(0, Tolerated), (300, Broken)]
        );
        let taken = HealthFailure::AddressTaken(String::new());
        assert_eq!(changes(&mut ProbeHistory::new(true), 0..10, taken, false), [(0, Tolerated), (4, Broken)]);
    }

    #[test]
    fn outages_of_the_database_and_pauses_of_the_machine_do_not_count() {
        let mut history = ProbeHistory::default();
        history.record(&AppProbe::at(4, OK));
        assert_eq!(changes(&mut history, 6..600, UNAVAILABLE, true), [(6, Tolerated), (12, Failing)]);
        assert_eq!(
            changes(&mut history, 600..700, UNAVAILABLE, false),
            [(600, Failing), (628, Unresponsive)]
        );
        history.record(&AppProbe::at(700, OK));
        assert_eq!(history.record(&failed(4000, SILENCE, false)), Failing);
    }

    #[test]
    fn a_start_passes_only_once_the_app_itself_listens_at_its_strict_addresses() {
        let mut history = ProbeHistory::default();
        let mut record = |at, is_strict, owner| {
            let addresses = vec![AddressCheck { is_strict, owner }];
            history.record(&AppProbe { addresses, ..AppProbe::at(at, OK) })
        };
        let other = || AddressOwner::Other("nginx".into());
        assert_eq!(record(1, true, AddressOwner::App), Settling);
        assert_eq!(record(3, true, AddressOwner::Nobody), AwaitsPorts);
        assert_eq!([5, 7, 9].map(|at| record(at, true, other())), [Tolerated, Tolerated, Broken]);
        assert_eq!(record(11, false, other()), Passed);
    }
}
