//! The cluster's health: a pure function of one node's view of Raft, and of what the members have reported to it over
//! QUIC. `quire status` and the console only display the result.
//!
//! Writes count as working only if a quorum has just confirmed the leader, and the leader reports that no entry waits
//! long for its commit: heartbeats may pass where entries don't. Silence is never health: a member that
//! doesn't respond is down, and one that reports too little is a warning.

pub(crate) mod apps;
pub(crate) mod headroom;
pub(crate) mod jobs;
pub mod monitor;
pub mod readiness;
pub mod responses;
mod slow;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
mod witness;

pub use quire_node_core::faults::{FaultCause, FaultKind, Severity};

use quire_node_apps::jobs::JobStatus;
use quire_node_apps::record::AppRecords;
use quire_node_apps::{AppStatus, printable, statuses};
use quire_node_core::witness::WitnessStatus;
use quire_node_engine::cluster::report::MemberReport;
use quire_node_engine::node::archived::{ROTATE_KEY, describe_kept_key};
use quire_node_engine::node::names::Profile;
use quire_node_util::text::abridge;
use quire_raft::quorum::spare_votes;
use quire_raft::{NodeId, OLDEST_RELEASE};
use responses::{Member, MemberList, VoterChange, label_of};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// An entry that isn't committed, or hasn't reached a member, after this long counts as stalled.
const STALL_MS: u64 = 5000;
const UPGRADE_ALL: &str = "Stop all nodes, upgrade them, and start them again; see `quire manual upgrade`";
/// How much of a finding precedes the state of writes in the summary.
const MAX_SUMMARY_BYTES: usize = 160;

/// What an HTTP API without credentials means for an app beside it.
pub const OPEN_API_RISK: &str =
    "every local user, and any visitor who makes an app fetch a URL, can read all databases and files";
/// The remedy for that.
pub const CLOSE_API: &str = "Close it with `quire config set local-auth on`";

/// What the asked node knows apart from the members' reports.
#[derive(Debug, Default)]
pub struct RaftView {
    /// Whether a quorum has just confirmed the leader.
    pub is_confirmed: bool,
    /// How many voters the cluster should have; 0 if that isn't known.
    pub intended_voters: usize,
    /// The members that count towards that number.
    pub intended_ids: BTreeSet<NodeId>,
    /// Its own state, if the cluster has a witness.
    pub witness: Option<WitnessStatus>,
    /// What the node does instead of serving a cluster, such as "has no cluster yet".
    pub not_serving: Option<String>,
    /// The change of voters that is under way.
    pub change: Option<VoterChange>,
    /// The apps that should run.
    pub records: AppRecords,
}

/// The cluster's health, as one node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HealthVerdict {
    /// The level of the worst finding.
    pub level: Severity,
    /// One line: the worst finding, whether writes work, the failures that are tolerated, and what to do.
    pub summary: String,
    /// `available`, `limited` if some may fail, or `unavailable`.
    pub writes: String,
    /// How many further voters may fail before writes stop.
    pub failures_tolerated: usize,
    /// Worst first.
    pub findings: Vec<Finding>,
}

/// Something that an operator should know.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// How bad it is.
    pub level: Severity,
    /// The part of the system that it is about.
    pub kind: FaultKind,
    /// What is wrong.
    #[serde(default)]
    pub cause: FaultCause,
    /// The id of the member that it is about.
    pub node: Option<String>,
    /// The database that it is about.
    pub database: Option<String>,
    /// The app that it is about.
    pub app: Option<String>,
    /// What is the case.
    pub message: String,
    /// What to do, unless the message says so.
    pub advice: Option<String>,
}

/// Identifies a fault for as long as it lasts, while its message and its level may change. Several findings of a verdict
/// have the same id if they are parts of one fault, such as two ignored flags of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see `Finding`")]
pub struct FindingId {
    pub cause: FaultCause,
    pub node: Option<String>,
    pub database: Option<String>,
    pub app: Option<String>,
}

impl Finding {
    fn new(cause: FaultCause, message: &str) -> Finding {
        let (level, kind, message) = (cause.severity(), cause.kind(), printable(message));
        Finding { level, kind, cause, node: None, database: None, app: None, message, advice: None }
    }

    fn on(member: &Member, cause: FaultCause, what: &str) -> Finding {
        Finding::new(cause, &format!("node {}: {what}", member.label())).at(&member.id)
    }

