//! Checks that no two instances of the app run at once, whether they write or not.
//!
//! Each of its processes keeps the time of its last heartbeat in a file of its own (`uploader.py`). Two processes belong to
//! different instances if they are on different machines, or from different runs of the app. It is `quire run` that
//! ends them. So while that is paused, alone or with its machine, they may outlive the start of the next instance.

use serde::Deserialize;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// The directory with those files.
pub const LIFETIMES: &str = "lifetimes";
/// How long a machine may take to end its processes after a pause.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// A machine's id, and when its `quire run` was paused, since 1970.
pub type Pause = (u64, Range<Duration>);

/// When a process has provably run, in nanoseconds since 1970.
#[derive(Debug, Deserialize)]
struct Lifetime {
    node: u64,
    role: String,
    /// Empty for a process of `--with`.
    run: String,
    began: u64,
    ended: u64,
}

impl Lifetime {
    fn excludes(&self, other: &Lifetime) -> bool {
        self.node != other.node || self.run != other.run && !self.run.is_empty() && !other.run.is_empty()
    }

    /// Whether the process has ended soon after a pause that began before `time`.
    fn was_paused(&self, pauses: &[Pause], time: u64) -> bool {
        let [time, ended] = [time, self.ended].map(Duration::from_nanos);
        let own = pauses.iter().filter(|(node, _)| *node == self.node);
        // The next pause may begin before the machine has reacted.
        let extend = |until: Duration, (_, pause): &Pause| match pause.start <= until.max(time) {
            true => pause.end.saturating_add(RESUME_TIMEOUT),
            false => until,
        };
        ended <= own.fold(Duration::ZERO, extend)
    }
}

/// Returns the violations. `pauses` are in order.
pub fn check(dir: &Path, pauses: &[Pause]) -> anyhow::Result<Vec<String>> {
    let mut lifetimes = Vec::new();
    for entry in std::fs::read_dir(dir.join(LIFETIMES))? {
        let text = std::fs::read(entry?.path())?;
        if !text.is_empty() {
            lifetimes.push(serde_json::from_slice(&text)?);
        }
    }
    Ok(overlaps(lifetimes, pauses))
}

fn overlaps(mut lifetimes: Vec<Lifetime>, pauses: &[Pause]) -> Vec<String> {
    lifetimes.sort_by_key(|it| it.began);
    let overlap = |(at, old): (usize, &Lifetime)| {
        let mut later = lifetimes[at + 1..].iter().take_while(|new| new.began < old.ended);
        // A process that is paused while it starts has its first heartbeat after those of its successor.
        let is_excused = |new: &Lifetime| [old, new].iter().any(|it| it.was_paused(pauses, new.began));
        let new = later.find(|new| old.excludes(new) && !is_excused(new))?;
        let time = Duration::from_nanos(old.ended.min(new.ended) - new.began);
        Some(format!("two instances: the {} ran {time:.2?} too long: {old:?} beside {new:?}", old.role))
    };
    lifetimes.iter().enumerate().filter_map(overlap).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(processes: [(u64, &str, Range<u64>); 2], pauses: &[(u64, u64, u64)]) -> usize {
        let lifetimes = processes.map(|(node, run, time)| {
            let [began, ended] = [time.start, time.end].map(|seconds| seconds * 1_000_000_000);
            Lifetime { node, role: "app".into(), run: run.into(), began, ended }
        });
        let at = Duration::from_secs;
        let pauses = Vec::from_iter(pauses.iter().map(|&(node, from, to)| (node, at(from)..at(to))));
        overlaps(lifetimes.into(), &pauses).len()
    }

    #[test]
    fn only_processes_of_one_instance_may_overlap() {
        assert_eq!(count([(1, "a", 0..10), (2, "b", 11..20)], &[]), 0);
        for (node, run, expected) in [(1, "a", 0), (1, "", 0), (1, "b", 1), (2, "", 1)] {
            assert_eq!(count([(1, "a", 0..10), (node, run, 9..20)], &[]), expected, "{node} {run}");
        }
    }

    #[test]
    fn a_pause_excuses_its_machine_for_a_short_time() {
        let count = |pauses| count([(1, "a", 0..31), (2, "b", 15..90)], pauses);
        assert_eq!(count(&[(1, 10, 30)]), 0);
        assert_eq!(count(&[(1, 10, 20), (1, 21, 30)]), 0);
        assert_eq!(count(&[(1, 10, 20)]), 1);
        assert_eq!(count(&[(1, 20, 30)]), 1);
        assert_eq!(count(&[(3, 10, 30)]), 1);
    }
}
