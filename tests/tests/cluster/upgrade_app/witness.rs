//! A pair with a witness is upgraded, and fails over.

use super::{Site, upgrade_with};
use quire_tests::admin::quire;
use quire_tests::chaos::store::Store;
use quire_tests::chaos::verdict::require_tolerance;
use quire_tests::released::previous;
use quire_tests::retry;

#[test]
fn a_pair_fails_over_during_and_after_its_upgrade() {
    let Some(released) = previous() else { return };
    upgrade_with(released, 2, &Store::server(None).unwrap(), |site| {
        let http = site.test.node(1).http.clone();
        let turn_on = ["config", "set", "witness", "on", "--http-addr", &http];
        site.wait("the setting", |_| quire(&turn_on).status.success());
        for id in [2, 1] {
            retry(|| require_tolerance(&http)).unwrap();
            site.upgrade_machine(id);
            fail_over(site);
        }
    });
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
    let program = site.test.node(active).program.clone();
    site.start_command(active, &program);
}
