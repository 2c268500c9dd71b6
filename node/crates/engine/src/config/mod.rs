//! A node's validated configuration. [`args`] has the raw flags.

pub mod args;
pub mod invitation;
pub(crate) mod leader;
pub mod shared;

use crate::config::args::NodeArgs;
use crate::config::shared::{SettingValues, SharedSettings, check_url};
use crate::db::context::Settings;
use crate::db::registry::OpenLimits;
use quire_node_archive::store::witness::WitnessStore;
use quire_node_archive::url::archive_url;
use quire_node_core::lease::LeaseTimeouts;
use quire_node_core::witness::WITNESS;
use quire_raft::ClusterKey;
use quire_vfs::gate::proto::PART_BYTES;
use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// Raft's shortest election timeout between nearby nodes.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// A configuration that a node can be started with. [`NodeArgs`] documents the flags and their defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The node's id, never 0.
    pub node_id: u64,
    /// The node's name; by default, the host's.
    pub node_name: String,
    /// Where the node listens for HTTP.
    pub http_addr: SocketAddr,
    /// Where the node serves only `/readyz` and `/metrics`.
    pub monitor_addr: Option<SocketAddr>,
    /// Where the node sends notifications.
    pub notify: Option<SecretUrl>,
    /// Where the node listens for other nodes, on UDP.
    pub raft_addr: SocketAddr,
    /// The HTTP address that the node advertises, as `HOST:PORT`.
    pub http_adv_addr: String,
    /// The Raft address that the node advertises, as `HOST:PORT`.
    pub raft_adv_addr: String,
    /// Raft addresses of nodes to join or to bootstrap with.
    pub join: Vec<String>,
    /// The cluster's key, from an invitation.
    pub invitation_key: Option<ClusterKey>,
    /// Whether an invitation says that the cluster has the setting `local-auth`.
    pub is_invited_with_local_auth: bool,
    /// How many nodes start a new cluster together.
    pub bootstrap_expect: Option<usize>,
    /// Whether the node joins as a read replica.
    pub non_voter: bool,
    /// How long one attempt to join waits for the new node to catch up.
    pub catch_up_timeout: Duration,
    /// The shortest period over which the leader measures which node makes the commits.
    pub leader_window: Duration,
    /// The file with the cluster's key, if it isn't the default one.
    pub cluster_key: Option<PathBuf>,
    /// The group whose members may open databases, too.
    pub socket_group: Option<String>,
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout.
    pub election_timeout: Duration,
    /// Whether the election timeout grows with the round-trip time. True unless the user has set a timeout.
    pub adapts: bool,
    /// Size of a log segment, in bytes.
    pub segment_bytes: u64,
    /// Bounds on a transaction.
    pub limits: Limits,
    /// Settings that apply to each database.
    pub databases: Settings,
    /// How many unused databases stay open, and for how long.
    pub open_limits: OpenLimits,
    /// Bytes of log that a purge keeps.
    pub log_retain_bytes: u64,
    /// Bytes that are scrubbed per second; 0 disables scrubbing.
    pub scrub_bytes_per_second: u64,
    /// Interval from the end of a database's scrub to the start of its next one.
    pub scrub_interval: Duration,
    /// The configured number of threads for HTTP.
    pub http_threads: usize,
    /// The file that lists the HTTP users; `None` disables authentication.
    pub auth: Option<PathBuf>,
    /// The PEM files of the certificate chain and of its private key.
    pub https: Option<(PathBuf, PathBuf)>,
    /// Origins whose pages may use HTTP, in lower case and without a trailing slash.
    pub http_allow_origin: Vec<String>,
    /// Whether SQL over HTTP enforces foreign keys.
    pub foreign_keys: bool,
    /// The SQLite extensions for users' SQL.
    pub extensions: Vec<PathBuf>,
    /// The flags for cluster-wide settings.
    pub shared: SettingValues,
    /// The URL of an archive that a new cluster is restored from, and never writes to.
    pub restore_from: Option<String>,
    /// Whether to take the archive over even if another node has written it recently.
    pub archive_takeover: bool,
    /// Whether the node's disk ends with it, so that it hands the archive over to its replacement.
    pub ephemeral: bool,
    /// Maximum bytes of log that are kept while the archive can't be reached.
    pub archive_log_bytes: u64,
    /// How long the last node of a cluster to stop may take to finish its uploads.
    pub archive_stop: Duration,
    /// Size limit of the change feed, in bytes.
    pub changes_bytes: u64,
}

