//! Continues an app's transaction under a new leader (`writers/src/resume.rs` reacquires its lease).
//!
//! | at the leader change, the app | what happens |
//! |---|---|
//! | has sent nothing yet | its Commit or first Part waits for the new lease |
//! | has sent its transaction, or parts of it | they are refused. The app sends Resume, and then all of it again |
//!
//! Only a lease of a later term resumes a transaction, so a refusal for any other cause is final. A node's own writers
//! always take the second way, as they may not want to resume (`db/own_writer.rs`).

use super::confirm::{confirmed_index, wait_for_log};
use super::session::{Session, SessionError};
use crate::cluster::apps::claims;
use crate::cluster::leases;
use crate::db::database::Database;
use crate::node::Node;
use futures_util::FutureExt as _;
use quire_node_core::lease::SessionId;
use quire_node_writers::{LeaseState, PreparedProposal, ProposalError, Route, Transition};
use quire_vfs::format::transaction::{Piece, Transaction};
use quire_vfs::gate::Grant;
use quire_vfs::gate::proto::{Refusal, RefusalCode, Response};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::debug;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Session {
    /// Serves Resume: waits until the app may send its refused transaction again.
    pub(super) async fn resume(
        &mut self,
        database: &Arc<Database>,
        token: u64,
        wait: Duration,
    ) -> Result<Response, SessionError> {
        let grant = self.last_grant.map(|last| last.grant).filter(|grant| grant.token == token);
        let Grant { base, pages, .. } = grant.ok_or(SessionError::Order("a Resume without a grant"))?;
        let (node, deadline) =
            (self.node.clone(), Instant::now() + wait.min(self.node.limits().commit_deadline));
        let resumed = match self.pipelined.turn {
            Some(_) => self.resume_turn(database, token, deadline).boxed().await?,
            None => self.while_app_waits(await_new_lease(&node, database, self.id, deadline).boxed()).await?,
        };
        Ok(resumed.map_or_else(Response::Refused, |()| Response::Granted { token, base, pages }))
    }

    /// Prepares a proposal with `prepare`. If the leader has changed before the transaction's first message, waits for
    /// a new lease. The inner error is the reason for a refusal.
    pub(super) async fn prepare_resuming(
        &mut self,
        database: &Arc<Database>,
        txn: &Transaction<'_>,
        deadline: Instant,
        prepare: impl Fn() -> Result<PreparedProposal, ProposalError>,
    ) -> Result<Result<PreparedProposal, String>, SessionError> {
        let is_first = matches!(txn.piece(), Piece::Complete | Piece::Part { sequence: 0 });
        let mut has_waited = false;
        loop {
            let error = match prepare() {
                Err(error @ ProposalError::LeaderChanged) if is_first && !self.by_name => error,
                Err(error)
                    if !self.by_name && !has_waited && leases::regains_quorum(&self.node, &error).await =>
                {
                    has_waited = true;
                    self.check_connected().await?;
                    continue;
                }
                prepared => return Ok(prepared.map_err(|error| error.to_string())),
            };
            let node = self.node.clone();
            let resumed = await_new_lease(&node, database, self.id, deadline).boxed();
            if let Err(refusal) = self.while_app_waits(resumed).await? {
                return Ok(Err(format!("{error}, and {refusal}")));
            }
            // An app that gave up before the new lease was granted has logged the id, which may have been reported absent.
            self.check_connected().await?;
        }
    }
}

/// Waits until a session has a lease of a later term on its base, and continues under it. A refusal with the code
/// `Invalid` means that there is nothing to wait for.
pub(super) async fn await_new_lease(
    node: &Arc<Node>,
    database: &Arc<Database>,
    session: SessionId,
    deadline: Instant,
) -> Result<(), Refusal> {
    loop {
        let route = await_reacquired(node, database, deadline, |path| path.lease_state(session)).await?;
        // Another leader has checked the claim itself.
        let claim = node.claims.of(session).filter(|_| route.lessor == node.id());
        if !claims::wait_until_allowed(node, claim).await {
            return Err(Refusal::new(RefusalCode::Unavailable, claims::NO_VALID_CLAIM));
        }
        if database.write_path(|path| path.resume(session, route)) {
            debug!(database = database.name, session, term = route.lease.term, "resumed");
            node.resumed_transactions.fetch_add(1, Relaxed);
            return Ok(());
        }
    }
}

/// Waits until the shared lease of `term` continues in a later term. False if it has ended, or its leader still leads.
pub(super) async fn await_later_term(
    node: &Arc<Node>,
    database: &Arc<Database>,
    term: u64,
    deadline: Instant,
) -> bool {
    await_reacquired(node, database, deadline, |path| path.shared_lease_state(term)).await.is_ok()
}

/// Waits until the lease whose state is `state_of` has been reacquired.
async fn await_reacquired(
    node: &Arc<Node>,
    database: &Arc<Database>,
    deadline: Instant,
    state_of: impl Fn(&mut Transition<'_>) -> LeaseState,
) -> Result<Route, Refusal> {
    // A proposal may fail before this node knows of an election. The log up to a read index shows whether there was one.
    let since = Instant::now();
    let confirmation =
        async { wait_for_log(node, confirmed_index(node, since, deadline).await?, deadline).await };
    let mut confirmation = std::pin::pin!(confirmation);
    let mut is_confirmed = false;
    let is_stable = || {
        node.raft_status().term <= node.leadership().newest_term()
            && !node.leadership().expects_leader_change()
    };
    loop {
        let state = database.write_path(&state_of);
        match state {
            LeaseState::Lost => {
                return Err(Refusal::new(RefusalCode::Invalid, "another writer has taken its turn"));
            }
            LeaseState::Current if is_confirmed && is_stable() => {
                return Err(Refusal::new(RefusalCode::Invalid, "the leader has not changed"));
            }
            LeaseState::Current | LeaseState::Reacquiring => {}
            LeaseState::Reacquired(route) => return Ok(route),
        }
        if Instant::now() >= deadline {
            return Err(Refusal::new(
                RefusalCode::Unavailable,
                "no leader has granted it a new lease in time",
            ));
        }
        tokio::select! {
            biased;
            confirmed = &mut confirmation, if !is_confirmed && state == LeaseState::Current => {
                confirmed?;
                is_confirmed = true;
            }
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}
