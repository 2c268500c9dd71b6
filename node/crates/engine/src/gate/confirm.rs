//! Confirms the snapshots of write transactions that change nothing.
//!
//! Such a transaction has no log entry for the commit rule to check, and its lease may have ended without this node's
//! knowledge. So it succeeds only as a linearizable read would: its snapshot must include every commit up to a read index
//! that a quorum has confirmed since the transaction requested its lease (`node/confirmed.rs`). Writers that queue
//! meanwhile reuse the same index.
//!
//! The lease is kept until the index is known, so another commit up to there shows that the lease had ended. It isn't
//! kept while the log arrives: a node that lags must not block the writers of other nodes.
//!
//! As no entry reaches the leader, the node also checks that the database wasn't deleted up to that index
//! (`node/deletions.rs`).
//!
//! | the app | is confirmed | if its snapshot is stale |
//! |---|---|---|
//! | can send Confirm | when a transaction ends without a change | `COMMIT` fails |
//! | is supervised, has a claim, and [is likely to commit alone](Session::may_defer) | then too, or [`DEFERRED_DELAY`] after the grant if that is earlier | its supervisor ends it |
//! | is supervised otherwise | before each grant | it gets a new grant |

use super::session::{Session, SessionError};
use crate::cluster::read_index;
use crate::db::database::Database;
use crate::node::{Node, confirmed, deletions};
use crate::runtime::holds;
use bytes::BytesMut;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, ready};
use quire_vfs::gate::Grant;
use quire_vfs::gate::proto::{Overlap, Refusal, RefusalCode, Response};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::trace;

/// How much longer than requested an app waits for the confirmation of its grant. It gives up on its node soon after
/// (`vfs/src/gate/client.rs`).
const GRANT_GRACE_PERIOD: Duration = Duration::from_millis(1800);
/// How long a grant that is being confirmed is kept while the log arrives.
const MAX_GRANT_LAG: Duration = Duration::from_millis(20);

/// Most transactions have sent their commit by then. A later check would fail if the lease ended in the meantime.
const DEFERRED_DELAY: Duration = Duration::from_millis(10);
/// How long a deferred check waits for a quorum and the log. Without a quorum, the app loses its claim and is stopped first.
const DEFERRED_TIMEOUT: Duration = Duration::from_secs(30);
/// No check is deferred for this long after another writer's commit.
const OTHER_WRITER_TIMEOUT: Duration = Duration::from_secs(300);

type SharedResult<T> = Shared<BoxFuture<'static, Result<T, Refusal>>>;

/// The confirmation of a grant, which doesn't start unless it is awaited.
pub(super) struct DeferredCheck {
    due: Instant,
    index: SharedResult<u64>,
    verdict: SharedResult<()>,
}

impl DeferredCheck {
    fn new(session: &Session, database: &Arc<Database>, last: LastGrant) -> DeferredCheck {
        let (node, due) = (session.node.clone(), Instant::now() + DEFERRED_DELAY);
        let deadline = due + DEFERRED_TIMEOUT;
        let index = async move { confirmed_index(&node, last.requested_at, deadline).await }.boxed().shared();
        let (node, database, id, confirmed) =
            (session.node.clone(), database.clone(), session.id, index.clone());
        let verdict = async move {
            let index = confirmed.await?;
            wait_for_log(&node, index, deadline).await?;
            database.check_snapshot(
                &database.write_path(|path| path.covered_commits(id, last.grant.base)),
                index,
            )?;
            deletions::check(&node, &database, deadline.saturating_duration_since(Instant::now())).await
        };
        DeferredCheck { due, index, verdict: verdict.boxed().shared() }
    }

    /// For a grant that was confirmed before it was sent.
    fn passed() -> DeferredCheck {
        let (index, verdict) = (ready(Ok(0)).boxed().shared(), ready(Ok(())).boxed().shared());
        DeferredCheck { due: Instant::now(), index, verdict }
    }
}

