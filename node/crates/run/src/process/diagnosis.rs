//! Explains why an unsupervised app can't write: it opens a database with a SQLite that lacks the extension.
//!
//! Such a SQLite is refused by the node's locks, or by the guard of a database that doesn't exist yet
//! ([`quire_node_engine::db::storage::creation::guard`]), and neither can report the refusal. So inotify reports when a
//! database is opened, and the app's processes are inspected then. For each database that it opens, the extension
//! leaves a mark in the process's memory mappings.

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::unistd::geteuid;
use quire_node_core::faults::FaultCause;
use quire_node_engine::db::storage::side_file::side_path;
use quire_node_local::faults::{self, RaisedFault};
use quire_node_local::{note, procfs};
use quire_vfs::gate::lock::{gate_path, is_marked_in};
use quire_vfs::shim::vfs::{is_empty_file, is_uncreated};
use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Once;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};

/// The minimum interval between inspections. It grows by a quarter with each inspection, within these bounds.
const MIN_INSPECTION_INTERVAL: Duration = Duration::from_millis(2);
const MAX_INSPECTION_INTERVAL: Duration = Duration::from_secs(5);

/// An app that fails within this time may have failed while it set up its database.
const STARTUP_TIME: Duration = Duration::from_secs(120);

/// The databases and the extension that an app is expected to use.
#[derive(Clone, Debug)]
pub(crate) struct ExpectedSetup {
    /// The directory of the node's databases.
    pub databases: PathBuf,
    /// The app's own databases in that directory.
    pub own: Vec<PathBuf>,
    /// The path of this version's extension, which is known to leave marks.
    pub extension: PathBuf,
    /// What the user can do about a SQLite without the extension.
    pub remedy: String,
}

struct Events(Inotify);

impl AsRawFd for Events {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

/// The diagnosis of one run of the app.
pub(crate) struct Diagnosis {
    /// `None` if there is nothing to diagnose.
    expectation: Option<ExpectedSetup>,
    is_reported: bool,
    /// The process that lacks the extension, for as long as it runs.
    culprit: Option<(u32, RaisedFault)>,
    began: Instant,
    /// The app's databases that didn't exist when it began.
    new_databases: Vec<PathBuf>,
    /// Reports opened files. `None` if inotify is unavailable; inspections are then periodic.
    events: Option<AsyncFd<Events>>,
    /// The files of the app's databases that were opened, by any process.
    opened: BTreeSet<PathBuf>,
    interval: Duration,
    next: Instant,
}

impl Diagnosis {
    pub(crate) fn new(expectation: Option<ExpectedSetup>) -> Diagnosis {
        let events = expectation.as_ref().and_then(|expectation| {
            let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok()?;
            inotify.add_watch(&expectation.databases, AddWatchFlags::IN_OPEN).ok()?;
            // SAFETY: the instance owns its descriptor, which stays open until it is dropped.
            unsafe { AsyncFd::register(Events(inotify)) }.ok()
        });
        let own = expectation.iter().flat_map(|expectation| &expectation.own);
        let new_databases = own.filter(|database| is_uncreated(database)).cloned().collect();
        Diagnosis {
            expectation,
            new_databases,
            is_reported: false,
            culprit: None,
            began: Instant::now(),
            events,
            opened: BTreeSet::new(),
            interval: MIN_INSPECTION_INTERVAL,
            next: Instant::now(),
        }
    }

    /// Returns when the app's processes should be inspected. Cancel safe.
    pub(crate) async fn due(&mut self) {
        if self.expectation.is_none() {
            return std::future::pending().await;
        }
        loop {
            sleep_until(self.next).await;
            let Some(events) = self.events.as_ref().filter(|_| self.culprit.is_none()) else { return };
            match events.readable().await {
                Ok(mut ready) => ready.clear_ready(),
                Err(_) => return,
            }
            if self.read_events() {
                return;
            }
            self.next = Instant::now() + self.interval;
        }
    }

    /// Returns whether a database may have been opened since the last call.
    fn read_events(&mut self) -> bool {
        let (Some(events), Some(expectation)) = (&self.events, &self.expectation) else { return false };
        let mut was_opened = false;
        // This loop ends, as the kernel's event queue is bounded.
        while let Ok(batch) = events.get_ref().0.read_events() {
            for event in batch {
                let file = expectation.databases.join(event.name.unwrap_or_default());
                was_opened |= file.extension().is_some_and(|extension| extension == "db")
                    || event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW);
                if expectation.own.iter().any(|own| *own == file || gate_path(own) == file) {
                    self.opened.insert(file);
                }
            }
        }
        was_opened
    }

