//! Checks both ways that the verdict of `quire status` agrees with what a client sees.
//!
//! - **No false green.** An observer for each node asks it for its verdict, and then writes through it. While the verdict
//!   says that writes work, a write through some node must succeed within [`GRACE_PERIOD`]. While it says that all is
//!   healthy, the observer's own write must, and so must its use of the app.
//! - **Red in an outage.** Most faults end within the grace period, and so prove nothing. [`Observers::watch_outage`] outlasts
//!   it, and requires failing verdicts.
//! - **No lasting red.** Once all faults are healed, no node's verdict may stay degraded or down ([`await_recovery`]).
//!
//! A slow machine fails none of these checks: one success, or one verdict that admits a fault, begins a new grace period.

use super::clients::Endpoint;
use super::history::Outcome;
use super::http_client;
use super::liveness::{BALLAST, probe};
use super::nodes::Nodes;
use crate::{http, wait};
use anyhow::Context as _;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The slowest fault to show is a frozen app, which fails its health checks for about 15 s first.
pub const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The fewest consecutive contradictions that count, however long each has taken.
const MIN_CONTRADICTIONS: u32 = 4;
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// How often a long run waits for the verdict to recover. Each wait keeps the next faults from overlapping the last.
pub const RECOVERY_INTERVAL: Duration = Duration::from_secs(60);

/// Consecutive observations that contradict a claim of the verdict.
#[derive(Debug, Default)]
struct Contradictions(Option<(Instant, u32)>);

impl Contradictions {
    /// Records an observation. Returns how long the contradictions have lasted, and whether that is a violation.
    fn record(&mut self, now: Instant, contradicts: bool) -> (Duration, bool) {
        let (since, count) = self.0.take().filter(|_| contradicts).unwrap_or((now, 0));
        let is_violation = count + 1 >= MIN_CONTRADICTIONS && now - since >= GRACE_PERIOD;
        self.0 = (contradicts && !is_violation).then_some((since, count + 1));
        (now - since, is_violation)
    }
}

/// How many verdicts of a node were compared with its client.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    verdicts: u32,
    failing: u32,
}

/// What the observers of a run share.
#[derive(Debug, Default)]
pub struct Observers {
    writes: AtomicU64,
    counts: Mutex<BTreeMap<u64, Counts>>,
    /// Replaces every verdict.
    lie: Option<Value>,
    longest_contradiction_ms: AtomicU64,
    violations: Mutex<Vec<String>>,
}

impl Observers {
    /// Observers to which every node gives this verdict, for a test of the checks themselves.
    pub fn with_lie(verdict: Value) -> Observers {
        Observers { lie: Some(verdict), ..Observers::default() }
    }

    /// Observes a node until `should_stop`. `use_app` fails unless the app has worked for a client of that node.
    pub fn observe(
        &self,
        endpoint: impl Fn() -> Option<Endpoint>,
        mut use_app: impl FnMut() -> anyhow::Result<()>,
        should_stop: impl Fn() -> bool,
    ) {
        let (mut of_writes, mut of_health) = (Contradictions::default(), Contradictions::default());
        let mut writes = 0;
        while !should_stop() {
            sleep(OBSERVE_INTERVAL);
            let Some((node, verdict)) =
                endpoint().and_then(|node| Some((node.clone(), fetch(&node.http).ok()?)))
            else {
                (of_writes, of_health) = Default::default();
                continue;
            };
            let verdict = self.lie.as_ref().unwrap_or(&verdict);
            let outcome = http_client::run(&node, &probe(BALLAST, 16), false);
            let has_written = matches!(outcome, Outcome::Done(_));
            self.writes.fetch_add(has_written.into(), Relaxed);
            let has_any_written = std::mem::replace(&mut writes, self.writes.load(Relaxed)) != writes;
            let is_healthy = verdict["level"] == "ok";
            let app = if is_healthy { use_app() } else { Ok(()) };
            for (claim, contradicts) in [
                (&mut of_writes, verdict["writes"] == "available" && !has_any_written),
                (&mut of_health, is_healthy && !(has_written && app.is_ok())),
            ] {
                let (lasted, is_violation) = claim.record(Instant::now(), contradicts);
                self.longest_contradiction_ms.fetch_max(lasted.as_millis() as u64, Relaxed);
                if is_violation {
                    self.violations.lock().unwrap().push(format!(
                        "for {lasted:.0?}, node {} has said {} while its client failed: {outcome:?}; the app: {app:?}",
                        node.id, verdict["summary"]
                    ));
                }
            }
            let mut counts = self.counts.lock().unwrap();
            let counts = counts.entry(node.id).or_default();
            counts.verdicts += 1;
            counts.failing += u32::from(is_failing(verdict));
        }
    }

