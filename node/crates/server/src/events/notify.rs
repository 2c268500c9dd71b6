//! `--notify`: posts a message when the verdict gets worse, when it recovers, when an app fails over, and when a job fails.
//!
//! Of the members that reach each other, one sends: the leader if it has a URL. So does each part of a partitioned
//! cluster. After a delivery, the sender records what the receiver now knows ([`Notified`]) as an event, so that the next
//! sender repeats nothing. A message is retried until it is delivered or rejected, or another node is the sender.

use super::EventStore;
use super::log::{EventKind, EventLog, NewEvent, StoredEvent};
use super::observe::JOB_PREFIX;
use super::tracker::FaultTracker;
use crate::health::responses::{Member, MemberList};
use crate::health::{FaultCause, Finding, FindingId, Severity};
use crate::webhook::{PostError, WebhookClient};
use futures_util::FutureExt as _;
use quire_node_engine::node::Node;
use quire_node_engine::runtime::clock::{rfc3339, unix_millis};
use quire_node_util::backoff::doubled;
use quire_node_util::text::truncate;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tracing::warn;
use ureq::http::StatusCode;
use url::Url;

/// How long a fault lasts before it is reported, and is gone before the recovery is. A restart takes less.
const HOLD_TIME: Duration = Duration::from_secs(20);
/// Each pair of messages within this time doubles the wait before a recovery or a recurring fault is reported.
const DAMPING_WINDOW: Duration = Duration::from_secs(3600);
const MAX_DOUBLINGS: usize = 6;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The longest `Retry-After` that is obeyed.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
/// A message is given up after this many responses such as 404. A proxy may send a few while its receiver restarts.
const MAX_REJECTIONS: u32 = 4;
/// Discord accepts 2,000 characters.
const MAX_BODY_BYTES: usize = 1500;
/// The most faults that [`Notified`] lists. Further ones cause no message of their own.
const MAX_FAULTS: usize = 50;
const SUBJECT: &str = "notified";

