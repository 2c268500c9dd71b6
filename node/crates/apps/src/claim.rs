//! The leader's claim table, which decides where a single-instance app (`quire run --single`) runs.
//!
//! A node that runs such an app has a *claim*: a number under which the app writes. The leader grants leases to the
//! app's connections only while their number is in this table. So an app that was suspended, partitioned or not
//! stopped in time can't write once another node has the claim, regardless of clocks. Time only decides when a
//! silent node loses its claim.
//!
//! ```text
//! free ─request─► reserved: the last holder's leases end, a barrier is appended ─grant─► held at the barrier's index
//!  ▲                                                                                     │ renewed every second
//!  └───────────── released by its holder, or not renewed for `EXPIRY` ◄──────────────────┘
//! ```
//!
//! The table is in memory, and belongs to one term. Holders renew their claims with the next leader at once. A holder
//! whose machine was stalled may renew late; if an earlier holder renews first, the higher number takes the claim back.
//!
//! A new leader grants a claim that it doesn't know only once its holder, if any, has stopped: `EXPIRY` after the last
//! contact that a majority has had with an earlier leader. Each grant and each renewal needed a quorum, so none is later.
//! Until a majority has reported that time, the leader counts from the start of its term.

use crate::data::{RequestedPaths, Vacancy};
use crate::release::ReleaseDifference;
use quire_node_core::lease::Who;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A claim that wasn't renewed for this long is free.
pub const EXPIRY: Duration = Duration::from_secs(5);
/// A standby counts for this long after its last request. It sends two a second.
const STANDBY_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Debug)]
struct Claim {
    who: Who,
    /// The claim's number; `None` if the claim is only reserved, or was released.
    number: Option<u64>,
    /// When the holder last renewed the claim; `None` once it is released.
    renewed: Option<Instant>,
    /// The app's address.
    address: String,
    /// The node of the previous holder, if it may still have leases.
    before: Option<u64>,
    /// When another node last requested the claim.
    wanted: Option<Instant>,
}

/// The table's response to a request for a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimResponse {
    /// The claim is reserved for the requester. The leases of the previous holder must end first.
    Reserved {
        /// The node of the previous holder, if it may still have leases.
        before: Option<u64>,
    },
    /// The requester already holds the claim, under this number.
    Held(u64),
    /// Another session holds or has reserved the claim.
    Taken {
        /// That session's node.
        node: u64,
        /// The app's address on that node.
        address: String,
    },
    /// The term has just begun, and a holder from the last term may still renew the claim.
    Early,
}

/// The result of renewing a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The requester still holds the claim.
    Held {
        /// A node that had renewed the claim under an older number, and whose leases must now end.
        evicted: Option<u64>,
    },
    /// The requester has lost the claim, and must stop the app.
    Lost,
}

/// How well a node could take an app over. The lowest rank is the best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StandbyRank {
    /// Whether it has a known fault.
    pub is_impaired: bool,
    /// How it differs from the last start that has passed.
    pub difference: Option<ReleaseDifference>,
}

impl StandbyRank {
    /// Whether a node of this rank leaves a free claim to one of the other.
    pub fn yields_to(self, other: StandbyRank) -> bool {
        !other.is_impaired && other < self
    }
}

/// The leader's claims, by app name.
#[derive(Debug, Default)]
pub struct ClaimTable {
    /// The current term, and the deadline for holders from the previous term to renew their claims.
    term: Option<(u64, Instant)>,
    claims: BTreeMap<String, Claim>,
    /// When all claims of earlier terms have expired, according to a majority.
    all_expired: Option<Instant>,
    /// By app and node: the last request for the claim.
    requests: BTreeMap<(String, u64), (Instant, StandbyRank)>,
    /// The same for the requests that name their paths, including those that may not take the claim.
    paths: BTreeMap<(String, u64), (Instant, RequestedPaths)>,
    /// By app: when a requester first found the claim free.
    vacant_since: BTreeMap<String, Instant>,
}

impl ClaimTable {
    /// Begins a term that this node leads. Until `grace_end`, claims are kept for their holders from the previous term.
    /// Of several calls for one term, the earliest `grace_end` counts.
    pub fn begin(&mut self, term: u64, grace_end: Instant) {
        match &mut self.term {
            Some((last, end)) if *last == term => *end = grace_end.min(*end),
            Some((last, _)) if *last > term => {}
            _ => *self = ClaimTable { term: Some((term, grace_end)), ..ClaimTable::default() },
        }
    }

