//! The clients' workload: random operations and their SQL. The same SQL runs through the VFS and over HTTP, on the
//! same databases.
//!
//! | operation | database | must hold |
//! |---|---|---|
//! | transactions that append to lists and read them | `main` | strict serializability |
//! | write transactions that change no list, and read one | `main` | likewise |
//! | write and read a cell | `main` | linearizability, cell by cell |
//! | transfers between accounts, and all balances | `bank` | every read sees the same total |
//! | serial numbers | `bank` | unique, increasing in real time, and never lost |
//! | a counter | `bank` | likewise |
//! | compare-and-set of a version, and write transactions that only see it | `polled` | linearizability |
//!
//! The workload moves to new lists and cells in each `phase`, so that each has a short history.

use quire_raft::rng::Rng;
use serde_json::{Value, json};

/// The database of lists and cells.
pub const MAIN: &str = "main";
/// The database of accounts, serials and the counter.
pub const BANK: &str = "bank";
/// The database of the version, which only the [`pollers`](super::pollers) use.
pub const POLLED: &str = "polled";
/// All of them.
pub const DATABASES: [&str; 3] = [MAIN, BANK, POLLED];
/// The version at the start.
pub const FIRST_VERSION: u64 = 1;
/// The number of accounts.
pub const ACCOUNTS: u64 = 8;
/// What each account has at the start.
pub const OPENING_BALANCE: i64 = 100;
/// The size of each client's range of unique values.
pub const VALUES_PER_CLIENT: u64 = 10_000_000;

/// Lists and cells that are in use at a time.
const LISTS: u64 = 5;
const CELLS: u64 = 12;
const CHARS: u64 = 4000;
/// Rows of the [`filler`].
pub const FILLERS: u64 = 60;

/// Uses SQLite's own random functions, whose results must be the same on all nodes.
const BALLAST: &str =
    "INSERT OR REPLACE INTO ballast VALUES (abs(random() % 20), randomblob(10000 + abs(random() % 40000)))";

/// Reads the version.
pub const SELECT_VERSION: &str = "SELECT n FROM version";

/// Text for pages that no client reads, so that corrupting them never changes a result.
pub fn filler() -> String {
    "filler. ".repeat((CHARS * 2 / 8) as usize)
}

/// The table of the filler, statement by statement.
pub fn filler_schema() -> Vec<Value> {
    let fill = format!(
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {FILLERS}) \
         INSERT INTO filler SELECT i, ?1 FROM n"
    );
    vec![json!(["CREATE TABLE filler(id INTEGER PRIMARY KEY, body TEXT)"]), json!([fill, filler()])]
}

/// The tables, statement by statement.
pub fn schema(database: &str) -> Vec<Value> {
    if database == MAIN {
        let mut statements = filler_schema();
        statements.extend([
            json!(["CREATE TABLE lists(k INTEGER PRIMARY KEY, vs TEXT NOT NULL)"]),
            json!(["CREATE TABLE cells(k INTEGER PRIMARY KEY, v INTEGER NOT NULL)"]),
            json!(["CREATE TABLE ballast(id INTEGER PRIMARY KEY, body BLOB)"]),
        ]);
        return statements;
    }
    if database == POLLED {
        return vec![
            json!(["CREATE TABLE version(n INTEGER)"]),
            json!(["INSERT INTO version VALUES (?)", FIRST_VERSION]),
        ];
    }
    let accounts = format!(
        "WITH RECURSIVE n(i) AS (VALUES(0) UNION ALL SELECT i + 1 FROM n WHERE i < {ACCOUNTS} - 1) \
         INSERT INTO accounts SELECT i, {OPENING_BALANCE} FROM n"
    );
    vec![
        json!(["CREATE TABLE accounts(id INTEGER PRIMARY KEY, balance INTEGER NOT NULL)"]),
        json!([accounts]),
        json!([
            "CREATE TABLE transfers(id INTEGER PRIMARY KEY, source INTEGER, target INTEGER, amount INTEGER)"
        ]),
        json!(["CREATE TABLE serials(n INTEGER PRIMARY KEY AUTOINCREMENT, tag INTEGER UNIQUE)"]),
        json!(["CREATE TABLE counter(n INTEGER)"]),
        json!(["INSERT INTO counter VALUES (0)"]),
    ]
}

/// A step of a transaction on lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Appends a value, which nothing else ever appends.
    Append(u64, u64),
    /// Reads a list.
    Read(u64),
}

