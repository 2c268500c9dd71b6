//! Every supported SQLite version writes the same content through the extension as to a plain file: random transactions
//! with spills, savepoints and rollbacks, databases that grow and shrink, and WAL restarts. `SEED` replays the
//! statements.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_raft::rng::{self, Rng};
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Host, Load, SqlError, stock, uri};
use quire_tests::sqlite::Sqlite;
use quire_tests::{is_long, scaled_timeout};
use std::path::{Path, PathBuf};

const PAGE_SIZES: [u32; 4] = [512, 1024, 4096, 65536];

const SCHEMA: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT, b TEXT); CREATE INDEX t_a ON t(a)";

/// What must be the same after each transaction.
const STATE: &str =
    "SELECT count(*), sum(id), sum(length(a)), sum(length(b)), min(a), max(substr(b, 1, 20)) FROM t";

#[test]
fn every_sqlite_writes_the_same_content_as_to_a_plain_file() {
    compare_content(&TestCluster::start(3, &["--checkpoint-mib 1"]));
}

#[test]
fn every_sqlite_writes_the_same_content_when_pipelined() {
    compare_content(&TestCluster::start_pipelined(3, &["--checkpoint-mib 1"]));
}

fn compare_content(test: &TestCluster) {
    let sqlites = Sqlite::all();
    let transactions = if is_long("QUIRE_VERSIONS") { 400 } else { 25 };
    let mut rng = Rng::new(rng::seed());
    let names: Vec<_> = std::thread::scope(|scope| {
        let running: Vec<_> = sqlites
            .iter()
            .zip((1..=3).cycle())
            .map(|(sqlite, node)| {
                let seed = rng.below(u64::MAX);
                scope.spawn(move || {
                    let mut rng = Rng::new(seed);
                    PAGE_SIZES.map(|size| compare(test, node, sqlite, size, transactions, &mut rng))
                })
            })
            .collect();
        running.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_same_as_plain(test, &names);
}

/// Asserts that every node has the content of the plain files.
fn assert_same_as_plain(test: &TestCluster, names: &[String]) {
    for name in names {
        test.wait_applied(name);
        let expected = stock(&plain(test, name), ".dump").unwrap();
        for node in 1..=3 {
            let found = stock(&test.node(node).database(name), ".dump").unwrap();
            assert!(found == expected, "{name} on node {node} differs from the plain file");
        }
    }
    // This compares the files of all databases.
    if let Some(name) = names.last() {
        test.assert_identical(name, &[STATE]);
    }
}

/// After `ROLLBACK TO`, SQLite writes over the frames that the savepoint had spilled. It may order the two halves of those
/// frames differently than where it extends the WAL, so a commit is tried both within them and beyond them.
#[test]
fn a_commit_after_a_large_rollback_to_survives_a_restart() {
    let mut test = TestCluster::start(3, &[]);
    let insert = |rows: u32| {
        format!(
            "INSERT INTO t(a, b) WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {rows}) \
             SELECT i, printf('%d %.*c', i, 1000, 'x') FROM c"
        )
    };
    let mut names = Vec::new();
    for (sqlite, node) in Sqlite::all().iter().zip((1..=3).cycle()) {
        for rows_after in [1, 100, 1200] {
            let name = format!("sqlite-{}-{rows_after}", sqlite.name);
            let file = test.node(node).database(&name);
            let mut pair = Pair {
                quire: open(sqlite, Load::Vfs, &uri(&file)),
                plain: open(sqlite, Load::Nothing, &plain(&test, &name).display().to_string()),
                name: name.clone(),
            };
            pair.plain.sql("PRAGMA journal_mode = WAL").unwrap();
            pair.both(SCHEMA).unwrap();
            pair.both("PRAGMA cache_size = 10; PRAGMA cache_spill = 5; BEGIN IMMEDIATE").unwrap();
            pair.both(&format!("{}; SAVEPOINT s; {}", insert(1), insert(1000))).unwrap();
            let spilled = std::fs::metadata(format!("{}-wal", plain(&test, &name).display())).unwrap().len();
            assert!(spilled > 900_000, "{name}: the WAL has only {spilled} bytes");
            pair.both(&format!("ROLLBACK TO s; {}; COMMIT", insert(rows_after))).unwrap();
            pair.quire.close();
            pair.plain.close();
            names.push(name);
        }
    }
    (1..=3).for_each(|node| test.kill(node));
    (1..=3).for_each(|node| test.start_node(node));
    assert_same_as_plain(&test, &names);
}

#[test]
fn lock_conflicts_are_the_same_as_on_a_plain_file() {
    compare_conflicts(&TestCluster::start(3, &[]));
}

#[test]
fn lock_conflicts_are_the_same_when_pipelined() {
    compare_conflicts(&TestCluster::start_pipelined(3, &[]));
}

/// Conflicting connections: they begin with a read, a write or `BEGIN IMMEDIATE`, write on stale snapshots, and read
/// each other's databases. One statement runs at a time.
fn compare_conflicts(test: &TestCluster) {
    let sqlites = Sqlite::all();
    let steps = if is_long("QUIRE_VERSIONS") { 3000 } else { 200 };
    let mut rng = Rng::new(rng::seed());
    std::thread::scope(|scope| {
        for (sqlite, node) in sqlites.iter().zip((1..=3).cycle()) {
            let seed = rng.below(u64::MAX);
            scope.spawn(move || run_conflicts(test, node, sqlite, steps, &mut Rng::new(seed)));
        }
    });
}

fn run_conflicts(test: &TestCluster, node: u64, sqlite: &Sqlite, steps: u64, rng: &mut Rng) {
    let names = ["a", "b"].map(|name| format!("{name}-{}", sqlite.name));
    let files = names.each_ref().map(|name| uri(&test.node(node).database(name)));
    let plain = names.each_ref().map(|name| plain(test, name).display().to_string());
    // The index of each connection's main database. The other database is attached.
    let mut pairs = [0, 0, 1].map(|own| {
        let open = |load, files: &[String; 2]| open(sqlite, load, &files[own]);
        let (quire, plain) = (open(Load::Vfs, &files), open(Load::Nothing, &plain));
        Pair { quire, plain, name: names[own].clone() }
    });
    for (pair, setup) in pairs.iter_mut().zip([SCHEMA, STATE, SCHEMA]) {
        pair.plain.sql("PRAGMA journal_mode = WAL; PRAGMA busy_timeout = 0").unwrap();
        pair.same(setup);
    }
    for (pair, other) in pairs.iter_mut().zip([1, 1, 0]) {
        pair.quire.sql(&format!("ATTACH '{}&mode=ro' AS other", files[other])).unwrap();
        pair.plain.sql(&format!("ATTACH 'file:{}?mode=ro' AS other", plain[other])).unwrap();
    }
    let mut locked = 0;
    for _ in 0..steps {
        let pair = &mut pairs[rng.below(3) as usize];
        let sql = match rng.below(12) {
            0..=2 => "BEGIN".into(),
            3 => "BEGIN IMMEDIATE".into(),
            4 => "ROLLBACK".into(),
            5 | 6 => "COMMIT".into(),
            7 | 8 => STATE.into(),
            9 => "SELECT count(*) FROM other.t".into(),
            _ => statement(rng),
        };
        locked += u64::from(pair.both(&sql).is_err_and(|why| why.contains("locked")));
    }
    println!("{}: {locked} of {steps} statements found the database locked", sqlite.version);
    assert!(locked > 0);
    pairs.iter_mut().for_each(|pair| pair.same("ROLLBACK"));
    pairs.iter_mut().for_each(|pair| pair.same(STATE));
    for (name, plain) in names.iter().zip(&plain) {
        test.wait_applied(name);
        let found = stock(&test.node(node).database(name), ".dump").unwrap();
        assert!(found == stock(Path::new(plain), ".dump").unwrap(), "{name} differs from the plain file");
    }
}

fn plain(test: &TestCluster, name: &str) -> PathBuf {
    test.dir.path().join(format!("{name}.plain"))
}

/// Runs the same transactions through Quire and on a plain file.
fn compare(
    test: &TestCluster,
    node: u64,
    sqlite: &Sqlite,
    page_size: u32,
    transactions: u64,
    rng: &mut Rng,
) -> String {
    let name = format!("sqlite-{}-{page_size}", sqlite.name);
    let file = test.node(node).database(&name);
    let mut pair = Pair {
        quire: open(sqlite, Load::Vfs, &format!("{}&page_size={page_size}", uri(&file))),
        plain: open(sqlite, Load::Nothing, &plain(test, &name).display().to_string()),
        name: name.clone(),
    };
    pair.plain.sql(&format!("PRAGMA page_size = {page_size}; PRAGMA journal_mode = WAL")).unwrap();
    pair.same(SCHEMA);
    for _ in 0..transactions {
        // A small cache spills pages to the WAL before the commit, and again if they change.
        let pages = if rng.below(4) == 0 { 2000 } else { 10 };
        pair.same(&format!("PRAGMA cache_size = {pages}; PRAGMA cache_spill = {}", pages / 2));
        match rng.below(10) {
            0 => pair.same("VACUUM"),
            1 => pair.same(&format!("PRAGMA auto_vacuum = {}; VACUUM", rng.below(3))),
            2 => pair.same("PRAGMA incremental_vacuum(20)"),
            _ => transaction(&mut pair, rng),
        }
        pair.same(STATE);
    }
    let restarts = restarts(&file);
    println!("{name}: {transactions} transactions, the WAL restarted {restarts} times");
    pair.quire.close();
    pair.plain.close();
    name
}

fn open(sqlite: &Sqlite, load: Load, database: &str) -> Host {
    let mut host = sqlite.start(load);
    host.connect(database).unwrap_or_else(|why| panic!("{database}: {why}\n{}", host.log()));
    host.sql("PRAGMA busy_timeout = 20000").unwrap();
    host
}

/// How often SQLite has restarted the WAL, according to its header.
fn restarts(database: &Path) -> u32 {
    let wal = std::fs::read(format!("{}-wal", database.display())).unwrap();
    wal.get(12..16).map_or(0, |bytes| u32::from_be_bytes(bytes.try_into().unwrap()))
}

fn transaction(pair: &mut Pair, rng: &mut Rng) {
    pair.same(["BEGIN", "BEGIN IMMEDIATE"][rng.below(2) as usize]);
    let mut savepoints = 0;
    for _ in 0..=rng.below(12) {
        match rng.below(8) {
            0 | 1 => {
                pair.same(&format!("SAVEPOINT s{savepoints}"));
                savepoints += 1;
            }
            2 | 3 if savepoints > 0 => {
                let to = rng.below(savepoints);
                pair.same(&format!("ROLLBACK TO s{to}"));
                savepoints = to + 1;
            }
            4 if savepoints > 0 => {
                savepoints = rng.below(savepoints);
                pair.same(&format!("RELEASE s{savepoints}"));
            }
            _ => pair.same(&statement(rng)),
        }
    }
    pair.same(if rng.below(6) == 0 { "ROLLBACK" } else { "COMMIT" });
}

fn statement(rng: &mut Rng) -> String {
    let letter = char::from(b'a' + rng.below(26) as u8);
    let length = [3, 40, 700, 5000][rng.below(4) as usize];
    let every = 1 + rng.below(9);
    let some = format!("id % {every} = {}", rng.below(every));
    match rng.below(9) {
        0..=2 => format!(
            "INSERT INTO t(a, b) WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {}) \
             SELECT printf('%c%d', '{letter}', i * 7919 % 3001), printf('%d %.*c', i, {length}, '{letter}') FROM c",
            1 + rng.below(120)
        ),
        3 => format!("UPDATE t SET b = printf('%d %.*c', id, {length}, '{letter}') WHERE {some}"),
        4 => format!("UPDATE t SET a = '{letter}' || a WHERE {some}"),
        5 => format!("UPDATE t SET b = '{letter}' WHERE id = (SELECT max(id) FROM t)"),
        6 => format!("DELETE FROM t WHERE {some}"),
        7 => "DELETE FROM t WHERE id < (SELECT max(id) FROM t) - 300".to_owned(),
        _ => format!(
            "INSERT INTO t(a, b) VALUES ('{letter}', printf('%.*c', {}, '{letter}'))",
            rng.below(900_000)
        ),
    }
}

/// An app with the extension, and one without.
struct Pair {
    quire: Host,
    plain: Host,
    name: String,
}

impl Pair {
    fn same(&mut self, sql: &str) {
        let _ = self.both(sql);
    }

    /// Runs a statement on both, and asserts that the results match.
    fn both(&mut self, sql: &str) -> Result<Vec<String>, SqlError> {
        let expected = self.plain.sql(sql);
        // Without a busy timeout, a writer waits at most 0.1 s for its lease, and a busy machine may take longer. But a
        // lock that another connection of the test holds is never released meanwhile.
        let is_locked = expected.as_ref().is_err_and(|why| why.contains("locked"));
        let timeout = if is_locked { 0 } else { scaled_timeout().as_millis() };
        self.quire.sql(&format!("PRAGMA busy_timeout = {timeout}")).unwrap();
        let found = self.quire.sql(sql);
        assert!(found == expected, "{}: {sql}: {found:?}, not {expected:?}\n{}", self.name, self.quire.log());
        found
    }
}
