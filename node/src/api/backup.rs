//! `GET /db/backup`: a database as a file, or as an SQL script, while apps read and write. Any node sends it
//! from its own copy, once that has everything that was committed before the request (`noleader`: at once).
//!
//! `docs/http.md` has the parameters.
//!
//! The headers `x-quire-size` (bytes before compression, where known), `x-quire-index` and `x-quire-checksum`
//! describe the backup, and `x-quire-at` has the time of a past state. No backup is sent for longer than six
//! hours. An incomplete body ends with a broken connection, so that the client notices.

use super::Params;
use super::common::{self, Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::sink::{self, BodySink};
use crate::archive::moment::{Moment, rfc3339};
use crate::archive::past::Past;
use crate::backup::dump;
use crate::backup::load;
use crate::backup::stop::Stop;
use crate::cluster::catalog::{self, OpenError};
use crate::cluster::{self, PeerRequest};
use crate::db::database::Database;
use crate::db::database::view::View;
use crate::db::sql;
use crate::db::storage::export::{JournalMode, set_journal};
use crate::node::leader;
use anyhow::{anyhow, bail};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::IntoResponse;
use flate2::Compression;
use flate2::write::GzEncoder;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use rusqlite::Connection;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

/// Limit for the node to have everything that was committed before the request.
const CATCH_UP: Duration = Duration::from_secs(10);
/// Free disk space that a compacted copy leaves for the node's own writes.
const SPARE: u64 = 64 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Wanted {
    name: String,
    form: Form,
    vacuum: bool,
    compress: bool,
    grace: Duration,
    at: Option<Moment>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Form {
    File(JournalMode),
    Sql(Vec<String>),
}

impl Wanted {
    fn new(params: &Params) -> Result<Wanted, String> {
        let tables = params.get("tables").map(|text| text.split(',').map(str::to_owned).collect::<Vec<_>>());
        let form = match params.get("fmt").unwrap_or("binary") {
            "binary" | "" => Form::File(JournalMode::Wal),
            "delete" => Form::File(JournalMode::Delete),
            "sql" => Form::Sql(tables.clone().unwrap_or_default()),
            other => return Err(format!("fmt={other}: give binary, delete or sql")),
        };
        if tables.is_some() && !matches!(form, Form::Sql(_)) {
            return Err("tables: goes with fmt=sql only".into());
        }
        let vacuum = params.flag("vacuum");
        if vacuum && matches!(form, Form::Sql(_)) {
            return Err("vacuum: an SQL script has nothing to pack".into());
        }
        let at = params.get("at").map(str::parse).transpose().map_err(|why| format!("at: {why}"))?;
        Ok(Wanted {
            name: common::database_name(params)?,
            form,
            vacuum,
            compress: params.flag("compress"),
            grace: params.duration("timeout")?.unwrap_or(sink::GRACE).min(sink::MAX_GRACE),
            at,
        })
    }

    fn file_name(&self) -> String {
        let ending = if matches!(self.form, Form::Sql(_)) { "sql" } else { "db" };
        format!("{}.{ending}{}", self.name, if self.compress { ".gz" } else { "" })
    }
}

/// The requested state.
#[derive(Clone)]
enum Origin {
    Now(Arc<Database>),
    Then(Arc<Past>),
}

impl Origin {
    fn name(&self) -> &str {
        match self {
            Origin::Now(database) => &database.name,
            Origin::Then(past) => past.database(),
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Origin::Now(database) => u64::from(database.pages()) * u64::from(database.page_size.get()),
            Origin::Then(past) => past.size(),
        }
    }

    fn connect(&self) -> anyhow::Result<Connection> {
        match self {
            Origin::Now(database) => {
                let connection = sql::checkpointer(database.path())?;
                database.storage.ensure_present()?;
                Ok(connection)
            }
            Origin::Then(past) => Ok(past.connect().map_err(dump::DumpError::from)?),
        }
    }
}

/// The source of the body.
enum Source {
    View(Arc<Database>, Box<View>),
    Past(Arc<Past>),
    /// A compacted copy, and its size.
    Packed(TempDir, File, u64),
    /// A connection in a read transaction.
    Sql(Connection, Vec<String>),
}

pub(super) async fn backup(State(api): ApiState, uri: Uri, params: Params) -> HttpResult {
    let wanted = Wanted::new(&params)?;
    if params.flag("redirect")
        && !params.flag("noleader")
        && let Some((_, peer)) = leader::elsewhere(&api.node)
    {
        let to = format!("{}://{}{uri}", api.node.config().http_scheme(), peer.http_addr);
        return Ok((StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, to)]).into_response());
    }
    let place = api.place_to_back_up()?;
    let origin = match wanted.at {
        Some(moment) => Origin::Then(Box::pin(api.past(&wanted.name, moment)).await?),
        None => Origin::Now(Box::pin(present(&api, &wanted.name, params.flag("noleader"))).await?),
    };
    let (ours, asked, staging) = (origin.clone(), wanted.clone(), api.staging.clone());
    let stop = Stop::after(sink::LONGEST);
    let asker = stop.asker();
    // The threads keep the place, even if the client is gone.
    let opened = spawn_blocking(move || anyhow::Ok((open(&ours, &asked, &staging, &stop)?, place))).await;
    drop(asker);
    let ((source, headers), place) = match opened {
        Ok(opened) => opened?,
        Err(_) => return Err(Refused(StatusCode::INTERNAL_SERVER_ERROR, "the backup failed".into())),
    };
    let (sink, body) = sink::sink(wanted.grace);
    spawn_blocking(move || {
        match send(source, &wanted, sink) {
            Ok(()) => info!(database = origin.name(), "backup sent"),
            Err(why) => warn!(database = origin.name(), "backup not completed: {why}"),
        }
        drop(place);
    });
    Ok((headers, body).into_response())
}

