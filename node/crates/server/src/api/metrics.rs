//! `/metrics` for Prometheus, `/debug/vars` with the same numbers as JSON, and `/metrics/history` for the console.

use super::common::{Api, ApiState};
use super::refused::HttpResult;
use super::{Params, body};
use crate::feed::store::{FeedStatus, Feeds};
use crate::health::monitor::{self, Evaluations};
use crate::health::{FaultCause, Severity};
use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use quire_node_apps::jobs::JobStatus;
use quire_node_apps::responses::{RESPONSE_BOUNDS, RESPONSE_CLASSES};
use quire_node_apps::{AppState, AppStatus};
use quire_node_archive::url::without_credentials;
use quire_node_core::witness::WitnessStatus;
use quire_node_engine::cluster::{apps, sampler};
use quire_node_engine::config::invitation::Invitation;
use quire_node_engine::db::database::DatabaseStatus;
use quire_node_engine::node::headroom::Headroom;
use quire_node_engine::node::{Node, leader};
use quire_node_util::allocator::allocations;
use quire_node_util::lock::lock;
use quire_raft::{Histogram, ServerState};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// A metric family: all samples with one name.
struct Family {
    name: &'static str,
    help: &'static str,
    kind: &'static str,
    /// Each sample's name suffix, labels and value.
    samples: Vec<(&'static str, String, f64)>,
}

pub(super) async fn metrics(State(api): ApiState) -> Response {
    exposition(&collect_all(&api).await)
}

/// The metrics with the id of each database in place of its name.
pub(super) async fn without_names(api: &Api) -> Response {
    let mut families = collect_all(api).await;
    let label = |db: DatabaseStatus| (format!("db=\"{}\"", db.name), format!("db=\"{}\"", db.id));
    let ids: BTreeMap<_, _> = api.node.registry().statuses().into_iter().map(label).collect();
    for family in &mut families {
        // A database that was dropped meanwhile has no id.
        family.samples.retain_mut(|(_, labels, _)| {
            !labels.contains("db=\"") || ids.get(labels.as_str()).map(|id| labels.clone_from(id)).is_some()
        });
    }
    exposition(&families)
}

fn exposition(families: &[Family]) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], render(families)).into_response()
}

pub(super) async fn history(State(api): ApiState, params: Params) -> HttpResult {
    let range = params.duration("range")?.unwrap_or(Duration::from_secs(3600));
    Ok(Json(sampler::plots(&api.node, range)).into_response())
}

pub(super) async fn vars(State(api): ApiState, params: Params) -> Response {
    let mut all = Map::new();
    for Family { name, samples, .. } in collect_all(&api).await {
        let value = match samples.as_slice() {
            [("", labels, value)] if labels.is_empty() => json!(value),
            samples => {
                let each = samples
                    .iter()
                    .map(|(suffix, labels, value)| (format!("{suffix}{{{labels}}}"), json!(value)));
                Value::Object(each.collect())
            }
        };
        all.insert(name.to_owned(), value);
    }
    all.extend(allocations().map(|count| ("allocations".into(), json!(count))));
    // Variables of Go's runtime, which rqlite's tools read.
    let counts = super::counts::all().map(|(_, name, count)| (name.to_owned(), json!(count)));
    all.insert("http".into(), Value::Object(counts.collect()));
    let mut args = Vec::from_iter(std::env::args_os().map(|arg| redacted(&arg.to_string_lossy())));
    for at in 0..args.len() {
        if args[at].starts_with("--notify=") {
            args[at] = "--notify=REDACTED".into();
        } else if at > 0 && args[at - 1] == "--notify" {
            args[at] = "REDACTED".into();
        }
    }
    all.insert("cmdline".into(), args.into());
    if let Some(key) = params.get("key") {
        all.retain(|name, _| name == key);
    }
    body(&Value::Object(all), params.flag("pretty"))
}

