//! Fences a database on this node while its files differ from the log, or may differ: no app can use it until a repair
//! has got its state from another node (`maintenance/repair.rs`).

use crate::db::DbError;
use crate::db::database::{Database, State};
use std::fmt;
use std::sync::Arc;
use tracing::error;

/// Why a database is fenced.
#[derive(Clone, Debug)]
pub(in crate::db) struct Fence {
    pub(in crate::db) why: String,
    /// Whether the disk was full, so that the log has what the files lack.
    lacks_room: bool,
    /// Why no other node has sent its state.
    unrepaired: Option<String>,
}

impl<W: Into<String>> From<W> for Fence {
    fn from(why: W) -> Fence {
        Fence { why: why.into(), lacks_room: false, unrepaired: None }
    }
}

impl From<&DbError> for Fence {
    fn from(error: &DbError) -> Fence {
        Fence { why: error.to_string(), lacks_room: error.is_for_want_of_room(), unrepaired: None }
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)?;
        self.unrepaired.iter().try_for_each(|unrepaired| write!(f, "; {unrepaired}"))
    }
}

impl Database {
    /// Fences the database on this node, as it isn't what the log says, and asks for repair.
    pub(in crate::db) fn fence(self: &Arc<Self>, state: &mut State, why: impl Into<Fence>) {
        let fence = why.into();
        error!(database = self.name, "fenced: {fence}");
        if state.fenced.is_none() {
            self.context.repair_stats.record_fence(self.id, &fence.why);
        }
        state.fenced = Some(fence);
        self.step(state, |path| path.report_unpublishable());
        self.ask_repair();
    }

    /// Why the database isn't served, if so.
    pub fn fenced(&self) -> Option<String> {
        self.state().fenced.as_ref().map(Fence::to_string)
    }

    /// Whether it is fenced, and no repair has failed yet.
    pub fn is_under_repair(&self) -> bool {
        self.state().fenced.as_ref().is_some_and(|fence| fence.unrepaired.is_none())
    }

    /// Whether it was fenced because the disk had no room.
    pub(crate) fn has_lacked_room(&self) -> bool {
        self.state().fenced.as_ref().is_some_and(|fence| fence.lacks_room)
    }

    /// Notes why a fenced database can't be repaired.
    pub(crate) fn set_unrepaired(&self, why: String) {
        if let Some(fence) = &mut self.state().fenced {
            fence.unrepaired = Some(why);
        }
    }
}
