//! The VFS object: recognises replicated databases when they are opened, and passes all other files to the host's VFS.
//!
//! | module | what it does |
//! |---|---|
//! | `registration` | registers the object with SQLite |
//! | `methods` | its trampolines |
//! | `uri` | turns a file's name into an [`OpenRequest`] |
//! | `opener` | opens the database at its node |
//! | `paths` | what a path stands for |

mod methods;
mod opener;
mod paths;
mod registration;
mod uri;

pub use crate::gate::MARKER;
pub use opener::{
    OpenError, OpenRequest, Opener, checkpoint, open_gate, request_checkpoint, reserve, socket_opener,
};
pub(crate) use paths::c_path;
pub use paths::{EXTENSION, LINKS_VARIABLE, SOCKET, is_empty_file, is_uncreated, locate};
pub use registration::{RegisterError, register};

use super::connection::Connection;
use super::ffi::*;
use super::file::{self, Kind};
use super::host::{FileMemory, HostFile};
use super::ordinary_open::OrdinaryOpen;
use super::reads::Reads;
use super::{deferred, error_log, historical};
use opener::{access_error_message, open_historical};
use paths::{is_replicated, links, path_of};
use std::collections::HashMap;
use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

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
