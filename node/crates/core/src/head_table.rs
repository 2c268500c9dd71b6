//! The heads of all databases as of one entry, and the decisions up to it: the part of the replicated state that
//! manifests and snapshots carry. Little-endian.
//!
//! ```text
//! u64 term and u64 index of the last entry that was decided
//! u64 entry up to which decisions are unknown
//! u32 number of heads; for each, by ascending id:
//!     u64 database id, u64 last entry, u8 source (0 replica, 1 quorum, 2 log)
//!     u8 0 or 1, and if 1: u64 checksum
//!     u8 0 or 1, and if 1: u64 overruled entry
//!     u8 0 or 1, and if 1, the open large transaction: [u8;16] transaction id, u64 base, u64 term, u32 database size,
//!         u32 last page, u32 parts, u32 pages, u32 fills
//! u32 number of entries that were not accepted; for each, ascending:
//!     u64 index, u8 decision (0 unknown, 1 conflict, 2 late term, 3 broken large transaction)
//! ```
//!
//! Nearly all entries are accepted, so only the exceptions are listed, for as long as the log has them.

use super::command::DbId;
use super::head::{Decision, Head, HeadSource, Rejection};
use super::large_txn::{LargeTxn, LargeTxnTracker};
use bytes::{Buf, BufMut};
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::transaction::{PartTotals, TxnId};
use std::collections::BTreeMap;

/// In both arrays, a value's index is its encoding.
const SOURCES: [HeadSource; 3] = [HeadSource::Replica, HeadSource::Quorum, HeadSource::Log];
const EXCEPTIONS: [Decision; 4] = [
    Decision::Unknown,
    Decision::Rejected(Rejection::Conflict),
    Decision::Rejected(Rejection::LateTerm),
    Decision::Rejected(Rejection::BrokenRun),
];

/// The heads of all databases, and the decisions on the entries that are still in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeadTable {
    /// The term of the last entry that was decided.
    pub term: u64,
    /// The last entry that was decided. The heads are as of this entry.
    pub decided: u64,
    /// The decisions on entries up to this index are unknown: the entries were purged, or decided by a version without
    /// heads.
    pub since: u64,
    /// The head of each database.
    pub heads: BTreeMap<DbId, Head>,
    /// The entries after `since` that were not accepted.
    pub exceptions: BTreeMap<u64, Decision>,
}

impl HeadTable {
    /// The decision on the transaction or part at `index`.
    pub fn decision(&self, index: u64) -> Decision {
        if index <= self.since || index > self.decided {
            return Decision::Unknown;
        }
        self.exceptions.get(&index).copied().unwrap_or(Decision::Accepted)
    }

    /// Appends the table to `out`, in the layout that the module describes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        [self.term, self.decided, self.since].into_iter().for_each(|word| out.put_u64_le(word));
        out.put_u32_le(self.heads.len() as u32);
        for (id, head) in &self.heads {
            out.put_u64_le(id.0);
            out.put_u64_le(head.last);
            out.put_u8(code(&SOURCES, head.source));
            for word in [head.checksum.map(|checksum| checksum.0), head.overruled] {
                out.put_u8(word.is_some().into());
                word.into_iter().for_each(|word| out.put_u64_le(word));
            }
            out.put_u8(head.large_txns.open().is_some().into());
            if let Some(&LargeTxn { id, base, term, db_size, last, before }) = head.large_txns.open() {
                out.put_slice(&id.0);
                out.put_u64_le(base);
                out.put_u64_le(term);
                let counts = [db_size, last.0, before.parts, before.pages, before.fills];
                counts.into_iter().for_each(|count| out.put_u32_le(count));
            }
        }
        out.put_u32_le(self.exceptions.len() as u32);
        for (index, decision) in &self.exceptions {
            out.put_u64_le(*index);
            out.put_u8(code(&EXCEPTIONS, *decision));
        }
    }

    /// Decodes a table that fills `bytes` exactly. Returns `None` if the input is malformed.
    pub fn decode(mut bytes: &[u8]) -> Option<HeadTable> {
        let bytes = &mut bytes;
        let (term, decided, since) = (word(bytes)?, word(bytes)?, word(bytes)?);
        let heads = ascending(bytes, |bytes| Some((DbId(word(bytes)?), head(bytes)?)))?;
        let exceptions = ascending(bytes, |bytes| Some((word(bytes)?, read_coded(bytes, &EXCEPTIONS)?)))?;
        bytes.is_empty().then_some(HeadTable { term, decided, since, heads, exceptions })
    }
}

