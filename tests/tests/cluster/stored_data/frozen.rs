//! Unpacks a scenario of `tests/golden/release-COMMIT.tar.xz`.

use quire_node::cli::local::LocalCluster;
use quire_tests::cluster::{NodeState as _, TestCluster, unique_loopback_address};
use quire_tests::crash::{Fixture, Verdicts};
use quire_tests::toolchains::run_step;
use quire_tests::{package_file, programs};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

/// How a release ran, and what it acknowledged. A scenario or a release without a feature lacks its keys.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Record {
    nodes: Vec<Addresses>,
    /// The nodes' flags and variables.
    pub(super) flags: Vec<String>,
    pub(super) env: BTreeMap<String, String>,
    /// What `quire config set` has set.
    pub(super) settings: BTreeMap<String, String>,
    /// A log index at which the database `shop` had only its schema.
    pub(super) created: u64,
    /// A query of `shop`, and its result after each later commit.
    pub(super) query: String,
    pub(super) states: Vec<State>,
    /// Those commits, as the change feed has served them.
    pub(super) changes: Vec<Value>,
    pub(super) app: AppRecord,
    pub(super) stale_checksum: String,
}

#[derive(Deserialize)]
struct Addresses {
    http: String,
    raft: String,
}

#[derive(Deserialize)]
pub(super) struct State {
    pub(super) index: u64,
    pub(super) rows: Vec<String>,
}

#[derive(Default, Deserialize)]
pub(super) struct AppRecord {
    /// Those of `quire run`.
    pub(super) flags: Vec<String>,
    /// The content of each upload, by its name.
    pub(super) uploads: BTreeMap<String, String>,
    /// The same for the other files below `data`. Empty without `--files`.
    pub(super) files: BTreeMap<String, String>,
}

impl Record {
    /// The result of [`Record::query`] after the last commit.
    pub(super) fn last_rows(&self) -> &[String] {
        &self.states.last().unwrap().rows
    }
}

pub(super) fn unpack(commit: &str, scenario: &str, to: &Path) -> Record {
    let mut tar = Command::new("tar");
    tar.arg("-xpJf").arg(package_file(&format!("golden/release-{commit}.tar.xz")));
    run_step(tar.arg("-C").arg(to).args(["--strip-components=1", scenario])).unwrap();
    serde_json::from_slice(&fs::read(to.join("record.json")).unwrap()).unwrap()
}

/// A frozen cluster with the current programs, at the path and the addresses that it had.
pub(super) struct Frozen {
    pub(super) fixture: Fixture,
    pub(super) record: Record,
    /// Other tests and checkouts need the same path. Dropped last.
    _turn: File,
}

impl Frozen {
    /// Starts no node.
    pub(super) fn unpack(commit: &str, scenario: &str) -> Frozen {
        let name = format!("quire-frozen-{commit}-{scenario}");
        let root = Path::new("/tmp").join(&name);
        // Another user's file can be locked, but not written.
        let lock = root.with_extension("lock");
        let turn = File::create_new(&lock).or_else(|_| File::open(&lock)).unwrap();
        turn.lock().unwrap();
        // A killed test has left it.
        if root.exists() {
            fs::remove_dir_all(&root).unwrap();
        }
        let dir = tempfile::Builder::new().prefix(&name).rand_bytes(0).tempdir_in("/tmp").unwrap();
        let mut cluster = LocalCluster::on(unique_loopback_address(), &programs().quire, &root, 0).unwrap();
        let record = unpack(commit, scenario, &root);
        let flags = Vec::from_iter(record.flags.iter().map(String::as_str).chain(["--log-segment-mib 1"]));
        for addresses in &record.nodes {
            let id = cluster.add().unwrap();
            let node = cluster.node_mut(id).unwrap();
            (node.http, node.raft) = (addresses.http.clone(), addresses.raft.clone());
            node.set_flags(&flags);
            node.env = Vec::from_iter(record.env.clone());
        }
        let verdicts = Verdicts::from_lines(&fs::read_to_string(root.join("verdicts")).unwrap_or_default());
        Frozen { fixture: Fixture::resume(TestCluster { cluster, dir }, verdicts), record, _turn: turn }
    }

    /// Starts all nodes, and waits until they vote and serve.
    pub(super) fn start(&mut self) {
        let ids = self.fixture.test.cluster.ids();
        ids.iter().for_each(|id| self.fixture.test.start_node(*id));
        self.fixture.test.wait_voters(&ids);
        ids.iter().for_each(|id| self.fixture.wait_ready(*id));
    }
}
