//! Shows the rows that differ between two points in time: `quire db diff`, one commit in `quire history`, and the
//! previews of `quire undo` and `quire db revert`.

use super::display::{count, line};
use crate::args::DiffArgs;
use anyhow::{Context as _, ensure};
use indicatif::HumanCount;
use quire_node_client::query::{escape, tables};
use quire_node_client::{Client, LOAD_TIMEOUT, StatusError, database, list, text};
use quire_node_terminal::progress::spinner;
use quire_node_terminal::time;
use quire_node_util::escape::visible;
use serde::Deserialize;
use serde_json::Value;
use std::process::ExitCode;

/// Maximum number of rows of each table in a preview.
pub(super) const PREVIEW_ROWS: u32 = 5;
/// Longer values are truncated to this many characters.
const MAX_VALUE_CHARS: usize = 60;

/// Prints the rows that differ, and returns 1 if there are any, as `diff` does.
pub(super) fn run(args: &DiffArgs) -> anyhow::Result<ExitCode> {
    let (from, to) = (time::resolve("--from", &args.from)?, time::resolve("--to", &args.to)?);
    let client = Client::with(&args.client)?;
    let name = database::choose(&client, args.database.db.as_deref(), database::Intent::Read)?;
    let mut selected = database::tables(&client, &name, &args.tables, Some(&from))?;
    let parameters = format!("&limit={}{}", args.limit, tables(&selected));
    let mut response = request(&client, &name, (&from, &to), &parameters)?;
    for table in list(&response["missing_tables"]) {
        eprintln!("quire: warning: there is no table {} in either state", line(text(table)));
    }
    selected.extend(list(&response["shadow_tables"]).map(|name| text(name).to_owned()));
    let differences = response["differences"].as_array_mut().context("malformed response from the node")?;
    let is_selected =
        |difference: &Value, table: &String| text(&difference["table"]).eq_ignore_ascii_case(table);
    differences.retain(|difference| {
        selected.is_empty() || selected.iter().any(|table| is_selected(difference, table))
    });
    let differs = !differences.is_empty();
    if args.client.json {
        println!("{response}");
    } else {
        differences.iter().for_each(|difference| print(difference, args.limit as usize));
    }
    Ok(ExitCode::from(u8::from(differs)))
}

fn request(client: &Client, name: &str, (from, to): (&str, &str), parameters: &str) -> anyhow::Result<Value> {
    let (from, to, timeout) = (escape(from), escape(to), LOAD_TIMEOUT.as_secs());
    let bar = spinner(name, "comparing");
    let response =
        client.post_long(&format!("/db/diff?db={name}&from={from}&to={to}{parameters}&timeout={timeout}s"));
    bar.finish_and_clear();
    response
}

/// The kind and name of the object that differs.
fn object(difference: &Value) -> (&'static str, String) {
    let is_name = |key: &&str| difference[*key].is_string();
    let kind = ["table", "index", "trigger", "view"].into_iter().find(is_name).unwrap_or("table");
    (kind, line(text(&difference[kind])))
}

/// Prints a difference, with at most `limit` rows.
fn print(difference: &Value, limit: usize) {
    let (kind, name) = object(difference);
    println!("{kind} {name}");
    let print = |text: String| println!("{}", visible(&text));
    let Some(rows) = difference["rows"].as_array() else {
        for (mark, side) in [('-', "was"), ('+', "is")] {
            if let Some(sql) = difference[side].as_str() {
                print(format!("{mark} {}", sql.replace('\n', "\n  ")));
            }
        }
        return;
    };
    for row in rows.iter().take(limit) {
        let values: Vec<&str> = list(row).map(|value| value.as_str().unwrap_or("NULL")).collect();
        let (mark, values) = values.split_first().unwrap_or((&"", &[]));
        print(line(&format!("{mark} {}", values.join(" | "))));
    }
    if rows.len() > limit {
        println!("… and more; --limit sets how many rows are shown");
    } else if difference["more"] == true {
        println!("… and more, which are too large to compare in full");
    }
}