/// Redacts a command-line argument: removes invitations, which hold the cluster key, and credentials in URLs.
fn redacted(arg: &str) -> String {
    /// An invitation has at least this many characters, as it holds the key. Shorter words may be names, such
    /// as `quire-data`.
    const INVITATION_MIN: usize = 43;
    let flag = arg.find('=').filter(|_| arg.starts_with("--")).map_or(0, |at| at + 1);
    let value = without_credentials(&arg[flag..]);
    let is_invitation =
        |word: &str| word.len() >= INVITATION_MIN && Invitation::decode(word.trim()).is_some();
    let words: Vec<_> =
        value.split(',').map(|word| if is_invitation(word) { "REDACTED" } else { word }).collect();
    format!("{}{}", &arg[..flag], words.join(","))
}

fn render(families: &[Family]) -> String {
    let mut out = String::new();
    for Family { name, help, kind, samples } in families {
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (suffix, labels, value) in samples {
            let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
            let _ = writeln!(out, "{name}{suffix}{labels} {value}");
        }
    }
    out
}

/// A gauge with one sample for each value of a label.
fn gauges(
    name: &'static str,
    help: &'static str,
    label: &str,
    values: impl IntoIterator<Item = (impl Display, f64)>,
) -> Family {
    // Label values need no escaping: see `quire_node_util::name` for databases.
    let sample = |(of, value)| ("", format!("{label}=\"{of}\""), value);
    Family { name, help, kind: "gauge", samples: values.into_iter().map(sample).collect() }
}

fn gauge(name: &'static str, help: &'static str, value: f64) -> Family {
    Family { name, help, kind: "gauge", samples: vec![("", String::new(), value)] }
}

fn counter(name: &'static str, help: &'static str, value: f64) -> Family {
    Family { kind: "counter", ..gauge(name, help, value) }
}

fn histogram<const N: usize>(
    name: &'static str,
    help: &'static str,
    divisor: f64,
    of: &Histogram<N>,
) -> Family {
    let (buckets, count, sum) = of.snapshot();
    let mut samples: Vec<_> = buckets
        .into_iter()
        .map(|(bound, n)| ("_bucket", format!("le=\"{}\"", bound as f64 / divisor), n as f64))
        .collect();
    samples.push(("_bucket", "le=\"+Inf\"".into(), count as f64));
    samples.push(("_sum", String::new(), sum as f64 / divisor));
    samples.push(("_count", String::new(), count as f64));
    Family { name, help, kind: "histogram", samples }
}

fn changes(node: &Node, feeds: &Feeds) -> Vec<Family> {
    let status = feeds.status(node.registry());
    let each = |name, help, of: fn(&FeedStatus) -> Option<f64>| {
        gauges(name, help, "db", status.databases.iter().filter_map(|feed| Some((&feed.name, of(feed)?))))
    };
    let gaps = "Times that the change feed restarted after a gap.";
    let read = "Last entry that the change feeds have read.";
    vec![
        gauge("quire_changes_read_index", read, status.index as f64),
        each("quire_changes_oldest_index", "Changes are kept after this entry.", |feed| {
            feed.oldest.map(|index| index as f64)
        }),
        each("quire_changes_newest_index", "Last transaction in the change feed.", |feed| {
            feed.newest.map(|index| index as f64)
        }),
        each("quire_changes_bytes", "Size of the change feed.", |feed| Some(feed.bytes as f64)),
        each("quire_changes_readers", "Current readers of the change feed.", |feed| {
            Some(feed.readers as f64)
        }),
        Family { kind: "counter", ..each("quire_changes_gaps_total", gaps, |feed| Some(feed.gaps as f64)) },
    ]
}

