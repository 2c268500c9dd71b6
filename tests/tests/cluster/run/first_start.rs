//! Among machines that found a cluster together, the one with the app's data wins.

use super::shop::{ORDERS, Shop};
use nix::sys::signal::Signal;
use quire_raft::ClusterKey;
use quire_raft::rng::{Rng, seed};
use quire_tests::hosts::stock;
use quire_tests::is_long;
use std::fs;

const RAILS: &str = "--single=shop --dir storage --files storage";
const LAYOUTS: [&str; 6] = [
    RAILS,
    "--single=shop --db storage/app.db --files storage",
    "--single=shop --db storage/app.db",
    "--single=shop --dir storage",
    "--single=shop --files storage",
    "--app shop --db storage/app.db",
];

fn founder_flags(shops: &[Shop; 3], layout: &str) -> String {
    let key = shops[0].machine.app_dir("keys").join("cluster.key");
    ClusterKey::generate(&key).unwrap();
    let addresses = Vec::from_iter(shops.iter().map(|shop| format!("{}:4002", shop.machine.ip))).join(",");
    format!("{layout} --cluster-key {} --bootstrap-expect 3 --join {addresses}", key.display())
}

/// Starts three machines at once, of which a random one has the data. A slow one goes on only once the others have done all
/// that they can without it.
fn found_cluster(rng: &mut Rng, layout: &str, is_slow: bool) {
    let mut shops = [1, 2, 3].map(Shop::new);
    let flags = founder_flags(&shops, layout);
    shops[0].fill("real");
    for shop in &shops[1..] {
        let leftovers = rng.pick(&[&[][..], &[".keep"], &[".keep", "app.db"]]);
        println!("an empty machine has {leftovers:?}");
        leftovers.iter().for_each(|name| fs::write(shop.path(name), "").unwrap());
    }
    if layout.contains("--d") && rng.chance(300) {
        println!("all machines have a file of their image, so only the database tells them apart");
        shops.iter().for_each(|shop| fs::write(shop.path(".gitignore"), "*").unwrap());
    }
    // The lowest id founds the cluster.
    let mut ids = [1, 2, 3];
    rng.shuffle(&mut ids);
    println!("{layout}: node {} has the data; slow: {is_slow}", ids[0]);
    for id in 1..=3 {
        shops[ids.iter().position(|it| *it == id).unwrap()].start(&format!("{flags} --node-id {id}"));
    }
    let [holder, others @ ..] = &shops;
    if is_slow {
        holder.wait("its node", || holder.data_dir.join("identity").exists());
        holder.signal(Signal::SIGSTOP);
        let has_printed = |text| others.iter().filter(|shop| shop.log().contains(text)).count();
        others[0].wait("the others", || {
            has_printed("waiting for the other machines") == 2
                || has_printed("serves") + has_printed("standing by") > 0
        });
        holder.signal(Signal::SIGCONT);
    }
    check_data(&shops, layout);
}

fn check_data(shops: &[Shop; 3], layout: &str) {
    let logs = || Vec::from_iter(shops.iter().map(Shop::log)).join("\n");
    let (has_files, instances) =
        (layout.contains("--files"), if layout.contains("--single") { 1 } else { 3 });
    // The app prints its line in several writes.
    let has_served =
        |shop: &&Shop| shop.log().split_once("serves").is_some_and(|(_, rest)| rest.contains('\n'));
    shops[0].wait("the app", || shops.iter().filter(has_served).count() >= instances);
    let expected = if has_files { "serves ['real'] real" } else { "serves ['real']" };
    assert_eq!(logs().matches(expected).count(), instances, "{}", logs());
    for shop in shops {
        if layout.contains("--d") {
            shop.wait_orders("real");
        }
        if has_files {
            shop.wait_file("upload", "real");
        }
        shop.wait("a successful status", || shop.run("status").status.success());
    }
    assert!(!logs().contains("can't start"), "{}", logs());
}

/// A `.keep` file or an empty `app.db` doesn't count as data.
#[test]
fn empty_founders_wait_for_a_slow_one_with_data() {
    found_cluster(&mut Rng::new(seed()), RAILS, true);
}

/// Without `--single`, the database exists before its import is complete, and the others must not take it for the app's
/// data.
#[test]
fn empty_founders_wait_for_one_that_restarts_during_its_import() {
    restart_during_import(LAYOUTS[5], "app.db");
}

/// The restarted founder must announce its databases again, although its catalog already exists.
#[test]
fn empty_founders_wait_for_one_that_restarts_during_the_import_of_a_directory() {
    restart_during_import("--app shop --dir storage", "storage.app.db");
}

fn restart_during_import(layout: &str, database: &str) {
    let mut shops = [1, 2, 3].map(Shop::new);
    let flags = founder_flags(&shops, layout);
    shops[0].fill("real");
    stock(&shops[0].path("app.db"), "CREATE TABLE large AS SELECT zeroblob(30000000)").unwrap();
    for (shop, id) in shops.iter_mut().zip(1..) {
        shop.start(&format!("{flags} --node-id {id}"));
    }
    shops[1].wait("the import", || shops[1].data_dir.join("db").join(database).exists());
    shops[0].stop();
    shops[1].wait("the others", || {
        shops[1].log().contains("waiting for the other") || shops[1].log().contains("serves")
    });
    shops[0].start(&format!("{flags} --node-id 1"));
    check_data(&shops, layout);
}

#[test]
fn simultaneous_first_starts_serve_the_data() {
    let mut rng = Rng::new(seed());
    let rounds = if is_long("QUIRE_FIRST_STARTS") { 20 } else { 1 };
    let mut layouts = LAYOUTS;
    rng.shuffle(&mut layouts);
    for layout in layouts.into_iter().cycle().take(rounds) {
        let is_slow = rng.chance(300);
        found_cluster(&mut rng, layout, is_slow);
    }
}

/// The databases are in a directory of replicated files, but must not be set aside as files.
#[test]
fn a_late_machine_imports_the_databases_that_the_cluster_lacks() {
    let [mut first, mut late] = [1, 2].map(Shop::new);
    first.start(RAILS);
    first.wait_printed("serves []");
    stock(&late.path("tenant.db"), "CREATE TABLE t AS SELECT 'tenant' x").unwrap();
    late.join(&first, RAILS);
    let tenant = first.path("tenant.db");
    first.wait("the tenant", || {
        tenant.exists() && stock(&tenant, "SELECT x FROM t").is_ok_and(|it| it == "tenant")
    });
    late.wait_status("files on node");
    assert!(!late.status().contains("aside"), "{}", late.status());
}

/// A takeover must not set it aside as a file.
#[test]
fn a_database_in_the_place_of_a_standbys_link_stays_there() {
    let [mut active, mut standby] = [1, 2].map(Shop::new);
    active.fill("real");
    active.start(RAILS);
    active.wait_printed("serves ['real']");
    standby.join(&active, RAILS);
    standby.wait_file("upload", "real");
    let other = standby.dir.join("other.db");
    stock(&other, "CREATE TABLE orders AS SELECT 'other' item").unwrap();
    fs::rename(&other, standby.path("app.db")).unwrap();
    // A takeover makes each standby compare all its files.
    active.stop();
    active.start(RAILS);
    standby.wait_printed("app.db is another database than the cluster's");
    assert_eq!(stock(&standby.path("app.db"), ORDERS).unwrap(), "other");
    assert!(!standby.log().contains("serves"));
}
