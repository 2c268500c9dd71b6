//! `docs/internals/testing.md` cites a test for each claim, and the merge check runs one of them.

use crate::markdown::Page;
use quire_tests::package_file;
use std::path::Path;

/// The names of the `#[test]` functions below a directory.
fn tests_in(path: &Path) -> Vec<String> {
    if path.is_dir() {
        return path.read_dir().unwrap().flat_map(|entry| tests_in(&entry.unwrap().path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Vec::new();
    }
    let name = |item: &str| Some(item.split_once("fn ")?.1.split_once('(')?.0.to_owned());
    std::fs::read_to_string(path).unwrap().split("#[test]\n").skip(1).filter_map(name).collect()
}

/// Test names are sentences in snake case. Pragmas and settings are shorter.
fn is_test_name(span: &str) -> bool {
    span.matches('_').count() >= 3 && span.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
}

#[test]
fn every_cited_test_exists() {
    let tests = tests_in(&package_file("tests"));
    let mut cited = Page::read("docs/internals/testing.md").spans;
    cited.retain(|span| is_test_name(span));
    assert!(cited.len() > 20, "too few citations were found: {cited:?}");
    cited.retain(|name| !tests.contains(name));
    assert!(cited.is_empty(), "docs/internals/testing.md cites tests that don't exist: {cited:#?}");
}

#[test]
fn the_merge_check_has_a_test_of_each_claim() {
    let read = |name| std::fs::read_to_string(package_file(name)).unwrap();
    let (slow, page) = (read("slow.txt"), read("../docs/internals/testing.md"));
    let slow = slow.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let slow = Vec::from_iter(slow.filter_map(|path| path.rsplit("::").next()));
    // A claim is an item of a list, or a row of a table.
    for claim in page.split("\n- ").flat_map(|item| item.split("\n| ")) {
        let cited = Vec::from_iter(claim.split('`').filter(|span| is_test_name(span)));
        let is_left_out = !cited.is_empty() && cited.iter().all(|name| slow.contains(name));
        assert!(!is_left_out, "tests/slow.txt lists all tests of this claim: {claim}");
    }
}
