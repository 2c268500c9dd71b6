//! `--file`: an app's definition in TOML.
//!
//! The file is only another way to give flags. Its keys are looked up in the command's definition, and become words of the
//! command line, which clap then parses as a whole. So a new flag is a key at once, with the same checks.

mod document;
#[cfg(test)]
mod tests;

use anyhow::Context as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args as _, Command, FromArgMatches as _};
use document::{AppDocument, FlagEntry};
use quire_node_run::RunConfig;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::path::{Component, Path, PathBuf};

/// The switches that are on unless the file turns them off.
const SAFE_DEFAULTS: [&str; 3] = ["single", "restart", "local-auth"];
/// The paths that each release of the app resolves again, and that therefore stay relative.
const APP_PATHS: [&str; 3] = ["db", "dir", "files"];

/// What a file says beyond flags.
#[derive(Clone, Debug)]
pub struct AppFile {
    /// The file's directory, with the links that the user has named.
    pub directory: PathBuf,
    /// Its `run_as`, which is no flag of `quire run`.
    pub run_as: Option<String>,
    /// Whether `--local-auth` is only the file's default.
    pub implies_local_auth: bool,
    pub sidecars: Vec<SidecarSpec>,
}

/// A worker or a job. Units and invitations store it as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SidecarSpec {
    /// The name of its table.
    pub name: String,
    /// Its own flags for `quire run`.
    pub flags: Vec<String>,
    pub command: Vec<String>,
    /// A job's value of `OnCalendar=`; `None` for a worker.
    pub schedule: Option<String>,
}

impl SidecarSpec {
    /// Its name in the cluster, where another app may have a worker of the same name.
    pub(crate) fn full_name(&self, app: &str) -> String {
        format!("{app}.{}", self.name)
    }

    /// The arguments of its `quire run`.
    pub(crate) fn arguments(&self, app: &str) -> Vec<String> {
        let mut words = vec![format!("--with={app}"), format!("--app={}", self.full_name(app))];
        if self.schedule.is_none() {
            words.push("--restart".into());
        }
        [words, self.flags.clone(), vec!["--".into()], self.command.clone()].concat()
    }

    /// The same, parsed.
    pub(crate) fn config(&self, app: &str) -> anyhow::Result<RunConfig> {
        let run = RunConfig::augment_args(Command::new("run").no_binary_name(true));
        Ok(RunConfig::from_arg_matches(&run.try_get_matches_from(self.arguments(app))?)?)
    }
}

/// Parses a command line together with the file that it names, if any.
pub(super) fn parse(
    definition: Command,
    words: &[OsString],
) -> clap::error::Result<(ArgMatches, Option<AppFile>)> {
    let Some(line) = CommandLine::with_file(&definition, words) else {
        return Ok((definition.try_get_matches_from(words)?, None));
    };
    line.parse().map_err(|error| {
        error.downcast().unwrap_or_else(|error| {
            let text = format!("{}: {error:#}\n", line.path.display());
            clap::Error::raw(ErrorKind::InvalidValue, quire_node_util::escape::visible(&text))
        })
    })
}

/// A command line with `--file`.
struct CommandLine<'a> {
    definition: &'a Command,
    /// Its words before any `--`.
    flags: &'a [OsString],
    /// The app's command, if it has one.
    command: &'a [OsString],
    /// What it and the environment give the subcommand.
    given: ArgMatches,
    is_install: bool,
    path: PathBuf,
}

