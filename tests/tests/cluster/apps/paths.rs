//! Only a machine with the real content adds one of an app's paths, only the last holder removes one, and a lost import degrades the status.

use super::{IDLE, Site};
use nix::sys::signal::Signal;
use quire_node_apps::claim::EXPIRY;
use quire_tests::admin::{quire, quire_json};
use quire_tests::hosts::stock;
use serde_json::json;
use std::fs;
use std::process::Command;

const DB: &[&str] = &["--db", "data/orders.db"];
const DIR: &[&str] = &["--dir", "data"];
const FILES: &[&str] = &["--files", "data"];

impl Site {
    /// Launches or replaces the app's command, with these further flags.
    fn deploy(&mut self, node: u64, flags: &[&str]) {
        if self.commands.contains_key(&node) {
            self.end(node, Signal::SIGTERM);
        }
        fs::create_dir_all(self.file(node, "data")).unwrap();
        self.launch(node, &[&["--single=shop", "--db", "app.db"], flags].concat(), IDLE);
    }

    fn put_order(&self, node: u64, order: &str) {
        fs::create_dir_all(self.file(node, "data")).unwrap();
        stock(&self.file(node, "data/orders.db"), &format!("CREATE TABLE t AS SELECT '{order}' x")).unwrap();
    }

    fn put_uploads(&self, node: u64, names: &[&str]) {
        names.iter().for_each(|name| fs::write(self.file(node, "data").join(name), name).unwrap());
    }

    fn wait_order(&self, node: u64, order: &str) {
        let file = self.file(node, "data/orders.db");
        self.wait(order, || file.exists() && stock(&file, "SELECT x FROM t").is_ok_and(|it| it == order));
    }

    /// Runs the app on the first of two nodes.
    fn with_orders(flags: &[&str]) -> Site {
        let mut site = Site::new(2);
        site.put_order(1, "real");
        for node in [1, 2] {
            site.deploy(node, flags);
            site.wait_settled(node);
        }
        site
    }

    fn status(&self) -> String {
        String::from_utf8(quire(&["status", "--http-addr", &self.test.node(1).http]).stdout).unwrap()
    }

    /// Runs the commands in the status that begin with these words.
    fn follow_advice(&self, programs: &[&str]) {
        let status = self.status();
        for program in programs {
            let command = status.split('`').find(|it| it.starts_with(program)).expect(&status);
            assert!(Command::new("sh").args(["-c", command]).status().unwrap().success(), "{command}");
        }
    }
}

/// When a command adds a path, the machine that last ran the app imports it, even if a standby with stale data gets the flag
/// first.
fn the_last_holder_imports(flags: &[&str]) {
    let mut site = Site::with_orders(&[]);
    site.put_order(2, "stale");
    site.deploy(2, flags);
    site.expect("warning", "restart the command on node 1", json!({ "standby": ["2"], "ready": [] }));
    site.end(1, Signal::SIGTERM);
    site.expect("degraded", "is down", json!({}));
    site.deploy(1, flags);
    let problem = if flags == FILES { "files that node 2 had" } else { "both have content" };
    site.expect("degraded", problem, json!({ "state": "running", "node": "1" }));
    site.wait_order(1, "real");
    match flags == FILES {
        true => site.follow_advice(&["rm "]),
        false => fs::remove_file(site.file(2, "data/orders.db")).unwrap(),
    }
    site.expect("ok", "", json!({ "node": "1", "ready": ["2"] }));
    site.wait_order(2, "real");
    site.deploy(1, flags);
    site.expect("ok", "", json!({ "state": "running", "node": "2", "ready": ["1"] }));
}

#[test]
fn the_last_holder_imports_an_added_db() {
    the_last_holder_imports(DB);
}

#[test]
fn the_last_holder_imports_an_added_dir() {
    the_last_holder_imports(DIR);
}

#[test]
fn the_last_holder_imports_added_files() {
    the_last_holder_imports(FILES);
}

/// Even after the claim has expired, the standby must not import its empty database or directory.
#[test]
fn a_last_holder_that_is_killed_in_its_restart_still_imports() {
    for flags in [DB, FILES] {
        let mut site = Site::new(3);
        // A new leader wouldn't know of the expiry.
        let holder = if site.test.leader() == 2 { 3 } else { 2 };
        site.put_order(holder, "real");
        site.deploy(holder, &[]);
        site.expect("ok", "", json!({ "state": "running" }));
        site.deploy(1, flags);
        site.expect("warning", "its command adds", json!({ "standby": ["1"] }));
        assert!(!site.status().contains("up to a minute"), "{}", site.status());
        site.test.kill(holder);
        site.end_unsettled(holder, Signal::SIGKILL);
        // The claim must expire, and the standby must have time to request it.
        std::thread::sleep(2 * EXPIRY);
        site.expect("degraded", "", json!({ "state": "down" }));
        assert!(site.status().contains("up to a minute"), "{}", site.status());
        site.test.start_node(holder);
        site.deploy(holder, flags);
        site.expect("ok", "", json!({ "state": "running", "node": holder.to_string(), "ready": ["1"] }));
        site.wait_order(1, "real");
    }
}

