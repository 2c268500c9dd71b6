//! `quire manual` has every page of `docs`, and every page and section that anything cites.

use crate::markdown::Page;
use quire_tests::{package_file, programs};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// What the program embeds.
const SOURCES: [&str; 3] = ["docs", "CHANGELOG.md", "SECURITY.md"];

/// Runs `quire manual` far from the repository.
fn run(arguments: &str) -> Output {
    let mut command = Command::new(&programs().quire);
    command.arg("manual").args(arguments.split_whitespace()).current_dir("/").output().unwrap()
}

fn manual(arguments: &str) -> String {
    let output = run(arguments);
    assert!(output.status.success(), "quire manual {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn refusal(arguments: &str) -> String {
    let output = run(arguments);
    assert!(output.status.code() == Some(1) && output.stdout.is_empty(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// The path and the content of each text file at or below `path`.
fn texts(path: &Path) -> Vec<(PathBuf, String)> {
    if path.ends_with("node_modules") || path.ends_with("target") {
        Vec::new()
    } else if path.is_dir() {
        path.read_dir().unwrap().flat_map(|entry| texts(&entry.unwrap().path())).collect()
    } else {
        let text = String::from_utf8(std::fs::read(path).unwrap());
        Vec::from_iter(text.ok().map(|text| (path.to_owned(), text)))
    }
}

/// The path in the repository and the Markdown of each page.
fn pages() -> Vec<(String, String)> {
    let top = package_file("..");
    let files = SOURCES.into_iter().flat_map(|path| texts(&top.join(path)));
    let files = files.map(|(path, text)| (path.strip_prefix(&top).unwrap().display().to_string(), text));
    files.filter(|(path, _)| path.ends_with(".md")).collect()
}

/// The arguments of each `quire manual …` in backticks, without placeholders such as PAGE.
fn citations(text: &str) -> Vec<String> {
    // A string or a paragraph may continue on the next line.
    let words = Vec::from_iter(text.split_whitespace().filter(|word| !["\\", "///", "//!"].contains(word)));
    let is_placeholder = |word: &&str| word.chars().all(|c| c.is_ascii_uppercase() || "[]".contains(c));
    let mut found = Vec::new();
    for rest in words.join(" ").split("`quire manual ").skip(1) {
        let arguments = rest.split('`').next().unwrap().split(' ');
        found.push(Vec::from_iter(arguments.take_while(|word| !is_placeholder(word))).join(" "));
    }
    found
}

#[test]
fn every_cited_page_and_section_exists() {
    let mut cited = BTreeSet::new();
    for folder in ["node", "vfs", "raft", "packaging", "docs", "README.md", "CHANGELOG.md"] {
        for (_, text) in texts(&package_file("..").join(folder)) {
            cited.extend(citations(&text));
        }
    }
    assert!(cited.contains("pair stores"), "the search misses citations: {cited:?}");
    // The links between the pages, as the command prints them.
    for (path, _) in pages() {
        let text = manual(&path);
        let links = text.lines().filter_map(|line| line.strip_prefix('[')?.split_once("] quire manual "));
        cited.extend(links.map(|(_, arguments)| arguments.to_owned()));
    }
    assert!(cited.contains("cluster monitor"), "the search misses links: {cited:?}");
    for (_, rules) in texts(&package_file("../packaging/helm/quire/alerts.yaml")) {
        cited.extend(rules.lines().filter_map(|line| Some(line.split_once("runbook_url: ")?.1.to_owned())));
    }
    for arguments in cited {
        manual(&arguments);
    }
}

#[test]
fn no_message_or_help_cites_a_file_of_the_repository() {
    let names_page = |line: &str| line.contains("docs/") || line.contains(".md#");
    let mut wrong = Vec::new();
    for folder in ["node", "vfs/src", "raft/src"] {
        for (path, text) in texts(&package_file("..").join(folder)) {
            let is_comment = |line: &str| ["//", "#", "* "].iter().any(|start| line.starts_with(start));
            if !path.ends_with("cli/manual/pages.rs") {
                let lines = text.lines().map(str::trim).filter(|line| !is_comment(line) && names_page(line));
                wrong.extend(lines.map(|line| format!("{}: {line}", path.display())));
            }
        }
    }
    // Some comments become help, which the man pages have in full.
    let man_pages = tempfile::tempdir().unwrap();
    assert!(Command::new(&programs().quire).arg("man").arg(man_pages.path()).status().unwrap().success());
    for (_, text) in texts(man_pages.path()) {
        wrong.extend(text.lines().filter(|line| names_page(line)).map(str::to_owned));
    }
    assert!(wrong.is_empty(), "cite `quire manual PAGE SECTION` instead:\n{}", wrong.join("\n"));
}

/// This also fails if two pages have the same name.
#[test]
fn every_page_is_listed_and_printed_with_all_its_code_and_words() {
    let list = manual("") + &manual("decisions");
    for (path, markdown) in pages() {
        let text = manual(&path);
        let title = markdown.lines().next().unwrap();
        assert!(text.starts_with(title), "{path} has the name of another page");
        assert!(!text.contains('\x1b'), "{path} has styles in a pipe");
        let entry = match path.strip_prefix("docs/decisions/0") {
            Some(rest) => format!("quire manual decisions/0{}", &rest[..3]),
            None => title[1..].to_owned(),
        };
        assert!(list.contains(&entry), "{path} is not listed");
        for block in Page::read(&path).blocks.iter().filter(|block| !block.text.starts_with(' ')) {
            assert!(text.contains(&block.text), "{path} lacks this code:\n{}", block.text);
        }
        let printed = BTreeSet::from_iter(text.split(|c: char| !c.is_alphabetic()));
        // What follows `](` is a link's target.
        let mut pieces = markdown.split("](");
        let first = pieces.next();
        let prose = first.into_iter().chain(pieces.filter_map(|piece| Some(piece.split_once(')')?.1)));
        for word in prose.flat_map(|piece| piece.split(|c: char| !c.is_alphabetic())) {
            assert!(printed.contains(word), "{path} lacks the word {word}");
        }
    }
}

/// The tests in containers skip the image's build stage.
#[test]
fn the_image_is_built_with_all_pages() {
    let read = |path: &str| std::fs::read_to_string(package_file(path)).unwrap();
    assert!(read("../node/build.rs").contains(&format!("= {SOURCES:?};")), "update SOURCES");
    let recipe = read("../packaging/container/Containerfile");
    let copied = Vec::from_iter(
        recipe.lines().filter(|line| line.starts_with("COPY ")).flat_map(str::split_whitespace),
    );
    for source in SOURCES {
        assert!(copied.contains(&source), "the Containerfile must copy {source}");
    }
}

#[test]
fn a_section_ends_at_the_next_heading_of_its_level() {
    let section = manual("alerts quirenoleader");
    assert!(section.starts_with("## QuireNoLeader\n") && section.matches("## ").count() == 1, "{section}");
    assert!(section.ends_with("quire manual alerts\n"), "{section}");
    for spelling in ["Alerts QuireNoLeader", "alerts#quirenoleader", "docs/alerts.md#quirenoleader"] {
        assert_eq!(manual(spelling), section);
    }
    assert!(manual("archive encryption").contains("\n### Server-side encryption\n"));
    // A comment in a code block is no heading.
    let backup = manual("backup Take a backup");
    assert!(backup.contains("\n# On any node\nquire backup"), "{backup}");
    assert_eq!(manual("backup take-a-backup"), backup);
}

#[test]
fn a_wrong_name_gets_the_nearest_ones() {
    for (wrong, nearest) in [
        ("kubernets", "kubernetes"),
        ("guides/pairs.md", "pair"),
        ("seaweedfs", "pair"),
        ("stores", "pair stores"),
        ("pair store", "pair stores"),
        ("pair survivor", "pair the-survivors-disk-is-lost"),
    ] {
        let message = refusal(wrong);
        assert!(message.contains(&format!("\n  quire manual {nearest}\n")), "{message}");
    }
    assert!(refusal("xyzzy").ends_with("`quire manual` lists all pages\n"));
    assert!(refusal("pair xyzzy").contains("\n  stores\n"));
}
