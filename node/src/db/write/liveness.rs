//! Finds out whether the writer that others wait for is alive. If so, it keeps its lease, however long its
//! transaction takes, as in plain SQLite.
//!
//! ```text
//! leader, each second while others wait ──Look: session, token──► the writer's node ── its process: stopped?
//!         └──◄────────────── Sign: process id, goes on ───────────────┘
//! ```
//!
//! A stopped app gives no sign of life, and neither does one whose lease was lost with a message. It loses
//! the lease after a while ([`crate::core::lease::LeaseTimeouts`]). So does an app on a node of an earlier
//! version, which doesn't know the question. When an app ends, its connection ends, too.
//!
//! Waiting apps and `/status` show the writer.

use crate::core::clock;
use crate::core::lease::{LONG, SessionId, Sign, Who};
use crate::db::database::{Database, State};
use quire_vfs::gate::proto::{Refusal, RefusalCode, SINCE};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Between two questions.
const LOOK: Duration = Duration::from_secs(1);

/// The app at the other end of a session.
#[derive(Clone, Copy, Debug)]
pub struct AppProcess {
    /// Its process, as this node sees it. `None`: it is in a container that this node can't see into.
    pub visible: Option<u32>,
    /// The process id that the app has sent.
    pub told: u32,
}

impl AppProcess {
    /// The app behind a connection that process `pid` holds. A `quire run` holds the connections of programs
    /// that it supervises, so these are checked.
    pub fn new(peer: Option<u32>, told: u32) -> AppProcess {
        let visible = peer.map(|peer| if process::descends(told, peer) { told } else { peer });
        AppProcess { visible, told }
    }
}

/// Whether a process is stopped by a signal, or frozen.
pub fn is_stopped(pid: u32) -> bool {
    process::look(pid).0
}

/// The apps that have a database open.
#[derive(Debug, Default)]
pub(in crate::db) struct Apps {
    of: BTreeMap<SessionId, AppProcess>,
    /// The processor time of the app that was checked last, in ticks.
    ticks: u64,
}

impl Apps {
    pub(in crate::db) fn gone(&mut self, session: SessionId) {
        self.of.remove(&session);
    }

    fn pid(&self, session: SessionId) -> u32 {
        self.of.get(&session).map_or(0, |app| app.visible.unwrap_or(app.told))
    }
}

/// A writer that has had the lease for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct LongWriter {
    pub node: u64,
    /// Its process there; 0: unknown.
    pub pid: u32,
    /// Since when, in seconds since 1970.
    pub since: u64,
}

/// The leader's record of the writer that has the lease.
#[derive(Clone, Copy, Debug)]
pub(in crate::db) struct LeaseHolder {
    token: u64,
    writer: LongWriter,
}

fn wall_clock(at: Instant) -> u64 {
    clock::unix_micros().saturating_sub(clock::since(at).as_micros() as u64) / 1_000_000
}

impl fmt::Display for LongWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pid {
            0 => f.write_str("an app")?,
            pid => write!(f, "process {pid}")?,
        }
        write!(f, " on node {}{SINCE}{}", self.node, clock::rfc3339(self.since))
    }
}

impl Database {
    pub fn opened(&self, session: SessionId, app: AppProcess) {
        self.state().writers.apps.of.insert(session, app);
    }

    /// Whether a writer of this node, which got the lease with this token, is alive; `None` if it doesn't
    /// have the lease.
    pub fn sign_of(&self, session: SessionId, token: u64) -> Option<Sign> {
        let (app, pid, is_written) = {
            let state = self.state();
            let apps = &state.writers.apps;
            (apps.of.get(&session).copied(), apps.pid(session), state.has_lease(session, token)?)
        };
        // Until it is let in, it waits for this node.
        let Some(pid_here) = app.and_then(|app| app.visible).filter(|_| is_written) else {
            return Some(Sign { pid, goes_on: true });
        };
        #[cfg(test)]
        if let Some(is_stopped) = self.context.sim.is_stopped(pid_here) {
            return Some(Sign { pid, goes_on: !is_stopped });
        }
        let (is_stopped, ticks) = process::look(pid_here);
        // An app that is stopped again and again, to limit its processor time, still makes progress.
        let before = std::mem::replace(&mut self.state().writers.apps.ticks, ticks);
        Some(Sign { pid, goes_on: !is_stopped || ticks != before })
    }

    /// Asks whether the holder of the lease is alive, as long as it has the lease and others wait.
    pub(in crate::db) fn watch_holder(self: &Arc<Self>, state: &mut State) {
        if state.lessor.is_watching
            || state.lessor.lease.waiting() == 0
            || state.lessor.lease.holder().is_none()
        {
            return;
        }
        state.lessor.is_watching = true;
        let database = Arc::downgrade(self);
        self.context.spawn(async move {
            loop {
                tokio::time::sleep(LOOK).await;
                let is_over = database.upgrade().is_none_or(|database| !database.look_after_holder());
                if is_over {
                    return;
                }
            }
        });
    }

    /// Asks once. False if no writer is left to ask about.
    fn look_after_holder(self: &Arc<Self>) -> bool {
        let suspect = {
            let mut state = self.state();
            let term = self.leasing(&state).ok().map(|open| open.term);
            let holder = state.lessor.lease.holder().filter(|(_, lease)| Some(lease.term) == term);
            let suspect = holder.and_then(|_| state.lessor.lease.suspect(clock::now()));
            state.lessor.is_watching =
                suspect.is_some() || holder.is_some() && state.lessor.lease.waiting() > 0;
            if !state.lessor.is_watching {
                return false;
            }
            suspect
        };
        if let Some((who, token)) = suspect {
            if who.node == self.context.node_id {
                self.has_sign(token, self.sign_of(who.session, token));
            } else if let Some(leases) = self.context.leases() {
                leases.look(self.clone(), who, token);
            }
        }
        true
    }

