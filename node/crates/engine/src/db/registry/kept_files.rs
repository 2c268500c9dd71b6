//! Lists the copies that were set aside, in a bounded time. Reading a directory can block for as long as its disk is
//! stalled, and the status must respond then, as it reports that stall.

use crate::db::repair::offline::kept::{self, KeptFile};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// How long a caller waits for the directory. Only the first caller of a stall waits.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// The copies, by the name of their database.
type Listing = BTreeMap<String, Vec<KeptFile>>;

/// Reads the directory on another thread, and has at most one such thread.
#[derive(Debug, Default)]
pub(super) struct KeptFiles {
    last: Listing,
    /// Receives the listing that has timed out.
    overdue: Option<Receiver<Listing>>,
}

impl KeptFiles {
    /// The copies that are in `directory` now, or its last listing while it can't be read in time.
    pub(super) fn list(&mut self, directory: &Path) -> Listing {
        if let Some(overdue) = self.overdue.take() {
            self.receive(overdue, Duration::ZERO);
        }
        if self.overdue.is_none() {
            let ((sender, receiver), directory) = (mpsc::channel(), directory.to_owned());
            let list = move || sender.send(kept::list(&directory));
            if thread::Builder::new().name("list-kept".into()).spawn(list).is_ok() {
                self.receive(receiver, LIST_TIMEOUT);
            }
        }
        self.last.clone()
    }

    fn receive(&mut self, receiver: Receiver<Listing>, timeout: Duration) {
        match receiver.recv_timeout(timeout) {
            Ok(listing) => self.last = listing,
            Err(RecvTimeoutError::Timeout) => self.overdue = Some(receiver),
            Err(RecvTimeoutError::Disconnected) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_listing_stands_until_an_overdue_one_ends() {
        let (dir, mut files) = (tempfile::tempdir().unwrap(), KeptFiles::default());
        let add_copy =
            |name: &str| std::fs::write(dir.path().join(format!("{name}.db.found-1")), "").unwrap();
        let names = |files: &mut KeptFiles| Vec::from_iter(files.list(dir.path()).into_keys());
        add_copy("a");
        assert_eq!(names(&mut files), ["a"]);

        let (sender, receiver) = mpsc::channel();
        files.overdue = Some(receiver);
        add_copy("b");
        assert_eq!(names(&mut files), ["a"]);
        sender.send(Listing::new()).unwrap();
        assert_eq!(names(&mut files), ["a", "b"]);
    }
}
