//! The delta encoding of pages, which each delivered entry passes through.
//!
//! A stream ends with its receiver, as a real one does. So both ends always have the same bases, and any error is a violation.

use super::raft::Entry;
use bytes::BytesMut;
use quire_raft::simulation::{DeltaDecoder, DeltaEncoder};
use quire_raft::{Payload, StateMachine};

/// Both ends of the stream from one node to another.
#[derive(Default)]
pub(super) struct DeltaStream {
    encoder: DeltaEncoder,
    decoder: DeltaDecoder,
    /// The receiver's incarnation that has the decoder.
    incarnation: u64,
}

impl DeltaStream {
    /// Replaces each command by what the receiver decodes.
    pub(super) fn transmit(&mut self, entries: &mut [Entry], machine: &dyn StateMachine, incarnation: u64) {
        if self.incarnation != incarnation {
            *self = DeltaStream { incarnation, ..DeltaStream::default() };
        }
        for entry in entries {
            let Payload::Command(command) = &mut entry.payload else { continue };
            let Some(layout) = machine.page_layout(command) else { continue };
            let Some(delta) = self.encoder.encode(command, &layout) else { continue };
            let mut decoded = BytesMut::new();
            if let Err(error) = self.decoder.decode(delta, command.len(), &mut decoded) {
                panic!("entry {}: {error}", entry.position.index);
            }
            *command = decoded.freeze();
        }
    }
}
