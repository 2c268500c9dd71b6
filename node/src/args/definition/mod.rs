//! An app's definition: the values of its [fields](AppField), and its workers and jobs.
//!
//! | form | read by | written by |
//! |---|---|---|
//! | flags | [`AppDefinition::given`] | [`AppDefinition::words`] |
//! | `quire.toml`, and the file of `--config` | `args::file` | |
//! | units, the node's settings and invitations | clap, as they hold flags and variables | `cli::service` |
//!
//! A value stays the text that the user has written, so that a unit keeps a host's name and doesn't get its address. clap parses
//! that text into [`super::RunArgs`], whichever form it came from.

mod field;
mod sidecar;

pub use field::{AppField, FieldOwner, InFile, InService, ValueKind};
pub use sidecar::SidecarSpec;

use clap::ArgMatches;
use clap::parser::ValueSource;
use quire_node_archive::url::store_url;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// What flags and a file say about an app and its node.
#[derive(Clone, Debug, Default)]
pub struct AppDefinition {
    /// At most one for each field, in the order of [`AppField::all`].
    settings: Vec<FieldSetting>,
}

/// The values of one field.
#[derive(Clone)]
pub struct FieldSetting {
    pub field: &'static AppField,
    /// Empty for a switch, which is on.
    pub values: Vec<OsString>,
    /// Its line, if it is from a file.
    pub line: Option<usize>,
}

impl AppDefinition {
    /// The flags of a command line. The shell's variables don't count.
    pub(super) fn given(matches: &ArgMatches) -> AppDefinition {
        let settings =
            AppField::all().filter_map(|field| FieldSetting::of(field, matches, ValueSource::CommandLine));
        AppDefinition { settings: settings.collect() }
    }

    pub fn settings(&self) -> &[FieldSetting] {
        &self.settings
    }

    pub(super) fn get(&self, id: &str) -> Option<&FieldSetting> {
        self.settings.iter().find(|setting| setting.field.id() == id)
    }

    /// Adds a setting, unless its field has one.
    pub(super) fn add(&mut self, setting: FieldSetting) {
        if self.get(setting.field.id()).is_none() {
            self.settings.push(setting);
            self.settings.sort_by_key(|setting| AppField::all().position(|field| field == setting.field));
        }
    }

    /// The same as a command line.
    pub(super) fn words(&self) -> Vec<OsString> {
        self.settings.iter().flat_map(FieldSetting::words).collect()
    }
}

impl FieldSetting {
    pub(super) fn switch(field: &'static AppField) -> FieldSetting {
        FieldSetting { field, values: Vec::new(), line: None }
    }

    /// A field's values, if they are from this source.
    pub(super) fn of(
        field: &'static AppField,
        matches: &ArgMatches,
        source: ValueSource,
    ) -> Option<FieldSetting> {
        // `quire run` lacks the installer's flags.
        if !matches.ids().any(|id| id == field.id()) || matches.value_source(field.id()) != Some(source) {
            return None;
        }
        if !field.arg.get_action().takes_values() {
            return matches.get_flag(field.id()).then(|| FieldSetting::switch(field));
        }
        let values = matches.get_raw(field.id())?.filter(|value| !value.is_empty() || !field.is_switch());
        Some(FieldSetting { field, values: values.map(OsStr::to_owned).collect(), line: None })
    }

    /// Each is one word, so that no value can be taken for a flag.
    pub(super) fn words(&self) -> Vec<OsString> {
        let flag = OsString::from(format!("--{}", self.field.flag()));
        if self.values.is_empty() {
            return vec![flag];
        }
        self.values.iter().map(|value| [flag.as_os_str(), value].join(OsStr::new("="))).collect()
    }

    /// Makes its paths independent of the working directory. They were written in `base`.
    pub(super) fn anchored(mut self, base: &Path) -> FieldSetting {
        for value in &mut self.values {
            *value = anchored(self.field.traits.kind, value, base);
        }
        self
    }
}

impl std::fmt::Debug for FieldSetting {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.field.traits.kind {
            ValueKind::Secret => write!(to, "--{} (hidden)", self.field.flag()),
            _ => self.words().fmt(to),
        }
    }
}

fn anchored(kind: ValueKind, value: &OsStr, base: &Path) -> OsString {
    let from_base = |path: &OsStr| PathBuf::from_iter(base.join(path).components()).into_os_string();
    let path = Path::new(value);
    match (kind, value.to_str()) {
        // A later check explains that only a shell expands it.
        (ValueKind::Path | ValueKind::InputFile, _) if path.starts_with("~") => value.into(),
        (ValueKind::Path | ValueKind::InputFile, _) => from_base(value),
        (ValueKind::Library, _) if path.components().count() > 1 || base.join(path).is_file() => {
            from_base(value)
        }
        (ValueKind::Archive, Some(url)) if store_url(url).starts_with('.') => {
            let (prefix, directory) = url.split_at(url.len() - store_url(url).len());
            OsString::from_iter([prefix.into(), from_base(directory.as_ref())])
        }
        _ => value.into(),
    }
}
