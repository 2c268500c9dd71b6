//! Listens on the gate's socket. Its mode is 0600, so only the node's user may connect, or 0660 with `--socket-group`.

use super::historical::ViewSource;
use super::{session, wire};
use crate::node::Node;
use crate::node::access::{Access, AccessError};
use quire_node_util::limits;
use quire_vfs::gate::address::SocketPath;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tracing::{debug, warn};

/// Connections beyond this many are refused.
const MAX_SESSIONS: usize = 10_000;

/// The socket can't be set up.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// The socket can't be bound or moved to its path.
    #[error("{}: {error}", path.display())]
    Io {
        /// The socket's path.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The socket's group or mode can't be set.
    #[error(transparent)]
    Access(#[from] AccessError),
}

/// Binds the socket, replacing any stale socket file. That is safe, as the lock on the data directory guarantees that
/// no other node is running.
pub fn bind(path: &Path, access: &Access) -> Result<UnixListener, SocketError> {
    let io = |error: io::Error| SocketError::Io { path: path.to_owned(), error };
    // Bind under a temporary name, so that no process can connect before the socket has the right mode.
    let hidden = path.with_extension("sock-new");
    let _ = std::fs::remove_file(&hidden);
    let listener = UnixListener::bind(SocketPath::new(&hidden).map_err(io)?.as_path()).map_err(io)?;
    access.share_socket(&hidden)?;
    std::fs::rename(&hidden, path).map_err(io)?;
    Ok(listener)
}

/// Serves connections until the node stops.
pub async fn serve(listener: UnixListener, node: Arc<Node>, views: Arc<dyn ViewSource>) {
    let permits = Arc::new(Semaphore::new(MAX_SESSIONS));
    let mut lacks_descriptors = false;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                warn!("gate socket: {error}");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            }
        };
        let lacked_descriptors =
            std::mem::replace(&mut lacks_descriptors, !limits::leaves_descriptors(&stream, 4));
        if lacks_descriptors {
            if !lacked_descriptors {
                warn!(
                    "refusing apps' connections, as file descriptors are running out: does an app leak connections?"
                );
            }
            continue;
        }
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            warn!(
                "refused an app's connection: the gate has reached its limit of {MAX_SESSIONS} connections"
            );
            continue;
        };
        let id = node.new_session();
        let (node, views) = (node.clone(), views.clone());
        tokio::spawn(async move {
            // The pid is 0 or missing for an app in a container that the node can't see into.
            let pid = stream.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
            let pid = pid.filter(|pid| *pid != 0);
            let result = match wire::split(stream) {
                Ok(stream) => session::run(stream, (id, pid), node, views).await,
                Err(error) => Err(error.into()),
            };
            if let Err(error) = result {
                debug!(session = id, "{error}");
            }
            drop(permit);
        });
    }
}
