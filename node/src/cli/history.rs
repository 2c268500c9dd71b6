//! `quire history`: a database's commits with their row counts, newest first, or the rows of one commit.
//!
//! The command pages backwards through the row counts of `/db/changes`, and prints matches as it finds them. It filters
//! by table on the client, as a node refuses a page in which the table didn't exist, for example after the table was
//! dropped.

use super::diff::{self, RowCounts};
use super::display::{Hint, line};
use crate::args::{ChangeKind, CommitFilterArgs, HistoryArgs, UndoArgs};
use anyhow::{Context as _, bail};
use clap::ValueEnum as _;
use quire_node_archive::history::point_in_time::{PointInTime, now};
use quire_node_client::{Client, LOAD_TIMEOUT, database, list, query, text};
use quire_node_terminal::{progress, time};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, IsTerminal as _, stdout};
use std::process::ExitCode;

/// Commits per page: the maximum that a node sends.
const PAGE_SIZE: u32 = 1000;
/// A search stops after this many pages, and prints the command that continues it.
const MAX_PAGES: u32 = 100;
/// A commit that deletes this many rows of a table is highlighted.
const LARGE_DELETION: u64 = 100;

pub(super) fn run(args: &HistoryArgs) -> anyhow::Result<ExitCode> {
    let history = History::new(args.clone())?;
    match args.index {
        Some(index) => history.show(index)?,
        None => history.list()?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The index of the newest commit of a database that matches the filters of `quire undo`.
pub(super) fn newest_match(args: &UndoArgs, name: &str) -> anyhow::Result<u64> {
    let UndoArgs { mut rows, commits, client, .. } = args.clone();
    rows.db = Some(name.to_owned());
    let found = History::new(HistoryArgs { index: None, rows, commits, limit: 1, client })?.search(false)?;
    let index = found.matched.first().and_then(|commit| commit["index"].as_u64());
    index.with_context(|| match found.older {
        Some(older) => format!("no commit of {name} after {older} matches; to search on, add --to {older}"),
        None => format!("no commit of {name} matches; nothing was changed"),
    })
}

struct History {
    args: HistoryArgs,
    client: Client,
    name: String,
    /// `--from`, in the form that nodes accept.
    from: Option<String>,
    /// `--to`, likewise.
    to: String,
}

/// The result of a search.
struct Found {
    /// Newest first.
    matched: Vec<Value>,
    /// The tables that the searched commits have changed.
    tables: BTreeSet<String>,
    /// The log index at which the search would continue.
    older: Option<u64>,
}

/// A page of commits, oldest first.
struct HistoryPage {
    commits: Vec<Value>,
    /// The log index at which the next older page ends; `None` at the beginning of the archive.
    older: Option<u64>,
}

impl History {
    fn new(mut args: HistoryArgs) -> anyhow::Result<History> {
        let from = time::resolve_optional("--from", args.commits.from.as_deref())?;
        let to = time::resolve("--to", args.commits.to.as_deref().unwrap_or("now"))?;
        let client = Client::with(&args.client)?;
        let name = database::choose(&client, args.rows.db.as_deref(), database::Intent::Read)?;
        let before = args.index.map(|index| (index - 1).to_string()).or_else(|| from.clone());
        args.rows.tables = database::tables(&client, &name, &args.rows.tables, before.as_deref())?;
        database::warn_of_virtual_tables(&client, &name, &args.rows.tables);
        Ok(History { args, client, name, from, to })
    }

    fn hint(&self, command: &str) -> Hint {
        Hint::new(command, &self.name, &self.args.client)
    }

    /// Like `hint`, with the selected tables and row.
    fn command_for_rows(&self, command: &str) -> Hint {
        self.hint(command).with("--table", &self.args.rows.tables).with("--key", &self.args.rows.key)
    }

    fn show(&self, index: u64) -> anyhow::Result<()> {
        let History { args, client, name, .. } = self;
        let selection = diff::selection(&args.rows.tables, &args.rows.key);
        let commit = diff::commit(client, name, index, &selection, args.limit)?;
        if args.client.json {
            println!("{commit}");
            return Ok(());
        }
        println!(
            "Commit {index} of {name}, {}:\n{}",
            time::local_of(&commit["to"]["time"]),
            diff::describe(&commit)
        );
        println!("To undo it: {}", self.command_for_rows(&format!("undo {index}")));
        Ok(())
    }

    /// Finds the matching commits. With `prints`, each is printed when it is found.
    fn search(&self, prints: bool) -> anyhow::Result<Found> {
        let (args, mut to) = (&self.args, self.to.clone());
        let from = self.from.as_deref().map(|from| from.parse::<PointInTime>()?.resolve(now()));
        let from = from.transpose().context("--from")?;
        let (mut matched, mut tables, mut older) = (Vec::new(), BTreeSet::new(), None);
        let bar = progress::spinner(&self.name, "searching the archive");
        'search: for _ in 0..MAX_PAGES {
            let page = self.page(&to).inspect_err(|_| bar.finish_and_clear())?;
            older = page.older;
            for commit in page.commits.into_iter().rev() {
                let [index, time] =
                    ["index", "commit_timestamp"].map(|key| commit[key].as_u64().unwrap_or_default());
                if matches!(from, Some(PointInTime::Entry(from)) if index <= from)
                    || matches!(from, Some(PointInTime::Time(from)) if time <= from)
                {
                    older = None;
                    break 'search;
                }
                if matched.len() == args.limit as usize {
                    older = Some(index);
                    break 'search;
                }
                tables.extend(list(&commit["tables"]).map(|table| line(text(&table["table"]))));
                if self.is_match(&commit) {
                    if prints {
                        bar.suspend(|| print(&commit, matched.is_empty()));
                    }
                    matched.push(commit);
                }
            }
            let Some(index) = older.filter(|_| matched.len() < args.limit as usize) else { break };
            to = index.to_string();
        }
        bar.finish_and_clear();
        Ok(Found { matched, tables, older })
    }

    fn list(&self) -> anyhow::Result<()> {
        let args = &self.args;
        let Found { matched, tables, older } = self.search(!args.client.json)?;
        if args.client.json {
            println!("{}", json!({ "database": self.name, "commits": matched, "older": older }));
            return Ok(());
        }
        if matched.is_empty() {
            println!("No matching commits in {}.", self.name);
            if !args.rows.tables.is_empty() && !tables.is_empty() {
                println!("Tables with changes: {}.", database::listed(&Vec::from_iter(tables)));
            }
        }
        self.print_hints(&matched, older);
        Ok(())
    }

    fn is_filtered(&self) -> bool {
        let HistoryArgs { rows, commits: CommitFilterArgs { kind, min_rows, .. }, .. } = &self.args;
        !rows.tables.is_empty() || !rows.key.is_empty() || !kind.is_empty() || min_rows.is_some()
    }

    /// Requests the page of commits that ends at the point in time `to`.
    fn page(&self, to: &str) -> anyhow::Result<HistoryPage> {
        let History { args, client, name, .. } = self;
        let last = if self.is_filtered() { PAGE_SIZE } else { args.limit.saturating_add(1).min(PAGE_SIZE) };
        let (to, key, timeout) =
            (query::escape(to), diff::selection(&[], &args.rows.key), LOAD_TIMEOUT.as_secs());
        let response = client.open_long(&format!(
            "/db/changes?db={name}&last={last}&to={to}&counts{key}&timeout={timeout}s"
        ))?;
        let incomplete = || format!("{} sent an incomplete history; try again", client.address());
        let mut commits = Vec::new();
        for line in BufReader::new(response.into_body().into_reader()).lines() {
            let line: Value =
                serde_json::from_str(&line.with_context(incomplete)?).with_context(incomplete)?;
            if let Some(why) = line["error"].as_str() {
                bail!("{}: {why}", client.address());
            }
            if let Some(from) = line["from"].as_u64() {
                let older = Some(from).filter(|from| *from > 0 && Some(*from) < line["index"].as_u64());
                return Ok(HistoryPage { commits, older });
            }
            commits.push(line);
        }
        bail!(incomplete())
    }

    fn is_match(&self, commit: &Value) -> bool {
        let HistoryArgs { rows: filter, commits: CommitFilterArgs { kind, min_rows, .. }, .. } = &self.args;
        let wants = |one| kind.is_empty() || kind.contains(&one);
        // Dropping a database deletes all its rows, so it matches regardless of `--min-rows`.
        if commit["dropped"] == true {
            return wants(ChangeKind::Delete) || wants(ChangeKind::Schema);
        }
        let is_selected = |table: &&Value| {
            filter.tables.is_empty()
                || filter.tables.iter().any(|name| name.eq_ignore_ascii_case(text(&table["table"])))
        };
        let (mut rows, mut has_schema) = (0, false);
        for table in list(&commit["tables"]).filter(is_selected) {
            let RowCounts { inserted, updated, deleted } = RowCounts::of(table);
            let kinds = [
                (ChangeKind::Insert, inserted),
                (ChangeKind::Update, updated),
                (ChangeKind::Delete, deleted),
            ];
            let is_schema = table["schema"].is_string() && wants(ChangeKind::Schema);
            rows +=
                kinds.iter().filter(|(kind, _)| is_schema || wants(*kind)).map(|(_, rows)| rows).sum::<u64>();
            has_schema |= is_schema;
        }
        (rows > 0 || has_schema) && rows >= min_rows.unwrap_or(0)
    }

    fn print_hints(&self, matched: &[Value], older: Option<u64>) {
        let args = &self.args;
        println!();
        if let Some(older) = older {
            let kinds = args
                .commits
                .kind
                .iter()
                .filter_map(|kind| Some(kind.to_possible_value()?.get_name().to_owned()));
            let hint = self.command_for_rows(&format!("history --to {older}")).with("--kind", kinds);
            let hint = hint
                .with("--min-rows", args.commits.min_rows.map(|rows| rows.to_string()))
                .with("--from", &self.from);
            println!("Older commits:    {hint}");
            if !self.is_filtered() {
                println!(
                    "Large deletions:  {}",
                    self.hint(&format!("history --kind delete --min-rows {LARGE_DELETION}"))
                );
            }
        }
        let index = match matched {
            [] => return,
            [only] if only["dropped"] != true => only["index"].to_string(),
            _ => "INDEX".into(),
        };
        // The list shows all tables of a commit, unless `--key` selects one row.
        let hint = |verb: &str| {
            let command = format!("{verb} {index}");
            if args.rows.key.is_empty() { self.hint(&command) } else { self.command_for_rows(&command) }
        };
        println!("Show its rows:    {}\nUndo a commit:    {}", hint("history"), hint("undo"));
    }
}

/// Prints a commit, with a line for each table.
fn print(commit: &Value, is_first: bool) {
    let mut when = time::local(commit["commit_timestamp"].as_u64().unwrap_or_default());
    let (mut index, width) = (commit["index"].to_string(), when.len());
    let index_width = index.len().max(8);
    if is_first {
        println!("{:>index_width$}  {:width$}  CHANGES", "INDEX", "TIME");
    }
    let tables = list(&commit["tables"]).map(|table| {
        let counts = RowCounts::of(table);
        let changes =
            format!("{}: {}", line(text(&table["table"])), counts.describe(table["schema"].as_str()));
        (changes, counts.deleted >= LARGE_DELETION)
    });
    let dropped = (commit["dropped"] == true).then(|| ("database dropped".to_owned(), true));
    let has_color =
        stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    for (changes, is_large) in tables.chain(dropped) {
        let changes = match (is_large, has_color) {
            (false, _) => changes,
            (true, false) => format!("{changes}  <- large deletion"),
            (true, true) => format!("\x1b[1;31m{changes}  <- large deletion\x1b[0m"),
        };
        println!(
            "{:>index_width$}  {:width$}  {changes}",
            std::mem::take(&mut index),
            std::mem::take(&mut when)
        );
    }
}
