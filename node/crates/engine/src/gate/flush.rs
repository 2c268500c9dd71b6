//! Makes an app's commits wait until a quorum has its files (`quire run --files`), so that no row refers to a file that
//! a failover would lose.

use super::session::{Session, SessionError};
use crate::db::database::Database;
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
        let Some(flushes) = self.node.claims.files_of(self.id, &database.name) else { return Ok(Ok(())) };
        let (sender, flushed) = oneshot::channel();
        // If `quire run` is gone, the sender is dropped.
        let _ = flushes.send(sender);
        let result =
            self.keep_app_waiting(flushed).await?.unwrap_or_else(|_| Err("quire run has ended".into()));
        // An app that has given up has logged the id, which may have been reported absent.
        self.check_connected().await?;
        Ok(result.map_err(|why| format!("the app's files can't be replicated: {why}")))
    }
}
