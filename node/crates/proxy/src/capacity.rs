//! Limits the proxy's connections, so that descriptors remain for the health check, the app's files and the supervisor.

use super::hop::{self, Caller};
use super::reply::{self, AT_LIMIT};
use super::socket::CONNECT_TIMEOUT;
use super::timer::ResponseTimer;
use quire_node_core::faults::FaultCause;
use quire_node_local::faults::{self, STALL_TIME};
use quire_node_util::limits::leaves_descriptors;
use std::io::{self, Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Bounds the memory, and stays below the 28,232 local ports that Linux has for connections to the app.
pub(super) const MAX_CONNECTIONS: usize = 16_384;
/// The fault ends once there is room, and no client has been refused for this long.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

pub(super) struct ProxyCapacity {
    limit: usize,
    connections: Arc<Semaphore>,
    /// For connections that only get a 503 response.
    refusals: Arc<Semaphore>,
    pub refused: Notify,
}

impl ProxyCapacity {
    /// A connection takes two descriptors. An eighth of them is reserved, and refusals may use a quarter of that.
    pub(super) fn new(descriptors: usize) -> ProxyCapacity {
        let limit = MAX_CONNECTIONS.min((descriptors - descriptors / 8) / 2);
        let [connections, refusals] =
            [limit, MAX_CONNECTIONS.min(descriptors / 32)].map(|n| Arc::new(Semaphore::new(n)));
        ProxyCapacity { limit, connections, refusals, refused: Notify::new() }
    }

    pub(super) fn admit(&self, client: &TcpStream) -> Option<OwnedSemaphorePermit> {
        // The supervisor may have taken more than the reserve.
        let permit =
            self.connections.clone().try_acquire_owned().ok().filter(|_| leaves_descriptors(client, 24));
        if permit.is_none() {
            self.refused.notify_one();
        }
        permit
    }

    /// Responds with 503. If too many clients are being refused, it doesn't wait for the request.
    pub(super) fn refuse(&self, mut client: TcpStream, mut timer: ResponseTimer) -> io::Result<()> {
        let Ok(permit) = self.refusals.clone().try_acquire_owned() else {
            let mut client = client.into_std()?;
            let mut request = [0; 8 << 10];
            let length = client.read(&mut request).unwrap_or(0);
            if !hop::is_preamble(&request[..length]) {
                timer.finish(Some(AT_LIMIT.status));
            }
            return client.write_all(&AT_LIMIT.encode());
        };
        tokio::spawn(async move {
            let _permit = permit;
            match timeout(CONNECT_TIMEOUT, hop::identify(&mut client)).await {
                Ok(Ok(Some(Caller::Standby))) => {
                    timeout(CONNECT_TIMEOUT, hop::challenge(&mut client, &[])).await??;
                }
                Ok(Ok(Some(Caller::Client))) => timer.finish(Some(AT_LIMIT.status)),
                _ => {}
            }
            reply::close(client, Some(AT_LIMIT)).await
        });
        Ok(())
    }

    /// Reports a fault while clients are refused.
    pub(super) async fn watch(&self) {
        let remedy = if self.limit < MAX_CONNECTIONS {
            "Raise LimitNOFILE= or ulimit -Hn"
        } else {
            "Check for clients that keep idle connections"
        };
        let problem =
            format!("the proxy refuses new clients, as it has room for at most {} connections", self.limit);
        loop {
            self.refused.notified().await;
            let recovered = async {
                while timeout(RECOVERY_TIME, self.refused.notified()).await.is_ok()
                    || self.connections.available_permits() == 0
                {}
            };
            faults::while_waiting(FaultCause::ProxyAtLimit, &problem, remedy, STALL_TIME, recovered).await;
        }
    }
}
