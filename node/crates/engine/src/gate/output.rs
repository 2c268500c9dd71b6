//! The connection on which `quire run` sends the last output of its processes ([`quire_node_apps::output`]).

use super::session::{Session, SessionError};
use quire_node_apps::output::MAX_TAIL_MESSAGE;
use quire_vfs::gate::proto::{Request, Response};

impl Session {
    /// Keeps and acknowledges each tail, until the connection ends.
    pub(super) async fn serve_output(&mut self) -> Result<(), SessionError> {
        self.inbox.max = MAX_TAIL_MESSAGE;
        loop {
            self.send(&Response::Summary("{}".into())).await?;
            let Some(message) = self.inbox.next().await? else { return Ok(()) };
            let Request::Report(json) = Request::decode(&message)? else {
                return Err(SessionError::Order("another message than Report after Output"));
            };
            self.node.output.put(self.id, serde_json::from_str(&json).map_err(SessionError::Report)?);
        }
    }
}
