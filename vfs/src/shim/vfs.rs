//! The VFS object: recognises replicated databases when they are opened, and passes all other files to the host's VFS.

mod methods;

use super::connection::Connection;
use super::ffi::*;
use super::file::Kind;
use super::host::{FileMemory, HostFile};
use super::ordinary_open::OrdinaryOpen;
use super::reads::{ParseError, ReadLevel, Reads, parse_switch, parse_token};
use super::{checkpoints, deferred, error_log, file, historical, report};
use crate::format::PageSize;
use crate::gate::Gate;
pub use crate::gate::MARKER;
use crate::gate::client::{ClientError, SocketGate, claim, request_file};
use crate::gate::historical::HistoricalGate;
use crate::gate::lock::mark;
use crate::gate::proto::{FileOperation, Hello, Refusal, RefusalCode};
use std::collections::HashMap;
use std::ffi::{CStr, CString, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// The name of the node's socket in the database directory.
pub const SOCKET: &str = "quire.sock";
/// The extension of a database file.
pub const EXTENSION: &str = "db";
/// The environment variable in which `quire run` lists the links to an app's databases, separated by colons.
pub const LINKS_VARIABLE: &str = "QUIRE_LINKS";

/// The options with which an app opens a main database file.
#[derive(Clone, Debug, Default)]
pub struct OpenRequest {
    /// The file.
    pub path: PathBuf,
    /// URI parameter `node`.
    pub node: Option<PathBuf>,
    /// URI parameter `page_size`, for a database that is created.
    pub page_size: Option<PageSize>,
    /// The database may be created.
    pub create: bool,
    /// The database is opened read-only.
    pub read_only: bool,
    /// URI parameter `reads`.
    pub reads: ReadLevel,
    /// URI parameter `session`, or 0.
    pub session: u64,
    /// URI parameter `at`: the point in time to read.
    pub at: Option<String>,
    /// URI parameter `pipeline`.
    pub pipeline: Option<bool>,
    /// SQLite runs in a supervised program, where a `COMMIT` that writes nothing can't be made to fail.
    pub is_supervised: bool,
    /// Its supervisor confirms such a transaction at its end, and kills the program if that fails.
    pub defers_confirmation: bool,
}

impl OpenRequest {
    /// A request without options.
    pub fn of(database: &Path) -> OpenRequest {
        OpenRequest { path: database.to_owned(), ..OpenRequest::default() }
    }
}

/// Creates the gate for a database that is being opened.
pub type Opener = Box<dyn Fn(&OpenRequest) -> Result<Box<dyn Gate>, OpenError> + Send + Sync>;

/// Why a replicated database can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file is not called `NAME.db`.
    #[error(
        "{} is not a valid database name, which must be NAME.{EXTENSION}: open {}",
        .0.display(),
        .0.with_extension(EXTENSION).file_name().unwrap_or_default().display()
    )]
    InvalidName(PathBuf),
    /// The database's directory can't be accessed.
    #[error("{}", access_error_message(path, error))]
    Access {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The node is unreachable, or refused the open.
    #[error(transparent)]
    Node(#[from] ClientError),
    /// No node listens in this directory, and none ever has.
    #[error("{hint} ({error})")]
    WrongDirectory {
        /// The failure to connect.
        error: ClientError,
        /// Where to open the database instead.
        hint: String,
    },
    /// No node listens on the socket that the app named, and none has ever used the directory.
    #[error("{error} given by the URI parameter node or by QUIRE_SOCKET; {hint}")]
    WrongSocket {
        /// The failure to connect.
        error: ClientError,
        /// Where to open the database instead.
        hint: String,
    },
    /// The node can't serve this point in time.
    #[error("point-in-time read at {at}: {error}")]
    PointInTime {
        /// The URI parameter `at`.
        at: String,
        /// The node's refusal, or the failure to reach it.
        error: ClientError,
    },
}

/// Why a file name and its URI parameters are rejected before the node is contacted.
#[derive(Debug, thiserror::Error)]
enum UriError {
    #[error("{}", report::replaced_link(.0))]
    ReplacedLink(PathBuf),
    #[error("{}: the URI parameter {} would bypass the WAL; remove it", path.display(), key.to_string_lossy())]
    Forbidden { path: PathBuf, key: &'static CStr },
    #[error("page_size={0}: must be a power of two from 512 to 65536")]
    PageSize(String),
    #[error("{}: {key}: {error}", path.display())]
    Value { path: PathBuf, key: &'static str, error: ParseError },
}

/// A registered VFS. Lives until the process ends, as SQLite keeps pointers into it. Early versions of this library
/// read `host` from the struct of whichever copy was loaded first, so its offset must not change.
pub struct QuireVfs {
    api: Api,
    host: *mut sqlite3_vfs,
    opener: Arc<Opener>,
    /// Whether this is the process's default VFS, which only handles paths in a node's directory.
    is_default: bool,
    /// The open main files, keyed by the address of their connection, so that opening a WAL can find its database.
    open: Mutex<HashMap<usize, MainFile>>,
}

/// An open main file of a replicated database.
#[derive(Clone)]
struct MainFile {
    path: PathBuf,
    /// The address of the name that `xOpen` got.
    name: usize,
    connection: Arc<Mutex<Connection>>,
}

/// Why the VFS can't be registered.
#[derive(Debug, thiserror::Error)]
pub enum RegisterError {
    /// There is no VFS to wrap.
    #[error("this SQLite has no default VFS")]
    NoDefault,
    /// `sqlite3_vfs_register` failed.
    #[error("sqlite3_vfs_register failed with code {0}")]
    Refused(c_int),
}

/// Registers the VFS `quire`, and with `make_default` also `quire-default` as the default VFS. Does
/// nothing for a name that is registered already.
///
/// # Safety
/// `api` must hold functions of one SQLite library, initialised and loaded until the process ends.
pub unsafe fn register(api: Api, opener: Opener, make_default: bool) -> Result<(), RegisterError> {
    // SAFETY: the caller vouches for `api`; names are C strings that live forever.
    let is_registered = |name: &'static CStr| unsafe { !(api.vfs_find)(name.as_ptr()).is_null() };
    let (has_quire, has_default) =
        (is_registered(c"quire"), is_registered(c"quire-default") || !make_default);
    if has_quire && has_default {
        return Ok(());
    }
    // SAFETY: as above. SQLite never frees a VFS.
    unsafe {
        // Wrap the host's VFS, not `quire`: that may come from another build of this library, with different struct
        // layouts.
        let host = (api.vfs_find)(std::ptr::null());
        if host.is_null() {
            return Err(RegisterError::NoDefault);
        }
        let opener = Arc::new(opener);
        if !has_quire {
            register_one(api, host, opener.clone(), c"quire", false)?;
        }
        if !has_default {
            register_one(api, host, opener, c"quire-default", true)?;
        }
        Ok(())
    }
}

unsafe fn register_one(
    api: Api,
    host: *mut sqlite3_vfs,
    opener: Arc<Opener>,
    name: &'static CStr,
    is_default: bool,
) -> Result<(), RegisterError> {
    let quire_vfs = Box::leak(Box::new(QuireVfs { api, host, opener, is_default, open: Mutex::default() }));
    // SAFETY: `host` is a registered VFS, which SQLite never frees.
    let vfs = Box::leak(Box::new(unsafe { methods::vfs_object(quire_vfs, name) }));
    // SAFETY: the object lives forever.
    match unsafe { (api.vfs_register)(vfs, c_int::from(is_default)) } {
        SQLITE_OK => Ok(()),
        code => Err(RegisterError::Refused(code)),
    }
}

/// The opener that apps use. It finds the node's socket through the URI parameter `node`, the environment variable
/// `QUIRE_SOCKET`, or the database's directory.
pub fn socket_opener() -> Opener {
    // PHP-FPM loads the extension, and then clears the environment of its workers.
    let (claim, links) = (claim(), links());
    Box::new(move |request| {
        let gate = open_gate(request, std::process::id(), claim)?;
        if links.is_some() && !OrdinaryOpen::is_any_running() {
            mark(&request.path);
        }
        Ok(gate)
    })
}

/// The links to the app's databases, if `quire run` started the app.
fn links() -> Option<&'static [PathBuf]> {
    static LINKS: OnceLock<Option<Vec<PathBuf>>> = OnceLock::new();
    LINKS.get_or_init(|| Some(std::env::split_paths(&std::env::var_os(LINKS_VARIABLE)?).collect())).as_deref()
}

/// Opens a database's gate on behalf of the process `pid`, which may be another process, and under that process's
/// `claim`.
pub fn open_gate(request: &OpenRequest, pid: u32, claim: Option<u64>) -> Result<Box<dyn Gate>, OpenError> {
    let (directory, socket, hello) = address(request, pid)?;
    let is_named = named_socket(request).is_some();
    let gate = SocketGate::open_with_retry(socket, request.path.clone(), hello, claim).map_err(|error| {
        match directory_hint(&request.path, &directory).filter(|_| error.is_unconnected()) {
            Some(hint) if is_named => OpenError::WrongSocket { error, hint },
            Some(hint) => OpenError::WrongDirectory { error, hint },
            None => OpenError::Node(error),
        }
    })?;
    Ok(Box::new(gate))
}

/// The directory of a database, its node's socket, and the message that opens it.
fn address(request: &OpenRequest, pid: u32) -> Result<(PathBuf, PathBuf, Hello), OpenError> {
    let (directory, name) = locate(&request.path)?;
    let metadata = std::fs::metadata(&directory)
        .map_err(|error| OpenError::Access { path: directory.clone(), error })?;
    let socket = named_socket(request).unwrap_or_else(|| directory.join(SOCKET));
    let hello = Hello {
        create: request.create,
        read_only: request.read_only,
        pid,
        page_size: request.page_size,
        directory: (metadata.dev(), metadata.ino()),
        name,
        can_pipeline: !request.read_only,
        can_confirm: !request.is_supervised,
        defers_confirmation: request.defers_confirmation,
    };
    Ok((directory, socket, hello))
}

fn request_operation(request: &OpenRequest, operation: FileOperation) -> Result<(), OpenError> {
    let (_, socket, hello) = address(request, std::process::id())?;
    Ok(request_file(&socket, operation, Hello { create: false, ..hello })?)
}

/// Whether a database's file is missing or empty, and the node has no side file for it.
pub fn is_uncreated(database: &Path) -> bool {
    let has_content = database.metadata().is_ok_and(|found| found.len() > 0 || !found.is_file());
    !has_content && !database.with_extension("db-quire").exists()
}

/// Whether an empty file stands for a database that doesn't exist yet. As in SQLite, any open accepts such a file, and
/// creates the database.
pub fn is_empty_file(database: &Path) -> bool {
    is_uncreated(database) && database.exists()
}

/// Has the node put an empty file at the path of a database, unless the cluster has that database. Returns whether the
/// file is there. Many apps create their tables only if the file's size is 0.
pub fn reserve(request: &OpenRequest) -> Result<bool, OpenError> {
    let database = &request.path;
    match is_uncreated(database).then(|| request_operation(request, FileOperation::Reserve)) {
        Some(Err(OpenError::Node(ClientError::Refused(refusal)))) => match refusal.code {
            RefusalCode::NotFound => Ok(is_empty_file(database)),
            _ => Err(ClientError::Refused(refusal).into()),
        },
        // An ordinary open waits for a node that is down, and explains other errors.
        _ => Ok(false),
    }
}

/// Waits until a database's file has all commits. Called when an app closes a database that it has written entirely, as
/// a backup does: the app may copy the file next.
pub fn checkpoint(database: &Path) {
    const READER_TIMEOUT: Duration = Duration::from_secs(1);
    let result = checkpoints::retry(READER_TIMEOUT, || match request_checkpoint(database) {
        Err(refusal) if refusal.code == RefusalCode::NotFound => Ok(()),
        result => result,
    });
    let Err(why) = result else { return };
    let path = database.display();
    report::log(&format!(
        "{path} was closed without a checkpoint, so a copy of that file may lack commits: {why}"
    ));
}

/// Has the node try once to copy all commits into a database's file.
pub fn request_checkpoint(database: &Path) -> Result<(), Refusal> {
    request_operation(&OpenRequest::of(database), FileOperation::Checkpoint).map_err(|error| match error {
        OpenError::Node(ClientError::Refused(refusal)) => refusal,
        other => Refusal::new(RefusalCode::Unavailable, other.to_string()),
    })
}

/// The socket given by the URI parameter `node` or by `QUIRE_SOCKET`, if any.
fn named_socket(request: &OpenRequest) -> Option<PathBuf> {
    let variable = || std::env::var_os("QUIRE_SOCKET").filter(|s| !s.is_empty()).map(PathBuf::from);
    request.node.clone().or_else(variable)
}

/// Opens a database as of a point in time. The database may have been dropped since.
fn open_historical(request: &OpenRequest, at: &str) -> Result<HistoricalGate, OpenError> {
    let (directory, name) = locate(&request.path)?;
    let socket = named_socket(request).unwrap_or_else(|| directory.join(SOCKET));
    HistoricalGate::open(socket, name, at)
        .map_err(|error| OpenError::PointInTime { at: at.to_owned(), error })
}

/// Explains why a directory or a file can't be read, with the remedy.
fn access_error_message(path: &Path, error: &std::io::Error) -> String {
    let path = path.display();
    match error.kind() {
        std::io::ErrorKind::PermissionDenied => format!(
            "this user may not access {path}: {error}; if it belongs to a node, run the app as the node's user, or as a \
             member of the group that its --socket-group names"
        ),
        _ => format!("can't access {path}: {error}; a node's databases are in db/ of its --data-dir"),
    }
}

/// Explains where the database has to be opened, if no node has ever used this directory.
fn directory_hint(path: &Path, directory: &Path) -> Option<String> {
    if directory.join(MARKER).is_file() {
        return None;
    }
    let inner = directory.join("db");
    let name = path.file_name()?;
    Some(match inner.join(MARKER).is_file() {
        true => {
            format!("this node's databases are in {}: open {}", inner.display(), inner.join(name).display())
        }
        false => format!(
            "{} is not a node's database directory: open DIR/db/{}, where DIR is a node's --data-dir",
            directory.display(),
            name.display()
        ),
    })
}

/// Splits a database path into its directory and the database's name.
pub fn locate(path: &Path) -> Result<(PathBuf, String), OpenError> {
    let refused = || OpenError::InvalidName(path.to_owned());
    let name = path.file_stem().and_then(OsStr::to_str).ok_or_else(refused)?;
    if path.extension() != Some(OsStr::new(EXTENSION)) {
        return Err(refused());
    }
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        _ => PathBuf::from("."),
    };
    Ok((directory, name.to_owned()))
}

impl QuireVfs {
    /// SQLite's functions.
    pub fn api(&self) -> &Api {
        &self.api
    }

    fn open_files(&self) -> std::sync::MutexGuard<'_, HashMap<usize, MainFile>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this VFS serves an unmodified app under `quire run`, which may treat a database as an ordinary file.
    pub(super) fn is_transparent(&self) -> bool {
        self.is_default && links().is_some()
    }

    /// Forgets a main file, which was closed.
    pub(super) fn forget(&self, connection: *const Mutex<Connection>) {
        self.open_files().remove(&connection.addr());
    }

    /// The replicated database whose WAL is being opened, if any. SQLite's name of a WAL points into the same buffer
    /// as that of its database. If a VFS above this one has copied either name, the database is the one that this thread
    /// has locked last, as SQLite opens a WAL right after that.
    ///
    /// # Safety
    /// As for `parse_request`.
    unsafe fn find_main_file(&self, wal: *const c_char) -> Option<MainFile> {
        // SAFETY: as the caller vouches.
        let path = unsafe { path_of(wal) }.as_os_str().as_bytes().strip_suffix(b"-wal")?;
        let open = self.open_files();
        let has_path = |main: &&MainFile| main.path.as_os_str().as_bytes() == path;
        for main in open.values().filter(has_path) {
            // SAFETY: as the caller vouches.
            if main.name == unsafe { (self.api.filename_database)(wal) }.addr() {
                return Some(main.clone());
            }
        }
        open.get(&file::last_locked()).filter(has_path).cloned()
    }

    /// Parses the URI parameters of a main file. Returns `None` if the file is not replicated.
    ///
    /// # Safety
    /// `name` must be a file name that SQLite passed to `xOpen`.
    unsafe fn parse_request(
        &self,
        name: *const c_char,
        flags: c_int,
    ) -> Result<Option<OpenRequest>, UriError> {
        // SAFETY: as the caller vouches.
        let path = unsafe { path_of(name) }.to_owned();
        // This comes first, as a VFS above this one may pass a plain string, without room for parameters.
        if self.is_default && !is_replicated(&path) {
            // If the link were still there, SQLite would have resolved it to the database's real path.
            let is_replaced =
                flags & SQLITE_OPEN_READONLY == 0 && links().is_some_and(|links| links.contains(&path));
            return if is_replaced { Err(UriError::ReplacedLink(path)) } else { Ok(None) };
        }
        // SAFETY: as the caller vouches; parameters are C strings, or null if absent.
        let (node, page_size, reads, session, at, pipeline, cache, forbidden) = unsafe {
            let parameter = |key: &CStr| {
                let value = (self.api.uri_parameter)(name, key.as_ptr());
                (!value.is_null()).then(|| CStr::from_ptr(value))
            };
            let node = parameter(c"node").map(|v| PathBuf::from(OsStr::from_bytes(v.to_bytes())));
            let forbidden = [c"immutable", c"nolock"].into_iter().find(|key| {
                parameter(key).is_some_and(|v| !matches!(v.to_bytes(), b"0" | b"no" | b"off" | b"false"))
            });
            let text = |key| parameter(key).map(CStr::to_string_lossy);
            let at = text(c"at").map(|at| at.into_owned());
            (
                node,
                parameter(c"page_size"),
                text(c"reads"),
                text(c"session"),
                at,
                text(c"pipeline"),
                text(c"cache"),
                forbidden,
            )
        };
        if let Some(key) = forbidden {
            return Err(UriError::Forbidden { path, key });
        }
        let page_size = match page_size {
            None => None,
            Some(text) => {
                let text = text.to_string_lossy();
                let size = text.parse().ok().and_then(PageSize::new);
                Some(size.ok_or_else(|| UriError::PageSize(text.into_owned()))?)
            }
        };
        let invalid = |key, error| UriError::Value { path: path.clone(), key, error };
        let reads = reads.map_or(Ok(ReadLevel::Local), |text| text.parse());
        let reads = reads.map_err(|error| invalid("reads", error))?;
        let session = session.map_or(Ok(0), |text| parse_token(&text));
        let session = session.map_err(|error| invalid("session", error))?;
        let pipeline = pipeline.map(|text| parse_switch(&text)).transpose();
        let pipeline = pipeline.map_err(|error| invalid("pipeline", error))?;
        // Handles that open later would find undecided pages in the shared cache.
        let pipeline = if cache.as_deref() == Some("shared") { Some(false) } else { pipeline };
        let create = flags & SQLITE_OPEN_CREATE != 0 || is_empty_file(&path);
        let read_only = flags & SQLITE_OPEN_READONLY != 0;
        Ok(Some(OpenRequest {
            path,
            node,
            page_size,
            create,
            read_only,
            reads,
            session,
            at,
            pipeline,
            is_supervised: false,
            defers_confirmation: false,
        }))
    }

    /// Warns that a file in a node's directory is not replicated, because its name doesn't end in `.db`.
    ///
    /// # Safety
    /// As for `parse_request`.
    unsafe fn warn_of_unreplicated(&self, name: *const c_char) {
        // SAFETY: as the caller vouches.
        let path = unsafe { path_of(name) };
        if path.with_file_name(MARKER).is_file() {
            let name = path.with_extension(EXTENSION);
            let text = format!(
                "{} is an ordinary file, and not replicated: the node's databases are called NAME.{EXTENSION}, such as {}",
                path.display(),
                name.display()
            );
            error_log::log(&self.api, SQLITE_WARNING, &text);
        }
    }

    /// Opens a file with the host's VFS, directly in `file`.
    unsafe fn host_open(
        &self,
        name: *const c_char,
        file: *mut sqlite3_file,
        flags: c_int,
        out: *mut c_int,
    ) -> c_int {
        // SAFETY: the arguments are SQLite's, or ours of the same form; the host's VFS is registered.
        unsafe {
            match (*self.host).open {
                Some(open) => open(self.host, name, file, flags, out),
                None => SQLITE_CANTOPEN,
            }
        }
    }

    fn fail_open(&self, request: &OpenRequest, why: &OpenError) -> c_int {
        error_log::log(&self.api, SQLITE_CANTOPEN, &format!("can't open {}: {why}", request.path.display()));
        SQLITE_CANTOPEN
    }

    /// Opens a database at the node, and then its main file.
    ///
    /// # Safety
    /// The last four arguments must be those of `xOpen`.
    pub(super) unsafe fn open_main(
        &self,
        request: &OpenRequest,
        name: *const c_char,
        file: *mut sqlite3_file,
        flags: c_int,
        out: *mut c_int,
    ) -> c_int {
        // SAFETY: as the caller vouches.
        unsafe {
            let gate = match (self.opener)(request) {
                Ok(gate) => gate,
                Err(why) => return self.fail_open(request, &why),
            };
            let reads = Reads::new(request.reads, request.session);
            let mut connection = Connection::new(self.api, gate, reads);
            if let Some(directory) = request.path.parent() {
                connection.allow_pipelining(directory.to_owned(), request.pipeline);
            }
            let connection = Arc::new(Mutex::new(connection));
            // The node has created the file; SQLite must not.
            let flags = flags & !SQLITE_OPEN_CREATE;
            let code = self.open_replicated(Kind::Main, connection.clone(), name, file, flags, out);
            if code != SQLITE_OK
                && let Err(error) = std::fs::File::open(&request.path)
            {
                error_log::log(&self.api, code, &access_error_message(&request.path, &error));
            }
            if code == SQLITE_OK {
                // The host's VFS falls back to read-only if it lacks write permission.
                if !request.read_only && !out.is_null() && *out & SQLITE_OPEN_READONLY != 0 {
                    connection.lock().unwrap_or_else(PoisonError::into_inner).set_read_only();
                }
                let main = MainFile { path: request.path.clone(), name: name.addr(), connection };
                self.open_files().insert(Arc::as_ptr(&main.connection).addr(), main);
            }
            code
        }
    }

    /// Opens a replicated file: first the host's file, then the wrapper.
    unsafe fn open_replicated(
        &self,
        kind: Kind,
        connection: Arc<Mutex<Connection>>,
        name: *const c_char,
        file: *mut sqlite3_file,
        flags: c_int,
        out: *mut c_int,
    ) -> c_int {
        // SAFETY: `file` has our `szOsFile` bytes, and `memory` the host's.
        unsafe {
            let memory = FileMemory::new((*self.host).file_size);
            let code = self.host_open(name, memory.as_ptr(), flags, out);
            let host = HostFile::new(memory.as_ptr());
            if code != SQLITE_OK {
                // A file that has methods must be closed even if its open has failed (sqlite3.h, xOpen).
                if !(*memory.as_ptr()).methods.is_null() {
                    host.close();
                }
                return code;
            }
            if kind == Kind::Main && host.version() < 2 {
                host.close();
                error_log::log(&self.api, SQLITE_CANTOPEN, "the wrapped VFS does not support WAL mode here");
                return SQLITE_CANTOPEN;
            }
            if kind == Kind::Wal {
                connection.lock().unwrap_or_else(PoisonError::into_inner).attach_wal(Some(host));
            }
            file::install(file, kind, memory, connection, self, name);
            SQLITE_OK
        }
    }

    /// `xOpen`.
    ///
    /// # Safety
    /// The arguments must be those of `xOpen`.
    unsafe fn open(
        &'static self,
        name: *const c_char,
        file: *mut sqlite3_file,
        flags: c_int,
        out: *mut c_int,
    ) -> c_int {
        // SAFETY: SQLite's contract for xOpen: an allocation of szOsFile bytes, a name with its parameters or
        // null, and `methods` left null where the open fails (so that it isn't closed).
        unsafe {
            (*file).methods = std::ptr::null();
            if !name.is_null()
                && flags & SQLITE_OPEN_WAL != 0
                && let Some(MainFile { path, connection, .. }) = self.find_main_file(name)
            {
                // SQLite opens the WAL by name, at the first read. Another database may have taken that name since.
                if log_if_replaced(&connection.lock().unwrap_or_else(PoisonError::into_inner), &path) {
                    return SQLITE_CANTOPEN;
                }
                return self.open_replicated(Kind::Wal, connection, name, file, flags, out);
            }
            if name.is_null() || flags & SQLITE_OPEN_MAIN_DB == 0 {
                return self.host_open(name, file, flags, out);
            }
            let ordinary = OrdinaryOpen::take();
            let request = match self.parse_request(name, flags) {
                Ok(Some(request)) => request,
                Ok(None) => {
                    self.warn_of_unreplicated(name);
                    return self.host_open(name, file, flags, out);
                }
                Err(why) => {
                    error_log::log(&self.api, SQLITE_CANTOPEN, &why.to_string());
                    return SQLITE_CANTOPEN;
                }
            };
            drop(ordinary);
            if let Some(at) = &request.at {
                return match open_historical(&request, at) {
                    Ok(historical) => {
                        historical::install(file, historical, self);
                        if !out.is_null() {
                            *out = SQLITE_OPEN_READONLY | SQLITE_OPEN_MAIN_DB;
                        }
                        SQLITE_OK
                    }
                    Err(why) => self.fail_open(&request, &why),
                };
            }
            let may_defer = request.create && request.page_size.is_none();
            match if may_defer { reserve(&request) } else { Ok(false) } {
                Ok(false) => self.open_main(&request, name, file, flags, out),
                Ok(true) => {
                    deferred::install(file, self, request, name, flags);
                    if !out.is_null() {
                        *out = flags;
                    }
                    SQLITE_OK
                }
                Err(why) => self.fail_open(&request, &why),
            }
        }
    }

    /// `xDelete`. Only the node may delete the WAL or the wal-index of a replicated database.
    ///
    /// # Safety
    /// `name` must be a C string.
    unsafe fn delete(&self, name: *const c_char, sync: c_int) -> c_int {
        // SAFETY: as the caller vouches.
        let bytes = unsafe { CStr::from_ptr(name) }.to_bytes();
        let database = bytes.strip_suffix(b"-wal").or_else(|| bytes.strip_suffix(b"-shm"));
        if database.is_some_and(|path| is_replicated(Path::new(OsStr::from_bytes(path)))) {
            // SQLite deletes whatever has the name of an empty database's WAL (`pagerOpenWalIfPresent`).
            if deferred::is_reading_empty_file() {
                return SQLITE_OK;
            }
            let text = format!("refused to delete {}", String::from_utf8_lossy(bytes));
            error_log::log(&self.api, SQLITE_IOERR_DELETE, &text);
            return SQLITE_IOERR_DELETE;
        }
        // SAFETY: the host's VFS is registered. SQLite takes a missing method for success (`sqlite3OsDelete`).
        unsafe { (*self.host).delete.map_or(SQLITE_OK, |delete| delete(self.host, name, sync)) }
    }

    /// `xFullPathname`. This is where SQLite first hits a permission error on a path (`unixFullPathname`), so the cause
    /// is logged here.
    ///
    /// # Safety
    /// `name` must be a C string, and `out` a buffer of `len` bytes.
    unsafe fn full_pathname(&self, name: *const c_char, len: c_int, out: *mut c_char) -> c_int {
        // SAFETY: as the caller vouches; the arguments are forwarded unchanged.
        unsafe {
            let look_up = || {
                (*self.host).full_pathname.map_or(SQLITE_CANTOPEN, |method| method(self.host, name, len, out))
            };
            let is_ordinary = |code: c_int| code & 0xff == SQLITE_OK && !is_replicated(path_of(out));
            drop(OrdinaryOpen::take());
            let mut code = look_up();
            if self.is_transparent() && is_ordinary(code) {
                let open = OrdinaryOpen::begin();
                code = look_up();
                if is_ordinary(code) {
                    open.keep();
                }
            }
            if code & 0xff == SQLITE_CANTOPEN
                && let Err(error) = std::fs::symlink_metadata(path_of(name))
            {
                error_log::log(&self.api, SQLITE_CANTOPEN, &access_error_message(path_of(name), &error));
            }
            code
        }
    }
}

/// Checks whether the database whose WAL SQLite is about to open has been replaced, and logs it if so.
fn log_if_replaced(connection: &Connection, database: &Path) -> bool {
    let is_replaced = connection.is_replaced();
    if is_replaced {
        let path = database.display();
        let text =
            format!("{path} was dropped, or replaced by another database; close it, and open it again");
        connection.log(SQLITE_CANTOPEN, &text);
    }
    is_replaced
}

/// Whether a path names a `.db` file in a node's database directory. The node need not be running.
fn is_replicated(path: &Path) -> bool {
    path.extension() == Some(OsStr::new(EXTENSION))
        && path.parent().is_some_and(|directory| directory.join(MARKER).is_file())
}

/// The path in a file name.
///
/// # Safety
/// `name` must be a C string that stays unchanged for `'a`.
unsafe fn path_of<'a>(name: *const c_char) -> &'a Path {
    // SAFETY: as the caller vouches.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

/// Converts a path to a C string.
pub(crate) fn c_path(path: &Path) -> Option<CString> {
    CString::new(path.as_os_str().as_bytes()).ok()
}
