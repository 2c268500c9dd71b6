//! A pair of the last release without a witness is upgraded, turns that setting on, and fails over.

use super::{Site, upgrade_with};
use quire_tests::admin::{quire, quire_fails};
use quire_tests::chaos::store::Store;
use quire_tests::chaos::verdict::require_tolerance;
use quire_tests::{Programs, for_each_release, programs, retry};

for_each_release!(from_69c8393 = "69c8393": the_command_needs_both_upgrades, the_flag_waits_for_both_upgrades);

fn the_command_needs_both_upgrades(released: &Programs) {
    upgrade_with(released, 2, &Store::server(None).unwrap(), |site| {
        let [old, new] = [1, 2].map(|id| site.test.node(id).http.clone());
        let turn_on = |http| ["config", "set", "witness", "on", "--http-addr", http];
        site.upgrade_machine(2);
        under_each_leader(site, || {
            quire_fails(&turn_on(&old));
            let refused = retry(|| {
                let refusal = quire_fails(&turn_on(&new));
                anyhow::ensure!(refusal.contains("upgrade"), "{refusal}");
                Ok(())
            });
            refused.unwrap();
        });
        site.upgrade_machine(1);
        site.wait("the setting", |_| quire(&turn_on(&new)).status.success());
        fail_over(site);
    });
}

fn the_flag_waits_for_both_upgrades(released: &Programs) {
    upgrade_with(released, 2, &Store::server(None).unwrap(), |site| {
        site.test.node_mut(1).flags.push("--witness".into());
        site.upgrade_machine(1);
        let new = site.test.node(1).http.clone();
        under_each_leader(site, || assert!(require_tolerance(&new).is_err()));
        site.upgrade_machine(2);
        fail_over(site);
    });
}

/// The app must still write after each call, with both voters.
fn under_each_leader(site: &mut Site<'_>, check: impl Fn()) {
    for leader in [1, 2] {
        site.test.wait_voters(&[1, 2]);
        site.test.make_leader(leader);
        check();
        site.wait_uploads();
    }
}

/// Kills the app's machine, and restarts it once the other has taken uploads.
fn fail_over(site: &mut Site<'_>) {
    let active = site.wait_uploads();
    retry(|| require_tolerance(&site.test.node(active).http)).unwrap();
    site.test.kill(active);
    site.commands.remove(&active);
    site.wait_uploads();
    site.test.start_node(active);
    retry(|| require_tolerance(&site.test.node(active).http)).unwrap();
    site.start_command(active, &programs().quire);
}
