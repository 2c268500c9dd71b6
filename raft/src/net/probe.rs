//! Probes whether a remote UDP port is closed.
//!
//! A kernel responds to a packet to an unused port with an ICMP message, and the sender's kernel reports that on the
//! socket that is connected to that address. QUIC's own socket isn't connected to any address and never gets that
//! report, so the probe uses a separate socket. A refusal is only a hint, as a firewall may send one too. A missing
//! response proves nothing.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;

/// A packet that every QUIC endpoint ignores, because its fixed bit is not set.
const PROBE_PACKET: [u8; 1] = [0];

/// Whether a packet to `to` is refused within the timeout.
pub(crate) async fn refuses(to: SocketAddr, timeout: Duration) -> bool {
    let any = match to {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let probe = async {
        let socket = UdpSocket::bind(any).await?;
        socket.connect(to).await?;
        socket.send(&PROBE_PACKET).await?;
        socket.recv(&mut [0; 1]).await
    };
    let result = tokio::time::timeout(timeout, probe).await;
    matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_refuses_once_its_process_has_closed_it() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let at = socket.local_addr().unwrap();
        assert!(
            !refuses(at, Duration::from_millis(50)).await,
            "a bound port that doesn't respond must not count as closed"
        );
        drop(socket);
        assert!(refuses(at, Duration::from_secs(60)).await);
    }
}
