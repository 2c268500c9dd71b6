//! The settings of a node. Flags, environment and the configuration file take precedence; the data directory, an
//! invitation and the machine supply the rest. So neither the first node of a cluster nor a restarted node needs a
//! flag.

use crate::args::read_config;
use anyhow::{Context as _, anyhow, bail};
use quire_node_client::local_node::{SERVICE_DIR, user_data_dir};
use quire_node_engine::config::Config;
use quire_node_engine::config::args::NodeArgs;
use quire_node_engine::config::invitation::Invitation;
use quire_node_engine::node::identity::Identity;
use quire_node_run::{RunConfig, data_dir_on_volume};
use quire_node_util::files::{exists, replace_file};
use quire_node_util::text;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Default Raft port.
const RAFT_PORT: u16 = 4002;
/// File in the data directory with the node's last Raft address.
const RAFT_ADDR_FILE: &str = "raft-addr";

/// Default data directory for apps: the system service's if it exists and the user has no node, else the user's.
pub(super) fn default_app_data_dir() -> anyhow::Result<PathBuf> {
    user_or_service_dir(user_data_dir(), Path::new(SERVICE_DIR))
}

fn user_or_service_dir(own: anyhow::Result<PathBuf>, service: &Path) -> anyhow::Result<PathBuf> {
    // This user can't use an unreadable node, but may mean it.
    let is_there = |path: PathBuf| {
        exists(&path).unwrap_or_else(|why| {
            eprintln!("quire: warning: ignoring a node that may be there; choose one with --data-dir: {why}");
            false
        })
    };
    let has_node = own.as_ref().is_ok_and(|own| is_there(own.join("identity")));
    // A removed service leaves a directory that belongs to root.
    let has_service =
        || service.metadata().is_ok_and(|metadata| metadata.uid() != 0) && is_there(service.join("db"));
    if !has_node && has_service() { Ok(service.to_owned()) } else { own }
}

pub(super) fn configure(args: NodeArgs) -> anyhow::Result<Config> {
    configure_in(args, |_| user_data_dir())
}

/// The settings of the node that serves an app. With `--join`, `--join-file` or `--raft-addr`, the default is the
/// user's own node rather than the system service.
///
/// Also returns the default directory, if one on the volume with the app's data takes its place.
pub(super) fn configure_for_app(
    args: NodeArgs,
    app: &RunConfig,
) -> anyhow::Result<(Config, Option<PathBuf>)> {
    let is_own = !args.join.is_empty() || args.join_file.is_some() || args.raft_addr.is_some();
    let mut replaced = None;
    let config = configure_in(args, |node| {
        let default = if is_own { user_data_dir() } else { default_app_data_dir() }?;
        let Some(on_volume) = data_dir_on_volume(app, node, &default) else { return Ok(default) };
        replaced = Some(default);
        Ok(on_volume)
    })?;
    Ok((config, replaced))
}