/// A URL that must not be shown.
#[derive(Clone)]
pub struct SecretUrl(pub url::Url);

impl std::fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretUrl(redacted)")
    }
}

/// Bounds on one transaction.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How long an app may wait for a commit's outcome.
    pub(crate) commit_deadline: Duration,
    /// Bytes of pages in one message of an app, and so in one entry of the log.
    pub(crate) part_bytes: u32,
}

/// A configuration that can't work.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A required flag is missing.
    #[error("{0} is missing; give it as a flag, in the configuration file or in the environment")]
    Missing(&'static str),
    /// A flag's value is invalid.
    #[error("{flag}: {reason}")]
    Value {
        /// The flag, with its dashes.
        flag: &'static str,
        /// What is wrong with the value.
        reason: String,
    },
    /// An archive's URL is invalid.
    #[error("{flag} {url}: {reason}")]
    Url {
        /// The flag, with its dashes.
        flag: &'static str,
        /// The rejected URL.
        url: String,
        /// What is wrong with the URL.
        reason: String,
    },
    /// No cluster setting has this key.
    #[error("{0:?} is not a cluster setting; those are {keys}", keys = shared::keys().collect::<Vec<_>>().join(", "))]
    Key(String),
}

impl Config {
    /// The URL scheme of this cluster's HTTP API.
    pub fn http_scheme(&self) -> &'static str {
        if self.https.is_some() { "https" } else { "http" }
    }

    /// Fails if `--ephemeral` can't work. Only a node checks that: other commands in its container get the variable too.
    pub fn check_ephemeral(&self) -> Result<(), ConfigError> {
        if !self.ephemeral {
            return Ok(());
        }
        let reason = "needs --archive, which keeps the data from one node to the next";
        ensure(self.shared.contains_key("archive"), "--ephemeral", reason)?;
        let reason = "is for a cluster of one node, so it excludes --join and --witness. The nodes of a larger one need disks";
        ensure(self.join.is_empty() && !self.shared.contains_key(WITNESS), "--ephemeral", reason)
    }

    /// Validates the user's settings.
    pub fn new(args: NodeArgs) -> Result<Config, ConfigError> {
        let shared = shared::flags(&args);
        let mut parsed = SharedSettings::default();
        shared.iter().try_for_each(|(key, value)| parsed.set(key, value))?;
        if let Some(url) = parsed.archive.as_deref().filter(|_| parsed.witness) {
            WitnessStore::check_url(url).map_err(|why| bad("--witness", format!("is refused: {why}")))?;
        }
        let restore_from = args.restore_from.as_deref().map(archive_url);
        if let Some(url) = &restore_from {
            check_url("--restore-from", url)?;
            let reason =
                "names the node's own archive, which --archive alone restores; a copy must not write to it";
            ensure(parsed.archive != restore_from, "--restore-from", reason)?;
        }
        let data_dir = args.data_dir.ok_or(ConfigError::Missing("--data-dir"))?;
        let node_id = args.node_id.ok_or(ConfigError::Missing("--node-id"))?;
        ensure(node_id != 0, "--node-id", "0 is not a valid node id; ids begin at 1")?;
        let node_name = match args.node_name {
            Some(name) => check_node_name(&name).map(|()| name)?,
            None => {
                host_name().filter(|name| check_node_name(name).is_ok()).unwrap_or(format!("node-{node_id}"))
            }
        };
        let http_addr = args.http_addr.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 4001)));
        let raft_addr = args.raft_addr.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 4002)));
        let is_address = |text: &str| {
            text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        let advertised = |flag, given: Option<String>, bound: SocketAddr| match given {
            Some(text) if is_address(&text) => Ok(text),
            Some(text) => Err(bad(flag, format!("{text:?} is not HOST:PORT"))),
            None if bound.ip().is_unspecified() => host_name()
                .map(|host| format!("{host}:{}", bound.port()))
                .filter(|text| is_address(text))
                .ok_or_else(|| bad(flag, format!("required, as other hosts can't connect to {bound}"))),
            None => Ok(bound.to_string()),
        };
        let http_adv_addr = advertised("--http-adv-addr", args.http_adv_addr, http_addr)?;
        let raft_adv_addr = advertised("--raft-adv-addr", args.raft_adv_addr, raft_addr)?;
        for text in &args.join {
            // A long word may be a damaged invitation, which holds the cluster's key.
            let is_secret = text.split(['.', ':', ' ']).any(|word| word.len() > 40);
            let shown = if is_secret {
                "it is neither an invitation nor an address".into()
            } else {
                format!("{text:?}")
            };
            let reason = format!("{shown}: give the Raft address of a member, such as 10.0.0.1:4002");
            ensure(is_address(text), "--join", reason)?;
        }
        ensure(args.bootstrap_expect != Some(0), "--bootstrap-expect", "a cluster has at least one node")?;
        if let Some(expect) = args.bootstrap_expect.filter(|n| *n > 1) {
            let reason = "needs --join with the Raft addresses of the other nodes";
            ensure(!args.join.is_empty(), "--bootstrap-expect", reason)?;
            // If more nodes are listed than expected, two disjoint groups could each start a cluster.
            let listed = args.join.iter().collect::<std::collections::BTreeSet<_>>().len();
            let reason = format!(
                "is {expect}, but --join names {listed} addresses; name the {expect} nodes that start the cluster, and \
                 let the others join it without --bootstrap-expect"
            );
            ensure(listed <= expect, "--bootstrap-expect", reason)?;
            ensure(!args.non_voter, "--non-voter", "the nodes that start a cluster vote; use --join alone")?;
        }
        let heartbeat = Duration::from_millis(args.heartbeat_ms.unwrap_or(100));
        let adapts = args.election_timeout_ms.is_none();
        let election_timeout =
            args.election_timeout_ms.map_or((3 * heartbeat).max(ELECTION_TIMEOUT), Duration::from_millis);
        let is_longer = !heartbeat.is_zero() && election_timeout >= 3 * heartbeat;
        ensure(is_longer, "--election-timeout-ms", "must be at least three heartbeats")?;
        let deadline =
            within(100..=600_000, "--commit-timeout-ms", args.commit_timeout_ms.unwrap_or(10_000))?;
        let parse_timeout = |flag, ms: Option<u64>| {
            ms.map(|ms| within(100..=3_600_000, flag, ms).map(Duration::from_millis)).transpose()
        };
        let lease_timeout = LeaseTimeouts {
            progress: parsed.lease_timeout,
            silence: parse_timeout("--stopped-timeout-ms", args.stopped_timeout_ms)?
                .unwrap_or(LeaseTimeouts::default().silence),
        };
        let max_open = within(1..=65_536, "--max-open-databases", args.max_open_databases.unwrap_or(256))?;
        let idle = within(100..=86_400_000, "--idle-timeout-ms", args.idle_timeout_ms.unwrap_or(300_000))?;
        let part_kib = within(1..=32_768, "--part-kib", args.part_kib.unwrap_or(PART_BYTES >> 10))?;
        let processors = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        let is_pair = args.http_cert.is_some() == args.http_key.is_some();
        ensure(is_pair, "--http-cert", "must be given together with --http-key")?;
        let http_allow_origin = args.http_allow_origin.iter().map(|site| site.trim_end_matches('/'));
        let http_allow_origin: Vec<String> = http_allow_origin.map(str::to_ascii_lowercase).collect();
        for site in &http_allow_origin {
            let reason = format!(
                "{site:?} is not a valid origin; name each by its scheme and host, such as https://app.example. With *, any page \
                 that a user opens could write"
            );
            ensure(is_origin(site), "--http-allow-origin", reason)?;
        }
        let commit_deadline = Duration::from_millis(deadline);
        let mib = |flag, range, given: Option<u64>, default| {
            within(range, flag, given.unwrap_or(default)).map(|mib| mib << 20)
        };
        // What an ephemeral node doesn't upload is lost.
        let default_archive_stop = if args.ephemeral { 300 } else { 8 };
        let extension_paths = args.load_extension.iter().filter(|path| !path.as_os_str().is_empty());
        Ok(Config {
            data_dir,
            node_id,
            node_name,
            http_addr,
            monitor_addr: args.monitor_addr,
            notify: args.notify.as_deref().filter(|url| !url.is_empty()).map(notify_url).transpose()?,
            raft_addr,
            http_adv_addr,
            raft_adv_addr,
            join: args.join,
            invitation_key: None,
            is_invited_with_local_auth: false,
            bootstrap_expect: args.bootstrap_expect,
            non_voter: args.non_voter,
            leader_window: Duration::from_millis(args.leader_window_ms.unwrap_or(30_000)),
            catch_up_timeout: Duration::from_millis(args.catch_up_ms.unwrap_or(60_000)),
            cluster_key: args.cluster_key,
            socket_group: args.socket_group,
            heartbeat,
            election_timeout,
            adapts,
            segment_bytes: mib("--log-segment-mib", 1..=1024, args.log_segment_mib, 16)?,
            limits: Limits { commit_deadline, part_bytes: part_kib << 10 },
            databases: Settings {
                checkpoint_bytes: mib("--checkpoint-mib", 1..=65_536, args.checkpoint_mib, 16)?,
                checkpoint_idle: Some(within(
                    0..=3600,
                    "--checkpoint-idle-s",
                    args.checkpoint_idle_s.unwrap_or(3),
                )?)
                .filter(|seconds| *seconds > 0)
                .map(Duration::from_secs),
                queue_bytes: args.queue_mib.unwrap_or(64).clamp(1, 4096) << 20,
                lease_timeout,
                commit_timeout: commit_deadline,
            },
            open_limits: OpenLimits { max_open, idle_timeout: Duration::from_millis(idle) },
            log_retain_bytes: mib("--log-retain-mib", 0..=1 << 20, args.log_retain_mib, 64)?,
            scrub_bytes_per_second: mib("--scrub-rate-mib", 0..=4096, args.scrub_rate_mib, 4)?,
            scrub_interval: Duration::from_secs(args.scrub_pause_s.unwrap_or(3600).into()),
            http_threads: within(1..=1024, "--http-threads", args.http_threads.unwrap_or(processors))?,
            auth: args.auth,
            https: args.http_cert.zip(args.http_key),
            http_allow_origin,
            foreign_keys: args.foreign_keys,
            extensions: extension_paths.map(|path| quire_node_util::extensions::resolve(path)).collect(),
            shared,
            restore_from,
            archive_takeover: args.archive_takeover,
            ephemeral: args.ephemeral,
            archive_log_bytes: args.archive_log_mib.unwrap_or(4096) << 20,
            archive_stop: Duration::from_secs(args.archive_stop_s.unwrap_or(default_archive_stop).into()),
            changes_bytes: mib("--changes-mib", 1..=1 << 30, args.changes_mib, 1024)?,
        })
    }
}

