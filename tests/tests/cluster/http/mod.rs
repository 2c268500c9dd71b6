//! SQL over HTTP on three real nodes: writes on any of them, group commit, reads at all levels, leaders that end with
//! requests in flight, what clients get wrong, and everything that rqlite's clients and tools expect.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod bad_input;
mod contract;
mod document;
mod earlier;
mod edges;
mod foreign_keys;
mod leader;
mod long_values;
mod parameters;
mod quorum;
mod rqlite;
mod statements;
mod transactions;
mod truth;
mod users;

use quire_tests::cluster::TestCluster;
use quire_tests::http::ok;
use quire_tests::step;
use serde_json::{Value, json};

const ENDLESS: &str = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c)";

struct Scene {
    test: TestCluster,
    leader: String,
    followers: Vec<String>,
}

impl Scene {
    fn start() -> Scene {
        let test = TestCluster::start(3, &[]);
        let id = test.leader();
        let leader = test.node(id).http.clone();
        let followers = test.cluster.nodes.iter().filter(|n| n.id != id).map(|n| n.http.clone()).collect();
        Scene { test, leader, followers }
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.leader).chain(&self.followers)
    }

    /// The rows of a query, at the leader.
    fn rows(&self, sql: &str) -> Value {
        let body = ok(&self.leader, "/db/query", &json!([sql]).to_string());
        let value: Value = serde_json::from_str(&body).unwrap();
        assert!(value["results"][0]["error"].is_null(), "{sql}: {value}");
        value["results"][0]["values"].clone()
    }

    fn count(&self, sql: &str) -> u64 {
        self.rows(sql)[0][0].as_u64().unwrap()
    }
}

#[test]
fn sql_over_http() {
    let scene = Scene::start();
    step("writes on any node", || statements::writes_anywhere(&scene));
    step("reads", || statements::reads(&scene));
    step("requests in company", || statements::company(&scene));
    step("endings of transactions", || statements::endings(&scene));
    step("what a request can't do", || bad_input::refusals(&scene));
    step("connections of their own", || statements::alone(&scene));
    step("pages of other sites", || bad_input::other_sites(&scene));
    step("names of other sites", || bad_input::rebound_names(&scene));
    step("pages of sites that are allowed", bad_input::allowed_sites);
    step("bodies that make no sense", || bad_input::bad_bodies(&scene));
    step("slow clients", || bad_input::slow_clients(&scene));
    step("the document", || document::document(&scene));
    step("too many at once", || bad_input::overload(&scene));
    step("much of everything", || bad_input::much(&scene));
    step("queued writes", || transactions::queued(&scene));
    step("transactions over several requests", || transactions::interactive(&scene));
    step("transactions on any node", || transactions::interactive_anywhere(&scene));
    step("answers and what happened", || truth::truth(&scene));
    step("BLOBs as SQL writes them", || parameters::blobs_as_literals(&scene));
    step("columns with their tables", || parameters::columns_with_their_tables(&scene));
    step("flushed queues", || parameters::flushed_queues(&scene));
    step("small things", || rqlite::small_things(&scene));
    step("answers as rqlite's", || rqlite::answers(&scene));
    step("numbers of JSON and SQL", || rqlite::numbers(&scene));
    step("loads", || rqlite::loads(&scene));
    step("numbers", || statements::numbers(&scene));
}

#[test]
fn between_the_rows_of_the_document() {
    let scene = Scene::start();
    ok(&scene.leader, "/db/execute", r#"["CREATE TABLE doc(x)"]"#);
    edges::edges(&scene);
}