    /// Whether holders from the previous term may still renew their claims.
    fn in_grace_period(&self, now: Instant) -> bool {
        self.term.is_none_or(|(_, grace_end)| now < grace_end)
    }

    /// Whether an app that isn't in this table may still run under a claim from an earlier term.
    pub fn may_have_unknown_holders(&self, now: Instant) -> bool {
        self.in_grace_period(now) && self.all_expired.is_none_or(|expired| now < expired)
    }

    /// Records that a majority of the voters had heard from no earlier leader for `silence`.
    pub fn record_silence(&mut self, term: u64, silence: Duration, now: Instant) {
        if self.term.is_some_and(|(current, _)| current == term) {
            self.all_expired = Some(now + EXPIRY.saturating_sub(silence));
        }
    }

    /// The node that holds an app's claim, and the app's address there.
    pub fn holder(&self, app: &str, now: Instant) -> Option<(u64, String)> {
        let claim = self.claims.get(app).filter(|claim| claim.number.is_some())?;
        (now.saturating_duration_since(claim.renewed?) < EXPIRY)
            .then(|| (claim.who.node, claim.address.clone()))
    }

    /// The nodes that hold a claim.
    pub fn holders(&self, now: Instant) -> BTreeSet<u64> {
        self.claims.keys().filter_map(|app| Some(self.holder(app, now)?.0)).collect()
    }

    /// Whether a node other than the last holder requests an app's claim.
    pub fn has_standby(&self, app: &str, now: Instant) -> bool {
        let wanted = self.claims.get(app).and_then(|claim| claim.wanted);
        wanted.is_some_and(|at| now.saturating_duration_since(at) < STANDBY_TIMEOUT)
    }

    /// Whether a node without a known fault, other than `asker`, requests an app's claim.
    pub fn has_ready_standby(&self, app: &str, asker: u64, now: Instant) -> bool {
        self.other_ranks(app, asker, now).any(|rank| !rank.is_impaired)
    }

    /// The ranks of the nodes other than `asker` that request an app's claim.
    fn other_ranks(&self, app: &str, asker: u64, now: Instant) -> impl Iterator<Item = StandbyRank> {
        let requests = self.requests.range((app.to_owned(), 0)..=(app.to_owned(), u64::MAX));
        requests.filter_map(move |((_, node), (at, rank))| {
            (*node != asker && now.saturating_duration_since(*at) < STANDBY_TIMEOUT).then_some(*rank)
        })
    }

    /// Records a request, and returns whether it must leave a free claim to a node with a better rank. The last holder may
    /// still restart its app.
    pub fn must_yield(&mut self, app: &str, node: u64, rank: StandbyRank, now: Instant) -> bool {
        self.requests.retain(|_, (at, _)| now.saturating_duration_since(*at) < STANDBY_TIMEOUT);
        self.requests.insert((app.to_owned(), node), (now, rank));
        self.other_ranks(app, node, now).any(|other| rank.yields_to(other))
            && self.holder(app, now).is_none()
            && self.claims.get(app).is_none_or(|claim| claim.who.node != node)
    }

    /// Records a request, and returns the current ones for this app, by node.
    pub fn observe_paths(
        &mut self,
        app: &str,
        node: u64,
        paths: RequestedPaths,
        now: Instant,
    ) -> BTreeMap<u64, RequestedPaths> {
        self.paths.retain(|_, (at, _)| now.saturating_duration_since(*at) < STANDBY_TIMEOUT);
        self.paths.insert((app.to_owned(), node), (now, paths));
        let requests = self.paths.range((app.to_owned(), 0)..=(app.to_owned(), u64::MAX));
        requests.map(|((_, node), (_, paths))| (*node, paths.clone())).collect()
    }

    /// Records a request, and returns for how long the claim is known to have been free.
    pub fn observe_vacancy(&mut self, app: &str, now: Instant) -> Vacancy {
        let (since, has_expired) = match self.claims.get(app).and_then(|claim| claim.renewed) {
            Some(renewed) => (renewed + EXPIRY, now >= renewed + EXPIRY),
            None => (*self.vacant_since.entry(app.to_owned()).or_insert(now), false),
        };
        Vacancy { duration: now.saturating_duration_since(since), has_expired }
    }

