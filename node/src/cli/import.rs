//! `quire db import`: detects a file's format. A SQLite file or an SQL script becomes a database ([`restore`]);
//! the rows of a text file, such as CSV, go into a table.

use super::display::{count, line};
use super::restore;
use crate::args::ImportArgs;
use anyhow::{Context as _, anyhow, bail};
use encoding_rs::Encoding;
use indicatif::ProgressBar;
use quire_node_client::{Client, database, upload};
use quire_node_server::backup::import::{
    Commas, ImportColumn, ImportOptions, Plan, encoding, looks_like_rows, separator,
};
use quire_node_server::backup::input::Input;
use quire_node_shell::import;
use quire_node_terminal::{confirm, progress};
use quire_node_util::escape::visible;
use quire_node_util::header::has_sqlite_header;
use quire_node_util::keywords::quoted;
use serde_json::{Value, json};
use std::path::Path;
use std::process::ExitCode;

/// File extensions of tabular text files, and of databases and SQL scripts.
const TABLE_EXTENSIONS: [&str; 4] = ["csv", "tsv", "tab", "psv"];
const DATABASE_EXTENSIONS: [&str; 6] = ["db", "db3", "sql", "sqlite", "sqlite3", "dump"];

pub(super) fn run(args: &ImportArgs) -> anyhow::Result<ExitCode> {
    let encoding = args.encoding.as_deref().map(encoding).transpose().map_err(|why| anyhow!(why))?;
    let input = Input::open(&args.file)?;
    if is_table(args, &input, encoding)? {
        return table(args, &input, encoding);
    }
    // A redirection passes a database without its locks and journals, so SQLite opens it by its name.
    let path = if args.file == Path::new("-") { Path::new("/dev/stdin") } else { &args.file };
    let database = path.canonicalize().ok().filter(|file| file.is_file() && has_sqlite_header(file));
    let client = Client::with(&args.client)?;
    let name = database::choose_to_load(&client, args.db.as_deref(), args.force, args.confirm)?;
    if args.force {
        restore::confirm_replace(args.confirm, &client, [&name].into_iter())?;
    }
    let source = match (database, encoding) {
        (None, Some(encoding)) => {
            upload::StableFile::copied(Input::copy_of(input.text(encoding)?, &input.name)?)?
        }
        (None, None) if input.is_copy => upload::StableFile::copied(input)?,
        (database, _) => {
            // Close the input before SQLite opens the file, as closing a file drops all locks that the process has on
            // it.
            drop(input);
            upload::StableFile::open(database.as_deref().unwrap_or(path))?
        }
    };
    let done = upload::load(&client, source, &name, args.force)?;
    restore::report(&[done], args.client.json);
    Ok(ExitCode::SUCCESS)
}

/// A file's stem and extension, ignoring a trailing `.gz`.
fn stem(path: &Path) -> Option<(&str, &str)> {
    let name = path.file_name()?.to_str()?;
    let name = name.strip_suffix(".gz").unwrap_or(name);
    Some(name.rsplit_once('.').filter(|(stem, _)| !stem.is_empty()).unwrap_or((name, "")))
}

fn is_table(args: &ImportArgs, input: &Input, encoding: Option<&'static Encoding>) -> anyhow::Result<bool> {
    let is_sqlite = input.bytes().and_then(|mut bytes| upload::is_sqlite(&mut bytes));
    // A corrupt file is sent to the node, which reports the error.
    if is_sqlite.unwrap_or(true) {
        return Ok(false);
    }
    let has_table_flags = args.table.is_some() || args.separator.is_some() || args.skip.is_some();
    let has_table_flags = has_table_flags || args.decimal_comma || args.thousands_comma;
    let extension = stem(&args.file).map(|(_, extension)| extension.to_ascii_lowercase()).unwrap_or_default();
    if has_table_flags || args.header || args.no_header || TABLE_EXTENSIONS.contains(&&*extension) {
        return Ok(true);
    }
    Ok(!DATABASE_EXTENSIONS.contains(&&*extension) && looks_like_rows(input, encoding).unwrap_or(false))
}

