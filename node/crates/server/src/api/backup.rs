//! `GET /db/backup`: a database as a file, or as an SQL script, while apps read and write. Any node sends it
//! from its own replica, once the replica has everything that was committed before the request (`noleader`:
//! at once).
//!
//! `docs/reference/http.md` has the parameters.
//!
//! The headers `x-quire-size` (bytes before compression, where known), `x-quire-index` and `x-quire-checksum` describe
//! the backup, and `x-quire-at` has the time of a historical state. Sending a backup may take at most six hours. If the
//! body can't be completed, the connection is aborted, so that the client notices.
//!
//! A dump that fails within its first chunk gets an error response. After that, its last line tells the cause, and is
//! never compressed. An abort may lose that line, so a client that checks for it sends `errorline`; the body then ends
//! normally.
//!
//! An app's files are [converted](sqlar::convert) in a copy on the node's disk. If that fails, the database is
//! sent as it is, with `x-quire-warning`: a disk that is nearly full must not prevent a backup.
//!
//! `x-quire-checksum` is always that of the unconverted database. With `checkdefault`, the response has
//! `x-quire-default: true` if `quire backup` would choose this database without `--db`; that command needs it behind a
//! proxy that refuses `/db/list`.

use super::Params;
use super::backup_set::BackupSet;
use super::common::{self, Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::sink::{self, BodySink};
use crate::backup::MAY_MISMATCH;
use crate::backup::dump::{self, DumpError};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::IntoResponse;
use flate2::Compression;
use flate2::write::GzEncoder;
use quire_node_archive::ArchiveError;
use quire_node_archive::history::point_in_time::{PointInTime, rfc3339};
use quire_node_archive::history::view::HistoricalView;
use quire_node_engine::cluster::catalog::{self, OpenError};
use quire_node_engine::cluster::{self, PeerRequest};
use quire_node_engine::db::DbError;
use quire_node_engine::db::database::Database;
use quire_node_engine::db::database::view::{ExportError, View};
use quire_node_engine::db::sql;
use quire_node_engine::node::leader;
use quire_node_files::sqlar::{self, HeaderBytes, NOT_CONVERTED};
use quire_node_load::Stop;
use quire_node_load::indexes::reordered_by_vacuum;
use quire_node_util::extensions::{self, with_hint};
use quire_node_util::journal_mode::{JournalMode, set_journal};
use quire_node_util::limits;
use quire_node_util::name::{FILES_SUFFIX, default_database};
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use rusqlite::Connection;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek as _, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

/// Timeout for the node to apply everything that was committed before the request.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The disk space that must remain free for the node's own writes after a copy is made.
const DISK_RESERVE_BYTES: u64 = 64 << 20;

#[derive(Debug, thiserror::Error)]
enum BackupError {
    #[error("there is no table {0}")]
    NoSuchTable(String),
    #[error(
        "not enough space to vacuum the backup: {need} bytes are needed on this node's disk, {free} are free; free \
         up space, or back up without vacuum"
    )]
    NoSpace { need: u64, free: u64 },
    #[error("vacuum failed: {}", with_hint(.0))]
    Vacuum(rusqlite::Error),
    #[error(
        "a vacuum would corrupt {0} in the backup, as the node doesn't compare text as the app does; take the backup \
         without a vacuum"
    )]
    Reordered(String),
    #[error("{0} is replaying its log after a restart; try again")]
    Replaying(String),
    #[error("the archive: {0}")]
    Archive(ArchiveError),
    #[error("the archived state does not match the log at entry {0}: its checksum differs")]
    ChecksumMismatch(u64),
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error(transparent)]
    Database(#[from] DbError),
    #[error(transparent)]
    Export(#[from] ExportError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<BackupError> for Refused {
    fn from(error: BackupError) -> Refused {
        let status = match error {
            BackupError::NoSuchTable(_) | BackupError::Reordered(_) => StatusCode::BAD_REQUEST,
            BackupError::NoSpace { .. } => StatusCode::INSUFFICIENT_STORAGE,
            // All other errors may be transient.
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Refused(status, error.to_string())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct BackupOptions {
    name: String,
    format: Format,
    vacuum: bool,
    compress: bool,
    /// Whether an app's files are sent without their conversion.
    raw: bool,
    /// Whether the response says if this is the default database.
    checks_default: bool,
    /// Whether the client recognizes a failed dump by its last line.
    reads_error_line: bool,
    slow_client_grace: Duration,
    at: Option<PointInTime>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Format {
    File(JournalMode),
    Sql(Vec<String>),
}

impl BackupOptions {
    fn new(params: &Params) -> Result<BackupOptions, Refused> {
        let tables = params.get("tables").map(quire_node_util::list::split);
        let format = match params.get("fmt").unwrap_or("binary") {
            "binary" | "" => Format::File(JournalMode::Wal),
            "delete" => Format::File(JournalMode::Delete),
            "sql" => Format::Sql(tables.clone().unwrap_or_default()),
            other => return Err(format!("fmt={other}: give binary, delete or sql").into()),
        };
        if tables.is_some() && !matches!(format, Format::Sql(_)) {
            return Err("tables: requires fmt=sql".into());
        }
        let vacuum = params.flag("vacuum");
        if vacuum && matches!(format, Format::Sql(_)) {
            return Err("vacuum: does not apply to an SQL script".into());
        }
        let at = params.get("at").map(str::parse).transpose().map_err(|why| format!("at: {why}"))?;
        Ok(BackupOptions {
            name: common::database_name(params)?,
            reads_error_line: params.flag("errorline"),
            format,
            vacuum,
            compress: params.flag("compress"),
            raw: params.flag("raw"),
            checks_default: params.flag("checkdefault"),
            slow_client_grace: params
                .duration("timeout")?
                .unwrap_or(sink::DEFAULT_GRACE)
                .min(sink::MAX_GRACE),
            at,
        })
    }

    fn file_name(&self) -> String {
        let extension = if matches!(self.format, Format::Sql(_)) { "sql" } else { "db" };
        format!("{}.{extension}{}", self.name, if self.compress { ".gz" } else { "" })
    }
}

/// The requested state.
#[derive(Clone)]
enum RequestedState {
    Current(Arc<Database>),
    Historical(Arc<HistoricalView>),
}

impl RequestedState {
    fn name(&self) -> &str {
        match self {
            RequestedState::Current(database) => &database.name,
            RequestedState::Historical(view) => view.database(),
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            RequestedState::Current(database) => {
                u64::from(database.pages()) * u64::from(database.page_size.get())
            }
            RequestedState::Historical(view) => view.size(),
        }
    }

    fn connect(&self) -> Result<Connection, BackupError> {
        let connection = match self {
            RequestedState::Current(database) => {
                let connection = sql::checkpointer(database.path())?;
                database.storage.ensure_present()?;
                connection
            }
            RequestedState::Historical(view) => view.connect().map_err(DumpError::from)?,
        };
        extensions::load(&connection).map_err(DumpError::from)?;
        Ok(connection)
    }
}

/// The source of the body.
enum Source {
    View(Arc<Database>, Box<View>),
    Historical(Arc<HistoricalView>),
    /// A vacuumed or converted copy, and its size.
    Staged(TempDir, File, u64),
    /// A connection in a read transaction.
    Sql(Connection, Vec<String>),
    ViewAsSql(Box<View>, Vec<String>),
}

pub(super) async fn backup(State(api): ApiState, uri: Uri, params: Params) -> HttpResult {
    let mut options = BackupOptions::new(&params)?;
    if params.flag("redirect")
        && !params.flag("noleader")
        && let Some((_, peer)) = leader::remote(&api.node)
    {
        let to = format!("{}://{}{uri}", api.node.config().http_scheme(), peer.http_addr);
        return Ok((StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, to)]).into_response());
    }
    let permit = api.backup_permit()?;
    let mut set = None;
    if let Some(id) = params.get("set") {
        let id = id.parse().map_err(|_| "set: give a random non-negative integer")?;
        let found = Box::pin(BackupSet::get(&api, id, options.at.is_some(), params.flag("noleader"))).await;
        options.at = options.at.map(|at| at.resolve(found.time).unwrap_or(at));
        set = Some(found);
    }
    let origin = match options.at {
        Some(point) => RequestedState::Historical(Box::pin(api.historical_view(&options.name, point)).await?),
        None => RequestedState::Current(
            Box::pin(open_current(&api, &options.name, params.flag("noleader"))).await?,
        ),
    };
    if options.checks_default && !params.flag("noleader") {
        options.checks_default = Box::pin(catalog::try_catch_up(&api.node, CATCH_UP_TIMEOUT)).await;
    }
    let (owned_origin, owned_options) = (origin.clone(), options.clone());
    let stop = Stop::after(sink::MAX_DURATION);
    let cancel = stop.cancel_on_drop();
    // The blocking task holds the permit until it ends, even if the client disconnects.
    let opened = spawn_blocking(move || {
        open(&api, &owned_origin, &owned_options, set.as_deref(), &stop).map(|opened| (opened, permit, set))
    })
    .await;
    drop(cancel);
    let ((source, headers), permit, set) = match opened {
        Ok(opened) => opened?,
        Err(_) => return Err(Refused(StatusCode::INTERNAL_SERVER_ERROR, "the backup failed".into())),
    };
    let (sink, mut body) = sink::sink(options.slow_client_grace);
    let is_dump = matches!(options.format, Format::Sql(_));
    spawn_blocking(move || {
        match send(&source, &options, sink) {
            Ok(()) => {
                info!(database = origin.name(), "backup sent");
                set.into_iter().for_each(BackupSet::keep_alive);
            }
            Err(why) => warn!(database = origin.name(), "backup not completed: {why}"),
        }
        drop(permit);
    });
    if is_dump {
        body = sink::started(body).await.map_err(|why| Refused::unavailable(why.to_string()))?;
    }
    Ok((headers, body).into_response())
}

/// Opens the database. Unless `skip_catch_up` is set, first waits for all commits made before the request.
pub(super) async fn open_current(
    api: &Arc<Api>,
    name: &str,
    skip_catch_up: bool,
) -> Result<Arc<Database>, Refused> {
    let node = &api.node;
    if !skip_catch_up {
        let up_to_date = Box::pin(async {
            let index = cluster::call_leader(node, PeerRequest::Barrier, CATCH_UP_TIMEOUT).await.ok()?;
            node.wait_dispatched(index).await;
            node.registry().find(name).await.ok()??.wait_until_fresh().await;
            Some(())
        });
        let is_known = node.registry().id_of(name).is_some();
        let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, up_to_date).await;
        if !matches!(caught_up, Ok(Some(()))) && is_known {
            let why = "this node can't confirm that its replica is up to date (leader not found, or the \
                       replica lags); `quire backup --no-leader`, or the parameter noleader, saves the replica as it is";
            return Err(Refused::unavailable(why));
        }
    }
    catalog::open(node, name, false, None).await.map_err(|why| match why {
        OpenError::NotFound(_) => Refused(StatusCode::NOT_FOUND, why.to_string()),
        _ => Refused::unavailable(why.to_string()),
    })
}

/// Fails unless the disk has space for a copy of a database of this size.
fn check_free_space(staging: &Path, bytes: u64) -> Result<(), BackupError> {
    let (need, free) = (bytes.saturating_add(DISK_RESERVE_BYTES), limits::free_disk_bytes(staging)?);
    if need <= free {
        return Ok(());
    }
    Err(BackupError::NoSpace { need, free })
}

/// Takes the snapshot to send, and returns it with the response headers that describe it.
fn open(
    api: &Api,
    origin: &RequestedState,
    options: &BackupOptions,
    set: Option<&BackupSet>,
    stop: &Stop,
) -> Result<(Source, HeaderMap), BackupError> {
    let mut headers = HeaderMap::new();
    let mut put = |name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            match name {
                "x-quire-warning" => _ = headers.append(name, value),
                _ => _ = headers.insert(name, value),
            }
        }
    };
    let kind = match options.format {
        _ if options.compress => "application/gzip",
        Format::File(_) => "application/vnd.sqlite3",
        Format::Sql(_) => "application/sql",
    };
    put("content-type", kind);
    put("content-disposition", &format!("attachment; filename=\"{}\"", options.file_name()));
    if let RequestedState::Historical(view) = origin {
        put("x-quire-at", &rfc3339(view.time));
    }
    if options.checks_default && is_default(api, origin)? {
        put("x-quire-default", "true");
    }
    set.iter().for_each(|set| put("x-quire-set", &set.time.to_string()));
    let view = match set.filter(|_| options.at.is_none()).map_or(Ok(None), |set| set.take(origin.name())) {
        Ok(Some(_)) if options.vacuum && check_free_space(&api.staging, 2 * origin.bytes()).is_err() => {
            Err("the node's disk has no space to vacuum a second copy")
        }
        view => view,
    };
    let view =
        view.inspect_err(|why| put("x-quire-warning", &format!("{MAY_MISMATCH}: {why}"))).unwrap_or(None);
    let mut source = match (&options.format, view) {
        (Format::Sql(tables), Some(view)) => {
            extensions::load(view.connection()).map_err(DumpError::from)?;
            check_tables(view.connection(), tables)?;
            Source::ViewAsSql(Box::new(view), tables.clone())
        }
        (Format::Sql(tables), None) => {
            let connection = origin.connect()?;
            connection.execute_batch("BEGIN").map_err(DumpError::from)?;
            check_tables(&connection, tables)?;
            Source::Sql(connection, tables.clone())
        }
        (Format::File(_), view) if options.vacuum => {
            check_free_space(&api.staging, origin.bytes())?;
            let dir = tempfile::Builder::new().prefix("backup-").tempdir_in(&api.staging)?;
            let path = dir.path().join("packed");
            let mut connection = match (origin, view) {
                // SQLite can't vacuum in the view's transaction.
                (RequestedState::Current(database), Some(view)) => {
                    let copy = dir.path().join("copy");
                    view.write_file(database, JournalMode::Delete, &mut File::create_new(&copy)?)?;
                    let connection = Connection::open(copy).map_err(BackupError::Vacuum)?;
                    extensions::load(&connection).map_err(BackupError::Vacuum)?;
                    connection
                }
                _ => origin.connect()?,
            };
            stop.watch(&mut connection).map_err(BackupError::Vacuum)?;
            if let Some(index) = reordered_by_vacuum(&connection).map_err(BackupError::Vacuum)? {
                return Err(BackupError::Reordered(index));
            }
            // Uses the default VFS, as Quire's VFS would treat the copy as a replicated database.
            let into = format!("file:{}?vfs=unix", quire_node_util::files::uri_path(&path));
            connection.execute("VACUUM INTO ?", [into]).map_err(BackupError::Vacuum)?;
            let file = File::open(&path)?;
            let size = file.metadata()?.len();
            put("x-quire-size", &size.to_string());
            Source::Staged(dir, file, size)
        }
        (Format::File(_), view) => match origin {
            RequestedState::Current(database) => {
                let view = view.map_or_else(|| database.wait_view(), Ok)?;
                if !view.consistent {
                    return Err(BackupError::Replaying(database.name.clone()));
                }
                put("x-quire-size", &view.file_size().to_string());
                put("x-quire-index", &view.position.index.to_string());
                put("x-quire-checksum", &view.checksum.to_string());
                Source::View(database.clone(), Box::new(view))
            }
            RequestedState::Historical(view) => {
                put("x-quire-size", &view.size().to_string());
                put("x-quire-index", &view.index.to_string());
                Source::Historical(view.clone())
            }
        },
    };
    if !options.raw && header_of(&source, options).is_some_and(|header| sqlar::applies_to(&header)) {
        match convert(api, &source, origin.bytes(), options, stop) {
            Ok((dir, file, size)) => {
                put("x-quire-size", &size.to_string());
                source = Source::Staged(dir, file, size);
            }
            Err(why) => {
                warn!(database = origin.name(), "backup: {NOT_CONVERTED}: {why}");
                put("x-quire-warning", &format!("{NOT_CONVERTED}: {why}"));
            }
        }
    }
    if let (false, Some(size)) = (options.compress, headers.get("x-quire-size").cloned()) {
        headers.insert(header::CONTENT_LENGTH, size);
    }
    Ok((source, headers))
}

