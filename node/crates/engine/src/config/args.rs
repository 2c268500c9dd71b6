//! The raw flags of `quire node`, before validation.

use clap::Args;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

/// A text doesn't resolve to a socket address.
#[derive(Debug, thiserror::Error)]
#[error("give HOST:PORT, such as 127.0.0.1:4001")]
pub struct InvalidAddress;

/// Parses an address to listen on, whose host may be a name. IPv4 is preferred, as other nodes connect over IPv4.
pub fn parse_listen_addr(text: &str) -> Result<SocketAddr, InvalidAddress> {
    let found = text.to_socket_addrs().map(Iterator::collect::<Vec<_>>).unwrap_or_default();
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
    first.copied().ok_or(InvalidAddress)
}

/// Flags of `quire node`. The TOML file has the same names, with `_` for `-`.
#[derive(Clone, Debug, Default, Args)]
pub struct NodeArgs {
    /// Read further settings from a TOML file; flags and environment take precedence.
    #[arg(long, env = "QUIRE_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory of the node [default: ~/.local/share/quire].
    #[arg(long, env = "QUIRE_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The node's id: a number that no other node has or had [default: that of the directory; for a new one
    /// 1, or a random number if it joins].
    #[arg(long, env = "QUIRE_NODE_ID", value_name = "N")]
    pub node_id: Option<u64>,
    /// The node's name. A new node replaces the member of its name, if that doesn't respond [default: the host's].
    #[arg(long, env = "QUIRE_NODE_NAME", value_name = "NAME")]
    pub node_name: Option<String>,
    /// Listen for HTTP here [default: 127.0.0.1:4001].
    #[arg(long, env = "QUIRE_HTTP_ADDR", value_name = "ADDR", value_parser = parse_listen_addr)]
    pub http_addr: Option<SocketAddr>,
    /// Also serve /readyz and /metrics here, without users, HTTPS or the names of databases [default: off].
    #[arg(long, env = "QUIRE_MONITOR_ADDR", value_name = "ADDR", value_parser = parse_listen_addr)]
    pub monitor_addr: Option<SocketAddr>,
    /// Post a message to this webhook, such as Slack's, when the cluster's health changes or an app fails over. Give it to
    /// every node [default: off].
    #[arg(long, env = "QUIRE_NOTIFY", value_name = "URL", hide_env_values = true)]
    pub notify: Option<String>,
    /// Listen for other nodes here, on UDP [default: 127.0.0.1:4002].
    #[arg(long, env = "QUIRE_RAFT_ADDR", value_name = "ADDR", value_parser = parse_listen_addr)]
    pub raft_addr: Option<SocketAddr>,
    /// Address of HTTP for others [default: as --http-addr, with the host name for 0.0.0.0].
    #[arg(long, env = "QUIRE_HTTP_ADV_ADDR", value_name = "HOST:PORT")]
    pub http_adv_addr: Option<String>,
    /// Address for other nodes [default: as --raft-addr, with the host name for 0.0.0.0].
    #[arg(long, env = "QUIRE_RAFT_ADV_ADDR", value_name = "HOST:PORT")]
    pub raft_adv_addr: Option<String>,
    /// Join the cluster of these nodes, or of an invitation (quire invite). With --bootstrap-expect, start a
    /// cluster with them.
    #[arg(long, env = "QUIRE_JOIN", value_name = "RAFT_ADDR", value_delimiter = ',', hide_env_values = true)]
    pub join: Vec<String>,
    /// Read --join from a file, so that the list of processes doesn't show the invitation.
    #[arg(long, env = "QUIRE_JOIN_FILE", value_name = "FILE")]
    pub join_file: Option<PathBuf>,
    /// Start a new cluster as soon as this many nodes have met.
    #[arg(long, env = "QUIRE_BOOTSTRAP_EXPECT", value_name = "N")]
    pub bootstrap_expect: Option<usize>,
    /// Join as a read replica without a vote. It stays one until it is started with --join and without this
    /// flag.
    #[arg(long, env = "QUIRE_NON_VOTER")]
    pub non_voter: bool,
    /// Remove members that have been silent for this long, as long as three voters remain [default: never].
    #[arg(long, env = "QUIRE_REMOVE_DEAD_AFTER_S", value_name = "S")]
    pub remove_dead_after_s: Option<u32>,
    /// The cluster's key: 32 random bytes, the same on all nodes, mode 0600 [default: DIR/cluster.key].
    #[arg(long, env = "QUIRE_CLUSTER_KEY", value_name = "FILE")]
    pub cluster_key: Option<PathBuf>,
    /// Let members of this group open databases, too.
    #[arg(long, env = "QUIRE_SOCKET_GROUP", value_name = "GROUP")]
    pub socket_group: Option<String>,
    /// How long a COMMIT may wait for its outcome [default: 10000].
    #[arg(long, env = "QUIRE_COMMIT_TIMEOUT_MS", value_name = "MS")]
    pub commit_timeout_ms: Option<u64>,
    /// Let the next writer begin while earlier commits wait for their quorum. A transaction that fails or rolls back
    /// may then have read rows that never commit [default: off].
    #[arg(long, env = "QUIRE_PIPELINE", value_name = "on|off")]
    pub pipeline: Option<String>,
    /// Which node should lead: auto (the one that makes nearly all commits), manual (never transfer), node ids such as
    /// 1,2, or all but some, as in not:3 [default: auto].
    #[arg(long, env = "QUIRE_LEADER", value_name = "NODES")]
    pub leader: Option<String>,
    /// For how long one follower must make nearly all commits before it leads [default: 30000]. For tests.
    #[arg(long, env = "QUIRE_LEADER_WINDOW_MS", value_name = "MS", hide = true)]
    pub leader_window_ms: Option<u64>,
    /// How long a transaction may stay open while others wait to write. After that, its COMMIT is refused
    /// [default: as long as its app runs].
    #[arg(long, env = "QUIRE_LEASE_TIMEOUT_MS", value_name = "MS")]
    pub lease_timeout_ms: Option<u64>,
    /// How long a stopped app may keep others from writing, without --lease-timeout-ms [default: 10000]. For
    /// tests.
    #[arg(long, env = "QUIRE_STOPPED_TIMEOUT_MS", value_name = "MS", hide = true)]
    pub stopped_timeout_ms: Option<u64>,
    /// Refuse transactions with more pages than this many MiB; 0: no limit [default: 0].
    #[arg(long, env = "QUIRE_MAX_TRANSACTION_MIB", value_name = "MIB")]
    pub max_transaction_mib: Option<u64>,
    /// Pages in one message of an app, in KiB; larger transactions are sent in parts. For tests.
    #[arg(long, env = "QUIRE_PART_KIB", value_name = "KIB", hide = true)]
    pub part_kib: Option<u32>,
    /// Interval of the leader's heartbeats [default: 100].
    #[arg(long, env = "QUIRE_HEARTBEAT_MS", value_name = "MS")]
    pub heartbeat_ms: Option<u64>,
    /// Shortest election timeout. A leader that has been silent for twice as long counts as gone [default:
    /// 500, or three times the longest round trip to a voter].
    #[arg(long, env = "QUIRE_ELECTION_TIMEOUT_MS", value_name = "MS")]
    pub election_timeout_ms: Option<u64>,
    /// Size of a segment of the Raft log [default: 16].
    #[arg(long, env = "QUIRE_LOG_SEGMENT_MIB", value_name = "MIB")]
    pub log_segment_mib: Option<u64>,
    /// Checkpoint a database when its WAL has this size [default: 16].
    #[arg(long, env = "QUIRE_CHECKPOINT_MIB", value_name = "MIB")]
    pub checkpoint_mib: Option<u64>,
    /// Checkpoint a database whose file has lacked a commit for this many seconds, and one that has doubled
    /// in size; 0 turns both off [default: 3].
    #[arg(long, env = "QUIRE_CHECKPOINT_IDLE_S", value_name = "S")]
    pub checkpoint_idle_s: Option<u64>,
    /// Bounds on waiting entries, in MiB: those of all databases, and of one whose app is stopped. For tests.
    #[arg(long, env = "QUIRE_QUEUE_MIB", value_name = "MIB", hide = true)]
    pub queue_mib: Option<usize>,
    /// Keep at most this many unused databases open [default: 256].
    #[arg(long, env = "QUIRE_MAX_OPEN_DATABASES", value_name = "N")]
    pub max_open_databases: Option<usize>,
    /// Close a database that has been unused for this long; the next use opens it again [default: 300000].
    #[arg(long, env = "QUIRE_IDLE_TIMEOUT_MS", value_name = "MS")]
    pub idle_timeout_ms: Option<u64>,
    /// When purging the Raft log, keep at least this much for members that lag [default: 64].
    #[arg(long, env = "QUIRE_LOG_RETAIN_MIB", value_name = "MIB")]
    pub log_retain_mib: Option<u64>,
    /// Scrub: check all pages for corruption at this rate, in MiB per second; 0: never [default: 4].
    #[arg(long, env = "QUIRE_SCRUB_RATE_MIB", value_name = "MIB")]
    pub scrub_rate_mib: Option<u64>,
    /// Interval between two scrubs of a database, in seconds [default: 3600].
    #[arg(long, env = "QUIRE_SCRUB_PAUSE_S", value_name = "S")]
    pub scrub_pause_s: Option<u32>,
    /// Threads for HTTP [default: one for each processor]; at most 32 are started.
    #[arg(long, env = "QUIRE_HTTP_THREADS", value_name = "N")]
    pub http_threads: Option<usize>,
    /// Permit HTTP only to the users in this JSON file [default: everybody].
    #[arg(long, env = "QUIRE_AUTH", value_name = "FILE")]
    pub auth: Option<PathBuf>,
    /// Refuse HTTP requests without credentials on all nodes, also from their own machines. Commands that run there
    /// as root, as the node's user or in its --socket-group need no password.
    #[arg(long, env = "QUIRE_LOCAL_AUTH", value_parser = clap::builder::BoolishValueParser::new())]
    pub local_auth: bool,
    /// Use HTTPS with the certificate chain in this file, in PEM; needs --http-key.
    #[arg(long, env = "QUIRE_HTTP_CERT", value_name = "FILE", requires = "http_key")]
    pub http_cert: Option<PathBuf>,
    /// The certificate's private key, in PEM.
    #[arg(long, env = "QUIRE_HTTP_KEY", value_name = "FILE", requires = "http_cert")]
    pub http_key: Option<PathBuf>,
    /// Let web pages of these sites use HTTP, such as `https://app.example` [default: only the console].
    #[arg(long, env = "QUIRE_HTTP_ALLOW_ORIGIN", value_name = "ORIGIN", value_delimiter = ',')]
    pub http_allow_origin: Vec<String>,
    /// The database of commands without --db; HTTP requests without db= always use main [default: main, or the only
    /// database].
    #[arg(long, env = "QUIRE_DEFAULT_DB", value_name = "NAME")]
    pub default_db: Option<String>,
    /// Enforce foreign keys for SQL over HTTP.
    #[arg(long, env = "QUIRE_FOREIGN_KEYS")]
    pub foreign_keys: bool,
    /// Load this SQLite extension for SQL over HTTP, undo, dumps, loads and imports. Repeat it for each extension.
    #[arg(long, env = "QUIRE_LOAD_EXTENSION", value_name = "PATH", value_delimiter = ',')]
    pub load_extension: Vec<PathBuf>,
    /// Keep every transaction in this archive: /DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    /// With age+ before it, the archive is encrypted with QUIRE_ARCHIVE_KEY.
    /// A new cluster first restores what the archive has. A versioned bucket needs a rule that expires old versions.
    #[arg(long, env = "QUIRE_ARCHIVE", value_name = "URL")]
    pub archive: Option<String>,
    /// Take the archive over at once, although another node has written it within the last minute.
    #[arg(long, env = "QUIRE_ARCHIVE_TAKEOVER")]
    pub archive_takeover: bool,
    /// This node's disk ends with it, as in a container without a volume. It hands the archive over to its replacement
    /// without losing a commit, and commits only while it reaches the archive. Needs --archive, and no other node.
    #[arg(long, env = "QUIRE_EPHEMERAL", value_parser = clap::builder::BoolishValueParser::new())]
    pub ephemeral: bool,
    /// Let the archive's bucket decide which of two machines continues if the other fails. Commits then have one copy
    /// and the archive, until that machine is back.
    #[arg(long, env = "QUIRE_WITNESS", value_parser = clap::builder::BoolishValueParser::new())]
    pub witness: bool,
    /// Start a new cluster as a copy of this archive's newest state, and never write to it.
    #[arg(long, env = "QUIRE_RESTORE_FROM", value_name = "URL")]
    pub restore_from: Option<String>,
    /// Seconds between uploads to the archive, 1 to 3600. Each upload to a store costs money [default: 1; in
    /// a directory, half a second].
    #[arg(long, env = "QUIRE_ARCHIVE_INTERVAL", value_name = "SECONDS")]
    pub archive_interval: Option<u32>,
    /// Keep the states of this many days in the archive, and remove older ones [default: keep everything].
    #[arg(long, env = "QUIRE_ARCHIVE_KEEP_DAYS", value_name = "DAYS", requires = "archive")]
    pub archive_keep_days: Option<u32>,
    /// Keep up to this much of the Raft log while the archive can't be reached. Beyond that, the archive gets
    /// a gap [default: 4096].
    #[arg(long, env = "QUIRE_ARCHIVE_LOG_MIB", value_name = "MIB")]
    pub archive_log_mib: Option<u64>,
    /// Seconds that the last node of a cluster to stop may take to finish its uploads [default: 8, as Docker
    /// kills after 10; with --ephemeral, 300].
    #[arg(long, env = "QUIRE_ARCHIVE_STOP_S", value_name = "S")]
    pub archive_stop_s: Option<u32>,
    /// Keep a feed of all row changes of these databases, for GET /db/changes and `quire changes --follow`;
    /// "*" for all.
    #[arg(long, env = "QUIRE_CHANGES", value_name = "NAMES", value_delimiter = ',')]
    pub changes: Vec<String>,
    /// Size limit of the change feed on this node; the oldest changes are removed first [default: 1024].
    #[arg(long, env = "QUIRE_CHANGES_MIB", value_name = "MIB")]
    pub changes_mib: Option<u64>,
    /// How long one attempt to join waits for the node to catch up [default: 60000]. For tests.
    #[arg(long, env = "QUIRE_CATCH_UP_MS", value_name = "MS", hide = true)]
    pub catch_up_ms: Option<u64>,
}

