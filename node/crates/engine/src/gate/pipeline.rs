//! The requests of a session whose commits are pipelined. Its app writes no file: it gets the undecided pages with its
//! turn, and the applier publishes its transaction.

use super::parts::omit_known_pages;
use super::resume::await_later_term;
use super::session::{MAX_WAIT, RETRY_WINDOW, Session, SessionError};
use crate::cluster::apps::claims;
use crate::cluster::leases;
use crate::db::database::Database;
use crate::runtime::clock;
use bytes::BytesMut;
use quire_node_core::heads::Fate;
use quire_node_core::lease::SessionId;
use quire_node_writers::{ClusterView, ProposalError, TurnRequest, prefetch};
use quire_vfs::format::transaction::{Piece, TxnId};
use quire_vfs::gate::proto::{self, Decided, Outcome, Overlap, Pipelining, Refusal, RefusalCode, Response};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::{timeout, timeout_at};
use tracing::debug;

/// Delay between attempts to settle a transaction.
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A session's state in the pipeline.
#[derive(Debug, Default)]
pub(super) struct Pipelined {
    /// The token of the turn that the app believes it holds.
    pub turn: Option<u64>,
    /// The term in which the turn began to send the parts of a large transaction.
    parts_term: Option<u64>,
    /// When the first failed attempt since the session's last turn began, and when the latest attempt failed.
    refused: Option<(Instant, Instant)>,
}

impl Session {
    /// Whether connections pipeline their commits by default.
    pub(super) fn pipelining(&self) -> Pipelining {
        if self.node.settings().get(|shared| shared.pipeline) { Pipelining::On } else { Pipelining::Off }
    }

    /// Waits for a turn.
    pub(super) async fn begin_turn(
        &mut self,
        database: &Arc<Database>,
        wait: Duration,
        reserves: bool,
        overlap: Overlap,
    ) -> Result<Response, SessionError> {
        (self.pipelined.turn, self.pipelined.parts_term) = (None, None);
        let began = clock::now();
        let claim = match self.check_writer() {
            Ok(claim) => claim,
            Err(refusal) => {
                self.end_turn(database);
                return Ok(Response::Refused(refusal));
            }
        };
        let retried = self.pipelined.refused.take().filter(|(_, last)| clock::since(*last) < RETRY_WINDOW);
        let request = TurnRequest {
            session: self.id,
            since: retried.map_or(began, |(first, _)| first),
            timeout: wait.min(MAX_WAIT),
            reserves,
            overlaps: overlap == Overlap::Always
                || overlap == Overlap::BySetting && self.pipelining() == Pipelining::On,
            claim,
            idle_ttl: prefetch::ttl(self.node.is_far(|_| true)),
        };
        let reply = database.write_path(|path| path.begin_turn(request));
        let turn = match self.await_grant(database, request.timeout, reply).await? {
            Ok(_) if self.is_claim_refused(claim).await => {
                Err(Refusal::new(RefusalCode::Unavailable, claims::NO_VALID_CLAIM))
            }
            turn => turn,
        };
        Ok(match turn {
            Ok(turn) => {
                self.pipelined.turn = Some(turn.token);
                Response::Turn(turn)
            }
            Err(refusal) => {
                self.end_turn(database);
                self.pipelined.refused = Some((request.since, clock::now()));
                Response::Refused(refusal)
            }
        })
    }

    /// Ends the session's turn without a commit.
    pub(super) fn end_turn(&mut self, database: &Arc<Database>) {
        self.pipelined.turn = None;
        database.write_path(|path| {
            path.leave_pipeline(self.id);
            path.poll();
        });
    }

    /// Prepares a turn for the parts of a large transaction, which need a committed base. Returns the session and the
    /// token of the shared lease under which the parts are proposed.
    pub(super) async fn drain(
        &mut self,
        database: &Arc<Database>,
        token: u64,
    ) -> Result<(SessionId, u64), ProposalError> {
        let (id, deadline) = (self.id, self.commit_deadline());
        let check = || database.write_path(|path| path.check_turn(id, token, database.page_size));
        check()?;
        if let Some(tip) = database.write_path(|path| path.watch_tip())
            && !matches!(self.await_link(tip).await, Some(Decided { outcome: Outcome::Committed(_), .. }))
        {
            return Err(ProposalError::PredecessorMissing);
        }
        let term = check()?.1.lease.term;
        if term < database.context.newest_term() {
            await_later_term(&self.node, database, term, deadline).await;
        }
        let (session, route) = check()?;
        self.pipelined.parts_term.get_or_insert(route.lease.term);
        // Close the lease to other writers: the lessor voids an abandoned large transaction when its lease ends.
        database.write_path(|path| path.close_shared_lease(route.lease.token));
        Ok((session, route.lease.token))
    }

