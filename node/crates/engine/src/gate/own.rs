//! The gate for the node's own writers: SQL over HTTP, loads, imports and undo.
//!
//! Such a writer has a `Session` and the gate lock, as an app has. Its thread runs the session itself, without the
//! socket: the thread takes an uncontended lease without waking Raft's thread, and hashes its own pages.

use super::reads;
use super::session::{Session, SessionError};
use crate::cluster::catalog;
use crate::db::database::Database;
use crate::db::own_writer::GateLog;
use crate::db::{DbError, sql};
use crate::node::Node;
use bytes::{Buf as _, Bytes, BytesMut};
use quire_node_writers::AppProcess;
use quire_vfs::fault;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::lock::{GateLock, HELD};
use quire_vfs::gate::proto::{NodeStatus, Outcome, ReadGoal, Refusal, RefusalCode, Response, WalTarget};
use quire_vfs::gate::{DatabaseInfo, Gate, Grant};
use rusqlite::Connection;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;

/// A database that the node itself writes to.
#[derive(Clone, Debug)]
pub struct WriteTarget {
    pub(crate) node: Arc<Node>,
    pub(crate) database: Arc<Database>,
    /// The log index of the last commit; 0 before the first.
    last_commit: Arc<AtomicU64>,
}

impl WriteTarget {
    /// Creates a target for one of the node's open databases.
    pub fn new(node: Arc<Node>, database: Arc<Database>) -> WriteTarget {
        WriteTarget { node, database, last_commit: Arc::default() }
    }

    /// The database's name.
    pub fn name(&self) -> &str {
        &self.database.name
    }

    /// The log index of the last commit through this target's connections. The database's latest index may belong to
    /// another writer.
    pub fn last_commit(&self) -> Option<u64> {
        Some(self.last_commit.load(Relaxed)).filter(|index| *index > 0)
    }

    /// Opens a connection that writes. This call and the connection's calls block.
    pub fn connect(&self) -> Result<(Connection, GateLog), DbError> {
        let WriteTarget { node, database, last_commit } = self;
        let (path, runtime) = (database.path(), node.context().runtime.clone());
        // SQLite opens the file by its name, so a file that was replaced must be rebuilt first.
        let opened =
            catalog::open_waiting_for_files(node, &database.name, false, None, Database::find_lost_file);
        let database = runtime.block_on(opened).map_err(io::Error::other);
        let database = database.map_err(DbError::io(path, "opening it"))?;
        let lock = GateLock::open(path, false).map_err(DbError::io(path, "opening its gate file"))?;
        let (session, pid) = (Session::of_node(node.clone()), std::process::id());
        database
            .write_path(|path| path.connect(session.id, AppProcess { visible: Some(pid), reported: pid }));
        let info = DatabaseInfo::of(&database.name, &session.welcome(&database));
        sql::writer(
            path,
            Box::new(OwnGate { runtime, session, database, lock, info, last_commit: last_commit.clone() }),
        )
    }
}

/// One connection's gate.
struct OwnGate {
    /// Raft's runtime, which has the session's timers and tasks.
    runtime: Handle,
    session: Session,
    database: Arc<Database>,
    lock: GateLock,
    info: DatabaseInfo,
    last_commit: Arc<AtomicU64>,
}

/// Strips the length prefix from a Commit or Part message, as a session expects.
fn body(message: Vec<u8>) -> BytesMut {
    let mut body = BytesMut::from(Bytes::from(message));
    body.advance(size_of::<u32>());
    body
}

/// Converts an unexpected response or an error to a refusal.
fn refusal(response: Result<Response, SessionError>) -> Refusal {
    match response {
        Ok(Response::Refused(refusal)) => refusal,
        Ok(other) => {
            Refusal::new(RefusalCode::Invalid, format!("unexpected response from the gate: {other:?}"))
        }
        Err(error) => Refusal::new(RefusalCode::Invalid, error.to_string()),
    }
}

impl OwnGate {
    fn unlock(&self) {
        if let Err(error) = self.lock.unlock() {
            tracing::warn!(database = self.database.name, "gate lock: {error}");
        }
    }
}

impl Gate for OwnGate {
    fn info(&self) -> &DatabaseInfo {
        &self.info
    }

    fn acquire(&mut self, wait: Duration) -> Result<Grant, Refusal> {
        let grant = match self.runtime.block_on(self.session.grant(&self.database, wait, None)) {
            Ok(Response::Granted { token, base, pages }) => Grant { token, base, pages },
            other => return Err(refusal(other)),
        };
        let refusal = match self.lock.try_lock() {
            Ok(true) => return Ok(grant),
            Ok(false) => Refusal::new(RefusalCode::Busy, HELD),
            Err(error) => Refusal::new(RefusalCode::Unavailable, format!("can't use the gate file: {error}")),
        };
        self.release(grant, false);
        Err(refusal)
    }

    fn part(&mut self, grant: &Grant, message: Vec<u8>) -> Result<(), Refusal> {
        match self.runtime.block_on(self.session.part(&self.database, grant.token, body(message))) {
            Ok(Response::PartAccepted { .. }) => Ok(()),
            Ok(Response::Outcome(Outcome::Refused(why))) => Err(Refusal::new(RefusalCode::Unavailable, why)),
            other => Err(refusal(other)),
        }
    }

    fn commit(&mut self, grant: &Grant, _: TxnId, target: WalTarget, message: Vec<u8>) -> Outcome {
        fault::point("commit.sent");
        let commit = self.session.commit(&self.database, grant.token, target, body(message));
        // A session fails only before it proposes.
        let outcome =
            self.runtime.block_on(commit).unwrap_or_else(|error| Outcome::Refused(error.to_string()));
        if let Outcome::Committed(index) = outcome {
            self.last_commit.store(index, Relaxed);
        }
        outcome
    }

    fn resume(&mut self, grant: &Grant, wait: Duration) -> Option<Result<(), Refusal>> {
        match self.runtime.block_on(self.session.resume(&self.database, grant.token, wait)) {
            Ok(Response::Granted { .. }) => Some(Ok(())),
            other => Some(refusal(other)).filter(|refusal| refusal.code != RefusalCode::Invalid).map(Err),
        }
    }

    fn release(&mut self, grant: Grant, linger: bool) {
        self.unlock();
        self.session.release(&self.database, grant.token, linger);
    }

    fn confirm(&mut self, grant: Grant) -> Result<(), Refusal> {
        self.unlock();
        match self.runtime.block_on(self.session.confirm(&self.database, grant.token)) {
            Ok(Response::Confirmed) => Ok(()),
            other => Err(refusal(other)),
        }
    }

    fn is_replaced(&self) -> bool {
        self.database.storage.ensure_present().is_err()
    }

    fn read(&mut self, goal: ReadGoal, wait: Duration) -> Result<(u64, Duration), Refusal> {
        match self.runtime.block_on(self.session.read(&self.database, goal, wait)) {
            Ok(Response::Reached { index, age_ms }) => Ok((index, Duration::from_millis(age_ms.into()))),
            other => Err(refusal(other)),
        }
    }

    fn status(&mut self) -> Result<NodeStatus, Refusal> {
        Ok(reads::status(&self.session.node, &self.database))
    }
}

impl Drop for OwnGate {
    fn drop(&mut self) {
        self.session.end(&self.database);
    }
}
