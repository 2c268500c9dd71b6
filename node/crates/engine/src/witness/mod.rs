//! Runs the witness ([`quire_node_core::witness`]) while that setting is on. Commits never wait for it.
//!
//! Only the cluster's committed settings count. A flag applies before it is committed, so two nodes could otherwise each
//! win in a store of its own.
//!
//! | module | what it does |
//! |---|---|
//! | `observe` | watches Raft and the peer, and publishes this node's status |
//! | `steps` | performs the steps of the rules |
//! | `checks` | tests the store, and compares the archive with this node's log |
//! | `joining` | has a new node find the archive before it gets a vote |
//! | `replaced` | stops a node that runs alone, once its cluster continues without it |
//! | `error` | why a check or a step has failed |

mod checks;
mod error;
mod joining;
mod observe;
mod replaced;
mod steps;

pub use error::StoreTestError;

use crate::cluster::{nonce, pair};
use crate::node::Node;
use crate::uploader::open_archive;
use error::PairError;
use quire_node_archive::store::witness::WitnessStore;
use quire_node_core::witness::WitnessStatus;
use quire_node_util::lock::lock;
use quire_raft::Incarnation;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The interval between attempts to open the store.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The committed settings that locate the witness.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Location {
    url: Option<String>,
    incarnation: Option<Incarnation>,
}

impl Location {
    fn of(node: &Node) -> Location {
        let cluster = node.settings().cluster();
        let cluster = cluster.borrow();
        Location { url: cluster.archive_url().map(str::to_owned), incarnation: cluster.incarnation() }
    }

    async fn open(&self, node: &Node) -> Result<WitnessStore, PairError> {
        let url = self.url.as_deref().ok_or(PairError::NoArchive)?;
        WitnessStore::check_url(url)?;
        let incarnation = self.incarnation.ok_or(PairError::Starting)?;
        Ok(WitnessStore::new(open_archive(node, url, false).await?, url, incarnation, node.id()))
    }
}

/// Fails unless the cluster's archive passes the test of a witness.
pub async fn test_store(node: &Node) -> Result<(), StoreTestError> {
    let store = Location::of(node).open(node).await.map_err(StoreTestError)?;
    store.test_race(nonce()).await.map_err(|error| StoreTestError(error.into()))
}

/// Follows the settings, for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut cluster, mut effective) = (node.settings().cluster(), node.settings().watch());
    let inputs =
        || (pair::has_witness(&node), node.settings().get(|shared| shared.witness), Location::of(&node));
    loop {
        let current = inputs();
        let (is_on, has_flag, location) = &current;
        let why = "the setting takes effect once all members are upgraded and running";
        *lock(&node.witness) = (*is_on || *has_flag).then(|| WitnessStatus::NotReady { why: why.into() });
        joining::reset(&node);
        let changed = async {
            while inputs() == current {
                tokio::select! {
                    biased;
                    changed = cluster.changed() => changed?,
                    changed = effective.changed() => changed?,
                }
            }
            Ok::<_, watch::error::RecvError>(())
        };
        tokio::select! {
            biased;
            changed = changed => if changed.is_err() { return },
            () = serve(&node, location), if *is_on => {}
        }
    }
}

/// Uses one store. Never returns.
async fn serve(node: &Arc<Node>, location: &Location) {
    let shared = observe::PairState::default();
    let use_store = async {
        let store = loop {
            match location.open(node).await {
                Ok(store) => break store,
                Err(error) => shared.record_error(&error),
            }
            sleep(RETRY_INTERVAL).await;
        };
        tokio::join!(biased; steps::run(node, &store, &shared), replaced::watch(node, &store, location));
    };
    let find_archive = Box::pin(joining::find_archive(node, location));
    tokio::join!(biased; observe::run(node, &shared), Box::pin(use_store), find_archive);
}