    /// Inspects these processes and their descendants.
    pub(crate) fn inspect(&mut self, app: &[u32]) {
        self.interval = MAX_INSPECTION_INTERVAL.min(self.interval * 5 / 4);
        self.next = Instant::now() + self.interval;
        let Some(expectation) = &self.expectation else { return };
        let mut processes = procfs::with_descendants(app);
        if let Some((pid, _)) = &self.culprit
            && processes.contains(pid)
            && runs_same_program(*pid, app)
        {
            return;
        }
        processes.sort_by_cached_key(|pid| !runs_same_program(*pid, app));
        let lacks_extension = |pid: u32| {
            // A SQLite that writes opens the file to read and write, unlike a program that creates or copies it.
            let open = procfs::databases(pid, &expectation.databases, 0o600);
            // Read the mappings after the descriptors, as the extension leaves its mark before it opens a database. An
            // exiting process has no mappings.
            let maps = std::fs::read(format!("/proc/{pid}/maps")).ok().filter(|maps| !maps.is_empty())?;
            let maps = String::from_utf8_lossy(&maps);
            let found =
                open.into_iter().find(|database| !expectation.is_opened_with_extension(&maps, database))?;
            Some(format!(
                "{} has opened {} without the extension, so its",
                procfs::process(pid),
                found.display()
            ))
        };
        let found = processes.into_iter().find_map(|pid| Some((pid, lacks_extension(pid)?)));
        self.culprit = found.map(|(pid, found)| {
            // An open proves no write. Another program than the app's, such as `sqlite3`, may only read.
            let cause =
                if runs_same_program(pid, app) { FaultCause::WritesRefused } else { FaultCause::CallRefused };
            (pid, faults::raise(cause, &self.report(&found), faults::SEE_OUTPUT))
        });
    }

    /// Runs a final check after the app has exited, as it may have exited before any inspection.
    pub(crate) fn conclude(&mut self, status: ExitStatus) {
        self.read_events();
        let Some(expectation) = self.expectation.clone() else { return };
        let has_failed = status.code().is_some_and(|code| code != 0);
        let lacked_extension = |database: &&PathBuf| {
            let is_stray = !is_uncreated(database) && !side_path(database).exists();
            // The extension opens the gate file, too.
            let is_suspect = self.opened.contains(*database) && !self.opened.contains(&gate_path(database));
            is_stray || is_suspect && has_failed
        };
        if let Some(database) = expectation.own.iter().find(lacked_extension) {
            self.report(&format!(
                "a process has opened {} without the extension. If that was the app, its",
                database.display()
            ));
        }
        if self.is_reported {
            // The refused SQLite has left an empty file, which the app may take for its database at the next start.
            expectation
                .own
                .iter()
                .filter(|it| is_empty_file(it))
                .for_each(|it| drop(quire_node_util::user_files::remove(it)));
        } else if status.code().is_some_and(|code| (1..128).contains(&code))
            && self.began.elapsed() < STARTUP_TIME
        {
            self.new_databases
                .iter()
                .filter(|it| self.opened.contains(*it))
                .for_each(|it| explain_ownership(it));
        }
    }

    /// Completes a message, and prints it unless one was printed before.
    fn report(&mut self, found: &str) -> String {
        let remedy = self.expectation.as_ref().map_or("", |expectation| &expectation.remedy);
        let text = format!("{found} writes fail with \"database is locked\" or \"disk I/O error\". {remedy}");
        if !std::mem::replace(&mut self.is_reported, true) {
            note!("{text}");
        }
        text
    }
}

/// Whether a process is one of the `app`'s own, or runs the same executable, as its workers do.
fn runs_same_program(pid: u32, app: &[u32]) -> bool {
    let program = |pid: u32| std::fs::read_link(format!("/proc/{pid}/exe")).ok();
    let Some(own) = program(pid) else { return app.contains(&pid) };
    app.iter().any(|other| program(*other).as_ref() == Some(&own))
}

/// Explains once that the app can't change the mode of another user's database. A failed `chmod` leaves no trace, so this
/// is said only of a new database: a command that fails on an existing one, such as a migration, has other reasons.
fn explain_ownership(database: &Path) {
    static EXPLAINED: Once = Once::new();
    let user = geteuid();
    if !user.is_root() && database.metadata().is_ok_and(|found| found.uid() != user.as_raw()) {
        EXPLAINED.call_once(|| {
            note!(
                "if the app has failed in chmod (\"Operation not permitted\"): {} belongs to the node's user. Add \
                 --supervise to quire run, which lets that call succeed without effect",
                database.display()
            );
        });
    }
}

impl ExpectedSetup {
    /// Whether a process with these mappings has opened a database through the extension.
    fn is_opened_with_extension(&self, maps: &str, database: &Path) -> bool {
        let own = self.extension.to_string_lossy();
        // The app may bundle its own copy of the extension, which may be too old to leave marks.
        is_marked_in(maps, database)
            || maps.lines().any(|line| line.contains("libquire_vfs") && !line.contains(&*own))
    }
}