fn check_tables(connection: &Connection, tables: &[String]) -> Result<(), BackupError> {
    let missing = dump::first_missing_table(connection, tables).map_err(DumpError::from)?;
    missing.map_or(Ok(()), |table| Err(BackupError::NoSuchTable(table.clone())))
}

/// Whether `quire backup` would choose this database from `/db/list`. It refuses an empty `main` beside others.
fn is_default(api: &Api, origin: &RequestedState) -> Result<bool, BackupError> {
    let setting = api.node.settings().get(|settings| settings.default_db.clone());
    let databases = api.node.registry().statuses();
    let names = || databases.iter().map(|db| db.name.as_str()).filter(|name| !name.ends_with(FILES_SUFFIX));
    let has_table = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*')";
    Ok(default_database(setting.as_deref(), names()) == Some(origin.name())
        && (setting.is_some()
            || names().count() <= 1
            || origin
                .connect()?
                .query_one(has_table, [], |row| row.get::<_, bool>(0))
                .map_err(DumpError::from)?))
}

/// The header of the file that a source writes; `None` for a script.
fn header_of(source: &Source, options: &BackupOptions) -> Option<HeaderBytes> {
    matches!(options.format, Format::File(_)).then(|| {
        let mut header = [0; size_of::<HeaderBytes>()];
        // This fails once the buffer is full. Any other error recurs when the backup is sent.
        let _ = write(source, options, &mut header.as_mut_slice());
        header
    })
}

