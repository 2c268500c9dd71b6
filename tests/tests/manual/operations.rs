//! Runs the `sh` blocks of the operator's guides, and the README's first, on [machines](crate::machine) that serve `tests/apps/python/shop.py`.
//!
//! Every block must run, or be one that the Debian package's tests run under systemd.

use crate::encryption::encrypt_new_cluster;
use crate::machine::{Machine, random_subnet};
use crate::markdown::{Block, Page, assert_prints_as_promised};
use quire_tests::hosts::skip;
use quire_tests::receiver::Receiver;
use quire_tests::released::previous;
use quire_tests::toolchains::require_with_args;
use quire_tests::{package_file, wait};
use serde_json::Value;
use tempfile::TempDir;

/// The blocks of some guides that haven't run yet.
pub(crate) struct Guides(Vec<Block>);

impl Guides {
    pub(crate) fn read(names: &[&str]) -> Guides {
        let blocks = names.iter().flat_map(|name| Page::read(&format!("docs/guides/{name}.md")).blocks);
        Guides(blocks.filter(|block| block.language == "sh").collect())
    }

    /// Replaces a value that the guides use as an example.
    fn substitute(&mut self, example: &str, value: &str) {
        assert!(self.0.iter().any(|block| block.text.contains(example)), "no block has {example}");
        self.0.iter_mut().for_each(|block| block.text = block.text.replace(example, value));
    }

    /// The next block below a heading.
    pub(crate) fn take(&mut self, heading: &str) -> String {
        let position = self.0.iter().position(|block| block.heading == heading);
        self.0.remove(position.unwrap_or_else(|| panic!("no further block below {heading:?}"))).text
    }

    /// Runs the next block below a heading on one machine after the other, and returns the last one's output.
    pub(crate) fn follow<'a>(
        &mut self,
        heading: &str,
        machines: impl IntoIterator<Item = &'a Machine>,
    ) -> String {
        let commands = self.take(heading);
        let output = machines.into_iter().fold(String::new(), |_, machine| machine.run(&commands));
        assert_prints_as_promised(&commands, &output);
        output
    }

    /// Skips a block whose commands are also in `file`: a test of the package, or a page that one runs.
    fn leave_to(&mut self, heading: &str, file: &str) {
        for line in self.take(heading).lines().filter(|line| !line.starts_with('#')) {
            assert!(read(file).contains(line), "{file} lacks this line of {heading:?}: {line}");
        }
    }

    pub(crate) fn assert_all_followed(self) {
        let headings = Vec::from_iter(self.0.into_iter().map(|block| block.heading));
        assert!(headings.is_empty(), "blocks that the test doesn't run: {headings:?}");
    }
}

fn read(file: &str) -> String {
    std::fs::read_to_string(package_file("..").join(file)).unwrap()
}

/// The machines' directories and network.
pub(crate) struct Site {
    dir: TempDir,
    subnet: String,
}

impl Site {
    /// `None` if the test is skipped.
    pub(crate) fn new() -> Option<Site> {
        for program in ["/usr/bin/python3", "/usr/bin/sqlite3", "/usr/bin/curl", "/usr/bin/flock"] {
            if let Err(why) = require_with_args(program, &["--version"]) {
                skip(&format!("the operator's guides: {why}"));
                return None;
            }
        }
        Some(Site { dir: tempfile::tempdir().unwrap(), subnet: random_subnet() })
    }

    pub(crate) fn prepare(&self, n: u8) -> Machine {
        Machine::prepare(self.dir.path(), &format!("node{n}"), format!("{}{n}", self.subnet))
    }

    /// Three nodes whose app has the product `tea`.
    pub(crate) fn start_cluster(&self) -> [Machine; 3] {
        start([1, 2, 3].map(|n| self.prepare(n)))
    }
}

/// Makes these machines a cluster whose app has the product `tea`.
fn start(nodes: [Machine; 3]) -> [Machine; 3] {
    nodes[0].install(None);
    wait_healthy(&nodes[0], 1);
    let invitation = nodes[0].run("quire invite --token");
    nodes[1..].iter().for_each(|node| node.install(Some(invitation.trim())));
    wait_healthy(&nodes[0], 3);
    assert_eq!(add_product(&nodes[2], "tea"), "v1 tea");
    nodes
}

