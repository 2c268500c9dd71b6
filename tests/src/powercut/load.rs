//! The workload during a power cut, and the outcomes that its clients received.
//!
//! Apps with the extension and HTTP clients write numbered transactions to two databases. `main` also gets large
//! ones, and is checkpointed constantly; `side` hardly ever is. Each transaction adds a row and counts it in another
//! table. Its outcome is *done*, *refused* or *unknown*. One more client creates and drops databases.

use crate::chaos::clients::{App, Endpoint, HANG_TIMEOUT, Process, encode_request, parse_response};
use crate::chaos::history::Outcome;
use crate::chaos::http_client;
use crate::chaos::workload::Request;
use crate::crash::Verdicts;
use quire_raft::rng::Rng;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread::sleep;
use std::time::Duration;

/// The databases of numbered transactions.
pub const DATABASES: [&str; 2] = ["main", "side"];
const APPS: usize = 3;
const HTTP_CLIENTS: usize = 2;
const CLIENT_DELAY: Duration = Duration::from_millis(20);

/// The tables.
pub fn schema() -> Value {
    json!([
        ["CREATE TABLE log(n INTEGER PRIMARY KEY, body TEXT)"],
        ["CREATE TABLE total(n INTEGER)"],
        ["INSERT INTO total VALUES (0)"],
        ["CREATE TABLE ballast(id INTEGER PRIMARY KEY, n INTEGER, body BLOB)"],
        ["CREATE TABLE filler(body TEXT)"],
        ["INSERT INTO filler VALUES (?)", crate::chaos::workload::filler().repeat(4)],
    ])
}

/// Returns one row: whether the tables are consistent, and the transactions' numbers.
pub const SELECT_STATE: &str = "SELECT (SELECT n FROM total) = count(*) AND total(body = printf('%0*d', length(body), n)) = count(*) \
     AND NOT EXISTS (SELECT 1 FROM ballast WHERE n NOT IN (SELECT n FROM log)), coalesce(group_concat(n), '') FROM log";

/// The stage of a database that the workload creates and may drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lifecycle {
    /// Its creation has begun; it may exist.
    Begun,
    /// It exists, with one row.
    Written,
    /// Its drop has begun; it may exist.
    Dropping,
    /// It is gone.
    Dropped,
}

/// The outcomes that clients received.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// By database.
    pub verdicts: BTreeMap<&'static str, Verdicts>,
    /// The databases that are created and dropped.
    pub lifecycles: BTreeMap<String, Lifecycle>,
    /// Operations by outcome.
    pub outcomes: BTreeMap<&'static str, u64>,
}

/// A node and the environment of its machine.
#[derive(Clone, Debug)]
pub struct Site {
    /// How clients reach it.
    pub endpoint: Endpoint,
    /// The environment of its apps.
    pub env: Vec<(String, String)>,
}

/// The clients of a round.
#[derive(Debug)]
pub struct Load {
    dir: PathBuf,
    seed: u64,
    /// Nodes that have power.
    sites: Mutex<BTreeMap<u64, Site>>,
    /// Apps, each with the node whose machine it runs on.
    apps: Vec<(Process, AtomicU64)>,
    ledger: Mutex<Ledger>,
    next: AtomicU64,
    stop: AtomicBool,
}

impl Load {
    /// Creates clients that continue this ledger.
    pub fn new(dir: &Path, seed: u64, ledger: Ledger, sites: BTreeMap<u64, Site>) -> Load {
        let last = ledger.verdicts.values().filter_map(|verdicts| verdicts.tried.last()).max();
        let next = AtomicU64::new(last.map_or(1, |last| last + 1));
        let apps = (0..APPS).map(|_| (Process::default(), AtomicU64::new(0))).collect();
        let (sites, ledger) = (Mutex::new(sites), Mutex::new(ledger));
        Load { dir: dir.to_owned(), seed, sites, apps, ledger, next, stop: AtomicBool::new(false) }
    }

