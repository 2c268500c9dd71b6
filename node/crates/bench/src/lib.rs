//! `quire bench`: what Quire costs on this machine, against baselines that are measured in alternating rounds of
//! the same run. Each benchmark starts its own temporary cluster, prints its figures as it goes, and returns them
//! as JSON.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod all;
#[allow(missing_docs, reason = "clap shows the documentation of each flag; the types only group them")]
mod args;
mod calls;
mod commits;
mod floor;
mod http;
mod large;
mod postgres;
mod processor;
mod reads;
mod recovery;
mod relay;
mod stream;
mod trace;
mod workers;
mod workload;
mod writers;

pub use args::BenchArgs;

use anyhow::{Context as _, anyhow};
use args::BenchCommand;
use nix::libc::{SIGHUP, SIGINT, SIGTERM};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_node_run::exit_code;
use quire_node_run::system::signal_queue::SignalQueue;
use quire_node_supervisor::delay_syncs;
use quire_node_terminal::print_line;
use quire_node_testbed::connection;
use quire_node_testbed::local::{LocalCluster, find_extension};
use relay::DelayRelay;
use rusqlite::Connection;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use workload::ONE_PAGE;

/// The table that apps write and read.
const CREATE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)";

const WARM_UP: Duration = Duration::from_millis(300);
/// Timeout for a node to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints a line of figures, unless the result is printed as JSON.
macro_rules! print_line_unless {
    ($as_json:expr, $($text:tt)*) => {
        if !$as_json {
            quire_node_terminal::print_line!($($text)*);
        }
    };
}
use print_line_unless;

