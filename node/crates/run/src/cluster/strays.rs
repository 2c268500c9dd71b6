//! Files that a runner without `--with` writes on a standby never reach the app. Only the standby's own runner can tell
//! them from the files that it receives, so the writer asks it to search, through their heartbeats. A periodic search finds
//! the files of programs that don't run under `quire run`.

use super::heartbeat::{HeartbeatState, Heartbeats};
use quire_node_apps::heartbeat::{AppHeartbeat, PrimaryState};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_files::Files;
use quire_node_local::faults::{self, Remediable};
use quire_node_local::note;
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
/// A search may have been slow only because the disk had stalled.
const MAX_PERIODIC_PAUSE: Duration = Duration::from_secs(600);
/// How long a runner waits for the result. The status shows a later one.
const RESULT_TIMEOUT: Duration = Duration::from_secs(5);

fn describe(app: &str, files: &[String]) -> Option<Remediable> {
    (!files.is_empty()).then(|| Remediable {
        problem: format!("files were written on this standby, so {app} doesn't have them"),
        remedy: format!(
            "Run jobs with `quire run --with {app}`. Move these to the active machine, or delete them: {}",
            files.join(", ")
        ),
    })
}

fn describe_failure(error: &anyhow::Error) -> String {
    format!("can't search for files that were written on this standby: {error:#}")
}

/// The files that a search has found, and how long it took.
type SearchResult = (anyhow::Result<Vec<String>>, Duration);

async fn search(files: &Files, job_began: Option<i64>) -> SearchResult {
    // A long copy must not count, or it would postpone the next search.
    files.wait_idle().await;
    let began = Instant::now();
    (files.check_strays(job_began).await, began.elapsed())
}

/// As the app's runner: lists a fault for as long as such files exist.
pub(crate) async fn serve(app: &str, files: &Files, heartbeats: &Heartbeats) -> Infallible {
    tokio::select! {
        never = search_on_request(app, files, heartbeats) => never,
        never = search_periodically(app, || search(files, None)) => never,
    }
}

/// Only a hint: the writer may be a deployment or logrotate, whose files the app doesn't miss.
async fn search_periodically<F: Future<Output = SearchResult>>(
    app: &str,
    search: impl Fn() -> F,
) -> Infallible {
    let (mut pause, mut _fault) = (PERIODIC_INTERVAL, None);
    loop {
        sleep(pause).await;
        let (found, duration) = search().await;
        let problem = match found {
            Ok(found) => describe(app, &found),
            Err(error) => Some(Remediable {
                problem: describe_failure(&error),
                remedy: "Check its directories of --files".into(),
            }),
        };
        let interval = if problem.is_none() { PERIODIC_INTERVAL } else { REPEAT_INTERVAL };
        pause = (PERIODIC_PAUSE_FACTOR * duration).clamp(interval, MAX_PERIODIC_PAUSE);
        _fault =
            problem.map(|it| faults::raise_at(Severity::Ok, FaultCause::StrayFiles, &it.problem, &it.remedy));
    }
}

async fn search_on_request(app: &str, files: &Files, heartbeats: &Heartbeats) -> Infallible {
    let publish = |searches, found: &[String]| {
        heartbeats.update(|next| {
            next.primary.iter_mut().for_each(|it| (it.searches, it.stray_files) = (searches, found.to_vec()));
        });
    };
    let (mut searches, mut found, mut _fault, mut pause) = (0, Vec::new(), None, sleep(Duration::ZERO));
    // The start of the earliest job whose files may still be here.
    let mut began = i64::MAX;
    loop {
        let requested = move |state: &HeartbeatState| {
            let response = state.response.as_ref()?;
            (response.wanted_searches > searches).then_some(response.job_began)
        };
        match timeout(REPEAT_INTERVAL, heartbeats.wait_for(requested)).await {
            Ok(job_began) => began = began.min(job_began),
            Err(_) if found.is_empty() => continue,
            Err(_) => {}
        }
        pause.await;
        // A runner that still sees the even number has made its changes before this search.
        publish(searches + 1, &found);
        heartbeats.wait_for(|state| (state.sent.primary.as_ref()?.searches > searches).then_some(())).await;
        if let Some(response) = heartbeats.state().response
            && response.wanted_searches > 0
        {
            began = began.min(response.job_began);
        }
        let (result, duration) = search(files, Some(began)).await;
        match result {
            Ok(now) if now.is_empty() => (found, began) = (now, i64::MAX),
            Ok(now) => found = now,
            Err(error) => note!("warning: {}", describe_failure(&error)),
        }
        (searches, pause) = (searches + 2, sleep(PAUSE_FACTOR * duration));
        _fault =
            describe(app, &found).map(|it| faults::raise(FaultCause::StrayFiles, &it.problem, &it.remedy));
        publish(searches, &found);
    }
}

/// As another runner: has an app's standby search, and describes what that finds.
pub(super) async fn request(data_dir: &Path, app: &str, job_began: i64) -> Option<String> {
    // The first heartbeat asks already, so that the next search to begin knows of this job.
    let heartbeats = Heartbeats::start(
        data_dir,
        AppHeartbeat { app: app.to_owned(), wanted_searches: 1, job_began, ..AppHeartbeat::default() },
    );
    let primary =
        |state: &HeartbeatState| -> Option<PrimaryState> { state.response.clone()?.primary?.primary };
    let searched = async {
        let first = heartbeats.wait_for(|state| (state.sent.app == app).then(|| primary(state))).await?;
        let wanted = first.searches.next_multiple_of(2) + 2;
        heartbeats.update(|next| next.wanted_searches = wanted);
        Some(heartbeats.wait_for(|state| primary(state).filter(|now| now.searches >= wanted)).await)
    };
    describe(app, &timeout(RESULT_TIMEOUT, searched).await.ok()??.stray_files).map(|it| it.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn a_search_that_stalls_and_fails_is_reported_and_repeated() {
        let first = Cell::new(Some((Err(anyhow::anyhow!("I/O error")), Duration::from_secs(60))));
        let search = || std::future::ready(first.take().unwrap_or((Ok(Vec::new()), Duration::ZERO)));
        let mut searches = std::pin::pin!(search_periodically("shop", search));
        let fault = || faults::current().into_iter().find(|fault| fault.cause == FaultCause::StrayFiles);
        let _ = timeout(2 * PERIODIC_INTERVAL, &mut searches).await;
        assert!(fault().unwrap().problem.ends_with("I/O error"));
        let _ = timeout(MAX_PERIODIC_PAUSE, &mut searches).await;
        assert_eq!(fault(), None);
    }
}