    /// The part of [`FaultCause::MembersDown`] that is about one member.
    pub(crate) fn member_down(member: &Member) -> Finding {
        Finding::new(FaultCause::MembersDown, &format!("node {} is down", member.label())).at(&member.id)
    }

    fn at(self, node: &str) -> Finding {
        Finding { node: Some(node.into()), ..self }
    }

    fn of_database(self, name: &str) -> Finding {
        Finding { database: Some(name.into()), ..self }
    }

    fn advise(self, advice: &str) -> Finding {
        Finding { advice: Some(printable(advice)), ..self }
    }

    /// Lowers the level to a warning if `is_harmless` is set.
    fn warn_if(self, is_harmless: bool) -> Finding {
        Finding { level: if is_harmless { self.level.min(Severity::Warning) } else { self.level }, ..self }
    }

    /// The identity of the fault.
    pub fn id(&self) -> FindingId {
        let Finding { cause, node, database, app, .. } = self.clone();
        FindingId { cause, node, database, app }
    }

    /// Whether it is about the archive.
    pub fn is_archive(&self) -> bool {
        self.kind == FaultKind::Archive
    }
}

/// Completes the list of all members with their lags, their apps and jobs, and the verdict.
pub fn assess(view: &RaftView, mut nodes: Vec<Member>) -> MemberList {
    let committed = reports(&nodes).filter_map(|(_, report)| report.commit_index).max();
    for member in &mut nodes {
        let applied = member.details.as_ref().and_then(|report| report.applied_index);
        member.lag = committed.zip(applied).map(|(committed, applied)| committed.saturating_sub(applied));
    }
    let reported = reports(&nodes)
        .filter_map(|(member, report)| member.id.parse::<NodeId>().ok().zip(report.apps.clone()))
        .collect();
    let apps = statuses(&reported, &view.records);
    let jobs = quire_node_apps::jobs::statuses(&reported, &apps);
    MemberList { verdict: Some(verdict(view, &nodes, &apps, &jobs)), nodes, apps, jobs }
}

fn verdict(view: &RaftView, members: &[Member], apps: &[AppStatus], jobs: &[JobStatus]) -> HealthVerdict {
    let mut findings = Vec::from_iter(witness::no_takeover(view, members).or_else(|| quorum(view, members)));
    let down = unreachable(view, members);
    let absent = match witness::missing_vote(view, members) {
        // Its advice also covers the member that is down.
        Some(of_pair) => [Some(of_pair), down.map(|down| Finding { advice: None, ..down })],
        None => [down, missing_voters(view, members)],
    };
    findings.extend(incompatible(members));
    findings.extend(absent.into_iter().flatten());
    members
        .iter()
        .filter(|member| member.reachable)
        .for_each(|it| check_member(it, members, view, &mut findings));
    let leader = reports(members).find(|(member, _)| member.leader).map(|(_, report)| report);
    let is_stalled = check_commits(leader, &mut findings) || has_stalled_writer(leader, members);
    let lagging = check_lags(leader, members, &mut findings);
    slow::check(leader, members, apps, &mut findings);
    let cut_links = check_links(members, &mut findings);
    check_checksums(members, &mut findings);
    apps.iter().for_each(|app| apps::check(app, members, &mut findings));
    findings.extend(jobs.iter().filter_map(|job| jobs::check(job, members)));
    check_archive(members, &mut findings);
    findings.extend(reports(members).find_map(|(_, report)| kept_key(report)));
    let has_witness = witness::check_ready(view, members, &mut findings);
    check_profiles(members, &mut findings);
    findings.extend(open_api(view, members));
    hints(view, members, &mut findings);
    findings.sort_by_key(|finding| Reverse(finding.level));
    let level = findings.first().map_or(Severity::Ok, |worst| worst.level);

    let has_disk_fault = |report: &MemberReport| report.disk_full.is_some() || report.disk_stalled.is_some();
    let spare = spare_voters(view, members, |member| {
        let is_out = |report: &MemberReport| {
            has_disk_fault(report) || report.rolled_back.is_some() || report.has_leader == Some(false)
        };
        member.reachable && !member.details.as_ref().is_some_and(is_out) && !lagging.contains(&member.id)
    });
    // Without one end of each cut link, the remaining voters all reach each other.
    let spare = spare
        .map(|spare| {
            (spare + usize::from(has_witness)).saturating_sub(cut_links).min(spare_replicas(members))
        })
        .filter(|_| !is_stalled);
    let is_leader_impaired = members.iter().any(|member| member.leader && member.details_error.is_some())
        || leader.is_some_and(|report| has_disk_fault(report) || fenced(report).next().is_some());
    let is_fenced_everywhere = |name: &&str| reports(members).all(|(_, it)| fenced(it).any(|db| db == *name));
    let unwritable = leader.and_then(|report| fenced(report).find(is_fenced_everywhere));
    let blocked = reports(members).find_map(|(member, report)| {
        let db = report.databases.iter().find(|db| db.blocked.is_some())?;
        Some(format!("writes to {} fail on node {}", printable(&db.name), member.label()))
    });
    let blocked = blocked.or_else(|| apps.iter().find_map(apps::failing_writes));
    let (writes, outlook) = match (spare, blocked) {
        _ if level == Severity::Down => ("unavailable", "writes fail".into()),
        (Some(_), Some(outlook)) if !is_leader_impaired => ("limited", outlook),
        (Some(0), _) if !is_leader_impaired => ("available", "writes work; tolerates no failure".into()),
        (Some(_), _) if !is_leader_impaired && apps.iter().any(apps::has_lost_standbys) => {
            ("available", "writes work; the app can't fail over".into())
        }
        (Some(_), _) if !is_leader_impaired && apps.iter().any(apps::is_pinned) => {
            ("available", "writes work; a failover may fail".into())
        }
        (Some(1), _) if !is_leader_impaired => ("available", "writes work; tolerates 1 failure".into()),
        (Some(n), _) if !is_leader_impaired => ("available", format!("writes work; tolerates {n} failures")),
        _ => (
            "limited",
            unwritable.map_or("writes may fail".into(), |name| format!("writes to {} fail", printable(name))),
        ),
    };
    let summary = match findings.first().filter(|worst| worst.level > Severity::Ok) {
        Some(Finding { message, advice: Some(advice), .. }) => {
            format!("{}; {outlook}. {advice}", abridge(message, MAX_SUMMARY_BYTES))
        }
        Some(Finding { message, .. }) => format!("{}; {outlook}", abridge(message, MAX_SUMMARY_BYTES)),
        None if members.len() == 1 => format!("the only node is healthy; {outlook}"),
        None => format!("all {} nodes are healthy; {outlook}", members.len()),
    };
    let failures_tolerated = spare.filter(|_| level < Severity::Down).unwrap_or(0);
    HealthVerdict { level, summary, writes: writes.into(), failures_tolerated, findings }
}

