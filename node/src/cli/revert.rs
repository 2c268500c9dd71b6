//! `quire db revert`, `quire app revert` and `quire db fork` commit historical states, through a node that has an
//! archive. A fork of the present needs none.

use super::cleanup::{CleanupGuard, private_directory};
use super::diff::{self, PREVIEW_ROWS};
use super::display::{Hint, count, line};
use super::undo::explain_refusal;
use crate::args::{AppRevertArgs, ForkArgs, RevertArgs};
use anyhow::ensure;
use quire_node_client::download::{BackupTarget, download};
use quire_node_client::query::{escape, tables};
use quire_node_client::upload::{StableFile, load};
use quire_node_client::{Client, LOAD_TIMEOUT, database, list, text};
use quire_node_terminal::progress::spinner;
use quire_node_terminal::{confirm, time};
use quire_node_util::name::FILES_SUFFIX;
use serde_json::{Value, json};
use std::process::ExitCode;

/// Returns a database or some of its tables to a point in time.
pub(super) fn revert(args: &RevertArgs) -> anyhow::Result<ExitCode> {
    let mut at = time::resolve("--at", &args.at)?;
    let client = Client::with(&args.client)?;
    let name = &database::choose(&client, args.database.db.as_deref(), database::Intent::Write)?;
    let args =
        &RevertArgs { tables: database::tables(&client, name, &args.tables, Some(&at))?, ..args.clone() };
    let selection = tables(&args.tables);
    let changes_until = |to| diff::paired(&client, name, (&at, to), &selection, PREVIEW_ROWS);
    let what = match args.tables.is_empty() {
        true => name.clone(),
        false => format!("{} of {name}", count(args.tables.len() as u64, "table")),
    };
    let heading = |changes: &Value| {
        format!(
            "Reverting {what} to {} discards these changes, and any later ones:",
            time::local_of(&changes["from"]["time"])
        )
    };
    let force = if args.skip_checks { "&force" } else { "" };
    // For a revert of selected tables, runs the node's checks and returns its notes on side effects.
    let notes = || {
        if args.tables.is_empty() {
            return Ok(String::new());
        }
        let (at, timeout) = (escape(&at), LOAD_TIMEOUT.as_secs());
        let path =
            format!("/db/revert/tables/preview?db={name}&at={at}{selection}{force}&timeout={timeout}s");
        match client.post_long(&path) {
            Ok(plan) => {
                Ok(list(&plan["notes"]).map(|note| format!("Note: {}\n", line(text(note)))).collect())
            }
            Err(error) => Err(explain_refusal(error)),
        }
    };
    if args.dry_run {
        let (notes, changes) = (notes()?, changes_until("now")?);
        let preview = format_args!(
            "{}\n{}{notes}Dry run: nothing was changed.",
            heading(&changes),
            diff::describe(&changes)
        );
        quire_node_client::print(args.client.json, &changes, preview);
        return Ok(ExitCode::SUCCESS);
    }
    if confirm::is_needed(args.confirm) {
        let notes = notes()?;
        let (changes, preview) = match changes_until("now") {
            Ok(changes) => {
                let preview = diff::describe(&changes);
                (changes, preview)
            }
            // A database that is dropped or corrupt has no current state to compare, and can still be reverted.
            Err(why) => (changes_until(&at)?, format!("  all later ones, which can't be listed: {why:#}")),
        };
        confirm::ask(&format!("{}\n{preview}{notes}", heading(&changes)), None)?;
        // Pin the previewed state: a relative time has moved while the user was reading.
        at = changes["from"]["index"].to_string();
    }
    let route = if args.tables.is_empty() { "revert" } else { "revert/tables" };
    let done = write(client, name, route, &at, &format!("{selection}{force}")).map_err(explain_refusal)?;
    if args.client.json {
        println!("{done}");
        return Ok(ExitCode::SUCCESS);
    }
    println!("Reverted {what} to {}.", state(&done));
    for table in list(&done["tables"]) {
        let before = table["before"].as_u64().map_or("missing".into(), |rows| count(rows, "row"));
        let rows = count(table["rows"].as_u64().unwrap_or_default(), "row");
        println!("  {}: {rows} (before: {before})", line(text(&table["table"])));
    }
    list(&done["notes"]).for_each(|note| println!("Note: {}", line(text(note))));
    // Offer no undo if a table was missing before: a revert can't make a table missing again.
    let were_present = list(&done["tables"]).all(|table| !table["before"].is_null());
    if let Some(index) = done["commit"].as_u64().filter(|_| were_present) {
        let hint = Hint::new(&format!("db revert --at {}", index - 1), name, &args.client);
        println!("To undo: {}", hint.with("--table", &args.tables));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns all databases and files of an app to a point in time.
pub(super) fn revert_app(args: &AppRevertArgs) -> anyhow::Result<()> {
    let (mut at, client, app) =
        (time::resolve("--at", &args.at)?, Client::with(&args.client)?, line(&args.app));
    let request = |at: &str, flag: &str, activity| {
        let (bar, timeout) = (spinner(&app, activity), LOAD_TIMEOUT.as_secs());
        let done = client.post_long(&format!(
            "/apps/revert?app={}&at={}&timeout={timeout}s{flag}",
            escape(&args.app),
            escape(at)
        ));
        bar.finish_and_clear();
        done
    };
    if args.dry_run || confirm::is_needed(args.confirm) {
        let plan = request(&at, "&preview", "reading the archive")?;
        at = plan["at"]["index"].to_string();
        let mut preview = format!(
            "Reverting {app} to {} restarts it, and discards these changes and any later ones:\n",
            state(&plan)
        );
        for name in list(&plan["databases"]).map(text) {
            let changes = describe_changes(&client, name, &at)
                .unwrap_or_else(|why| Some(format!("  all later ones, which can't be listed: {why:#}\n")));
            preview.extend(changes.map(|changes| format!("{}:\n{changes}", line(name))));
        }
        if args.dry_run {
            quire_node_client::print(
                args.client.json,
                &plan,
                format_args!("{preview}Dry run: nothing was changed."),
            );
            return Ok(());
        }
        confirm::ask(&preview, None)?;
    }
    let done = request(&at, "", "stopping and reverting it")?;
    let undo = Hint::for_app("revert", &args.app, &args.client).with("--at", [done["undo"].to_string()]);
    let message =
        format_args!("Reverted {app} to {}; its `quire run` starts it again.\nTo undo: {undo}", state(&done));
    quire_node_client::print(args.client.json, &done, message);
    Ok(())
}

/// A database's changes since a point in time, if it has any. Of files, only their number is shown.
fn describe_changes(client: &Client, name: &str, at: &str) -> anyhow::Result<Option<String>> {
    let (selection, rows) =
        if name.ends_with(FILES_SUFFIX) { ("&tables=nodes", 0) } else { ("", PREVIEW_ROWS) };
    let mut changes = diff::paired(client, name, (at, "now"), selection, rows)?;
    if let Some(table) = changes.pointer_mut("/differences/0/table").filter(|_| rows == 0) {
        *table = "files and directories".into();
    }
    Ok(list(&changes["differences"]).next().map(|_| diff::describe(&changes)))
}

/// Creates a database from the present or a historical state of another one.
pub(super) fn fork(args: &ForkArgs) -> anyhow::Result<ExitCode> {
    let (source, new) = (args.db.as_deref(), args.new.as_str());
    quire_node_util::name::check(new)?;
    let at = time::resolve_optional("--at", args.at.as_deref())?;
    let client = Client::with(&args.client)?;
    let name = &database::choose(&client, source, database::Intent::Copy { allows_stale: false })?;
    // With the same name, the node would revert the source.
    ensure!(new != name, "a fork of {name} needs another name: quire db fork NEW --db {name}");
    let listing = database::DatabaseList::fetch(&client, true)?;
    // Record the default first, as even a failed fork may leave a database. `main` stays the default anyway while it exists.
    if listing.setting.is_none()
        && !listing.is_stale
        && let Ok(default) = listing.choice()
        && (default != database::MAIN || default == name)
        && listing.find(default).is_some()
        && let Err(why) = client.post_json("/config", &json!({ "key": "default-db", "value": default }))
        && default != database::MAIN
    {
        eprintln!("quire: warning: commands will need --db {default}, as default-db can't be set: {why:#}");
    }
    let (done, when) = match at {
        Some(at) => {
            let done = write(client.clone(), name, "revert", &at, &format!("&to={new}"))?;
            let when = format!(" as of {}", state(&done));
            (done, when)
        }
        None => (copy(&client, name, new)?, String::new()),
    };
    quire_node_client::print(args.client.json, &done, format_args!("Created {new} from {name}{when}."));
    Ok(ExitCode::SUCCESS)
}

/// Copies a database through a temporary file, which needs no archive.
fn copy(client: &Client, name: &str, new: &str) -> anyhow::Result<Value> {
    // The load checks this again.
    ensure!(
        database::DatabaseList::fetch(client, true)?.find(new).is_none_or(|db| db.pages == Some(1)),
        "{new} is not empty; name a new database"
    );
    let cleanup = CleanupGuard::watch()?;
    let directory = private_directory("quire-")?;
    cleanup.track(directory.path());
    let file = directory.path().join("fork.db");
    download(
        client,
        &format!("/db/backup?db={name}&fmt=delete"),
        name,
        true,
        &BackupTarget::new(&file, false)?,
    )?;
    load(client, StableFile::open(&file)?, new, false)
}

fn state(done: &Value) -> String {
    format!("{} (commit {})", time::local_of(&done["at"]["time"]), done["at"]["index"])
}

fn write(client: Client, name: &str, route: &str, at: &str, parameters: &str) -> anyhow::Result<Value> {
    let timeout = LOAD_TIMEOUT.as_secs();
    let path = format!("/db/{route}?db={name}&at={}{parameters}&timeout={timeout}s", escape(at));
    // Tables are reverted on the node that previewed them: the leader may run a version without the same checks.
    let client = if route == "revert" { leader(client) } else { client };
    let bar = spinner(name, "committing the earlier state");
    let done = client.post_long(&path);
    bar.finish_and_clear();
    done
}

/// The leader if it is reachable and has the archive, else `node`. The leader is preferred because it can leave pages
/// that the other nodes already have out of the log.
fn leader(node: Client) -> Client {
    let address = node.get("/leader").ok().and_then(|leader| Some(leader["api_addr"].as_str()?.to_owned()));
    let leader = address.map(|address| node.at(&address));
    let has_archive = |leader: &Client| {
        leader.get("/status?key=store.archive").is_ok_and(|archive| archive["url"].is_string())
    };
    leader.filter(has_archive).unwrap_or(node)
}
