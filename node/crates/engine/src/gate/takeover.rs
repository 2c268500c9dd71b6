//! Replicates changes that were made to a database file while no node ran (`crate::db::repair::offline`). They become
//! one new transaction, if they were provably made on top of the last commit. Otherwise the node sets the changed file
//! aside, and repairs its replica.
//!
//! An in-process session commits the transaction, as an app would. The applier publishes it, as it does for an app that
//! exits before publishing.

use super::session::{Session, SessionError};
use crate::cluster;
use crate::db::DbError;
use crate::db::apply::applied::Applied;
use crate::db::database::Database;
use crate::db::repair::offline::FileChange;
use crate::db::repair::offline::kept::KeptFile;
use crate::node::Node;
use crate::node::confirmed::Confirmation;
use bytes::BytesMut;
use quire_node_core::command::DbId;
use quire_node_writers::AppProcess;
use quire_vfs::format::transaction::{self, PartTotals, Piece, TxnId};
use quire_vfs::format::wal::Salts;
use quire_vfs::format::{FrameNo, PageNo};
use quire_vfs::gate::proto::{self, COMMIT_PREFIX, Outcome, Response, WalTarget};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tracing::{info, warn};

/// How long one attempt waits for the lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);

enum Attempt {
    Done,
    /// Why the changes can't be taken over.
    Impossible(String),
    /// Why the attempt failed; a retry may succeed.
    Retry(String),
}

