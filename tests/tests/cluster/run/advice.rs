//! Remedies that move, copy or delete data are run as they are printed. Afterwards, all the data must still be there.

use super::shop::{ORDERS, Shop};
use super::{printed, refused};
use quire_tests::KillOnDrop;
use quire_tests::hosts::stock;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

const DB: &str = "--db storage/app.db";

/// The commands of a message: what it has in backquotes, other than the mere name `quire run`.
fn commands<const N: usize>(message: &str) -> [&str; N] {
    let quoted = message.split('`').skip(1).step_by(2);
    Vec::from_iter(quoted.filter(|it| *it != "quire run")).try_into().expect(message)
}

/// The command that begins with these words, and ends with its line.
fn command_at_end<'a>(message: &'a str, beginning: &str) -> &'a str {
    message[message.rfind(beginning).expect(message)..].lines().next().unwrap()
}

fn drop_command(message: &str) -> &str {
    command_at_end(message, "quire db drop").split_inclusive("--force").next().unwrap()
}

fn orders(shop: &Shop, name: &str) -> String {
    assert!(shop.path(name).exists(), "{name}");
    stock(&shop.path(name), ORDERS).unwrap()
}

/// A machine whose database has been imported, and whose node has stopped.
fn imported(order: &str) -> Shop {
    let shop = Shop::new(1);
    shop.fill(order);
    printed(&shop.run(&format!("run {DB} -- true")));
    shop
}

fn replace_link(shop: &Shop, order: &str) {
    let new = shop.dir.join("new.db");
    stock(&new, &format!("CREATE TABLE orders AS SELECT '{order}' item")).unwrap();
    fs::rename(new, shop.path("app.db")).unwrap();
}

/// The machine with the real data joins after the app has started on another one.
fn bring_late_data_in(layout: &str) {
    let flags = format!("--single=shop {layout} --files storage");
    let [mut first, mut late] = [1, 2].map(Shop::new);
    first.fill("example");
    first.start(&flags);
    first.wait_printed("serves ['example']");
    late.fill("real");
    fs::write(late.path("key"), "secret").unwrap();
    fs::set_permissions(late.path("key"), fs::Permissions::from_mode(0o600)).unwrap();
    late.join(&first, &flags);

    for command in commands::<2>(&first.wait_status("To keep the database")) {
        printed(&late.shell(command));
    }
    first.wait_orders("real");
    let advice = first.wait_status("cp -rT");
    first.wait("the standby", || first.status().matches("ready to take over").count() == 1);
    for command in commands::<3>(&advice) {
        printed(&late.shell(command));
    }
    for shop in [&first, &late] {
        shop.wait_orders("real");
        for (name, text) in [("upload", "real"), ("upload.~1~", "example"), ("key", "secret")] {
            shop.wait_file(name, text);
        }
        assert_eq!(shop.path("key").metadata().unwrap().mode() & 0o777, 0o600);
    }
    assert_eq!(orders(&late, "app.db.before-quire.1/app.db.cluster"), "example");
    assert!(!first.path("app.db.before-quire.1").exists());
    first.wait("a successful status", || first.run("status").status.success());
}

/// The advised commands must treat the late database as a database, although it is among the files. They keep the data of
/// both machines.
#[test]
fn late_data_is_brought_into_a_directory_of_databases_and_files() {
    bring_late_data_in("--dir storage");
}

#[test]
fn late_data_is_brought_into_a_database_among_files() {
    bring_late_data_in(DB);
}