pub(crate) fn status(machine: &Machine) -> Value {
    serde_json::from_str(&machine.run("quire status --json || true")).unwrap_or_default()
}

/// Waits for this many voters, of which one serves the app and the others stand by.
pub(crate) fn wait_healthy(machine: &Machine, voters: usize) {
    let is_healthy = || {
        let status = status(machine);
        let count = |list: &Value| list.as_array().map(Vec::len);
        status["healthy"] == true
            && count(&status["nodes"]) == Some(voters)
            && (0..voters).all(|n| status["nodes"][n]["voter"] == true)
            && count(&status["apps"][0]["ready"]) == Some(voters - 1)
            && machine.try_run("curl -fs localhost:8080").is_ok()
    };
    wait("a healthy cluster", is_healthy).unwrap_or_else(|error| panic!("{error}: {}", status(machine)));
}

/// The machines, with the one whose node id is at `pointer` in the status last.
fn ending_with<'a>(machines: &'a [Machine; 3], pointer: &str) -> [&'a Machine; 3] {
    let status = status(&machines[0]);
    let id = status.pointer(pointer).unwrap_or_else(|| panic!("no {pointer} in {status}"));
    let last = status["nodes"].as_array().unwrap().iter().find(|node| node["id"] == *id).unwrap();
    let mut sorted = machines.each_ref();
    sorted.sort_by_key(|machine| last["name"] == *machine.name);
    sorted
}

pub(crate) fn active_last(machines: &[Machine; 3]) -> [&Machine; 3] {
    ending_with(machines, "/apps/0/node")
}

fn leader_last(machines: &[Machine; 3]) -> [&Machine; 3] {
    ending_with(machines, "/status/store/leader/node_id")
}

fn active(machines: &[Machine; 3]) -> &Machine {
    active_last(machines)[2]
}

/// Adds a product through this machine's proxy. Returns the app's version and all products.
pub(crate) fn add_product(machine: &Machine, name: &str) -> String {
    machine.run(&format!("curl -fsS -X POST localhost:8080/{name}"))
}

fn sql(machine: &Machine, db: &str, statement: &str) -> String {
    machine.run(&format!("quire shell --db {db} \"{statement}\"")).trim().into()
}

const PRODUCTS: &str = "SELECT group_concat(name, ' ') FROM products";

fn log_index(machine: &Machine) -> u64 {
    machine.run("curl -fsS 'localhost:4001/readyz?sync'");
    let request = "curl -fsS -u token:$(cat /var/lib/quire/http-token) 'localhost:4001/status?key=store.raft.commit_index'";
    machine.run(request).trim().parse().unwrap()
}

/// Waits until the archive has every earlier commit.
pub(crate) fn wait_archived(machine: &Machine) {
    let restore =
        format!("set -a; . ./node.env; quire restore --at {} --all \"$(mktemp -dp .)\"", log_index(machine));
    wait("the archive", || machine.try_run(&restore).is_ok()).unwrap();
}

fn verify_archive(machine: &Machine) {
    wait_archived(machine);
    machine.run("set -a; . ./node.env; quire verify --archive");
}