#[test]
fn a_machine_that_has_finished_its_import_has_no_lost_import() {
    let mut site = Site::with_orders(FILES);
    site.end(1, Signal::SIGTERM);
    site.put_uploads(1, &["stray"]);
    site.deploy(1, FILES);
    site.wait("the file to be set aside", || !site.file(1, "data/stray").exists());
    site.expect("ok", "", json!({ "node": "2", "ready": ["1"] }));
}

/// In a rolling restart, the directory with the uploads is imported, whether the active machine or the standby restarts
/// first.
#[test]
fn added_files_come_from_the_machine_with_the_uploads_in_any_order() {
    for order in [[1, 2], [2, 1]] {
        let mut site = Site::with_orders(&[]);
        site.put_uploads(1, &["a", "b"]);
        site.wait_passed(1, "shop");
        quire_json(&site.app_command(&["move", "shop", "--to", "2"]));
        site.deploy(order[0], FILES);
        site.expect("warning", "its command adds --files", json!({ "node": order[1].to_string() }));
        site.deploy(order[1], FILES);
        site.expect("ok", "", json!({ "state": "running", "node": "1" }));
        site.wait("the uploads", || site.file(2, "data/b").exists());
    }
}

/// The machine with the uploads imports them even if the claim has been free for more than 5 s.
#[test]
fn an_empty_last_holder_leaves_the_import_to_another_after_a_slow_restart() {
    let mut site = Site::with_orders(&[]);
    site.wait_passed(1, "shop");
    quire_json(&site.app_command(&["move", "shop", "--to", "2"]));
    site.deploy(1, FILES);
    site.expect("warning", "its command adds --files", json!({ "node": "2" }));
    site.end(2, Signal::SIGTERM);
    std::thread::sleep(std::time::Duration::from_secs(7));
    site.deploy(2, FILES);
    site.expect("ok", "", json!({ "state": "running", "node": "1" }));
}

/// The larger copy may be stale, and hold files that the app has deleted.
#[test]
fn a_last_holder_with_files_beats_a_machine_with_more() {
    let mut site = Site::with_orders(&[]);
    site.put_uploads(1, &["kept", "deleted"]);
    site.put_uploads(2, &["kept"]);
    quire_json(&site.app_command(&["move", "shop", "--to", "2"]));
    site.deploy(1, FILES);
    site.expect("warning", "restart the command on node 2", json!({ "node": "2" }));
    site.deploy(2, FILES);
    site.expect("degraded", "files that node 1 had", json!({ "state": "running", "node": "2" }));
    assert!(!site.file(2, "data/deleted").exists());
}

#[test]
fn files_of_a_machine_that_was_down_during_the_import_can_be_brought_back() {
    let mut site = Site::with_orders(&[]);
    site.end(1, Signal::SIGTERM);
    site.expect("degraded", "", json!({ "state": "running", "node": "2" }));
    site.deploy(2, FILES);
    site.wait("the import", || site.test.node(2).dir.join("db/shop.files.db").exists());
    site.expect("degraded", "", json!({ "state": "running", "node": "2" }));
    site.deploy(1, FILES);
    site.expect("degraded", "quire app move shop --to 1", json!({ "node": "2", "ready": ["1"] }));
    quire_json(&site.app_command(&["move", "shop", "--to", "1"]));
    site.follow_advice(&["cp ", "rm "]);
    site.expect("ok", "", json!({}));
    site.wait_order(2, "real");
}

/// The machine with the real data starts second, so the status must say how to bring that data in.
#[test]
fn an_import_that_is_lost_at_the_first_start_degrades_the_status() {
    for (flags, problem) in [(DB, "quire restore"), (FILES, "cp -rT")] {
        let mut site = Site::new(2);
        site.put_order(1, "example");
        site.put_order(2, "real");
        site.deploy(1, flags);
        site.expect("ok", "", json!({ "state": "running" }));
        site.deploy(2, flags);
        site.expect("degraded", problem, json!({}));
    }
}

#[test]
fn the_last_holder_removes_a_path() {
    let mut site = Site::with_orders(DB);
    site.deploy(2, &[]);
    site.expect("degraded", "restart the command on node 1", json!({ "ready": [] }));
    site.deploy(1, &[]);
    site.expect("ok", "", json!({ "state": "running", "node": "1", "ready": ["2"] }));
}

/// The standby's command lacks the database, so the app runs there on a private, empty file. The status stays degraded until
/// `quire app remove`.
#[test]
fn a_standby_that_replaces_a_lost_holder_removes_no_path() {
    let mut site = Site::new(3);
    let holder = if site.test.leader() == 2 { 3 } else { 2 };
    site.deploy(holder, DB);
    site.expect("ok", "", json!({ "state": "running" }));
    site.deploy(1, &[]);
    site.expect("degraded", "for the database orders", json!({ "standby": ["1"] }));
    site.test.kill(holder);
    site.expect("degraded", "", json!({ "state": "running", "node": "1" }));
    site.test.start_node(holder);
    site.expect("degraded", "quire app remove shop", json!({ "ready": [holder.to_string()] }));
    site.interrupt(holder);
    site.deploy(1, &[]);
    site.expect("degraded", "for the database orders", json!({ "state": "running", "node": "1" }));
    quire_json(&site.app_command(&["remove", "shop"]));
    site.expect("ok", "", json!({ "state": "running" }));
}
