//! The requests of a connection whose commits are pipelined.

use super::{ClientError, RESPONSE_GRACE_PERIOD, SocketGate, handshake};
use crate::format::transaction::TxnId;
use crate::gate::proto::{self, Decided, Outcome, Overlap, Pipelining, Refusal, Request, Response, Turn};
use crate::gate::{Grant, PipelineGate};
use std::time::{Duration, Instant};

impl PipelineGate for SocketGate {
    fn pipelining(&self) -> Pipelining {
        self.pipelining
    }

    fn refresh_pipelining(&mut self) {
        // A new connection, as reconnecting would end an open transaction.
        let deadline = Instant::now() + RESPONSE_GRACE_PERIOD;
        if let Ok((_, welcome)) = handshake(&self.socket, &Request::Hello(self.hello.clone()), None, deadline)
        {
            self.pipelining = welcome.pipelining;
        }
    }

    fn begin(&mut self, wait: Duration, reserves: bool, overlap: Overlap) -> Result<Turn, Refusal> {
        let wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        let message = Request::Begin { wait_ms, reserves, overlap }.encode();
        match self.call_reconnecting(&message, wait + RESPONSE_GRACE_PERIOD) {
            Ok(Response::Turn(turn)) => Ok(turn),
            Ok(Response::Refused(refusal)) => Err(refusal),
            Ok(other) => Err(self.protocol_error(format!("{other:?} in response to Begin")).into_refusal()),
            Err(error) => Err(ClientError::into_refusal(error)),
        }
    }

    fn submit(
        &mut self,
        grant: &Grant,
        id: TxnId,
        drains: bool,
        message: Vec<u8>,
    ) -> Result<Decided, Refusal> {
        self.check_connected()?;
        let message = proto::finish_submit(message, grant.token, drains);
        self.await_published(message, &Request::Await { base: grant.base, id })
    }

    fn await_transaction(&mut self, base: u64, id: TxnId) -> Outcome {
        let request = Request::Await { base, id };
        self.await_published(request.encode(), &request)
            .map_or_else(|it| Outcome::Refused(it.message), |it| it.outcome)
    }
}

impl SocketGate {
    /// Like `await_outcome`, but waits beyond the commit deadline for as long as the node publishes the transaction.
    fn await_published(&mut self, message: Vec<u8>, query: &Request) -> Result<Decided, Refusal> {
        let mut decided = self.await_outcome(message, query)?;
        while decided.is_publishing {
            let Ok(next) = self.await_outcome(query.encode(), query) else { break };
            decided = next;
        }
        Ok(decided)
    }

    /// Sends a message whose response is an outcome. If the connection breaks, reconnects and sends `query`.
    pub(super) fn await_outcome(&mut self, message: Vec<u8>, query: &Request) -> Result<Decided, Refusal> {
        let deadline = Instant::now() + self.info.commit_deadline;
        // The node reports "unknown" at its own deadline, so wait a little longer than that.
        let error = match self.call(&message, deadline + RESPONSE_GRACE_PERIOD).map(Decided::try_from) {
            Ok(Ok(decided)) => return Ok(decided),
            Ok(Err(Response::Refused(refusal))) => return Err(refusal),
            Ok(Err(other)) => self.protocol_error(format!("{other:?} in response to a commit")),
            Err(error) => error,
        };
        drop(message);
        Ok(self.resolve(&query.encode(), error, deadline))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::PageSize;
    use crate::gate::proto::{Hello, ProductVersion, Welcome};
    use std::io::{Read, Write};
    use std::os::unix::net::UnixListener;

    /// Publishing a large transaction can take longer than the commit timeout.
    #[test]
    fn a_commit_waits_while_its_node_is_publishing_it() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let welcome = Response::Welcome(Welcome {
            page_size: PageSize::DEFAULT,
            node_id: 1,
            commit_deadline_ms: 60_000,
            max_transaction: 1 << 30,
            wal_limit: 1 << 20,
            part_bytes: proto::PART_BYTES,
            pipelining: Pipelining::On,
            can_confirm: true,
            version: Some(ProductVersion::CURRENT),
        });
        let published = Response::Published { index: 7, header: None };
        // The second request is Version.
        let responses =
            [Some(welcome), None, Some(Response::Publishing), Some(Response::Publishing), Some(published)];
        std::thread::spawn(move || {
            let (mut app, _) = listener.accept().unwrap();
            for response in responses {
                let mut length = [0; 4];
                app.read_exact(&mut length).unwrap();
                app.read_exact(&mut vec![0; u32::from_le_bytes(length) as usize]).unwrap();
                app.write_all(&response.as_ref().map(Response::encode).unwrap_or_default()).unwrap();
            }
        });
        let hello = Hello {
            create: false,
            read_only: false,
            can_pipeline: true,
            can_confirm: true,
            defers_confirmation: false,
            pid: 1,
            page_size: None,
            directory: (0, 0),
            name: "app".into(),
        };
        let mut gate = SocketGate::open(socket, dir.path().join("app.db"), hello, None).unwrap();
        let grant = Grant { token: 1, base: 1, pages: 1 };
        let decided = gate.submit(&grant, TxnId([1; 16]), false, proto::commit_buffer(0));
        assert_eq!(decided.unwrap().outcome, Outcome::Committed(7));
    }
}