#[test]
fn the_readme_protects_an_app_as_printed() {
    let Some(site) = Site::new() else { return };
    let blocks = Page::read("README.md").blocks.into_iter().filter(|block| block.heading == "Run your app");
    let block = Vec::from_iter(blocks.map(|block| block.text)).join("\n").replace("10.0.0.", &site.subnet);
    let [init, found, invite, join, rehearse] = Vec::from_iter(block.lines())[..] else { panic!("{block}") };
    let [first, others @ ..] = [1, 2, 3].map(|n| site.prepare(n));
    let start = |machine: &Machine, command: &str, port: u16| {
        machine.run(&format!(
            "export QUIRE_HTTP_ADDR=localhost:4001 QUIRE_RAFT_ADDR=localhost:4002
            unset SHOP_DATA
            echo \"import os; os.execl('/srv/shop/current/shop.py',  'shop', 'serve', 'localhost')\" > app.py
            {{ exec {command}
            }} > ../quire.log 2>&1 &
            echo $! > ../pid
            until curl -fs localhost:{port}; do kill -0 $!; sleep 0.1; done"
        ))
    };
    first.run("mkdir pictures");
    start(&first, init, 8000);
    first.run("until grep 'passes as a health check' ../quire.log; do sleep 0.1; done");
    first.run("curl -fsS -X POST localhost:8000/tea");
    let file = first.run("kill -INT $(<../pid); until cat quire.toml; do sleep 0.1; done");
    // These machines share their ports.
    let file = file.replace("0.0.0.0", "localhost").replace(&format!("{}1", site.subnet), "localhost");
    for machine in others.iter().chain([&first]) {
        machine.run(&format!("cat > quire.toml <<'END'\n{file}END"));
    }
    start(&first, found, 8080);
    let invitation = first.run(&format!("{invite}\ncat invitation"));
    for node in &others {
        node.run(&format!("umask 077; echo {} > invitation", invitation.trim()));
        start(node, join, 8080);
    }
    wait_healthy(&first, 3);
    let app = file.lines().find_map(|line| line.strip_prefix("app = ")).expect(&file);
    let serves = |node: &Machine| node.try_run("curl -fs localhost:8000").is_ok();
    first.run(&rehearse.replace("APP", app));
    assert!(others.iter().any(serves) && !serves(&first));
    first.run(&format!("quire app move {app} --to 1"));
    wait_healthy(&first, 3);
    drop(first);
    wait("a failover", || others.iter().any(serves)).unwrap();
    assert_eq!(add_product(&others[0], "milk"), "v1 tea milk");
}

#[test]
fn routine_tasks_work_as_printed() {
    let Some(site) = Site::new() else { return };
    let mut guides = Guides::read(&["operations", "upgrade", "leave"]);
    let nodes = site.start_cluster();
    let any = &nodes[1];
    let output = guides.follow("Check its health", [any]);
    assert!(read("docs/guides/operations.md").contains(output.lines().next().unwrap()), "{output}");

    let events = guides.take("See what has happened");
    wait("the app's event", || any.run(&events).contains("app shop has started on node node1")).unwrap();
    let link = guides.follow("Open the console", [any]);
    any.run(&format!("curl -fsSL {} | grep main.js", link.trim()));
    any.try_run("curl -fsS localhost:4001/console/").unwrap_err();

    let upload = "cp -r /srv/shop/releases/{1,2}; cp new/shop.py /srv/shop/releases/2/";
    nodes.iter().for_each(|node| drop(node.run(upload)));
    guides.follow("Deploy a release", &nodes);
    guides.follow("Deploy a release", [any]);
    wait_healthy(any, 3);
    assert_eq!(add_product(any, "milk"), "v2 tea milk");
    assert_eq!(sql(any, "shop", "SELECT count(*) FROM products WHERE added_by_v2 IS NULL"), "2");

    let rebooted = active(&nodes);
    guides.follow("Reboot a machine", [rebooted]);
    guides.follow("Reboot a machine", [rebooted]);
    wait_healthy(any, 3);
    assert_ne!(active(&nodes).name, rebooted.name);

    guides.follow("Upgrade a machine", leader_last(&nodes));
    guides.follow("Upgrade the extension", [any]);
    any.run("sqlite3 :memory: '.load /usr/lib/quire/libquire_vfs'");
    wait_healthy(any, 3);

    let (was_active, was_leader) = (active(&nodes), leader_last(&nodes)[2]);
    guides.follow("Rehearse a failover", [any]);
    wait_healthy(any, 3);
    assert_ne!(active(&nodes).name, was_active.name);
    assert_ne!(leader_last(&nodes)[2].name, was_leader.name);
    assert_eq!(add_product(any, "rice"), "v2 tea milk rice");

    // These have a test of their own.
    guides.take("Deploy in place");
    guides.take("Deploy in place");
    guides.leave_to("Renew a certificate", "docs/guides/remote-api.md");
    guides.leave_to("Renew a certificate", "docs/guides/remote-api.md");

    any.run("quire db fork staging --db shop");
    sql(any, "shop", "CREATE TABLE large AS SELECT zeroblob(100000); DROP TABLE large");
    assert_ne!(sql(any, "shop", "PRAGMA freelist_count"), "0");
    guides.follow("Free a disk", [any]);
    guides.follow("Free a disk", [any]);
    assert!(!any.run("quire db list").contains("staging"));
    assert_eq!(sql(any, "shop", "PRAGMA freelist_count"), "0");

    guides.follow("End a stuck transaction", [any]);
    assert!(any.run("quire config get lease-timeout-ms").contains("60000"));

    guides.follow("Rotate the cluster key", [any]);
    guides.follow("Rotate the cluster key", &nodes);
    // Only the new key admits the replacement.
    let invitation = any.run("cat /etc/quire/join");

    let [first, second, lost] = nodes;
    drop(lost);
    let nodes = [first, second, site.prepare(4)];
    guides.leave_to("Replace a machine", "docs/guides/production.md");
    nodes[2].run("cp new/shop.py /srv/shop/current/");
    nodes[2].install(Some(invitation.trim()));
    let any = &nodes[2];
    wait("the new voter", || status(any)["status"]["store"]["raft"]["voter"] == true).unwrap();
    guides.follow("Replace a machine", [any]);
    wait_healthy(any, 3);
    assert_eq!(add_product(any, "salt"), "v2 tea milk rice salt");

    let stopped = active_last(&nodes);
    guides.follow("Stop the app", stopped);
    let warning = stopped[0].run("quire run --eject --db /data/shop.db 2>&1");
    let advice = warning.split('`').nth(1).unwrap().replace("DIR", "pictures");
    stopped[0].run(&format!("{advice}; test -f NEW/salt"));
    guides.follow("Get ordinary files back", [stopped[2]]);
    guides.leave_to("Remove the nodes", "packaging/deb/service");
    nodes.iter().for_each(|node| drop(node.run("systemctl stop quire")));
    stopped[2].run("rm -r /var/lib/quire; test -f /data/pictures/salt");
    for file in ["/data/shop.db", "/var/backups/quire/shop.db"] {
        assert_eq!(stopped[2].run(&format!("sqlite3 {file} \"{PRODUCTS}\"")), "tea milk rice salt\n");
    }
    guides.assert_all_followed();
}