/// The grant or turn of a session's latest write transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastGrant {
    pub(super) grant: Grant,
    /// The transaction began before this instant.
    requested_at: Instant,
}

impl Session {
    /// Waits until the app may write: for a lease, or with `overlap` for a turn in the pipeline.
    pub(super) async fn grant(
        &mut self,
        database: &Arc<Database>,
        wait: Duration,
        overlap: Option<Overlap>,
    ) -> Result<Response, SessionError> {
        // Another wait is futile, and would block the readers of a supervised process again.
        if self.node.dispatched_index() < self.awaited_index {
            self.end_turn(database);
            return Ok(Response::Refused(lagging(self.awaited_index)));
        }
        let requested_at = Instant::now();
        let response = self.request_grant(database, wait, overlap).await?;
        let grant = match response {
            Response::Granted { token, base, pages } => Grant { token, base, pages },
            Response::Turn(ref turn) => turn.grant(),
            _ => return Ok(response),
        };
        let last = *self.last_grant.insert(LastGrant { grant, requested_at });
        if self.can_confirm || !holds!(Confirm) {
            return Ok(response);
        }
        if self.defers_confirmation {
            if self.may_defer(database, grant).await {
                self.deferred = Some(DeferredCheck::new(self, database, last));
                return Ok(response);
            }
            self.deferred = Some(DeferredCheck::passed());
        }
        let (node, deadline) = (self.node.clone(), requested_at + wait + GRANT_GRACE_PERIOD);
        let index = self.while_app_waits(confirmed_index(&node, requested_at, deadline)).await?;
        if let Ok(&index) = index.as_ref() {
            let covered = database.write_path(|path| path.covered_commits(self.id, grant.base));
            let arrived = wait_for_log(&node, index, Instant::now() + MAX_GRANT_LAG).await;
            if arrived.and_then(|()| database.check_snapshot(&covered, index)).is_ok()
                && deletions::check(&node, database, MAX_GRANT_LAG).await.is_ok()
            {
                return Ok(response);
            }
        }
        self.release(database, grant.token, false);
        let arrived = match index {
            Ok(index) => {
                self.awaited_index = index;
                let check = async {
                    wait_for_log(&node, index, deadline).await?;
                    deletions::check(&node, database, deadline.saturating_duration_since(Instant::now()))
                        .await
                };
                self.while_app_waits(check).await?
            }
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = arrived {
            return Ok(Response::Refused(refusal));
        }
        // No writer is admitted on a state that lacks a dispatched commit.
        timeout_at(deadline, self.request_grant(database, wait, overlap)).await.unwrap_or_else(|_| {
            database.write_path(|path| path.cancel_request(self.id));
            Ok(Response::Refused(Refusal::new(
                RefusalCode::Busy,
                "this node has caught up too late; try again",
            )))
        })
    }

    async fn request_grant(
        &mut self,
        database: &Arc<Database>,
        wait: Duration,
        overlap: Option<Overlap>,
    ) -> Result<Response, SessionError> {
        match overlap {
            Some(overlap) => self.begin_turn(database, wait, false, overlap).await,
            None => self.wait_for_lease(database, wait, false).await,
        }
    }

    /// Whether a deferred check is unlikely to end the app. It would if another writer committed during a short partition,
    /// or the database was deleted. An app that polls gains nothing by it.
    async fn may_defer(&self, database: &Database, grant: Grant) -> bool {
        let Some(claim) = self.node.claims.of(self.id) else { return false };
        let other_writer = self.node.claims.record_grant(claim, database.id, grant.base);
        other_writer.is_none_or(|ago| ago >= OTHER_WRITER_TIMEOUT)
            && !self.was_unchanged
            && deletions::check(&self.node, database, MAX_GRANT_LAG).await.is_ok()
    }

    /// The app's next message. Meanwhile, runs the deferred check once it is due.
    pub(super) async fn next_request(&mut self) -> Result<Option<BytesMut>, SessionError> {
        self.file_backlog = None;
        if let Some(DeferredCheck { due, verdict, .. }) = &self.deferred {
            tokio::select! {
                biased;
                message = self.inbox.next() => return message,
                _ = sleep_until(*due).then(|()| verdict.clone()) => {}
            }
        }
        self.inbox.next().await
    }

    /// The response to IsConfirmed.
    pub(super) fn deferred_state(&self) -> Response {
        match self.deferred.as_ref().and_then(|check| check.verdict.peek()) {
            Some(Ok(())) => {
                trace!(
                    pages = self.last_grant.map(|last| last.grant.pages),
                    "a long transaction is confirmed"
                );
                Response::Confirmed
            }
            _ => Response::Refused(Refusal::new(RefusalCode::Busy, "it isn't confirmed yet")),
        }
    }

    /// Like [`Session::confirm`], for an app that a refusal would end. So this waits longer.
    pub(super) async fn finish_deferred(
        &mut self,
        database: &Arc<Database>,
        token: u64,
        check: DeferredCheck,
    ) -> Result<Response, SessionError> {
        self.was_unchanged = true;
        let index = self.keep_app_waiting(check.index).await?;
        self.release(database, token, false);
        let verdict = match index {
            Ok(_) => self.keep_app_waiting(check.verdict).await?,
            Err(refusal) => Err(refusal),
        };
        Ok(verdict.map_or_else(Response::Refused, |()| Response::Confirmed))
    }

    /// Ends a write transaction that has changed nothing.
    pub(super) async fn confirm(
        &mut self,
        database: &Arc<Database>,
        token: u64,
    ) -> Result<Response, SessionError> {
        let last = self.last_grant.take().filter(|last| last.grant.token == token);
        let LastGrant { grant, requested_at } =
            last.ok_or(SessionError::Order("a Confirm without a grant"))?;
        // An app may replace a file and write its row's old values again.
        if let Err(why) = self.await_preconditions(database).await? {
            self.release(database, token, false);
            return Ok(Response::Refused(Refusal::new(RefusalCode::Unavailable, why)));
        }
        if !holds!(Confirm) {
            self.release(database, token, false);
            return Ok(Response::Confirmed);
        }
        if self.pipelined.turn.is_some() {
            database.write_path(|path| path.pass_turn(self.id));
        }
        let (node, deadline) = (self.node.clone(), Instant::now() + self.node.limits().commit_deadline);
        let index = self.while_app_waits(confirmed_index(&node, requested_at, deadline)).await?;
        let covered = database.write_path(|path| path.covered_commits(self.id, grant.base));
        self.release(database, token, false);
        let by_name = self.by_name;
        let check = async {
            let index = index?;
            wait_for_log(&node, index, deadline).await?;
            if !by_name {
                deletions::check(&node, database, deletions::READ_TIMEOUT).await?;
            }
            database.check_snapshot(&covered, index)
        };
        Ok(self.while_app_waits(check).await?.map_or_else(Response::Refused, |()| Response::Confirmed))
    }
}

/// A read index that a quorum has confirmed at `since` or later.
pub(super) async fn confirmed_index(
    node: &Arc<Node>,
    since: Instant,
    deadline: Instant,
) -> Result<u64, Refusal> {
    let confirmed = confirmed::get_until(node, read_index, since, deadline).await;
    confirmed.map(|it| it.index).map_err(|why| Refusal::new(RefusalCode::Unavailable, why.to_string()))
}

pub(super) async fn wait_for_log(node: &Node, index: u64, deadline: Instant) -> Result<(), Refusal> {
    timeout_at(deadline, node.wait_dispatched(index)).await.map_err(|_| lagging(index))
}

fn lagging(index: u64) -> Refusal {
    Refusal::new(RefusalCode::Unavailable, format!("this node lacks the log up to entry {index}"))
}