fn code<T: PartialEq>(values: &[T], value: T) -> u8 {
    values.iter().position(|candidate| *candidate == value).unwrap_or_default() as u8
}

fn read_coded<T: Copy>(bytes: &mut &[u8], values: &[T]) -> Option<T> {
    values.get(usize::from(bytes.try_get_u8().ok()?)).copied()
}

fn word(bytes: &mut &[u8]) -> Option<u64> {
    bytes.try_get_u64_le().ok()
}

fn count(bytes: &mut &[u8]) -> Option<u32> {
    bytes.try_get_u32_le().ok()
}

/// Reads a value that may be absent. The outer `None` means that the input is malformed.
fn optional<T>(bytes: &mut &[u8], read: fn(&mut &[u8]) -> Option<T>) -> Option<Option<T>> {
    if read_coded(bytes, &[false, true])? { read(bytes).map(Some) } else { Some(None) }
}

/// Reads a count, followed by that many items with strictly ascending keys.
fn ascending<K: Ord, V>(bytes: &mut &[u8], read: fn(&mut &[u8]) -> Option<(K, V)>) -> Option<BTreeMap<K, V>> {
    let mut all = BTreeMap::new();
    for _ in 0..count(bytes)? {
        let (key, value) = read(bytes)?;
        if all.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return None;
        }
        all.insert(key, value);
    }
    Some(all)
}

fn head(bytes: &mut &[u8]) -> Option<Head> {
    Some(Head {
        last: word(bytes)?,
        source: read_coded(bytes, &SOURCES)?,
        checksum: optional(bytes, word)?.map(DbChecksum),
        overruled: optional(bytes, word)?,
        large_txns: LargeTxnTracker::from(optional(bytes, large_txn)?),
    })
}

fn large_txn(bytes: &mut &[u8]) -> Option<LargeTxn> {
    let mut id = TxnId::default();
    bytes.try_copy_to_slice(&mut id.0).ok()?;
    Some(LargeTxn {
        id,
        base: word(bytes)?,
        term: word(bytes)?,
        db_size: count(bytes)?,
        last: PageNo(count(bytes)?),
        before: PartTotals { parts: count(bytes)?, pages: count(bytes)?, fills: count(bytes)? },
    })
}

#[cfg(any(test, feature = "simulation"))]
impl HeadTable {
    /// A table with every kind of field.
    pub fn example() -> HeadTable {
        let before = PartTotals { parts: 2, pages: 300, fills: 1 };
        let large_txn =
            LargeTxn { id: TxnId([0xa1; 16]), base: 76, term: 3, db_size: 900, last: PageNo(412), before };
        let mut agreed = Head::seeded(40);
        agreed.verify_against_replicas(41, DbChecksum(0x89ab));
        let heads = [
            (
                DbId(4),
                Head {
                    large_txns: LargeTxnTracker::from(Some(large_txn)),
                    ..Head::created(76, DbChecksum(0x0123_4567))
                },
            ),
            (DbId(9), Head::seeded(12)),
            (DbId(10), agreed),
        ];
        HeadTable {
            term: 3,
            decided: 90,
            since: 20,
            heads: heads.into(),
            exceptions: (60..).zip(EXCEPTIONS).collect(),
        }
    }
}
