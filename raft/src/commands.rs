//! Lets a state machine read commands back from the log, instead of keeping copies of them.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;

use crate::log::store::LogReader;

/// The commands in a node's log.
pub struct Commands(pub(crate) LogReader);

impl std::fmt::Debug for Commands {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Commands")
    }
}

impl Commands {
    /// Reads the command of an entry that was passed to the state machine. Blocks on the disk.
    ///
    /// # Errors
    /// The entry was purged, is corrupt, or is not a command.
    pub fn read(&self, index: u64) -> io::Result<Bytes> {
        match self.0.read_blocking(index, index.saturating_add(1))?.pop().map(|entry| entry.payload) {
            Some(EntryPayload::Normal(command)) => Ok(command.bytes),
            _ => Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("the log has no command at entry {index}"),
            )),
        }
    }
}
