//! What any release has stored opens whole. These tests build no release: `tests/golden/freeze.py` has frozen its data,
//! with a record of what it had acknowledged. They stop all, upgrade and start, and then continue to write.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod app;
mod cluster;
mod copies;
mod frozen;

use quire_tests::released::PREVIOUS;

/// Defines a module for each release, with a test for each of these functions.
macro_rules! releases {
    ($($module:ident = $commit:literal: $($test:ident),+;)+) => {
        const RELEASES: &[&str] = &[$($commit),+];

        $(mod $module {
            $(#[test]
            fn $test() {
                if quire_tests::crash::have_app() {
                    super::$test($commit);
                }
            })+
        })+
    };
}

use app::{app_runs, lock_files_stay_on_their_machine};
use cluster::{cluster_opens, encrypted_cluster_opens, lent_vote_returns, stale_replica_is_repaired};
use copies::{archive_restores, backups_load, encrypted_archive_restores};

releases! {
    // These two commits precede 0.1.0, and report its version.
    of_427364e = "427364e": cluster_opens, backups_load;
    of_67ea524 = "67ea524": cluster_opens, backups_load, archive_restores, app_runs;
    of_0_1_0 = "ed28026": cluster_opens, backups_load, archive_restores, app_runs, stale_replica_is_repaired;
    of_0_2_0 = "8ade02e": cluster_opens, backups_load, archive_restores, app_runs, lent_vote_returns;
    of_0_3_0 = "5fdd0aa": cluster_opens, backups_load, archive_restores, app_runs, lock_files_stay_on_their_machine;
    of_0_4_0 = "69c8393": cluster_opens, backups_load, archive_restores, app_runs;
    of_0_5_0 = "7c38fc1": cluster_opens, backups_load, archive_restores, app_runs;
    of_0_6_0 = "6f477f4": cluster_opens, backups_load, archive_restores, app_runs,
        encrypted_cluster_opens, encrypted_archive_restores;
    of_0_7_0 = "6d64f2b": cluster_opens, backups_load, archive_restores, app_runs,
        encrypted_cluster_opens, encrypted_archive_restores;
}

#[test]
fn the_previous_release_is_frozen() {
    let is_frozen = RELEASES.iter().any(|commit| PREVIOUS.starts_with(commit));
    assert!(is_frozen, "run tests/golden/freeze.py for {PREVIOUS}, and add it to this file");
}
