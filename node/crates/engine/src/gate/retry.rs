//! Proposes a pipelined transaction, and again whenever the chain has lost it in a leader change
//! (`writers/src/chain.rs`). Its app sees only a delay.
//!
//! All attempts have the same id, so whoever looks it up finds the one that has committed. But the leader bars an id that
//! is reported absent only under the current lease. So an attempt needs a lease that was granted before any app could
//! log the id, which an app does only when it stops waiting. Once a reacquired lease has arrived, the session checks:
//!
//! | who could have logged the id | proof that it hasn't |
//! |---|---|
//! | the app that wrote the transaction | it is still connected, and has got no response |
//! | an app that began on the transaction | less than the commit timeout has passed since the submission |
//!
//! Attempts come from this process's memory, so there are none after a restart.

use super::resume::await_later_term;
use super::session::Session;
use crate::cluster::apps::claims;
use crate::cluster::leases::{self, ProposalFate};
use crate::db::database::Database;
use crate::node::Node;
use bytes::{Bytes, BytesMut};
use quire_node_writers::{ClusterView, LinkProposal, LinkTo, ProposalError, ProposalId, Route, Submitted};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::Decided;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

const TOO_LATE: &str = "the leader changed before it committed, and its app could not wait for the next one";

impl Session {
    /// Proposes a transaction that was submitted at `began`, until it is published or has failed. `None` once the commit
    /// deadline has passed.
    pub(super) async fn propose_link(
        &mut self,
        database: &Arc<Database>,
        id: TxnId,
        Submitted { mut proposal, released, mut decided }: Submitted,
        mut message: BytesMut,
        began: Instant,
    ) -> Option<Decided> {
        let timeout = self.node.limits().commit_deadline;
        // Leave time for a definite refusal.
        let (retry_until, deadline) = (began + timeout * 9 / 10, began + timeout);
        let (mut released, mut was_resumed) = (Some(released), false);
        loop {
            let LinkProposal { head, route, link, is_resumed, mut retry } = proposal;
            head.write_over(&mut message);
            let command = message.freeze();
            if is_resumed && let Err(why) = self.check_resumption(route, retry_until).await {
                database.write_path(|path| path.abort(id, why));
            } else {
                if is_resumed && !std::mem::replace(&mut was_resumed, true) {
                    self.node.resumed_transactions.fetch_add(1, Relaxed);
                }
                let attempt = Attempt { id, route, link, command: command.clone(), retry_until };
                // A separate task: later transactions depend on this one, even if this app ends.
                self.node.spawn(attempt.run(self.node.clone(), database.clone(), released.take()));
            }
            proposal = tokio::select! {
                biased;
                decided = &mut decided => return decided.ok(),
                Ok(next) = &mut retry => next,
                () = sleep_until(deadline) => break abandon(database, id, retry),
            };
            message = BytesMut::from(&command[..]);
        }
        decided.try_recv().ok()
    }

    /// Checks that a transaction may be proposed under a lease that was granted after it began.
    async fn check_resumption(&mut self, route: Route, retry_until: Instant) -> Result<(), &'static str> {
        // Another leader has checked the claim itself.
        let claim = self.node.claims.of(self.id).filter(|_| route.lessor == self.node.id());
        if !claims::wait_until_allowed(&self.node, claim).await {
            return Err(claims::NO_VALID_CLAIM);
        }
        let is_awaited = self.check_connected().await.is_ok() && Instant::now() < retry_until;
        is_awaited.then_some(()).ok_or(TOO_LATE)
    }
}

/// Accepts no further attempt, and refuses one that has just arrived.
fn abandon(database: &Arc<Database>, id: TxnId, mut retry: oneshot::Receiver<LinkProposal>) {
    database.write_path(|path| {
        if retry.try_recv().is_ok() {
            path.abort(id, TOO_LATE);
        }
        // Under the database's lock, so that the write path sends nothing after it has found the channel open.
        drop(retry);
    });
}

/// One proposal of a pipelined transaction.
struct Attempt {
    id: TxnId,
    route: Route,
    link: LinkTo,
    command: Bytes,
    retry_until: Instant,
}

impl Attempt {
    /// Proposes the transaction once group commit has `released` it. A failure is final unless another attempt follows.
    async fn run(self, node: Arc<Node>, database: Arc<Database>, released: Option<oneshot::Receiver<()>>) {
        let Attempt { id, route, link, command, retry_until } = self;
        if let Some(released) = released {
            // If the database was closed meanwhile, the proposal reports that.
            let _ = released.await;
        }
        let term = route.lease.term;
        let fate = if term < database.context.newest_term() {
            ProposalFate::NotProposed(ProposalError::LeaderChanged.to_string())
        } else {
            leases::propose_link(&node, &database, route, (id, link), command).await
        };
        if matches!(fate, ProposalFate::Decided) {
            return;
        }
        debug!(database = database.name, term, "a pipelined proposal has failed: {fate:?}");
        Box::pin(await_later_term(&node, &database, term, retry_until)).await;
        if database.write_path(|path| path.stop_retrying(id, term)) {
            leases::follow_up(&database, ProposalId::commit(id), fate);
        }
    }
}
