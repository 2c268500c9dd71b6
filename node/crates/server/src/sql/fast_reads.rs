//! Remembers reads that complete faster than a thread can be woken.

use super::request::Request;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A read that takes less than this is fast.
const FAST_THRESHOLD: Duration = Duration::from_micros(200);
/// Size of the cache.
const SLOTS: usize = 256;

/// A direct-mapped cache of the SQL hashes of reads that were fast last time.
#[derive(Debug)]
pub(super) struct FastReads([AtomicU64; SLOTS]);

impl Default for FastReads {
    fn default() -> FastReads {
        FastReads([const { AtomicU64::new(0) }; SLOTS])
    }
}

impl FastReads {
    fn slot(&self, request: &Request) -> (&AtomicU64, u64) {
        let mut hasher = DefaultHasher::new();
        request.statements.iter().for_each(|statement| statement.sql.hash(&mut hasher));
        let hash = hasher.finish() | 1; // 0 marks an empty slot.
        (&self.0[(hash >> 32) as usize % SLOTS], hash)
    }

    /// Whether a request was fast last time.
    pub(super) fn contains(&self, request: &Request) -> bool {
        let (slot, hash) = self.slot(request);
        slot.load(Relaxed) == hash
    }

    /// Records how long a request has taken.
    pub(super) fn record(&self, request: &Request, time: Duration) {
        let (slot, hash) = self.slot(request);
        if time < FAST_THRESHOLD {
            slot.store(hash, Relaxed);
        } else if slot.load(Relaxed) == hash {
            slot.store(0, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::request::Kind;
    use crate::sql::request::parse_json;

    #[test]
    fn the_last_duration_decides_whether_a_request_is_fast() {
        let request = |sql: &str| {
            let statements = parse_json(format!("[[\"{sql}\", 1]]").as_bytes()).unwrap();
            Request { statements, ..Request::empty(Kind::Query) }
        };
        let (fast_reads, one, other) = (FastReads::default(), request("SELECT ?"), request("SELECT ? + 1"));
        assert!(!fast_reads.contains(&one));
        fast_reads.record(&one, FAST_THRESHOLD / 2);
        fast_reads.record(&other, FAST_THRESHOLD * 2);
        assert!(fast_reads.contains(&one) && !fast_reads.contains(&other));
        fast_reads.record(&one, FAST_THRESHOLD);
        assert!(!fast_reads.contains(&one));
    }
}
