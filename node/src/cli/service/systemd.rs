//! Starts the node's and an app's unit, and waits until they work. It asks systemd and the node's gate, as the HTTP API
//! may need credentials.

use super::NODE_UNIT;
use anyhow::{Context as _, anyhow, ensure};
use quire_node_apps::{AppStartup, printable};
use quire_node_archive::store::witness::REMEDY;
use quire_node_client::local_node::SERVICE_DIR;
use quire_node_core::witness::WitnessStatus;
use quire_node_engine::runtime::clock::unix_millis;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An app without a health check often fails right after its start, so it must last this long.
const MIN_UPTIME: Duration = Duration::from_secs(3);
/// Minimum interval between two lines about what is being waited for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Runs a program, and returns its output.
pub(super) fn execute(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("can't run {program}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {}: {}", args.join(" "), error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().into())
}

pub(super) fn systemctl(args: &[&str]) -> anyhow::Result<String> {
    execute("systemctl", args)
}

pub(super) fn exists(unit: &str) -> anyhow::Result<bool> {
    Ok(systemctl(&["show", "--value", "--property=LoadState", unit])? != "not-found")
}

/// The main process of a unit, if it runs.
pub(super) fn main_process(unit: &str) -> anyhow::Result<Option<u32>> {
    let pid = systemctl(&["show", "--value", "--property=MainPID", unit])?.parse()?;
    Ok((pid != 0).then_some(pid))
}

pub(super) fn is_active(unit: &str) -> anyhow::Result<bool> {
    Ok(systemctl(&["show", "--property=ActiveState", unit])? == "ActiveState=active")
}

/// What systemd says about a unit.
struct UnitState {
    /// Identifies its latest start.
    invocation: String,
    /// Such as `start`, `running` or `auto-restart`.
    state: String,
    /// What the service has last reported.
    status: String,
}

impl UnitState {
    fn of(unit: &str) -> anyhow::Result<UnitState> {
        let shown = systemctl(&["show", "--property=InvocationID,SubState,StatusText", unit])?;
        let get = |key| shown.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().to_owned();
        Ok(UnitState {
            invocation: get("InvocationID="),
            state: get("SubState="),
            status: get("StatusText="),
        })
    }
}

/// The units, while they start.
pub(super) struct Starting {
    app_unit: String,
    /// The invocations that are being replaced. Their state says nothing about the new ones.
    replaced: Vec<String>,
    /// In seconds since 1970.
    began: u64,
}

impl Starting {
    /// Restarts the app, and the node if its files have changed or it is down.
    pub(super) fn begin(app_unit: &str, has_node_changed: bool) -> anyhow::Result<Starting> {
        let (node, began) = (UnitState::of(NODE_UNIT)?, unix_millis() / 1000);
        let (mut units, mut replaced) = (vec![app_unit], vec![UnitState::of(app_unit)?.invocation]);
        if !["start-pre", "start", "start-post", "running"].contains(&node.state.as_str()) {
            // systemctl submits one job after the other. The app's would start the node, and the next interrupt that.
            units.insert(0, NODE_UNIT);
            replaced.push(node.invocation);
        } else if has_node_changed {
            units.push(NODE_UNIT);
            replaced.push(node.invocation);
        }
        // Lifts systemd's limit on starts. It fails for a unit that has never run.
        let _ = systemctl(&["reset-failed", NODE_UNIT]);
        systemctl(&[&["restart", "--no-block"], &units[..]].concat())?;
        Ok(Starting { app_unit: app_unit.into(), replaced, began })
    }

    /// Restarts a worker of the app.
    pub(super) fn begin_worker(&self, unit: &str) -> anyhow::Result<Starting> {
        let replaced = vec![UnitState::of(unit)?.invocation];
        systemctl(&["restart", "--no-block", unit])?;
        Ok(Starting { app_unit: unit.into(), replaced, began: self.began })
    }

    pub(super) fn wait_for_node(&self, deadline: Instant) -> anyhow::Result<()> {
        let judge = |unit: UnitState| match unit.state.as_str() {
            "running" => AppStartup::Running,
            _ if unit.status.is_empty() => AppStartup::Waiting("it is starting".into()),
            _ => AppStartup::Waiting(unit.status),
        };
        self.wait(NODE_UNIT, Duration::ZERO, deadline, judge).map(drop)
    }