fn notify_url(text: &str) -> Result<SecretUrl, ConfigError> {
    let url = url::Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.map(SecretUrl).ok_or_else(|| bad("--notify", "give the URL of a webhook, with https:// or http://"))
}

/// The name of this machine.
pub fn host_name() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
}

/// Fails unless a name needs no quoting anywhere, and can't be mistaken for a node id.
pub(crate) fn check_node_name(name: &str) -> Result<(), ConfigError> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    let is_valid = is_plain && name.len() <= 253 && !name.bytes().all(|byte| byte.is_ascii_digit());
    ensure(is_valid, "--node-name", "give up to 253 letters, digits, '.', '_' or '-', and not only digits")
}

fn bad(flag: &'static str, reason: impl Into<String>) -> ConfigError {
    ConfigError::Value { flag, reason: reason.into() }
}

fn ensure(holds: bool, flag: &'static str, reason: impl Into<String>) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { Err(bad(flag, reason)) }
}

/// Returns the value of a flag, if it is in `range`.
fn within<T: PartialOrd + Display>(
    range: RangeInclusive<T>,
    flag: &'static str,
    value: T,
) -> Result<T, ConfigError> {
    let reason = format!("{value} is not in the range {} to {}", range.start(), range.end());
    ensure(range.contains(&value), flag, reason).map(|()| value)
}

