//! Machines and releases on which the app starts differently, and what its clients and the status may show meanwhile.
//!
//! A [`Scenario`] gives some starts a [`Defect`], and then causes one. `fixture/starts.rs` runs it, and checks that:
//!
//! - the app ends up serving if a machine can serve it, while the defect lasts;
//! - a move fails exactly if the start is broken, and then returns to the machine, release and variables that it left;
//! - a slow start doesn't degrade the status;
//! - a planned event fails no request, if a machine that stays up can serve the app.

use super::super::verdict;
use super::fixture::now;
use crate::{StopOnDrop, http};
use anyhow::ensure;
use quire_raft::rng::Rng;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// How long the proxy promises to wait for a start. On a busy machine, a start may take longer.
const HOLD_TIME: Duration = Duration::from_secs(20);
/// The findings that call a running app broken.
const BROKEN_CAUSES: [&str; 2] = ["app-unhealthy", "app-not-listening"];

/// What is wrong with a start. `defects.py` acts it out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The app exits before it listens.
    Exits,
    /// It responds with 500.
    Errors,
    /// It responds with 503 at first, and then works.
    Slow,
}

impl Defect {
    /// Each of them.
    pub const ALL: [Defect; 3] = [Defect::Exits, Defect::Errors, Defect::Slow];

    /// Its name for the app.
    pub fn name(self) -> &'static str {
        match self {
            Defect::Exits => "exits",
            Defect::Errors => "errors",
            Defect::Slow => "slow",
        }
    }
}

/// What a rolling update brings. `fixture/updates.rs` runs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Image {
    /// It works.
    Sound,
    /// Its release command fails.
    FailingCommand,
    /// Its app has this defect.
    Defective(Defect),
}

impl Image {
    /// Each of them.
    pub const ALL: [Image; 5] = [
        Image::Sound,
        Image::FailingCommand,
        Image::Defective(Defect::Exits),
        Image::Defective(Defect::Errors),
        Image::Defective(Defect::Slow),
    ];

    /// Whether its start passes.
    pub fn works(self) -> bool {
        matches!(self, Image::Sound | Image::Defective(Defect::Slow))
    }

    /// The name of its defect, for the app and its release command.
    pub fn defect(self) -> &'static str {
        match self {
            Image::Sound => "",
            Image::FailingCommand => "command",
            Image::Defective(defect) => defect.name(),
        }
    }
}

/// What has the defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Whichever machine starts the app next.
    NextMachine,
    /// All machines but the active one.
    Standbys,
    /// A release, to which every machine's link is switched. A move deploys it before the event.
    Release,
    /// Every machine's variables, which are deployed likewise.
    Variables,
}

/// What ends the app on the active machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// `quire app move`.
    Move,
    /// SIGTERM of the node, as in an upgrade.
    StopNode,
    /// SIGTERM of the command, and then of the node.
    Reboot,
    /// SIGKILL of the app.
    KillApp,
    /// SIGKILL of all processes.
    KillMachine,
}

/// A start with a defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scenario(pub Defect, pub Scope, pub Event);

impl Scenario {
    /// Each defect in each scope, with the events spread evenly over them.
    pub fn sample(rng: &mut Rng) -> Vec<Scenario> {
        let mut events = [Event::Move, Event::StopNode, Event::Reboot, Event::KillApp, Event::KillMachine];
        rng.shuffle(&mut events);
        let mut all = Vec::new();
        for scope in [Scope::NextMachine, Scope::Standbys, Scope::Release, Scope::Variables] {
            for defect in Defect::ALL {
                all.push(Scenario(defect, scope, events[all.len() % events.len()]));
            }
        }
        all
    }
}

/// What must hold during an event.
#[derive(Debug, Default)]
pub struct Expectations {
    /// The proxies through which every request succeeds.
    pub proxies: Vec<String>,
    /// The HTTP addresses of the nodes that never call the app broken.
    pub nodes: Vec<String>,
}

impl Expectations {
    /// Checks them for as long as `event` runs. Returns its result, and the violations.
    pub fn check_during<T>(&self, event: impl FnOnce() -> T) -> (T, Vec<String>) {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let mut clients = Vec::new();
            for proxy in &self.proxies {
                clients.push(scope.spawn(|| repeat(request_page, proxy, &stop)));
            }
            for node in &self.nodes {
                clients.push(scope.spawn(|| repeat(check_verdict, node, &stop)));
            }
            let guard = StopOnDrop(&stop);
            let result = event();
            drop(guard);
            (result, clients.into_iter().filter_map(|client| client.join().unwrap()).collect())
        })
    }
}

/// Repeats a check until `stop`, and describes its failures.
fn repeat(check: fn(&str) -> anyhow::Result<()>, address: &str, stop: &AtomicBool) -> Option<String> {
    let (mut count, mut failures) = (0, Vec::new());
    while !stop.load(Relaxed) {
        count += 1;
        let began = now();
        if let Err(why) = check(address) {
            failures.push(format!("from {began:.1?} to {:.1?}: {why:#}", now()));
        }
        sleep(REQUEST_INTERVAL);
    }
    let first = failures.first()?;
    Some(format!("{} of {count} checks of {address} have failed, the first {first}", failures.len()))
}

fn request_page(proxy: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    let response = http::request(proxy, "GET", "/", &[], b"")?;
    let is_from_proxy = response.header("deployment").is_none();
    if is_from_proxy && began.elapsed() >= HOLD_TIME {
        println!("{proxy} has held a request for {:.1?}, and then refused it", began.elapsed());
        return Ok(());
    }
    ensure!(response.status == 200, "a planned event has failed a request: {response:?}");
    Ok(())
}

fn check_verdict(node: &str) -> anyhow::Result<()> {
    // A node that is too busy to respond claims nothing.
    let Ok(verdict) = verdict::fetch(node) else { return Ok(()) };
    for finding in verdict["findings"].as_array().into_iter().flatten() {
        let calls_broken = BROKEN_CAUSES.iter().any(|cause| finding["cause"] == *cause);
        ensure!(
            !calls_broken || !verdict::is_failing(finding),
            "a slow start has degraded the status: {finding}"
        );
    }
    Ok(())
}
