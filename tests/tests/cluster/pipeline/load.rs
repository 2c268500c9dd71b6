//! Many writers at once.

use super::{ELECTING, NAME, Rig, connect, run};
use quire_raft::rng::{Rng, seed};
use quire_tests::StopOnDrop;
use quire_tests::cluster::{TestCluster, create};
use quire_tests::hosts::{rows, uri};
use quire_tests::http::request;
use rusqlite::{Connection, ErrorCode};
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// The pipeline never drains by itself, and some writer always has a snapshot.
#[test]
fn the_wal_stays_bounded_under_continuous_writers() {
    const WRITERS: u64 = 4;
    const COMMITS: u64 = 150;
    const BYTES: u64 = 64 << 10;
    let rig = Rig::start(&["--checkpoint-mib 1"]);
    let wal = &format!("{}-wal", rig.test.node(rig.node).database(NAME).display());
    let write = |key, db: Connection| {
        let sizes = (0..COMMITS).map(|_| {
            run(&db, &format!("REPLACE INTO t VALUES ({key}, randomblob({BYTES}))")).unwrap();
            std::fs::metadata(wal).unwrap().len()
        });
        sizes.max().unwrap()
    };
    let largest = thread::scope(|scope| {
        let connections: Vec<_> = (1..=WRITERS).map(|key| (key, rig.open())).collect();
        let writers: Vec<_> =
            connections.into_iter().map(|(key, db)| scope.spawn(move || write(key, db))).collect();
        writers.into_iter().map(|writer| writer.join().unwrap()).max().unwrap()
    });
    println!("the WAL reached {largest} bytes");
    assert!(largest < WRITERS * COMMITS * BYTES / 2, "the WAL reached {largest} bytes");
    rig.assert_keys(&[1, 2, 3, 4]);
}

const ACCOUNTS: u64 = 10;
/// The number of accounts whose balance disagrees with the recorded transfers.
const UNBALANCED: &str = "SELECT count(*) FROM account WHERE balance <> \
     (SELECT coalesce(sum(amount * ((payee = account.id) - (payer = account.id))), 0) FROM transfer)";

/// How a writer reaches the database.
enum Client {
    /// A connection, and the statements that begin its transactions.
    Sqlite(Connection, &'static str),
    Http(String),
}

impl Client {
    /// Runs a transaction. True if it was acknowledged.
    fn commit(&self, statements: &[String]) -> bool {
        let (db, begin) = match self {
            Client::Sqlite(db, begin) => (db, begin),
            Client::Http(address) => {
                let body = json!(statements).to_string();
                let response =
                    request(address, "POST", "/db/execute?transaction&timeout=5s", &[], body.as_bytes());
                return response.is_ok_and(|response| response.is_done());
            }
        };
        let sql = format!("{begin}; {}; SELECT sum(balance) FROM account; COMMIT", statements.join(";"));
        match run(db, &sql) {
            Ok(sums) => assert!(sums.iter().all(|sum| *sum == 0), "{sums:?}"),
            Err(error) => {
                let code = error.sqlite_error_code();
                assert!(
                    matches!(code, Some(ErrorCode::DatabaseBusy | ErrorCode::SystemIoFailure)),
                    "{error:?}"
                );
                if !db.is_autocommit() {
                    run(db, "ROLLBACK").unwrap();
                }
                return false;
            }
        }
        true
    }

    /// Transfers random amounts until `stop` is set, and records the ids of the acknowledged transfers.
    fn transfer(self, first_id: u64, acked: &Mutex<Vec<u64>>, stop: &AtomicBool) {
        /// Keeps the clients of a dead node from using up the processors.
        const RETRY_BACKOFF: Duration = Duration::from_millis(20);
        let mut rng = Rng::new(seed() ^ first_id);
        for id in (first_id..).take_while(|_| !stop.load(Ordering::SeqCst)) {
            let (payer, payee, amount) = (rng.below(ACCOUNTS), rng.below(ACCOUNTS), 1 + rng.below(100));
            let statements = [
                format!("UPDATE account SET balance = balance - {amount} WHERE id = {payer}"),
                format!("UPDATE account SET balance = balance + {amount} WHERE id = {payee}"),
                format!("INSERT INTO transfer VALUES ({id}, {payer}, {payee}, {amount})"),
            ];
            match self.commit(&statements) {
                true => acked.lock().unwrap().push(id),
                false => thread::sleep(RETRY_BACKOFF),
            }
        }
    }
}

#[test]
fn transfers_of_all_kinds_of_writers_survive_a_failover() {
    let mut test = TestCluster::start_pipelined(3, &[ELECTING, "--checkpoint-mib 1"]);
    // Each account has a page of its own.
    let mut schema = vec![
        "CREATE TABLE account(id INTEGER PRIMARY KEY, balance, padding)".to_owned(),
        "CREATE TABLE transfer(id INTEGER PRIMARY KEY, payer, payee, amount)".to_owned(),
    ];
    schema.extend((0..ACCOUNTS).map(|id| format!("INSERT INTO account VALUES ({id}, 0, zeroblob(3000))")));
    create(&test.cluster, NAME, &json!(schema)).unwrap();
    let mut clients = Vec::new();
    for node in &test.cluster.nodes {
        for (pipeline, begin) in [
            ("on", "BEGIN IMMEDIATE"),
            ("on", "BEGIN"),
            ("on", "BEGIN; SELECT sum(balance) FROM account"),
            ("off", "BEGIN IMMEDIATE"),
        ] {
            let db = connect(&format!("{}&pipeline={pipeline}", uri(&node.database(NAME))));
            clients.push(Client::Sqlite(db, begin));
        }
        clients.push(Client::Http(node.http.clone()));
    }
    let acked: Vec<_> = clients.iter().map(|_| Mutex::new(Vec::new())).collect();
    let counts = || acked.iter().map(|ids| ids.lock().unwrap().len()).collect::<Vec<_>>();
    let stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        let writers: Vec<_> = (clients.into_iter().zip(&acked).zip(1..))
            .map(|((client, acked), n)| scope.spawn(move || client.transfer(n << 32, acked, stop)))
            .collect();
        let wait_commits = |test: &TestCluster, by_each: usize| {
            let before = counts();
            test.wait("commits", || {
                assert!(!writers.iter().any(|writer| writer.is_finished()), "a writer has failed");
                let new: Vec<_> = counts().iter().zip(&before).map(|(now, before)| now - before).collect();
                new.iter().sum::<usize>() >= 200 && new.iter().all(|count| *count >= by_each)
            });
        };
        wait_commits(&test, 2);
        let leader = test.leader();
        test.kill(leader);
        wait_commits(&test, 0);
        test.start_node(leader);
        wait_commits(&test, 2);
    });
    println!("commits by writer: {:?}", counts());

    test.assert_identical(NAME, &["SELECT id, balance FROM account"]);
    let file = test.node(1).database(NAME);
    assert_eq!(rows(&file, UNBALANCED), ["0"]);
    let found: BTreeSet<u64> =
        rows(&file, "SELECT id FROM transfer").iter().map(|id| id.parse().unwrap()).collect();
    let acked = acked.into_iter().flat_map(|ids| ids.into_inner().unwrap());
    let lost: Vec<_> = acked.filter(|id| !found.contains(id)).collect();
    assert!(lost.is_empty(), "acknowledged transfers are lost: {lost:?}");
}
