//! Fixtures whose nodes can be partitioned. Each node has its own network namespace ([`crate::chaos::net`]), which
//! needs root and /dev/net/tun. Apps and the harness always reach every node.

use crate::chaos::links::Link;
use crate::chaos::net::Network;
use crate::cluster::TestCluster;
use crate::crash::Fixture;
use crate::hosts::skip;
use std::time::Duration;

impl Fixture {
    /// As [`Fixture::start`], in a virtual network. If none is available, prints why, or fails with `CI=true`. The
    /// calling thread enters the network.
    pub fn start_partitionable(flags: &[&str]) -> Fixture {
        Fixture::start_with_latency(flags, Duration::ZERO)
    }

    /// The same, with this one-way latency between the nodes.
    pub fn start_with_latency(flags: &[&str], delay: Duration) -> Fixture {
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

    /// Whether nodes can be partitioned.
    pub fn can_cut(&self) -> bool {
        self.network.is_some()
    }

    /// Sets the one-way latency between the nodes.
    pub fn set_latency(&self, delay: Duration) {
        self.network.as_ref().expect("Fixture::can_cut").links().set_latency(&node_ids(&self.test), delay);
    }

    /// Partitions a node from the others until [`Fixture::heal`].
    pub fn cut(&self, node: u64) {
        let mut links = self.network.as_ref().expect("Fixture::can_cut").links();
        for other in node_ids(&self.test).into_iter().filter(|other| u64::from(*other) != node) {
            let cut = Link { cut: true, ..Link::default() };
            links.set(node as u8, other, cut);
            links.set(other, node as u8, cut);
        }
    }

    /// Lets a node receive heartbeats and small responses, but no large entry, until [`Fixture::heal`].
    pub fn drop_large_packets_to(&self, node: u64) {
        let network = self.network.as_ref().expect("Fixture::can_cut");
        network.links().drop_large_packets(&node_ids(&self.test), node as u8);
    }

    /// Heals all partitions.
    pub fn heal(&self) {
        if let Some(network) = &self.network {
            network.links().heal();
        }
    }
}

fn node_ids(test: &TestCluster) -> Vec<u8> {
    test.cluster.nodes.iter().map(|node| node.id as u8).collect()
}