/// Runs `quire bench`.
pub fn run(args: &BenchArgs) -> anyhow::Result<ExitCode> {
    if let Some(delay) = args.sync_delay_ms.filter(|delay| *delay > 0) {
        delay_syncs(Duration::from_millis(delay)).context("--sync-delay-ms needs seccomp notifications")?;
    }
    let (figures, json) = match &args.what {
        Some(BenchCommand::Exec { command }) => return exec(command),
        None if args.trace => (commits::trace(args)?, args.app.json),
        None => (commits::measure(args)?, args.app.json),
        Some(BenchCommand::Http(args)) => (http::measure(args, &[args.read.as_deref()])?, args.json),
        Some(BenchCommand::Writers(args)) => match args.workers {
            Some(count) => (workers::measure(args, count.into())?, args.app.json),
            None => (writers::measure(args)?, args.app.json),
        },
        Some(BenchCommand::Reads(args)) => (reads::measure(args)?, args.app.json),
        Some(BenchCommand::Large(args)) => (large::measure(args)?, args.app.json),
        Some(BenchCommand::Recovery(args)) => (recovery::measure(args)?, args.app.json),
        Some(BenchCommand::All(args)) => (all::measure(args)?, args.app.json),
    };
    if json {
        print_line!("{figures}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a program, and returns its exit code. Its syncs fail without this process, which therefore passes a request to
/// stop on, and waits.
fn exec(command: &[OsString]) -> anyhow::Result<ExitCode> {
    let (program, arguments) = command.split_first().context("no program is named")?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut signals = SignalQueue::catch([SIGINT, SIGTERM, SIGHUP])?;
        let child = tokio::process::Command::new(program).args(arguments).spawn();
        let mut child = child.with_context(|| format!("can't run {}", program.display()))?;
        let pid = Pid::from_raw(child.id().context("it has ended")?.cast_signed());
        loop {
            tokio::select! {
                status = child.wait() => return Ok(exit_code(status?).into()),
                number = signals.next() => kill(pid, if number == SIGINT { Signal::SIGINT } else { Signal::SIGTERM })?,
            }
        }
    })
}

/// A temporary cluster, its directory, and the extension that apps load, if one is named.
struct Testbed {
    extension: Option<PathBuf>,
    cluster: LocalCluster,
    leader: u64,
    /// Dropped after `cluster`, so that the relay runs until the nodes have stopped.
    _relay: Option<DelayRelay>,
    /// Dropped last.
    dir: TempDir,
}

impl Testbed {
    /// Starts this many nodes, with extra environment variables.
    fn start(extension: Option<&Path>, nodes: u32, env: &[(&str, &str)]) -> anyhow::Result<Testbed> {
        Testbed::with_round_trip(extension, nodes, env, Duration::ZERO)
    }

    /// Like `start`, and adds `round_trip` to each round trip between two nodes.
    fn with_round_trip(
        extension: Option<&Path>,
        nodes: u32,
        env: &[(&str, &str)],
        round_trip: Duration,
    ) -> anyhow::Result<Testbed> {
        let dir = directory()?;
        let mut cluster = LocalCluster::new(&std::env::current_exe()?, dir.path(), nodes.into())?;
        for node in &mut cluster.nodes {
            node.env.extend(env.iter().map(|&(name, value)| (name.into(), value.into())));
            // Otherwise leadership would move to the follower whose writes are being measured.
            node.flags.extend(["--leader", "manual"].map(String::from));
        }
        let relay = if round_trip.is_zero() {
            cluster.start()?;
            None
        } else {
            Some(DelayRelay::start_cluster(&mut cluster, round_trip)?)
        };
        let leader = cluster.wait_leader()?;
        Ok(Testbed { extension: extension.map(Path::to_owned), cluster, leader, _relay: relay, dir })
    }

    /// A node that doesn't lead, if there is one.
    fn follower(&self) -> Option<u64> {
        self.cluster.nodes.iter().map(|node| node.id).find(|&id| id != self.leader)
    }

    /// Opens a database on a node, as an app does.
    fn open(&self, node: u64, name: &str) -> anyhow::Result<Connection> {
        self.open_with(node, name, "")
    }

    /// Like `open`, with further URI parameters, each of which begins with `&`.
    fn open_with(&self, node: u64, name: &str, parameters: &str) -> anyhow::Result<Connection> {
        let path = std::path::absolute(self.cluster.node(node)?.database(name))?;
        let extension = find_extension(self.extension.as_deref())?;
        connection::open(Some(&extension), &format!("file:{}?vfs=quire{parameters}", path.display()))
    }
}

impl Drop for Testbed {
    /// Stops the nodes gracefully, as a profiler writes its counts at exit.
    fn drop(&mut self) {
        let running: Vec<_> =
            self.cluster.nodes.iter().filter(|node| node.is_running()).map(|node| node.id).collect();
        for &id in &running {
            // A node that doesn't exit is killed with the cluster.
            let _ = self.cluster.node(id).and_then(|node| node.signal(Signal::SIGTERM));
        }
        for id in running {
            let _ = self.cluster.wait_exit(id, EXIT_TIMEOUT);
        }
    }
}

/// A temporary directory in the working directory.
fn directory() -> anyhow::Result<TempDir> {
    Ok(tempfile::Builder::new().prefix("quire-bench-").tempdir_in(".")?)
}

/// A plain SQLite database whose commits are durable, as Quire's are.
fn plain(dir: &Path) -> anyhow::Result<Connection> {
    let plain = Connection::open(dir.join("plain.db"))?;
    plain.pragma_update(None, "journal_mode", "wal")?;
    plain.pragma_update(None, "synchronous", "full")?;
    Ok(plain)
}

/// The throughput and latencies of a repeated operation.
struct Round {
    per_second: f64,
    /// Sorted, shortest first.
    latencies: Vec<Duration>,
}

impl Round {
    fn new(mut latencies: Vec<Duration>, took: Duration) -> Round {
        latencies.sort_unstable();
        Round { per_second: latencies.len() as f64 / took.as_secs_f64(), latencies }
    }

    /// Repeats `act` for this long.
    fn measure(length: Duration, mut act: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<Round> {
        let began = Instant::now();
        let mut latencies = Vec::new();
        while began.elapsed() < length {
            let start = Instant::now();
            act()?;
            latencies.push(start.elapsed());
        }
        Ok(Round::new(latencies, began.elapsed()))
    }

    fn quantile(&self, q: f64) -> Duration {
        let n = (self.latencies.len() as f64 * q) as usize;
        self.latencies.get(n.min(self.latencies.len().saturating_sub(1))).copied().unwrap_or_default()
    }

    fn micros(&self, q: f64) -> u64 {
        self.quantile(q).as_micros() as u64
    }
}

/// One-row commits of one app.
fn commits(app: &Connection, length: Duration) -> anyhow::Result<Round> {
    Round::measure(length, || ONE_PAGE.commit(app))
}

/// One-row commits of several apps at the same time, each in its own thread. Returns a round for each.
fn concurrent_commits(apps: &mut [Connection], length: Duration) -> anyhow::Result<Vec<Round>> {
    std::thread::scope(|scope| {
        let running: Vec<_> = apps.iter_mut().map(|app| scope.spawn(move || commits(app, length))).collect();
        running.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a writer has failed"))?).collect()
    })
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    sorted
}

/// The median of the rounds' figures.
fn median_of(values: impl Iterator<Item = f64>) -> f64 {
    let sorted = sorted(values);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
