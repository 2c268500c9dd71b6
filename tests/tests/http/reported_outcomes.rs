//! Responses must report the true outcome. Requests of every shape go to the leader and followers concurrently, from
//! clients that read normally, read slowly or disconnect. Each statement writes rows with its own number, so the
//! final database shows which ones were committed.
//!
//! `SEED` replays the requests.

use super::{ENDLESS, Fixture};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use quire_raft::rng::seed;
use quire_tests::http::{Response, ok, read};
use quire_tests::{http, scaled_timeout};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::thread;
use std::time::Duration;

const CLIENTS: u64 = 6;
const REQUESTS: u64 = 15;

/// What a statement does; each writes two rows, if it is carried out.
#[derive(Clone, Copy, Debug)]
enum Shape {
    Insert,
    Returning,
    /// Its rows exceed the response limit, the second one alone or both together.
    TooLong {
        bytes: u32,
    },
    /// The second row is refused.
    Duplicate,
    /// So is this one, and it ends its transaction.
    Rollback,
    /// It never ends.
    Endless,
    /// Both rows in one text.
    Text,
    /// It can't be prepared.
    Invalid,
    /// It has its connection to itself.
    OwnConnection,
}

/// How the client treats the response.
#[derive(Clone, Copy, Debug)]
enum Client {
    Reads,
    ReadsSlowly,
    Leaves { after_ms: u64 },
}

#[derive(Clone, Debug)]
struct Call {
    statements: Vec<Shape>,
    transaction: bool,
    associative: bool,
    request: bool,
    timeout_ms: u64,
    node: usize,
    client: Client,
}

fn shape() -> impl Strategy<Value = Shape> {
    prop_oneof![
        6 => Just(Shape::Insert),
        4 => Just(Shape::Returning),
        1 => prop_oneof![Just(9_000_000), Just(17_000_000)].prop_map(|bytes| Shape::TooLong { bytes }),
        2 => Just(Shape::Duplicate),
        1 => Just(Shape::Rollback),
        1 => Just(Shape::Endless),
        2 => Just(Shape::Text),
        1 => Just(Shape::Invalid),
        1 => Just(Shape::OwnConnection),
    ]
}

fn call() -> impl Strategy<Value = Call> {
    let client = prop_oneof![
        8 => Just(Client::Reads),
        1 => Just(Client::ReadsSlowly),
        2 => (0..60u64).prop_map(|after_ms| Client::Leaves { after_ms }),
    ];
    let timeout = prop_oneof![8 => Just(30_000), 2 => 1..300u64];
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    (prop::collection::vec(shape(), 1..5), flags, timeout, 0..3usize, client).prop_map(
        |(statements, (transaction, associative, request), timeout_ms, node, client)| Call {
            statements,
            transaction,
            associative,
            request,
            timeout_ms,
            node,
            client,
        },
    )
}

impl Shape {
    /// Its SQL, as the statement of this number.
    fn sql(self, statement: u64) -> String {
        let rows = format!("INSERT INTO truth(statement, part) VALUES({statement}, 1), ({statement}, 2)");
        match self {
            Shape::Insert => rows,
            Shape::Returning => format!("{rows} RETURNING part, statement"),
            Shape::TooLong { bytes } => format!("{rows} RETURNING hex(zeroblob({bytes}))"),
            Shape::Duplicate => format!("{rows}, ({statement}, 1)"),
            Shape::Rollback => format!("{rows}, ({statement}, 1)").replace("INSERT", "INSERT OR ROLLBACK"),
            Shape::Endless => format!(
                "INSERT INTO truth(statement, part) {ENDLESS} SELECT {statement}, n FROM c WHERE n < 3 OR n < 0"
            ),
            Shape::Text => {
                let row = |part| format!("INSERT INTO truth(statement, part) VALUES({statement}, {part})");
                format!("{}; {}", row(1), row(2))
            }
            Shape::Invalid => format!("{rows} RETURNING nothing"),
            Shape::OwnConnection => format!("PRAGMA cache_size = 100; {rows}"),
        }
    }
}

/// The outcome that a response reports for a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reported {
    Done,
    NotDone,
    Nothing,
}