/// What the receiver was last told.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Notified {
    level: Severity,
    faults: BTreeSet<FindingId>,
    /// The sequence number of the last failover.
    failover: u64,
    /// The same for the last failure of a job. Events that 0.6.0 or earlier has stored lack this key.
    #[serde(default)]
    job_failure: u64,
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
        let last = deliveries.reduce(|earlier, later| Notified {
            failover: earlier.failover.max(later.failover),
            job_failure: earlier.job_failure.max(later.job_failure),
            ..later
        });
        let last = last.unwrap_or(Notified {
            level: Severity::Ok,
            faults: BTreeSet::new(),
            failover: 0,
            job_failure: 0,
        });
        let recent = || log.events().iter().filter(|event| age(event) < DAMPING_WINDOW);
        let doublings = recent().filter(|event| event.subject == SUBJECT).count() / 2;
        let damping = HOLD_TIME * (1 << doublings.min(MAX_DOUBLINGS));

        let failovers =
            recent().filter(|it| it.kind == EventKind::AppFailover && it.sequence > last.failover);
        let failovers = Vec::from_iter(failovers);
        let (known_jobs, failed_jobs): (Vec<_>, Vec<_>) = recent()
            .filter(|it| it.subject.starts_with(JOB_PREFIX))
            .partition(|it| it.sequence <= last.job_failure);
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
        let has_new_job = failed_jobs.iter().any(|new| known_jobs.iter().all(|it| it.subject != new.subject));
        let has_waited = |time| latest.is_none_or(|event| age(event) >= time);
        let has_changed = is_worse
            || is_better
            || is_first_failover
            || has_waited(HOLD_TIME) && further_faults().any(is_new)
            || has_waited(damping) && (further_faults().next().is_some() || !failovers.is_empty());
        let job_failure = failed_jobs.last().map_or(last.job_failure, |event| event.sequence);
        let job_lines = failed_jobs.iter().map(|event| &event.message);
        if !has_changed {
            let is_due = has_new_job || has_waited(damping) && !failed_jobs.is_empty();
            // It says nothing of the cluster, whose faults are still due at their own times.
            let (lines, state) = (job_lines.cloned().collect(), Notified { job_failure, ..last });
            return is_due.then_some(DueMessage { headline: "a job has failed", lines, state });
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
        let lines = lines.chain(others.map(|finding| &finding.message)).chain(job_lines).cloned().collect();
        let state = Notified {
            level: verdict.level,
            faults: faults.lasting(Duration::ZERO).take(MAX_FAULTS).map(|fault| fault.finding.id()).collect(),
            failover: failovers.last().map_or(last.failover, |event| event.sequence),
            job_failure,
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
/// Slack also decodes entities such as `&lt;`.
pub(super) fn payload(node: &str, level: Severity, headline: &str, lines: &[String]) -> Value {
    let time = rfc3339(unix_millis() / 1000);
    let mut body = truncate(&lines.join("\n"), MAX_BODY_BYTES);
    body += &format!("\nSent by node {node} at {time}");
    let quoted = body.replace('`', "'").replace('<', "‹").replace('>', "›");
    let text = format!("Quire: {headline}\n```\n{quoted}\n```");
    json!({
        "text": text.replace('&', "&amp;"),
        "content": text,
        "allowed_mentions": { "parse": [] },
        "message": format!("Quire: {headline}\n{body}"),
        "level": level,
        "node": node,
        "time": time,
    })
}

/// Makes one attempt.
fn post(client: WebhookClient, body: Value) -> JoinHandle<Result<(), PostError>> {
    spawn_blocking(move || client.post(body.to_string().as_bytes(), None))
}

/// The result of an attempt whose thread has failed.
fn aborted(error: JoinError) -> Result<(), PostError> {
    Err(PostError::Unreachable(ureq::Error::Io(error.into())))
}

/// Without `wait=true`, Discord responds with a success even if it drops the message.
fn with_confirmation(mut url: Url) -> Url {
    let host = format!(".{}", url.host_str().unwrap_or_default());
    let is_discord = host.ends_with(".discord.com") || host.ends_with(".discordapp.com");
    if is_discord && url.query_pairs().all(|(key, _)| key != "wait") {
        url.query_pairs_mut().append_pair("wait", "true");
    }
    url
}

fn client(node: &Node) -> Option<WebhookClient> {
    Some(WebhookClient::new(with_confirmation(node.config().notify.clone()?.0), REQUEST_TIMEOUT))
}

/// Sends a test message, and returns the receiver's host. `None` if this node has no URL.
pub(crate) async fn send_test(node: &Node) -> Option<Result<String, String>> {
    let (client, lines) =
        (client(node)?, ["Faults, recoveries, failovers and failed jobs will be reported here.".into()]);
    let origin = client.origin();
    let sent = post(client, payload(&node.config().node_name, Severity::Ok, "this is a test", &lines)).await;
    if let Err(why) = sent.unwrap_or_else(aborted) {
        return Some(Err(format!("{origin} {why}")));
    }
    node.set_fault(FaultCause::NotifyFailing, None);
    Some(Ok(origin))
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

/// The failed attempts to deliver one message.
#[derive(Default)]
struct Retries {
    backoff: Duration,
    rejections: u32,
}

impl Retries {
    /// Records a failure, and returns the delay before the next attempt. `None` if the message is given up.
    fn record(&mut self, error: &PostError) -> Option<Duration> {
        self.backoff = doubled(self.backoff, MAX_BACKOFF).max(MIN_BACKOFF);
        let PostError::Status { status, retry_after } = *error else { return Some(self.backoff) };
        let is_temporary = status.is_server_error()
            || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
            || !retry_after.is_zero();
        if !is_temporary {
            self.rejections += 1;
        }
        (self.rejections < MAX_REJECTIONS).then(|| retry_after.clamp(self.backoff, MAX_RETRY_AFTER))
    }
}

/// A message that isn't delivered yet.
struct Delivery {
    notification: DueMessage,
    body: Value,
    attempt: Option<JoinHandle<Result<(), PostError>>>,
    retries: Retries,
}

pub(super) struct Notifier {
    client: WebhookClient,
    pending: Option<Delivery>,
    /// No attempt begins before this time.
    retry_at: Instant,
    /// The message that was given up. It stays due, for another sender or a repaired receiver.
    rejected: Option<Notified>,
}

impl Notifier {
    /// `None` if this node has no URL.
    pub(super) fn new(node: &Node) -> Option<Notifier> {
        Some(Notifier { client: client(node)?, pending: None, retry_at: Instant::now(), rejected: None })
    }

    /// Collects the result of the last attempt, and begins the next one if that is due. Never waits.
    pub(super) fn poll(
        &mut self,
        node: &Node,
        events: &EventStore,
        list: &MemberList,
        faults: &FaultTracker,
    ) {
        if let Some(attempt) = self.pending.as_mut().and_then(|delivery| delivery.attempt.as_mut()) {
            let Some(result) = attempt.now_or_never() else { return };
            self.finish_attempt(node, events, result.unwrap_or_else(aborted));
        }
        if !is_sender(&node.id().to_string(), list) {
            self.pending = None;
            return node.set_fault(FaultCause::NotifyFailing, None);
        }
        // A delivery or a test has succeeded since, or another node has been the sender.
        if self.rejected.is_some() && !node.has_recorded_fault(FaultCause::NotifyFailing) {
            (self.rejected, self.retry_at) = (None, Instant::now());
        }
        if Instant::now() < self.retry_at {
            return;
        }
        if self.pending.is_none()
            && let Some(notification) = events.read(|log| DueMessage::due(log, list, faults, unix_millis()))
            && self.rejected.as_ref() != Some(&notification.state)
        {
            let DueMessage { headline, lines, state } = &notification;
            let body = payload(&node.config().node_name, state.level, headline, lines);
            self.pending = Some(Delivery { notification, body, attempt: None, retries: Retries::default() });
        }
        if let Some(delivery) = &mut self.pending {
            delivery.attempt = Some(post(self.client.clone(), delivery.body.clone()));
        }
    }

    fn finish_attempt(&mut self, node: &Node, events: &EventStore, result: Result<(), PostError>) {
        let Some(mut delivery) = self.pending.take() else { return };
        let Err(error) = result else {
            events.record(delivery.notification.delivered());
            return node.set_fault(FaultCause::NotifyFailing, None);
        };
        let why = format!("{} {error}", self.client.origin());
        if delivery.retries.backoff.is_zero() {
            warn!("a notification isn't delivered yet: {why}");
        }
        let delay = delivery.retries.record(&error);
        self.retry_at = Instant::now() + delay.unwrap_or(MAX_BACKOFF);
        let outlook = if delay.is_some() {
            self.pending = Some(Delivery { attempt: None, ..delivery });
            "it is retried"
        } else {
            self.rejected = Some(delivery.notification.state);
            "repair the webhook, then run `quire notify` there"
        };
        node.set_fault(FaultCause::NotifyFailing, Some(format!("{why}; {outlook}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds after each of four equal responses.
    fn delays(status: u16, retry_after: u64) -> [Option<u64>; 4] {
        let (status, retry_after) = (StatusCode::from_u16(status).unwrap(), Duration::from_secs(retry_after));
        let mut retries = Retries::default();
        [(); 4].map(|()| Some(retries.record(&PostError::Status { status, retry_after })?.as_secs()))
    }

    #[test]
    fn a_retry_waits_as_long_as_the_receiver_asks() {
        assert_eq!(delays(429, 3), [3, 3, 4, 8].map(Some));
        assert_eq!(delays(503, u64::MAX), [Some(3600); 4]);
    }

    #[test]
    fn only_a_rejected_message_is_given_up() {
        assert_eq!(delays(404, 0), [Some(1), Some(2), Some(4), None]);
        assert_eq!([408, 429, 500].map(|status| delays(status, 0)[3]), [Some(8); 3]);
    }

    #[test]
    fn discord_is_asked_to_confirm_a_message() {
        let query = |url: &str| with_confirmation(url.parse().unwrap()).query().unwrap().to_owned();
        assert_eq!(query("https://discord.com/api/webhooks/1/x?thread_id=2"), "thread_id=2&wait=true");
        assert_eq!(query("https://discord.com/api/webhooks/1/x?wait=false"), "wait=false");
        assert_eq!(query("https://chat.example/x?a=b"), "a=b");
    }

    #[test]
    fn an_ampersand_is_escaped_only_for_slack() {
        let body = payload("a", Severity::Ok, "test", &["a&lt;b".into()]);
        assert!(body["text"].as_str().unwrap().contains("a&amp;lt;b"));
        assert!(body["content"].as_str().unwrap().contains("a&lt;b"));
    }
}
