//! Derives events: compares what a node observes with the latest state of each subject. No I/O.
//!
//! | subject | state | recorded by |
//! |---|---|---|
//! | `node/ID` | `started` or `stopping` | that node |
//! | `quorum/ID` | the fault's id, or empty once it has ended | that node |
//! | `leader` | the term | the leader, like all that follow |
//! | `member/ID` | `up`, `down` or `removed` | |
//! | `epoch` | its id | |
//! | `setting/KEY` | the value, or empty | |
//! | `move/APP` | the move's id, and whether it has failed | |
//! | `app/APP`, without `--single` `app/APP/ID` | the node's id, the start time by its clock, and whether the event is hidden | |
//! | `exit/APP/ID` | the time of the last failure | |
//! | `job/JOB` | the node's id and the start time of the last failure | |
//! | `fault/FAULT` | as for `quorum/ID` | |

use super::log::{EventKind, EventLog, NewEvent, StoredEvent};
use super::tracker::{FaultTracker, TrackedFault};
use crate::health::jobs::describe_failure;
use crate::health::responses::{MemberList, label_of};
use crate::health::{FaultCause, FindingId, Severity};
use quire_node_apps::record::AppRecords;
use quire_node_apps::{AppState, AppStatus, CRASH_LOOP_FAILURES, ExitCause, OnNode};
use quire_node_core::settings::Epoch;
use quire_raft::NodeId;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A fault becomes an event once it has lasted this long, and ends once it has been gone as long. Each failover has shorter
/// ones.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(10);
/// The most faults that are recorded as open. All replicas of a node may fail at once.
const MAX_OPEN_FAULTS: usize = 50;
/// How long a crash loop, or a job that keeps failing, doesn't repeat a failure with the same reason.
const REPEAT_FAILURE_MILLIS: u64 = 3_600_000;
/// The subject of a job's failure is this prefix and the job's name.
pub(super) const JOB_PREFIX: &str = "job/";
const STARTED: &str = "started";
const STOPPING: &str = "stopping";

pub(super) fn node_start(id: NodeId, label: &str, time: u64) -> NewEvent {
    let message = format!("node {label} has started, with version {}", env!("CARGO_PKG_VERSION"));
    NewEvent::new(EventKind::Node, format!("node/{id}"), STARTED).saying(message).at(time)
}

pub(super) fn node_stop(id: NodeId, label: &str) -> NewEvent {
    NewEvent::new(EventKind::Node, format!("node/{id}"), STOPPING).saying(format!("node {label} is stopping"))
}

/// What a node knows after an evaluation of the verdict.
pub(super) struct Observer<'a> {
    /// The node's id.
    pub(super) node: String,
    /// Its term, if it leads.
    pub(super) term: Option<u64>,
    pub(super) list: &'a MemberList,
    pub(super) faults: &'a FaultTracker,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) records: AppRecords,
    pub(super) epochs: &'a [Epoch],
    /// How many epochs there were when the node started.
    pub(super) known_epochs: usize,
}

