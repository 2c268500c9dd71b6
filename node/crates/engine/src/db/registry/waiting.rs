//! Limits the entries buffered for databases that are being opened, or failed to open. If a database exceeds the
//! per-database limit, its buffered entries are discarded: once open, it is fenced, and gets its state from another
//! node. If the total limit is exceeded, the database with the most buffered bytes loses its entries.

use super::slots::Slots;
use crate::db::apply::entry::Entry;
use quire_node_core::command::DbId;
use std::collections::VecDeque;
use std::mem::size_of;

/// Bytes of entries that may wait for one database.
const MAX_BYTES_PER_DATABASE: usize = 64 << 20;
/// Bytes of entries that may wait for all databases.
const MAX_TOTAL_BYTES: usize = 256 << 20;

/// The entries that wait for a database, in order.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    pub(super) entries: VecDeque<Entry>,
    pub(super) bytes: usize,
    /// Whether entries were discarded.
    pub(super) has_discarded: bool,
}

impl Waiting {
    /// Whether no entry is buffered, and none was discarded.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.has_discarded
    }

    /// Adds an entry, and returns the number of bytes added.
    fn push(&mut self, entry: Entry) -> usize {
        if self.has_discarded {
            return 0;
        }
        let bytes = entry.bytes() + size_of::<Entry>();
        self.bytes += bytes;
        self.entries.push_back(entry);
        bytes
    }

    /// Discards all entries, and returns their size in bytes.
    fn discard_all(&mut self) -> usize {
        self.has_discarded = true;
        self.entries = VecDeque::new();
        std::mem::take(&mut self.bytes)
    }
}

impl Slots {
    /// Keeps an entry for a database until it is open.
    pub(super) fn buffer(&mut self, id: DbId, entry: Entry) {
        let Some(moving) = self.moving(id) else { return };
        let added = moving.waiting.push(entry);
        let lost =
            if moving.waiting.bytes > MAX_BYTES_PER_DATABASE { moving.waiting.discard_all() } else { 0 };
        self.waiting = self.waiting + added - lost;
        while self.waiting > MAX_TOTAL_BYTES {
            let largest = self.all_moving().max_by_key(|(_, moving)| moving.waiting.bytes);
            let Some((_, moving)) = largest else { return };
            self.waiting -= moving.waiting.discard_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::slots::{Moving, Slot, Step};
    use super::*;
    use crate::db::apply::entry::Logged;
    use crate::db::registry::closed::Closed;
    use bytes::Bytes;
    use quire_node_core::command::{DbDescriptor, TransactionHead};
    use quire_raft::LogPosition;
    use quire_vfs::format::PageSize;
    use quire_vfs::format::checksum::DbChecksum;

    fn part(body: &Bytes) -> Entry {
        let checksum = DbChecksum(0);
        let head = TransactionHead {
            database: DbId(1),
            base: 0,
            lease_term: 1,
            checksum,
            origin: 1,
            is_chained: false,
        };
        Entry::Part(Logged { position: LogPosition::default(), head, body: body.clone() })
    }

    fn moving(databases: u64) -> Slots {
        let mut slots = Slots::default();
        for index in 1..=databases {
            let position = LogPosition { index, ..LogPosition::default() };
            let (id, name, page_size) = (DbId(index), format!("db{index}"), PageSize::DEFAULT);
            let closed = Closed::before_creation(position, DbDescriptor { id, name, page_size });
            slots.put(DbId(index), Slot::Moving(Moving::new(closed, Step::Busy)));
        }
        slots
    }

    fn waiting_for(slots: &mut Slots, id: u64) -> &Waiting {
        &slots.moving(DbId(id)).unwrap().waiting
    }

    fn lost(slots: &mut Slots) -> Vec<u64> {
        let lost = slots.all_moving().filter(|(_, moving)| moving.waiting.has_discarded);
        lost.map(|(id, _)| id.0).collect()
    }

    #[test]
    fn waiting_entries_are_bounded_per_database() {
        let mut slots = moving(2);
        let body = Bytes::from(vec![0; 16 << 20]);
        for _ in 0..3 {
            slots.buffer(DbId(1), part(&body));
        }
        assert_eq!((lost(&mut slots), waiting_for(&mut slots, 1).entries.len()), (vec![], 3));
        for _ in 0..3 {
            slots.buffer(DbId(1), part(&body));
        }
        slots.buffer(DbId(2), part(&body));
        assert_eq!((lost(&mut slots), waiting_for(&mut slots, 1).entries.len()), (vec![1], 0));
        let left = waiting_for(&mut slots, 2).bytes;
        assert_eq!(slots.waiting, left);
        assert!(slots.take_moving(DbId(1)).unwrap().waiting.has_discarded, "the loss is recorded");
        let Waiting { entries, has_discarded, .. } = slots.take_moving(DbId(2)).unwrap().waiting;
        assert_eq!((entries.len(), has_discarded, slots.waiting), (1, false, 0));
    }

    /// No database exceeds its own limit. The databases with the most bytes lose their entries; the rest keep theirs.
    #[test]
    fn waiting_entries_are_bounded_in_total() {
        const ALL: u64 = 100;
        let mut slots = moving(ALL);
        // Clones share their bytes, so the test allocates far less than is accounted.
        let (large, small) = (Bytes::from(vec![0; 8 << 20]), Bytes::from(vec![0; 4096]));
        for round in 0..7 {
            for id in 1..=ALL {
                slots.buffer(DbId(id), part(if id <= 10 { &large } else { &small }));
                let bytes: usize = slots.all_moving().map(|(_, moving)| moving.waiting.bytes).sum();
                assert_eq!(slots.waiting, bytes, "round {round}");
                assert!(bytes <= MAX_TOTAL_BYTES, "round {round}: {bytes}");
            }
        }
        assert!(!lost(&mut slots).is_empty() && lost(&mut slots).iter().all(|id| *id <= 10));
        assert_eq!(waiting_for(&mut slots, ALL).entries.len(), 7);
    }
}
