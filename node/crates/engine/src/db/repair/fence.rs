//! Fences a database on this node while its files differ from the log, or may differ: no app can use it until a repair
//! has fetched its state from another node (`maintenance/repair.rs`).

use crate::db::DbError;
use quire_node_util::text::truncate;
use std::fmt;

/// Why a database is fenced.
#[derive(Clone, Debug)]
pub(crate) struct Fence {
    why: String,
    /// Whether the cause was a full disk, in which case the log still has the entries that the files lack.
    is_disk_full: bool,
    /// Why the last attempt to fetch the state from another node failed.
    unrepaired: Option<String>,
}

/// Bounds the reason of a failed repair. It quotes the peers' reasons.
const MAX_UNREPAIRED_BYTES: usize = 1000;

impl<W: Into<String>> From<W> for Fence {
    fn from(why: W) -> Fence {
        Fence { why: why.into(), is_disk_full: false, unrepaired: None }
    }
}

impl From<&DbError> for Fence {
    fn from(error: &DbError) -> Fence {
        Fence { why: error.to_string(), is_disk_full: error.is_disk_full(), unrepaired: None }
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)?;
        self.unrepaired.iter().try_for_each(|unrepaired| write!(f, "; {unrepaired}"))
    }
}

impl Fence {
    /// The cause, without the state of the repair.
    pub(crate) fn why(&self) -> &str {
        &self.why
    }

    /// Whether no repair has failed yet.
    pub(crate) fn is_under_repair(&self) -> bool {
        self.unrepaired.is_none()
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    pub(super) fn set_unrepaired(&mut self, why: String) {
        self.unrepaired = Some(truncate(&why, MAX_UNREPAIRED_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With all replicas fenced, each repair attempt quotes the reasons of the others, and the status must still fit into a
    /// response.
    #[test]
    fn a_reason_that_quotes_itself_stays_short() {
        let mut fence = Fence::from("its files are gone");
        for _ in 0..12 {
            fence.set_unrepaired(format!("node 2: {fence}; node 3: {fence}"));
        }
        assert!(fence.to_string().len() < 2 * MAX_UNREPAIRED_BYTES);
    }
}
