//! Makes an app's commits wait until a quorum has its files (`quire run --files`), so that no row refers to a file that
//! a failover would lose. That holds for every process that commits to one of the app's databases on its active machine.

use super::session::{Session, SessionError};
use crate::db::database::Database;
use crate::node::apps::claims::FlushSender;
use quire_node_core::apps::{RunReport, uses_database};
use quire_node_util::name::FILES_SUFFIX;
use quire_vfs::gate::proto::{FlushState, Request, Response};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// A flush fails once it has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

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
        let result = self.keep_app_waiting(std::pin::pin!(flushed)).await?;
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
