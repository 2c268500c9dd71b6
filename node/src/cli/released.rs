//! Early versions of the node report some facts only in the words of a message. Those words no longer change, and no
//! other module of the command line reads them.

use quire_node_server::health::responses::Member;
use quire_vfs::gate::proto::IS_COMPARED;

/// Whether a node that sends no verdict counts this member as down only because its HTTP port is closed.
pub(super) fn has_closed_http_port(member: &Member) -> bool {
    member.error.as_ref().is_some_and(|why| why.starts_with("HTTP at"))
}

/// Whether this error of a verification by a node up to 0.3.0 says that the replica is still being compared with the log.
pub(super) fn is_comparing(error: &str) -> bool {
    error.contains(IS_COMPARED)
}
