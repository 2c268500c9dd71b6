//! Cases on three node processes. A cluster takes seconds to start, so the cases of a test share one. They share no
//! tables, and all of them run even if one fails. `CASES=a,b` runs only the cases of these names.

use super::{Fixture, api, bad_input, edge_cases, parameters, rqlite, statements, transactions};
use std::cell::LazyCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A case's path, and its function.
type Case = (&'static str, fn(&Fixture));

macro_rules! cases {
    ($($case:path),+ $(,)?) => { &[$((stringify!($case), $case)),+] };
}

fn run(cases: &[Case]) {
    let selection = std::env::var("CASES").ok();
    let is_selected = |path: &str| {
        let name = path.rsplit("::").next();
        selection.as_ref().is_none_or(|names| names.split(',').any(|selected| Some(selected) == name))
    };
    let fixture = LazyCell::new(Fixture::three_nodes);
    let mut failed = Vec::new();
    for &(path, case) in cases.iter().filter(|(path, _)| is_selected(path)) {
        let fixture = &*fixture;
        if catch_unwind(AssertUnwindSafe(|| quire_tests::step(path, || case(fixture)))).is_err() {
            failed.push(path);
        }
    }
    assert!(failed.is_empty(), "failed cases: {failed:?}\n{}", fixture.cluster().cluster.logs(15));
}

#[test]
fn followers_respond_like_a_single_node() {
    run(cases![
        statements::reads_and_writes_in_one_request,
        statements::settings_end_with_their_request,
        transactions::queued_writes_keep_their_order,
        transactions::queued_writes_fail_independently,
        transactions::interactive,
        parameters::blobs_as_literals,
        parameters::columns_with_their_tables,
        parameters::flushed_queues,
        rqlite::miscellaneous,
        rqlite::exact_responses,
        rqlite::numbers,
        rqlite::loads,
        api::example_requests,
        api::output_options,
        api::timeouts,
        api::queues,
        api::console_pages,
        api::statements_end_where_sqlite_ends_them,
        api::plain_text_requests,
        api::databases,
        edge_cases::headers,
        edge_cases::urls,
        edge_cases::unbalanced_transaction_statements,
        edge_cases::complete_transactions,
        edge_cases::no_access_to_other_files,
        bad_input::forbidden_statements,
        bad_input::bad_bodies,
    ]);
}

#[test]
fn requests_are_routed_and_batched() {
    run(cases![
        statements::writes_anywhere,
        statements::reads,
        statements::batched_requests_keep_their_results,
        statements::queued_requests_share_log_entries,
        transactions::interactive_anywhere,
        api::redirects,
        api::read_levels,
    ]);
}

#[test]
fn cluster_endpoints() {
    run(cases![
        statements::metrics,
        rqlite::debug_vars,
        api::status_endpoints,
        api::readiness,
        api::status_codes,
        api::backups,
        api::snapshots,
        // Last: if it fails, another node may lead.
        api::leader_transfer,
    ]);
}

#[test]
fn large_requests_and_slow_clients() {
    run(cases![
        bad_input::large_requests,
        edge_cases::oversized_responses,
        edge_cases::times_out_behind_others,
        edge_cases::abandoned_writes,
        edge_cases::abandoned_statements_in_transactions,
        bad_input::slow_clients,
    ]);
}
