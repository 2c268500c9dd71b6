//! Reads the text of an app's file or of `--config`, and checks each key against its field. Errors name the line, but don't quote
//! values, which may be secrets.

use crate::args::definition::{
    AppDefinition, AppField, FieldOwner, FieldSetting, InFile, SidecarSpec, ValueKind,
};
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Arg, ArgAction, Command};
use quire_node_archive::url::store_url;
use quire_node_run::preflight::Mistakes;
use quire_node_util::files::may_exist;
use quire_node_util::name;
use std::any::TypeId;
use std::error::Error as _;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, DeValue};

/// Far more than a real app has. A larger file is another file, or the output of a faulty generator.
const MAX_BYTES: usize = 1 << 20;
const MAX_ENTRIES: usize = 10_000;
/// Each is a process, or one or two units.
const MAX_SIDECARS: usize = 500;
/// Nobody reads more mistakes at once.
const MAX_MISTAKES: usize = 100;
const EMPTY: &str = "it is empty; give a value, or remove the key";

/// A valid file.
#[derive(Default)]
pub(super) struct AppDocument {
    pub definition: AppDefinition,
    /// The switches that are `false`.
    pub turned_off: Vec<&'static AppField>,
    /// Empty if it is missing.
    pub command: Vec<String>,
    pub sidecars: Vec<SidecarSpec>,
}

/// What a key says about its field.
enum KeyValue {
    Set(FieldSetting),
    Off(&'static AppField),
    /// An empty list.
    Nothing,
}

/// Reads the file of `--config`. It has only the node's keys, and may hold secrets.
pub(super) fn parse_config(text: &str) -> anyhow::Result<AppDefinition> {
    let is_key = |field: &&AppField| {
        field.owner == FieldOwner::Node && !field.arg.is_global_set() && field.id() != AppField::CONFIG
    };
    let fields = Vec::from_iter(AppField::all().filter(is_key));
    let (mut reader, mut definition) = (Reader::new(text), AppDefinition::default());
    for item in reader.items(&reader.parse()?) {
        if reader.has_enough() {
            break;
        }
        let value = find(item.key, &fields, &[]).and_then(|field| key_value(&item, field));
        if let Some(KeyValue::Set(setting)) = reader.check(&item, value) {
            definition.add(setting);
        }
    }
    reader.mistakes.into_result()?;
    Ok(definition)
}

impl AppDocument {
    /// Reports all wrong keys at once. `directory` is that of the file.
    pub(super) fn parse(text: &str, directory: &Path) -> anyhow::Result<AppDocument> {
        let mut reader = Reader::new(text);
        let (table, fields) = (reader.parse()?, Vec::from_iter(AppField::all()));
        let (mut document, mut groups) = (AppDocument::default(), Vec::new());
        for item in reader.items(&table) {
            match item.key {
                _ if reader.has_enough() => break,
                "command" => document.command = reader.check(&item, command(item.value)).unwrap_or_default(),
                "workers" | "jobs" => groups.push(item),
                _ => match reader.check(&item, app_value(&item, &fields, &["command", "workers", "jobs"])) {
                    Some(KeyValue::Set(setting)) => {
                        reader.check(&item, check_no_variables(&setting, directory));
                        document.definition.add(setting);
                    }
                    Some(KeyValue::Off(field)) => document.turned_off.push(field),
                    Some(KeyValue::Nothing) | None => {}
                },
            }
        }
        let sidecars: usize =
            groups.iter().filter_map(|group| group.value.as_table()).map(DeTable::len).sum();
        ensure!(sidecars <= MAX_SIDECARS, "it has {sidecars} workers and jobs; the limit is {MAX_SIDECARS}");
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

    /// The value of the field with this id.
    pub(super) fn text(&self, id: &str) -> Option<&str> {
        self.definition.get(id)?.values.first()?.to_str()
    }

    fn check_sidecar(&self, name: &str) -> anyhow::Result<()> {
        ensure!(
            self.turned_off.iter().all(|field| field.id() != AppField::SINGLE),
            "workers and jobs follow an app that runs on one machine; remove single = false"
        );
        let app = self.text(AppField::APP_NAME).or(self.text(AppField::SINGLE));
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
    /// The offsets of the lines' ends.
    newlines: Vec<usize>,
    mistakes: Mistakes,
}

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Reader<'a> {
        Reader {
            text,
            newlines: text.match_indices('\n').map(|(at, _)| at).collect(),
            mistakes: Mistakes::default(),
        }
    }

