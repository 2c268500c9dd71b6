//! The requests of a connection whose commits are pipelined.

use super::{ClientError, RESPONSE_GRACE_PERIOD, SocketGate};
use crate::format::transaction::TxnId;
use crate::gate::proto::{
    self, Decided, Outcome, Overlap, Pipelining, Refusal, RefusalCode, Request, Response, Turn,
};
use crate::gate::{Grant, PipelineGate};
use std::time::{Duration, Instant};

impl PipelineGate for SocketGate {
    fn pipelining(&self) -> Pipelining {
        self.pipelining
    }

    fn begin(&mut self, wait: Duration, reserves: bool, overlap: Overlap) -> Result<Turn, Refusal> {
        let wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        let message = Request::Begin { wait_ms, reserves, overlap }.encode();
        match self.call_reconnecting(&message, wait + RESPONSE_GRACE_PERIOD) {
            Ok(Response::Turn(turn)) => Ok(turn),
            Ok(Response::Refused(refusal)) => Err(refusal),
            Ok(other) => Err(self.protocol_error(format!("{other:?} in response to Begin")).into_refusal()),
            Err(_) if self.pipelining == Pipelining::Unsupported => Err(Refusal::new(
                RefusalCode::Invalid,
                "the node now runs a version without pipelined commits; close this connection, and open it again",
            )),
            Err(error) => Err(ClientError::into_refusal(error)),
        }
    }

    fn submit(&mut self, grant: &Grant, id: TxnId, drains: bool, message: Vec<u8>) -> Decided {
        if let Err(refusal) = self.check_connected() {
            return Outcome::Refused(refusal.message).into();
        }
        let message = proto::finish_submit(message, grant.token, drains);
        self.await_outcome(message, &Request::Await { base: grant.base, id })
    }

    fn await_transaction(&mut self, base: u64, id: TxnId) -> Outcome {
        let request = Request::Await { base, id };
        self.await_outcome(request.encode(), &request).outcome
    }
}

impl SocketGate {
    /// Sends a message whose response is an outcome. If the connection breaks, reconnects and sends `query`.
    pub(super) fn await_outcome(&mut self, message: Vec<u8>, query: &Request) -> Decided {
        let deadline = Instant::now() + self.info.commit_deadline;
        // The node reports "unknown" at its own deadline, so wait a little longer than that.
        let error = match self.call(&message, deadline + RESPONSE_GRACE_PERIOD).map(Decided::try_from) {
            Ok(Ok(decided)) => return decided,
            Ok(Err(Response::Refused(refusal))) => return Outcome::Refused(refusal.message).into(),
            Ok(Err(other)) => self.protocol_error(format!("{other:?} in response to a commit")),
            Err(error) => error,
        };
        drop(message);
        self.resolve(&query.encode(), error, deadline)
    }
}
