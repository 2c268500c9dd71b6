//! `POST /apps/revert?app=NAME&at=TIME`: returns an app's databases, catalog and files to one log index.
//!
//! 1. Find each database's state in the archive. A point within an earlier revert stands for that revert's end. With
//!    `preview`, that is all.
//! 2. Stop the app, and wait until its last state is archived, so that the revert can be undone.
//! 3. Commit each state. After an interruption the app stays stopped, and the next request writes all of them again.
//! 4. Let the app start.

use super::common::{self, ARCHIVE_TIMEOUT, Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::upload::LoadPermit;
use super::{Params, apps, body};
use crate::backup::app::{catalog_names, catalog_without, disown_files, has_all_files};
use crate::backup::file_rows::revert_rows;
use crate::events::restore_event;
use axum::extract::State;
use quire_node_apps::record::AppRecord;
use quire_node_archive::history::point_in_time::{PointInTime, rfc3339};
use quire_node_archive::history::view::HistoricalView;
use quire_node_engine::cluster::apps::revert::RevertHandle;
use quire_node_engine::cluster::catalog;
use quire_node_engine::gate::own::WriteTarget;
use quire_node_engine::uploader::resolver::{await_archived, settled_time};
use quire_node_load::Overwrite;
use quire_node_util::name::{CATALOG_SUFFIX, FILES_SUFFIX};
use quire_vfs::fault;
use rusqlite::Connection;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// `quire run` reports at most this many `--db`.
const MAX_RECORDED: usize = 16;

/// The last entry of each database, and its time. Those without a state are left out.
type States = BTreeMap<String, (u64, u64)>;

pub(super) async fn revert(State(api): ApiState, params: Params) -> HttpResult {
    let (at, timeout) = (common::point_in_time(&params, "at")?, common::operation_timeout(&params)?);
    let ((app, record), permit) = (apps::find(&api, &params).await?, api.load_permit()?);
    let at = at.resolve(settled_time(&api.node).await).unwrap_or(at);
    let mut states = Box::pin(find_states(&api, app, &record, at)).await?;
    if let Some(end) = end_of_partial_revert(&record, &states, at) {
        states = Box::pin(find_states(&api, app, &record, PointInTime::Entry(end))).await?;
    }
    let (index, time) = states.values().max().copied().ok_or(format!("{app} has no data"))?;
    let names = Vec::from_iter(states.keys());
    let mut response =
        json!({ "app": app, "at": { "index": index, "time": rfc3339(time) }, "databases": names });
    if !params.flag("preview") {
        let reverted = Box::pin(run(&api, &permit, app, &states, index, timeout)).await;
        let explain = |Refused(code, why)| match api.node.app_record(app).and_then(|record| record.revert) {
            Some(revert) => {
                Refused(code, format!("{why}. {app} stays stopped for the revert: {}", revert.remedy(app)))
            }
            None => Refused(code, why),
        };
        let undo = reverted.map_err(explain)?;
        response["undo"] = undo.into();
        let what = format!("a revert of app {app} from entry {undo} to entry {index}");
        let mut subjects = record.databases();
        if subjects.is_empty() {
            subjects.insert(format!("{app}{FILES_SUFFIX}"));
        }
        for name in subjects {
            api.events.record(restore_event(&name, &what, None));
        }
    }
    Ok(body(&response, params.flag("pretty")))
}

/// The end of the revert that these states may have only a part of. A later point is kept, as that end may have expired.
fn end_of_partial_revert(record: &AppRecord, states: &States, at: PointInTime) -> Option<u64> {
    let revert = record.revert_of(states.values().max()?.0)?;
    let is_before_end = match at {
        PointInTime::Entry(index) => index < revert.end,
        PointInTime::Time(time) => time < revert.end_time,
        PointInTime::Newest | PointInTime::Ago(_) => false,
    };
    is_before_end.then_some(revert.end)
}

async fn find_states(api: &Api, app: &str, record: &AppRecord, at: PointInTime) -> Result<States, Refused> {
    if !record.nodes.values().any(|declared| declared.single) {
        return Err(format!(
            "{app} runs without --single, so only you can stop it; then use `quire db revert`"
        )
        .into());
    }
    let (node, files, mut states) = (&api.node, format!("{app}{FILES_SUFFIX}"), States::new());
    if node.archive().url().is_some() {
        archive_all(api).await?;
    }
    let mut named = record.databases();
    if named.len() >= MAX_RECORDED {
        return Err(format!("only the first {MAX_RECORDED} databases of {app} are recorded; stop it, and use `quire db revert` with one index for all").into());
    }
    named.extend(node.registry().id_of(&files).map(|_| files.clone()));
    let mut pending = Vec::from_iter(named.iter().cloned());
    while let Some(name) = pending.pop() {
        quire_node_util::name::check(&name).map_err(|why| why.to_string())?;
        let id = node.registry().id_of(&name);
        let is_written =
            id.is_some_and(|id| node.context().heads().get(id).is_none_or(|head| head.last > id.0));
        match api.sql.views.begins_after(node, &name, at, ARCHIVE_TIMEOUT).await? {
            // It was an empty file of `--dir`, and is deleted.
            Some(true) if !named.contains(&name) => {}
            None if !is_written => {}
            _ => {
                let view = api.historical_view(&name, at).await?;
                if id.is_some() {
                    // Fails if the replica is unusable, or has another page size.
                    catalog::open(node, &name, false, Some(view.page_size())).await?;
                }
                let is_new = states.insert(name.clone(), (view.index, view.time)).is_none();
                if name == files && !read(view.clone(), has_all_files).await? {
                    return Err(format!(
                        "the files of {app} weren't imported yet at {at}; give a later time"
                    )
                    .into());
                } else if name.ends_with(CATALOG_SUFFIX) && is_new {
                    pending.extend(read(view, |catalog| catalog_names(catalog, false)).await?);
                }
            }
        }
    }
    Ok(states)
}

async fn archive_all(Api { node, .. }: &Api) -> Result<(), Refused> {
    Ok(await_archived(node, node.dispatched_index(), Instant::now() + ARCHIVE_TIMEOUT).await?)
}

async fn read<T: Send + 'static>(
    view: Arc<HistoricalView>,
    query: fn(&Connection) -> rusqlite::Result<T>,
) -> Result<T, Refused> {
    Ok(spawn_blocking(move || query(&view.connect()?))
        .await?
        .map_err(quire_node_load::sqlite("reading the archive"))?)
}

