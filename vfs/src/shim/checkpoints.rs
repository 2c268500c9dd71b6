//! Tells an app's own checkpoints from SQLite's automatic ones, and has the node run the former.
//!
//! Both kinds begin with the same lock, CKPT. An automatic checkpoint directly follows a commit once the WAL is long, and
//! then follows each further commit until the WAL restarts. The node lets the WAL grow far beyond SQLite's threshold, so
//! running all of those would cost every commit several syncs.
//!
//! The first such request of a long WAL may still be the app's ([`Origin::Unknown`]). Even where the node doesn't run it,
//! it gets the lock, so that a mode other than PASSIVE can go on to WRITE. The following ones ([`Origin::Automatic`]) get
//! `SQLITE_BUSY`, unless a pragma is known to have made them.

use crate::format::wal::Salts;
use crate::format::wal_index::{self, IndexHeader, Region};
use crate::gate::proto::Refusal;
use std::time::{Duration, Instant};

/// How long an app's own checkpoint waits for readers of older snapshots, whatever its mode and busy timeout.
pub const READER_TIMEOUT: Duration = Duration::from_millis(100);
/// The default of `PRAGMA wal_autocheckpoint`, in frames. Checkpoints of a shorter WAL always run.
pub(super) const AUTOMATIC_FRAMES: u32 = 1000;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Who has requested a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The request doesn't directly follow a commit.
    App,
    /// It follows a commit, and may be either kind.
    Unknown,
    /// It follows a commit, as one did after the previous commit to this long WAL.
    Automatic,
}

/// The order of a connection's commits and checkpoint requests.
#[derive(Debug, Default)]
pub struct Requests {
    follows_commit: bool,
    /// The WAL's generation, if it was long when a request followed the previous commit.
    requested_in: Option<Salts>,
}

impl Requests {
    /// Records a commit.
    pub fn record_commit(&mut self) {
        if std::mem::replace(&mut self.follows_commit, true) {
            self.requested_in = None;
        }
    }

    /// Records a request, and the state of the WAL that SQLite sees.
    pub fn record_request(&mut self, wal: &IndexHeader) -> Origin {
        if !std::mem::take(&mut self.follows_commit) {
            return Origin::App;
        }
        let is_repeated = self.requested_in == Some(wal.salts);
        self.requested_in = (wal.max_frame.0 >= AUTOMATIC_FRAMES).then_some(wal.salts);
        if is_repeated { Origin::Automatic } else { Origin::Unknown }
    }
}

/// The wal-index header, which a writer may just be publishing.
pub fn published_header(region0: &Region) -> Option<IndexHeader> {
    const ATTEMPTS: usize = 100;
    (0..ATTEMPTS).find_map(|_| {
        wal_index::read_header(region0).or_else(|| {
            std::thread::yield_now();
            None
        })
    })
}

/// Repeats `request` until the database file has all commits from before this call, or the timeout has passed. Returns
/// whether it has them.
pub fn run(region0: &Region, timeout: Duration, mut request: impl FnMut() -> Result<(), Refusal>) -> bool {
    let Some(goal) = published_header(region0) else { return false };
    let result = retry(timeout, || {
        // The wal-index has the result. A refusal is usually a reader's doing.
        let _ = request();
        if wal_index::is_copied(region0, goal.salts, goal.max_frame) { Ok(()) } else { Err(()) }
    });
    result.is_ok()
}

/// Repeats an attempt to checkpoint until it succeeds, or the timeout has passed. Returns the last result.
pub(super) fn retry<E>(timeout: Duration, mut attempt: impl FnMut() -> Result<(), E>) -> Result<(), E> {
    let began = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || began.elapsed() >= timeout {
            return result;
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::Origin::*;
    use super::*;

    #[test]
    fn only_requests_after_consecutive_commits_to_one_long_wal_are_automatic() {
        const LONG: u32 = AUTOMATIC_FRAMES;
        let mut requests = Requests::default();
        let mut after = |commits: usize, generation: u8, frames: u32| {
            (0..commits).for_each(|_| requests.record_commit());
            let (salts, max_frame) = (Salts([generation; 8]), crate::format::FrameNo(frames));
            requests.record_request(&IndexHeader { salts, max_frame, ..IndexHeader::empty() })
        };
        assert_eq!([after(0, 1, 1), after(1, 1, 2), after(1, 1, 3)], [App, Unknown, Unknown]);
        assert_eq!([after(1, 1, LONG), after(1, 1, LONG)], [Unknown, Automatic]);
        assert_eq!([after(0, 1, LONG), after(1, 1, LONG)], [App, Automatic]);
        assert_eq!([after(2, 1, LONG), after(1, 2, LONG), after(1, 2, LONG)], [Unknown, Unknown, Automatic]);
    }
}