/// The database, with everything that was committed before the request.
async fn present(api: &Arc<Api>, name: &str, as_it_is: bool) -> Result<Arc<Database>, Refused> {
    let node = &api.node;
    if !as_it_is {
        let up_to_date = Box::pin(async {
            let index = cluster::ask_leader(node, PeerRequest::Barrier, CATCH_UP).await.ok()?;
            node.wait_taken(index).await;
            node.registry().find(name).await.ok()??.fresh().await;
            Some(())
        });
        let known = node.registry().id_of(name).is_some();
        let caught_up = tokio::time::timeout(CATCH_UP, up_to_date).await;
        if !matches!(caught_up, Ok(Some(()))) && known {
            let why = "this node can't tell whether it has everything that is committed: leader not found, or it \
                       lags; add noleader for its state as it is";
            return Err(Refused::unavailable(why));
        }
    }
    catalog::open(node, name, false, None).await.map_err(|why| match why {
        OpenError::NotFound(_) => Refused(StatusCode::NOT_FOUND, why.to_string()),
        _ => Refused::unavailable(why.to_string()),
    })
}

/// Whether the disk has room for a compacted copy of a database with this size.
fn check_room(staging: &Path, bytes: u64) -> anyhow::Result<()> {
    let (need, free) = (bytes.saturating_add(SPARE), load::free(staging)?);
    if need <= free {
        return Ok(());
    }
    let why = format!(
        "not enough room to pack it: {need} bytes are needed on this node's disk, {free} are free; make room, or take it as it \
         is, without vacuum"
    );
    Err(Refused(StatusCode::INSUFFICIENT_STORAGE, why).into())
}

