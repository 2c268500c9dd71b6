//! Fixtures whose nodes can be cut off from each other: each in a network namespace of its own ([`crate::chaos::net`]), which
//! needs root and /dev/net/tun. Apps and harness reach every node all the same.

use crate::chaos::links::Link;
use crate::chaos::net::Network;
use crate::cluster::TestCluster;
use crate::crash::Fixture;
use crate::hosts::skip;
use std::time::Duration;

impl Fixture {
    /// As [`Fixture::start`], with nodes that can be cut off where that is possible; else it says so, and `CI=true` fails. The
    /// calling thread enters the network.
    pub fn start_apart(flags: &[&str]) -> Fixture {
        Fixture::start_far(flags, Duration::ZERO)
    }

    /// The same with nodes that are so far from each other that a packet takes this long.
    pub fn start_far(flags: &[&str], delay: Duration) -> Fixture {
        let mut test = TestCluster::prepare(3, flags);
        let network = match Network::start(1) {
            Ok(mut network) => {
                test.cluster.nodes.iter_mut().for_each(|node| network.attach(node).unwrap());
                network.links().set_latency(&node_ids(&test), delay);
                Some(network)
            }
            Err(why) => {
                skip(&format!("partitions, which need root and /dev/net/tun: {why}"));
                None
            }
        };
        Network::start_all(network.as_ref(), &mut test.cluster).unwrap();
        let mut fixture = Fixture::on(test);
        fixture.network = network;
        fixture
    }

    /// Whether nodes can be cut off.
    pub fn can_cut(&self) -> bool {
        self.network.is_some()
    }

    /// Moves the nodes: a packet takes this long between them from now on.
    pub fn spread(&self, delay: Duration) {
        self.network.as_ref().expect("Fixture::can_cut").links().set_latency(&node_ids(&self.test), delay);
    }

    /// Nothing gets from this node to the others, nor from them to it, until [`Fixture::heal`].
    pub fn cut(&self, node: u64) {
        let mut links = self.network.as_ref().expect("Fixture::can_cut").links();
        for other in node_ids(&self.test).into_iter().filter(|other| u64::from(*other) != node) {
            let cut = Link { cut: true, ..Link::default() };
            links.set(node as u8, other, cut);
            links.set(other, node as u8, cut);
        }
    }

    /// The network is whole again.
    pub fn heal(&self) {
        if let Some(network) = &self.network {
            network.links().heal();
        }
    }
}

fn node_ids(test: &TestCluster) -> Vec<u8> {
    test.cluster.nodes.iter().map(|node| node.id as u8).collect()
}
