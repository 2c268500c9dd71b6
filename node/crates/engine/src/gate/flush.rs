//! Makes an app's commits wait until a quorum has its files (`quire run --files`), so that no row refers to a file that
//! a failover would lose. That holds for every process that commits to one of the app's databases on its active machine.
//!
//! Such a commit holds the write lock. If it waits for long, the node's other writers of that database are
//! [kept waiting](Session::admit) beyond their busy timeouts, which the app has chosen for its own transactions.

use super::session::{Session, SessionError};
use crate::db::database::Database;
use crate::node::apps::claims::FlushSender;
use quire_node_apps::{RunReport, uses_database};
use quire_node_util::name::FILES_SUFFIX;
use quire_vfs::gate::proto::{FlushState, Overlap, RefusalCode, Request, Response};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// A flush fails once it has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A commit that has waited this long for files has met a backlog. Any writer waits longer for the write lock.
const BACKLOG_TIME: Duration = Duration::from_millis(50);
/// How often a writer behind a backlog hears from its node. It gives up after 2 s of silence.
const WAITING_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: Duration = Duration::from_millis(1);

impl Session {
    /// Serves the connection on which `quire run` flushes the files of a claim's app.
    pub(super) async fn serve_flushes(&mut self, claim: u64, database: String) -> Result<(), SessionError> {
        let (sender, mut requests) = mpsc::unbounded_channel();
        self.node.claims.set_files(claim, database, sender);
        // The first Flush acknowledges the connection.
        let mut waiting: Vec<oneshot::Sender<Result<(), String>>> = Vec::new();
        loop {
            self.send(&Response::Flush).await?;
            let result = loop {
                let Ok(message) = timeout(STALL_TIMEOUT, self.inbox.next()).await else {
                    for commit in waiting.drain(..).chain(std::iter::from_fn(|| requests.try_recv().ok())) {
                        // Its app may have ended.
                        let _ = commit.send(Err(format!("no progress for {STALL_TIMEOUT:?}")));
                    }
                    continue;
                };
                let Some(message) = message? else { return Ok(()) };
                match Request::decode(&message)? {
                    Request::Flushed(FlushState::Done) => break Ok(()),
                    Request::Flushed(FlushState::Failed(why)) => break Err(why),
                    Request::Flushed(FlushState::Running) => {}
                    _ => return Err(SessionError::Order("another message than Flushed")),
                }
            };
            self.node.claims.set_files_ready(claim);
            for commit in waiting.drain(..) {
                let _ = commit.send(result.clone());
            }
            // A flush covers only the commits that have arrived before it begins.
            if self.while_app_waits(requests.recv_many(&mut waiting, usize::MAX)).await? == 0 {
                return Ok(());
            }
        }
    }

    /// Serves an app's request for a lease, a turn in the pipeline, or a reservation of either.
    ///
    /// A writer waits out a backlog outside the lease's queue, where it would have an overdue lease revoked. The app
    /// deducts that time from its busy timeout, so the request is then retried for as long again.
    pub(super) async fn admit(
        &mut self,
        database: &Arc<Database>,
        wait_ms: u32,
        reserves: bool,
        overlap: Option<Overlap>,
    ) -> Result<Response, SessionError> {
        let wait = match self.wait_for_log(Duration::from_millis(wait_ms.into())).await? {
            Ok(wait) => wait,
            Err(refusal) => return Ok(Response::Refused(refusal)),
        };
        let mut retries_until = None::<Instant>;
        // A writer that can't confirm may be supervised. It would then block the readers of its process, as SQLite holds
        // a mutex during the lock call.
        let is_exempt = self.by_name || !self.can_confirm;
        let has_backlog = || !is_exempt && !database.file_backlog.is_closed();
        loop {
            while has_backlog() && !self.has_reserved && self.pipelined.turn.is_none() {
                let began = Instant::now();
                let _ =
                    self.while_app_waits(timeout(WAITING_INTERVAL, database.file_backlog.closed())).await?;
                self.send(&Response::Waiting).await?;
                retries_until = Some(retries_until.unwrap_or(began).max(began) + 2 * began.elapsed());
            }
            let response = match (reserves, overlap) {
                (false, _) => self.grant(database, wait, overlap).await?,
                (true, None) => self.wait_for_lease(database, wait, true).await?,
                (true, Some(overlap)) => self.begin_turn(database, wait, true, overlap).await?,
            };
            let is_busy = matches!(&response, Response::Refused(it) if it.code == RefusalCode::Busy);
            if !is_busy || !has_backlog() && retries_until.is_none_or(|until| until <= Instant::now()) {
                return Ok(response);
            }
            self.send(&Response::Waiting).await?;
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Waits until this session's transaction may be proposed. The inner error is the reason for a refusal.
    pub(super) async fn await_files(
        &mut self,
        database: &Database,
    ) -> Result<Result<(), String>, SessionError> {
        let own = self.node.claims.files_of(self.id, &database.name);
        // The node's own writers have no files, and must be able to repair an app whose files fail.
        let is_exempt = self.by_name || database.name.ends_with(FILES_SUFFIX);
        let mut others = if is_exempt { Vec::new() } else { self.node.claims.files_of_others(self.id) };
        others.retain(|(app, _)| {
            let is_user =
                |run: &RunReport| run.single && run.app == *app && uses_database(&run.data, &database.name);
            !self.node.apps.connected(is_user).is_empty()
        });
        if own.is_none() && others.is_empty() {
            return Ok(Ok(()));
        }
        let flushed = async {
            for (_, flushes) in &others {
                // Unlike the app's own processes, this one may write after the app has left.
                request(flushes).await.or_else(|why| if flushes.is_closed() { Ok(()) } else { Err(why) })?;
            }
            match &own {
                Some(flushes) => request(flushes).await,
                None => Ok(()),
            }
        };
        let mut flushed = pin!(flushed);
        let result = match self.while_app_waits(timeout(BACKLOG_TIME, &mut flushed)).await? {
            Ok(result) => result,
            Err(_) => {
                self.file_backlog = Some(database.file_backlog.subscribe());
                self.keep_app_waiting(flushed).await?
            }
        };
        // An app that has given up has logged the id, which may have been reported absent.
        self.check_connected().await?;
        Ok(result.map_err(|why| format!("the app's files can't be replicated: {why}")))
    }
}

/// Waits until a quorum has all earlier changes of an app's files.
pub(super) async fn request(flushes: &FlushSender) -> Result<(), String> {
    let (sender, flushed) = oneshot::channel();
    // If `quire run` is gone, the sender is dropped.
    let _ = flushes.send(sender);
    flushed.await.unwrap_or_else(|_| Err("quire run has ended".into()))
}
