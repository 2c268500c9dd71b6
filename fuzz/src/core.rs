//! From node/src/core.

#[path = "../../node/src/core/abridged.rs"]
pub mod abridged;
#[path = "../../node/src/core/command.rs"]
pub mod command;
#[path = "../../node/src/core/files.rs"]
pub mod files;
#[path = "../../node/src/core/head.rs"]
pub mod head;
#[path = "../../node/src/core/head_table.rs"]
pub mod head_table;
#[path = "../../node/src/core/lease.rs"]
pub mod lease;
#[path = "../../node/src/core/name.rs"]
pub mod name;
#[path = "../../node/src/core/recovery.rs"]
pub mod recovery;
#[path = "../../node/src/core/rows/mod.rs"]
pub mod rows;
#[path = "../../node/src/core/rule.rs"]
pub mod rule;
#[path = "../../node/src/core/run.rs"]
pub mod run;
#[path = "../../node/src/core/settings.rs"]
pub mod settings;
#[path = "../../node/src/core/text.rs"]
pub mod text;

/// Only the simulation takes rules away.
macro_rules! holds {
    ($rule:ident) => {
        true
    };
}
pub(crate) use holds;
