//! The files that change too fast to be [read in one state](super::content).

use super::content::Consistency;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// After this many torn reads, a file is a fault. Fewer also happen while a large file is rewritten once.
const MIN_TORN_READS: u32 = 3;
/// A torn read is remembered for this long, as the next one may come at any moment.
const MEMORY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct TornFiles(BTreeMap<PathBuf, TornReads>);

struct TornReads {
    count: u32,
    last_at: Instant,
    /// Whether the stored content is from such a read.
    is_stored: bool,
}

impl TornFiles {
    /// Records how the committed content of a name was read.
    pub(super) fn record(&mut self, name: &Path, consistency: Consistency, now: Instant) {
        let added = match consistency {
            Consistency::Mixed | Consistency::Truncated => 1,
            // No earlier data is at risk.
            Consistency::Filled => 0,
            Consistency::Inspected | Consistency::Later => {
                if let Some(reads) = self.0.get_mut(name) {
                    reads.is_stored = false;
                }
                return;
            }
        };
        let count = self.0.get(name).map_or(0, |reads| reads.count).saturating_add(added);
        self.0.insert(name.to_owned(), TornReads { count, last_at: now, is_stored: true });
    }

    pub(super) fn forget_old(&mut self, now: Instant) {
        self.0.retain(|_, reads| reads.is_stored || now.saturating_duration_since(reads.last_at) < MEMORY);
    }

    /// The files whose stored content is torn now.
    pub(super) fn current(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().filter(|(_, reads)| reads.is_stored).map(|(name, _)| name)
    }

    /// The files to which that keeps happening.
    pub(super) fn recurring(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().filter(|(_, reads)| reads.count >= MIN_TORN_READS).map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_a_fault_while_its_reads_keep_being_torn() {
        let (mut files, name, now) = (TornFiles::default(), Path::new("f"), Instant::now());
        let mut record = |is_torn, now| {
            files.record(name, if is_torn { Consistency::Mixed } else { Consistency::Later }, now);
            files.forget_old(now);
            (files.current().count(), files.recurring().count())
        };
        let found = [true, false, true, true, false].map(|is_torn| record(is_torn, now));
        assert_eq!(found, [(1, 0), (0, 0), (1, 0), (1, 1), (0, 1)]);
        assert_eq!(record(false, now + MEMORY), (0, 0));
    }
}
