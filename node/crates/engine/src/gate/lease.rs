//! A session's wait for the lease, and the checks that admit its writer.

use super::session::{MAX_WAIT, RETRY_WINDOW, Session, SessionError};
use crate::cluster::apps::claims;
use crate::db::database::Database;
use crate::node::confirmed;
use quire_node_util::process;
use quire_vfs::gate::proto::{self, Refusal, RefusalCode, Response};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// How often a session whose wait has timed out checks for a late response of the leader.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Session {
    /// Waits until the app may write; with `reserves`, only reserves the turn of an app that reads first.
    pub(super) async fn wait_for_lease(
        &mut self,
        database: &Arc<Database>,
        wait: Duration,
        reserves: bool,
    ) -> Result<Response, SessionError> {
        let claim = match self.check_writer() {
            Ok(claim) => claim,
            Err(refusal) => return Ok(Response::Refused(refusal)),
        };
        let wait = wait.min(MAX_WAIT);
        // An app under a claim gets no prefetched lease, as the claim is checked for each lease.
        let last = self.committed.filter(|_| claim.is_none()).map(|(index, at)| (index, at.elapsed()));
        // A writer that gets BUSY, or finds its snapshot stale, retries after a delay. After `RETRY_WINDOW`,
        // it counts as new.
        let before = if self.attempts.1.elapsed() < RETRY_WINDOW { self.attempts.0 } else { 0 };
        let reply = database
            .write_path(|path| path.acquire(self.id, wait, if reserves { 0 } else { before }, reserves));
        let granted = self.await_grant(database, wait, reply).await?;
        if !reserves {
            self.attempts = (before.saturating_add(1), Instant::now());
        }
        if !std::mem::replace(&mut self.has_reserved, reserves && granted.is_ok()) {
            self.idle_time = match (&granted, last) {
                (Ok(grant), Some((index, idle_time))) if grant.base == index => Some(idle_time),
                _ => None,
            };
        }
        Ok(match granted {
            Ok(grant) if self.is_claim_refused(claim).await => {
                database.release(self.id, grant.token, false);
                Response::Refused(Refusal::new(RefusalCode::Unavailable, claims::NO_VALID_CLAIM))
            }
            Ok(grant) => Response::Granted { token: grant.token, base: grant.base, pages: grant.pages },
            Err(refusal) => Response::Refused(refusal),
        })
    }

    /// Waits while this node is far behind. Its writer would hold the lease until the node has caught up, and so stop the
    /// writers of all other nodes. Returns what is left of `wait`.
    pub(super) async fn wait_for_log(
        &mut self,
        wait: Duration,
    ) -> Result<Result<Duration, Refusal>, SessionError> {
        let Some(index) = confirmed::overdue_entry(&self.node) else { return Ok(Ok(wait)) };
        let (node, began) = (self.node.clone(), Instant::now());
        let caught_up = timeout(wait.min(MAX_WAIT), node.wait_dispatched(index));
        Ok(match self.while_app_waits(caught_up).await? {
            Ok(_) => Ok(wait.saturating_sub(began.elapsed())),
            Err(_) => {
                Err(Refusal::new(RefusalCode::Busy, "this node is far behind the leader; see `quire status`"))
            }
        })
    }

    /// Checks that this node admits a writer of this app now. Returns the app's claim.
    pub(super) fn check_writer(&mut self) -> Result<Option<u64>, Refusal> {
        // The shutdown waits for the node's own writers in their requests.
        if let Some(pid) = self.pid.filter(|_| self.transaction.is_none()) {
            // A transaction from before the shutdown may need another one of its process to end, in another database.
            let is_stopping = self.node.is_stopping();
            if is_stopping && !self.node.transactions.contains(pid) {
                return Err(Refusal {
                    cause: proto::Cause::Stopping,
                    ..Refusal::new(RefusalCode::Unavailable, proto::STOPPING)
                });
            }
            // The later one admits no further ones, or the threads of a busy process would never let the shutdown end.
            self.transaction = Some(self.node.transactions.enter((!is_stopping).then_some(pid)));
        }
        if let Some(why) = self.node.disk_full() {
            return Err(Refusal::new(RefusalCode::Full, why));
        }
        // With a stalled disk, the app's commit would hold the lease until it times out, while writers on healthy nodes
        // wait.
        if let Some(why) = self.node.disk_stalled() {
            let why = format!("the disk of node {} is stalled: {why}", self.node.label(self.node.id()));
            return Err(Refusal::new(RefusalCode::Unavailable, why));
        }
        let claim = self.node.claims.of(self.id).or_else(|| self.inherit_claim());
        if claim.is_some_and(|claim| !self.node.claims.is_held(claim)) {
            let why =
                "this app has lost its claim to run on this node (quire run --single); it can't write here";
            return Err(Refusal::new(RefusalCode::Invalid, why));
        }
        Ok(claim)
    }

    /// Puts a process that has lost its environment under the claim of the `quire run` that it descends from.
    fn inherit_claim(&mut self) -> Option<u64> {
        let claims = self.node.claims.inherited();
        let peer = self.peer.filter(|_| !claims.is_empty())?;
        let ancestors = self.ancestors.get_or_insert_with(|| process::ancestors(peer).collect());
        let claim = *ancestors.iter().find_map(|pid| claims.get(pid))?;
        self.node.claims.bind(self.id, claim);
        Some(claim)
    }

    /// Whether a granted lease must be refused, because this node leads and doesn't know the app's claim. Waits briefly,
    /// as a new leader learns of the claim with its next renewal.
    ///
    /// If another node leads, that leader has checked the claim (`leases::serve`).
    pub(super) async fn is_claim_refused(&self, claim: Option<u64>) -> bool {
        claim.is_some()
            && self.node.leadership().leading().is_ok()
            && !claims::wait_until_allowed(&self.node, claim).await
    }

    /// Waits for the write path's reply to a request with this timeout.
    pub(super) async fn await_grant<T>(
        &mut self,
        database: &Arc<Database>,
        wait: Duration,
        mut reply: oneshot::Receiver<Result<T, Refusal>>,
    ) -> Result<Result<T, Refusal>, SessionError> {
        let mut deadline = Instant::now() + wait;
        loop {
            tokio::select! {
                biased;
                granted = &mut reply => {
                    let replaced = |_| Err(Refusal::new(RefusalCode::Busy, "another app is writing; try again"));
                    return Ok(granted.unwrap_or_else(replaced));
                }
                () = tokio::time::sleep_until(deadline) => {
                    database.poll_writers();
                    // If the session still waits after this, the leader's response is on its way.
                    deadline = Instant::now() + RESPONSE_POLL_INTERVAL;
                }
                message = self.inbox.next() => {
                    // The app must not send anything now. If the connection ends, its slot in the queue is
                    // free at once.
                    return match message? {
                        None => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                        Some(_) => Err(SessionError::Order("a message while waiting for the lease")),
                    };
                }
            }
        }
    }
}