fn reports(members: &[Member]) -> impl Iterator<Item = (&Member, &MemberReport)> {
    members.iter().filter_map(|member| Some((member, member.details.as_ref()?)))
}

/// The names of a member's fenced replicas.
fn fenced(report: &MemberReport) -> impl Iterator<Item = &str> {
    report.databases.iter().filter(|db| db.fenced.is_some()).map(|db| db.name.as_str())
}

fn labels<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    members.into_iter().map(Member::label).collect::<Vec<_>>().join(", ")
}

/// By how many the voters that `counts` accepts exceed a majority; `None` if they aren't one.
fn spare_voters(view: &RaftView, members: &[Member], counts: impl Fn(&Member) -> bool) -> Option<usize> {
    let ids = |wanted: &dyn Fn(&Member) -> bool| -> BTreeSet<NodeId> {
        members.iter().filter(|member| wanted(member)).filter_map(|member| member.id.parse().ok()).collect()
    };
    let groups = match &view.change {
        Some(change) => vec![change.from.clone(), change.to.clone()],
        None => vec![ids(&|member| member.voter)],
    };
    let counted = ids(&counts);
    spare_votes(&groups, |id| counted.contains(id))
}

/// How many voters may fail before none is left that could lead all databases.
fn spare_replicas(members: &[Member]) -> usize {
    let is_impaired = |report: &MemberReport| {
        !report.awaited.is_empty()
            || report.databases.iter().any(|db| db.fenced.is_some() || db.unreadable.is_some())
    };
    let voters = members.iter().filter(|member| member.voter && member.reachable);
    voters.filter(|member| !member.details.as_ref().is_some_and(is_impaired)).count().saturating_sub(1)
}