/// Handles each database whose file may have been changed offline, for as long as the node runs.
pub async fn run(node: Arc<Node>, mut changed: mpsc::UnboundedReceiver<DbId>) {
    while let Some(id) = changed.recv().await {
        let task_node = node.clone();
        node.spawn(async move {
            // Replay the log first, as its entries may explain the changes.
            task_node.wait_ready().await;
            // The database may have been opened just now for an app.
            let database = loop {
                match task_node.registry().open(id).await {
                    Ok(Some(database)) => break database,
                    Ok(None) => return,
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            };
            while database.may_be_ahead() && !database.is_dropped() {
                if let Confirmation::Confirmed(index) = cluster::read_index(task_node.clone()).await {
                    task_node.wait_dispatched(index).await;
                    break;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            database.wait_until_applied().await;
            database.prove().await;
            take_over(&task_node, &database).await;
        });
    }
}

async fn take_over(node: &Arc<Node>, database: &Arc<Database>) {
    if !database.has_offline_change() {
        return;
    }
    let task_database = database.clone();
    match database.context.on_thread(move || task_database.is_offline_change_intact()).await {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => return set_aside(database, "it fails the integrity check").await,
        Ok(Err(error)) => return database.reject_offline_change(&format!("it can't be checked: {error}")),
        Err(_) => return,
    }
    let mut logged = String::new();
    while database.has_offline_change() && !database.is_dropped() {
        let why = match attempt(node, database).await {
            Ok(Attempt::Done) => break,
            Ok(Attempt::Impossible(why)) => return set_aside(database, &why).await,
            Ok(Attempt::Retry(why)) => why,
            Err(error) => error.to_string(),
        };
        if why != logged {
            warn!(
                database = database.name,
                "can't replicate the offline changes to the database file yet: {why}"
            );
            logged = why;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Keeps a copy of the changed file, and fences the database. If the copy fails, the repair retries it before
/// overwriting anything.
async fn set_aside(database: &Arc<Database>, why: &str) {
    let task_database = database.clone();
    let outcome = match database.context.on_thread(move || task_database.keep_offline_change()).await {
        Ok(Ok(Some(path))) => KeptFile::new(&path).to_string(),
        Ok(Ok(None)) => "SQLite reports it as corrupt".to_owned(),
        Ok(Err(error)) => format!("it can't be kept: {error}"),
        Err(_) => return,
    };
    database.reject_offline_change(&format!("{why}; {outcome}"));
}

async fn attempt(node: &Arc<Node>, database: &Arc<Database>) -> Result<Attempt, SessionError> {
    let mut session = Session::of_node(node.clone());
    let pid = std::process::id();
    database.write_path(|path| path.connect(session.id, AppProcess { visible: Some(pid), reported: pid }));
    let result = commit_offline_change(&mut session, database).await;
    session.end(database);
    database.wait_until_applied().await;
    result
}

async fn commit_offline_change(
    session: &mut Session,
    database: &Arc<Database>,
) -> Result<Attempt, SessionError> {
    let token = match session.wait_for_lease(database, LEASE_TIMEOUT, false).await? {
        Response::Granted { token, .. } => token,
        Response::Refused(refusal) => return Ok(Attempt::Retry(refusal.to_string())),
        _ => return Err(SessionError::Order("an unexpected response to Acquire")),
    };
    // Under the lease, this replica has everything that was committed.
    let (pages, db_size) = match database.with_applied(Applied::decide_offline_change) {
        FileChange::Known => return Ok(Attempt::Done),
        FileChange::Doubtful(why) => return Ok(Attempt::Impossible(why.into())),
        FileChange::Pages(pages, db_size) => (pages, db_size),
    };
    let (bytes, limit) =
        (pages.len() as u64 * u64::from(database.page_size.get()), session.node.max_transaction());
    if bytes > limit {
        return Ok(Attempt::Impossible(format!(
            "the change has {bytes} bytes, and the limit is {limit} (--max-transaction-mib)"
        )));
    }
    let task_database = database.clone();
    match database.context.on_thread(move || task_database.record_proposal()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return Ok(Attempt::Retry(error.to_string())),
        Err(_) => return Ok(Attempt::Retry("the node is stopping".into())),
    }
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let id = TxnId(random);
    let per_piece = proto::part_pages(session.node.part_bytes(), database.page_size);
    let mut pieces = pages.chunks(per_piece).peekable();
    let mut before = PartTotals::default();
    while let Some(piece) = pieces.next() {
        let kind = match (pieces.peek(), before.parts) {
            (Some(_), sequence) => Piece::Part { sequence },
            (None, 0) => Piece::Complete,
            (None, _) => Piece::Last(before),
        };
        let (task_database, numbers) = (database.clone(), piece.to_vec());
        let message =
            database.context.on_thread(move || encode(&task_database, kind, id, db_size, &numbers)).await;
        let message = match message {
            Ok(Ok(message)) => message,
            Ok(Err(error)) => return Ok(Attempt::Retry(error.to_string())),
            Err(_) => return Ok(Attempt::Retry("the node is stopping".into())),
        };
        if pieces.peek().is_some() {
            before.parts += 1;
            before.pages += piece.len() as u32;
            match session.part(database, token, message).await? {
                Response::PartAccepted { .. } => continue,
                Response::Outcome(Outcome::Refused(why)) => return Ok(Attempt::Retry(why)),
                _ => return Err(SessionError::Order("an unexpected response to Part")),
            }
        }
        // No WAL has these salts, so the applier publishes the transaction.
        let salts = random.first_chunk().copied().unwrap_or_default();
        let target = WalTarget { salts: Salts(salts), frame: FrameNo(1) };
        return Ok(match session.commit(database, token, target, message).await? {
            Outcome::Committed(index) => {
                info!(
                    database = database.name,
                    index,
                    pages = pages.len(),
                    "replicated the changes that were made to the database file while the node was down"
                );
                Attempt::Done
            }
            Outcome::Refused(why) | Outcome::Unknown(why) => Attempt::Retry(why),
        });
    }
    Ok(Attempt::Retry("no pages have changed".into()))
}

fn encode(
    database: &Database,
    kind: Piece,
    id: TxnId,
    db_size: u32,
    pages: &[PageNo],
) -> Result<BytesMut, DbError> {
    let size = database.page_size;
    let mut message = vec![0; COMMIT_PREFIX];
    transaction::encode_piece(&mut message, kind, id, size, db_size, pages, 0);
    for page in pages {
        let start = message.len();
        message.resize(start + size.bytes(), 0);
        database.read_changed_page(*page, &mut message[start..])?;
    }
    Ok(BytesMut::from(&message[..]))
}
