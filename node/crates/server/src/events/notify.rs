//! `--notify`: posts a message when the verdict gets worse, when it recovers, and when an app fails over.
//!
//! Of the members that reach each other, one sends: the leader if it has a URL. So does each part of a partitioned
//! cluster. After a delivery, the sender records what the receiver now knows ([`Notified`]) as an event, so that the next
//! sender repeats nothing. A message is retried until it is delivered, or another node is the sender.

use super::EventStore;
use super::log::{EventKind, EventLog, NewEvent, StoredEvent};
use super::tracker::FaultTracker;
use crate::health::responses::{Member, MemberList};
use crate::health::{FaultCause, Finding, FindingId, Severity};
use crate::webhook::WebhookClient;
use futures_util::FutureExt as _;
use quire_node_engine::node::Node;
use quire_node_engine::runtime::clock::{rfc3339, unix_millis};
use quire_node_util::text::truncate;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, spawn_blocking};
use tracing::warn;

/// How long a fault lasts before it is reported, and is gone before the recovery is. A restart takes less.
const HOLD_TIME: Duration = Duration::from_secs(20);
/// Each pair of messages within this time doubles the wait before a recovery or a recurring fault is reported.
const DAMPING_WINDOW: Duration = Duration::from_secs(3600);
const MAX_DOUBLINGS: usize = 6;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Discord accepts 2,000 characters.
const MAX_BODY_BYTES: usize = 1500;
/// The most faults that [`Notified`] lists. Further ones cause no message of their own.
const MAX_FAULTS: usize = 50;
const SUBJECT: &str = "notified";

/// What the receiver was last told.
#[derive(Debug, Serialize, Deserialize)]
struct Notified {
    level: Severity,
    faults: BTreeSet<FindingId>,
    /// The sequence number of the last failover.
    failover: u64,
}

impl Notified {
    fn of(event: &StoredEvent) -> Option<Notified> {
        (event.subject == SUBJECT).then(|| serde_json::from_str(&event.state).ok())?
    }

    /// Whether it lists this fault, for any database. A node may have thousands, which can fail one after another.
    fn mentions(&self, id: &FindingId) -> bool {
        self.faults.iter().any(|it| (it.cause, &it.node, &it.app) == (id.cause, &id.node, &id.app))
    }
}

/// A message that is due.
#[derive(Debug)]
pub(super) struct DueMessage {
    pub(super) headline: &'static str,
    pub(super) lines: Vec<String>,
    state: Notified,
}

impl DueMessage {
    pub(super) fn due(
        log: &EventLog,
        list: &MemberList,
        faults: &FaultTracker,
        now: u64,
    ) -> Option<DueMessage> {
        let verdict = list.verdict.as_ref()?;
        // Clocks may differ by hours, so an event's age is by the clock of its own node, if that responds.
        let clock =
            |it: &Member| Some((it.id.parse::<u64>().ok()?, it.details.as_ref()?.apps.as_ref()?.time));
        let clocks = BTreeMap::from_iter(list.nodes.iter().filter_map(clock));
        let age = |event: &StoredEvent| {
            Duration::from_millis(clocks.get(&event.node).unwrap_or(&now).abs_diff(event.time))
        };
        let latest = log.latest(SUBJECT);
        let deliveries = log.events().iter().filter_map(Notified::of);
        // An isolated node may deliver last, without knowing of the failovers that others have reported.
        let last = deliveries
            .reduce(|earlier, later| Notified { failover: earlier.failover.max(later.failover), ..later });
        let last = last.unwrap_or(Notified { level: Severity::Ok, faults: BTreeSet::new(), failover: 0 });
        let recent = || log.events().iter().filter(|event| age(event) < DAMPING_WINDOW);
        let doublings = recent().filter(|event| event.subject == SUBJECT).count() / 2;
        let damping = HOLD_TIME * (1 << doublings.min(MAX_DOUBLINGS));

        let failovers =
            recent().filter(|it| it.kind == EventKind::AppFailover && it.sequence > last.failover);
        let failovers = Vec::from_iter(failovers);
        let lasting = || faults.lasting(HOLD_TIME).map(|fault| &fault.finding);
        let is_worse = lasting().any(|finding| finding.level > last.level);
        // While a recovery is damped, the last message's level must not hide other faults.
        let level = if faults.better_for(last.level) >= HOLD_TIME { verdict.level } else { last.level };
        let further_faults = || {
            let ids = lasting().filter(|finding| finding.level == level).map(Finding::id);
            ids.filter(|id| last.faults.len() < MAX_FAULTS && !last.faults.contains(id))
        };
        let is_new = |id: FindingId| !recent().filter_map(Notified::of).any(|sent| sent.mentions(&id));
        let is_better = last.level > Severity::Ok && faults.better_for(last.level) >= damping;
        // A failover is urgent, unless it continues an incident.
        let is_first_failover = !failovers.is_empty()
            && recent().all(|it| it.kind != EventKind::AppFailover || it.sequence > last.failover);
        let has_waited = |time| latest.is_none_or(|event| age(event) >= time);
        if !(is_worse
            || is_better
            || is_first_failover
            || has_waited(HOLD_TIME) && further_faults().any(is_new)
            || has_waited(damping) && (further_faults().next().is_some() || !failovers.is_empty()))
        {
            return None;
        }

        let headline = match verdict.level {
            Severity::Down => "the cluster is down, as seen from this node",
            Severity::Warning if is_better => "the cluster has recovered, but needs attention",
            Severity::Ok if is_better || failovers.is_empty() => "the cluster has recovered",
            Severity::Degraded if failovers.is_empty() => "the cluster is degraded",
            Severity::Warning if failovers.is_empty() => "the cluster needs attention",
            _ => "an app has failed over",
        };
        let others = verdict
            .findings
            .iter()
            .filter(|it| it.level > Severity::Ok && !verdict.summary.contains(&it.message));
        let lines = failovers.iter().map(|event| &event.message).chain([&verdict.summary]);
        let lines = lines.chain(others.map(|finding| &finding.message)).cloned().collect();
        let state = Notified {
            level: verdict.level,
            faults: faults.lasting(Duration::ZERO).take(MAX_FAULTS).map(|fault| fault.finding.id()).collect(),
            failover: failovers.last().map_or(last.failover, |event| event.sequence),
        };
        Some(DueMessage { headline, lines, state })
    }