    /// Handles a node's request to run an app, and reserves the claim if it is free.
    pub fn request(&mut self, app: &str, who: Who, address: &str, now: Instant) -> ClaimResponse {
        let may_run = self.may_have_unknown_holders(now);
        let before = match self.claims.get_mut(app) {
            Some(claim) if claim.who == who && claim.renewed.is_some() => {
                claim.renewed = Some(now);
                return claim
                    .number
                    .map_or(ClaimResponse::Reserved { before: claim.before }, ClaimResponse::Held);
            }
            Some(claim)
                if claim.renewed.is_some_and(|renewed| now.saturating_duration_since(renewed) < EXPIRY) =>
            {
                if claim.who.node != who.node {
                    claim.wanted = Some(now);
                }
                return ClaimResponse::Taken { node: claim.who.node, address: claim.address.clone() };
            }
            // A node whose reservation was never granted has had no leases.
            Some(claim) if claim.number.is_none() && claim.renewed.is_some() => claim.before,
            Some(claim) => Some(claim.who.node),
            None if may_run => return ClaimResponse::Early,
            None => None,
        };
        let claim = Claim {
            who,
            number: None,
            renewed: Some(now),
            address: address.to_owned(),
            before,
            wanted: None,
        };
        self.claims.insert(app.to_owned(), claim);
        self.requests.remove(&(app.to_owned(), who.node));
        self.paths.remove(&(app.to_owned(), who.node));
        ClaimResponse::Reserved { before }
    }

    /// Grants a reserved claim. `number` is the index of an entry that follows everything that the last holder wrote.
    /// Returns false if the claim is no longer reserved.
    pub fn grant(&mut self, app: &str, who: Who, number: u64, now: Instant) -> bool {
        let claim = self.claims.get_mut(app);
        let Some(claim) =
            claim.filter(|claim| claim.who == who && claim.number.is_none() && claim.renewed.is_some())
        else {
            return false;
        };
        (claim.number, claim.renewed, claim.before) = (Some(number), Some(now), None);
        true
    }

    /// Renews a holder's claim.
    pub fn renew(&mut self, app: &str, who: Who, number: u64, address: &str, now: Instant) -> Renewal {
        let in_grace_period = self.in_grace_period(now);
        let evicted = match self.claims.get_mut(app) {
            Some(claim) if claim.who == who && claim.number == Some(number) => {
                claim.renewed = Some(now);
                return Renewal::Held { evicted: None };
            }
            Some(claim) if in_grace_period && claim.number.is_some_and(|other| other < number) => {
                Some(claim.who.node)
            }
            None if in_grace_period => None,
            _ => return Renewal::Lost,
        };
        let (number, renewed) = (Some(number), Some(now));
        let claim = Claim { who, number, renewed, address: address.to_owned(), before: None, wanted: None };
        self.claims.insert(app.to_owned(), claim);
        Renewal::Held { evicted }
    }

    /// Releases a node's claim or reservation.
    pub fn release(&mut self, app: &str, who: Who) {
        if let Some(claim) = self.claims.get_mut(app).filter(|claim| claim.who == who) {
            // A node whose reservation was never granted has had no leases.
            if let Some(before) = claim.before {
                claim.who.node = before;
            }
            (claim.number, claim.renewed, claim.before) = (None, None, None);
            self.vacant_since.remove(app);
        }
    }

    /// Releases a claim by its number, whichever session of this node holds it.
    pub fn release_number(&mut self, app: &str, node: u64, number: u64) {
        let claim =
            self.claims.get(app).filter(|claim| claim.who.node == node && claim.number == Some(number));
        if let Some(who) = claim.map(|claim| claim.who) {
            self.release(app, who);
        }
    }

