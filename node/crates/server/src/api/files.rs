//! `GET /apps/files` lists a directory of an app's files, and `GET /apps/files/download` sends one of them. Both read the
//! current state, or that of `at=TIME`. `docs/reference/http.md` has the parameters.
//!
//! Names and contents come from the app's users. A name may be any bytes, so paths are percent-encoded in responses too. A
//! download's headers keep a browser from showing it as a page of this node, whatever it contains. Its last bytes are sent
//! only once all have matched the file's hash, so a damaged file never looks complete.
//!
//! Links aren't followed. `search` lists only the names that contain a text, ignoring ASCII case, and `noleader` reads
//! the local replica even without a leader.

use super::common::{self, Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, backup, body, sink};
use crate::sql::connect::open_reader;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse as _;
use nix::libc::{S_IFDIR, S_IFMT, S_IFREG};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};
use quire_node_archive::history::point_in_time::rfc3339;
use quire_node_files::browse::{FileEntry, StoredFiles};
use quire_node_util::name::{self, FILES_SUFFIX};
use serde_json::{Value, json};
use std::io;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

/// The most entries in one response.
const PAGE_ENTRIES: u16 = 1000;
/// A file of up to this size is read before the response begins, so that an error has its own status and message.
const MAX_BUFFERED_BYTES: u64 = 1 << 20;
/// The bytes that are escaped in a name. The others mean nothing special in a query or a header.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// A read transaction on an app's files. It counts against the limit for backups.
struct OpenFiles {
    files: StoredFiles,
    /// The `index` and `time` of a historical state.
    at: Value,
    _permit: OwnedSemaphorePermit,
}

async fn open(api: &Arc<Api>, params: &Params) -> Result<OpenFiles, Refused> {
    let app = params.get("app").ok_or("app=NAME is missing: name the app")?;
    let name = format!("{app}{FILES_SUFFIX}");
    name::check(&name).map_err(|why| why.to_string())?;
    let _permit = api.backup_permit()?;
    let (at, opening) = if params.get("at").is_some() {
        let view = api.historical_view(&name, common::point_in_time(params, "at")?).await?;
        let at = json!({ "index": view.index, "time": rfc3339(view.time) });
        (at, spawn_blocking(move || StoredFiles::open(view.connect().map_err(io::Error::other)?)))
    } else {
        let database = backup::open_current(api, &name, params.flag("noleader")).await?;
        (
            Value::Null,
            spawn_blocking(move || StoredFiles::open(open_reader(&database).map_err(io::Error::other)?)),
        )
    };
    let files = opening.await?.map_err(refused)?;
    let files = files.ok_or_else(|| Refused(StatusCode::NOT_FOUND, format!("{name} has no files")))?;
    Ok(OpenFiles { files, at, _permit })
}

fn refused(error: io::Error) -> Refused {
    let is_missing = error.kind() == io::ErrorKind::NotFound;
    Refused(
        if is_missing { StatusCode::NOT_FOUND } else { StatusCode::INTERNAL_SERVER_ERROR },
        error.to_string(),
    )
}

/// The value of a parameter that needn't be UTF-8; empty if it is missing.
fn bytes_of(uri: &Uri, key: &str) -> Vec<u8> {
    let mut pairs = uri.query().unwrap_or_default().split('&');
    let value = pairs.find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
    percent_decode(value.unwrap_or_default().replace('+', " ").as_bytes()).collect()
}

fn escape(name: &[u8]) -> String {
    percent_encode(name, ESCAPED).to_string()
}

pub(super) async fn list(State(api): ApiState, uri: Uri, params: Params) -> HttpResult {
    let opened = Box::pin(open(&api, &params)).await?;
    let search = params.get("search").unwrap_or_default().to_owned();
    let listing = spawn_blocking(move || {
        let (opened, path) = (opened, bytes_of(&uri, "path"));
        let mut entries = opened.files.list(&path, &bytes_of(&uri, "after"), &search, PAGE_ENTRIES + 1)?;
        let has_more = entries.len() > PAGE_ENTRIES.into();
        entries.truncate(PAGE_ENTRIES.into());
        let next = entries.last().filter(|_| has_more).map(|last| escape(&last.name));
        let parents = path.split(|byte| *byte == b'/').filter(|part| !part.is_empty());
        let prefix: String = parents.map(|part| escape(part) + "/").collect();
        let describe = |FileEntry { name, mode, size, modified }: &FileEntry| {
            let kind = match mode & S_IFMT {
                S_IFDIR => "directory",
                S_IFREG => "file",
                _ => "link",
            };
            let (name, path) = (String::from_utf8_lossy(name), prefix.clone() + &escape(name));
            json!({ "name": name, "path": path, "type": kind, "size": size, "modified": modified })
        };
        Ok(json!({ "entries": Vec::from_iter(entries.iter().map(describe)), "next": next, "at": opened.at }))
    });
    Ok(body(&listing.await?.map_err(refused)?, params.flag("pretty")))
}

pub(super) async fn download(State(api): ApiState, uri: Uri, params: Params) -> HttpResult {
    let (opened, path) = (Box::pin(open(&api, &params)).await?, bytes_of(&uri, "path"));
    let (mut sink, stream) = sink::sink(sink::DEFAULT_GRACE);
    let (found, receiver) = tokio::sync::oneshot::channel();
    spawn_blocking(move || {
        let (opened, shown) = (opened, String::from_utf8_lossy(&path));
        let find = || {
            let file = opened.files.file(&path)?;
            let mut whole = (file.size <= MAX_BUFFERED_BYTES).then(Vec::new);
            whole.as_mut().map_or(Ok(()), |whole| opened.files.copy(&path, whole))?;
            io::Result::Ok((file, whole))
        };
        let result = find();
        let is_streamed = matches!(result, Ok((_, None)));
        if found.send(result).is_ok() && is_streamed {
            // The sink holds its last chunk back until `end`, and aborts the response if it is dropped.
            match opened.files.copy(&path, &mut sink).and_then(|()| sink.end()) {
                Ok(()) => info!(path = ?shown, "file sent"),
                Err(why) => warn!(path = ?shown, "download not completed: {why}"),
            }
        }
    });
    let (file, whole) = receiver.await.map_err(io::Error::other).and_then(|it| it).map_err(refused)?;
    let name = escape(String::from_utf8_lossy(&file.name).as_bytes());
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, file.size.to_string()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"; filename*=UTF-8''{name}")),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".into()),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox".into()),
        (header::CACHE_CONTROL, "no-store".into()),
    ];
    Ok((headers, whole.map_or(stream, Body::from)).into_response())
}
