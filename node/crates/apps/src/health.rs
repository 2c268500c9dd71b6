//! Judges the probes of `--health` during one run of an app.

use std::time::Duration;

/// The delay between two probes.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A probe without a response after this long has failed.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Failed probes are reported after this long, so that a single slow response isn't.
const REPORT_AFTER: Duration = Duration::from_secs(8);
/// They count as a crash after this long.
const RESTART_AFTER: Duration = Duration::from_secs(30);
/// An app that has passed no probe is reported after this long. It is never killed, as it may be migrating.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// A move goes back after this many errors in a row.
const MAX_START_ERRORS: u32 = 3;
/// How long the app's own transaction excuses failed probes, unless the cluster has a lease timeout. It may be a `VACUUM`.
pub const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(300);

/// What the probes so far say about the app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeVerdict {
    /// Nothing is wrong yet.
    Tolerated,
    /// The status shows the failure.
    Failing,
    /// The app counts as crashed.
    Unresponsive,
}

/// The probes of one run. Times are the app's uptime.
#[derive(Debug, Default)]
pub struct ProbeHistory {
    last_pass: Option<Duration>,
    last_probe: Duration,
    /// How long the app has failed since its last pass, without an excuse.
    failed_for: Duration,
    /// When the app first responded with an error.
    first_error: Option<Duration>,
    /// How many probes in a row have got a status that doesn't mean "starting".
    errors: u32,
}

impl ProbeHistory {
    /// Records a probe that the app has passed.
    pub fn pass(&mut self, uptime: Duration) {
        *self = ProbeHistory { last_pass: Some(uptime), last_probe: uptime, ..ProbeHistory::default() };
    }

    /// Records the status of a failed probe, if it has got a response.
    pub fn record_status(&mut self, uptime: Duration, status: Option<u16>) {
        self.first_error = self.first_error.or(status.map(|_| uptime));
        // A web server sends these while the app behind it starts.
        let is_starting = matches!(status, None | Some(502..=504));
        self.errors = if is_starting { 0 } else { self.errors.saturating_add(1) };
    }

    /// Whether the app has started, but keeps responding with errors.
    pub fn is_broken(&self) -> bool {
        self.errors >= MAX_START_ERRORS
    }

    /// Records a failed probe. It `is_excused` if a restart can't help, as the app's database is unavailable.
    pub fn fail(&mut self, uptime: Duration, is_excused: bool) -> ProbeVerdict {
        let gap = uptime.saturating_sub(std::mem::replace(&mut self.last_probe, uptime));
        if !is_excused {
            // A longer gap means that the machine was paused.
            self.failed_for += gap.min(PROBE_INTERVAL + PROBE_TIMEOUT);
        }
        let is_lasting = |since: Duration| uptime.saturating_sub(since) >= REPORT_AFTER;
        match self.last_pass {
            Some(_) if !is_excused && self.failed_for >= RESTART_AFTER => ProbeVerdict::Unresponsive,
            Some(pass) if is_lasting(pass) => ProbeVerdict::Failing,
            None if uptime >= START_TIMEOUT || self.first_error.is_some_and(is_lasting) => {
                ProbeVerdict::Failing
            }
            _ => ProbeVerdict::Tolerated,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ProbeVerdict::{Failing, Tolerated, Unresponsive};
    use super::*;

    /// The seconds at which the verdict changes, if a probe fails every two seconds.
    fn changes(history: &mut ProbeHistory, from: u64, to: u64, is_excused: bool) -> Vec<(u64, ProbeVerdict)> {
        let probe = |at| (at, history.fail(Duration::from_secs(at), is_excused));
        let mut verdicts: Vec<_> = (from..to).step_by(2).map(probe).collect();
        verdicts.dedup_by_key(|(_, verdict)| *verdict);
        verdicts
    }

    #[test]
    fn a_slow_start_is_reported_but_never_killed() {
        let mut history = ProbeHistory::default();
        assert_eq!(changes(&mut history, 0, 6000, false), [(0, Tolerated), (300, Failing)]);
        history.pass(Duration::from_secs(6000));
        let expected = [(6002, Tolerated), (6008, Failing), (6030, Unresponsive)];
        assert_eq!(changes(&mut history, 6002, 6100, false), expected);
    }

    /// Regression: a deployment that failed every request was a mere warning for five minutes.
    #[test]
    fn errors_from_the_start_are_reported_soon() {
        let mut history = ProbeHistory::default();
        history.record_status(Duration::from_secs(4), Some(500));
        assert_eq!(changes(&mut history, 4, 6000, false), [(4, Tolerated), (12, Failing)]);
    }

    #[test]
    fn only_consecutive_errors_show_a_broken_release() {
        let mut history = ProbeHistory::default();
        for starting in [None, Some(502), Some(503), Some(504)] {
            for status in [Some(500), Some(500), starting, starting, starting] {
                history.record_status(Duration::ZERO, status);
                assert!(!history.is_broken());
            }
        }
        [500, 400, 500].into_iter().for_each(|status| history.record_status(Duration::ZERO, Some(status)));
        assert!(history.is_broken());
    }

    #[test]
    fn outages_of_the_database_and_pauses_of_the_machine_do_not_count() {
        let mut history = ProbeHistory::default();
        history.pass(Duration::ZERO);
        assert_eq!(changes(&mut history, 2, 600, true), [(2, Tolerated), (8, Failing)]);
        assert_eq!(changes(&mut history, 600, 700, false), [(600, Failing), (628, Unresponsive)]);
        history.pass(Duration::from_secs(700));
        assert_eq!(history.fail(Duration::from_secs(4000), false), Failing);
    }
}
