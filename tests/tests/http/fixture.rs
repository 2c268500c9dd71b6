//! The nodes that a case runs against: one in this process, or a cluster of three processes.

use crate::server::Server;
use quire_tests::cluster::TestCluster;
use quire_tests::http::{self, get, ok, post, read};
use quire_tests::scaled_timeout;
use serde_json::{Value, json};
use std::path::Path;
use std::thread;

pub(crate) struct Fixture {
    pub(crate) leader: String,
    /// Empty for a single node.
    pub(crate) followers: Vec<String>,
    nodes: Nodes,
}

enum Nodes {
    Single(Server),
    Cluster(TestCluster),
}

impl Fixture {
    pub(crate) fn single() -> Fixture {
        let server = Server::start(&[]);
        Fixture { leader: server.address.clone(), followers: Vec::new(), nodes: Nodes::Single(server) }
    }

    pub(crate) fn three_nodes() -> Fixture {
        let test = TestCluster::start(3, &[]);
        let (leader, followers) = test.roles();
        let address = |id| test.node(id).http.clone();
        let (leader, followers) = (address(leader), followers.into_iter().map(address).collect());
        Fixture { leader, followers, nodes: Nodes::Cluster(test) }
    }

    /// Where a case sends its requests: to a follower if there is one, so that writes are forwarded.
    pub(crate) fn entry(&self) -> &String {
        self.followers.first().unwrap_or(&self.leader)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &String> + Clone {
        std::iter::once(&self.leader).chain(&self.followers)
    }

    /// The node processes, for cases that need a cluster.
    pub(crate) fn cluster(&self) -> &TestCluster {
        let Nodes::Cluster(test) = &self.nodes else { panic!("this case needs a cluster") };
        test
    }

    /// A directory for the case's own files.
    pub(crate) fn dir(&self) -> &Path {
        match &self.nodes {
            Nodes::Single(server) => server.dir(),
            Nodes::Cluster(test) => test.dir.path(),
        }
    }

    pub(crate) fn wait(&self, what: &str, condition: impl FnMut() -> bool) {
        match &self.nodes {
            Nodes::Single(_) => quire_tests::wait(what, condition).unwrap(),
            Nodes::Cluster(test) => test.wait(what, condition),
        }
    }

    /// Runs statements at the leader, all of which must succeed.
    pub(crate) fn execute(&self, statements: &[&str]) {
        let response = post(&self.leader, "/db/execute", &json!(statements).to_string());
        assert!(response.is_done(), "{statements:?}: {response:?}");
    }

    /// The rows of a query, at the leader.
    pub(crate) fn rows(&self, sql: &str) -> Value {
        let body = ok(&self.leader, "/db/query", &json!([sql]).to_string());
        let value: Value = serde_json::from_str(&body).unwrap();
        assert!(value["results"][0]["error"].is_null(), "{sql}: {value}");
        value["results"][0]["values"].clone()
    }

    pub(crate) fn count(&self, sql: &str) -> u64 {
        self.rows(sql)[0][0].as_u64().unwrap()
    }

    /// A metric of the leader, by its name and labels.
    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        let text = get(&self.leader, "/metrics").body;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Waits until the leader has taken a write from its queue, and that write waits for the lock of `main`.
    pub(crate) fn wait_for_blocked_writer(&self) {
        self.wait("a write to wait for the lock", || {
            self.metric("quire_db_waiting_writers{db=\"main\"}") == Some(1.0)
        });
    }

    /// Runs each client on a thread, and lets their writes proceed only once the first write of each is in the
    /// leader's queue. So the leader takes those as one batch, however the threads are scheduled.
    pub(crate) fn batched<T: Send>(&self, clients: u64, client: impl Fn(u64) -> T + Sync) -> Vec<T> {
        thread::scope(|scope| {
            let lock = WriteLock::take(&self.leader);
            // The writer thread takes this request, and then leaves the queue alone until it has the lock.
            let mut first = http::connect(&self.leader, scaled_timeout()).unwrap();
            let body = br#"["CREATE TABLE IF NOT EXISTS before_batch(x)"]"#;
            http::send(&mut first, "POST", "/db/execute?timeout=1h", &[], body).unwrap();
            self.wait_for_blocked_writer();
            let client = &client;
            let threads: Vec<_> = (0..clients).map(|n| scope.spawn(move || client(n))).collect();
            self.wait("a write of each client to be queued", || {
                self.metric("quire_http_waiting_requests{db=\"main\"}") == Some(clients as f64)
            });
            drop(lock);
            assert!(read(&mut first).unwrap().is_done());
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        })
    }
}

/// An open transaction, which blocks all other writers of `main`. It is rolled back when it is dropped, so that a
/// failed case doesn't block the next one.
pub(crate) struct WriteLock<'a> {
    address: &'a str,
    id: String,
}

impl WriteLock<'_> {
    pub(crate) fn take(address: &str) -> WriteLock<'_> {
        let response = post(address, "/tx?timeout=1h&idle=1h", "");
        let id = response.json()["id"].as_str().unwrap_or_else(|| panic!("{response:?}")).to_owned();
        WriteLock { address, id }
    }
}

impl Drop for WriteLock<'_> {
    fn drop(&mut self) {
        let response = http::request(self.address, "POST", &format!("/tx/{}/rollback", self.id), &[], b"");
        assert!(thread::panicking() || response.as_ref().is_ok_and(http::Response::is_done), "{response:?}");
    }
}
