//! Confirms the snapshots of write transactions that change nothing.
//!
//! Such a transaction has no log entry for the commit rule to check, and its lease may have ended without this node's
//! knowledge. So it succeeds only as a linearizable read would: its snapshot must include every commit up to a position
//! that a quorum has confirmed since the transaction requested its lease (`node/confirmed.rs`). The lease is kept until
//! then, so a later commit shows that the lease had ended. Writers that queue meanwhile reuse the same position.
//!
//! | the app | is confirmed | if its snapshot is stale |
//! |---|---|---|
//! | can send Confirm | when a transaction ends without a change | `COMMIT` fails |
//! | can't: it is supervised, or has an earlier extension | before each grant | it gets BUSY, and retries |

use super::session::{Session, SessionError};
use crate::cluster::read_index;
use crate::db::database::Database;
use crate::node::confirmed;
use crate::runtime::holds;
use quire_vfs::gate::Grant;
use quire_vfs::gate::proto::{Refusal, RefusalCode, Response};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How much longer than requested an app waits for the confirmation of its grant. It gives up on its node soon after
/// (`vfs/src/gate/client.rs`).
const GRANT_GRACE_PERIOD: Duration = Duration::from_millis(1800);

/// The grant or turn of a session's latest write transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastGrant {
    pub grant: Grant,
    /// The transaction began before this instant.
    pub requested_at: Instant,
}

impl Session {
    /// Records a grant that the app is about to get, after a `wait` at most. If the app can't send Confirm, confirms
    /// the grant now, and releases it on failure.
    pub(super) async fn accept_grant(
        &mut self,
        database: &Arc<Database>,
        last: LastGrant,
        wait: Duration,
    ) -> Result<Result<(), Refusal>, SessionError> {
        self.last_grant = Some(last);
        if self.can_confirm {
            return Ok(Ok(()));
        }
        let checked = self.check_grant(database, last, last.requested_at + wait + GRANT_GRACE_PERIOD).await?;
        if checked.is_err() {
            self.release(database, last.grant.token, false);
        }
        Ok(checked)
    }

    /// Ends a write transaction that has changed nothing.
    pub(super) async fn confirm(
        &mut self,
        database: &Arc<Database>,
        token: u64,
    ) -> Result<Response, SessionError> {
        let last = self.last_grant.take().filter(|last| last.grant.token == token);
        let last = last.ok_or(SessionError::Order("a Confirm without a grant"))?;
        if self.pipelined.turn.is_some() {
            database.write_path(|path| path.pass_turn(self.id));
        }
        let checked =
            self.check_grant(database, last, Instant::now() + self.node.limits().commit_deadline).await?;
        self.release(database, token, false);
        Ok(checked.map_or_else(Response::Refused, |()| Response::Confirmed))
    }

    /// Checks with a quorum that a grant's snapshot was current when it was requested, or later.
    async fn check_grant(
        &mut self,
        database: &Arc<Database>,
        LastGrant { grant, requested_at }: LastGrant,
        deadline: Instant,
    ) -> Result<Result<(), Refusal>, SessionError> {
        if !holds!(Confirm) {
            return Ok(Ok(()));
        }
        let (node, session) = (self.node.clone(), self.id);
        let unavailable = |why: String| Refusal::new(RefusalCode::Unavailable, why);
        let check = async {
            let position = timeout_at(deadline, confirmed::get(&node, read_index, requested_at)).await;
            let position = position.map_err(|_| unavailable(node.confirmations.timeout_message()))?;
            let index = position.map_err(|error| unavailable(error.to_string()))?.index;
            let dispatched = timeout_at(deadline, node.wait_dispatched(index)).await;
            dispatched.map_err(|_| unavailable(format!("this node lacks the log up to entry {index}")))?;
            database.check_wal().map_err(|error| unavailable(error.to_string()))?;
            database.write_path(|path| path.check_snapshot(session, grant.base))
        };
        // Box this large future, which would otherwise be part of every session's future.
        self.while_app_waits(Box::pin(check)).await
    }
}
