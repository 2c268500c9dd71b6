//! The verdict's part about two voters with a witness. A cluster without that setting gets nothing from here.

use super::responses::{Member, label_of};
use super::{FaultCause, Finding, RaftView, labels, reports};
use quire_node_archive::store::witness::REMEDY;
use quire_node_core::witness::WitnessStatus;
use quire_node_engine::cluster::report::MemberReport;

/// Whether any member has the setting.
pub(super) fn is_on(members: &[Member]) -> bool {
    reports(members).any(|(_, report)| report.witness.is_some())
}

/// The member that has taken over, or has been lent its peer's vote.
pub(super) fn sole_voter(members: &[Member]) -> Option<(&Member, &MemberReport)> {
    reports(members).find(|(_, report)| report.witness == Some(WitnessStatus::Alone))
}

fn should_vote(view: &RaftView, member: &Member) -> bool {
    member.id.parse().is_ok_and(|id| view.intended_ids.contains(&id))
}

/// The members that should vote, and don't respond.
fn lost_voters<'a>(view: &RaftView, members: &'a [Member]) -> Vec<&'a Member> {
    members.iter().filter(|member| !member.reachable && should_vote(view, member)).collect()
}

/// Why the asked node doesn't continue without its lost peer.
pub(super) fn no_takeover(view: &RaftView, members: &[Member]) -> Option<Finding> {
    let [peer] = lost_voters(view, members)[..] else { return None };
    let start = format!("Start {} if it is down; if it runs, repair the network (UDP)", peer.label());
    let (message, advice) = match view.witness.as_ref()? {
        _ if view.is_confirmed || peer.is_incompatible || view.intended_voters != 2 => return None,
        WitnessStatus::Waiting { node } => (
            format!("node {} may have later commits, so this node waits for it", label_of(members, node)),
            format!(
                "{start}. If its disk is lost, restore from the archive, or recover this node if uploads were failing; see \
                 `quire manual pair the-survivors-disk-is-lost`"
            ),
        ),
        WitnessStatus::NotReady { why } | WitnessStatus::Refused { why } => {
            (format!("no takeover yet: {why}"), start)
        }
        _ => return None,
    };
    Some(Finding::new(FaultCause::NoLeader, &message).advise(&advice))
}

/// What a missing vote means for a pair.
pub(super) fn missing_vote(view: &RaftView, members: &[Member]) -> Option<Finding> {
    if !view.is_confirmed || !is_on(members) {
        return None;
    }
    let lost = lost_voters(view, members);
    if let Some((member, report)) = sole_voter(members) {
        let archive = match report.archive.as_ref().filter(|archive| archive.error.is_none()) {
            Some(archive) if archive.complete_until.is_some() => "the archive",
            Some(_) => "an unverified archive",
            None => "no archive",
        };
        let message = format!("node {} runs alone: commits have one copy and {archive}", member.label());
        let advice = match lost.is_empty() {
            true => advice_for_learner(view, members),
            false => {
                format!("Start {}, repair the network (UDP), or replace it with `quire invite`", labels(lost))
            }
        };
        return Some(Finding::new(FaultCause::OneCopy, &message).advise(&advice));
    }
    // A replacement under another name and address has joined as a third member.
    let [old] = lost[..] else { return None };
    let message = format!("there is no failover while node {} counts as a third voter", old.label());
    let advice = format!("If it was replaced, run `quire remove {}`; otherwise start it", old.label());
    (view.intended_voters == 3 && !old.voter)
        .then(|| Finding::new(FaultCause::MissingVoters, &message).advise(&advice))
}

/// What gives the second node its vote, if it isn't down.
fn advice_for_learner(view: &RaftView, members: &[Member]) -> String {
    match reports(members).find(|(member, _)| !member.voter && should_vote(view, member)) {
        Some((member, report)) if report.disk_full.is_some() => {
            format!("Free disk space on {}, which then gets its vote back", member.label())
        }
        Some((member, report)) if report.disk_stalled.is_some() => {
            format!("Repair the stalled disk of {}, or replace that machine", member.label())
        }
        _ => "Let the second node join or catch up".into(),
    }
}

/// Returns whether both voters have proved that they could continue alone. If a pair hasn't, a finding says why.
pub(super) fn check_ready(view: &RaftView, members: &[Member], findings: &mut Vec<Finding>) -> bool {
    if !view.is_confirmed || view.intended_voters > 2 || !is_on(members) {
        return false;
    }
    let voters = || reports(members).filter(|(member, _)| member.voter);
    let before = findings.len();
    for (member, report) in voters() {
        if let Some(WitnessStatus::Refused { why }) = &report.witness {
            findings.push(Finding::on(member, FaultCause::WitnessRefused, why).advise(REMEDY));
        }
    }
    if findings.len() > before || members.iter().filter(|member| member.voter).count() != 2 {
        return false;
    }
    let mut proved = Vec::new();
    for (member, report) in voters() {
        match &report.witness {
            Some(WitnessStatus::Ready { membership }) => proved.push(membership),
            Some(WitnessStatus::NotReady { why }) => {
                let what = format!("the witness isn't ready: {why}");
                findings.push(Finding::on(member, FaultCause::WitnessNotReady, &what));
            }
            _ => {}
        }
    }
    let is_ready = matches!(proved[..], [one, other] if one == other);
    if !is_ready && findings.len() == before {
        let message = "the witness isn't ready: the voters haven't both checked it since their last change";
        findings.push(Finding::new(FaultCause::WitnessNotReady, message));
    }
    // A failed upload may be more recent than the voters' checks of the same store.
    is_ready && findings.iter().all(|finding| finding.cause != FaultCause::ArchiveFailing)
}