    /// Returns what the app does on this machine.
    pub(super) fn wait_for_app(
        &self,
        app: &str,
        address: Option<&str>,
        deadline: Instant,
    ) -> anyhow::Result<&'static str> {
        let judge = |_| {
            let startup = quire_node_run::app_startup(Path::new(SERVICE_DIR), app).and_then(|it| it.startup);
            match (startup, address) {
                (None, _) => AppStartup::Waiting("it is preparing its databases".into()),
                (Some(AppStartup::Running), Some(address)) if TcpStream::connect(address).is_err() => {
                    AppStartup::Waiting(format!("nothing listens at --app-addr {address}"))
                }
                (Some(startup), _) => startup,
            }
        };
        let state = self.wait(&self.app_unit, MIN_UPTIME, deadline, judge)?;
        Ok(if state == AppStartup::Standby { "stands by here" } else { "runs here" })
    }

    /// Returns whether the witness is ready. It doesn't wait for a machine that is missing.
    pub(super) fn wait_for_witness(&self, app: &str, deadline: Instant) -> anyhow::Result<bool> {
        let judge = |_| match quire_node_run::app_startup(Path::new(SERVICE_DIR), app).map(|it| it.witness) {
            None => AppStartup::Waiting("it doesn't respond".into()),
            Some(Some(WitnessStatus::Ready { .. })) => AppStartup::Running,
            Some(Some(WitnessStatus::Refused { why })) => AppStartup::Failed(format!("{why}. {REMEDY}")),
            Some(Some(WitnessStatus::NotReady { why })) => {
                AppStartup::Waiting(format!("the witness isn't ready: {why}"))
            }
            Some(_) => AppStartup::Standby,
        };
        Ok(self.wait(NODE_UNIT, Duration::ZERO, deadline, judge)? == AppStartup::Running)
    }

    /// Waits until a unit has worked for `uptime`.
    fn wait(
        &self,
        unit: &str,
        uptime: Duration,
        deadline: Instant,
        judge: impl Fn(UnitState) -> AppStartup,
    ) -> anyhow::Result<AppStartup> {
        let (mut since, mut shown_at, mut shown) = (Instant::now(), Instant::now(), String::new());
        loop {
            let now = UnitState::of(unit)?;
            let startup = match now.state.as_str() {
                state if state.starts_with("stop") && self.replaced.contains(&now.invocation) => {
                    AppStartup::Waiting("its earlier process is stopping".into())
                }
                _ if now.invocation.is_empty() || self.replaced.contains(&now.invocation) => {
                    AppStartup::Waiting("systemd hasn't started it yet".into())
                }
                "failed" | "auto-restart" | "dead" => AppStartup::Failed("its process has exited".into()),
                _ => judge(now),
            };
            match startup {
                AppStartup::Failed(why) => return Err(self.failure(unit, &format!("has failed: {why}"))),
                AppStartup::Waiting(why) if Instant::now() >= deadline => {
                    return Err(self.failure(unit, &format!("doesn't work yet: {why}")));
                }
                AppStartup::Waiting(why) => {
                    since = Instant::now();
                    if shown_at.elapsed() >= PROGRESS_INTERVAL && why != shown {
                        eprintln!("quire: waiting for {unit}: {}", printable(&why));
                        (shown_at, shown) = (since, why);
                    }
                }
                works if since.elapsed() >= uptime => return Ok(works),
                _ => {}
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// The last lines that a unit has logged since this start.
    fn log(&self, unit: &str, lines: u32) -> String {
        let (since, lines) = (format!("--since=@{}", self.began), format!("--lines={lines}"));
        let _ = execute("journalctl", &["--sync"]);
        execute("journalctl", &["--quiet", "--output=cat", &lines, &since, "--unit", unit])
            .unwrap_or_default()
    }

    /// Repeats the warnings of the app's command, such as that it has set this machine's data aside.
    pub(super) fn print_warnings(&self) {
        let log = self.log(&self.app_unit, 1000);
        let is_warning =
            |line: &&str| line.starts_with("quire: warning") || line.starts_with("quire: ATTENTION");
        log.lines().filter(is_warning).for_each(|line| eprintln!("{}", printable(line)));
    }

    /// Prints the end of the unit's log, which has the cause.
    fn failure(&self, unit: &str, what: &str) -> anyhow::Error {
        self.log(unit, 20).lines().for_each(|line| eprintln!("  {}", printable(line)));
        anyhow!(
            "{unit} {what}. It stays installed, and keeps trying: see `journalctl -u {unit}`, then run this command again, or \
             `quire service remove`"
        )
    }
}
