//! Handles large transactions in a session: the session proposes each part, and responds once the database has received
//! that part from the log. So at most one part of a session is in memory, and a slow cluster slows its app.
//!
//! A transaction takes effect only by its Commit. So a failed part is a definite refusal, even if it may be
//! in the log.

use super::session::{Session, SessionError};
use crate::cluster::{self, PeerRequest};
use crate::db::database::Database;
use bytes::BytesMut;
use quire_vfs::format::transaction::{self, HEADER_SIZE, Piece, TxnId};
use quire_vfs::format::{FormatError, PageNo};
use quire_vfs::gate::proto::{self, COMMIT_PREFIX, Outcome, Response};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Timeout for notifying the leader that a large transaction was abandoned. If the request fails, the leader voids the
/// transaction on its own.
const VOID_TIMEOUT: Duration = Duration::from_secs(5);

/// A large transaction that has sent parts, but has not committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unfinished {
    pub(super) id: TxnId,
    /// The number of unchanged pages that the app sent and the log entries omit.
    pub(super) omitted: u32,
}

/// Removes unchanged pages from a Commit or Part; VACUUM and SQLite's backup API write many such pages. Returns how
/// many were removed.
pub(super) fn omit_known_pages(message: &mut BytesMut, known: &[PageNo]) -> Result<u32, FormatError> {
    if known.is_empty() {
        return Ok(0);
    }
    let (length, omitted) = transaction::omit_pages(&mut message[COMMIT_PREFIX..], known)?;
    message.truncate(COMMIT_PREFIX + length);
    Ok(omitted)
}

impl Session {
    /// Proposes the part in a Part message.
    pub(super) async fn part(
        &mut self,
        database: &Arc<Database>,
        token: u64,
        mut message: BytesMut,
    ) -> Result<Response, SessionError> {
        if message.len() < COMMIT_PREFIX + HEADER_SIZE {
            return Err(SessionError::Order("a Part without a part of a transaction"));
        }
        let max_transaction = self.node.max_transaction();
        let refused = |why| Ok(Response::Outcome(Outcome::Refused(why)));
        let (holder, token) = match self.pipelined.turn {
            None => (self.id, token),
            Some(_) => match self.drain(database, token).await {
                Ok(lease) => lease,
                Err(error) => return refused(error.to_string()),
            },
        };
        let (txn, deadline) = (proto::commit_transaction(&message)?, self.commit_deadline());
        let (id, Piece::Part { sequence }) = (txn.id(), txn.piece()) else {
            return Err(SessionError::Order("a Part message whose payload is not a part"));
        };
        let prepare = || database.begin_part(holder, token, &txn, max_transaction);
        let begun = match self.prepare_resuming(database, &txn, deadline, prepare).await? {
            Ok(begun) => begun,
            Err(why) => return refused(why),
        };
        let omitted = omit_known_pages(&mut message, &begun.known)?;
        let before = self.unfinished.filter(|it| it.id == id).map_or(0, |it| it.omitted);
        self.unfinished = Some(Unfinished { id, omitted: before + omitted });
        match self.propose(database, begun, message, None, deadline).await {
            Outcome::Committed(_) => Ok(Response::PartAccepted { sequence }),
            Outcome::Refused(why) | Outcome::Unknown(why) => refused(why),
        }
    }

    /// Voids the app's unfinished large transaction, if any, so that all nodes remove its parts. Called when the app has
    /// released its lease or disconnected. If the request fails, the leader voids the transaction a little later.
    pub(super) fn void_unfinished(&mut self, database: &Arc<Database>) {
        let Some(Unfinished { id: transaction, .. }) = self.unfinished.take() else { return };
        let (node, database) = (self.node.clone(), database.clone());
        self.node.spawn(async move {
            let request = PeerRequest::Void { database: database.id.0, transaction: transaction.0 };
            if let Err(error) = cluster::call_leader(&node, request, VOID_TIMEOUT).await {
                debug!(database = database.name, %transaction, "can't void an abandoned large transaction: {error}");
            }
        });
    }
}
