//! `quire demo`: starts three nodes on loopback and a stock SQLite app that takes orders, kills the leader in the
//! middle of a transaction, and verifies the replicas. Needs no root and leaves nothing behind.

use super::stock_app::StockApp;
use super::verify;
use crate::args::DemoArgs;
use anyhow::{Context as _, bail, ensure};
use indicatif::{MultiProgress, ProgressBar};
use quire_node_client::{list, text};
use quire_node_terminal::print_line;
use quire_node_terminal::progress::style;
use quire_node_testbed::local::{LocalCluster, LocalNode, find_extension, scaled_timeout};
use rusqlite::{Connection, OpenFlags};
use serde_json::Value;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const REDRAW_INTERVAL: Duration = Duration::from_millis(150);

const SCHEMA: &[&str] = &[
    "CREATE TABLE product(id INTEGER PRIMARY KEY, name TEXT, stock INTEGER NOT NULL)",
    "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 50) \
     INSERT INTO product SELECT i, 'product ' || i, 1000000 FROM n",
    "CREATE TABLE orders(id INTEGER PRIMARY KEY, customer TEXT, placed TEXT DEFAULT CURRENT_TIMESTAMP)",
    "CREATE TABLE line(id INTEGER PRIMARY KEY, order_id INTEGER REFERENCES orders, product_id INTEGER, \
     quantity INTEGER)",
    // Replicating statements would fail here, as random() and the time differ on each node.
    "CREATE TRIGGER fill_order AFTER INSERT ON orders BEGIN \
     INSERT INTO line(order_id, product_id, quantity) VALUES \
     (new.id, 1 + abs(random()) % 50, 1 + abs(random()) % 9), \
     (new.id, 1 + abs(random()) % 50, 1 + abs(random()) % 9); END",
    "CREATE TRIGGER take_stock AFTER INSERT ON line BEGIN \
     UPDATE product SET stock = stock - new.quantity WHERE id = new.product_id; END",
];