/// Version 0.6.0 has set such databases aside.
#[test]
fn files_that_are_brought_back_are_not_written_through_a_link() {
    let flags = "--single=shop --dir storage --files storage";
    let mut shop = Shop::new(1);
    shop.fill("cluster");
    shop.start(flags);
    shop.wait_printed("serves ['cluster']");
    let state = quire_tests::standby::files_state(&shop.data_dir.join("db")).unwrap();
    let (aside, outside) = (state.join("aside/first-sync"), shop.dir.join("outside"));
    fs::create_dir_all(&aside).unwrap();
    stock(&aside.join("app.db"), "CREATE TABLE orders AS SELECT 'aside' item").unwrap();
    fs::write(aside.join("link"), "aside").unwrap();
    fs::write(&outside, "outside").unwrap();
    symlink(&outside, shop.path("link")).unwrap();

    let advice = shop.wait_status("cp -rT");
    // The app is on this machine already.
    for command in &commands::<3>(&advice)[1..] {
        printed(&shop.shell(command));
    }
    assert_eq!([orders(&shop, "app.db"), orders(&shop, "app.db.~1~")], ["aside", "cluster"]);
    assert_eq!([shop.path("link"), outside].map(|it| fs::read_to_string(it).unwrap()), ["aside", "outside"]);
}

#[test]
fn either_side_of_an_import_conflict_is_kept() {
    let shop = imported("first");
    let start = || shop.run(&format!("run {DB} -- true"));
    replace_link(&shop, "second");
    let advice = refused(&start());
    let [keep_database, _] = commands(&advice);
    printed(&shop.shell(keep_database));
    printed(&start());
    assert_eq!([orders(&shop, "app.db"), orders(&shop, "app.db.before-quire.1/app.db")], ["first", "second"]);

    replace_link(&shop, "third");
    assert!(!shop.shell(keep_database).status.success(), "outdated advice overwrites nothing");
    // Every command in a container has the node's variables.
    for command in commands::<2>(&refused(&start())) {
        printed(&shop.shell(&format!("export QUIRE_ARCHIVE=./archive; {command}")));
    }
    printed(&start());
    let names = ["app.db", "app.db.before-quire.1/app.db", "app.db.before-quire.2/app.db.cluster"];
    assert_eq!(names.map(|name| orders(&shop, name)), ["third", "second", "first"]);
}

#[test]
fn a_file_that_has_replaced_the_link_becomes_the_database() {
    let mut shop = imported("first");
    shop.start(&format!("--app shop {DB}"));
    shop.wait_printed("serves");
    replace_link(&shop, "second");
    let advice = shop.wait_status("no longer links");
    shop.stop();
    printed(&shop.shell(commands::<1>(&advice)[0]));
    printed(&shop.run(&format!("run {DB} -- true")));
    shop.wait_orders("second");
    assert_eq!(orders(&shop, "app.db.before-quire.1/app.db.cluster"), "first");
}

/// The advised command runs in a shell, so its paths must be quoted.
#[test]
fn the_original_of_a_lost_database_is_imported_again() {
    let shop = imported("first");
    let start = || shop.run(&format!("run {DB} -- true"));
    fs::remove_dir_all(&shop.data_dir).unwrap();
    fs::remove_file(shop.path("app.db")).unwrap();
    printed(&shop.shell(commands::<1>(&refused(&start()))[0]));
    printed(&start());
    shop.wait_orders("first");
}

#[test]
fn an_ejected_database_is_compared_and_dropped() {
    let shop = imported("first");
    let _node = shop.start_node();
    let eject = || shop.run(&format!("run --eject {DB}"));
    let ejected = String::from_utf8(eject().stderr).unwrap();
    fs::rename(shop.path("app.db"), shop.path("ejected")).unwrap();
    replace_link(&shop, "second");
    printed(&shop.shell(command_at_end(&refused(&eject()), "quire backup")));
    printed(&shop.shell(drop_command(&ejected)));
    assert_eq!(
        ["ejected", "app.db.cluster", "app.db"].map(|it| orders(&shop, it)),
        ["first", "first", "second"]
    );
}