/// The guide's loop ends only once the app runs or is ready on that machine. It must also end if the release has skipped a
/// file, or still runs on a standby.
#[test]
fn an_upgrade_works_as_printed() {
    let Some(released) = previous() else { return };
    let Some(site) = Site::new() else { return };
    let nodes = [1, 2, 3].map(|n| site.prepare(n).with_release(&released.quire));
    let [first, second, third] = &nodes;
    first.install(None);
    first.run("until curl -fs localhost:8080; do sleep 0.1; done");
    let invitation = first.run("quire invite --token");
    [second, third].iter().for_each(|node| node.install(Some(invitation.trim())));
    first.run("until [ $(quire status | grep -c ' voter  \\|ready to take over') = 4 ]; do sleep 0.1; done");
    add_product(first, "tea");

    let commands = Guides::read(&["upgrade"]).take("Upgrade a machine");
    let upgrade = |node: &Machine| {
        node.run(&commands);
        let status = status(node);
        let (id, app) = (&status["status"]["store"]["node_id"], &status["apps"][0]);
        assert!(app["node"] == *id || app["ready"].as_array().unwrap().contains(id), "{status}");
        add_product(node, &node.name);
    };
    // An interactive shell continues after an error.
    assert!(second.try_run(&format!("set +e; apt-get() {{ false; }}\n{commands}")).is_err());
    upgrade(second);
    // The upgraded machine takes over, while an old standby remains.
    third.run("systemctl stop quire-shop");
    first.run("systemctl stop quire-shop");
    add_product(second, "milk");
    third.run("systemctl start quire-shop; until curl -fs localhost:8080; do sleep 0.1; done");
    upgrade(first);
    upgrade(third);
    wait_healthy(first, 3);
    third.run("cd /data/pictures; until ls tea milk node1 node2 node3; do sleep 0.1; done");
}

