//! The timer, and the inputs of [`WitnessStep`] that the model leaves out.

use super::WitnessStep::*;
use super::*;

const TICK: Duration = Duration::from_millis(100);
const FOLLOWER: PeerObservation = PeerObservation {
    is_leader: false,
    silence: Some(Duration::ZERO),
    behind_at: None,
    has_all_apps: false,
    is_impaired: false,
    timeout: Duration::from_secs(1),
};
const LEADER: PeerObservation = PeerObservation { is_leader: true, ..FOLLOWER };

const AT: LogPosition = LogPosition { term: 3, leader: 1, index: 7 };
const SURVIVOR: PairView =
    PairView { id: 1, membership: Some(AT), is_leader: true, has_lost_peer: true, is_fit: true };
const OPEN: WitnessReading = WitnessReading { is_open: true, winner: None, has_own_archive: true };
const WON: WitnessReading = WitnessReading { winner: Some(1), ..OPEN };

/// The first tick at which the peer is lost. The ticks are numbered from 0.
fn lost_at(observe: impl Fn(u32) -> PeerObservation) -> Option<u32> {
    let mut timer = PeerTimer::default();
    (0..1000).find(|tick| timer.tick(TICK, observe(*tick)))
}

#[test]
fn the_voter_that_should_win_waits_less() {
    for (voter, ticks) in [
        (LEADER, 10),
        (FOLLOWER, 15),
        (PeerObservation { has_all_apps: true, ..LEADER }, 20),
        (PeerObservation { is_impaired: true, ..LEADER }, 60),
        (PeerObservation { is_impaired: true, ..FOLLOWER }, 65),
        (PeerObservation { timeout: Duration::from_secs(4), ..LEADER }, 40),
        (PeerObservation { timeout: Duration::from_secs(4), ..FOLLOWER }, 60),
    ] {
        assert_eq!(
            lost_at(|tick| PeerObservation { silence: Some(TICK * tick), ..voter }),
            Some(ticks),
            "{voter:?}"
        );
    }
}

#[test]
fn any_contact_ends_the_silence() {
    let mut timer = PeerTimer::default();
    for tick in 0..100 {
        let silence = Some(TICK * (tick % 12));
        assert_eq!(timer.tick(TICK, PeerObservation { silence, ..LEADER }), tick % 12 >= 10);
    }
}

#[test]
fn a_pause_of_this_process_is_no_silence() {
    let silence = |tick| Some(Duration::from_secs(if tick > 100 { 3600 } else { 0 }));
    assert_eq!(lost_at(|tick| PeerObservation { silence: silence(tick), ..LEADER }), Some(110));
}

#[test]
fn only_a_won_election_restarts_the_count() {
    let unheard = |is_leader| PeerObservation { is_leader, silence: None, ..FOLLOWER };
    assert_eq!(lost_at(|tick| unheard(tick >= 12)), Some(22));
    assert_eq!(lost_at(|tick| unheard(tick < 8)), Some(15));
}

#[test]
fn a_peer_that_responds_is_lost_only_if_it_stores_nothing() {
    let behind = |at: Option<u32>| PeerObservation { behind_at: at.map(u64::from), ..LEADER };
    assert_eq!(lost_at(|_| behind(Some(7))), Some(50));
    assert_eq!(lost_at(|_| PeerObservation { is_impaired: true, ..behind(Some(7)) }), Some(100));
    assert_eq!(lost_at(|_| PeerObservation { timeout: Duration::from_secs(8), ..behind(Some(7)) }), Some(80));
    assert_eq!(lost_at(|tick| behind(Some(tick / 50))), None, "it is only slow");
    assert_eq!(lost_at(|tick| behind((tick >= 200).then_some(7))), Some(250), "idle time doesn't count");
}

#[test]
fn a_takeover_outlasts_a_lost_response_and_a_refused_append() {
    let end = LogEnd { last: LogPosition { index: 9, ..AT }, membership: AT };
    let mut next = WitnessStep::first(SURVIVOR);
    for (step, result) in [
        (Read(AT), StepResult::Read(OPEN)),
        (Contend(AT), StepResult::Failed),
        (Read(AT), StepResult::Read(WON)),
        (Fence(AT), StepResult::Fenced(4)),
        (ReadEnd(AT, 4), StepResult::End(end)),
        (Append { term: 4, end }, StepResult::Failed),
        (Fence(AT), StepResult::Fenced(6)),
        (ReadEnd(AT, 6), StepResult::End(end)),
        (Append { term: 6, end }, StepResult::Done),
        (Elect(AT), StepResult::Done),
        (DeleteOpen(AT), StepResult::Done),
    ] {
        assert_eq!(next, Some(step));
        next = step.next(result, SURVIVOR);
    }
    assert_eq!(next, None);
}

#[test]
fn a_node_that_could_not_finish_neither_contends_nor_fences() {
    for reading in [OPEN, WON] {
        let foreign = WitnessReading { has_own_archive: false, ..reading };
        assert_eq!(Read(AT).next(StepResult::Read(foreign), SURVIVOR), None);
        for view in [PairView { is_fit: false, ..SURVIVOR }, PairView { membership: None, ..SURVIVOR }] {
            assert_eq!(Read(AT).next(StepResult::Read(reading), view), None);
        }
    }
    for step in [Read(AT), Propose(AT), Fence(AT), ReadEnd(AT, 4)] {
        assert_eq!(step.next(StepResult::Failed, SURVIVOR), None);
    }
}

#[test]
fn an_open_is_retried_while_its_membership_is_the_last() {
    assert_eq!(Open(AT).next(StepResult::Failed, SURVIVOR), Some(Open(AT)));
    let later = PairView { membership: Some(LogPosition { index: 8, ..AT }), ..SURVIVOR };
    assert_eq!(Open(AT).next(StepResult::Failed, later), None);
}

#[test]
fn a_delete_is_retried_until_the_pair_forms_again() {
    let alone = PairView { membership: None, ..SURVIVOR };
    assert_eq!(DeleteOpen(AT).next(StepResult::Failed, alone), Some(DeleteOpen(AT)));
    let later = PairView { membership: Some(LogPosition { index: 12, ..AT }), ..SURVIVOR };
    assert_eq!(DeleteOpen(AT).next(StepResult::Failed, later), None);
}