    /// Waits until an outage that has just begun would have exposed a false verdict of these nodes. From then on, their
    /// verdicts must be failing.
    pub fn watch_outage(&self, ids: &[u64]) -> anyhow::Result<()> {
        // The first may have begun before the outage.
        self.wait_verdicts(ids, 2)?;
        sleep(GRACE_PERIOD);
        for (id, Counts { verdicts, failing }) in
            ids.iter().zip(self.wait_verdicts(ids, MIN_CONTRADICTIONS - 1)?)
        {
            if failing < verdicts {
                let why = format!(
                    "in a long outage, only {failing} of {verdicts} verdicts of node {id} were failing"
                );
                self.violations.lock().unwrap().push(why);
            }
        }
        Ok(())
    }

    /// Waits for at least `count` further verdicts of each node, and counts those.
    fn wait_verdicts(&self, ids: &[u64], count: u32) -> anyhow::Result<Vec<Counts>> {
        let before = self.counts.lock().unwrap().clone();
        let further = |id: &u64| {
            let old = before.get(id).copied().unwrap_or_default();
            let new = self.counts.lock().unwrap().get(id).copied().unwrap_or_default();
            Counts { verdicts: new.verdicts - old.verdicts, failing: new.failing - old.failing }
        };
        wait("verdicts during an outage", || ids.iter().all(|id| further(id).verdicts >= count))?;
        Ok(ids.iter().map(further).collect())
    }

    /// Prints what was observed, and returns the violations.
    pub fn finish(self) -> Vec<String> {
        let counts = self.counts.into_inner().unwrap();
        let verdicts: u32 = counts.values().map(|it| it.verdicts).sum();
        let failing: u32 = counts.values().map(|it| it.failing).sum();
        println!(
            "{verdicts} verdicts, of which {failing} were degraded or down; {:?} writes beside them; the longest contradiction took {:?} ms",
            self.writes, self.longest_contradiction_ms
        );
        self.violations.into_inner().unwrap()
    }
}

/// The body of a response with status 200.
pub fn get(address: &str, path: &str) -> anyhow::Result<String> {
    let mut stream = http::connect(address, REQUEST_TIMEOUT)?;
    http::send(&mut stream, "GET", path, &[], b"")?;
    let response = http::read(&mut stream)?;
    anyhow::ensure!(response.status == 200, "{response:?}");
    Ok(response.body)
}

/// A node's verdict.
pub fn fetch(address: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str::<Value>(&get(address, "/nodes?ver=2&details")?)?["verdict"].take())
}

/// Fails unless a node's verdict says "tolerates 1 failure".
pub fn require_tolerance(address: &str) -> anyhow::Result<()> {
    let verdict = fetch(address)?;
    anyhow::ensure!(verdict["failures_tolerated"] == 1, "the verdict of {address} is {verdict}");
    Ok(())
}

/// Whether a verdict or a finding fails `quire status`.
pub fn is_failing(it: &Value) -> bool {
    it["level"] != "ok" && it["level"] != "warning"
}

/// Waits until each node's verdict has no failing finding, except those whose cause `may_last`. All faults must have ended.
pub fn await_recovery(nodes: &mut Nodes, mut may_last: impl FnMut(&str) -> bool) -> anyhow::Result<()> {
    for id in nodes.cluster.ids() {
        let (address, mut last) = (nodes.endpoint(id)?.http, String::new());
        let recovered = nodes.wait_until(&format!("the verdict of node {id} to recover"), |_| {
            let verdict = fetch(&address).unwrap_or_else(|why| why.to_string().into());
            last = verdict.to_string();
            let mut is_excused = |finding: &Value| finding["cause"].as_str().is_some_and(&mut may_last);
            verdict["findings"]
                .as_array()
                .is_some_and(|all| all.iter().all(|it| !is_failing(it) || is_excused(it)))
        });
        recovered.with_context(|| format!("all faults are healed, but the verdict is {last}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_consecutive_contradictions_beyond_the_grace_period_are_a_violation() {
        let start = Instant::now();
        let violations = |observations: &[(u64, bool)]| {
            let mut claim = Contradictions::default();
            let record = |&(at, contradicts): &(u64, bool)| {
                claim.record(start + Duration::from_secs(at), contradicts).1
            };
            observations.iter().map(record).filter(|is_violation| *is_violation).count()
        };
        assert_eq!(violations(&[0, 10, 20, 30, 31].map(|at| (at, true))), 1);
        assert_eq!(violations(&[0, 1, 2, 3, 29].map(|at| (at, true))), 0);
        // The machine has stood still.
        assert_eq!(violations(&[0, 100].map(|at| (at, true))), 0);
        assert_eq!(violations(&[0, 10, 20, 25, 30, 40, 50].map(|at| (at, at != 25))), 0);
    }
}
