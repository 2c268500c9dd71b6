//! Operations on a database's file, for apps that inspect or copy it ([`FileOperation`]).

use super::session::{Session, SessionError};
use crate::db::database::Database;
use crate::runtime::clock;
use quire_vfs::gate::proto::{FileOperation, Hello, Refusal, RefusalCode, Response};
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

/// How long an app waits for a checkpoint that is already running.
const RUNNING_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(8);

impl Session {
    pub(super) async fn serve_file(
        &mut self,
        operation: FileOperation,
        hello: &Hello,
    ) -> Result<(), SessionError> {
        let opened = match (self.open(hello).await, operation) {
            (Ok(database), FileOperation::Checkpoint) => checkpoint(database).await,
            (Err(refusal), FileOperation::Reserve) if refusal.code == RefusalCode::NotFound => {
                let (registry, name) = (self.node.registry().clone(), hello.name.clone());
                // Without the file, the app creates the database at once.
                if let Ok(Err(error)) = self.node.context().on_thread(move || registry.reserve(&name)).await {
                    warn!(database = hello.name, "can't create its empty file: {error}");
                }
                Err(refusal)
            }
            (opened, _) => opened,
        };
        let response =
            opened.map_or_else(Response::Refused, |database| Response::Welcome(self.welcome(&database)));
        self.send(&response).await
    }
}

async fn checkpoint(database: Arc<Database>) -> Result<Arc<Database>, Refusal> {
    let task_database = database.clone();
    let done = database.context.on_thread(move || {
        task_database.storage.await_checkpoint(clock::now() + RUNNING_CHECKPOINT_TIMEOUT);
        task_database.checkpoint_completely()
    });
    let done = done.await;
    let why = match done {
        Ok(Ok(true)) => return Ok(database),
        Ok(Ok(false)) => "a reader or another checkpoint is in the way".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the node is stopping".to_owned(),
    };
    Err(Refusal::new(RefusalCode::Unavailable, why))
}
