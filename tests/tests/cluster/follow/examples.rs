//! The examples of docs/reference/changes.md (`tests/apps/changes`), started as their users do.

use super::Shop;
use crate::run::Machine;
use anyhow::ensure;
use quire_tests::hosts::stock;
use quire_tests::http::{connect, get, ok, send};
use quire_tests::toolchains::ProgramGroup;
use quire_tests::{KillOnDrop, programs, retry, scaled_timeout};
use serde_json::json;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::process::Command;

fn source(name: &str) -> String {
    ProgramGroup("apps").source("changes").join(name).display().to_string()
}

/// The examples call `quire` by its name.
fn with_path(mut command: Command) -> Command {
    let path = std::env::var("PATH").unwrap();
    command.env("PATH", format!("{}:{path}", programs().quire.parent().unwrap().display()));
    command
}

/// A web app under `quire run` on its own machine, with a database created by the given SQL.
struct Site {
    machine: Machine,
    _process: KillOnDrop,
}

impl Site {
    fn start(number: u8, example: &str, sql: &str) -> Site {
        let machine = Machine::numbered(number);
        let dir = machine.app_dir("site");
        stock(&dir.join("shop.db"), sql).unwrap();
        let (example, site) = (source(example), machine.site());
        let run = ["run", "--db", "shop.db", "--changes", "shop", "--", "/usr/bin/python3", &example, &site];
        let mut command = with_path(machine.quire(&dir, &run));
        let log = File::create(machine.log()).unwrap();
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let site = Site { machine, _process: KillOnDrop(child) };
        let is_up = || -> anyhow::Result<()> {
            let log = std::fs::read_to_string(site.machine.log())?;
            ensure!(connect(&site.machine.site(), scaled_timeout()).is_ok(), "{log}");
            Ok(())
        };
        retry(is_up).unwrap();
        site
    }

    fn write(&self, sql: &str) {
        let response = ok(&self.machine.http(), "/db/execute?db=shop", &json!([sql]).to_string());
        assert!(!response.contains("error"), "{response}");
    }
}

#[test]
fn a_cache_invalidates_changed_rows() {
    let site = Site::start(
        11,
        "cache.py",
        "CREATE TABLE product(id INTEGER PRIMARY KEY, name TEXT); INSERT INTO product VALUES (7, 'tea'), (8, 'milk')",
    );
    let await_cached = |product: u64, name: &str| {
        let is_cached = || -> anyhow::Result<()> {
            let response = get(&site.machine.site(), &format!("/{product}"));
            let log = std::fs::read_to_string(site.machine.log())?;
            ensure!(response.body == name && response.header("x-cache") == Some("hit"), "{response:?} {log}");
            Ok(())
        };
        retry(is_cached).unwrap();
    };
    await_cached(7, "tea");
    await_cached(8, "milk");
    site.write("UPDATE product SET name = 'green tea' WHERE id = 7");
    await_cached(7, "green tea");
    site.write("DELETE FROM product WHERE id = 7");
    await_cached(7, "");
    site.write("INSERT INTO product VALUES (7, 'mate')");
    await_cached(7, "mate");
    assert_eq!(get(&site.machine.site(), "/8").header("x-cache"), Some("hit"));
}

#[test]
fn a_page_updates_itself() {
    let site = Site::start(
        12,
        "page.py",
        "CREATE TABLE orders(id INTEGER PRIMARY KEY, customer TEXT, item TEXT); INSERT INTO orders VALUES (1, 'ann', 'tea')",
    );
    let address = site.machine.site();
    assert!(get(&address, "/?customer=ann").body.contains("EventSource"));
    let mut browser = connect(&address, scaled_timeout()).unwrap();
    send(&mut browser, "GET", "/changes?customer=ann", &[], b"").unwrap();
    let mut lines = BufReader::new(browser).lines().map(Result::unwrap);
    let head: Vec<String> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
    assert!(head[0].contains("200"), "{head:?} {}", std::fs::read_to_string(site.machine.log()).unwrap());
    assert_eq!(get(&address, "/orders?customer=ann").body, r#"["tea"]"#);
    site.write("INSERT INTO orders VALUES (2, 'bob', 'milk')");
    site.write("INSERT INTO orders VALUES (3, 'ann', 'cake')");
    let reported = lines.find(|line| line.starts_with("data"));
    assert_eq!(reported.as_deref(), Some("data: changed"));
    assert_eq!(get(&address, "/orders?customer=ann").body, r#"["tea", "cake"]"#);
}

#[test]
fn a_search_index_stays_in_sync() {
    let shop = Shop::start(1, &[]);
    shop.write("CREATE TABLE article(id INTEGER PRIMARY KEY, title TEXT, body TEXT)");
    shop.write("INSERT INTO article VALUES (1, 'Tea', 'leaves and water'), (2, 'Milk', 'from cows')");
    let index = shop.test.dir.path().join("index.db");
    let start = || {
        let mut command = with_path(Command::new("/usr/bin/python3"));
        command.arg(source("search.py")).arg(&index).env("QUIRE_HTTP_ADDR", shop.address(1));
        KillOnDrop(command.spawn().unwrap())
    };
    let await_found = |word: &str, title: &str| {
        let sql = format!("SELECT group_concat(title) FROM article WHERE article MATCH '{word}'");
        let is_found = || -> anyhow::Result<()> {
            let found = stock(&index, &sql).unwrap_or_else(|why| why.0);
            ensure!(found == title, "{word}: {found}");
            Ok(())
        };
        retry(is_found).unwrap();
    };
    let reader = start();
    await_found("water", "Tea");
    shop.write("UPDATE article SET body = 'leaves' WHERE id = 1");
    await_found("water", "");
    drop(reader);
    shop.write("INSERT INTO article VALUES (3, 'Ice', 'cold water')");
    shop.write("DELETE FROM article WHERE id = 2");
    let _reader = start();
    await_found("water", "Ice");
    await_found("cows", "");
    await_found("leaves", "Tea");
}