/// Returns the entry that undoes the revert.
async fn run(
    api: &Api,
    permit: &LoadPermit,
    app: &str,
    states: &States,
    index: u64,
    timeout: Duration,
) -> Result<u64, Refused> {
    let handle = RevertHandle::begin(&api.node, app, index).await?;
    let is_intact = handle.recorded().is_some_and(|revert| revert.undo.is_none());
    let stopped = async {
        let undo = handle.fence().await?;
        archive_all(api).await?;
        Ok::<_, Refused>(undo)
    };
    let stopped = stopped.await;
    if stopped.is_err() && is_intact {
        handle.end().await?;
    }
    let undo = stopped?;
    for name in states.keys() {
        tokio::select! {
            biased;
            why = handle.superseded() => return Err(why.into()),
            written = Box::pin(write(api, permit, app, name, states, timeout)) => written?,
        }
        fault::point("revert.written");
    }
    // Otherwise a restore could find a part of the revert, and no record of it. But a slow archive is no reason for an outage.
    let _ = archive_all(api).await;
    handle.end().await?;
    Ok(undo)
}

async fn write(
    api: &Api,
    permit: &LoadPermit,
    app: &str,
    name: &str,
    states: &States,
    timeout: Duration,
) -> Result<(), Refused> {
    let Some(&(index, _)) = states.get(name) else { return Ok(()) };
    let (view, mut deleted) = (api.historical_view(name, PointInTime::Entry(index)).await?, Vec::new());
    if let Some(directory) = name.strip_suffix(CATALOG_SUFFIX) {
        let newest = api.historical_view(name, PointInTime::Newest).await?;
        for other in read(newest, |catalog| catalog_names(catalog, true)).await? {
            // Only names with the directory's prefix are never reused.
            let id = || api.node.registry().id_of(&other).map_or(0, |id| id.0.cast_signed());
            let id = (!other.starts_with(&format!("{directory}."))).then(id);
            deleted.extend((!states.contains_key(&other)).then_some((other, id)));
        }
    }
    let database = catalog::open(&api.node, name, true, Some(view.page_size())).await?;
    let (is_files, staging) = (name.strip_suffix(FILES_SUFFIX) == Some(app), api.staging.clone());
    let revert = move |target: &WriteTarget, stop: &_| {
        let scratch = tempfile::tempdir_in(staging)?;
        let source = view.connect().and_then(|source| match deleted.is_empty() {
            true => Ok(source),
            false => catalog_without(&source, &deleted, &scratch.path().join("catalog")),
        });
        let source = source.map_err(quire_node_load::sqlite("opening the historical state"))?;
        if !is_files || !revert_rows(&source, target, stop)? {
            quire_node_load::copy(&source, target.connect()?, Overwrite::Anything, stop)?;
        }
        if is_files { disown_files(target) } else { Ok(()) }
    };
    permit.write(&database, timeout, revert).await.map(drop)
}