/// The machine that tries a version is the active one, which is the harder case. The steps must fail for a broken version,
/// while another machine serves the old one.
#[test]
fn a_deploy_in_place_works_as_printed() {
    let Some(site) = Site::new() else { return };
    let mut guides = Guides::read(&["operations"]);
    let machines = [1, 2, 3].map(|n| site.prepare(n));
    for machine in &machines {
        machine.run("cd /srv/shop; rm current; mv releases/1 current");
    }
    let nodes = start(machines);
    let try_version = guides.take("Deploy in place");

    let tried = active(&nodes);
    tried.run("cp /srv/shop/current/shop.py old.py; cp new/shop.py new.py");
    tried.run("sed -i 's/serve_forever/missing/; s/\"v2\"/\"broken\"/' new/shop.py");
    let failure = tried.try_run(&try_version).unwrap_err();
    assert!(failure.contains("It serves on node"), "{failure}");
    assert_eq!(add_product(tried, "milk"), "v1 tea milk");
    tried.run("cp old.py /srv/shop/current/shop.py; systemctl restart quire-shop; cp new.py new/shop.py");
    wait_healthy(tried, 3);

    let [others @ .., tried] = active_last(&nodes);
    tried.run(&try_version);
    assert_eq!(add_product(tried, "rice"), "v2 tea milk rice");
    assert_eq!(sql(tried, "shop", "SELECT count(*) FROM products WHERE added_by_v2 IS NULL"), "3");
    guides.follow("Deploy in place", others);
    tried.run("systemctl stop quire-shop");
    assert_eq!(add_product(others[0], "salt"), "v2 tea milk rice salt");
}

#[test]
fn backups_and_undo_work_as_printed() {
    follow_the_backup_guide(|_| ());
}

#[test]
fn backups_and_undo_work_with_an_encrypted_archive() {
    follow_the_backup_guide(encrypt_new_cluster);
}

fn follow_the_backup_guide(configure: fn(&[Machine])) {
    let Some(site) = Site::new() else { return };
    let mut guides = Guides::read(&["backup"]);
    let machines = [1, 2].map(|n| site.prepare(n));
    configure(&machines);
    let [node, staging] = machines;
    node.install(None);
    wait_healthy(&node, 1);
    add_product(&node, "logo.png");

    guides.follow("Take a backup", [&node]);
    add_product(&node, "milk");
    guides.follow("Restore a backup", [&node]);
    assert_eq!(sql(&node, "shop", PRODUCTS), "logo.png");

    // The cluster isn't ten minutes old.
    let earlier = log_index(&node).to_string();
    guides.substitute("-10m", &earlier);

    sql(
        &node,
        "shop",
        "INSERT INTO products(name) SELECT 'bulk' FROM json_each(json_array(1,2,3,4,5,6,7,8,9,10))",
    );
    sql(&node, "shop", "INSERT INTO products(name) SELECT 'bulk' FROM products, products AS other");
    sql(&node, "shop", "DELETE FROM products");
    add_product(&node, "rice");
    wait_archived(&node);
    guides.follow("Undo a mistake", [&node]);
    assert_eq!(sql(&node, "shop", "SELECT count(*), max(name) FROM products"), "133|rice");

    guides.follow("Return to a point in time", [&node]);
    assert_eq!(sql(&node, "shop", PRODUCTS), "logo.png");

    node.run("rm /data/pictures/logo.png");
    add_product(&node, "salt");
    guides.follow("Get a file back", [&node]);
    assert_eq!(node.run("cat /data/pictures/logo.png"), "logo.png");

    guides.follow("Make a staging copy", [&node]);
    assert_eq!(sql(&node, "staging", PRODUCTS), "logo.png salt");
    wait_archived(&node);
    let own_addresses = "export QUIRE_HTTP_ADDR=localhost:4001 QUIRE_RAFT_ADDR=localhost:4002";
    let rehearse = format!("{own_addresses}\n{}", guides.take("Make a staging copy"));
    staging.run("cp new/shop.py /srv/shop/current/");
    let migrated = format!("sqlite3 /data/shop.db \"{PRODUCTS} WHERE added_by_v2 IS NULL\"");
    for _ in 0..2 {
        staging.run(&rehearse);
        assert_eq!(staging.run(&migrated), "logo.png salt\n");
        staging.run("rm -r staging.* /data/shop.db");
    }
    assert!(!sql(&node, "shop", "PRAGMA table_info(products)").contains("added_by_v2"));
    add_product(&node, "oil");
    verify_archive(&node);
    guides.assert_all_followed();
}

