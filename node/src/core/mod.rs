//! The node's decisions, as sans-io state machines: they take events and the time, and return actions.
//!
//! | module | the question it answers |
//! |---|---|
//! | [`lease`] | who may write a database next |
//! | [`claim`] | which node runs an app that runs on one at a time |
//! | `apps` | where apps run, and whether they are healthy |
//! | [`head`] | what the log says of a database, and what the next entry does to it |
//! | [`heads`], [`head_table`] | the same for all databases, decided once; as manifests store it |
//! | [`rule`] | which committed entries change a database (the commit rule) |
//! | [`run`] | which runs of entries make a large transaction |
//! | [`recovery`] | what a restarted node makes of the files that it finds |
//! | [`rows`] | which rows differ between two states of a database |

pub mod abridged;
pub mod allocator;
pub(crate) mod apps;
pub(crate) mod blocking;
pub mod boot;
pub mod claim;
pub(crate) mod clock;
pub mod command;
pub mod consensus;
pub mod files;
pub mod head;
pub mod head_table;
pub(crate) mod header;
pub mod heads;
pub mod leadership;
pub mod lease;
pub(crate) mod lock;
pub mod name;
pub mod recovery;
pub mod rows;
pub mod rule;
pub mod run;
pub mod settings;
pub(crate) mod text;
pub(crate) mod uncertain;

/// Whether a rule of the product holds: always, but where a simulation takes it away, to see that this is noticed.
macro_rules! holds {
    ($rule:ident) => {{
        #[cfg(test)]
        let holds = !crate::sim::is_broken(crate::sim::Rule::$rule);
        #[cfg(not(test))]
        let holds = true;
        holds
    }};
}
pub(crate) use holds;