impl<'a> CommandLine<'a> {
    fn with_file(definition: &'a Command, words: &'a [OsString]) -> Option<CommandLine<'a>> {
        let mut parts = words.splitn(2, |word| word == "--");
        let (flags, command) = (parts.next()?, parts.next().unwrap_or_default());
        flags.iter().find(|word| *word == "--file" || word.as_encoded_bytes().starts_with(b"--file="))?;
        // Required flags may still be missing.
        let partial = definition.clone().ignore_errors(true).try_get_matches_from(words).ok()?;
        let (given, is_install) = match partial.subcommand()? {
            ("run", run) => (run.clone(), false),
            ("service", service) => (service.subcommand_matches("install")?.clone(), true),
            _ => return None,
        };
        let path = given.get_one::<PathBuf>("file")?.clone();
        Some(CommandLine { definition, flags, command, given, is_install, path })
    }

    fn parse(&self) -> anyhow::Result<(ArgMatches, Option<AppFile>)> {
        let here = quire_node_run::working_directory().unwrap_or_default();
        let text = quire_node_util::text::read(&self.path)?;
        let directory = directory_of(&here.join(&self.path))?;
        let (all, own) = (self.arguments(true), self.arguments(self.is_install));
        let document = AppDocument::parse(&text, &all)?;
        let command = self.choose_command(&document)?;

        let is_open = |name: &str| own.iter().any(|arg| arg.get_long() == Some(name) && !self.is_given(arg));
        let defaults = SAFE_DEFAULTS.into_iter().filter(|name| is_open(name) && document.get(name).is_none());
        let defaults = Vec::from_iter(defaults);
        let mut words = Vec::from_iter(defaults.iter().map(|name| OsString::from(format!("--{name}"))));
        let entries = Vec::from_iter(document.entries.iter().filter(|entry| is_open(entry.name())));
        for entry in &entries {
            words.extend(entry.words(&directory));
        }
        if self.is_install && is_open("chdir") {
            words.push(flag("chdir", directory.as_os_str()));
        }
        if !self.is_install {
            words.extend(self.absolute_paths(&own, &here));
        }

        let matches =
            self.matches(&words, &command).map_err(|error| self.blame(error, &entries, &command))?;
        let file = AppFile {
            directory,
            run_as: document.get("run-as").and_then(FlagEntry::text).map(String::from),
            implies_local_auth: defaults.contains(&"local-auth"),
            sidecars: document.sidecars,
        };
        Ok((matches, Some(file)))
    }

    fn choose_command(&self, document: &AppDocument<'_>) -> anyhow::Result<Vec<OsString>> {
        match (&document.command[..], self.command) {
            ([], []) => {
                anyhow::bail!("it has no command; add a line such as command = [\"python3\", \"app.py\"]")
            }
            ([], given) => Ok(given.to_vec()),
            (own, []) => Ok(own.iter().map(OsString::from).collect()),
            // A migration would wait as a standby, and take the app's place in a failover.
            _ => anyhow::bail!(
                "it has the app's command. To run another beside the app: quire run --with APP -- COMMAND"
            ),
        }
    }

    /// The flags of `quire service install`, or of `quire run`.
    fn arguments(&self, of_install: bool) -> Vec<&'a Arg> {
        let path: &[&str] = if of_install { &["service", "install"] } else { &["run"] };
        let command = path.iter().try_fold(self.definition, |parent, name| parent.find_subcommand(name));
        command.into_iter().chain([self.definition]).flat_map(Command::get_arguments).collect()
    }

    /// Whether a flag overrides the file. The shell's variables don't become settings of a service.
    fn is_given(&self, arg: &Arg) -> bool {
        match self.given.value_source(arg.get_id().as_str()) {
            Some(ValueSource::CommandLine) => true,
            Some(ValueSource::EnvVariable) => !self.is_install,
            _ => false,
        }
    }

    /// Repeats the flags whose paths are relative to the shell's directory, which `quire run` leaves.
    fn absolute_paths(&self, arguments: &[&Arg], here: &Path) -> Vec<OsString> {
        let mut words = Vec::new();
        for arg in arguments {
            for value in self.given.get_raw(arg.get_id().as_str()).into_iter().flatten() {
                if let (Some(name), Some(path)) = (arg.get_long(), anchored(arg, value, here)) {
                    words.push(flag(name, path.as_os_str()));
                }
            }
        }
        words
    }

    fn matches(&self, added: &[OsString], command: &[OsString]) -> clap::error::Result<ArgMatches> {
        let words = [self.flags, added, &["--".into()], command].concat();
        self.definition.clone().args_override_self(true).try_get_matches_from(words)
    }

    /// If a required flag is missing, names its key, and the line that requires it.
    fn blame(&self, error: clap::Error, entries: &[&FlagEntry<'_>], command: &[OsString]) -> anyhow::Error {
        let Some(missing) = missing_flags(&error).first() else { return error.into() };
        let needs_it = |words: &[OsString]| {
            self.matches(words, command).is_err_and(|error| missing_flags(&error).contains(missing))
        };
        // Such as `--app-addr <HOST:PORT>`, or `<--listen <ADDR>|--health <URL>>`.
        let names = missing.split(['<', '|', ' ', '[']).filter_map(|word| word.strip_prefix("--"));
        let keys = Vec::from_iter(names).join(" or ").replace('-', "_");
        match entries.iter().find(|entry| needs_it(&entry.words(Path::new("")))) {
            Some(entry) if !needs_it(&[]) => {
                anyhow::anyhow!("line {}: {} needs {keys}", entry.line, entry.key())
            }
            _ => anyhow::anyhow!("it lacks {keys}; add that key, or give it as a flag"),
        }
    }
}

fn missing_flags(error: &clap::Error) -> &[String] {
    match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::MissingRequiredArgument, Some(ContextValue::Strings(flags))) => flags,
        _ => &[],
    }
}

/// One word, so that a value can't be taken for a flag.
fn flag(name: &str, value: &OsStr) -> OsString {
    let mut word = OsString::from(format!("--{name}="));
    word.push(value);
    word
}

/// The value as a path from `base`, if it is a path that must not depend on the working directory.
fn anchored(arg: &Arg, value: &OsStr, base: &Path) -> Option<PathBuf> {
    let is_path = match arg.get_long()? {
        "archive" | "restore-from" => value.as_encoded_bytes().starts_with(b"."),
        name if APP_PATHS.contains(&name) => false,
        _ => takes_path(arg) && !Path::new(value).starts_with("~"),
    };
    is_path.then(|| base.join(value).components().collect())
}

fn takes_path(arg: &Arg) -> bool {
    arg.get_value_names().is_some_and(|names| names == ["FILE"] || names == ["DIR"])
}

/// A file's directory. Links stay, unless a `..` follows them: systemd refuses that in a path.
fn directory_of(file: &Path) -> anyhow::Result<PathBuf> {
    let mut directory = PathBuf::new();
    for part in file.parent().context("this is not a file")?.components() {
        directory.push(part);
        if part == Component::ParentDir {
            directory = directory.canonicalize()?;
        }
    }
    Ok(directory)
}