#[test]
fn an_app_is_reverted_as_printed() {
    let Some(site) = Site::new() else { return };
    let mut guides = Guides::read(&["revert"]);
    let node = site.prepare(1);
    node.install(None);
    wait_healthy(&node, 1);
    let rows_and_files = || {
        wait_healthy(&node, 1);
        [sql(&node, "shop", PRODUCTS), node.run("cd /data/pictures; echo -n *")]
    };
    add_product(&node, "tea");
    guides.substitute("-10m", &log_index(&node).to_string());
    node.run("rm /data/pictures/tea");
    sql(&node, "shop", "DELETE FROM products");
    add_product(&node, "milk");
    wait_archived(&node);

    assert!(guides.follow("1. Find the moment", [&node]).contains("products"));
    let preview = guides.follow("2. See what you would lose", [&node]);
    assert!(preview.contains("milk") && preview.contains("files and directories"), "{preview}");
    assert_eq!(rows_and_files(), ["milk", "milk"]);

    let output = guides.follow("3. Revert the app", [&node]);
    assert_eq!(rows_and_files(), ["tea", "tea"]);
    let (hint, index) = output.lines().last().unwrap().rsplit_once(' ').unwrap();
    assert!(read("docs/guides/revert.md").contains(&format!("{hint} 4711")), "{output}");
    guides.substitute("4711", index);

    assert!(guides.follow("4. Rescue later work", [&node]).contains("milk"));
    assert_eq!(node.run("cat rescued/milk"), "milk");
    guides.follow("Undo the revert", [&node]);
    assert_eq!(rows_and_files(), ["milk", "milk"]);
    guides.assert_all_followed();
}

/// Waits until all machines have this file among the pictures.
fn wait_for_file(nodes: &[Machine], name: &str, content: &str) {
    let command = format!("cat /data/pictures/{name}");
    wait(name, || nodes.iter().all(|node| node.try_run(&command).is_ok_and(|it| it == content))).unwrap();
}

#[test]
fn the_worker_and_the_job_of_a_file_run_as_printed() {
    let Some(site) = Site::new() else { return };
    let nodes = site.start_cluster();
    let mut blocks = Page::read("docs/guides/workers.md").blocks.into_iter().map(|block| block.text);
    let (tables, install) = (blocks.next().unwrap(), blocks.next().unwrap());
    for node in &nodes {
        node.run(&format!("echo '{tables}' >> /srv/shop/current/quire.toml\n{install}"));
    }
    wait_healthy(&nodes[0], 3);
    let active = active(&nodes);
    add_product(active, "milk");
    wait_for_file(&nodes, "milk.checked", &active.name);

    for node in &nodes {
        node.run(&format!("cd /srv/shop/current; {}", node.command_of("quire-shop.report", &install)));
    }
    wait_for_file(&nodes, "report", &format!("{}\n", active.name));
    let status = active.run("quire status");
    assert!(status.contains("shop.checksums") && status.contains("shop.report"), "{status}");
}

#[test]
fn workers_and_jobs_follow_their_app_as_printed() {
    let Some(site) = Site::new() else { return };
    let mut guides = Guides::read(&["workers"]);
    let nodes = site.start_cluster();
    let [_, new, old] = active_last(&nodes);
    // That block has a test of its own.
    guides.take("Add a worker and a job");

    let install = guides.take("Add a worker");
    nodes.iter().for_each(|node| node.install_worker("quire-checksums", &install));
    wait_for_file(&nodes, "tea.checked", &old.name);

    guides.follow("Add a cron job", &nodes);
    for node in &nodes {
        // The command follows the schedule and the user. Cron would mail any output.
        assert_eq!(node.run("sh -c \"$(cut -d ' ' -f 7- /etc/cron.d/shop)\" 2>&1"), "");
    }

    old.run(&format!("quire app move shop --to {}", new.name));
    add_product(old, "milk");
    wait_for_file(&nodes, "milk.checked", &new.name);
    guides.follow("Run a job now", &nodes);
    wait_for_file(&nodes, "report", &format!("{}\n{}\n", old.name, new.name));

    guides.leave_to("Remove a worker", "packaging/deb/service");
    nodes.iter().for_each(|node| drop(node.run("systemctl stop quire-checksums")));
    wait("the missing worker", || status(old)["healthy"] == false).unwrap();
    guides.follow("Remove a worker", [old]);
    wait_healthy(old, 3);
    guides.assert_all_followed();
}