#[test]
fn dropping_the_database_of_files_leaves_them_in_their_directory() {
    let files = format!("--single=shop {DB} --files storage");
    let mut shop = Shop::new(1);
    shop.fill("real");
    let _node = shop.start_node();
    for flags in [format!("--single=shop {DB}"), format!("--single=shop {DB} --files other")] {
        shop.start(&files);
        shop.wait_printed("serves ['real'] real");
        shop.stop();
        shop.start(&flags);
        let advice = shop.wait_printed("quire db drop");
        printed(&shop.shell(drop_command(&advice)));
        shop.stop();
        shop.start(&flags);
        shop.wait_printed("serves ['real'] real");
        shop.stop();
    }
}

#[test]
fn giving_up_an_unfinished_import_leaves_its_files_in_their_directory() {
    let flags = format!("--single=shop {DB} --files storage");
    let [first, mut other] = [1, 2].map(Shop::new);
    let _node = first.start_node();
    fs::write(first.path("upload"), "real").unwrap();
    // This start gets no further than the import of its database.
    fs::write(first.path("app.db"), format!("SQLite format 3\0{:4080}", "")).unwrap();
    refused(&first.run(&format!("run {flags} -- true")));
    other.join(&first, &format!("--restart {flags}"));
    printed(&other.shell(drop_command(&other.wait_printed("has not finished the first import"))));
    other.wait_printed("serves []");
    first.wait_file("upload", "real");
}

#[test]
fn dropping_a_deleted_database_leaves_its_successor() {
    let shop = Shop::new(1);
    shop.fill("first");
    let _node = shop.start_node();
    let script = "rm storage/app.db; sqlite3 storage/app.db \"CREATE TABLE orders AS SELECT 'second' item\"";
    let output = shop.quire(&["run", "--dir", "storage", "--", "sh", "-ec", script]).output().unwrap();
    printed(&shop.shell(drop_command(&String::from_utf8(output.stderr).unwrap())));
    shop.wait_orders("second");
}

#[test]
fn a_copy_that_the_node_has_kept_replaces_the_database() {
    let mut shop = imported("first");
    stock(&shop.data_dir.join("db/app.db.found-1"), "CREATE TABLE orders AS SELECT 'found' item").unwrap();
    shop.start(DB);
    printed(&shop.shell(command_at_end(&shop.wait_status("a different copy is kept"), "quire backup")));
    shop.wait_orders("found");
    let saved = shop.machine.app_dir("elsewhere").join("before-app.db.found-1");
    assert_eq!(stock(&saved, ORDERS).unwrap(), "first");
}

/// The advice must work on a fenced database, which refuses a backup.
#[test]
fn a_kept_copy_replaces_a_database_that_no_node_can_read() {
    let shop = imported("first");
    let moved = shop.dir.join("moved.db");
    stock(&moved, "PRAGMA journal_mode = WAL; CREATE TABLE orders AS SELECT 'moved' item").unwrap();
    fs::rename(moved, shop.data_dir.join("db/app.db")).unwrap();
    let _node = KillOnDrop(shop.quire(&["node", "--log", "off"]).spawn().unwrap());
    shop.wait_status("to get its pages from");
    let advice = shop.wait_status("a different copy is kept");
    printed(&shop.shell(advice.split_once("on that machine: ").unwrap().1));
    shop.wait_orders("moved");
}

#[test]
fn a_hot_journal_is_rolled_back_before_its_file_is_restored() {
    let shop = imported("first");
    let _node = shop.start_node();
    let open = rusqlite::Connection::open(shop.path("open.db")).unwrap();
    open.execute_batch("CREATE TABLE orders AS SELECT 'committed' item, zeroblob(100000)").unwrap();
    open.execute_batch("BEGIN; UPDATE orders SET item = 'unfinished'").unwrap();
    open.cache_flush().unwrap();
    for suffix in ["", "-journal"] {
        fs::copy(shop.path(&format!("open.db{suffix}")), shop.path(&format!("copy.db{suffix}"))).unwrap();
    }
    let restore = || shop.run("restore storage/copy.db --db app --force");
    printed(&shop.shell(command_at_end(&refused(&restore()), "sqlite3 ")));
    printed(&restore());
    shop.wait_orders("committed");
}
