//! Keeps connections from another program at one of the app's addresses.
//!
//! A server may close its socket long before it exits, and the app's former service may be waiting to bind it. So each
//! connection is checked after it is made, and before it gets any bytes. That takes one `readlink`: a socket that one of the
//! app's processes has had open all along is the one that has accepted the connection. Only `SO_REUSEPORT` allows a second
//! socket beside it, which the next search finds.

use quire_node_apps::probe::AddressOwner;
use quire_node_core::faults::FaultCause;
use quire_node_local::faults::{self, RaisedFault};
use quire_node_local::procfs;
use quire_node_local::sockets::{self, SocketTable, TcpSocket};
use quire_node_util::lock::lock;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::net::lookup_host;

/// What to do about another program at the app's address.
pub const REMEDY: &str = "Stop and disable that, as it may be the app's former service";
/// How long a search of `/proc` is valid. Many clients may be waiting.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// Guards `--app-addr` or a target of `--forward`, for the proxy and the probes.
pub struct ListenerGuard {
    /// As the flag gives it.
    pub address: String,
    state: Mutex<GuardState>,
}

#[derive(Default)]
struct GuardState {
    /// Whether only the app's own processes may get connections.
    is_strict: bool,
    /// The last search that has found a listener.
    last: Option<Search>,
    _fault: Option<RaisedFault>,
}

struct Search {
    address: SocketAddr,
    listeners: Vec<TcpSocket>,
    owner: AddressOwner,
    /// If the owner is the app: one of its descriptors, and the inode of that socket.
    descriptor: Option<(PathBuf, u64)>,
    checked_at: Instant,
}

impl ListenerGuard {
    /// Guards one of the app's addresses.
    pub fn new(address: &str) -> ListenerGuard {
        ListenerGuard { address: address.to_owned(), state: Mutex::default() }
    }

    /// Forgets the last run of the app. The guard also becomes strict as soon as it finds the app listening.
    pub fn reset(&self, is_strict: bool) {
        *lock(&self.state) = GuardState { is_strict, ..GuardState::default() };
    }

    /// Whether only the app itself may get connections.
    pub fn is_strict(&self) -> bool {
        lock(&self.state).is_strict
    }

    /// Whether a new connection may be used, whose peer has this address.
    pub fn admits(&self, peer: SocketAddr) -> bool {
        !self.is_strict() || matches!(self.owner_of(peer), AddressOwner::App | AddressOwner::Unknown)
    }

    /// Who listens at the address now.
    pub async fn owner(&self) -> AddressOwner {
        for address in lookup_host(&self.address).await.into_iter().flatten() {
            let owner = self.owner_of(address);
            if owner != AddressOwner::Nobody {
                return owner;
            }
        }
        AddressOwner::Nobody
    }

    fn owner_of(&self, address: SocketAddr) -> AddressOwner {
        let mut state = lock(&self.state);
        if let Some(last) = state.last.as_mut().filter(|last| last.address == address) {
            if last.renew() {
                return last.owner.clone();
            }
            state.last = None;
        }
        let search = Search::run(address);
        let owner = search.owner.clone();
        match &owner {
            AddressOwner::Nobody => {
                // A name may have several addresses, and the last search may be of another one.
                if state.last.is_none() {
                    state._fault = None;
                }
                return owner;
            }
            AddressOwner::App => (state.is_strict, state._fault) = (true, None),
            AddressOwner::Other(what) if state.is_strict => {
                state._fault = Some(faults::raise(FaultCause::AppNotListening, what, REMEDY));
            }
            AddressOwner::Other(_) | AddressOwner::Unknown => state._fault = None,
        }
        state.last = Some(search);
        owner
    }
}

impl Search {
    fn run(address: SocketAddr) -> Search {
        let listeners = SocketTable::read_listeners().receivers(address);
        let (owner, descriptor) = match find_descriptor(address, &listeners) {
            Ok(descriptor) => (AddressOwner::App, Some(descriptor)),
            Err(owner) => (owner, None),
        };
        Search { address, listeners, owner, descriptor, checked_at: Instant::now() }
    }

    /// Returns false if the search has to be repeated.
    fn renew(&mut self) -> bool {
        let is_recent = self.checked_at.elapsed() < SEARCH_INTERVAL;
        let Some((descriptor, inode)) = &self.descriptor else { return is_recent };
        if sockets::inode_of(descriptor) != Some(*inode) {
            return false;
        }
        if is_recent {
            return true;
        }
        self.checked_at = Instant::now();
        SocketTable::read_listeners().receivers(self.address) == self.listeners
    }
}

/// If the app has all these listeners, finds its descriptor of one, and the inode of that socket.
fn find_descriptor(address: SocketAddr, listeners: &[TcpSocket]) -> Result<(PathBuf, u64), AddressOwner> {
    if !sockets::is_local(address) {
        return Err(AddressOwner::Unknown);
    }
    // With socket activation, this runner has the socket before the app.
    let processes = procfs::with_descendants(&[std::process::id()]);
    let mut found = Err(AddressOwner::Nobody);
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
        let is_gone = !SocketTable::read_listeners().receivers(address).contains(socket);
        if is_gone || procfs::descendants().iter().any(|pid| holders.contains(pid)) {
            return Err(AddressOwner::Nobody);
        }
        if procfs::managed().iter().any(|pid| holders.contains(pid)) {
            return Err(AddressOwner::Unknown);
        }
        return Err(AddressOwner::Other(describe(socket, &holders)));
    }
    found
}

/// Says that these processes, which aren't the app's, have a socket at its address.
pub fn describe(socket: &TcpSocket, processes: &[u32]) -> String {
    let program = match processes.first() {
        Some(pid) => procfs::process(*pid).to_string(),
        None => "a program of another user or container".into(),
    };
    quire_node_apps::printable(&format!("{program} listens at the app's address {}", socket.local))
}