/// Puts the rows of a text file into a table.
fn table(args: &ImportArgs, input: &Input, encoding: Option<&'static Encoding>) -> anyhow::Result<ExitCode> {
    let name_from_file = || stem(&args.file).filter(|_| !input.is_copy).map(|(name, _)| name.to_owned());
    let table = args.table.clone().or_else(name_from_file);
    let options = ImportOptions {
        table: table.with_context(|| format!("{}: name the table with --table", input.name))?,
        separator: args.separator.as_deref().map(separator).transpose().map_err(|why| anyhow!(why))?,
        has_header: (args.header || args.no_header).then_some(args.header),
        skip: args.skip.unwrap_or(0),
        encoding,
        commas: match (args.decimal_comma, args.thousands_comma) {
            (true, _) => Some(Commas::Decimal),
            (_, true) => Some(Commas::Thousands),
            _ => None,
        },
        does_replace: args.force,
        ..ImportOptions::default()
    };
    let failed = |error| anyhow!("{error}");
    let client = Client::with(&args.client)?;
    let name = &database::choose_to_load(&client, args.db.as_deref(), args.force, args.confirm)?;
    let mut session = quire_node_shell::session(&args.client, name)?;
    let exists = database::databases(&client)?.iter().any(|db| db["name"] == **name);
    let existing_columns =
        if exists { import::columns(&mut session, &options.table).map_err(failed)? } else { Vec::new() };
    let plan = Plan::new(&|| session.should_continue(), input, &options, &existing_columns)?;
    if args.force && !existing_columns.is_empty() {
        confirm::ask_if_destructive(args.confirm, || {
            let sql = format!("SELECT count(*) FROM {}", quoted(&options.table));
            let response =
                client.post_json(&format!("/db/query?db={name}"), &json!([sql])).unwrap_or_default();
            let rows = response["results"][0]["values"][0][0]
                .as_u64()
                .map_or("all rows".into(), |rows| count(rows, "row"));
            Some(format!(
                "This deletes {rows} of table {} in {name}, and imports {}.",
                line(&options.table),
                count(plan.rows, "row")
            ))
        })?;
    }
    if !exists {
        client.post_json(&format!("/db/create?db={name}"), &json!({}))?;
    }
    let style = progress::style("{prefix} [{bar:30}] {human_pos}/{human_len} rows {eta}");
    let bar = ProgressBar::new(plan.rows).with_style(style).with_prefix(options.table.clone());
    let done = import::run(&plan, "quire db import", &mut session, &|rows| bar.inc(rows));
    bar.finish_and_clear();
    let rows = match done {
        Ok(rows) => rows,
        Err(error) if exists => bail!("{error}"),
        Err(error) => bail!("{error}; the database {name} was created for it and is empty"),
    };
    report(args, name, &plan, &options.table, rows);
    for warning in &plan.warnings {
        eprintln!("quire: {}", visible(warning));
    }
    Ok(ExitCode::SUCCESS)
}

fn report(args: &ImportArgs, name: &str, plan: &Plan<'_>, table: &str, rows: u64) {
    let columns = plan.columns.iter().map(|(_, column)| column);
    if args.client.json {
        let columns: Vec<Value> =
            columns.map(|column| json!({ "name": column.name, "type": column.kind })).collect();
        let done =
            json!({ "database": name, "kind": "table", "table": table, "rows": rows, "columns": columns });
        println!("{}", json!({ "loaded": [done] }));
        return;
    }
    let with_commas = |column: &ImportColumn| match column.commas {
        Some(Commas::Decimal) => " from decimal commas",
        Some(Commas::Thousands) => " with commas between thousands",
        None => "",
    };
    let column = |column: &ImportColumn| format!("{} {}{}", column.name, column.kind, with_commas(column));
    let columns: Vec<String> = columns.map(column).collect();
    let what = if plan.is_new { "the new table" } else { "table" };
    let message = format!("{name}: {} into {what} {table} ({})", count(rows, "row"), columns.join(", "));
    println!("{}", visible(&message));
}