    /// Takes the answer of the holder's node; `None` if it doesn't know the holder, or didn't answer.
    pub fn has_sign(self: &Arc<Self>, token: u64, sign: Option<Sign>) {
        let mut state = self.state();
        let Some((who, _)) = state.lessor.lease.holder().filter(|(_, lease)| lease.token == token) else {
            return;
        };
        if sign.is_some_and(|sign| sign.goes_on) {
            state.lessor.lease.lives(token, clock::now());
        }
        let before = state.lessor.seen.filter(|seen| seen.token == token);
        let since = state.lessor.lease.held_since().map_or(0, wall_clock);
        // The same answer as before, which waiting apps have got already.
        let mut writer = before.map_or(LongWriter { node: who.node, pid: 0, since }, |seen| seen.writer);
        writer.pid = sign.map(|sign| sign.pid).filter(|pid| *pid != 0).unwrap_or(writer.pid);
        state.lessor.seen = Some(LeaseHolder { token, writer });
        self.advance(&mut state);
    }

    /// The writer that has held its lease for a while: on the leader that of any node, otherwise only an app
    /// of this node.
    pub(in crate::db) fn writer(&self, state: &State) -> Option<LongWriter> {
        let here = self.context.node_id;
        let is_long = |since: &Instant| clock::since(*since) >= LONG;
        let (Who { node, session }, since, seen) = match state.lessor.lease.holder() {
            Some((who, lease)) if self.leasing(state).is_ok_and(|open| open.term == lease.term) => {
                let seen = state.lessor.seen.filter(|seen| seen.token == lease.token);
                (who, state.lessor.lease.held_since()?, seen)
            }
            _ => {
                let (session, since) = state.written_since()?;
                (Who { node: here, session }, since, None)
            }
        };
        if let Some(seen) = seen {
            return Some(seen.writer);
        }
        let pid = if node == here { state.writers.apps.pid(session) } else { 0 };
        Some(since).filter(is_long).map(|since| LongWriter { node, pid, since: wall_clock(since) })
    }

    /// The app here that was let in.
    pub(in crate::db) fn writer_here(&self, state: &State, session: SessionId, since: Instant) -> LongWriter {
        let pid = state.writers.apps.pid(session);
        LongWriter { node: self.context.node_id, pid, since: wall_clock(since) }
    }

    /// Refuses a writer that has waited for too long, and names the current one.
    pub(in crate::db) fn busy(&self, state: &State) -> Refusal {
        let token = state.lessor.lease.holder().map(|(_, lease)| lease.token);
        let seen = state.lessor.seen.filter(|seen| Some(seen.token) == token);
        let who = seen.map_or_else(String::new, |seen| format!(": {}", seen.writer));
        Refusal::new(RefusalCode::Busy, format!("another writer has {}{who}", self.name))
    }
}

/// Reads the state of an app's process.
mod process {
    use std::fs::read_to_string;

    /// Whether a process is stopped by a signal or frozen, and its processor time. A process that can't be
    /// read doesn't count as stopped.
    pub(in crate::db) fn look(pid: u32) -> (bool, u64) {
        let stat = read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let (state, ticks) = parse(&stat).unwrap_or_default();
        (state == 'T' || is_frozen(pid), ticks)
    }

    /// Whether a process descends from another one.
    pub(in crate::db) fn descends(pid: u32, from: u32) -> bool {
        /// Most generations that are searched.
        const MOST: usize = 64;
        let parent = |pid: &u32| {
            let stat = read_to_string(format!("/proc/{pid}/stat")).ok()?;
            stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
        };
        pid != from && std::iter::successors(parent(&pid), parent).take(MOST).any(|parent| parent == from)
    }

    /// State and processor time. The name before them may contain anything.
    pub(in crate::db) fn parse(stat: &str) -> Option<(char, u64)> {
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let state = fields.next()?.chars().next()?;
        let mut times = fields.skip(10).map_while(|field| field.parse::<u64>().ok());
        Some((state, times.next()? + times.next()?))
    }

    /// Whether its control group is frozen, as by `docker pause`: such a process looks asleep.
    fn is_frozen(pid: u32) -> bool {
        let groups = read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        groups.lines().any(|line| {
            let mut parts = line.splitn(3, ':').skip(1);
            let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { return false };
            let says = |file: String, what| read_to_string(file).is_ok_and(|text| text.contains(what));
            match controllers {
                "" => says(format!("/sys/fs/cgroup{path}/cgroup.events"), "frozen 1"),
                "freezer" => says(format!("/sys/fs/cgroup/freezer{path}/freezer.state"), "FROZEN"),
                _ => false,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::process;
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use std::time::{Duration, Instant};

    #[test]
    fn a_stopped_process_is_told_from_one_that_waits() {
        let stat = "17 (a) T (b) S 1 17 17 0 -1 4194560 109 0 0 0 3 4 0 0 20 0 1 0 100 1 1";
        assert_eq!(process::parse(stat), Some(('S', 7)));
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = Pid::from_raw(child.id() as i32);
        let until = |is_stopped| {
            let began = Instant::now();
            while process::look(child.id()).0 != is_stopped {
                assert!(began.elapsed() < Duration::from_secs(10));
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        until(false);
        kill(pid, Signal::SIGSTOP).unwrap();
        until(true);
        kill(pid, Signal::SIGCONT).unwrap();
        until(false);
        let own = std::process::id();
        assert!(process::descends(child.id(), own) && !process::descends(own, child.id()));
        assert!(!process::descends(own, own));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!process::look(u32::MAX).0);
    }
}