#[test]
fn notifications_arrive_as_printed() {
    let Some(site) = Site::new() else { return };
    let receiver = Receiver::start(|_| Some(200));
    let mut guides = Guides::read(&["notifications"]);
    guides.substitute("https://chat.example/hooks/SECRET", &receiver.url);
    let wait_for_message = |headline: &str, detail: &str| {
        assert!(read("docs/guides/notifications.md").contains(headline));
        let matches = |text: String| text.contains(headline) && text.contains(detail);
        wait(headline, || receiver.requests().iter().any(|it| matches(it.body["message"].to_string())))
            .unwrap();
    };
    let nodes = site.start_cluster();
    guides.follow("Give the nodes a webhook", &nodes);
    guides.follow("Send a test message", &nodes);
    nodes.iter().for_each(|node| wait_for_message("Quire: this is a test", &node.name));

    wait_healthy(&nodes[0], 3);
    let [standby, any, _] = active_last(&nodes);
    guides.follow("Rehearse a failure", [standby]);
    wait_for_message("Quire: the cluster is degraded", &standby.name);
    guides.follow("Rehearse a failure", [standby]);
    wait_for_message("Quire: the cluster has recovered", "");
    let events = guides.follow("Find out what has happened", [any]);
    assert!(events.contains(&format!("node {} is back", standby.name)), "{events}");
    guides.assert_all_followed();
}

#[test]
fn a_survivor_recovers_what_only_the_archive_has() {
    follow_the_recovery_guide(|_| ());
}

#[test]
fn a_survivor_recovers_what_only_an_encrypted_archive_has() {
    follow_the_recovery_guide(encrypt_new_cluster);
}

fn follow_the_recovery_guide(configure: fn(&[Machine])) {
    let Some(site) = Site::new() else { return };
    let mut guides = Guides::read(&["recovery"]);
    let machines = [1, 2, 3].map(|n| site.prepare(n));
    configure(&machines);
    let [first, second, survivor] = start(machines);
    log_index(&survivor);
    survivor.run("systemctl stop quire-shop quire");
    assert_eq!(add_product(&first, "milk"), "v1 tea milk");
    wait_archived(&first);
    drop((first, second));

    let plan = guides.follow("1. See what the survivor has", [&survivor]);
    assert!(plan.contains("its last entry"), "{plan}");
    guides.follow("2. Make it the only voter", [&survivor]);
    assert_eq!(sql(&survivor, "shop", PRODUCTS), "tea");
    let list = guides.follow("3. Compare it with the archive", [&survivor]);
    assert!(list.contains("shop.files"), "{list}");

    let advice = "`quire manual recovery 4-load-what-is-newer`";
    let check = guides.take("3. Compare it with the archive");
    wait("the advice", || survivor.try_run(&check).is_err_and(|output| output.contains(advice))).unwrap();
    guides.follow("4. Load what is newer", [&survivor]);
    guides.follow("5. Start the app, and add machines", [&survivor]);

    let invitation = survivor.run("quire invite --token");
    let added = [4, 5].map(|n| site.prepare(n));
    for node in &added {
        node.copy_settings_from(&survivor);
        node.install(Some(invitation.trim()));
    }
    wait_healthy(&survivor, 3);
    wait("no warning", || status(&survivor)["verdict"]["level"] == "ok").unwrap();
    guides.follow("5. Start the app, and add machines", [&survivor]);
    assert_eq!(add_product(&added[0], "rice"), "v1 tea milk rice");
    verify_archive(&survivor);

    for (heading, blocks) in [
        ("1. Copy the data, and compare it with the archive", 1),
        ("2. Start the node without the app", 2),
        ("3. Load the newer databases", 1),
        ("4. Start the app, and add hosts", 3),
    ] {
        for _ in 0..blocks {
            guides.take(heading);
        }
        assert!(read("packaging/container/recovery.py").contains(heading));
    }
    guides.take("Lose all machines");
    assert!(read("packaging/deb/production").contains("blocks sh \"Lose all machines\""));
    guides.follow("Get the data without a cluster", [&added[1]]);
    assert_eq!(added[1].run(&format!("sqlite3 rescued/shop.db \"{PRODUCTS}\"")), "tea milk rice\n");
    guides.assert_all_followed();
}