    fn parse(&self) -> anyhow::Result<DeTable<'a>> {
        ensure!(self.text.len() <= MAX_BYTES, "it is larger than {} MiB; check the path", MAX_BYTES >> 20);
        let table = DeTable::parse(self.text).map_err(|error| {
            anyhow!("line {}: {}", self.line(error.span().unwrap_or_default().start), error.message())
        })?;
        let entries: usize = table.get_ref().values().map(|value| count_entries(value.get_ref())).sum();
        ensure!(
            entries <= MAX_ENTRIES,
            "it has {entries} keys and items of lists; the limit is {MAX_ENTRIES}"
        );
        Ok(table.into_inner())
    }

    fn line(&self, offset: usize) -> usize {
        1 + self.newlines.partition_point(|newline| *newline < offset)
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

    /// Whether to report what has been found, and read no further.
    fn has_enough(&self) -> bool {
        self.mistakes.0.len() >= MAX_MISTAKES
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
                _ if self.has_enough() => break,
                "command" => spec.command = self.check(item, command(item.value)).unwrap_or_default(),
                "schedule" if is_job => spec.schedule = self.check(item, schedule(item.value)),
                _ => spec.flags.extend(self.check(item, sidecar_flag(item, required)).unwrap_or_default()),
            }
        }
        spec.flags.sort();
        Some(spec)
    }
}

fn count_entries(value: &DeValue<'_>) -> usize {
    1 + match value {
        DeValue::Array(list) => list.iter().map(|item| count_entries(item.get_ref())).sum(),
        DeValue::Table(table) => table.values().map(|value| count_entries(value.get_ref())).sum(),
        _ => 0,
    }
}

fn sidecar_flag(item: &Item<'_>, other_keys: &[&str]) -> anyhow::Result<Vec<String>> {
    ensure!(item.key != "schedule", "a worker runs all the time; make this table a [jobs.NAME]");
    let (allowed, others): (Vec<_>, Vec<_>) = AppField::all().partition(|field| field.traits.is_for_sidecars);
    let is_of_app = others.iter().any(|field| field.key() == item.key);
    ensure!(!is_of_app, "this is a key of the app; move it above the first table");
    Ok(match app_value(item, &allowed, other_keys)? {
        KeyValue::Set(setting) => setting.words().iter().map(|word| word.display().to_string()).collect(),
        KeyValue::Off(_) | KeyValue::Nothing => Vec::new(),
    })
}

/// Reads a key of an app's file. `other_keys` are those of the item's table that aren't fields.
fn app_value(item: &Item<'_>, fields: &[&'static AppField], other_keys: &[&str]) -> anyhow::Result<KeyValue> {
    ensure!(
        item.key != "env" && item.key != "environment",
        "the file holds no secrets; a service has its variables in /etc/default/quire-APP"
    );
    let mut allowed = Vec::new();
    for field in fields {
        match field.traits.in_file {
            InFile::Refused(why) => ensure!(field.key() != item.key, why),
            InFile::Allowed | InFile::OnByDefault => allowed.push(*field),
        }
    }
    let mut value = key_value(item, find(item.key, &allowed, other_keys)?)?;
    if let KeyValue::Set(FieldSetting { field, values, .. }) = &mut value {
        let texts = Vec::from_iter(values.drain(..).map(|value| value.display().to_string()));
        for text in &texts {
            check_app_text(field, text)?;
            // As on the command line.
            values.extend(text.split(|c| Some(c) == field.arg.get_value_delimiter()).map(Into::into));
        }
    }
    Ok(value)
}