impl Observer<'_> {
    /// Records each event whose subject has another state. Returns whether there was any.
    pub(super) fn record(&self, log: &mut EventLog, record: impl Fn(&mut EventLog, NewEvent)) -> bool {
        let mut steps: Vec<fn(&Self, &EventLog) -> Vec<NewEvent>> = vec![Self::own_quorum];
        let is_confirmed = self.list.verdict.as_ref().is_some_and(|verdict| verdict.level < Severity::Down);
        let leads = self.list.nodes.iter().any(|member| member.leader && member.id == self.node);
        if self.term.is_some() && leads && is_confirmed {
            steps.extend([
                Self::members,
                Self::cluster,
                Self::moves,
                Self::apps,
                Self::jobs,
                Self::cluster_faults,
            ]);
        }
        let mut has_recorded = false;
        for step in steps {
            for event in step(self, log) {
                if log.latest(&event.subject).map_or("", |latest| &latest.state) != event.state {
                    record(log, event);
                    has_recorded = true;
                }
            }
        }
        has_recorded
    }

    fn label(&self, id: impl ToString) -> String {
        label_of(&self.list.nodes, id)
    }

    fn is_down(&self, id: &str) -> bool {
        self.list.nodes.iter().any(|member| member.id == id && !member.reachable)
    }

    fn members(&self, log: &EventLog) -> Vec<NewEvent> {
        let event = |id: &str, state, message| {
            NewEvent::new(EventKind::Member, format!("member/{id}"), state).saying(message)
        };
        let mut events = Vec::new();
        for member in &self.list.nodes {
            let (state, what) = match log.latest(&format!("member/{}", member.id)) {
                _ if !member.reachable => ("down", "is down"),
                Some(_) => ("up", "is back"),
                None => ("up", "is a member"),
            };
            events.push(event(&member.id, state, format!("node {} {what}", member.label())));
        }
        let known = log.events().iter().filter_map(|event| event.subject.strip_prefix("member/"));
        let removed = known.filter(|id| self.list.nodes.iter().all(|member| member.id != *id));
        events.extend(removed.map(|id| event(id, "removed", format!("the node with id {id} was removed"))));
        events
    }

    /// The leader, the epoch and the settings.
    fn cluster(&self, log: &EventLog) -> Vec<NewEvent> {
        let elected = |term: u64| {
            let message = format!("node {} was elected leader, in term {term}", self.label(&self.node));
            NewEvent::new(EventKind::Election, "leader", term.to_string()).saying(message)
        };
        let mut events = Vec::from_iter(self.term.map(elected));
        if let Some(epoch) = self.epochs.last() {
            let event = NewEvent::new(EventKind::Restore, "epoch", &epoch.id);
            events.push(match self.epochs.len() {
                count if count <= self.known_epochs => event,
                _ if epoch.is_restored() => event.saying(format!(
                    "the cluster was restored from an archive, up to entry {}",
                    epoch.branch
                )),
                1 => event,
                _ => event.saying("the cluster was recovered from one of its nodes".into()),
            });
        }
        let setting = |key: &str, value: &str, what: String| {
            let event = NewEvent::new(EventKind::Setting, format!("setting/{key}"), value);
            event.saying(format!("the setting {key} is {what}"))
        };
        let known = log.events().iter().filter_map(|event| event.subject.strip_prefix("setting/"));
        let unset = known.filter(|key| !self.settings.contains_key(*key));
        events.extend(unset.map(|key| setting(key, "", "unset".into())));
        events.extend(self.settings.iter().map(|(key, value)| setting(key, value, value.clone())));
        events
    }

    fn moves(&self, log: &EventLog) -> Vec<NewEvent> {
        let moves = self.records.iter().filter_map(|(app, record)| Some((app, record.last_move.as_ref()?)));
        let events = moves.map(|(app, last)| {
            let state = format!("{} {}", last.id, last.error.is_some());
            let event = NewEvent::new(EventKind::AppMove, format!("move/{app}"), state);
            let to = self.label(last.to.node);
            match &last.error {
                // It may be from before the first event.
                _ if log.latest(&format!("app/{app}")).is_none() => event,
                Some(why) => event.saying(format!("app {app} could not move to node {to}: {why}")),
                None => event,
            }
        });
        events.collect()
    }

    fn apps(&self, log: &EventLog) -> Vec<NewEvent> {
        let mut events = Vec::new();
        for app in self.list.apps.iter().filter(|app| app.service) {
            let (is_looping, mut told) = (app.recent_failures > CRASH_LOOP_FAILURES, BTreeSet::new());
            for OnNode { node, item: exit } in app.exits.iter().rev().filter(|exit| exit.item.failed) {
                let subject = format!("exit/{}/{node}", app.name);
                let message =
                    format!("app {} has failed on node {}: {}", app.name, self.label(node), exit.reason);
                let event =
                    NewEvent::new(EventKind::AppFailure, &subject, exit.time.to_string()).saying(message);
                let latest = log.latest(&subject);
                // A crash loop tells each cause once, and its fault tells how long it lasts.
                let is_told = |latest: &StoredEvent| {
                    latest.message == event.message && exit.time.abs_diff(latest.time) < REPEAT_FAILURE_MILLIS
                };
                if latest.is_none_or(|latest| latest.time < exit.time)
                    && (!is_looping || !latest.is_some_and(is_told) && told.insert(event.message.clone()))
                {
                    events.push(event.at(exit.time));
                }
            }
            events.extend(self.app_start(log, app));
        }
        events
    }

    fn jobs(&self, log: &EventLog) -> Vec<NewEvent> {
        let mut events = Vec::new();
        for job in &self.list.jobs {
            let Some(run) = job.failure() else { continue };
            let (subject, time) =
                (format!("{JOB_PREFIX}{}", job.name), run.ended.unwrap_or(run.start.started));
            let state = format!("{} {}", run.start.node, run.start.started);
            let event = NewEvent::new(EventKind::JobFailure, &subject, state).saying(describe_failure(
                job,
                run,
                &self.list.nodes,
            ));
            let is_repeated = |latest: &StoredEvent| {
                let has_succeeded_since = job.last_success.is_some_and(|success| success > latest.time);
                let is_recent = time.abs_diff(latest.time) < REPEAT_FAILURE_MILLIS;
                latest.message == event.message && is_recent && !has_succeeded_since
            };
            if !log.latest(&subject).is_some_and(is_repeated) {
                events.push(if let Some(ended) = run.ended { event.at(ended) } else { event });
            }
        }
        events
    }

    /// In a crash loop, only the loss of a machine is shown. The start that ends the loop is shown afterwards.
    fn app_start(&self, log: &EventLog, app: &AppStatus) -> Option<NewEvent> {
        let (name, (node, since)) = (&app.name, app.node.as_deref().zip(app.since)?);
        let subject = if app.single { format!("app/{name}") } else { format!("app/{name}/{node}") };
        let previous = log.latest(&subject).and_then(|event| {
            let mut words = event.state.split(' ');
            Some((event, words.next()?, words.next()?.parse::<u64>().ok()?))
        });
        // Without `--single`, several commands of a node may have one name.
        let is_shown = |(start, from, last): (&StoredEvent, &str, u64)| {
            start.kind != EventKind::Other && from == node && (last == since || last > since && !app.single)
        };
        if previous.is_some_and(is_shown) {
            return None;
        }
        let left = previous.filter(|(_, from, _)| *from != node);
        if app.state == AppState::CrashLooping && !left.is_some_and(|(_, from, _)| self.is_down(from)) {
            return Some(NewEvent::new(EventKind::Other, subject, format!("{node} {since} hidden")));
        }
        let release = app.releases.get(node).map(|name| format!(" (release {name})")).unwrap_or_default();
        let (to, state) = (self.label(node) + &release, format!("{node} {since}"));
        let Some((start, from, last)) = left else {
            let event = NewEvent::new(EventKind::AppStart, subject, state);
            return Some(event.saying(format!("app {name} has started on node {to}")).at(since));
        };
        let why = self.requested_move(log, name, start, from, node);
        let (kind, what, why) = match why.map_or_else(|| self.why_left(log, app, from, last), Ok) {
            Ok(why) => (EventKind::AppMove, "moved", why),
            Err(why) => (EventKind::AppFailover, "failed over", why),
        };
        // It has no time of its own, so that it follows the events that this node has just recorded as its cause.
        let message = format!("app {name} has {what} from node {} to node {to}: {why}", self.label(from));
        Some(NewEvent::new(kind, subject, state).saying(message))
    }

    /// The reason, if `quire app move` has taken an app on this route since its last start.
    fn requested_move(
        &self,
        log: &EventLog,
        app: &str,
        start: &StoredEvent,
        from: &str,
        to: &str,
    ) -> Option<String> {
        let last = self.records.get(app)?.last_move.as_ref()?;
        let is_running = last.target().is_some();
        let is_recent = log.latest(&format!("move/{app}")).is_some_and(|it| it.sequence > start.sequence);
        let (origin, target) = (last.from.node.to_string(), last.to.node.to_string());
        if target == to && (is_running || is_recent && last.error.is_none()) {
            return Some("a move was requested".into());
        }
        let has_returned = last.error.is_some() && target == from && origin == to;
        (has_returned && (is_running || is_recent)).then(|| "the requested move has failed".into())
    }

    /// Why an app has left the node `from`, where it had run `since` then. An error if nobody had asked for that.
    fn why_left(&self, log: &EventLog, app: &AppStatus, from: &str, since: u64) -> Result<String, String> {
        let exit =
            app.exits.iter().find(|exit| exit.node == from && exit.item.time >= since).map(|exit| &exit.item);
        let own = log.events().iter().filter(|event| event.subject == format!("node/{from}"));
        let later = own.filter(|event| event.time >= since);
        let mut starts_and_stops = Vec::from_iter(later.map(|event| event.state.as_str()));
        let member = self.list.nodes.iter().find(|member| member.id == from);
        let report = member.and_then(|member| member.details.as_ref());
        // A node responds before it has recorded its start.
        let has_restarted =
            report.and_then(|report| report.apps.as_ref()).is_some_and(|apps| apps.started > since);
        if has_restarted && starts_and_stops.is_empty() {
            starts_and_stops.push(STARTED);
        }
        let (label, is_down) = (self.label(from), report.is_none());
        match (exit, &starts_and_stops[..]) {
            (Some(exit), _) if exit.failed => Err(exit.reason.clone()),
            (_, [.., STOPPING]) => Ok(format!("node {label} was stopped")),
            _ if member.is_none() => Ok("its node was removed".into()),
            _ if is_down => Err(format!("node {label} doesn't respond")),
            (_, [.., STOPPING, _]) => Ok(format!("node {label} was restarted")),
            (_, [.., _]) => Err(format!("node {label} has restarted after a crash")),
            (Some(exit), []) if matches!(exit.cause, ExitCause::Revert | ExitCause::NodeStopping) => {
                Ok(exit.reason.clone())
            }
            (Some(exit), []) => Err(exit.reason.clone()),
            (None, []) => Ok("its command was stopped".into()),
        }
    }

    /// Only this node knows that it lacks a quorum.
    fn own_quorum(&self, log: &EventLog) -> Vec<NewEvent> {
        let (subject, label) = (format!("quorum/{}", self.node), self.label(&self.node));
        let fault = self.faults.lasting(MIN_FAULT_DURATION).find(|it| it.finding.level == Severity::Down);
        let ended =
            log.latest(&subject).filter(|_| self.faults.better_for(Severity::Down) >= MIN_FAULT_DURATION);
        let event = match fault {
            Some(fault) => Some(begin(subject, fault, format!("on node {label}, {}", fault.finding.message))),
            None => ended.map(|began| self.end(began)),
        };
        Vec::from_iter(event)
    }

    fn cluster_faults(&self, log: &EventLog) -> Vec<NewEvent> {
        let latest =
            log.events().iter().filter(|it| it.subject.starts_with("fault/")).map(|it| (&it.subject, it));
        let mut open = BTreeMap::from_iter(latest);
        open.retain(|_, event| !event.state.is_empty());
        let has_ended = |event: &&&StoredEvent| {
            let Ok(id) = serde_json::from_str::<FindingId>(&event.state) else { return false };
            // Neither a node that is down, nor one without a quorum, shows that a fault is gone.
            !id.node.as_ref().is_some_and(|node| self.is_down(node))
                && self.faults.better_for(Severity::Down) >= MIN_FAULT_DURATION
                && self.faults.absent_for(&id) >= MIN_FAULT_DURATION
        };
        let ends = open.values().filter(has_ended).map(|began| self.end(began));
        let has_own_events = |it: &TrackedFault| {
            it.finding.level == Severity::Down || it.finding.cause == FaultCause::MembersDown
        };
        let lasting = self.faults.lasting(MIN_FAULT_DURATION).filter(|fault| !has_own_events(fault));
        let begins = lasting
            .map(|it| begin(format!("fault/{}", json!(it.finding.id())), it, it.finding.message.clone()));
        let begins = begins.filter(|event| !open.contains_key(&event.subject));
        ends.chain(begins.take(MAX_OPEN_FAULTS.saturating_sub(open.len()))).collect()
    }

    fn end(&self, began: &StoredEvent) -> NewEvent {
        let event = NewEvent::new(EventKind::FaultEnd, &began.subject, "")
            .saying(format!("resolved: {}", began.message));
        let fault = serde_json::from_str(&began.state).ok().and_then(|id| self.faults.faults.get(&id));
        match fault.and_then(|fault| fault.ended) {
            Some(time) => event.at(time),
            None => event,
        }
    }
}

fn begin(subject: String, fault: &TrackedFault, message: String) -> NewEvent {
    NewEvent::new(EventKind::Fault, subject, json!(fault.finding.id()).to_string())
        .saying(message)
        .at(fault.began)
}