    /// The outcomes so far.
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }

    /// How many transactions were acknowledged.
    pub fn done(&self) -> usize {
        self.ledger().verdicts.values().map(|verdicts| verdicts.acked.len()).sum()
    }

    /// Makes a node available to clients.
    pub fn add(&self, id: u64, site: Site) {
        self.sites.lock().unwrap().insert(id, site);
    }

    /// Makes a node unavailable to clients, and kills its apps.
    pub fn kill(&self, id: u64) {
        self.sites.lock().unwrap().remove(&id);
        for (process, node) in &self.apps {
            if node.load(Ordering::SeqCst) == id
                && let Some(child) = process.lock().unwrap().as_mut()
            {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }

    /// Stops all clients after their current operation.
    pub fn end(&self) {
        self.stop.store(true, Ordering::SeqCst);
    }

    fn should_stop(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    /// Starts the clients.
    pub fn start<'scope>(&'scope self, scope: &'scope std::thread::Scope<'scope, '_>) {
        for client in 0..APPS + HTTP_CLIENTS {
            scope.spawn(move || self.client(client));
        }
        scope.spawn(|| self.create_and_drop());
    }

    fn rng(&self, client: usize) -> Rng {
        Rng::new(self.seed.wrapping_mul(31).wrapping_add(client as u64 + 1))
    }

    fn site(&self, pick: u64) -> Option<Site> {
        let sites = self.sites.lock().unwrap();
        sites.values().nth(pick as usize % sites.len().max(1)).cloned()
    }

    fn client(&self, client: usize) {
        let mut rng = self.rng(client);
        let mut app = None;
        while !self.should_stop() {
            let n = self.next.fetch_add(1, Ordering::SeqCst);
            let database = DATABASES[usize::from(rng.below(5) == 0)];
            let mut statements = vec![
                json!(["INSERT INTO log VALUES (?1, printf('%0*d', ?2, ?1))", n, 20 + rng.below(600)]),
                json!(["UPDATE total SET n = n + 1"]),
            ];
            if database == DATABASES[0] && rng.below(6) == 0 {
                let (id, len) = (rng.below(4), 20_000 + rng.below(500_000));
                statements.push(json!([
                    "INSERT OR REPLACE INTO ballast VALUES (?, ?, randomblob(?))",
                    id,
                    n,
                    len
                ]));
            }
            let request = Request { database, statements, reads: None };
            self.ledger().verdicts.entry(database).or_default().tried.insert(n);
            let outcome = match self.apps.get(client) {
                Some(_) => self.by_app(client, &mut app, &request, &mut rng),
                None => match self.site(rng.below(1 << 20)) {
                    Some(site) => http_client::run(&site.endpoint, &request, rng.below(6) == 0),
                    None => Outcome::Refused("no node has power".into()),
                },
            };
            let mut ledger = self.ledger();
            let verdicts = ledger.verdicts.entry(database).or_default();
            match outcome {
                Outcome::Done(_) => verdicts.acked.insert(n),
                Outcome::Refused(_) => verdicts.refused.insert(n),
                Outcome::Unknown(_) => verdicts.unknown.insert(n),
            };
            *ledger.outcomes.entry(outcome.name()).or_default() += 1;
            drop(ledger);
            if !matches!(outcome, Outcome::Done(_)) {
                sleep(CLIENT_DELAY);
            }
        }
        let ended = app.map_or(Ok(()), App::end);
        assert!(ended.is_ok(), "{ended:?}");
    }

    fn by_app(&self, client: usize, app: &mut Option<App>, request: &Request, rng: &mut Rng) -> Outcome {
        let (process, node) = &self.apps[client];
        if app.is_none() {
            // Under the lock, so that no app begins on a machine whose apps have just been ended.
            let sites = self.sites.lock().unwrap();
            let pick = rng.index(sites.len().max(1));
            let Some((id, site)) = sites.iter().nth(pick) else {
                return Outcome::Refused("no node has power".into());
            };
            let errors = self.dir.join(format!("app{client}.log"));
            node.store(*id, Ordering::SeqCst);
            *app = Some(App::start(&errors, process, &site.env).unwrap());
        }
        let id = node.load(Ordering::SeqCst);
        let endpoint = self.sites.lock().unwrap().get(&id).map(|site| site.endpoint.clone());
        let (Some(running), Some(endpoint)) = (app.as_mut(), endpoint) else {
            // The app has no request in flight, so it can be killed.
            let ended = app.take().map_or(Ok(()), App::end);
            assert!(ended.is_ok(), "{ended:?}");
            return Outcome::Refused("its machine has no power".into());
        };
        let sent = writeln!(running.stdin, "{}", encode_request(&endpoint, request, false, 0));
        let line = sent.map_err(anyhow::Error::from);
        let line = line.and_then(|()| Ok(running.lines.recv_timeout(HANG_TIMEOUT)?));
        match line {
            Ok(line) => parse_response(&line).unwrap_or_else(|why| Outcome::Unknown(why.to_string())),
            Err(why) => {
                let ended = app.take().map_or(Ok(()), App::end);
                assert!(ended.is_ok(), "{ended:?}");
                Outcome::Unknown(format!("the app was killed: {why}"))
            }
        }
    }

    /// Creates databases, writes to them, and drops most of them.
    fn create_and_drop(&self) {
        let mut rng = self.rng(APPS + HTTP_CLIENTS);
        let post = |rng: &mut Rng, path: &str, body: &str| -> bool {
            let Some(site) = self.site(rng.below(1 << 20)) else { return false };
            let response = crate::http::request(&site.endpoint.http, "POST", path, &[], body.as_bytes());
            response.is_ok_and(|response| response.is_done())
        };
        while !self.should_stop() {
            let name = format!("d{}", self.next.fetch_add(1, Ordering::SeqCst));
            let set = |stage| {
                self.ledger().lifecycles.insert(name.clone(), stage);
            };
            set(Lifecycle::Begun);
            let script = r#"["CREATE TABLE t(x)", "INSERT INTO t VALUES (1)"]"#;
            if post(&mut rng, &format!("/db/create?db={name}"), "")
                && post(&mut rng, &format!("/db/execute?transaction&db={name}"), script)
            {
                set(Lifecycle::Written);
                if rng.below(4) > 0 {
                    set(Lifecycle::Dropping);
                    if post(&mut rng, &format!("/db/drop?db={name}"), "") {
                        set(Lifecycle::Dropped);
                    }
                }
            }
            for _ in 0..10 {
                if !self.should_stop() {
                    sleep(CLIENT_DELAY);
                }
            }
        }
    }
}
