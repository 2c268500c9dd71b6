//! Keeps connections from another program at the app's address.
//!
//! A server may close its socket long before it exits, and the app's former service may be waiting to bind it. So each
//! connection is checked after it is made, and before it gets any bytes. That takes one `readlink`: a socket that one of the
//! app's processes has had open all along is the one that has accepted the connection.

use crate::faults::{self, RaisedFault};
use crate::system::procfs;
use crate::system::sockets::{self, SocketTable, TcpSocket};
use quire_node_core::faults::FaultCause;
use quire_node_util::lock::lock;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// What to do about another program at the app's address.
pub(crate) const REMEDY: &str = "Stop and disable that, as it may be the app's former service";
/// How long a search of `/proc` that hasn't found the app is valid. Many clients may be waiting.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// Who gets the connections to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AddressOwner {
    /// No socket listens there.
    Nobody,
    App,
    /// The address is another machine's, or the socket may belong to a process of the app that can't be inspected.
    Unknown,
    /// Another program, as described by this text.
    Other(String),
}

/// Shared by the proxy and the probes.
#[derive(Default)]
pub(crate) struct ListenerGuard(Mutex<GuardState>);

#[derive(Default)]
struct GuardState {
    /// Whether only the app's own processes may get connections.
    is_strict: bool,
    /// A descriptor of the app, with the address and the inode of its socket.
    own: Option<(PathBuf, SocketAddr, u64)>,
    /// The result of the last search, unless that has found the app.
    other: Option<(AddressOwner, Instant)>,
    _fault: Option<RaisedFault>,
}

impl ListenerGuard {
    /// Forgets the last run of the app. The guard also becomes strict as soon as it finds the app listening.
    pub(crate) fn reset(&self, is_strict: bool) {
        *lock(&self.0) = GuardState { is_strict, ..GuardState::default() };
    }

    pub(crate) fn is_strict(&self) -> bool {
        lock(&self.0).is_strict
    }

    /// Whether a new connection to this address may be used.
    pub(crate) fn admits(&self, address: SocketAddr) -> bool {
        !self.is_strict() || matches!(self.owner(address), AddressOwner::App | AddressOwner::Unknown)
    }

    pub(crate) fn owner(&self, address: SocketAddr) -> AddressOwner {
        let mut state = lock(&self.0);
        if let Some((descriptor, bound, inode)) = &state.own
            && *bound == address
            && sockets::inode_of(descriptor) == Some(*inode)
        {
            return AddressOwner::App;
        }
        if let Some((owner, _)) = state.other.as_ref().filter(|(_, at)| at.elapsed() < SEARCH_INTERVAL) {
            return owner.clone();
        }
        let owner = match search(address) {
            Ok((descriptor, inode)) => {
                let own = Some((descriptor, address, inode));
                *state = GuardState { is_strict: true, own, ..GuardState::default() };
                return AddressOwner::App;
            }
            Err(owner) => owner,
        };
        state._fault = match &owner {
            AddressOwner::Other(what) if state.is_strict => {
                Some(faults::raise(FaultCause::AppNotListening, what, REMEDY))
            }
            _ => None,
        };
        // Without a listener, no connection gets here.
        state.other = (owner != AddressOwner::Nobody).then(|| (owner.clone(), Instant::now()));
        owner
    }
}

/// Finds the app's descriptor for an address, and the inode of its socket.
fn search(address: SocketAddr) -> Result<(PathBuf, u64), AddressOwner> {
    if !sockets::is_local(address) {
        return Err(AddressOwner::Unknown);
    }
    let listeners = SocketTable::read_listeners().receivers(address);
    // With socket activation, this command has the socket before the app.
    let processes = procfs::with_descendants(&[std::process::id()]);
    let mut found = Err(AddressOwner::Nobody);
    // With SO_REUSEPORT there are several.
    for socket in listeners {
        let mut descriptors = processes.iter().flat_map(|pid| procfs::descriptors(*pid));
        if let Some(descriptor) = descriptors.find(|it| sockets::inode_of(it) == Some(socket.inode)) {
            found = Ok((descriptor, socket.inode));
            continue;
        }
        let holders = socket.processes();
        if holders.is_empty() && processes.iter().any(|pid| procfs::hides_descriptors(*pid)) {
            return Err(AddressOwner::Unknown);
        }
        // The app may have closed the socket meanwhile, or passed it to a new process.
        let is_gone = !SocketTable::read_listeners().receivers(address).contains(&socket);
        if is_gone || procfs::descendants().iter().any(|pid| holders.contains(pid)) {
            return Err(AddressOwner::Nobody);
        }
        return Err(AddressOwner::Other(describe(&socket, &holders)));
    }
    found
}

/// Says that these processes, which aren't the app's, have a socket at its address.
pub(crate) fn describe(socket: &TcpSocket, processes: &[u32]) -> String {
    let program = match processes.first() {
        Some(pid) => procfs::process(*pid).to_string(),
        None => "a program of another user or container".into(),
    };
    quire_node_apps::printable(&format!("{program} listens at the app's address {}", socket.local))
}
