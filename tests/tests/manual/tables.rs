//! The manual's tables of metrics, settings and exit statuses list all that the product has, and nothing else.

use quire_node_engine::config::shared;
use quire_tests::cluster::TestCluster;
use quire_tests::{admin, http, package_file};
use std::collections::BTreeSet;
use std::fmt::Debug;

fn read(path: &str) -> String {
    std::fs::read_to_string(package_file("..").join(path)).unwrap()
}

/// The first two cells, without backticks, of each row in the tables whose first column has this heading.
fn rows(page: &str, heading: &str) -> Vec<(String, String)> {
    let text = read(&format!("docs/reference/{page}")).replace('`', "");
    let tables = text.split("\n\n").filter(|table| table.starts_with(&format!("| {heading} |")));
    let cells = |row: &str| {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        (cells[1].to_owned(), cells[2].to_owned())
    };
    tables.flat_map(|table| table.lines().skip(2)).map(cells).collect()
}

#[track_caller]
fn assert_same<T: Ord + Debug>(documented: impl IntoIterator<Item = T>, actual: impl IntoIterator<Item = T>) {
    let (documented, actual) = (BTreeSet::from_iter(documented), BTreeSet::from_iter(actual));
    assert!(!actual.is_empty());
    let missing = Vec::from_iter(actual.difference(&documented));
    let stale = Vec::from_iter(documented.difference(&actual));
    assert!(documented == actual, "the manual lacks {missing:?}, and the product lacks {stale:?}");
}

#[test]
fn the_table_of_metrics_is_complete() {
    let rows = rows("metrics.md", "metric");
    let documented =
        Vec::from_iter(rows.iter().map(|(name, kind)| (name.split('{').next().unwrap(), kind.as_str())));
    // A node exports some metrics only with certain settings, so the names come from the source.
    let source = read("node/crates/server/src/api/metrics.rs");
    let names = source.split('"').filter(|text| text.starts_with("quire_"));
    assert_same(documented.iter().map(|(name, _)| *name), names);

    let test = TestCluster::start(1, &["--changes *"]);
    let exported = http::get(&test.node(1).http, "/metrics").body;
    let types =
        Vec::from_iter(exported.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')));
    assert_same(
        documented.into_iter().filter(|(name, _)| types.iter().any(|it| it.0 == *name)),
        types.clone(),
    );
}

#[test]
fn the_tables_of_settings_are_complete() {
    assert_same(
        rows("settings.md", "setting").into_iter().map(|(key, _)| key),
        shared::keys().map(String::from),
    );

    let help = String::from_utf8(admin::quire(&["node", "--help"]).stdout).unwrap();
    let flags =
        Vec::from_iter(help.lines().filter_map(|line| line.strip_prefix("      --")?.split(' ').next()));
    let rows = rows("settings.md", "flag");
    let documented =
        rows.iter().flat_map(|(cell, _)| cell.split(", ")).map(|flag| flag.trim_start_matches('-'));
    assert_same(documented, flags.iter().copied().filter(|flag| shared::check_key(flag).is_err()));
    // The page gives a rule for the variables, instead of their names.
    for flag in flags {
        let variable = format!("QUIRE_{}", flag.to_uppercase().replace('-', "_"));
        assert!(help.split([' ', '=', ']']).any(|word| word == variable), "--{flag} lacks {variable}");
    }
}

/// An error makes `main` exit 1. A command that reports a result instead builds its own `ExitCode`, and has a constant
/// `EXIT_…` for each status above 1.
#[test]
fn the_table_of_exit_statuses_is_complete() {
    let mut actual = Vec::new();
    let modules = package_file("../node/src/cli").read_dir().unwrap().map(|entry| entry.unwrap().path());
    let in_crates =
        ["bench", "shell", "terminal/src/pipe.rs"].map(|it| package_file("../node/crates").join(it));
    for path in modules.chain(in_crates) {
        let module = path.file_stem().unwrap().display().to_string();
        let files = [path.join("mod.rs"), path.join("src/lib.rs"), path];
        let Some(file) = files.iter().find(|file| file.is_file()) else { continue };
        for line in std::fs::read_to_string(file).unwrap().lines() {
            if let Some((_, status)) =
                line.split_once("const EXIT_").and_then(|it| it.1.split_once(": u8 = "))
            {
                actual.push((module.clone(), status.trim_end_matches(';').to_owned()));
            } else if line.contains("ExitCode::FAILURE")
                || line.contains("ExitCode::from(") && !line.contains("EXIT_")
            {
                actual.push((module.clone(), "1".to_owned()));
            }
        }
    }
    // All commands share the constants of `pipe.rs`, and the statuses of `main`, of clap and of signals.
    let (common, own): (Vec<_>, Vec<_>) = actual.into_iter().partition(|(module, _)| module == "pipe");
    let common =
        common.into_iter().map(|(_, status)| status).chain(["0", "1", "2", "128 + N"].map(String::from));
    assert_same(rows("exit-status.md", "status").into_iter().map(|(status, _)| status), common);
    // `quire run` exits with its app's status, and its exceptions have a table of their own.
    let (run, own): (Vec<_>, Vec<_>) = own.into_iter().partition(|(module, _)| module == "run");
    let run = run.into_iter().map(|(_, status)| status).chain(["128 + N".to_owned()]);
    assert_same(rows("exit-status.md", "case").into_iter().map(|(_, status)| status), run);
    let by_module = |(command, status): (String, _)| (command.rsplit(' ').next().unwrap().to_owned(), status);
    assert_same(rows("exit-status.md", "command").into_iter().map(by_module), own);
}