fn check_app_text(field: &AppField, text: &str) -> anyhow::Result<()> {
    ensure!(!text.is_empty(), EMPTY);
    let is_path = matches!(field.traits.kind, ValueKind::Path | ValueKind::InputFile | ValueKind::AppPath);
    ensure!(!is_path || !Path::new(text).starts_with("~"), "only a shell expands ~; give the full path");
    Ok(())
}

/// Refuses a path with `$NAME` in it. One that exists under that name may hold the data of an earlier version.
fn check_no_variables(setting: &FieldSetting, directory: &Path) -> anyhow::Result<()> {
    let is_variable = |path: &&Path| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        matches!(name, [b'$', next, ..] if next.is_ascii_alphabetic() || b"_{".contains(next))
    };
    for value in &setting.values {
        let path = match setting.field.traits.kind {
            ValueKind::Path | ValueKind::InputFile | ValueKind::AppPath | ValueKind::Library => {
                Some(value.into())
            }
            ValueKind::Archive => {
                value.to_str().map(store_url).filter(|it| !it.contains("://")).map(PathBuf::from)
            }
            ValueKind::Text | ValueKind::Command | ValueKind::Secret | ValueKind::Address => None,
        };
        let variable = path.as_deref().and_then(|path| path.ancestors().find(is_variable));
        ensure!(
            variable.is_none_or(|it| may_exist(&directory.join(it))),
            "only a shell expands $; give the full path"
        );
    }
    Ok(())
}

fn find(key: &str, fields: &[&'static AppField], other_keys: &[&str]) -> anyhow::Result<&'static AppField> {
    if let Some(field) = fields.iter().find(|field| field.key() == key) {
        return Ok(field);
    }
    let mut known = Vec::from_iter(other_keys.iter().map(|key| key.to_string()));
    known.extend(fields.iter().filter(|field| !field.arg.is_hide_set()).map(|field| field.key()));
    let similarity = |known: &str| strsim::jaro_winkler(&key.to_lowercase(), known);
    let nearest = known.into_iter().max_by(|one, other| similarity(one).total_cmp(&similarity(other)));
    bail!("there is no such key; the nearest is {}", nearest.unwrap_or_default())
}

fn key_value(item: &Item<'_>, field: &'static AppField) -> anyhow::Result<KeyValue> {
    let (action, line) = (field.arg.get_action(), Some(item.line));
    let texts = match item.value {
        DeValue::Boolean(true) if field.is_switch() => {
            return Ok(KeyValue::Set(FieldSetting { field, values: Vec::new(), line }));
        }
        DeValue::Boolean(false) if field.is_switch() => return Ok(KeyValue::Off(field)),
        _ if !action.takes_values() => bail!("give true or false, without quotes"),
        DeValue::Array(_) if field.traits.kind == ValueKind::Command => {
            vec![serde_json::to_string(&command(item.value)?)?]
        }
        DeValue::Array(_) if !matches!(action, ArgAction::Append) => bail!("give one value, not a list"),
        value => texts(value)?,
    };
    if texts.is_empty() {
        return Ok(KeyValue::Nothing);
    }
    // A flag may replace an empty path, so that is refused later.
    for text in texts.iter().filter(|text| !text.is_empty() || !takes_path(&field.arg)) {
        check_value(&field.arg, text)?;
    }
    Ok(KeyValue::Set(FieldSetting { field, values: texts.into_iter().map(Into::into).collect(), line }))
}

pub(super) fn takes_path(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<PathBuf>()
}

/// Runs the flag's own parser.
fn check_value(arg: &Arg, text: &str) -> anyhow::Result<()> {
    let parser = Command::new("").arg(Arg::new("value").value_parser(arg.get_value_parser().clone()));
    let Err(error) = parser.try_get_matches_from(["", "--", text]) else { return Ok(()) };
    ensure!(!text.is_empty(), EMPTY);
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
