//! Reads the text of an app's file, and checks each key against its flag. Errors name the line, but don't quote values, which
//! may be misplaced secrets.

use super::{SidecarSpec, anchored, flag, takes_path};
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Arg, ArgAction, Command};
use quire_node_run::preflight::Mistakes;
use quire_node_util::name;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use toml::de::{DeTable, DeValue};

/// The flags that a worker or a job may have. It gets all else from its app.
const SIDECAR_FLAGS: [&str; 5] = ["stop-timeout", "supervise", "restart-syscalls", "ignore", "quiet"];

/// A valid file.
#[derive(Default)]
pub(super) struct AppDocument<'a> {
    pub entries: Vec<FlagEntry<'a>>,
    /// Empty if it is missing.
    pub command: Vec<String>,
    pub sidecars: Vec<SidecarSpec>,
}

/// A key that stands for a flag.
pub(super) struct FlagEntry<'a> {
    arg: &'a Arg,
    pub line: usize,
    value: EntryValue,
}

enum EntryValue {
    Switch(bool),
    Texts(Vec<String>),
}

impl FlagEntry<'_> {
    /// The flag's name, without its dashes.
    pub(super) fn name(&self) -> &str {
        self.arg.get_long().unwrap_or_default()
    }

    pub(super) fn key(&self) -> String {
        self.name().replace('-', "_")
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            EntryValue::Switch(_) => None,
            EntryValue::Texts(texts) => texts.first().map(String::as_str),
        }
    }

    /// Its words on a command line. `directory` is that of the file.
    pub(super) fn words(&self, directory: &Path) -> Vec<OsString> {
        let word = |text: &String| match anchored(self.arg, OsStr::new(text), directory) {
            Some(path) => flag(self.name(), path.as_os_str()),
            None => flag(self.name(), OsStr::new(text)),
        };
        match &self.value {
            EntryValue::Switch(false) => Vec::new(),
            EntryValue::Switch(true) => vec![format!("--{}", self.name()).into()],
            EntryValue::Texts(texts) => texts.iter().map(word).collect(),
        }
    }
}

impl<'a> AppDocument<'a> {
    /// Reports all wrong keys at once.
    pub(super) fn parse(text: &str, flags: &[&'a Arg]) -> anyhow::Result<AppDocument<'a>> {
        let mut reader = Reader { text, flags, mistakes: Mistakes::default() };
        let table = DeTable::parse(text).map_err(|error| {
            anyhow!("line {}: {}", reader.line(error.span().unwrap_or_default().start), error.message())
        })?;
        let (mut document, mut groups) = (AppDocument::default(), Vec::new());
        for item in reader.items(table.get_ref()) {
            match item.key {
                "command" => document.command = reader.check(&item, command(item.value)).unwrap_or_default(),
                "workers" | "jobs" => groups.push(item),
                _ => document
                    .entries
                    .extend(reader.check(&item, entry(&item, flags, &["command", "workers", "jobs"]))),
            }
        }
        for group in &groups {
            for item in reader.table(group, group.key).unwrap_or_default() {
                reader.check(&item, document.check_sidecar(item.key));
                document.sidecars.extend(reader.sidecar(&item, group.key));
            }
        }
        document.sidecars.sort_by(|one, other| one.name.cmp(&other.name));
        reader.mistakes.into_result()?;
        Ok(document)
    }

    pub(super) fn get(&self, flag: &str) -> Option<&FlagEntry<'a>> {
        self.entries.iter().find(|entry| entry.name() == flag)
    }

    fn check_sidecar(&self, name: &str) -> anyhow::Result<()> {
        let is_everywhere =
            self.get("single").is_some_and(|it| matches!(it.value, EntryValue::Switch(false)));
        ensure!(
            !is_everywhere,
            "workers and jobs follow an app that runs on one machine; remove single = false"
        );
        let app = self.get("app").or(self.get("single")).and_then(FlagEntry::text);
        let app = app.context("its app needs a name; add app = \"NAME\" at the top")?;
        let is_valid = name::check(name).is_ok() && name::check(&format!("{app}.{name}")).is_ok();
        ensure!(is_valid, "name it with letters, digits, '_' and '-'; with the app's name, at most 63");
        ensure!(
            self.sidecars.iter().all(|it| it.name != name),
            "a worker and a job have this name; rename one"
        );
        Ok(())
    }
}

/// A key of a table, with its value.
struct Item<'a> {
    key: &'a str,
    line: usize,
    value: &'a DeValue<'a>,
}

