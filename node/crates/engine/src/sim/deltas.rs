//! The delta encoding of pages, which each delivered entry passes through.
//!
//! A sender's cache outlasts a crash of the receiver here, unlike that of a real stream. So bases are often missing.

use super::raft::Entry;
use bytes::BytesMut;
use quire_raft::simulation::{DeltaDecoder, DeltaEncoder, DeltaError};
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
            (self.decoder, self.incarnation) = (DeltaDecoder::default(), incarnation);
        }
        for entry in entries {
            let Payload::Command(command) = &mut entry.payload else { continue };
            let Some(layout) = machine.page_layout(command) else { continue };
            let Some(delta) = self.encoder.encode(command, &layout) else { continue };
            let mut decoded = BytesMut::new();
            match self.decoder.decode(delta, command.len(), &mut decoded) {
                Ok(()) => *command = decoded.freeze(),
                // A new stream carries the whole command.
                Err(DeltaError::WrongBase) => *self = DeltaStream { incarnation, ..DeltaStream::default() },
                Err(error) => panic!("entry {}: {error}", entry.position.index),
            }
        }
    }
}