    /// Serves Resume for a turn: waits until its app may send the parts of a large transaction again. The node retries
    /// other transactions itself, so their refusal is final.
    pub(super) async fn resume_turn(
        &mut self,
        database: &Arc<Database>,
        token: u64,
        deadline: tokio::time::Instant,
    ) -> Result<Result<(), Refusal>, SessionError> {
        let is_resumed = match (self.pipelined.parts_term.take(), self.node.clone()) {
            (Some(term), node) => {
                self.while_app_waits(await_later_term(&node, database, term, deadline)).await?
            }
            (None, _) => false,
        };
        if !is_resumed
            || database.write_path(|path| path.check_turn(self.id, token, database.page_size)).is_err()
        {
            return Ok(Err(Refusal::new(RefusalCode::Invalid, "its turn has not passed to a new leader")));
        }
        self.inbox.max = self.max_message;
        Ok(Ok(()))
    }

    /// Proposes a transaction, passes the turn on, and waits until the transaction is published.
    pub(super) async fn submit(
        &mut self,
        database: &Arc<Database>,
        token: u64,
        drains: bool,
        mut message: BytesMut,
    ) -> Result<Response, SessionError> {
        let id = self.check_commit(&mut message)?;
        if let Err(why) = self.await_preconditions(database).await? {
            return Ok(Response::Outcome(Outcome::Refused(why)));
        }
        let (began, txn) = (tokio::time::Instant::now(), proto::commit_transaction(&message)?);
        let (submitted, known) = match database.submit(self.id, token, &txn, drains) {
            Ok(submitted) => submitted,
            Err(error @ ProposalError::DiskFull(_)) => {
                return Ok(Response::Refused(Refusal::new(RefusalCode::Full, error.to_string())));
            }
            Err(error) => return Ok(Response::Outcome(Outcome::Refused(error.to_string()))),
        };
        // A large transaction may get its turn back after a leader change.
        self.pipelined.turn.take_if(|_| txn.piece() == Piece::Complete);
        if let Err(error) = omit_known_pages(&mut message, &known) {
            database.write_path(|path| path.abort(id, &error.to_string()));
            return Err(error.into());
        }
        let decided = self.propose_link(database, id, submitted, message, began).await;
        let decided = decided.unwrap_or_else(|| self.timed_out(database, id));
        let decided = self.acknowledge_pipelined(decided, began + self.node.limits().commit_deadline).await;
        self.node.commit_latencies.record(began.elapsed());
        if matches!(decided.outcome, Outcome::Committed(_)) {
            (self.unfinished, self.pipelined.turn) = (None, None);
        }
        Ok(decided.into())
    }

    /// Waits for the outcome of a transaction that was submitted to this node, possibly before a restart.
    pub(super) async fn await_transaction(&self, database: &Arc<Database>, base: u64, id: TxnId) -> Decided {
        let deadline = self.commit_deadline();
        let decided = match database.write_path(|path| path.watch_link(self.id, id)) {
            Some(decided) => self.await_link(decided).await,
            None => timeout_at(deadline, self.find_outcome(database, base, id)).await.ok().map(Decided::from),
        };
        self.acknowledge_pipelined(decided.unwrap_or_else(|| self.timed_out(database, id)), deadline).await
    }

    /// Waits for the outcome of a transaction in the chain; `None` once the commit deadline has passed.
    async fn await_link(&self, decided: oneshot::Receiver<Decided>) -> Option<Decided> {
        let decided = timeout(self.node.limits().commit_deadline, decided).await.ok()?;
        Some(
            decided
                .unwrap_or_else(|_| Outcome::Unknown("this node has stopped waiting for it".into()).into()),
        )
    }

    /// The response at the commit deadline. The app keeps waiting for a commit that this node is busy publishing.
    fn timed_out(&self, database: &Database, id: TxnId) -> Decided {
        let is_publishing = database.context.commit_index(database.id, id).is_some()
            && !database.is_idle()
            && !database.is_blocked_by_app()
            && database.unreadable().is_none()
            && self.node.disk_stalled().is_none();
        if is_publishing {
            Decided::publishing()
        } else {
            Outcome::Unknown("the commit deadline passed".into()).into()
        }
    }

    /// Searches the log for the outcome of a transaction that is not in the pipeline's chain.
    async fn find_outcome(&self, database: &Arc<Database>, base: u64, id: TxnId) -> Outcome {
        let mut is_settled = false;
        let index = loop {
            match database.fate(id, base) {
                Some(Fate::Committed(index)) => break index,
                Some(_) if is_settled => {
                    return Outcome::Refused("it is not in the log, or has no effect".into());
                }
                None if is_settled => return Outcome::Unknown(quire_node_writers::NOT_REMEMBERED.into()),
                _ => {}
            }
            match leases::settle(&self.node, database, None, id).await {
                Ok(index) => {
                    self.node.wait_dispatched(index).await;
                    is_settled = true;
                }
                Err(why) => {
                    debug!(database = database.name, transaction = %id, "can't determine the transaction's outcome yet: {why}");
                    tokio::time::sleep(SETTLE_RETRY_DELAY).await;
                }
            }
        };
        // The sender lives as long as the database.
        let _ = database.progress().wait_for(|processed| *processed >= index).await;
        match database.unreadable() {
            None => Outcome::Committed(index),
            Some(why) => {
                Outcome::Unknown(format!("it is committed at index {index}, but unreadable here: {why}"))
            }
        }
    }
}