/// Takes the snapshot, and returns its description.
fn open(
    origin: &Origin,
    wanted: &Wanted,
    staging: &Path,
    stop: &Stop,
) -> anyhow::Result<(Source, HeaderMap)> {
    let mut headers = HeaderMap::new();
    let mut put = |name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    let kind = match wanted.form {
        _ if wanted.compress => "application/gzip",
        Form::File(_) => "application/vnd.sqlite3",
        Form::Sql(_) => "application/sql",
    };
    put("content-type", kind);
    put("content-disposition", &format!("attachment; filename=\"{}\"", wanted.file_name()));
    if let Origin::Then(past) = origin {
        put("x-quire-at", &rfc3339(past.time));
    }
    let source = match &wanted.form {
        Form::Sql(tables) => {
            let connection = origin.connect()?;
            connection.execute_batch("BEGIN").map_err(dump::DumpError::from)?;
            if let Some(table) = dump::missing(&connection, tables).map_err(dump::DumpError::from)? {
                return Err(Refused::from(format!("there is no table {table}")).into());
            }
            Source::Sql(connection, tables.clone())
        }
        Form::File(_) if wanted.vacuum => {
            check_room(staging, origin.bytes())?;
            let dir = tempfile::Builder::new().prefix("backup-").tempdir_in(staging)?;
            let path = dir.path().join("packed");
            let packing = |why| anyhow!("packing it: {why}");
            let mut connection = origin.connect()?;
            stop.watch(&mut connection).map_err(packing)?;
            // Uses the default VFS, as ours would consider it a replicated database.
            let into = format!("file:{}?vfs=unix", sql::uri_path(&path));
            connection.execute("VACUUM INTO ?", [into]).map_err(packing)?;
            let file = File::open(&path)?;
            let size = file.metadata()?.len();
            put("x-quire-size", &size.to_string());
            Source::Packed(dir, file, size)
        }
        Form::File(_) => match origin {
            Origin::Now(database) => {
                let view = database.wait_view()?;
                if !view.consistent {
                    bail!("{} is reading its log again after a start; try again", database.name);
                }
                put("x-quire-size", &view.file_size().to_string());
                put("x-quire-index", &view.position.index.to_string());
                put("x-quire-checksum", &view.checksum.to_string());
                Source::View(database.clone(), Box::new(view))
            }
            Origin::Then(past) => {
                put("x-quire-size", &past.size().to_string());
                put("x-quire-index", &past.index.to_string());
                Source::Past(past.clone())
            }
        },
    };
    if let (false, Some(size)) = (wanted.compress, headers.get("x-quire-size").cloned()) {
        headers.insert(header::CONTENT_LENGTH, size);
    }
    Ok((source, headers))
}

fn send(source: Source, wanted: &Wanted, mut sink: BodySink) -> anyhow::Result<()> {
    let (sink, sent) = if wanted.compress {
        let mut gzip = GzEncoder::new(sink, Compression::fast());
        let written = write(source, wanted, &mut gzip);
        (gzip.finish()?, written)
    } else {
        let written = write(source, wanted, &mut sink);
        (sink, written)
    };
    match sent {
        Ok(()) => Ok(sink.end()?),
        Err(why) => {
            sink.fail(&why.to_string());
            Err(why)
        }
    }
}

fn write(source: Source, wanted: &Wanted, out: &mut impl Write) -> anyhow::Result<()> {
    let journal = if let Form::File(journal) = wanted.form { journal } else { JournalMode::Wal };
    match source {
        Source::Sql(connection, tables) => dump::dump(&connection, &tables, out)?,
        Source::View(database, view) => view.write_file(&database, journal, out)?,
        Source::Past(past) => write_past(&past, journal, out)?,
        Source::Packed(_dir, file, size) => {
            let mut file = file.take(size);
            let mut head = vec![0; 512];
            file.read_exact(&mut head)?;
            set_journal(&mut head, journal);
            out.write_all(&head)?;
            io::copy(&mut file, out)?;
        }
    }
    Ok(())
}

/// Writes a past state. If its checksum is wrong, the body ends early.
fn write_past(past: &Past, journal: JournalMode, out: &mut impl Write) -> anyhow::Result<()> {
    let mut sum = 0;
    for page in (1..=past.pages()).map(PageNo) {
        let mut image = past.image(page).map_err(|why| anyhow!("the archive: {why}"))?.to_vec();
        if page == PageNo(1) {
            set_journal(&mut image, JournalMode::Wal);
        }
        sum ^= page_hash(page, &image);
        if page == PageNo(1) {
            set_journal(&mut image, journal);
        }
        if page.0 == past.pages() && past.checksum.is_some_and(|checksum| checksum != DbChecksum(sum)) {
            let index = past.index;
            bail!("the archive has another state than the log had at entry {index}: its checksum differs");
        }
        out.write_all(&image)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packed_copy_must_have_room() {
        let dir = tempfile::tempdir().unwrap();
        let free = load::free(dir.path()).unwrap();
        check_room(dir.path(), 0).unwrap();
        for bytes in [free, u64::MAX] {
            let why = check_room(dir.path(), bytes).unwrap_err().to_string();
            assert!(why.starts_with("not enough room to pack it"), "{why}");
        }
    }
}