fn send(fixture: &Fixture, call: &Call, first: u64) -> Option<Response> {
    let at = fixture.all().nth(call.node).unwrap();
    let sql: Vec<_> = call.statements.iter().zip(first..).map(|(shape, n)| shape.sql(n)).collect();
    let body = json!(sql).to_string();
    let path = if call.request { "/db/request" } else { "/db/execute" };
    let mut query = format!("timeout={}ms&db_timeout=300ms", call.timeout_ms);
    for (name, is_set) in [("transaction", call.transaction), ("associative", call.associative)] {
        query += &if is_set { format!("&{name}") } else { String::new() };
    }
    let mut stream = http::connect(at, scaled_timeout()).unwrap();
    http::send(&mut stream, "POST", &format!("{path}?{query}"), &[], body.as_bytes()).unwrap();
    match call.client {
        Client::Reads => {}
        Client::ReadsSlowly => thread::sleep(Duration::from_millis(300)),
        Client::Leaves { after_ms } => {
            thread::sleep(Duration::from_millis(after_ms));
            return None;
        }
    }
    Some(read(&mut stream).unwrap_or_else(|why| panic!("{call:?}: {why}")))
}

/// The outcome that a response reports for each statement.
fn reported(call: &Call, response: Option<&Response>) -> Vec<Reported> {
    let all = |reported| vec![reported; call.statements.len()];
    let Some(response) = response else { return all(Reported::Nothing) };
    // One error for the whole request: a busy machine was too late with the results.
    if ["outcome unknown", "it is committed"].iter().any(|text| response.body.contains(text)) {
        return all(Reported::Nothing);
    }
    match response.status {
        200 => {}
        408 | 503 => return all(Reported::NotDone),
        _ => panic!("{call:?}: {response:?}"),
    }
    let document = response.json();
    let results = document["results"].as_array().unwrap();
    let has_failed = !document["error"].is_null() || results.iter().any(|result| !result["error"].is_null());
    if call.transaction && has_failed {
        return all(Reported::NotDone);
    }
    let of = |result: Option<&Value>| match result.map(|result| result["error"].as_str()) {
        Some(None) => Reported::Done,
        Some(Some(error)) if error.contains("is committed") => Reported::Nothing,
        _ => Reported::NotDone,
    };
    (0..call.statements.len()).map(|i| of(results.get(i))).collect()
}

#[test]
fn responses_match_what_was_committed() {
    let fixture = &Fixture::three_nodes();
    let create = "CREATE TABLE truth(statement, part, UNIQUE(statement, part))";
    ok(&fixture.leader, "/db/execute", &json!([create]).to_string());
    let seed = seed();
    let client = |number: u64| {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        bytes[8..16].copy_from_slice(&number.to_le_bytes());
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        let mut runner = TestRunner::new_with_rng(Config::default(), rng);
        let mut records = Vec::new();
        for request in 0..REQUESTS {
            let call = call().new_tree(&mut runner).unwrap().current();
            let first = (number * REQUESTS + request) * 10;
            let response = send(fixture, &call, first);
            let reported = reported(&call, response.as_ref());
            records.push((
                call,
                first,
                reported,
                response.map(|response| response.body.chars().take(500).collect::<String>()),
            ));
        }
        records
    };
    let records: Vec<_> = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });

    // Abandoned requests may still be running. They have ended once a later write completes.
    ok(&fixture.leader, "/db/execute", r#"["INSERT INTO truth VALUES(-1, 1)"]"#);
    let rows = fixture.rows("SELECT statement, count(*) FROM truth GROUP BY 1");
    let row_counts: HashMap<u64, u64> = rows
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|row| Some((row[0].as_u64()?, row[1].as_u64()?)))
        .collect();
    let mut counts = HashMap::new();
    for (call, first, reported, response) in &records {
        let found: Vec<_> =
            (*first..).take(reported.len()).map(|n| row_counts.get(&n).copied().unwrap_or(0)).collect();
        let context = || {
            format!(
                "SEED={seed} {call:?}\n{found:?} rows, but the response reported {reported:?}\n{response:?}"
            )
        };
        // With a connection to itself, a text may be committed in part.
        let may_be_in_part = call.statements.iter().any(|shape| matches!(shape, Shape::OwnConnection));
        for (reported, rows) in reported.iter().zip(&found) {
            let is_true = match reported {
                Reported::Done => *rows == 2,
                Reported::NotDone => *rows == 0,
                Reported::Nothing => *rows == 0 || *rows == 2 || may_be_in_part,
            };
            assert!(is_true, "{}", context());
            *counts.entry(format!("{reported:?} {rows}")).or_insert(0) += 1;
        }
        let is_intact = !call.transaction || found.windows(2).all(|two| two[0] == two[1]);
        assert!(is_intact, "a part of a transaction: {}", context());
    }
    println!("{counts:?}");
}
