//! How long each fault has lasted, from one node's evaluations of the verdict. No I/O.

use crate::health::responses::MemberList;
use crate::health::{FaultCause, Finding, FindingId, Severity};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A fault that returns within this time is the same one, and its durations add up.
pub(super) const GAP: Duration = Duration::from_secs(20);

/// A fault that is present, or was lately.
#[derive(Debug)]
pub(super) struct TrackedFault {
    /// Its latest finding.
    pub(super) finding: Finding,
    /// When it was first seen, in milliseconds since 1970.
    pub(super) began: u64,
    /// When it was first missed after it was last seen.
    pub(super) ended: Option<u64>,
    /// For how long it has been present.
    pub(super) duration: Duration,
    last_seen: Instant,
}

#[derive(Debug, Default)]
pub(super) struct FaultTracker {
    pub(super) faults: BTreeMap<FindingId, TrackedFault>,
    /// When the last evaluation began.
    now: Option<Instant>,
    /// When the verdict last had each level or a worse one. The time before the first evaluation counts as down.
    last_at: BTreeMap<Severity, Instant>,
}

impl FaultTracker {
    pub(super) fn update(&mut self, now: Instant, unix_millis: u64, list: &MemberList) {
        let Some(verdict) = &list.verdict else { return };
        // A process that was suspended has seen nothing meanwhile.
        let elapsed = self.now.replace(now).map(|last| now - last).filter(|elapsed| *elapsed < GAP);
        for level in [Severity::Warning, Severity::Degraded, Severity::Down] {
            if verdict.level >= level || elapsed.is_none() {
                self.last_at.insert(level, now);
            }
        }
        self.faults.retain(|_, fault| now - fault.last_seen < GAP);
        // One fault for each member, so that the restarts of several don't add up.
        let down = list.nodes.iter().filter(|member| !member.reachable).map(Finding::member_down);
        let is_tracked = |it: &&Finding| it.level > Severity::Ok && it.cause != FaultCause::MembersDown;
        for finding in verdict.findings.iter().filter(is_tracked).cloned().chain(down) {
            let (began, duration) = match self.faults.get(&finding.id()) {
                // The worst part of a fault comes first.
                Some(known) if known.last_seen == now => continue,
                Some(known) if known.ended.is_none() => {
                    (known.began, known.duration + elapsed.unwrap_or_default())
                }
                Some(known) => (known.began, known.duration),
                None => (unix_millis, Duration::ZERO),
            };
            self.faults
                .insert(finding.id(), TrackedFault { finding, began, ended: None, duration, last_seen: now });
        }
        for fault in self.faults.values_mut().filter(|fault| fault.last_seen < now) {
            fault.ended.get_or_insert(unix_millis);
        }
    }

    /// The faults that are present, and have been for this long.
    pub(super) fn lasting(&self, duration: Duration) -> impl Iterator<Item = &TrackedFault> {
        self.faults.values().filter(move |fault| fault.ended.is_none() && fault.duration >= duration)
    }

    /// For how long a fault has been absent, as far as it is remembered.
    pub(super) fn absent_for(&self, id: &FindingId) -> Duration {
        self.now.zip(self.faults.get(id)).map_or(GAP, |(now, fault)| now - fault.last_seen)
    }

    /// For how long the verdict has been better than this level.
    pub(super) fn better_for(&self, level: Severity) -> Duration {
        self.now.zip(self.last_at.get(&level)).map_or(Duration::ZERO, |(now, last)| now - *last)
    }
}