/// A read's consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Sees every commit that preceded it.
    Linearizable,
    /// Any committed state of the whole database.
    Local,
}

/// A write statement that changes no page. Its transaction commits without a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoOp {
    /// An `UPDATE` that writes the value that is already there.
    Rewrite,
    /// A `DELETE` that matches no row.
    Delete,
}

/// An operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// A transaction that writes.
    Lists {
        /// What it does.
        steps: Vec<Step>,
        /// Whether it also writes several pages that no client reads.
        ballast: bool,
    },
    /// A transaction that only reads lists.
    ReadLists(Vec<u64>, Level),
    /// A write transaction that changes nothing, and reads a list.
    PollList(u64, NoOp),
    /// Writes a cell, each time another value.
    WriteCell(u64, u64),
    /// Reads a cell.
    ReadCell(u64),
    /// Transfers money between two accounts.
    Transfer {
        /// The transfer's unique id.
        id: u64,
        /// From this account.
        source: u64,
        /// To this one.
        target: u64,
        /// The amount.
        amount: i64,
    },
    /// Reads all balances.
    Balances(Level),
    /// Requests a serial number, with a unique tag.
    Serial(u64),
    /// Adds one to the counter and reads it.
    Increment,
    /// Reads the counter.
    ReadCounter,
    /// Adds one to the version if it has this value, and reads it. Commits either way.
    CompareAndSet(u64),
    /// A write transaction that changes nothing, and reads the version.
    PollVersion(NoOp),
}

/// An operation as SQL.
#[derive(Clone, Debug)]
pub struct Request {
    /// On which database.
    pub database: &'static str,
    /// Statements with their values, as HTTP takes them.
    pub statements: Vec<Value>,
    /// The consistency level of a read; `None` for a write.
    pub reads: Option<Level>,
}

impl Op {
    /// Its name, for the report.
    pub fn name(&self) -> &'static str {
        match self {
            Op::Lists { .. } => "list transaction",
            Op::ReadLists(_, Level::Local) => "local read of lists",
            Op::ReadLists(..) => "read of lists",
            Op::PollList(..) => "no-op write and read of a list",
            Op::WriteCell(..) => "cell write",
            Op::ReadCell(_) => "cell read",
            Op::Transfer { .. } => "transfer",
            Op::Balances(Level::Local) => "local read of balances",
            Op::Balances(_) => "read of balances",
            Op::Serial(_) => "serial",
            Op::Increment => "increment",
            Op::ReadCounter => "read of counter",
            Op::CompareAndSet(_) => "compare-and-set of the version",
            Op::PollVersion(_) => "no-op write and read of the version",
        }
    }

    /// Whether it changes its database whenever it succeeds.
    pub fn always_changes(&self) -> bool {
        matches!(
            self,
            Op::Lists { .. } | Op::WriteCell(..) | Op::Transfer { .. } | Op::Serial(_) | Op::Increment
        )
    }

    /// Its SQL.
    pub fn request(&self) -> Request {
        let write = |database, statements| Request { database, statements, reads: None };
        let read = |database, statement, level| Request {
            database,
            statements: vec![statement],
            reads: Some(level),
        };
        match self {
            Op::Lists { steps, ballast } => {
                let mut statements: Vec<Value> = steps.iter().map(|step| step.sql()).collect();
                if *ballast {
                    statements.push(json!([BALLAST]));
                }
                write(MAIN, statements)
            }
            Op::ReadLists(keys, level) => {
                let marks = vec!["?"; keys.len()].join(", ");
                let mut statement = vec![json!(format!("SELECT k, vs FROM lists WHERE k IN ({marks})"))];
                statement.extend(keys.iter().map(|key| json!(key)));
                read(MAIN, statement.into(), *level)
            }
            Op::PollList(key, no_op) => {
                let statement = match no_op {
                    NoOp::Rewrite => "UPDATE lists SET vs = vs WHERE k = ?",
                    NoOp::Delete => "DELETE FROM lists WHERE k = ? AND vs = ''",
                };
                write(MAIN, vec![json!([statement, key]), Step::Read(*key).sql()])
            }
            Op::WriteCell(key, value) => {
                write(MAIN, vec![json!(["INSERT OR REPLACE INTO cells VALUES (?, ?)", key, value])])
            }
            Op::ReadCell(key) => {
                read(MAIN, json!(["SELECT v FROM cells WHERE k = ?", key]), Level::Linearizable)
            }
            Op::Transfer { id, source, target, amount } => write(
                BANK,
                vec![
                    json!(["UPDATE accounts SET balance = balance - ? WHERE id = ?", amount, source]),
                    json!(["UPDATE accounts SET balance = balance + ? WHERE id = ?", amount, target]),
                    json!(["INSERT INTO transfers VALUES (?, ?, ?, ?)", id, source, target, amount]),
                ],
            ),
            Op::Balances(level) => read(BANK, json!(["SELECT id, balance FROM accounts"]), *level),
            Op::Serial(tag) => {
                write(BANK, vec![json!(["INSERT INTO serials(tag) VALUES (?) RETURNING n", tag])])
            }
            Op::Increment => write(BANK, vec![json!(["UPDATE counter SET n = n + 1 RETURNING n"])]),
            Op::ReadCounter => read(BANK, json!(["SELECT n FROM counter"]), Level::Linearizable),
            Op::CompareAndSet(expected) => {
                let statement = json!(["UPDATE version SET n = n + 1 WHERE n = ? RETURNING n", expected]);
                write(POLLED, vec![statement, json!([SELECT_VERSION])])
            }
            Op::PollVersion(no_op) => {
                let statement = match no_op {
                    NoOp::Rewrite => "UPDATE version SET n = n",
                    NoOp::Delete => "DELETE FROM version WHERE n = 0",
                };
                write(POLLED, vec![json!([statement]), json!([SELECT_VERSION])])
            }
        }
    }
}

