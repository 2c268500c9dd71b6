//! Opens a database at its node, and requests changes to its file. None of this needs SQLite, so the supervisor and
//! `quire run` use it too.

use super::paths::{EXTENSION, SOCKET, is_empty_file, is_uncreated, links, locate};
use crate::format::PageSize;
use crate::gate::client::{ClientError, SocketGate, claim, request_file};
use crate::gate::historical::HistoricalGate;
use crate::gate::lock::mark;
use crate::gate::proto::{FileOperation, Hello, Refusal, RefusalCode};
use crate::gate::{Gate, MARKER};
use crate::shim::ordinary_open::OrdinaryOpen;
use crate::shim::reads::ReadLevel;
use crate::shim::{checkpoints, report};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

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

/// Opens a database as of a point in time. The database may have been dropped since.
pub(super) fn open_historical(request: &OpenRequest, at: &str) -> Result<HistoricalGate, OpenError> {
    let (directory, name) = locate(&request.path)?;
    let socket = named_socket(request).unwrap_or_else(|| directory.join(SOCKET));
    HistoricalGate::open(socket, name, at)
        .map_err(|error| OpenError::PointInTime { at: at.to_owned(), error })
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

fn request_operation(request: &OpenRequest, operation: FileOperation) -> Result<(), OpenError> {
    let (_, socket, hello) = address(request, std::process::id())?;
    Ok(request_file(&socket, operation, Hello { create: false, ..hello })?)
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

/// The socket given by the URI parameter `node` or by `QUIRE_SOCKET`, if any.
fn named_socket(request: &OpenRequest) -> Option<PathBuf> {
    let variable = || std::env::var_os("QUIRE_SOCKET").filter(|s| !s.is_empty()).map(PathBuf::from);
    request.node.clone().or_else(variable)
}

/// Explains why a directory or a file can't be read, with the remedy.
pub(super) fn access_error_message(path: &Path, error: &std::io::Error) -> String {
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