/// Writes a source of so many bytes to the staging directory, and converts it. Returns the file and its new size.
fn convert(
    api: &Api,
    source: &Source,
    bytes: u64,
    options: &BackupOptions,
    stop: &Stop,
) -> Result<(TempDir, File, u64), BackupError> {
    let check = |bytes| match check_free_space(&api.staging, bytes) {
        Ok(()) => stop.reason().map_or(Ok(()), |why| Err(io::Error::other(why))),
        Err(BackupError::NoSpace { .. }) => {
            Err(io::Error::other("the node's disk has no space to convert it"))
        }
        Err(why) => Err(io::Error::other(why.to_string())),
    };
    check(bytes)?;
    let dir = tempfile::Builder::new().prefix("backup-").tempdir_in(&api.staging)?;
    let path = dir.path().join("converted");
    let mut out = BufWriter::new(File::create_new(&path)?);
    write(source, options, &mut out)?;
    let file = out.into_inner().map_err(io::Error::from)?;
    sqlar::convert(&path, &check).map_err(|why| io::Error::other(format!("{why:#}")))?;
    let size = file.metadata()?.len();
    Ok((dir, file, size))
}

fn send(source: &Source, options: &BackupOptions, mut sink: BodySink) -> Result<(), BackupError> {
    let written = if options.compress {
        let mut gzip = GzEncoder::new(&mut sink, Compression::fast());
        write(source, options, &mut gzip).and_then(|()| Ok(gzip.try_finish()?))
    } else {
        write(source, options, &mut sink)
    };
    let Err(why) = written else { return Ok(sink.end()?) };
    let is_unreadable = matches!(why, BackupError::Dump(DumpError::Sqlite(_) | DumpError::Table { .. }));
    let has_error_line = is_unreadable
        && sink.has_started()
        && sink.write_all(dump::failure_line(&why.to_string()).as_bytes()).is_ok()
        && sink.send_buffered().is_ok();
    if has_error_line && options.reads_error_line {
        // The log needs the dump's error, not that of a client that is gone.
        let _ = sink.end();
    } else {
        sink.fail(&why.to_string());
    }
    Err(why)
}