impl Step {
    fn sql(&self) -> Value {
        match self {
            Step::Append(key, value) => json!([
                "INSERT INTO lists VALUES (?, ?) ON CONFLICT(k) DO UPDATE SET vs = vs || ',' || excluded.vs",
                key,
                value.to_string()
            ]),
            Step::Read(key) => json!(["SELECT vs FROM lists WHERE k = ?", key]),
        }
    }
}

/// Chooses what one client does.
#[derive(Debug)]
pub struct Chooser {
    rng: Rng,
    next: u64,
}

impl Chooser {
    /// For client number `client` of a run.
    pub fn new(seed: u64, client: usize) -> Chooser {
        let next = (client as u64 + 1) * VALUES_PER_CLIENT;
        Chooser { rng: Rng::new(seed ^ (next << 8)), next }
    }

    fn value(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// A number below `n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.rng.below(n)
    }

    /// A random index below `len`.
    pub fn index(&mut self, len: usize) -> usize {
        self.rng.index(len)
    }

    fn list(&mut self, phase: u64) -> u64 {
        phase * LISTS + self.below(LISTS)
    }

    fn level(&mut self) -> Level {
        if self.below(3) == 0 { Level::Local } else { Level::Linearizable }
    }

    /// A statement that changes nothing.
    pub fn no_op(&mut self) -> NoOp {
        self.rng.pick(&[NoOp::Rewrite, NoOp::Delete])
    }

    /// The next operation.
    pub fn next(&mut self, phase: u64) -> Op {
        match self.below(23) {
            0..6 => {
                let count = self.below(3) + 1;
                let mut steps: Vec<Step> = (0..count).map(|_| self.step(phase)).collect();
                // At least one that writes.
                if !steps.iter().any(|step| matches!(step, Step::Append(..))) {
                    let key = self.list(phase);
                    let value = self.value();
                    steps.push(Step::Append(key, value));
                }
                Op::Lists { steps, ballast: self.below(6) == 0 }
            }
            6..9 => {
                let (first, more) = (self.below(LISTS), self.below(3) + 1);
                let keys = (first..first + more).map(|key| phase * LISTS + key % LISTS).collect();
                Op::ReadLists(keys, self.level())
            }
            9..11 => {
                let key = phase * CELLS + self.below(CELLS);
                Op::WriteCell(key, self.value())
            }
            11..13 => Op::ReadCell(phase * CELLS + self.below(CELLS)),
            13..15 => {
                let source = self.below(ACCOUNTS);
                let target = (source + 1 + self.below(ACCOUNTS - 1)) % ACCOUNTS;
                Op::Transfer { id: self.value(), source, target, amount: self.below(50) as i64 + 1 }
            }
            15..16 => Op::Balances(self.level()),
            16..18 => Op::Serial(self.value()),
            18..19 => Op::Increment,
            19..20 => Op::ReadCounter,
            _ => Op::PollList(self.list(phase), self.no_op()),
        }
    }

    fn step(&mut self, phase: u64) -> Step {
        let key = self.list(phase);
        if self.below(2) == 0 { Step::Read(key) } else { Step::Append(key, self.value()) }
    }
}
