//! Files that a command without `--with` writes on a standby never reach the app. Only the standby's own command can tell
//! them from the files that it receives, so the writer asks it to search, through their heartbeats. A periodic search finds
//! the files of programs that don't run under `quire run`.

use super::heartbeat::{HeartbeatState, Heartbeats};
use crate::faults;
use crate::files::Files;
use quire_node_core::app::heartbeat::{AppHeartbeat, PrimaryState};
use quire_node_core::faults::{FaultCause, Severity};
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How often the search is repeated while it finds files.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3);
/// After a search, the next one waits this many times as long.
const PAUSE_FACTOR: u32 = 10;
/// The least time between periodic searches while they find nothing.
const PERIODIC_INTERVAL: Duration = Duration::from_secs(60);
/// Limits periodic searches to a hundredth of the time, as a takeover has to wait for a running one.
const PERIODIC_PAUSE_FACTOR: u32 = 100;
/// How long a command waits for the result. The status shows a later one.
const RESULT_TIMEOUT: Duration = Duration::from_secs(5);

fn describe(app: &str, files: &[String]) -> Option<String> {
    (!files.is_empty()).then(|| {
        format!(
            "files were written on this standby, so {app} doesn't have them. Run jobs with `quire run --with {app}`. Move \
             these to the active machine, or delete them: {}",
            files.join(", ")
        )
    })
}

/// Updates `found`, and returns how long that took.
async fn search(files: &Files, is_for_job: bool, found: &mut Vec<String>) -> Duration {
    // A long copy must not count, or it would postpone the next search.
    files.wait_idle().await;
    let began = Instant::now();
    match files.find_strays(is_for_job).await {
        Ok(now) => *found = now,
        Err(error) => note!("warning: can't search for files that were written on this standby: {error:#}"),
    }
    began.elapsed()
}

/// As the app's command: lists a fault for as long as such files exist.
pub(crate) async fn serve(app: &str, files: &Files, heartbeats: &Heartbeats) -> Infallible {
    tokio::select! {
        never = search_on_request(app, files, heartbeats) => never,
        never = search_periodically(app, files) => never,
    }
}

/// Only warns: the writer may be a deployment or logrotate, whose files the app doesn't miss.
async fn search_periodically(app: &str, files: &Files) -> Infallible {
    let (mut found, mut _fault, mut duration) = (Vec::new(), None, Duration::ZERO);
    loop {
        let interval = if found.is_empty() { PERIODIC_INTERVAL } else { REPEAT_INTERVAL };
        sleep(interval.max(PERIODIC_PAUSE_FACTOR * duration)).await;
        duration = search(files, false, &mut found).await;
        _fault = describe(app, &found)
            .map(|problem| faults::raise_at(Severity::Warning, FaultCause::StrayFiles, &problem));
    }
}

async fn search_on_request(app: &str, files: &Files, heartbeats: &Heartbeats) -> Infallible {
    let publish = |searches, found: &[String]| {
        heartbeats.update(|next| {
            next.primary.iter_mut().for_each(|it| (it.searches, it.stray_files) = (searches, found.to_vec()));
        });
    };
    let (mut searches, mut found, mut _fault, mut pause) = (0, Vec::new(), None, sleep(Duration::ZERO));
    loop {
        let wanted =
            heartbeats.wait_for(|state| (state.response.as_ref()?.wanted_searches > searches).then_some(()));
        if timeout(REPEAT_INTERVAL, wanted).await.is_err() && found.is_empty() {
            continue;
        }
        pause.await;
        // A command that still sees the even number has made its changes before this search.
        publish(searches + 1, &found);
        heartbeats.wait_for(|state| (state.sent.primary.as_ref()?.searches > searches).then_some(())).await;
        let duration = search(files, true, &mut found).await;
        (searches, pause) = (searches + 2, sleep(PAUSE_FACTOR * duration));
        _fault = describe(app, &found).map(|problem| faults::raise(FaultCause::StrayFiles, &problem));
        publish(searches, &found);
    }
}

/// As another command: has an app's standby search, and describes what that finds.
pub(super) async fn request(data_dir: &Path, app: &str) -> Option<String> {
    let heartbeats =
        Heartbeats::start(data_dir, AppHeartbeat { app: app.to_owned(), ..AppHeartbeat::default() });
    let primary =
        |state: &HeartbeatState| -> Option<PrimaryState> { state.response.clone()?.primary?.primary };
    let searched = async {
        let first = heartbeats.wait_for(|state| (state.sent.app == app).then(|| primary(state))).await?;
        let wanted = first.searches.next_multiple_of(2) + 2;
        heartbeats.update(|next| next.wanted_searches = wanted);
        Some(heartbeats.wait_for(|state| primary(state).filter(|now| now.searches >= wanted)).await)
    };
    describe(app, &timeout(RESULT_TIMEOUT, searched).await.ok()??.stray_files)
}
