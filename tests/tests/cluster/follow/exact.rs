//! Filters, exact values and webhook positions, in the feed, the history and the command alike.

use super::{DATABASE, Shop, ids};
use quire_tests::admin::quire_fails;
use quire_tests::http::{get, ok};
use quire_tests::receiver::Receiver;
use quire_tests::wait;
use serde_json::{Value, json};
use tempfile::TempDir;

fn archived(flags: &str) -> (TempDir, Shop) {
    let dir = tempfile::tempdir().unwrap();
    let flags = format!("--archive file://{}/archive {flags}", dir.path().display());
    let shop = Shop::start(1, &[flags.trim_end()]);
    (dir, shop)
}

fn history(shop: &Shop, query: &str) -> Vec<Value> {
    let response = get(shop.address(1), &format!("/db/changes?db={DATABASE}&to=now&{query}"));
    response.body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Rebuilds `item` in four commits, and returns the last two.
fn migrate(shop: &Shop) -> (u64, u64) {
    shop.write("CREATE TABLE new(id INTEGER PRIMARY KEY, name TEXT NOT NULL)");
    shop.write("INSERT INTO new SELECT * FROM item");
    (shop.write("DROP TABLE item"), shop.write("ALTER TABLE new RENAME TO item"))
}

const LARGE: &str = "INSERT INTO item SELECT value, hex(zeroblob(50000)) FROM json_each('[3, 4, 5, 6]')";

#[test]
fn a_filter_follows_a_migration() {
    let (_dir, shop) = archived("--changes-mib 1");
    let from = shop.write("INSERT INTO item VALUES (1, 'tea'), (2, 'milk')").to_string();
    let follower = shop.follow(1, &["--follow", "--from", &from, "--table", "item"]);
    let lines = follower.until(migrate(&shop).1);
    assert_eq!(ids(&lines), [1, 2]);
    assert_eq!(lines, history(&shop, &format!("from={from}&tables=item"))[..2]);
    // The feed doesn't store this many rows of a renamed table, so they are read from the archive.
    shop.write(LARGE);
    let (_, renamed) = migrate(&shop);
    let mut lines = follower.until(renamed);
    lines.retain(|line| line["index"] == renamed);
    assert_eq!(ids(&lines), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn without_an_archive_a_filter_fails_at_a_large_rename() {
    let shop = Shop::start(1, &["--changes-mib 1"]);
    shop.write(LARGE);
    let (dropped, renamed) = migrate(&shop);
    let mut command = shop.command(1, &["--follow", "--from", &dropped.to_string(), "--table", "item"]);
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    // Only progress lines from before the rename may have been printed.
    for line in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
        let line = line.unwrap();
        assert!(line["events"].is_null() && line["index"].as_u64() < Some(renamed), "{line}");
    }
    assert!(
        shop.stderr_text().contains(&format!("entry {renamed} renames the table new to item")),
        "{}",
        shop.stderr_text()
    );
}

#[test]
fn a_missing_table_is_reported() {
    let (_dir, shop) = archived("");
    let from = shop.write("INSERT INTO item VALUES (1, 'tea')").to_string();
    let receiver = Receiver::start(|_| Some(200));
    let common = ["changes", "--db", DATABASE, "--http-addr", shop.address(1), "--table", "ITEM,later"];
    let to = ["--to", &receiver.url];
    for how in [&["--follow"][..], &["--follow", "--from", "0"], &["--snapshot"], &["--from", &from], &to] {
        let printed = quire_fails(&[&common, how].concat());
        assert!(printed.contains("no table later"), "{how:?}: {printed}");
    }
    let diff = get(shop.address(1), &format!("/db/diff?db={DATABASE}&from={from}&paired&tables=later"));
    assert!(diff.status == 400 && diff.body.contains("no table later"), "{diff:?}");

    let early = shop.follow(1, &["--follow", "--table", "later", "--allow-missing"]);
    early.begin();
    shop.write("CREATE TABLE later AS SELECT 7 AS id");
    let dropped = shop.write("DROP TABLE later");
    assert_eq!(ids(&early.until(dropped)), [7]);
    // A table that no longer exists is valid for a reader that starts while it did.
    let late = shop.follow(1, &["--follow", "--from", &from, "--table", "later"]);
    late.until(dropped);
    assert_eq!(ids(&late.until(shop.write("CREATE TABLE later AS SELECT 8 AS id"))), [7, 8]);
}

#[test]
fn blobs_differ_from_text_on_request() {
    let (_dir, shop) = archived("");
    let from = shop.write("CREATE TABLE file(k PRIMARY KEY)").to_string();
    let last = shop.write("INSERT INTO file VALUES ('/wA='), (x'ff00')");
    let keys = |lines: &[Value]| {
        let events = lines.iter().filter_map(|line| line["events"].as_array()).flatten();
        events.filter_map(|event| event["after"].get("k").cloned()).collect::<Value>()
    };
    let exact = json!(["/wA=", [255, 0]]);
    assert_eq!(keys(&shop.follow(1, &["--follow", "--from", &from]).until(last)), json!(["/wA=", "/wA="]));
    for how in [&["--follow", "--from", &from][..], &["--from", &from], &["--snapshot"]] {
        assert_eq!(keys(&shop.follow(1, &[how, &["--exact"]].concat()).until(last)), exact, "{how:?}");
    }
    assert_eq!(keys(&history(&shop, &format!("from={from}&blob_array&key=x%27FF00%27"))), json!([[255, 0]]));
}

#[test]
fn a_webhook_keeps_its_position_when_its_url_changes() {
    let shop = Shop::start(1, &[]);
    let receiver = Receiver::start(|_| Some(204));
    let url = |rest: &str| format!("{}{rest}", receiver.url);
    let first = shop.follow(1, &["--to", &url("?token=a")]);
    wait("a position", || shop.position().is_some()).unwrap();
    drop(first);
    // Earlier versions store no names.
    ok(shop.address(1), "/db/execute?db=changes", r#"["DROP TABLE webhook_name"]"#);
    let named = ["--name", "crm"];
    let steps = [("?token=a", &[][..]), ("?token=a", &named), ("?token=b", &named), ("/moved", &named)];
    for (id, (rest, name)) in (1..).zip(steps) {
        let index = shop.write(&format!("INSERT INTO item VALUES ({id}, 'tea')"));
        let _hook = shop.follow(1, &[&["--to", &url(rest)], name].concat());
        wait("the row to be acknowledged", || shop.position() >= Some(index)).unwrap();
    }
    assert_eq!(ids(&receiver.transactions()), [1, 2, 3, 4]);
}

#[test]
fn a_webhook_splits_its_requests_after_413() {
    let shop = Shop::start(1, &[]);
    // 99 events, then half as many each time, until a single one is rejected.
    let receiver = Receiver::start(|request| Some(if request < 8 { 413 } else { 200 }));
    let _hook = shop.follow(1, &["--to", &receiver.url]);
    wait("a position", || shop.position().is_some()).unwrap();
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 150)";
    let index = shop.write(&format!("INSERT INTO item {rows} SELECT i, hex(zeroblob(465)) FROM n"));
    wait("the rows to be acknowledged", || shop.position() >= Some(index)).unwrap();
    let parts = receiver.transactions();
    assert_eq!(ids(&parts), (1..=150).collect::<Vec<_>>());
    assert!(parts.iter().rev().skip(1).all(|part| part["more"] == true) && parts[149]["more"].is_null());
    assert!(receiver.requests().iter().all(|request| request.body.to_string().len() <= 100_000));
    assert!(
        shop.stderr_text().contains(&format!("a single event of entry {index}")),
        "{}",
        shop.stderr_text()
    );
}