/// Merges the arguments with the configuration file, and fills in missing settings from the data directory and the
/// invitation.
fn configure_in(
    args: NodeArgs,
    default: impl FnOnce(&NodeArgs) -> anyhow::Result<PathBuf>,
) -> anyhow::Result<Config> {
    let mut args = match &args.config {
        None => args,
        Some(path) => {
            let file = read_config(path).with_context(|| path.display().to_string())?;
            args.or(file)
        }
    };
    for path in
        [&args.data_dir, &args.cluster_key, &args.join_file, &args.auth, &args.http_cert, &args.http_key]
    {
        if path.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
            bail!("--config: a path in that file is empty; give a value, or remove its key");
        }
        // Expanding it would abandon a directory that an earlier version has created under that name.
        if let Some(path) = path.as_ref().filter(|path| path.starts_with("~") && !path.exists()) {
            bail!("{}: only a shell expands ~; give the full path", path.display());
        }
    }
    let directory = args.data_dir.take().map_or_else(|| default(&args), Ok)?;
    if let Some(path) = &args.join_file {
        let text = text::read(path).with_context(|| path.display().to_string())?;
        let words =
            text::unquote(&text).split([',', '\n']).map(text::unquote).filter(|word| !word.is_empty());
        args.join.extend(words.map(str::to_owned));
        if args.join.is_empty() && !directory.join("identity").exists() {
            bail!(
                "--join-file {}: it is empty, and the node would begin a cluster of its own",
                path.display()
            );
        }
    }
    let (join, invitation) = Invitation::expand(args.join).map_err(|why| anyhow!("--join: {why}"))?;
    args.join = join;
    if args.node_id.is_none() {
        args.node_id = Some(saved_id(&directory).unwrap_or_else(|| new_id(args.join.is_empty())));
    }
    if args.raft_addr.is_none() {
        let outbound = if invitation.is_some() { outbound_address(&args.join) } else { None };
        args.raft_addr = outbound.or_else(|| saved_address(&directory, args.node_id));
    }
    args.data_dir = Some(directory);
    let is_invited_with_local_auth = invitation.as_ref().is_some_and(|it| it.local_auth);
    Ok(Config {
        invitation_key: invitation.map(|it| it.key),
        is_invited_with_local_auth,
        ..Config::new(args)?
    })
}

/// The id of the node that the directory belongs to. A corrupt identity is reported later, at startup.
fn saved_id(directory: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(directory.join("identity")).ok()?;
    Some(Identity::decode(&text).ok()?.node)
}

/// A new id: 1 for the first node, six random digits for others. The cluster refuses an id that was used
/// before.
fn new_id(is_first: bool) -> u64 {
    if is_first { 1 } else { 100_000 + RandomState::new().hash_one(std::process::id()) % 900_000 }
}

/// The local address that this machine would use to reach a remote cluster. No packet is sent.
fn outbound_address(cluster: &[String]) -> Option<SocketAddr> {
    cluster.iter().find_map(|address| {
        let to = address.to_socket_addrs().ok()?.next()?;
        let any: IpAddr =
            if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(to).ok()?;
        let local_ip = socket.local_addr().ok()?.ip();
        (!local_ip.is_loopback()).then_some(SocketAddr::new(local_ip, RAFT_PORT))
    })
}

/// The node's saved Raft address. If the machine no longer has that address, as happens on laptops, node 1 ignores it,
/// since node 1 may be the only member. Other nodes keep it and fail to start, rather than announce a wrong address to
/// their cluster.
fn saved_address(directory: &Path, node_id: Option<u64>) -> Option<SocketAddr> {
    let text = std::fs::read_to_string(directory.join(RAFT_ADDR_FILE)).ok()?;
    let address: SocketAddr = text.trim().parse().ok()?;
    (node_id != Some(1) || UdpSocket::bind((address.ip(), 0)).is_ok()).then_some(address)
}