fn escape_label(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The responses to the clients of this machine's proxies.
fn proxy_responses(node: &Node) -> [Family; 2] {
    let (mut classes, mut latencies) = (Vec::new(), Vec::new());
    for (app, counts) in node.proxy_responses() {
        let app = format!("app=\"{}\"", escape_label(&app));
        for (class, count) in RESPONSE_CLASSES.into_iter().zip(counts.classes) {
            classes.push(("", format!("{app},class=\"{class}\""), count as f64));
        }
        let cumulative = counts.cumulative();
        for (bound, count) in RESPONSE_BOUNDS.into_iter().zip(cumulative) {
            let bound = if bound == u64::MAX { "+Inf".into() } else { (bound as f64 / 1e6).to_string() };
            latencies.push(("_bucket", format!("{app},le=\"{bound}\""), count as f64));
        }
        let [.., total] = cumulative;
        latencies.push(("_sum", app.clone(), counts.micros as f64 / 1e6));
        latencies.push(("_count", app, total as f64));
    }
    [
        Family {
            name: "quire_proxy_responses_total",
            help: "Responses to the clients of this machine's --listen, by status class.",
            kind: "counter",
            samples: classes,
        },
        Family {
            name: "quire_proxy_response_seconds",
            help: "Latency of those responses, from the head of the request to that of the response.",
            kind: "histogram",
            samples: latencies,
        },
    ]
}

/// The state of the whole cluster's apps, apart from one-off commands.
fn app_gauges(statuses: &[AppStatus]) -> Vec<Family> {
    let each = |name, help, of: fn(&AppStatus) -> Option<usize>| {
        let mut sums = BTreeMap::<String, f64>::new();
        for (app, value) in statuses.iter().filter(|app| app.service).filter_map(|app| Some((app, of(app)?)))
        {
            *sums.entry(escape_label(&app.name)).or_default() += value as f64;
        }
        gauges(name, help, "app", sums)
    };
    vec![
        each(
            "quire_app_running",
            "Instances that run, and pass their health check; on the leader only.",
            |app| Some((app.state == AppState::Running).into()),
        ),
        each("quire_app_degraded", "Above 0 if the app degrades the verdict; on the leader only.", |app| {
            Some(crate::health::apps::is_degraded(app).into())
        }),
        each("quire_app_stopped", "Nodes whose command for the app is stopped; on the leader only.", |app| {
            Some(app.stopped.len())
        }),
        each("quire_app_ready_standbys", "Nodes that could take the app over; on the leader only.", |app| {
            app.single.then_some(app.ready.len())
        }),
        each("quire_app_recent_failures", "Failures in the last five minutes; on the leader only.", |app| {
            Some(app.recent_failures)
        }),
    ]
}

/// The last runs of the whole cluster's jobs. The label isn't `job`, as Prometheus sets that.
fn job_gauges(evaluations: &Evaluations) -> Vec<Family> {
    let latest = evaluations.borrow().clone();
    let jobs = latest.as_ref().map_or(&[][..], |latest| &latest.list.jobs);
    let each = |name, help, of: fn(&JobStatus) -> Option<f64>| {
        gauges(name, help, "name", jobs.iter().filter_map(|job| Some((escape_label(&job.name), of(job)?))))
    };
    vec![
        each("quire_job_consecutive_failures", "Runs that have failed since the last success.", |job| {
            Some(job.failures as f64)
        }),
        each("quire_job_last_success_timestamp_seconds", "When a run last succeeded.", |job| {
            Some((job.last_success? / 1000) as f64)
        }),
    ]
}

/// Counts the verdict's findings. Each pair of labels that can occur always has a sample.
fn findings(evaluations: &Evaluations) -> Family {
    let mut counts = BTreeMap::new();
    for cause in FaultCause::ALL.iter().filter(|cause| cause.severity() > Severity::Ok) {
        counts.extend([Severity::Warning, cause.severity()].map(|level| ((cause.kind(), level), 0.0)));
    }
    for finding in monitor::findings(evaluations).iter().filter(|finding| finding.level > Severity::Ok) {
        *counts.entry((finding.kind, finding.level)).or_default() += 1.0;
    }
    let sample = |((kind, level), count)| ("", format!("kind={},level={}", json!(kind), json!(level)), count);
    Family {
        samples: counts.into_iter().map(sample).collect(),
        ..gauge("quire_findings", "Findings in this node's verdict on the cluster.", 0.0)
    }
}

async fn collect_all(api: &Api) -> Vec<Family> {
    let mut all = collect(api);
    all.extend(proxy_responses(&api.node));
    // Without apps, a scrape costs no request to other members.
    let asks = api.node.raft_status().state == ServerState::Leader && !api.node.app_records().is_empty();
    all.extend(app_gauges(&if asks { apps::statuses(&api.node).await } else { Vec::new() }));
    all.extend(job_gauges(&api.evaluations));
    all
}

fn collect(Api { node, sql, feeds, evaluations, .. }: &Api) -> Vec<Family> {
    let status = node.raft_status();
    let flag = |value: bool| f64::from(u8::from(value));
    let faults = node.faults();
    let has = |cause| flag(faults.iter().any(|fault| fault.cause == cause));
    let number = |value: Option<u64>| value.unwrap_or(0) as f64;
    let last = status.last_log_index.unwrap_or(0);
    let archive = node.archive().status().unwrap_or_default();
    // A new leader knows nothing of a member's log until the member responds.
    let responded = status.replication.iter().filter(|(_, at)| **at > 0);
    let lag = responded.map(|(id, at)| (id, last.saturating_sub(*at) as f64));
    let age = |at| lock(&node.log_times).lag(at, Instant::now()).as_secs_f64();
    let lag_seconds = status.replication.iter().map(|(id, at)| (id, age(*at)));
    let up = status.replication.keys().map(|id| (id, flag(node.raft().is_responsive(*id))));
    // Names need no escaping: see `check_node_name`.
    let named = |id| format!("follower=\"{id}\",name=\"{}\"", node.names.get(id).unwrap_or(format!("{id}")));
    let requests = super::counts::all().map(|(path, _, count)| (path, count as f64));
    let mut all = vec![
        gauges("quire_build_info", "Version of this node.", "version", [(env!("CARGO_PKG_VERSION"), 1.0)]),
        gauge("quire_uptime_seconds", "Time since this node was started.", node.started().1.as_secs_f64()),
        findings(evaluations),
        gauge(
            "quire_ready",
            "Whether the log has been replayed since startup, and the log is not rolled back.",
            flag(quire_node_engine::cluster::report::is_ready(node)),
        ),
        gauge(
            "quire_disk_full",
            "Whether the disk of the log or of the databases is full.",
            has(FaultCause::DiskFull),
        ),
        gauge(
            "quire_disk_stalled",
            "Whether the disk of the log or of the databases is stalled.",
            has(FaultCause::DiskStalled),
        ),
        gauge("quire_archive_index", "Last entry that is archived.", number(archive.index)),
        gauge(
            "quire_archive_delay_seconds",
            "How long the oldest transaction of the last upload waited, or a pending one has waited so far.",
            archive.delay_ms as f64 / 1000.0,
        ),
        gauge(
            "quire_archive_complete_timestamp_seconds",
            "Unix time before which all commits are archived; 0 if unknown.",
            number(archive.complete_until) / 1000.0,
        ),
        gauge("quire_archive_size_bytes", "Size of the archive.", archive.size as f64),
        gauge(
            "quire_archive_oldest_timestamp_seconds",
            "Unix time of the oldest state in the archive; 0 if the archive is empty.",
            number(archive.oldest) / 1000.0,
        ),
        gauge(
            "quire_archive_failing",
            "Whether an upload to the archive has failed on any node, and its commits are not archived yet.",
            flag(archive.error.is_some()),
        ),
        counter("quire_archive_gaps_total", "Times that the archive has lost states.", archive.gaps as f64),
        gauge("quire_removed", "Whether this node was removed from its cluster.", has(FaultCause::Removed)),
        gauge("quire_raft_leader", "Whether this node leads.", flag(status.state == ServerState::Leader)),
        gauge(
            "quire_raft_has_leader",
            "Whether this node has a leader.",
            flag(leader::current(node).is_some()),
        ),
        counter("quire_raft_term", "The term; rises with each election.", status.term as f64),
        gauge("quire_raft_last_log_index", "Last entry in the log.", last as f64),
        gauge("quire_raft_commit_index", "Last entry known to be committed.", number(status.committed_index)),
        gauge(
            "quire_raft_applied_index",
            "Last entry handed to the databases.",
            number(status.applied_index),
        ),
        gauge("quire_raft_log_bytes", "Size of the log on disk.", node.raft().log_bytes() as f64),
        counter(
            "quire_raft_log_syncs_total",
            "Syncs of the log; entries that arrive together share one sync.",
            node.raft().log_syncs().snapshot().1 as f64,
        ),
        histogram(
            "quire_raft_log_sync_seconds",
            "Latency of writes to the log, including fsync.",
            1e6,
            node.raft().log_syncs(),
        ),
        histogram(
            "quire_commit_seconds",
            "Commit latency of this node's apps and HTTP requests, from submitted pages to outcome.",
            1e6,
            &node.commit_latencies,
        ),
        counter(
            "quire_transactions_resumed_total",
            "Transactions of this node's apps that continued under a new leader.",
            node.resumed_transactions.load(Relaxed) as f64,
        ),
        counter(
            "quire_raft_sent_packets_total",
            "UDP packets sent to other nodes.",
            node.raft().sent_packets() as f64,
        ),
        counter(
            "quire_raft_sent_bytes_total",
            "Bytes sent to other nodes in UDP packets.",
            node.raft().sent_bytes() as f64,
        ),
        gauge(
            "quire_raft_membership_changing",
            "Whether a change of voters is unfinished, so that commits need a majority of the old and of the new ones.",
            flag(node.raft().joint_voters().is_some()),
        ),
        gauge("quire_raft_voters", "Members with a vote.", status.voters.len() as f64),
        gauges(
            "quire_raft_replication_lag_entries",
            "Entries that a member lacks; on the leader only.",
            "follower",
            lag,
        ),
        gauges(
            "quire_raft_replication_lag_seconds",
            "Age of the oldest entry that a member lacks, at most the time since the election; on the leader only.",
            "follower",
            lag_seconds,
        ),
        gauges(
            "quire_raft_member_up",
            "Whether a member responds to heartbeats; on the leader only.",
            "follower",
            up,
        ),
        Family {
            samples: status.replication.keys().map(|id| ("", named(*id), 1.0)).collect(),
            ..gauge("quire_raft_member_info", "Name of a member; on the leader only.", 1.0)
        },
        Family {
            kind: "counter",
            ..gauges("quire_http_requests_total", "Requests by path.", "path", requests)
        },
    ];
    let witness = lock(&node.witness).clone().filter(|status| *status != WitnessStatus::Unused);
    all.extend(witness.map(|status| {
        let help = "1 if this node could continue without the other voter; only in a pair with a witness.";
        gauge("quire_witness_ready", help, flag(matches!(status, WitnessStatus::Ready { .. })))
    }));
    let Headroom { disk, certificate_expiry } = *lock(&node.headroom);
    let expiry = "Unix time at which the HTTPS certificate expires; 0 without one.";
    all.push(gauge(
        "quire_http_certificate_expiry_timestamp_seconds",
        expiry,
        certificate_expiry.unwrap_or(0) as f64,
    ));
    if let Some(disk) = disk {
        let free = "Free space on the disk of the log or of the databases, whichever is fuller.";
        all.push(gauge("quire_disk_free_bytes", free, disk.free_bytes as f64));
        all.push(gauge("quire_disk_size_bytes", "Size of that disk.", disk.total_bytes as f64));
    }
    let repairs = |name, help, of| counter(name, help, node.context().repair_stats.total(of) as f64);
    all.extend([
        repairs("quire_fences_total", "Times that a replica on this node was fenced.", |db| db.fences),
        repairs("quire_installs_total", "States installed from other nodes.", |db| db.installs),
    ]);
    let databases = node.registry().statuses();
    let mut each = |name, help, of: &dyn Fn(&DatabaseStatus) -> Option<f64>| {
        let values = databases.iter().filter_map(|db| Some((&db.name, of(db)?)));
        all.push(gauges(name, help, "db", values));
    };
    each("quire_db_index", "Last entry applied.", &|db| Some(db.index as f64));
    each("quire_db_durable_index", "Last entry in the database file.", &|db| Some(db.durable_index as f64));
    each("quire_db_bytes", "Size of the database.", &|db| {
        Some(f64::from(db.pages) * f64::from(db.page_size))
    });
    each("quire_db_wal_bytes", "Size of the pages in the WAL.", &|db| {
        Some(f64::from(db.wal_frames) * f64::from(db.page_size))
    });
    each("quire_db_queued_entries", "Entries that wait to be applied.", &|db| Some(db.queued as f64));
    each("quire_db_lagging", "Whether a stopped app keeps this node from applying commits.", &|db| {
        Some(flag(db.lagging.is_some()))
    });
    each("quire_db_waiting_writers", "Writers that wait for the lease.", &|db| Some(db.waiting as f64));
    each("quire_db_fenced", "Whether this replica fails its checksum, or can't be served.", &|db| {
        Some(flag(db.fenced.is_some()))
    });
    each("quire_db_kept_files", "Copies that were set aside, and wait for a decision.", &|db| {
        Some(db.kept.len() as f64)
    });
    each("quire_db_transfer_received_pages", "Pages received from another node.", &|db| {
        db.transfer.map(|transfer| transfer.received as f64)
    });
    each("quire_db_transfer_total_pages", "Pages to be received.", &|db| {
        db.transfer.map(|transfer| transfer.total as f64)
    });
    if node.context().feed_watermark.get().is_some() {
        all.extend(changes(node, feeds));
    }
    let stats = sql.stats();
    let count = |value: &std::sync::atomic::AtomicU64| value.load(Relaxed) as f64;
    all.push(histogram(
        "quire_http_commit_seconds",
        "Latency of the HTTP API's transactions, from the first statement to the outcome.",
        1e6,
        &stats.commit_micros,
    ));
    all.push(histogram(
        "quire_http_batch_requests",
        "Requests in a transaction of the HTTP API.",
        1.0,
        &stats.batch,
    ));
    all.push(counter(
        "quire_http_empty_transactions_total",
        "Transactions of the HTTP API that changed nothing.",
        count(&stats.empty),
    ));
    all.push(counter(
        "quire_http_unknown_outcomes_total",
        "Transactions of the HTTP API whose outcome was unknown.",
        count(&stats.unknown),
    ));
    let waiting =
        sql.waiting().into_iter().filter_map(|(id, n)| Some((node.registry().name_of(id)?, n as f64)));
    all.push(gauges(
        "quire_http_waiting_requests",
        "Requests that wait for the next transaction.",
        "db",
        waiting,
    ));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_in_prometheus_text_format() {
        let stats = crate::sql::stats::Stats::default();
        stats.record_commit(3, true, Duration::from_millis(2));
        let text = render(&[
            counter("a_total", "What it is.", 7.0),
            histogram("b", "How many.", 1.0, &stats.batch),
            histogram("c_seconds", "How long.", 1e6, &stats.commit_micros),
        ]);
        assert!(
            text.starts_with("# HELP a_total What it is.\n# TYPE a_total counter\na_total 7\n"),
            "{text}"
        );
        assert!(text.contains("b_bucket{le=\"2\"} 0\nb_bucket{le=\"4\"} 1\n"), "{text}");
        assert!(text.contains("b_bucket{le=\"+Inf\"} 1\nb_sum 3\nb_count 1\n"), "{text}");
        assert!(
            text.contains("c_seconds_bucket{le=\"0.002\"} 1\n") && text.contains("c_seconds_sum 0.002\n"),
            "{text}"
        );
    }
}
