//! Files that a command without `--with` writes on a standby never reach the app. Only the standby's own command can tell
//! them from the files that it receives, so the writer asks it to search, through their heartbeats.

use super::heartbeat::{HeartbeatState, Heartbeats};
use crate::faults;
use crate::files::Files;
use quire_node_core::app::heartbeat::{AppHeartbeat, PrimaryState};
use quire_node_core::faults::FaultCause;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How often the search is repeated while it finds files.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3);
/// After a search, the next one waits this many times as long.
const PAUSE_FACTOR: u32 = 10;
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

/// As the app's command: searches on request, and lists a fault for as long as such files exist.
pub(crate) async fn serve(app: &str, files: &Files, heartbeats: &Heartbeats) -> Infallible {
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
        let began = Instant::now();
        match files.find_strays().await {
            Ok(now) => found = now,
            Err(error) => {
                note!("warning: can't search for files that were written on this standby: {error:#}")
            }
        }
        (searches, pause) = (searches + 2, sleep(PAUSE_FACTOR * began.elapsed()));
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