/// Saves the node's Raft address, so that the next start needs no flag.
pub(super) fn save_address(config: &Config) -> anyhow::Result<()> {
    let (path, address) = (config.data_dir.join(RAFT_ADDR_FILE), config.raft_addr);
    let text = format!("{address}\n");
    let is_needed = !address.ip().is_loopback() || path.exists();
    // Other nodes can't connect to 0.0.0.0.
    if is_needed
        && !address.ip().is_unspecified()
        && !std::fs::read(&path).is_ok_and(|saved| saved == text.as_bytes())
    {
        #[expect(clippy::disallowed_methods, reason = "the node's own file")]
        replace_file(&path, text.as_bytes()).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::{Uid, chown, geteuid};

    /// `quire run` must not start a second node beside that of the service.
    #[test]
    fn apps_are_served_by_the_service_unless_their_user_has_a_node() {
        let dir = tempfile::tempdir().unwrap();
        let (own, service) = (dir.path().join("own"), dir.path().join("service"));
        let chosen = || user_or_service_dir(Ok(own.clone()), &service).unwrap();
        assert_eq!(chosen(), own);
        std::fs::create_dir_all(service.join("db")).unwrap();
        if geteuid().is_root() {
            assert_eq!(chosen(), own, "what a removed service has left");
            chown(&service, Some(Uid::from_raw(1)), None).unwrap();
        }
        assert_eq!(chosen(), service);
        assert_eq!(user_or_service_dir(Err(anyhow!("no home")), &service).unwrap(), service);
        std::fs::create_dir(&own).unwrap();
        std::fs::write(own.join("identity"), "").unwrap();
        assert_eq!(chosen(), own);
    }

    #[test]
    fn an_invitation_is_read_as_windows_saves_it_and_never_printed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, addresses) = (dir.path().join("file"), vec!["127.0.0.1:1".to_owned()]);
        let word =
            Invitation { key: quire_raft::ClusterKey::from_bytes([7; 32]), addresses, local_auth: false }
                .encode();
        let read = |text: String, is_config: bool| {
            let bytes: Vec<u8> =
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            std::fs::write(&path, bytes).unwrap();
            let (config, join_file) = (is_config.then(|| path.clone()), (!is_config).then(|| path.clone()));
            let args =
                NodeArgs { data_dir: Some(dir.path().into()), config, join_file, ..NodeArgs::default() };
            configure(args).map(|config| config.join).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(read(format!("\"{word}\" \r\n"), false).unwrap(), ["127.0.0.1:1"]);
        assert_eq!(read(format!("join = ['{word}']\r\n"), true).unwrap(), ["127.0.0.1:1"]);
        for (text, is_config) in [
            (format!("quire node --join {word}"), false),
            (word[3..].to_owned(), false),
            (format!("node_id = '{word}'"), true),
            (format!("join = [{word}]"), true),
            (format!("joins = ['{word}']"), true),
        ] {
            let error = read(text, is_config).unwrap_err();
            assert!(!error.contains(&word[20..30]), "{error}");
        }
    }

    #[test]
    fn an_empty_path_in_the_file_is_refused_unless_a_flag_replaces_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            let (data_dir, config) = (Some(dir.path().into()), Some(file.clone()));
            configure(NodeArgs { data_dir, config, ..NodeArgs::default() })
        };
        assert_eq!(read("data_dir = ''").unwrap().data_dir, dir.path());
        assert!(read("auth = ''").unwrap_err().to_string().contains("is empty"));
    }

    /// Taken literally, `~` names a different directory, and so a new cluster, in each working directory.
    #[test]
    fn a_tilde_is_refused() {
        let error =
            configure(NodeArgs { data_dir: Some("~/quire".into()), ..NodeArgs::default() }).unwrap_err();
        assert!(error.to_string().contains("only a shell expands ~"), "{error}");
    }

    #[test]
    fn a_node_is_started_again_with_the_address_that_it_had() {
        let dir = tempfile::tempdir().unwrap();
        let start = |raft_addr: Option<&str>, node_id| {
            let raft_addr = raft_addr.map(|address| address.parse().unwrap());
            let data_dir = Some(dir.path().to_owned());
            let config = configure(NodeArgs { data_dir, node_id, raft_addr, ..NodeArgs::default() }).unwrap();
            save_address(&config).unwrap();
            config.raft_addr.to_string()
        };
        assert_eq!(start(None, Some(2)), "127.0.0.1:4002");
        // No machine has this address.
        assert_eq!(start(Some("192.0.2.1:4010"), Some(2)), "192.0.2.1:4010");
        assert_eq!(start(None, Some(2)), "192.0.2.1:4010");
        assert_eq!(start(None, Some(1)), "127.0.0.1:4002");
        assert_eq!(start(Some("127.0.0.1:4010"), Some(1)), "127.0.0.1:4010");
        assert_eq!(start(None, Some(1)), "127.0.0.1:4010");
    }
}
