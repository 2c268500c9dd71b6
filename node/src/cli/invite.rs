//! `quire invite`: prints the command with which another machine joins. One token holds the key and the
//! addresses.

use super::client::{Client, list};
use super::display::quoted;
use crate::args::InviteArgs;
use anyhow::{Context as _, bail, ensure};
use quire_node_engine::config::invitation::Invitation;
use quire_node_engine::node::key::{self, KEY_FILE};
use quire_node_util::files;
use quire_node_util::text::hex;
use quire_raft::ClusterKey;
use serde_json::Value;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::process::ExitCode;

const SECRET_WARNING: &str = "quire: this is a secret: anyone who has it can read and change all databases of the cluster. Other \
                      users of a machine see a process's flags; QUIRE_JOIN and --join-file keep it from them.";

pub fn run(args: &InviteArgs) -> anyhow::Result<ExitCode> {
    let directory = args.data_dir.clone().map_or_else(super::configure::serving_dir, Ok)?;
    let path = args.cluster_key.clone().unwrap_or_else(|| directory.join(KEY_FILE));
    let key = ClusterKey::load(&path).with_context(|| {
        "the cluster's key is needed: run this on the machine of a node and as its user, with the node's --data-dir or \
         --cluster-key"
    })?;
    let key = key::newest(&directory, key)?;
    let client = Client::with(&args.client)?;
    let store = client.get("/status?key=store")?;
    if store["cluster_id"] != hex(&key.cluster_id()) {
        bail!(
            "the node at {} belongs to a different cluster than the key in {}",
            client.address(),
            path.display()
        );
    }
    ensure!(
        store["key_generation"].as_u64().is_none_or(|generation| generation <= key.generation()),
        "{} is from before the key's last rotation: give --data-dir of a running node",
        path.display()
    );
    let addresses = addresses(&store);
    ensure!(!addresses.is_empty(), "the node at {} is in no cluster yet", client.address());
    let word = Invitation { key, addresses: addresses.clone() }.encode();
    if args.token {
        println!("{word}");
    } else if let Some(here) = loopback_only(&addresses) {
        println!("quire node {} --join {word}", second_node_flags(&directory, here, &addresses)?);
        eprintln!(
            "quire: the cluster listens on {} only, so this is for another node on this machine. For other machines, \
             start the nodes with --raft-addr ADDRESS:4002.",
            here.ip()
        );
    } else {
        println!("quire node --join {word}");
    }
    eprintln!("{SECRET_WARNING}");
    Ok(ExitCode::SUCCESS)
}

/// The addresses of the members. For the contacted node, its own report is used: the membership learns of a new
/// address only some seconds after a start.
fn addresses(store: &Value) -> Vec<String> {
    let of = |node: &Value| {
        let is_contacted = node["id"] == store["node_id"];
        Some((if is_contacted { &store["addr"] } else { &node["addr"] }).as_str()?.to_owned())
    };
    list(&store["nodes"]).filter_map(of).collect()
}

/// An address of the cluster, if other machines can't reach any of them.
fn loopback_only(addresses: &[String]) -> Option<SocketAddr> {
    let found: Vec<SocketAddr> =
        addresses.iter().filter_map(|address| address.to_socket_addrs().ok()?.next()).collect();
    found.first().copied().filter(|_| found.iter().all(|address| address.ip().is_loopback()))
}

/// Flags for another node on this machine: an unused directory and free ports.
fn second_node_flags(directory: &Path, here: SocketAddr, taken: &[String]) -> anyhow::Result<String> {
    let is_free = |port| {
        let address = SocketAddr::new(here.ip(), port);
        let is_known = taken.contains(&address.to_string());
        !is_known && TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let ports = (4011..=u16::MAX - 1).step_by(10).find(|&port| is_free(port) && is_free(port + 1));
    let port = ports.context("no port is free")?;
    let numbered = |n: u32| files::beside(directory, &format!("-{n}"));
    let new = (2..).map(numbered).find(|new| !new.exists()).context("no directory is free")?;
    let (http, raft) = (SocketAddr::new(here.ip(), port), SocketAddr::new(here.ip(), port + 1));
    Ok(format!("--data-dir {} --http-addr {http} --raft-addr {raft}", quoted(&new.display().to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_node_gets_an_unused_directory_and_ports() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("my data");
        std::fs::create_dir(dir.path().join("my data-2")).unwrap();
        let here: SocketAddr = "127.9.8.7:4002".parse().unwrap();
        let held = TcpListener::bind("127.9.8.7:4011").unwrap();
        let flags = second_node_flags(&data, here, &["127.9.8.7:4022".into()]).unwrap();
        let new = dir.path().join("my data-3");
        let expected = "--http-addr 127.9.8.7:4031 --raft-addr 127.9.8.7:4032";
        assert_eq!(flags, format!("--data-dir '{}' {expected}", new.display()));
        drop(held);
    }

    /// Regression: an invitation contained a node's former address.
    #[test]
    fn an_invitation_has_the_current_address_of_a_moved_node() {
        let nodes = serde_json::json!([{ "id": "1", "addr": "10.0.0.1:4002" }, { "id": "2", "addr": "10.0.0.2:4002" }]);
        let store = serde_json::json!({ "node_id": "1", "addr": "10.0.0.9:4002", "nodes": nodes });
        assert_eq!(addresses(&store), ["10.0.0.9:4002", "10.0.0.2:4002"]);
    }

    #[test]
    fn a_cluster_on_loopback_is_known() {
        let only = |addresses: &[&str]| {
            loopback_only(&addresses.iter().map(|&a| a.to_owned()).collect::<Vec<_>>()).is_some()
        };
        assert!(only(&["127.0.0.1:4002", "[::1]:4002"]));
        assert!(!only(&["127.0.0.1:4002", "10.0.0.1:4002"]));
    }
}