    /// The event that records its delivery.
    pub(super) fn delivered(&self) -> NewEvent {
        NewEvent::new(EventKind::Other, SUBJECT, json!(self.state).to_string())
    }
}

/// The body of a request. Slack and Mattermost show `text`, Discord `content`, and ntfy the key that its URL names.
///
/// The lines quote users' text, such as names of files. Chat services interpret nothing in a code block, except its end,
/// and Slack's `<…>` for links and mentions. Look-alikes replace those characters, as no escape works in all services.
pub(super) fn payload(node: &str, level: Severity, headline: &str, lines: &[String]) -> Value {
    let time = rfc3339(unix_millis() / 1000);
    let mut body = truncate(&lines.join("\n"), MAX_BODY_BYTES);
    body += &format!("\nSent by node {node} at {time}");
    let quoted = body.replace('`', "'").replace('<', "‹").replace('>', "›");
    let text = format!("Quire: {headline}\n```\n{quoted}\n```");
    json!({
        "text": text,
        "content": text,
        "allowed_mentions": { "parse": [] },
        "message": format!("Quire: {headline}\n{body}"),
        "level": level,
        "node": node,
        "time": time,
    })
}

/// Makes one attempt. The error names only the URL's host.
fn post(client: WebhookClient, body: Value) -> JoinHandle<Result<(), String>> {
    spawn_blocking(move || {
        client.post(body.to_string().as_bytes(), None).map_err(|why| format!("{} {why}", client.origin()))
    })
}

fn client(node: &Node) -> Option<WebhookClient> {
    Some(WebhookClient::new(node.config().notify.clone()?.0, REQUEST_TIMEOUT))
}

/// Sends a test message, and returns the receiver's host. `None` if this node has no URL.
pub(crate) async fn send_test(node: &Node) -> Option<Result<String, String>> {
    let (client, lines) = (client(node)?, ["Faults, recoveries and failovers will be reported here.".into()]);
    let origin = client.origin();
    let sent = post(client, payload(&node.config().node_name, Severity::Ok, "this is a test", &lines)).await;
    Some(sent.unwrap_or_else(|error| Err(error.to_string())).map(|()| origin))
}

/// Whether this node sends for the members that it reaches.
pub(super) fn is_sender(node: &str, list: &MemberList) -> bool {
    let has_url =
        |member: &&Member| member.reachable && member.profile.as_ref().is_some_and(|it| it.notifies);
    let rank = |member: &&Member| {
        let has_leader = member.details.as_ref().is_some_and(|report| report.has_leader == Some(true));
        (!member.leader, !member.voter, !has_leader, member.id.clone())
    };
    list.nodes.iter().filter(has_url).min_by_key(rank).is_some_and(|sender| sender.id == node)
}

/// A message that isn't delivered yet.
struct Delivery {
    notification: DueMessage,
    body: Value,
    attempt: Option<JoinHandle<Result<(), String>>>,
    retry_at: Instant,
    backoff: Duration,
}

pub(super) struct Notifier {
    client: WebhookClient,
    pending: Option<Delivery>,
}

impl Notifier {
    /// `None` if this node has no URL.
    pub(super) fn new(node: &Node) -> Option<Notifier> {
        Some(Notifier { client: client(node)?, pending: None })
    }

    /// Collects the result of the last attempt, and begins the next one if that is due. Never waits.
    pub(super) fn poll(
        &mut self,
        node: &Node,
        events: &EventStore,
        list: &MemberList,
        faults: &FaultTracker,
    ) {
        if let Some(delivery) = &mut self.pending
            && let Some(attempt) = &mut delivery.attempt
        {
            let Some(result) = attempt.now_or_never() else { return };
            match result.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(()) => {
                    events.record(delivery.notification.delivered());
                    self.pending = None;
                }
                Err(why) => {
                    if delivery.backoff.is_zero() {
                        warn!("a notification isn't delivered yet: {why}");
                    }
                    node.set_fault(FaultCause::NotifyFailing, Some(why));
                    delivery.backoff = (2 * delivery.backoff).clamp(MIN_BACKOFF, MAX_BACKOFF);
                    (delivery.attempt, delivery.retry_at) = (None, Instant::now() + delivery.backoff);
                }
            }
        }
        let is_sender = is_sender(&node.id().to_string(), list);
        if !is_sender || self.pending.is_none() {
            node.set_fault(FaultCause::NotifyFailing, None);
            let due =
                events.read(|log| DueMessage::due(log, list, faults, unix_millis())).filter(|_| is_sender);
            self.pending = due.map(|notification| {
                let DueMessage { headline, lines, state } = &notification;
                let body = payload(&node.config().node_name, state.level, headline, lines);
                Delivery {
                    notification,
                    body,
                    attempt: None,
                    retry_at: Instant::now(),
                    backoff: Duration::ZERO,
                }
            });
        }
        if let Some(delivery) = self.pending.as_mut().filter(|it| it.retry_at <= Instant::now()) {
            delivery.attempt = Some(post(self.client.clone(), delivery.body.clone()));
        }
    }
}