    /// Whether an app may write under this number, in this term.
    pub fn allows(&self, term: u64, number: u64) -> bool {
        self.term.is_some_and(|(current_term, _)| current_term == term)
            && self.claims.values().any(|claim| claim.number == Some(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lone node doesn't wait for `EXPIRY`, even if another task has used the table first.
    #[test]
    fn the_shortest_grace_period_counts() {
        let (mut table, now) = (ClaimTable::default(), Instant::now());
        [now + EXPIRY, now, now + EXPIRY].into_iter().for_each(|end| table.begin(1, end));
        assert!(!table.in_grace_period(now));
    }
    use proptest::prelude::*;

    const APP: &str = "app";

    fn who(node: u64) -> Who {
        Who { node, session: 100 + node }
    }

    /// A table whose grace period for earlier holders is over.
    fn table(now: Instant) -> ClaimTable {
        let mut table = ClaimTable::default();
        table.begin(1, now);
        table
    }

    fn taken(node: u64) -> ClaimResponse {
        ClaimResponse::Taken { node, address: node.to_string() }
    }

    fn request(table: &mut ClaimTable, node: u64, now: Instant) -> ClaimResponse {
        table.request(APP, who(node), &node.to_string(), now)
    }

    #[test]
    fn an_expired_claim_allows_no_more_writes() {
        let now = Instant::now();
        let mut table = table(now);
        assert_eq!(request(&mut table, 1, now), ClaimResponse::Reserved { before: None });
        assert_eq!(request(&mut table, 2, now), taken(1));
        assert!(table.grant(APP, who(1), 7, now) && !table.grant(APP, who(1), 8, now));
        assert!(table.allows(1, 7) && !table.allows(1, 8) && !table.allows(2, 7));
        let later = now + EXPIRY / 2;
        assert_eq!(table.renew(APP, who(1), 7, "1", later), Renewal::Held { evicted: None });
        assert_eq!(request(&mut table, 2, now + EXPIRY), taken(1));
        let late = later + EXPIRY;
        assert_eq!(request(&mut table, 2, late), ClaimResponse::Reserved { before: Some(1) });
        assert!(!table.allows(1, 7), "before its leases end");
        assert_eq!(table.renew(APP, who(1), 7, "1", late), Renewal::Lost);
        // The first response was lost.
        assert_eq!(request(&mut table, 2, late), ClaimResponse::Reserved { before: Some(1) });
        assert!(table.grant(APP, who(2), 9, late));
        assert_eq!(request(&mut table, 2, late), ClaimResponse::Held(9));
    }

    /// The ranks are listed from best to worst. A standby on which the app has failed to start comes last.
    #[test]
    fn a_node_yields_while_a_better_one_requests_the_claim() {
        let ready = |difference| StandbyRank { is_impaired: false, difference };
        let impaired = StandbyRank { is_impaired: true, difference: None };
        let ranks = [
            ready(None),
            ready(Some(ReleaseDifference::Variables)),
            ready(Some(ReleaseDifference::Release)),
            ready(Some(ReleaseDifference::Untried)),
            impaired,
        ];
        for (better, worse) in ranks.into_iter().zip(ranks.into_iter().skip(1)) {
            let now = Instant::now();
            let mut table = table(now);
            request(&mut table, 1, now);
            table.grant(APP, who(1), 7, now);
            assert!(!table.must_yield(APP, 3, better, now));
            assert!(!table.must_yield(APP, 2, worse, now), "it has to count as a standby");
            table.release(APP, who(1));
            assert!(table.must_yield(APP, 2, worse, now) && !table.must_yield(APP, 1, worse, now));
            assert!(!table.must_yield(APP, 3, better, now));
            assert!(!table.must_yield(APP, 2, worse, now + STANDBY_TIMEOUT));
        }
    }

    #[test]
    fn a_vacancy_begins_anew_with_each_release() {
        let mut now = Instant::now();
        let mut table = table(now);
        let vacancy = |duration, has_expired| Vacancy { duration, has_expired };
        for number in [7, 8] {
            assert_eq!(table.observe_vacancy(APP, now), vacancy(Duration::ZERO, false));
            now += EXPIRY;
            assert_eq!(table.observe_vacancy(APP, now), vacancy(EXPIRY, false));
            request(&mut table, 1, now);
            table.grant(APP, who(1), number, now);
            assert_eq!(table.observe_vacancy(APP, now), vacancy(Duration::ZERO, false));
            assert_eq!(table.observe_vacancy(APP, now + EXPIRY), vacancy(Duration::ZERO, true));
            assert_eq!(table.observe_vacancy(APP, now + 2 * EXPIRY), vacancy(EXPIRY, true));
            table.release(APP, who(1));
        }
    }

    #[test]
    fn a_released_claim_is_free_at_once() {
        let now = Instant::now();
        let mut table = table(now);
        request(&mut table, 1, now);
        table.grant(APP, who(1), 7, now);
        table.release(APP, who(2));
        assert!(table.allows(1, 7));
        table.release(APP, who(1));
        assert!(!table.allows(1, 7));
        assert_eq!(request(&mut table, 2, now), ClaimResponse::Reserved { before: Some(1) });
        // The reservation was never granted, so the leases to end are still those of node 1.
        table.release(APP, who(2));
        assert_eq!(request(&mut table, 3, now), ClaimResponse::Reserved { before: Some(1) });
    }

    #[test]
    fn a_new_leader_waits_for_the_holder() {
        let now = Instant::now();
        let mut table = table(now);
        table.begin(2, now + EXPIRY);
        assert_eq!(request(&mut table, 2, now), ClaimResponse::Early);
        assert_eq!(table.renew(APP, who(1), 7, "1", now), Renewal::Held { evicted: None });
        assert_eq!(request(&mut table, 2, now), taken(1));
        // Node 1 had been stalled, and node 2 holds a newer number.
        assert_eq!(table.renew(APP, who(2), 9, "2", now), Renewal::Held { evicted: Some(1) });
        assert_eq!(table.renew(APP, who(1), 7, "1", now), Renewal::Lost);
        assert!(table.allows(2, 9) && !table.allows(2, 7));

        table.begin(3, now + EXPIRY);
        assert_eq!(request(&mut table, 2, now + EXPIRY), ClaimResponse::Reserved { before: None });
        assert_eq!(table.renew(APP, who(1), 9, "1", now + EXPIRY), Renewal::Lost);
    }

    #[test]
    fn a_new_leader_counts_from_the_last_contact_with_its_predecessor() {
        let now = Instant::now();
        let first_grant_ms = |term, silence_ms| {
            let mut table = table(now + EXPIRY);
            table.record_silence(term, Duration::from_millis(silence_ms), now);
            // Other apps' holders may still renew.
            assert_eq!(table.renew("other", who(3), 7, "", now), Renewal::Held { evicted: None });
            (0..).find(|ms| request(&mut table, 2, now + Duration::from_millis(*ms)) != ClaimResponse::Early)
        };
        assert_eq!(first_grant_ms(1, 1500), Some(3500));
        assert_eq!(first_grant_ms(1, 9000), Some(0));
        assert_eq!(first_grant_ms(0, 9000), Some(5000), "of an earlier term");
    }

    #[test]
    fn a_restarted_node_releases_only_its_own_claim() {
        let now = Instant::now();
        let mut table = table(now);
        request(&mut table, 1, now);
        table.grant(APP, who(1), 7, now);
        table.release_number(APP, 2, 7);
        table.release_number(APP, 1, 6);
        assert_eq!(table.holder(APP, now), Some((1, "1".into())));
        table.release_number(APP, 1, 7);
        assert_eq!(table.holder(APP, now), None);
    }

    proptest! {
        /// In any order of events, a number is permanently void once a later one is granted.
        #[test]
        fn only_one_claim_may_write_at_a_time(steps in proptest::collection::vec((0u8..4, 1u64..4, 0u64..4), 1..80)) {
            let mut now = Instant::now();
            let mut table = table(now);
            let (mut numbers, mut last) = ([0; 4], 0);
            for (step, node, seconds) in steps {
                now += Duration::from_secs(seconds);
                match step {
                    0 => if let ClaimResponse::Reserved { .. } = request(&mut table, node, now) {
                        last += 1;
                        prop_assert!(table.grant(APP, who(node), last, now));
                        numbers[node as usize] = last;
                    },
                    1 => table.release(APP, who(node)),
                    _ => {
                        let number = numbers[node as usize];
                        let renewal = table.renew(APP, who(node), number, "", now);
                        prop_assert_eq!(renewal != Renewal::Lost, table.allows(1, number));
                    }
                }
                prop_assert!((0..last).all(|number| !table.allows(1, number)));
            }
        }
    }
}