struct Reader<'a> {
    text: &'a str,
    flags: &'a [&'a Arg],
    mistakes: Mistakes,
}

impl Reader<'_> {
    fn line(&self, offset: usize) -> usize {
        1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
    }

    /// In the order of the file.
    fn items<'t>(&self, table: &'t DeTable<'t>) -> Vec<Item<'t>> {
        let mut items = Vec::new();
        for (key, value) in table {
            items.push(Item {
                key: key.get_ref(),
                line: self.line(key.span().start),
                value: value.get_ref(),
            });
        }
        items.sort_by_key(|item| item.line);
        items
    }

    fn check<T>(&mut self, item: &Item<'_>, result: anyhow::Result<T>) -> Option<T> {
        self.mistakes
            .check(result.with_context(|| format!("line {}: {}", item.line, item.key.escape_debug())))
    }

    /// The items of a table in `group`, which is `workers` or `jobs`.
    fn table<'t>(&mut self, item: &Item<'t>, group: &str) -> Option<Vec<Item<'t>>> {
        let table = item
            .value
            .as_table()
            .with_context(|| format!("begin each of the {group} with a line [{group}.NAME]"));
        self.check(item, table).map(|table| self.items(table))
    }

    fn sidecar(&mut self, table: &Item<'_>, group: &str) -> Option<SidecarSpec> {
        let items = self.table(table, group)?;
        let is_job = group == "jobs";
        let required: &[&str] = if is_job { &["command", "schedule"] } else { &["command"] };
        for key in required.iter().filter(|key| items.iter().all(|item| item.key != **key)) {
            self.check::<()>(table, Err(anyhow!("it has no {key}; add that key")));
        }
        let mut spec = SidecarSpec { name: table.key.into(), ..SidecarSpec::default() };
        for item in &items {
            match item.key {
                "command" => spec.command = self.check(item, command(item.value)).unwrap_or_default(),
                "schedule" if is_job => spec.schedule = self.check(item, schedule(item.value)),
                _ => spec
                    .flags
                    .extend(self.check(item, sidecar_flag(item, self.flags, required)).unwrap_or_default()),
            }
        }
        spec.flags.sort();
        Some(spec)
    }
}

fn sidecar_flag(item: &Item<'_>, flags: &[&Arg], other_keys: &[&str]) -> anyhow::Result<Vec<String>> {
    ensure!(item.key != "schedule", "a worker runs all the time; make this table a [jobs.NAME]");
    let is_allowed = |arg: &&Arg| SIDECAR_FLAGS.contains(&arg.get_long().unwrap_or_default());
    let (allowed, others): (Vec<&Arg>, Vec<&Arg>) = flags.iter().copied().partition(is_allowed);
    ensure!(find(item.key, &others).is_none(), "this is a key of the app; move it above the first table");
    let words = entry(item, &allowed, other_keys)?.words(Path::new(""));
    Ok(words.iter().map(|word| word.display().to_string()).collect())
}

fn key_of(arg: &Arg) -> Option<String> {
    Some(arg.get_long()?.replace('-', "_"))
}

fn find<'a>(key: &str, flags: &[&'a Arg]) -> Option<&'a Arg> {
    flags.iter().copied().find(|arg| key_of(arg).is_some_and(|own| own == key))
}

/// Why a file can't have a key.
fn refusal(key: &str) -> Option<&'static str> {
    Some(match key {
        "join" => "the file holds no secrets; use join_file, or give --join",
        "notify" => "the file holds no secrets; set QUIRE_NOTIFY, as in the node's env_file",
        "env" | "environment" => {
            "the file holds no secrets; a service has its variables in /etc/default/quire-APP"
        }
        "chdir" => "the app runs in the file's directory; move the file, or give --chdir",
        "with" => "add a table [workers.NAME] or [jobs.NAME] to the file of that app",
        "file" => "a file can't name another one; the key for the app's directories is files",
        "print" | "eject" | "no_leader" | "archive_takeover" => "this is for one command; give it as a flag",
        _ => return None,
    })
}