fn write(source: &Source, options: &BackupOptions, out: &mut impl Write) -> Result<(), BackupError> {
    let journal = if let Format::File(journal) = options.format { journal } else { JournalMode::Wal };
    match source {
        Source::Sql(connection, tables) => dump::dump(connection, tables, out)?,
        Source::ViewAsSql(view, tables) => dump::dump(view.connection(), tables, out)?,
        Source::View(database, view) => view.write_file(database, journal, out)?,
        Source::Historical(view) => write_historical(view, journal, out)?,
        Source::Staged(_dir, file, size) => {
            let mut file = file.take(*size);
            file.get_mut().rewind()?;
            let mut head = vec![0; 512];
            file.read_exact(&mut head)?;
            set_journal(&mut head, journal);
            out.write_all(&head)?;
            io::copy(&mut file, out)?;
        }
    }
    Ok(())
}

/// Writes a historical state. If its checksum is wrong, the body ends early.
fn write_historical(
    view: &HistoricalView,
    journal: JournalMode,
    out: &mut impl Write,
) -> Result<(), BackupError> {
    let mut sum = 0;
    for page in (1..=view.pages()).map(PageNo) {
        let mut image = view.image(page).map_err(BackupError::Archive)?.to_vec();
        if page == PageNo(1) {
            set_journal(&mut image, JournalMode::Wal);
        }
        sum ^= page_hash(page, &image);
        if page == PageNo(1) {
            set_journal(&mut image, journal);
        }
        if page.0 == view.pages() && view.checksum.is_some_and(|checksum| checksum != DbChecksum(sum)) {
            return Err(BackupError::ChecksumMismatch(view.index));
        }
        out.write_all(&image)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vacuum_requires_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let free = limits::free_disk_bytes(dir.path()).unwrap();
        check_free_space(dir.path(), 0).unwrap();
        for bytes in [free, u64::MAX] {
            let why = check_free_space(dir.path(), bytes).unwrap_err().to_string();
            assert!(why.starts_with("not enough space to vacuum the backup"), "{why}");
        }
    }
}
