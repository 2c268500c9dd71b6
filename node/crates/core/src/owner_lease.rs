//! Decides when an archive's owner has been silent for long enough that another may take over.
//!
//! The owner rewrites the manifest well within its lease. A machine's clock may be wrong by any amount, so the manifest's
//! own timestamp proves nothing. Each piece of evidence here comes from a single clock.

use std::time::Duration;

/// What is known of the last write of the manifest.
#[derive(Clone, Copy, Debug)]
pub struct OwnerLease {
    /// How long the lease lasts after a write.
    pub duration: Duration,
    /// The manifest's age by the store's clock.
    pub age: Duration,
    /// For how long this process has seen the same manifest, by its monotonic clock. That ends the wait if the store's
    /// clock has stopped or was set back.
    pub unchanged_for: Duration,
}

impl OwnerLease {
    /// How long the lease still lasts; `None` if it has expired.
    pub fn remaining(self) -> Option<Duration> {
        self.duration.checked_sub(self.age.max(self.unchanged_for)).filter(|left| !left.is_zero())
    }
}
