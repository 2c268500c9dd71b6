//! Judges the probes of `--health` during one run of an app.
//!
//! A start lasts until its first pass, or [`START_TIMEOUT`]. Meanwhile no response and the statuses 502 to 504 mean that the
//! app is starting. Any other status is an error, and three in a row fail the start, however it came about.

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
pub const START_TIMEOUT: Duration = Duration::from_secs(300);

/// A start has failed after this many errors in a row.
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
    /// The start has failed.
    Broken,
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
    /// How many probes in a row have got a status that doesn't mean "starting".
    errors: u32,
}

impl ProbeHistory {
    /// Records a probe that the app has passed.
    pub fn pass(&mut self, uptime: Duration) {
        *self = ProbeHistory { last_pass: Some(uptime), last_probe: uptime, ..ProbeHistory::default() };
    }

    /// Records a failed probe, with its status if it has got a response. It `is_excused` if a restart can't help, as the
    /// app's database is unavailable.
    pub fn fail(&mut self, uptime: Duration, status: Option<u16>, is_excused: bool) -> ProbeVerdict {
        let gap = uptime.saturating_sub(self.last_probe);
        self.last_probe = uptime;
        let Some(last_pass) = self.last_pass else { return self.judge_start(uptime, status, is_excused) };
        if !is_excused {
            // A longer gap means that the machine was paused.
            self.failed_for += gap.min(PROBE_INTERVAL + PROBE_TIMEOUT);
            if self.failed_for >= RESTART_AFTER {
                return ProbeVerdict::Unresponsive;
            }
        }
        if uptime.saturating_sub(last_pass) >= REPORT_AFTER {
            return ProbeVerdict::Failing;
        }
        ProbeVerdict::Tolerated
    }

    /// Whether the last probe of a start has got an error.
    pub fn has_errors(&self) -> bool {
        self.errors > 0
    }

    fn judge_start(&mut self, uptime: Duration, status: Option<u16>, is_excused: bool) -> ProbeVerdict {
        // A web server sends these while the app behind it starts.
        let is_starting = matches!(status, None | Some(502..=504));
        self.errors = if is_starting { 0 } else { self.errors.saturating_add(1) };
        if self.errors >= MAX_START_ERRORS {
            return if is_excused { ProbeVerdict::Failing } else { ProbeVerdict::Broken };
        }
        if uptime >= START_TIMEOUT {
            return ProbeVerdict::Failing;
        }
        ProbeVerdict::Tolerated
    }
}

#[cfg(test)]
mod tests {
    use super::ProbeVerdict::{Broken, Failing, Tolerated, Unresponsive};
    use super::*;

    /// The seconds at which the verdict changes, if a probe gets 503 every two seconds.
    fn changes(history: &mut ProbeHistory, from: u64, to: u64, is_excused: bool) -> Vec<(u64, ProbeVerdict)> {
        let probe = |at| (at, history.fail(Duration::from_secs(at), Some(503), is_excused));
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

    #[test]
    fn only_consecutive_errors_fail_a_start() {
        let mut history = ProbeHistory::default();
        for starting in [None, Some(502), Some(503), Some(504)] {
            for status in [Some(500), Some(500), starting, starting, starting] {
                assert_eq!(history.fail(Duration::ZERO, status, false), Tolerated);
            }
        }
        let verdicts = [500, 400, 500].map(|status| history.fail(Duration::ZERO, Some(status), false));
        assert_eq!(verdicts, [Tolerated, Tolerated, Broken]);
        assert_eq!(history.fail(Duration::ZERO, Some(500), true), Failing);
    }

    #[test]
    fn outages_of_the_database_and_pauses_of_the_machine_do_not_count() {
        let mut history = ProbeHistory::default();
        history.pass(Duration::ZERO);
        assert_eq!(changes(&mut history, 2, 600, true), [(2, Tolerated), (8, Failing)]);
        assert_eq!(changes(&mut history, 600, 700, false), [(600, Failing), (628, Unresponsive)]);
        history.pass(Duration::from_secs(700));
        assert_eq!(history.fail(Duration::from_secs(4000), None, false), Failing);
    }
}
