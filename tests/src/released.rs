//! The programs of the previous release, which must interoperate with the current build.
//!
//! They are built from this repository's own history, once, under `target/released`, with the crates from elsewhere that
//! today's build has compiled: by today's lock file and profiles, and with the features that today's programs have turned
//! on. So little but the workspace's own crates is left to compile. A release keeps only its own SQLite and openraft.
//! When the programs are there, what they were built from and with is deleted.

use crate::crash::have_app;
use crate::hosts::skip;
use crate::toolchains::{cargo, run_step};
use crate::{Programs, programs};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The commit of the previous release.
pub const PREVIOUS: &str = "6d64f2b4290fb46cde8290c2d4717b5c9db68031";

/// Whether a release keeps the version of this crate that it was released with.
fn is_kept(name: &str) -> bool {
    name.starts_with("openraft") || ["quorum-set", "rusqlite", "libsqlite3-sys"].contains(&name)
}

/// The programs of the previous release, with the fault points of the end-to-end tests. `None`, for a test to skip, if
/// this machine lacks their commit or what the tests' apps need.
pub fn previous() -> Option<&'static Programs> {
    static PROGRAMS: OnceLock<Option<Programs>> = OnceLock::new();
    PROGRAMS.get_or_init(|| (have_app() && have_previous_commit()).then(|| build().unwrap())).as_ref()
}

/// Whether the repository has that commit, which a source archive or a shallow clone lacks. With `CI=true` it must have.
pub fn have_previous_commit() -> bool {
    let is_there = git().args(["cat-file", "-e", PREVIOUS]).output().is_ok_and(|it| it.status.success());
    if !is_there {
        skip(&format!("commit {PREVIOUS} isn't in this repository's history: git fetch --unshallow"));
    }
    is_there
}

/// Puts the previous release's files in a directory.
pub fn check_out(directory: &Path) -> anyhow::Result<()> {
    let archive = tempfile::NamedTempFile::new()?;
    run_step(git().args(["archive", "--format=tar", "-o"]).arg(archive.path()).arg(PREVIOUS))?;
    run_step(Command::new("tar").arg("-xf").arg(archive.path()).arg("-C").arg(directory))
}

fn build() -> io::Result<Programs> {
    // Such as `target/debug`.
    let today = programs().quire.parent().unwrap();
    let home = today.with_file_name("released").join(PREVIOUS).join(today.file_name().unwrap());
    std::fs::create_dir_all(&home)?;
    // Another test may be building them.
    let turn = File::create(home.join("lock"))?;
    turn.lock()?;
    let built = Programs { quire: home.join("quire"), extension: home.join("libquire_vfs.so") };
    if built.quire.exists() && built.extension.exists() {
        return Ok(built);
    }
    let scratch = home.join("build");
    let (source, target) = (scratch.join("source"), scratch.join("target"));
    if scratch.exists() {
        std::fs::remove_dir_all(&scratch)?;
    }
    std::fs::create_dir_all(&source)?;
    check_out(&source).map_err(io::Error::other)?;
    let profile = target.join(today.file_name().unwrap());
    take_dependencies(today, &profile)?;
    build_as_today(&source)?;
    let mut build = cargo();
    build.args(["build", "--quiet", "--manifest-path"]).arg(source.join("Cargo.toml"));
    // The tests' crate enables the fault points.
    build.args([
        "-p",
        "quire-node",
        "-p",
        "quire-vfs",
        "-p",
        "quire-tests",
        "-p",
        "as-today",
        "--lib",
        "--bin",
        "quire",
    ]);
    build.arg("--target-dir").arg(&target);
    build.args(["--profile", crate::profile_of(today)]).env("CARGO_INCREMENTAL", "0");
    run_step(&mut build).unwrap_or_else(|why| panic!("the released programs don't build: {why}"));
    for program in [&built.extension, &built.quire] {
        std::fs::rename(profile.join(program.file_name().unwrap()), program)?;
    }
    std::fs::remove_dir_all(&scratch)?;
    Ok(built)
}

fn git() -> Command {
    let mut git = Command::new("git");
    // A checkout that belongs to another user, as in containers, is this one all the same.
    git.args(["-c", "safe.directory=*", "-C"]).arg(crate::package_file(".."));
    git
}