/// The query parameters that select tables and a row.
pub(super) fn selection(names: &[String], key: &[String]) -> String {
    key.iter().fold(tables(names), |query, value| query + "&key=" + &escape(value))
}

/// Requests `/db/diff?paired`: the changes between two points in time, with each row's old and new values paired.
pub(super) fn paired(
    client: &Client,
    name: &str,
    range: (&str, &str),
    selection: &str,
    limit: u32,
) -> anyhow::Result<Value> {
    request(client, name, range, &format!("&paired&limit={limit}{selection}"))
}

/// Like `paired`, for one commit. All databases share the log, so the index may belong to another database.
pub(super) fn commit(
    client: &Client,
    name: &str,
    index: u64,
    selection: &str,
    limit: u32,
) -> anyhow::Result<Value> {
    let (before, after) = (index.saturating_sub(1).to_string(), index.to_string());
    let response = paired(client, name, (&before, &after), selection, limit).or_else(|error| {
        if !is_not_found(&error) {
            return Err(error);
        }
        // The user has named the commit, not the entry before it.
        paired(client, name, (&after, &after), "", 0)?;
        if paired(client, name, (&before, &before), "", 0).is_err_and(|error| is_not_found(&error)) {
            anyhow::bail!(
                "the archive has no state of {name} before commit {index}, so its changes are unknown"
            );
        }
        Err(error)
    })?;
    ensure!(
        response["to"]["index"] == index,
        "{index} is not a commit of {name}; `quire history --db {name}` lists them"
    );
    Ok(response)
}

fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<StatusError>().is_some_and(|error| error.status == 404)
}

/// How many rows of a table have changed.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RowCounts {
    pub(super) inserted: u64,
    pub(super) updated: u64,
    pub(super) deleted: u64,
}

impl RowCounts {
    pub(super) fn of(table: &Value) -> RowCounts {
        RowCounts::deserialize(table).unwrap_or_default()
    }

    /// Formats the counts, such as `table altered, 2 updated, 40 deleted`.
    pub(super) fn describe(&self, schema: Option<&str>) -> String {
        let counts = [(self.inserted, "inserted"), (self.updated, "updated"), (self.deleted, "deleted")];
        let counts = counts.into_iter().filter(|(rows, _)| *rows > 0);
        let counts = counts.map(|(rows, verb)| format!("{} {verb}", HumanCount(rows)));
        schema
            .map(|verb| format!("table {}", line(verb)))
            .into_iter()
            .chain(counts)
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// Formats the result of [`paired`]: each table with its counts and its first rows.
pub(super) fn describe(response: &Value) -> String {
    let verb = |sql: &Value| match (sql["was"].is_null(), sql["is"].is_null()) {
        (true, _) => "created",
        (_, true) => "dropped",
        _ => "altered",
    };
    let mut out = String::new();
    for difference in list(&response["differences"]) {
        let (kind, name) = object(difference);
        let Some(rows) = difference["rows"].as_array() else {
            out += &format!("  {kind} {name} {}\n", verb(difference));
            continue;
        };
        let counts = RowCounts::of(difference);
        out += &format!("  {name}: {}\n", counts.describe(difference.get("sql").map(verb)));
        if !rows.is_empty() {
            out += &format!("      {}\n", values(&difference["columns"]));
        }
        for row in rows {
            for (mark, side) in
                [('-', "was"), ('+', "is")].into_iter().filter(|(_, side)| !row[*side].is_null())
            {
                out += &format!("    {mark} {}\n", values(&row[side]));
            }
        }
        let more = (counts.inserted + counts.updated + counts.deleted).saturating_sub(rows.len() as u64);
        if more > 0 && !rows.is_empty() {
            out += &format!("      … and {}\n", count(more, "more row"));
        }
    }
    if out.is_empty() { "  no changes\n".into() } else { out }
}

fn values(row: &Value) -> String {
    let value = |value: &Value| {
        let value = value.as_str().unwrap_or("NULL");
        value
            .char_indices()
            .nth(MAX_VALUE_CHARS)
            .map_or_else(|| line(value), |(end, _)| line(&value[..end]) + "…")
    };
    list(row).map(value).collect::<Vec<_>>().join(" | ")
}