impl NodeArgs {
    /// Falls back to `file` for settings that neither the flags nor the environment provide.
    pub fn or(self, file: NodeArgs) -> NodeArgs {
        fn either<T>(given: Vec<T>, other: Vec<T>) -> Vec<T> {
            if given.is_empty() { other } else { given }
        }
        macro_rules! with_options {
            ($($flag:ident)*) => {
                NodeArgs {
                    config: self.config,
                    join: either(self.join, file.join),
                    non_voter: self.non_voter || file.non_voter,
                    http_allow_origin: either(self.http_allow_origin, file.http_allow_origin),
                    local_auth: self.local_auth || file.local_auth,
                    foreign_keys: self.foreign_keys || file.foreign_keys,
                    load_extension: either(self.load_extension, file.load_extension),
                    archive_takeover: self.archive_takeover || file.archive_takeover,
                    ephemeral: self.ephemeral || file.ephemeral,
                    witness: self.witness || file.witness,
                    changes: either(self.changes, file.changes),
                    $($flag: self.$flag.or(file.$flag)),*
                }
            };
        }
        with_options! {
            data_dir node_id http_addr raft_addr http_adv_addr raft_adv_addr join_file bootstrap_expect
            cluster_key socket_group commit_timeout_ms lease_timeout_ms stopped_timeout_ms max_transaction_mib
            part_kib heartbeat_ms election_timeout_ms log_segment_mib checkpoint_mib queue_mib
            max_open_databases idle_timeout_ms log_retain_mib scrub_rate_mib scrub_pause_s http_threads auth
            http_cert http_key archive archive_interval archive_keep_days archive_log_mib archive_stop_s
            restore_from changes_mib catch_up_ms node_name remove_dead_after_s checkpoint_idle_s pipeline leader
            leader_window_ms default_db monitor_addr notify
        }
    }
}