/// Has cargo choose the versions, features and profiles of today for the crates of a commit.
fn build_as_today(source: &Path) -> io::Result<()> {
    let today = crate::package_file("..");
    let lock = |dir: &Path| std::fs::read_to_string(dir.join("Cargo.lock"));
    std::fs::write(source.join("Cargo.lock"), merge_locks(&lock(&today)?, &lock(source)?))?;
    let manifest = |dir: &Path| std::fs::read_to_string(dir.join("Cargo.toml"));
    let (released, now) = (manifest(source)?, manifest(&today)?);
    let profiles = |text: &str| text.find("[profile.").unwrap();
    let members = released[..profiles(&released)].replacen("members = [", "members = [\"as-today\", ", 1);
    std::fs::write(source.join("Cargo.toml"), members + &now[profiles(&now)..])?;

    // A crate that depends on all of them, with the features that they have.
    let mut tree = cargo();
    tree.args([
        "tree",
        "--workspace",
        "--edges",
        "normal,build",
        "--prefix",
        "none",
        "--no-dedupe",
        "--format",
        "{p}|{f}",
    ]);
    let output = tree.arg("--manifest-path").arg(today.join("Cargo.toml")).output()?;
    let lines = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut features: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for (package, chosen) in lines.lines().filter_map(|line| line.split_once('|')) {
        let mut words = package.split(' ');
        if let (Some(name), Some(version)) = (words.next(), words.next())
            && !name.starts_with("quire-")
            && !is_kept(name)
        {
            let version = version.trim_start_matches('v').split('+').next().unwrap_or_default();
            features.entry((name, version)).or_default().insert(chosen);
        }
    }
    let mut crates = String::from("[package]\nname = \"as-today\"\nedition = \"2024\"\n\n[dependencies]\n");
    for (number, ((name, version), chosen)) in features.iter().enumerate() {
        // Where a build script uses the same crate with other features, cargo finds both by itself.
        let Some(chosen) = chosen.first().filter(|_| chosen.len() == 1) else { continue };
        let chosen: Vec<_> = chosen.split(',').filter(|feature| !feature.is_empty()).collect();
        crates += &format!(
            "d{number} = {{ package = {name:?}, version = \"={version}\", default-features = false, features = {chosen:?} }}\n"
        );
    }
    let member = source.join("as-today");
    std::fs::create_dir_all(member.join("src"))?;
    std::fs::write(member.join("src/lib.rs"), "")?;
    std::fs::write(member.join("Cargo.toml"), crates)
}

/// Today's lock file, with a release's entries for the crates that it keeps. Without those, cargo would combine the
/// release's openraft with the newest of openraft's other crates.
fn merge_locks(today: &str, released: &str) -> String {
    const ENTRY: &str = "[[package]]\n";
    // An entry begins with `name = "NAME"`.
    let keeps = |entry: &&str| entry.split('"').nth(1).is_some_and(is_kept);
    let entries = today.split(ENTRY).filter(|entry| !keeps(entry)).chain(released.split(ENTRY).filter(keeps));
    entries.collect::<Vec<_>>().join(ENTRY)
}

/// Seeds a new build with another build's compiled dependencies. Cargo checks whether they are up to date.
fn take_dependencies(from: &Path, to: &Path) -> io::Result<()> {
    // Copy the fingerprints first: they mark an artifact as complete.
    for part in [".fingerprint", "build", "deps"] {
        copy(&from.join(part), &to.join(part), &|name| {
            !name.trim_start_matches("lib").starts_with("quire") && (part != "deps" || is_of_library(name))
        })?;
    }
    Ok(())
}

/// Beside libraries there are programs, all of them tests.
fn is_of_library(name: &str) -> bool {
    name.starts_with("lib") || name.ends_with(".d")
}

/// Copies what is wanted of a directory, with the times that cargo compares.
fn copy(from: &Path, to: &Path, is_wanted: &dyn Fn(&str) -> bool) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        if !is_wanted(&entry.file_name().to_string_lossy()) {
            continue;
        }
        let (source, target): (PathBuf, PathBuf) = (entry.path(), to.join(entry.file_name()));
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            copy(&source, &target, &|_| true)?;
        } else {
            std::fs::copy(&source, &target)?;
            File::options().append(true).open(&target)?.set_modified(metadata.modified()?)?;
        }
    }
    Ok(())
}