/// `other_keys` are those of the item's table that aren't flags.
fn entry<'a>(item: &Item<'_>, flags: &[&'a Arg], other_keys: &[&str]) -> anyhow::Result<FlagEntry<'a>> {
    if let Some(why) = refusal(item.key) {
        bail!(why);
    }
    let Some(arg) = find(item.key, flags) else {
        bail!("there is no such key; the nearest is {}", nearest(item.key, flags, other_keys));
    };
    let takes_value = arg.get_action().takes_values();
    let is_switch = !takes_value || arg.get_num_args().is_some_and(|count| count.min_values() == 0);
    let texts = match item.value {
        DeValue::Boolean(is_on) if is_switch => {
            return Ok(FlagEntry { arg, line: item.line, value: EntryValue::Switch(*is_on) });
        }
        _ if !takes_value => bail!("give true or false, without quotes"),
        DeValue::Array(_) if !matches!(arg.get_action(), ArgAction::Append) => {
            bail!("give one value, not a list")
        }
        value => texts(value)?,
    };
    for text in &texts {
        check_value(arg, text)?;
    }
    Ok(FlagEntry { arg, line: item.line, value: EntryValue::Texts(texts) })
}

fn nearest(key: &str, flags: &[&Arg], other_keys: &[&str]) -> String {
    let mut known = Vec::from_iter(other_keys.iter().map(|key| key.to_string()));
    known.extend(flags.iter().filter(|arg| !arg.is_hide_set()).filter_map(|arg| key_of(arg)));
    known.retain(|known| refusal(known).is_none());
    let similarity = |known: &str| strsim::jaro_winkler(&key.to_lowercase(), known);
    known.into_iter().max_by(|one, other| similarity(one).total_cmp(&similarity(other))).unwrap_or_default()
}

/// Runs the flag's own parser.
fn check_value(arg: &Arg, text: &str) -> anyhow::Result<()> {
    ensure!(!text.is_empty(), "it is empty; give a value, or remove the key");
    ensure!(
        !takes_path(arg) || !Path::new(text).starts_with("~"),
        "only a shell expands ~; give the full path"
    );
    let parser = Command::new("").arg(Arg::new("value").value_parser(arg.get_value_parser().clone()));
    let Err(error) = parser.try_get_matches_from(["", "--", text]) else { return Ok(()) };
    if let Some(why) = error.source() {
        bail!("{why}");
    }
    let choices = arg.get_possible_values();
    bail!("give one of {}", Vec::from_iter(choices.iter().map(|it| it.get_name())).join(", "))
}

/// A single value counts as a list of one.
fn texts(value: &DeValue<'_>) -> anyhow::Result<Vec<String>> {
    match value {
        DeValue::Array(list) => list.iter().map(|value| text(value.get_ref())).collect(),
        value => Ok(vec![text(value)?]),
    }
}

fn text(value: &DeValue<'_>) -> anyhow::Result<String> {
    match value {
        DeValue::String(text) if text.contains('\0') => bail!("a value can't have a NUL character"),
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => Ok(i128::from_str_radix(number.as_str(), number.radix())?.to_string()),
        other => bail!("give a text in quotes or a whole number, not this {}", other.type_str()),
    }
}

fn command(value: &DeValue<'_>) -> anyhow::Result<Vec<String>> {
    let words = texts(value)?;
    let has_program = words.first().is_some_and(|program| !program.is_empty());
    let is_for_shell = value.as_str().is_some_and(|text| text.contains(char::is_whitespace));
    ensure!(
        has_program && !is_for_shell,
        "give the program and its arguments as a list, such as [\"python3\", \"app.py\"]"
    );
    Ok(words)
}

/// systemd checks the rest at the installation.
fn schedule(value: &DeValue<'_>) -> anyhow::Result<String> {
    let text = value.as_str().unwrap_or_default().trim();
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" *,./:~_+-".contains(&byte));
    ensure!(
        is_plain && !text.is_empty(),
        "give a value of systemd's OnCalendar in quotes, such as \"03:15\" or \"hourly\""
    );
    Ok(text.into())
}