/// Why the asked node can't write, if it can't. It can't tell dead members from a partition, in which they go on without
/// it. So recovery is mentioned last, and never by a node that is removed or hasn't joined.
fn quorum(view: &RaftView, members: &[Member]) -> Option<Finding> {
    let down = |message: &str| Finding::new(FaultCause::NoLeader, message);
    if let Some(what) = view.not_serving.as_deref().or(members.is_empty().then_some("has no cluster yet")) {
        return Some(Finding::new(FaultCause::NotServing, &format!("this node {what}")));
    }
    if view.is_confirmed {
        return None;
    }
    if spare_voters(view, members, |member| member.reachable).is_some() {
        let advice = "An election takes seconds; if this lasts, check the nodes' logs and the network (UDP)";
        return Some(
            down("no leader is confirmed, although a majority of the voters responds").advise(advice),
        );
    }
    let voters = || members.iter().filter(|member| member.voter);
    if voters().any(|member| member.is_incompatible) {
        return Some(down("no quorum: the voters run incompatible versions of Quire").advise(UPGRADE_ALL));
    }
    let (all, up) = (voters().count(), voters().filter(|member| member.reachable).count());
    Some(down(&format!("no quorum: this node reaches {up} of {all} voters")).advise(&format!(
        "Start {}, or repair the network (UDP): they may be running without this node. Only if their disks are lost \
         for good, see `quire recover --help`; recovery can lose commits",
        labels(voters().filter(|member| !member.reachable))
    )))
}

fn unreachable(view: &RaftView, members: &[Member]) -> Option<Finding> {
    let down: Vec<_> = members.iter().filter(|member| !member.reachable && !member.is_incompatible).collect();
    let (verb, them) = if down.len() == 1 { ("is", "it") } else { ("are", "them") };
    let message = format!("{} of {} nodes {verb} down ({})", down.len(), members.len(), labels(down.clone()));
    let finding = Finding::new(FaultCause::MembersDown, &message);
    // A replacement can't join without a quorum.
    let action = if view.is_confirmed { "Start or replace" } else { "Start" };
    (!down.is_empty()).then(|| finding.advise(&format!("{action} {them}, or check the network (UDP)")))
}

fn incompatible(members: &[Member]) -> impl Iterator<Item = Finding> {
    let what = format!(
        "its version of Quire is incompatible with this node's, which works with {OLDEST_RELEASE} and later"
    );
    let refused = members.iter().filter(|member| member.is_incompatible);
    refused.map(move |member| Finding::on(member, FaultCause::IncompatibleVersion, &what).advise(UPGRADE_ALL))
}

fn missing_voters(view: &RaftView, members: &[Member]) -> Option<Finding> {
    let (voters, intended) = (members.iter().filter(|member| member.voter).count(), view.intended_voters);
    let message = format!("the cluster has {voters} of its {intended} voters");
    let advice = format!(
        "Let a node join or catch up, or keep the cluster smaller with `quire config set voters {voters}`"
    );
    (view.is_confirmed && voters < intended)
        .then(|| Finding::new(FaultCause::MissingVoters, &message).advise(&advice))
}

fn check_member(member: &Member, members: &[Member], view: &RaftView, findings: &mut Vec<Finding>) {
    let finding = |cause, what: &str| Finding::on(member, cause, what);
    let Some(report) = &member.details else {
        let why = member.details_error.as_deref().unwrap_or("it has sent no report");
        return findings.push(finding(FaultCause::NoReport, &format!("its state is unknown: {why}")));
    };
    let (own, of_replicas): (Vec<_>, Vec<_>) =
        report.faults().into_iter().partition(|it| it.database.is_none());
    findings.extend(own.iter().map(|fault| finding(fault.cause, &fault.to_string())));
    if view.is_confirmed && report.has_leader == Some(false) {
        let lost = finding(FaultCause::NoLeaderContact, "no contact with the leader");
        findings.push(lost.advise("Check the network (UDP)"));
    }
    for fault in &of_replicas {
        let name = fault.database.as_deref().unwrap_or_default();
        let found = finding(fault.cause, &fault.to_string()).of_database(name);
        // A repair that has no source gives its own advice.
        let is_repairable = fault.cause == FaultCause::ReplicaUnreadable
            && reports(members).any(|(_, other)| fenced(other).all(|db| db != name));
        let advice = "The node repairs the replica by itself if it can; its log shows the progress";
        findings.push(if is_repairable { found.advise(advice) } else { found });
    }
    for (name, file) in report.databases.iter().flat_map(|db| db.kept.iter().map(|file| (&db.name, file))) {
        let is_fenced = |member: &Member| member.details.iter().flat_map(fenced).any(|db| db == name);
        let (when, commands) = if members.iter().all(is_fenced) {
            (" (no node can read the database for a backup)", file.adopt.clone())
        } else if is_fenced(member) {
            (" after the repair", file.save_and_adopt())
        } else {
            ("", file.save_and_adopt())
        };
        let advice = format!("Remove it, or replace the database with it{when}, on that machine: {commands}");
        let what = format!("{name}: a different copy is kept as {}", file.path);
        findings.push(finding(FaultCause::CopyKept, &what).of_database(name).advise(&advice));
    }
    headroom::check(member, report, findings);
    findings.extend(report.ignored_flags.iter().map(|line| finding(FaultCause::IgnoredFlag, line)));
}