/// Whether browsers could send this text as `Origin`.
fn is_origin(site: &str) -> bool {
    let host = site.strip_prefix("https://").or_else(|| site.strip_prefix("http://"));
    host.is_some_and(|host| !host.is_empty() && !host.contains(['/', '*', '@', '?', '#', ' ']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sites_are_named_one_by_one() {
        for good in ["https://app.example", "http://localhost:5173/"] {
            assert_eq!(refusal(|args| args.http_allow_origin = vec![good.into()]), None);
        }
        for bad in ["*", "app.example", "https://*.example", "https://app.example/page", "https://"] {
            let why = refusal(|args| args.http_allow_origin = vec![bad.into()]).unwrap();
            assert!(why.contains("--http-allow-origin") && why.contains("https://app.example"), "{why}");
        }
    }

    fn refusal(change: impl FnOnce(&mut NodeArgs)) -> Option<String> {
        let mut args = NodeArgs { data_dir: Some("d".into()), node_id: Some(1), ..NodeArgs::default() };
        change(&mut args);
        Config::new(args).err().map(|error| error.to_string())
    }

    #[test]
    fn election_timeouts_adapt_unless_they_are_given() {
        let times = |heartbeat_ms, election_timeout_ms| {
            let (data_dir, node_id) = (Some("d".into()), Some(1));
            let args =
                NodeArgs { data_dir, node_id, heartbeat_ms, election_timeout_ms, ..NodeArgs::default() };
            Config::new(args).map(|config| (config.election_timeout.as_millis(), config.adapts)).ok()
        };
        assert_eq!(times(None, None), Some((500, true)));
        assert_eq!(times(Some(400), None), Some((1200, true)));
        assert_eq!(times(Some(100), Some(500)), Some((500, false)));
        assert_eq!(times(Some(200), Some(500)), None);
    }

    #[test]
    fn the_archive_interval_is_at_most_an_hour() {
        for (seconds, is_refused) in [(0, true), (1, false), (3600, false), (3601, true)] {
            let why = refusal(|args| args.archive_interval = Some(seconds));
            assert_eq!(why.is_some(), is_refused, "{seconds}: {why:?}");
            assert!(
                why.is_none_or(|why| why.contains("--archive-interval") && why.contains("range 1 to 3600"))
            );
        }
    }

    #[test]
    fn addresses_to_listen_at_may_be_names() {
        use clap::{Args as _, Command};
        let parse = |address: &str| {
            NodeArgs::augment_args(Command::new("node")).try_get_matches_from([
                "node",
                "--http-addr",
                address,
            ])
        };
        assert!(parse("localhost:4001").is_ok() && parse("[::1]:4001").is_ok());
        let why = parse("4001").unwrap_err().to_string();
        assert!(why.contains("give HOST:PORT, such as 127.0.0.1:4001"), "{why}");
    }

    /// An address to join needs both a host and a port.
    #[test]
    fn what_can_never_be_joined_is_refused() {
        for (address, is_refused) in
            [("10.0.0.1:4002", false), ("[::1]:4002", false), ("localhost", true), (":4002", true)]
        {
            let why = refusal(|args| args.join = vec![address.into()]);
            assert_eq!(why.is_some(), is_refused, "{address}: {why:?}");
            assert!(why.is_none_or(|why| why.contains("--join") && why.contains("such as 10.0.0.1:4002")));
        }
    }

    #[test]
    fn bootstrap_expect_must_match_the_join_addresses() {
        let join = |addresses: &[&str]| addresses.iter().map(|&a| a.to_owned()).collect::<Vec<_>>();
        let expect = |n, addresses: &[&str]| {
            let join = join(addresses);
            refusal(|args| (args.bootstrap_expect, args.join) = (Some(n), join))
        };
        assert_eq!(expect(3, &["a:1", "b:1", "c:1"]), None);
        assert_eq!(expect(3, &["b:1", "c:1"]), None);
        assert_eq!(expect(3, &["a:1", "b:1", "c:1", "a:1"]), None, "named twice");
        assert!(expect(3, &[]).is_some_and(|why| why.contains("needs --join")));
        assert!(
            expect(3, &["a:1", "b:1", "c:1", "d:1"]).is_some_and(|why| why.contains("names 4 addresses"))
        );
        let replica = |n| {
            refusal(|args| (args.bootstrap_expect, args.join, args.non_voter) = (n, join(&["a:1"]), true))
        };
        assert!(replica(Some(3)).is_some_and(|why| why.contains("--non-voter")));
        assert_eq!(replica(None), None);
        // A replica that is started again may leave --join out.
        assert_eq!(refusal(|args| args.non_voter = true), None);
    }
}
