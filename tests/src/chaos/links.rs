//! A model of the links between nodes, without sockets or a clock. For each packet it returns the delay of each
//! delivery: none, one or two.

use quire_raft::rng::Rng;
use std::collections::BTreeMap;
use std::time::Duration;

/// One direction between two nodes. Rates are in thousandths of the packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Nothing arrives.
    pub cut: bool,
    /// A firewall responds to each packet with ICMP "port unreachable", instead of forwarding it.
    pub rejects: bool,
    /// Larger packets are lost, as on a path with too small an MTU.
    pub max_bytes: Option<usize>,
    /// The bandwidth. Packets queue for it, and are lost when the queue is full.
    pub bits_per_second: Option<u64>,
    /// Lost packets.
    pub loss: u64,
    /// Packets that arrive twice.
    pub duplication: u64,
    /// Packets that others overtake.
    pub reordering: u64,
    /// The base latency.
    pub delay: Duration,
    /// The maximum random addition to the latency.
    pub jitter: Duration,
}

/// The extra delay of a reordered packet.
const REORDER_DELAY: Duration = Duration::from_millis(15);

/// The links between all nodes. A link without a rule is perfect.
#[derive(Debug)]
pub struct Links {
    rules: BTreeMap<(u8, u8), Link>,
    /// The rules that apply when there is no fault.
    baseline: BTreeMap<(u8, u8), Link>,
    rng: Rng,
}

impl Links {
    /// A perfect network. `seed` drives its random choices.
    pub fn new(seed: u64) -> Links {
        Links { rules: BTreeMap::new(), baseline: BTreeMap::new(), rng: Rng::new(seed) }
    }

    /// Sets the link in one direction.
    pub fn set(&mut self, from: u8, to: u8, link: Link) {
        self.rules.insert((from, to), link);
    }

    /// The link in one direction.
    pub fn get(&self, from: u8, to: u8) -> Link {
        self.rules.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Drops the large packets from the other `nodes` to one: it gets heartbeats and small responses, but no large entry.
    pub fn drop_large_packets(&mut self, nodes: &[u8], to: u8) {
        for &from in nodes.iter().filter(|from| **from != to) {
            self.narrow(from, to);
        }
    }

    /// Drops the large packets in one direction.
    pub fn narrow(&mut self, from: u8, to: u8) {
        self.set(from, to, Link { max_bytes: Some(1100), ..self.get(from, to) });
    }

    /// Sets the baseline one-way latency between these nodes, and clears all faults.
    pub fn set_latency(&mut self, nodes: &[u8], delay: Duration) {
        let pairs = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        self.baseline = pairs.map(|pair| (pair, Link { delay, ..Link::default() })).collect();
        self.heal();
    }

    /// Clears all faults. The baseline latency stays.
    pub fn heal(&mut self) {
        self.rules.clone_from(&self.baseline);
    }

    /// The delay of each delivery of a packet; empty if it is lost.
    pub fn arrival_delays(&mut self, from: u8, to: u8) -> Vec<Duration> {
        let Some(link) = self.rules.get(&(from, to)).copied() else { return vec![Duration::ZERO] };
        if link.cut || link.rejects || self.rng.below(1000) < link.loss {
            return Vec::new();
        }
        let copies = 1 + u64::from(self.rng.below(1000) < link.duplication);
        (0..copies)
            .map(|_| {
                let jitter = self.rng.below(link.jitter.as_micros() as u64 + 1);
                let reordering =
                    if self.rng.below(1000) < link.reordering { REORDER_DELAY } else { Duration::ZERO };
                link.delay + Duration::from_micros(jitter) + reordering
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrivals(link: Link) -> Vec<Vec<Duration>> {
        let mut links = Links::new(7);
        links.set(1, 2, link);
        (0..1000).map(|_| links.arrival_delays(1, 2)).collect()
    }

    #[test]
    fn a_cut_has_one_direction() {
        let mut links = Links::new(1);
        links.set(1, 2, Link { cut: true, ..Link::default() });
        assert!(links.arrival_delays(1, 2).is_empty());
        assert_eq!(links.arrival_delays(2, 1), [Duration::ZERO]);
        links.heal();
        assert_eq!(links.arrival_delays(1, 2), [Duration::ZERO]);
    }

    #[test]
    fn baseline_latency_survives_a_cut() {
        let delay = Duration::from_millis(150);
        let mut links = Links::new(1);
        links.set_latency(&[1, 2], delay);
        links.set(1, 2, Link { cut: true, ..Link::default() });
        assert!(links.arrival_delays(1, 2).is_empty());
        links.heal();
        assert_eq!(
            (links.arrival_delays(1, 2), links.arrival_delays(2, 3)),
            (vec![delay], vec![Duration::ZERO])
        );
    }

    #[test]
    fn packets_are_lost_duplicated_and_delayed_at_the_configured_rates() {
        let lossy = arrivals(Link { loss: 200, ..Link::default() });
        let lost = lossy.iter().filter(|copies| copies.is_empty()).count();
        assert!((150..250).contains(&lost), "{lost}");
        let doubled = arrivals(Link { duplication: 300, ..Link::default() });
        let duplication = doubled.iter().filter(|copies| copies.len() == 2).count();
        assert!((250..350).contains(&duplication), "{duplication}");
        let reordered = arrivals(Link { reordering: 100, ..Link::default() });
        let reordering = reordered.iter().filter(|copies| copies[0] == REORDER_DELAY).count();
        assert!((60..140).contains(&reordering), "{reordering}");
    }

    #[test]
    fn delays_keep_within_their_bounds() {
        let (delay, jitter) = (Duration::from_millis(10), Duration::from_millis(5));
        for copies in arrivals(Link { delay, jitter, ..Link::default() }) {
            assert!(copies[0] >= delay && copies[0] <= delay + jitter, "{copies:?}");
        }
    }
}