/// Runs the demo. Fails if the app saw an error, or at the first step with a wrong result.
pub fn run(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let extension = find_extension(args.extension.as_deref())?;
    let dir = tempfile::Builder::new().prefix("quire-demo-").tempdir()?;
    let result = Demo::new(dir.path(), &extension, args).and_then(|mut demo| demo.play());
    if args.keep {
        print_line!("kept: {}", dir.keep().display());
    }
    result.map(|errors| if errors == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

struct Demo<'a> {
    cluster: LocalCluster,
    extension: &'a Path,
    orders: u32,
    /// How many of the app's statements have failed.
    errors: u32,
    dashboard: Dashboard,
    began: Instant,
}

impl<'a> Demo<'a> {
    fn new(dir: &Path, extension: &'a Path, args: &DemoArgs) -> anyhow::Result<Demo<'a>> {
        let mut cluster = LocalCluster::new(&std::env::current_exe()?, dir, 3)?;
        for node in &mut cluster.nodes {
            // Otherwise leadership would move to the app's node, which has to survive.
            node.flags.extend(["--leader", "manual"].map(String::from));
        }
        let dashboard = Dashboard::new(&cluster, args.orders.max(2));
        Ok(Demo {
            cluster,
            extension,
            orders: args.orders.max(2),
            errors: 0,
            dashboard,
            began: Instant::now(),
        })
    }

    fn log(&self, text: &str) {
        self.dashboard.log(&format!("[{:>6.2}s] {text}", self.began.elapsed().as_secs_f64()));
    }

    /// Returns the number of errors that the app saw.
    fn play(&mut self) -> anyhow::Result<u32> {
        self.log("starting three nodes on loopback");
        self.cluster.start().context("starting the cluster")?;
        let old_leader = self.cluster.wait_leader()?;
        self.log(&format!("the cluster is up, node {old_leader} leads"));

        let follower = self
            .cluster
            .nodes
            .iter()
            .find(|node| node.id != old_leader)
            .context("the cluster has no follower")?;
        let mut app = StockApp::start(self.extension, &follower.database("shop"))?;
        self.log(&format!("the app is {}, on node {}; it opens {}", app.kind, follower.id, app.connection));
        for sql in SCHEMA {
            app.execute(sql)?.map_err(anyhow::Error::msg).context("creating the schema")?;
        }
        let half = self.orders / 2;
        let writing = Instant::now();
        for n in 1..=half {
            self.order(&mut app, n)?;
        }
        let rate = f64::from(half) / writing.elapsed().as_secs_f64();
        self.log(&format!("{half} orders committed on a majority, {rate:.0} per second"));

        self.execute(&mut app, "BEGIN IMMEDIATE")?;
        self.order(&mut app, half + 1)?;
        self.log(&format!(
            "killing the leader, node {old_leader} (SIGKILL), while the app is in a transaction"
        ));
        let killed = Instant::now();
        self.cluster.kill(old_leader)?;
        self.execute(&mut app, "COMMIT")?;
        let failover = killed.elapsed();
        let new_leader = self.cluster.wait_leader().context("waiting for a new leader")?;
        self.log(&format!("node {new_leader} leads; COMMIT returned after {:.2}s", failover.as_secs_f64()));
        let writing = Instant::now();
        for n in half + 2..=self.orders {
            self.order(&mut app, n)?;
        }
        let rate = f64::from(self.orders - half - 1) / writing.elapsed().as_secs_f64();
        self.log(&format!(
            "{} more orders on two of three nodes, {rate:.0} per second",
            self.orders - half - 1
        ));

        self.log(&format!("bringing node {old_leader} back"));
        let restarted = Instant::now();
        self.cluster.start_node(old_leader)?;
        self.cluster.wait_applied("shop").context("waiting for the node to catch up")?;
        self.dashboard.draw(&self.cluster, self.orders);
        self.log(&format!("node {old_leader} has caught up after {:.2}s", restarted.elapsed().as_secs_f64()));
        drop(app);

        let orders = self.verify_replicas()?;
        self.dashboard.finish();
        print_line!(
            "failover {:.2}s; {orders} of {} orders are on all nodes; errors in the app, which never retries: {}",
            failover.as_secs_f64(),
            self.orders,
            self.errors
        );
        Ok(self.errors)
    }

    /// Has the app run a statement, and counts its error. The app never retries.
    fn execute(&mut self, app: &mut StockApp, sql: &str) -> anyhow::Result<()> {
        if let Err(error) = app.execute(sql)? {
            self.errors += 1;
            self.log(&format!("{sql}: {error}"));
        }
        Ok(())
    }

    /// Places one order, which must not be lost once the app has seen it commit.
    fn order(&mut self, app: &mut StockApp, n: u32) -> anyhow::Result<()> {
        self.execute(app, &format!("INSERT INTO orders(id, customer) VALUES ({n}, 'customer {}')", n % 17))?;
        self.dashboard.draw(&self.cluster, n);
        Ok(())
    }

    /// Checks that all nodes have identical files with every acknowledged order. Returns the number of orders.
    fn verify_replicas(&self) -> anyhow::Result<u32> {
        let leader = self.cluster.wait_leader()?;
        let report = verify::verify(&self.cluster.node(leader)?.http, true, false, scaled_timeout())?;
        ensure!(report.identical, "the nodes differ: {}", report.faults.join("; "));
        for replica in report.databases.get("shop").into_iter().flatten() {
            let (id, checksum, sha256) =
                (&replica["node_id"], text(&replica["checksum"]), text(&replica["sha256"]));
            self.log(&format!("node {id}: checksum {checksum}, sha256 {sha256}"));
        }
        let mut fewest = self.orders;
        for node in &self.cluster.nodes {
            // Stock SQLite, without the extension, reads the replica's file.
            let reader =
                Connection::open_with_flags(node.database("shop"), OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            let (orders, check): (u32, String) = reader.query_row(
                "SELECT (SELECT count(*) FROM orders), (SELECT * FROM pragma_integrity_check)",
                [],
                |row| Ok((row.get(0)?, row.get(1)?)),
            )?;
            // An error excuses one order at most.
            if orders + self.errors < self.orders || check != "ok" {
                bail!("node {}: {orders} of {} orders, integrity {check}", node.id, self.orders);
            }
            fewest = fewest.min(orders);
        }
        self.log("identical on all nodes, byte for byte; integrity_check is ok");
        Ok(fewest)
    }
}

/// The live display: a line for each node, and the app's progress. Without a terminal, only messages are
/// printed.
struct Dashboard {
    all: MultiProgress,
    nodes: Vec<ProgressBar>,
    orders: ProgressBar,
    drawn: Option<Instant>,
}

impl Dashboard {
    fn new(cluster: &LocalCluster, orders: u32) -> Dashboard {
        let all = MultiProgress::new();
        let add = |length, template| all.add(ProgressBar::new(length).with_style(style(template)));
        let nodes = cluster.nodes.iter().map(|_| add(1, "  {msg}")).collect();
        let orders = add(orders.into(), "  orders {bar:40} {pos}/{len}");
        Dashboard { all, nodes, orders, drawn: None }
    }

    fn log(&self, text: &str) {
        if !self.all.is_hidden() {
            let _ = self.all.println(text);
        } else {
            // If the output is closed, printing the demo's last line reports the error.
            let _ = writeln!(std::io::stdout(), "{text}");
        }
    }

    fn draw(&mut self, cluster: &LocalCluster, orders: u32) {
        if self.all.is_hidden() || self.drawn.is_some_and(|at| at.elapsed() < REDRAW_INTERVAL) {
            return;
        }
        self.drawn = Some(Instant::now());
        self.orders.set_position(orders.into());
        for (node, bar) in cluster.nodes.iter().zip(&self.nodes) {
            bar.set_message(describe(node));
        }
    }

    fn finish(&self) {
        let _ = self.all.clear();
    }
}

fn describe(node: &LocalNode) -> String {
    let (id, store) = (node.id, node.store());
    let Some(state) = store["raft"]["state"].as_str() else { return format!("node {id}  down") };
    let shop = list(&store["databases"]).find(|db| db["name"] == "shop");
    let checksum = shop.and_then(|db| db["checksum"].as_str()).unwrap_or("-");
    let index = shop.map_or(Value::Null, |db| db["index"].clone());
    format!("node {id}  {state:<9} term {:<3} index {index:<7} checksum {checksum}", store["raft"]["term"])
}
