//! `quire invite`: prints the command with which another machine joins. The invitation is a single token that holds the
//! cluster key and the members' addresses.

use super::configure::default_app_data_dir;
use super::display::quoted;
use crate::args::{ClientArgs, InviteArgs};
use anyhow::{Context as _, bail, ensure};
use quire_node_client::local_node::SERVICE_DIR;
use quire_node_client::{Client, list, local_node};
use quire_node_engine::config::invitation::Invitation;
use quire_node_engine::config::shared::LOCAL_AUTH;
use quire_node_engine::node::key::{self, KEY_FILE};
use quire_node_util::files;
use quire_node_util::text::hex;
use quire_raft::ClusterKey;
use serde_json::Value;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::process::ExitCode;

const SECRET_WARNING: &str = "quire: this is a secret: anyone who has it can read and change all databases of the cluster. Other \
                      users of a machine see a process's flags; QUIRE_JOIN and --join-file keep the secret out of \
                      the flags.";

pub fn run(args: &InviteArgs) -> anyhow::Result<ExitCode> {
    let given = args.data_dir.clone().or_else(|| args.service.then(|| SERVICE_DIR.into()));
    let directory = given.map_or_else(default_app_data_dir, Ok)?;
    let path = args.cluster_key.clone().unwrap_or_else(|| directory.join(KEY_FILE));
    let key = ClusterKey::load(&path).with_context(|| {
        "the cluster's key is needed: run this on the machine of a node and as its user, with the node's --data-dir or \
         --cluster-key"
    })?;
    let key = key::newest(&directory, key)?;
    let own = local_node::address_in(&directory).filter(|_| !args.client.has_custom_address());
    let http_addr = own.unwrap_or_else(|| args.client.http_addr.clone());
    let client = Client::with(&ClientArgs { http_addr, ..args.client.clone() })?;
    let status = client.get("/status")?;
    let store = &status["store"];
    if store["cluster_id"] != hex(&key.cluster_id()) {
        bail!(
            "the node at {} belongs to a different cluster than the key in {}",
            client.address(),
            path.display()
        );
    }
    ensure!(
        store["key_generation"].as_u64().is_none_or(|generation| generation <= key.generation()),
        "the key in {} was replaced by a key rotation: give --data-dir of a running node",
        path.display()
    );
    let addresses = addresses(store);
    ensure!(!addresses.is_empty(), "the node at {} has not joined a cluster yet", client.address());
    let local_auth = store["settings"][LOCAL_AUTH] == "on";
    let token = Invitation { key, addresses: addresses.clone(), local_auth }.encode();
    let protection = protection_flags(&status["http"]);
    // Scripts rely on the invitation being the last word.
    if args.token {
        println!("{token}");
    } else if args.service {
        ensure!(
            loopback_only(&addresses).is_none(),
            "other machines can't reach this node: run `quire service install` again, with --raft-addr ADDRESS:4002"
        );
        print!("{}", super::service::commands_for_next_machine(&token)?);
    } else if let Some(loopback) = loopback_only(&addresses) {
        println!(
            "quire node {}{protection} --join {token}",
            second_node_flags(&directory, loopback, &addresses)?
        );
        eprintln!(
            "quire: the cluster listens on {} only, so this is for another node on this machine. For other machines, \
             start the nodes with --raft-addr ADDRESS:4002.",
            loopback.ip()
        );
    } else {
        println!("quire node{protection} --join {token}");
    }
    if !protection.is_empty() {
        eprintln!(
            "quire: users and HTTPS are settings of each node, so the new one needs{protection}. On another machine, \
             first create these files; a certificate must name that machine."
        );
    }
    eprintln!("{SECRET_WARNING}");
    Ok(ExitCode::SUCCESS)
}

/// The flags that protect a node's HTTP like that of the contacted node, each after a space.
fn protection_flags(http: &Value) -> String {
    let (tls, is_https) = (&http["tls"], http["tls"]["enabled"] == "true");
    let flags = [
        (http["auth"] == "enabled", "--auth", http["auth_file"].as_str().unwrap_or("users.json")),
        (is_https, "--http-cert", tls["cert_file"].as_str().unwrap_or("cert.pem")),
        (is_https, "--http-key", tls["key_file"].as_str().unwrap_or("key.pem")),
    ];
    flags
        .iter()
        .filter(|(is_used, ..)| *is_used)
        .map(|(_, flag, path)| [" ", flag, " ", &quoted(path)].concat())
        .collect()
}

/// The addresses of the members. The contacted node's address comes from its own status: the membership learns of a new
/// address only some seconds after a start.
fn addresses(store: &Value) -> Vec<String> {
    let of = |node: &Value| {
        let is_contacted = node["id"] == store["node_id"];
        Some((if is_contacted { &store["addr"] } else { &node["addr"] }).as_str()?.to_owned())
    };
    list(&store["nodes"]).filter_map(of).collect()
}

/// The first of the cluster's addresses, if all of them are loopback addresses.
fn loopback_only(addresses: &[String]) -> Option<SocketAddr> {
    let resolved: Vec<SocketAddr> =
        addresses.iter().filter_map(|address| address.to_socket_addrs().ok()?.next()).collect();
    resolved.first().copied().filter(|_| resolved.iter().all(|address| address.ip().is_loopback()))
}

/// Flags for another node on this machine: an unused directory and free ports.
fn second_node_flags(directory: &Path, loopback: SocketAddr, taken: &[String]) -> anyhow::Result<String> {
    let is_free = |port| {
        let address = SocketAddr::new(loopback.ip(), port);
        let is_taken = taken.contains(&address.to_string());
        !is_taken && TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let ports = (4011..=u16::MAX - 1).step_by(10).find(|&port| is_free(port) && is_free(port + 1));
    let port = ports.context("no port is free")?;
    let numbered = |n: u32| files::beside(directory, &format!("-{n}"));
    let new = (2..).map(numbered).find(|new| !new.exists()).context("can't find an unused directory name")?;
    let (http, raft) = (SocketAddr::new(loopback.ip(), port), SocketAddr::new(loopback.ip(), port + 1));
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
        let loopback: SocketAddr = "127.9.8.7:4002".parse().unwrap();
        let held = TcpListener::bind("127.9.8.7:4011").unwrap();
        let flags = second_node_flags(&data, loopback, &["127.9.8.7:4022".into()]).unwrap();
        let new = dir.path().join("my data-3");
        let expected = "--http-addr 127.9.8.7:4031 --raft-addr 127.9.8.7:4032";
        assert_eq!(flags, format!("--data-dir '{}' {expected}", new.display()));
        drop(held);
    }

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
