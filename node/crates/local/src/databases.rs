//! Opens the databases of this machine's node, as an app does.

use anyhow::{Context as _, bail};
use quire_node_engine::db::sql;
use quire_vfs::format::PageSize;
use quire_vfs::gate::client::{ClientError, SocketGate, claim};
use quire_vfs::gate::proto::{Hello, RefusalCode};
use quire_vfs::shim::reads::ReadLevel;
use quire_vfs::shim::vfs::{OpenRequest, SOCKET, open_gate};
use rusqlite::{Connection, OpenFlags};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The database directory of this machine's node.
#[derive(Clone, Debug)]
pub struct Databases {
    directory: PathBuf,
    lock: PathBuf,
    /// The number of the app's `--single` claim, under which these connections write.
    claim: Option<u64>,
}

impl Databases {
    /// The databases of the node in this directory.
    pub fn new(data_dir: &Path) -> anyhow::Result<Databases> {
        sql::register()?;
        let directory = data_dir.join("db").canonicalize().with_context(|| data_dir.display().to_string())?;
        Ok(Databases { directory, lock: data_dir.join("lock"), claim: claim() })
    }

    /// A clone that writes under the app's claim, if it has one.
    pub fn with_claim(&self, claim: Option<u64>) -> Databases {
        Databases { claim: claim.or(self.claim), ..self.clone() }
    }

    /// The canonical path of `DIR/db`.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The node's lock file.
    pub fn lock_file(&self) -> &Path {
        &self.lock
    }

    /// The file of a database.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.db"))
    }

    /// The name of the database that `file` links to, if any.
    pub fn linked(&self, file: &Path) -> Option<String> {
        let target = std::fs::read_link(file).ok()?;
        let name = target.file_stem()?.to_str()?;
        (target == self.path(name)).then(|| name.to_owned())
    }

    /// Opens a database, and creates it if necessary.
    pub fn connect(&self, name: &str) -> anyhow::Result<Connection> {
        self.open_or_create(&self.path(name), PageSize::DEFAULT)
    }

    /// Opens a database, if the cluster has it.
    pub fn connect_if_exists(&self, name: &str) -> anyhow::Result<Option<Connection>> {
        let path = self.path(name);
        match self.open(&path, None, ReadLevel::Local) {
            Err(_) if !self.exists_in_cluster(&path)? => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Opens a database as an app does; creates it if a page size is given.
    pub fn open(
        &self,
        database: &Path,
        new: Option<PageSize>,
        reads: ReadLevel,
    ) -> anyhow::Result<Connection> {
        let request = OpenRequest {
            path: database.to_owned(),
            node: Some(self.directory.join(SOCKET)),
            page_size: new,
            create: new.is_some(),
            reads,
            ..OpenRequest::default()
        };
        let gate = open_gate(&request, std::process::id(), self.claim)?;
        let uri = format!("file:{}?reads={reads}", quire_node_util::files::uri_path(database));
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_URI;
        Ok(sql::open(Path::new(&uri), flags, gate)?)
    }

    /// Whether the cluster has a database.
    pub fn exists_in_cluster(&self, database: &Path) -> anyhow::Result<bool> {
        match self.gate(database, true) {
            Ok(_) => Ok(true),
            Err(ClientError::Refused(refusal)) if refusal.code == RefusalCode::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Connects to the gate of an existing database.
    pub fn gate(&self, database: &Path, read_only: bool) -> Result<SocketGate, ClientError> {
        let socket = self.directory.join(SOCKET);
        let directory = self.directory.metadata();
        let directory = directory.map_err(|error| ClientError::Connect { path: socket.clone(), error })?;
        let hello = Hello {
            create: false,
            read_only,
            pid: std::process::id(),
            page_size: None,
            directory: (directory.dev(), directory.ino()),
            name: database.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
            can_pipeline: false,
            can_confirm: false,
            defers_confirmation: false,
        };
        SocketGate::open_with_retry(socket, database.to_owned(), hello, self.claim)
    }

    /// Opens a database, or creates it with this page size.
    pub fn open_or_create(&self, database: &Path, new: PageSize) -> anyhow::Result<Connection> {
        let existing = self.open(database, None, ReadLevel::Local);
        existing.or_else(|_| self.open(database, Some(new), ReadLevel::Local))
    }

    /// Refuses a database of another node on this machine.
    pub fn check_same_node(&self, database: &Path) -> anyhow::Result<()> {
        if database.parent() != Some(&*self.directory) {
            let (shown, other) = (database.display(), database.ancestors().nth(2).unwrap_or(database));
            bail!("it links to {shown}, a database of another node: use --data-dir {}", other.display());
        }
        Ok(())
    }
}
