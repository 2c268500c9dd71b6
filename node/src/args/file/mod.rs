//! `--file`: an app's definition in TOML.
//!
//! The file and the flags are merged into one [`AppDefinition`], which clap then parses as a command line. So a new flag is a key
//! at once, with the same checks.

mod config;
mod document;
#[cfg(test)]
mod tests;

pub(crate) use config::read_config;

use super::definition::{AppDefinition, AppField, FieldOwner, FieldSetting, InFile, SidecarSpec};
use anyhow::{Context as _, anyhow};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use document::AppDocument;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};

/// What a command line with `--file` says.
#[derive(Clone, Debug)]
pub struct AppFile {
    /// The file's directory, with the links that the user has named.
    pub directory: PathBuf,
    /// Its `run_as`, which is no flag of `quire run`.
    pub run_as: Option<String>,
    /// Whether `--local-auth` is only the file's default.
    pub implies_local_auth: bool,
    pub sidecars: Vec<SidecarSpec>,
    /// Its keys, merged with the flags.
    pub definition: AppDefinition,
}

/// Parses a command line together with the file that it names, if any.
pub(super) fn parse(
    parser: Command,
    words: &[OsString],
) -> clap::error::Result<(ArgMatches, Option<AppFile>)> {
    let Some(line) = CommandLine::with_file(&parser, words) else {
        return Ok((parser.try_get_matches_from(words)?, None));
    };
    // The file may have what is missing, but can't correct anything else.
    if let Err(error) = parser.clone().args_override_self(true).try_get_matches_from(words)
        && error.kind() != ErrorKind::MissingRequiredArgument
    {
        return Err(error);
    }
    line.parse(parser).map_err(|error| {
        error.downcast().unwrap_or_else(|error| {
            let text = format!("{}: {error:#}\n", line.path.display());
            clap::Error::raw(ErrorKind::InvalidValue, quire_node_util::escape::visible(&text))
        })
    })
}

/// A command line with `--file`.
struct CommandLine<'a> {
    /// The name of this program.
    program: &'a OsString,
    /// The app's command, if it has one.
    command: &'a [OsString],
    /// What it and the environment give the subcommand.
    given: ArgMatches,
    is_install: bool,
    path: PathBuf,
}

impl<'a> CommandLine<'a> {
    fn with_file(parser: &Command, words: &'a [OsString]) -> Option<CommandLine<'a>> {
        let mut parts = words.splitn(2, |word| word == "--");
        let (flags, command) = (parts.next()?, parts.next().unwrap_or_default());
        flags.iter().find(|word| *word == "--file" || word.as_encoded_bytes().starts_with(b"--file="))?;
        // Required flags may still be missing.
        let partial =
            parser.clone().args_override_self(true).ignore_errors(true).try_get_matches_from(words).ok()?;
        let (given, is_install) = match partial.subcommand()? {
            ("run", run) => (run.clone(), false),
            ("service", service) => (service.subcommand_matches("install")?.clone(), true),
            _ => return None,
        };
        let path = given.get_one::<PathBuf>("file")?.clone();
        Some(CommandLine { program: flags.first()?, command, given, is_install, path })
    }

    fn parse(&self, parser: Command) -> anyhow::Result<(ArgMatches, Option<AppFile>)> {
        let here = quire_node_run::working_directory().unwrap_or_default();
        let text = quire_node_util::text::read(&self.path)?;
        let directory = directory_of(&here.join(&self.path))?;
        let document = AppDocument::parse(&text, &directory)?;
        let command = self.choose_command(&document)?;

        let mut definition = self.flags(&here);
        let mut implies_local_auth = false;
        for field in AppField::all().filter(|field| self.is_open(field)) {
            if let Some(setting) = document.definition.get(field.id()) {
                definition.add(setting.clone().anchored(&directory));
            } else if field.traits.in_file == InFile::OnByDefault && !document.turned_off.contains(&field) {
                definition.add(FieldSetting::switch(field));
                implies_local_auth |= field.id() == AppField::LOCAL_AUTH;
            } else if field.id() == AppField::CHDIR {
                definition.add(FieldSetting { field, values: vec![directory.clone().into()], line: None });
            }
        }

        let subcommand: &[&str] = if self.is_install { &["service", "install"] } else { &["run"] };
        let mut words = vec![self.program.clone()];
        words.extend(subcommand.iter().map(OsString::from));
        words.extend([definition.words(), vec!["--".into()], command].concat());
        let matches =
            parser.try_get_matches_from(words).map_err(|error| match self.missing_key(&definition) {
                Some(missing) if error.kind() == ErrorKind::MissingRequiredArgument => missing,
                _ => error.into(),
            })?;
        let run_as = document.text(AppField::RUN_AS).map(String::from);
        let file = AppFile { directory, run_as, implies_local_auth, sidecars: document.sidecars, definition };
        Ok((matches, Some(file)))
    }

    fn choose_command(&self, document: &AppDocument) -> anyhow::Result<Vec<OsString>> {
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

    /// The command's own flags. `quire run` leaves the shell's directory, so there the paths of flags and variables are anchored.
    fn flags(&self, here: &Path) -> AppDefinition {
        let given = AppDefinition::given(&self.given);
        if self.is_install {
            return given;
        }
        let mut flags = AppDefinition::default();
        for setting in given.settings() {
            flags.add(setting.clone().anchored(here));
        }
        for variable in
            AppField::all().filter_map(|it| FieldSetting::of(it, &self.given, ValueSource::EnvVariable))
        {
            let anchored = variable.clone().anchored(here);
            if anchored.values != variable.values {
                flags.add(anchored);
            }
        }
        flags
    }

    /// Whether the file decides a field. The shell's variables don't become settings of a service.
    fn is_open(&self, field: &AppField) -> bool {
        if field.owner == FieldOwner::Installer && !self.is_install {
            return false;
        }
        match self.given.value_source(field.id()) {
            Some(ValueSource::CommandLine) => false,
            Some(ValueSource::EnvVariable) => self.is_install,
            _ => true,
        }
    }

    /// Names a key that is required, and the line that requires it.
    fn missing_key(&self, definition: &AppDefinition) -> Option<anyhow::Error> {
        let lacks = |keys: &str| anyhow!("it lacks {keys}; add that key, or give it as a flag");
        let is_missing = |field: &AppField| self.is_open(field) && definition.get(field.id()).is_none();
        if let Some(field) = AppField::all().find(|field| field.arg.is_required_set() && is_missing(field)) {
            return Some(lacks(&field.key()));
        }
        let mut settings = Vec::from_iter(definition.settings());
        settings.sort_by_key(|setting| setting.line);
        for setting in settings {
            for ids in setting.field.traits.needs {
                let choices =
                    Vec::from_iter(ids.iter().filter_map(|id| AppField::all().find(|it| it.id() == *id)));
                if !choices.iter().all(|field| is_missing(field)) {
                    continue;
                }
                let keys = Vec::from_iter(choices.iter().map(|field| field.key())).join(" or ");
                return Some(match setting.line {
                    Some(line) => anyhow!("line {line}: {} needs {keys}", setting.field.key()),
                    None => lacks(&keys),
                });
            }
        }
        None
    }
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