/// Returns whether commits are stalled.
fn check_commits(leader: Option<&MemberReport>, findings: &mut Vec<Finding>) -> bool {
    let Some(age) = leader.map(|report| report.uncommitted_ms).filter(|age| *age >= STALL_MS) else {
        return false;
    };
    let message = format!("an entry has waited {} s for its commit", age / 1000);
    let advice = "Check the voters' disks, and that the network passes full-size UDP datagrams";
    findings.push(Finding::new(FaultCause::CommitStalled, &message).advise(advice));
    true
}

/// Whether a writer on a node with a stalled disk blocks the other nodes' writers.
fn has_stalled_writer(leader: Option<&MemberReport>, members: &[Member]) -> bool {
    let mut writers = leader.into_iter().flat_map(|report| &report.databases).filter_map(|db| db.writer);
    writers.any(|writer| {
        reports(members).any(|(it, report)| report.disk_stalled.is_some() && it.id == writer.node.to_string())
    })
}

/// Returns the ids of the members that respond, but don't get the leader's entries in time.
fn check_lags(leader: Option<&MemberReport>, members: &[Member], findings: &mut Vec<Finding>) -> Vec<String> {
    let mut lagging = Vec::new();
    for (id, lag) in leader.iter().flat_map(|report| &report.lag_ms).filter(|(_, lag)| **lag >= STALL_MS) {
        if let Some(member) = members.iter().find(|member| member.reachable && member.id == id.to_string()) {
            let what = format!("its log is {} s behind the leader's", lag / 1000);
            let advice = "Unless it is catching up, check its disk and the network (UDP)";
            // A rolling upgrade must wait for a voter.
            findings.push(
                Finding::on(member, FaultCause::LogBehind, &what).warn_if(!member.voter).advise(advice),
            );
            lagging.push(member.id.clone());
        }
    }
    lagging
}

/// Returns how many pairs of voters can't reach each other. Both must say so, as one may only have missed a restart.
fn check_links(members: &[Member], findings: &mut Vec<Finding>) -> usize {
    let voters = Vec::from_iter(reports(members).filter(|(member, _)| member.voter));
    let misses = |report: &MemberReport, other: &Member| {
        other.id.parse::<NodeId>().is_ok_and(|id| report.unreachable.contains(&id))
    };
    let before = findings.len();
    for (at, &(one, report)) in voters.iter().enumerate() {
        for &(other, other_report) in &voters[at + 1..] {
            if misses(report, other) && misses(other_report, one) {
                let message = format!("nodes {} and {} can't reach each other", one.label(), other.label());
                findings.push(Finding::new(FaultCause::LinkCut, &message).advise("Check the network (UDP)"));
            }
        }
    }
    findings.len() - before
}

/// Replicas that are served at the same entry must have the same checksum.
fn check_checksums(members: &[Member], findings: &mut Vec<Finding>) {
    let mut checksums = BTreeMap::<_, BTreeSet<_>>::new();
    for db in reports(members).flat_map(|(_, report)| &report.databases) {
        if db.fenced.is_none() && db.unreadable.is_none() && db.transfer.is_none() {
            checksums.entry((&db.name, db.id, db.index)).or_default().insert(&db.checksum);
        }
    }
    for ((name, _, index), _) in checksums.iter().filter(|(_, found)| found.len() > 1) {
        let message = format!("the replicas of {name} differ at entry {index}");
        findings.push(
            Finding::new(FaultCause::ReplicasDiffer, &message).of_database(name).advise("Run `quire verify`"),
        );
    }
}

