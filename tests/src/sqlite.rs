//! The SQLite versions under test: the oldest that Quire supports, the distribution's, and the newest in each of
//! two registries, as either may lag. `tests/sqlite/fetch` downloads them. `QUIRE_SQLITE="3.45.3 /src/sqlite3.c"` adds
//! releases and amalgamations.

use crate::hosts::{Host, Load, Program, skip};
use crate::toolchains::ProgramGroup;
use anyhow::anyhow;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

/// A SQLite that Python can run.
#[derive(Clone, Debug)]
pub struct Sqlite {
    /// Its version.
    pub version: String,
    /// A name for its databases. Two of them may have the same version, but not the same name.
    pub name: String,
    program: Program,
    /// The variable that makes Python find it, and its value; the distribution's needs none.
    search_path: Option<(&'static str, PathBuf)>,
}

impl Sqlite {
    /// All available versions. Prints them, and which are missing; with `CI=true` a missing one is a failure.
    pub fn all() -> Vec<Sqlite> {
        let more = std::env::var("QUIRE_SQLITE").unwrap_or_default();
        let usual = ["oldest", "distribution", "newest", "newest-library"];
        Sqlite::find(usual.into_iter().chain(more.split_whitespace()))
    }

    /// Those of them that replace the distribution's shared library, so that C programs can use them.
    pub fn libraries() -> Vec<Sqlite> {
        let more = std::env::var("QUIRE_SQLITE").unwrap_or_default();
        let amalgamations = more.split_whitespace().filter(|wanted| wanted.starts_with('/'));
        Sqlite::find(["oldest", "newest-library"].into_iter().chain(amalgamations))
    }

    fn find<'a>(wanted: impl Iterator<Item = &'a str>) -> Vec<Sqlite> {
        let found = wanted.enumerate().filter_map(|(number, wanted)| match Sqlite::get(wanted, number) {
            Ok(sqlite) => {
                println!("SQLite {} ({wanted})", sqlite.version);
                Some(sqlite)
            }
            Err(why) => {
                skip(&format!("SQLite ({wanted}): {why}"));
                None
            }
        });
        found.collect()
    }

    /// `wanted` is `distribution`, or an argument of `tests/sqlite/fetch`.
    fn get(wanted: &str, number: usize) -> anyhow::Result<Sqlite> {
        let (program, search_path) =
            if wanted == "distribution" { (Program::Python, None) } else { fetch(wanted)? };
        let mut sqlite = Sqlite { version: String::new(), name: String::new(), program, search_path };
        let module = if program == Program::Apsw {
            "import apsw; apsw.Connection.enable_load_extension; print(apsw.sqlite_lib_version())"
        } else {
            "import sqlite3; sqlite3.Connection.enable_load_extension; print(sqlite3.sqlite_version)"
        };
        sqlite.version = output_of(sqlite.command().args(["-c", module]))?;
        sqlite.name = format!("{number}-{}", sqlite.version);
        Ok(sqlite)
    }

    /// Starts an app with it.
    pub fn start(&self, load: Load) -> Host {
        Host::start_with_command(self.program, self.command(), load)
    }

    fn command(&self) -> Command {
        self.command_for(Program::Python.path())
    }

    /// A command that runs `program` with this SQLite. Only [`Sqlite::libraries`] also apply to C programs.
    pub fn command_for(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        if let Some((variable, search_path)) = &self.search_path {
            command.env(variable, search_path);
        }
        command
    }
}

type Found = (Program, Option<(&'static str, PathBuf)>);

fn fetch(wanted: &str) -> anyhow::Result<Found> {
    let group = ProgramGroup("sqlite");
    let found = output_of(Command::new(group.source("fetch")).arg(group.build_dir("")).arg(wanted))?;
    match found.split_once(' ') {
        Some(("sqlite3", search_path)) => {
            Ok((Program::Python, Some(("LD_LIBRARY_PATH", search_path.into()))))
        }
        Some(("apsw", search_path)) => Ok((Program::Apsw, Some(("PYTHONPATH", search_path.into())))),
        _ => Err(anyhow!("tests/sqlite/fetch printed {found:?}")),
    }
}

/// Runs a program and returns its stdout, or its stderr as the error.
fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().map_err(|error| anyhow!("{command:?}: {error}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(anyhow!(text(&output.stderr))) }
}
