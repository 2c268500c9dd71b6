//! Decides when to probe the lease holder while other writers wait. A live holder keeps its lease, however long its
//! transaction takes, as in plain SQLite.
//!
//! ```text
//! leader, each second while others wait ──probe: session, token──► the writer's node ── its process: stopped?
//!         └──◄────────────── reply: process id, is it running ────────┘
//! ```
//!
//! The probe fails if the app is stopped, or if the message that granted or returned its lease was lost. The app then
//! loses the lease after a timeout ([`quire_node_core::lease::LeaseTimeouts`]). An app that exits needs no probe, as its
//! connection closes.
//!
//! The lease holder is reported to waiting apps and in `/status`.

use super::{Transition, WriteAction};
use jiff::Timestamp;
use quire_node_core::lease::{ProbeReply, SLOW_WRITER_THRESHOLD, SessionId, Who};
use quire_vfs::gate::proto::{Cause, Refusal, RefusalCode, SINCE};
use std::fmt;
use std::time::Instant;

/// The app at the other end of a session.
#[derive(Clone, Copy, Debug)]
pub struct AppProcess {
    /// The app's process id, as this node sees it. `None` if the app is in a container that this node can't see into.
    pub visible: Option<u32>,
    /// The process id that the app has sent.
    pub reported: u32,
}

/// A writer that has had the lease for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LongWriter {
    /// The id of the writer's node.
    pub node: u64,
    /// The writer's process id on that node, or 0 if unknown.
    pub pid: u32,
    /// When the writer got the lease, in Unix seconds.
    pub since: u64,
}

/// The leader's record of the writer that has the lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbedHolder {
    token: u64,
    writer: LongWriter,
    /// Whether the writer's node replied to the last probe that it doesn't know the lease.
    was_denied: bool,
}

impl LongWriter {
    /// Names the writer, with this label for its node.
    pub fn describe(&self, node: &str) -> String {
        let process = match self.pid {
            0 => "an app".to_owned(),
            pid => format!("process {pid}"),
        };
        let since = Timestamp::from_second(self.since.cast_signed()).unwrap_or_default();
        format!("{process} on node {node}{SINCE}{since}")
    }
}

impl fmt::Display for LongWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(&self.node.to_string()))
    }
}

/// Probing, on the leader.
impl Transition<'_> {
    /// Probes the holder of the lease, if it is slow and has kept another writer waiting.
    pub(crate) fn probe_holder(&mut self) {
        let Some((_, lease)) = self.lessor.leases.holder() else { return };
        if self.grant_condition().is_ok_and(|condition| condition.term == lease.term)
            && let Some((who, token)) = self.lessor.leases.holder_to_probe(self.now)
        {
            self.actions.push(WriteAction::Probe { who, token });
        }
    }

    /// Records the reply of the holder's node; `None` if it doesn't know the holder, or didn't reply.
    pub fn record_probe(&mut self, token: u64, reply: Option<ProbeReply>) {
        let Some((who, _)) = self.lessor.leases.holder().filter(|(_, lease)| lease.token == token) else {
            return;
        };
        if reply.is_some_and(|reply| reply.is_alive) {
            self.lessor.leases.record_alive(token, self.now);
        }
        let previous = self.lessor.probed.filter(|probed| probed.token == token);
        let since = self.lessor.leases.held_since().map_or(0, |since| self.cluster.unix_time(since));
        // Keep the earlier description, because waiting apps have already received it.
        let mut writer = previous.map_or(LongWriter { node: who.node, pid: 0, since }, |it| it.writer);
        writer.pid = reply.map(|reply| reply.pid).filter(|pid| *pid != 0).unwrap_or(writer.pid);
        self.lessor.probed = Some(ProbedHolder { token, writer, was_denied: false });
        self.poll();
    }

    /// Records that the holder's node doesn't know the lease. Two such replies in a row end the lease. One is not
    /// enough, as the grant may still be on its way.
    pub fn record_denial(&mut self, token: u64) {
        if self.lessor.probed.is_some_and(|probed| probed.token == token && probed.was_denied) {
            self.lessor.leases.release(token, false, self.now);
            return self.poll();
        }
        self.record_probe(token, None);
        if let Some(probed) = self.lessor.probed.as_mut().filter(|probed| probed.token == token) {
            probed.was_denied = true;
        }
    }
}

/// Responding to probes, on the holder's node.
impl Transition<'_> {
    /// Returns the process id to report for a session, and the process to inspect, if any. A session that isn't
    /// admitted yet is waiting for this node, so its process is not inspected. Returns `None` if the session doesn't
    /// hold the lease with this token.
    pub fn probe_target(&self, session: SessionId, token: u64) -> Option<(u32, Option<u32>)> {
        let is_admitted = self.is_admitted(session, token)?;
        let visible = self.writers.processes.get(&session).and_then(|app| app.visible);
        Some((self.pid(session), visible.filter(|_| is_admitted)))
    }

    /// Records the processor time of the probed app. True if it differs from that of the last probe.
    pub fn record_cpu_time(&mut self, ticks: u64) -> bool {
        std::mem::replace(&mut self.writers.probed_ticks, ticks) != ticks
    }
}

impl Transition<'_> {
    /// The writer that has held its lease for a long time, if any. The leader knows the writers of all nodes; a
    /// follower knows only its own.
    pub fn long_writer(&self) -> Option<LongWriter> {
        let (Who { node, session }, since, probed) = match self.lessor.leases.holder() {
            Some((who, lease)) if self.grant_condition().is_ok_and(|it| it.term == lease.term) => {
                let probed = self.lessor.probed.filter(|probed| probed.token == lease.token);
                (who, self.lessor.leases.held_since()?, probed)
            }
            _ => {
                let admitted = self.writing()?;
                (Who { node: self.node, session: admitted.session }, admitted.since, None)
            }
        };
        if let Some(probed) = probed {
            return Some(probed.writer);
        }
        let pid = if node == self.node { self.pid(session) } else { 0 };
        (self.elapsed(since) >= SLOW_WRITER_THRESHOLD).then(|| LongWriter {
            node,
            pid,
            since: self.cluster.unix_time(since),
        })
    }

    /// Describes an app of this node that was admitted at `since`.
    pub(crate) fn local_writer(&self, session: SessionId, since: Instant) -> LongWriter {
        LongWriter { node: self.node, pid: self.pid(session), since: self.cluster.unix_time(since) }
    }

    /// The refusal for a writer that has timed out, which names the current lease holder.
    pub(crate) fn busy_refusal(&self) -> Refusal {
        let token = self.lessor.leases.holder().map(|(_, lease)| lease.token);
        let probed = self.lessor.probed.filter(|probed| Some(probed.token) == token);
        let who = probed.map_or_else(String::new, |probed| format!(": {}", probed.writer));
        let cause = if probed.is_some() { Cause::LongWriter } else { Cause::Other };
        Refusal {
            cause,
            ..Refusal::new(RefusalCode::Busy, format!("waiting for another writer to finish{who}"))
        }
    }

    fn pid(&self, session: SessionId) -> u32 {
        self.writers.processes.get(&session).map_or(0, |app| app.visible.unwrap_or(app.reported))
    }
}