fn check_archive(members: &[Member], findings: &mut Vec<Finding>) {
    // All members repeat the leader's error.
    let mut errors = BTreeMap::new();
    for (member, report) in reports(members) {
        let Some(archive) = &report.archive else { continue };
        if let Some(why) = &archive.error {
            errors.insert(archive.failed_on.map_or(member.label().into(), |id| label_of(members, id)), why);
        } else if member.leader && archive.complete_until.is_none() {
            findings.push(Finding::new(FaultCause::ArchiveUnverified, "the archive is not verified yet"));
        }
    }
    let sole_voter = witness::sole_voter(members).map(|(member, _)| member.label());
    for (node, why) in errors {
        let risk = if sole_voter == Some(&node) { ", so commits have one copy and no archive" } else { "" };
        let message = format!("the archive fails on node {node}{risk}: {why}");
        let advice = "Until that ends, new commits may be on the nodes' disks only";
        findings.push(Finding::new(FaultCause::ArchiveFailing, &message).advise(advice));
    }
}

fn kept_key(report: &MemberReport) -> Option<Finding> {
    let archive = report.archive.as_ref()?;
    let kept = describe_kept_key(archive.same_key_as.as_ref()?, archive.key_fingerprint.as_ref()?);
    Some(Finding::new(FaultCause::ArchiveKeyKept, &format!("warning: {kept}")).advise(ROTATE_KEY))
}

fn check_profiles(members: &[Member], findings: &mut Vec<Finding>) {
    let profiles = || members.iter().filter_map(|member| Some((member, member.profile.as_ref()?)));
    for (member, profile) in profiles() {
        let lacks: BTreeSet<_> = profiles().flat_map(|(_, other)| profile.lacks(other)).collect();
        for (what, flags) in lacks {
            let what = format!("serves HTTP without {what}, unlike other members");
            let finding = Finding::on(member, FaultCause::LessProtected, &what);
            findings.push(finding.advise(&format!("Restart it with {flags}")));
        }
        let missing: BTreeSet<_> =
            profiles().flat_map(|(_, other)| &other.extensions - &profile.extensions).collect();
        if !missing.is_empty() {
            let what = format!(
                "lacks SQLite extensions that other members load ({})",
                Vec::from_iter(missing).join(", ")
            );
            let advice = "Queries that need them fail there, and such writes fail on all nodes while it leads: \
                          restart it with --load-extension";
            findings.push(Finding::on(member, FaultCause::ExtensionMissing, &what).advise(advice));
        }
    }
    let versions: BTreeSet<_> = profiles().map(|(_, profile)| profile.version.as_str()).collect();
    if versions.len() > 1 {
        let message = format!("the nodes run different versions ({})", Vec::from_iter(versions).join(", "));
        let advice = "Upgrade one node at a time, the leader last";
        findings.push(Finding::new(FaultCause::MixedVersions, &message).advise(advice));
    }
}

fn open_api(view: &RaftView, members: &[Member]) -> Option<Finding> {
    let open = labels(members.iter().filter(|it| it.profile.as_ref().is_some_and(Profile::is_open)));
    let message = format!("warning: the HTTP API of node {open} is open: {OPEN_API_RISK}");
    (!open.is_empty() && !view.records.is_empty())
        .then(|| Finding::new(FaultCause::OpenApi, &message).advise(CLOSE_API))
}

fn hints(view: &RaftView, members: &[Member], findings: &mut Vec<Finding>) {
    let hint = |message: &str| Finding::new(FaultCause::Hint, message);
    if let Some(VoterChange { from, to }) = &view.change {
        let [from, to] = [from, to].map(|ids| Vec::from_iter(ids.iter().map(|id| label_of(members, id))));
        let message = format!("the voters are changing from {} to {}", from.join(", "), to.join(", "));
        let advice = "Until that ends, writes need a majority of both: start those that are down";
        findings.push(Finding::new(FaultCause::VotersChanging, &message).advise(advice));
    } else if members.iter().filter(|member| member.voter).count() == 2
        && view.intended_voters <= 2
        && !witness::is_on(members)
    {
        let message = "both voters are needed to write, unless one is stopped cleanly";
        findings.push(
            hint(message).advise(
                "With a third, any one may fail. A bucket can stand in for it; see `quire manual pair`",
            ),
        );
    }
    // Only the leader knows about the writers on all nodes.
    let Some((_, leader)) = reports(members).find(|(member, _)| member.leader) else { return };
    for db in &leader.databases {
        let (name, waiting) = (&db.name, db.waiting);
        if let Some(writer) = db.writer {
            let writer = writer.describe(&label_of(members, writer.node));
            findings.push(hint(&format!("{name} is written by {writer}; {waiting} wait")));
        } else if waiting > 0 && leader.pipeline == Some(false) {
            let message =
                format!("writers of {name} queue behind each other ({waiting} now), and pipelining is off");
            findings.push(hint(&message).advise("`quire config set pipeline on` lets their commits overlap"));
        }
    }
}
