//! The engine's environment: clocks, blocking threads, reboot detection, and Raft. The simulation replaces each.

pub(crate) mod blocking;
pub(crate) mod boot;
pub mod clock;
pub mod consensus;
pub mod leadership;

/// Whether a safety rule is enforced. Always true, except when a simulation disables the rule to check that its tests
/// notice.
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
