//! Chooses the database for a command without `--db`: that of the setting `default-db`, or else `main`, or else the only
//! database. A fork records the default in that setting, so that it stays.
//!
//! Any HTTP write without `db=` creates `main`, even one that fails. So an empty `main` beside other databases is suspect:
//! commands that copy a database refuse to assume it, and the others warn.

use super::backup::{databases, escape};
use super::client::{Client, StatusError, list, text};
use super::display::line;
use crate::args::{ClientArgs, ConfirmArgs};
use anyhow::{anyhow, bail, ensure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The default database of HTTP requests, and of commands on a cluster without databases.
pub(super) const MAIN: &str = "main";
/// Maximum number of names in an error message.
const MAX_LISTED: usize = 20;
/// How long a command waits for a node that knows the default database: long enough for a restart of the cluster.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const STALE: &str = "the node has no leader or is catching up, so it may not know all databases";

/// The given database, or else the cluster's default.
pub(super) fn choose(client: &Client, given: Option<&str>) -> anyhow::Result<String> {
    let name = match given {
        Some(name) => name.to_owned(),
        None => default_with_warning(&listing(client)?)?,
    };
    quire_node_util::name::check(&name)?;
    Ok(name)
}

/// Like `choose`, for a command that changes the database.
pub(super) fn choose_to_write(client: &Client, given: Option<&str>) -> anyhow::Result<String> {
    if given.is_some() {
        return choose(client, given);
    }
    choose(client, Some(&default_with_warning(&current_listing(client)?)?))
}

/// Like `listing`, and waits for a node that hasn't caught up.
pub(super) fn current_listing(client: &Client) -> anyhow::Result<Value> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        // The node waits for some seconds before it responds with a stale list.
        let listing = listing(client)?;
        if !is_stale(&listing) {
            return Ok(listing);
        }
        ensure!(
            Instant::now() < deadline,
            "{STALE}. For a backup of its own replica, add --no-leader. Otherwise try again, or choose a database with --db NAME"
        );
    }
}

/// Whether the node couldn't catch up, so that it may lack databases or the setting `default-db`.
pub(super) fn is_stale(listing: &Value) -> bool {
    listing["stale"] == true
}

/// Like `choose`, for a command that copies the database. A wrong default would go unnoticed until the copy is needed, so
/// this trusts neither a node that may lag, unless `allows_stale` is set, nor an empty `main` beside other databases.
pub(super) fn choose_to_copy(
    client: &Client,
    given: Option<&str>,
    allows_stale: bool,
) -> anyhow::Result<String> {
    if given.is_some() {
        return choose(client, given);
    }
    let listing = if allows_stale { listing(client)? } else { current_listing(client)? };
    let name = default_of(&listing)?;
    let has_no_table = || {
        let sql = "SELECT count(*) FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*'";
        let count = client.post_json(&format!("/db/query?db={MAIN}&level=none"), &json!([sql]));
        count.is_ok_and(|count| count["results"][0]["values"][0][0] == 0)
    };
    if let Some(why) = describe_empty_main(&listing, has_no_table) {
        bail!(why);
    }
    choose(client, Some(&name))
}

/// Like `choose`, for a command that overwrites the database if `force` is set. Without a confirmation prompt, a
/// database other than `main` must be named: in earlier versions, a script without `--db` overwrote `main`.
pub(super) fn choose_to_load(
    client: &Client,
    given: Option<&str>,
    force: bool,
    confirm: ConfirmArgs,
) -> anyhow::Result<String> {
    let name = choose_to_write(client, given)?;
    ensure!(
        !force || given.is_some() || name == MAIN || super::confirm::is_needed(confirm),
        "name the database to overwrite: --db {name}, or --db {MAIN} for a new one; nothing was changed"
    );
    Ok(name)
}

/// For a command that takes several addresses: runs `request` on the first node that responds.
pub(super) fn on_any_node<T>(
    args: &ClientArgs,
    request: impl Fn(&Client) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut result = Err(anyhow!("no address is given"));
    for address in args.http_addr.split(',') {
        let args = ClientArgs { http_addr: address.trim().to_owned(), ..args.clone() };
        result = result.or_else(|_| request(&Client::with(&args)?));
    }
    result
}

/// The response of `/db/list`; null if the user may not list databases, or the server is rqlite.
pub(super) fn listing(client: &Client) -> anyhow::Result<Value> {
    client.get("/db/list?sync").or_else(|error| match error.downcast_ref() {
        Some(StatusError { status: 401 | 403 | 404, .. }) => Ok(Value::Null),
        _ => Err(error),
    })
}

/// The names in a response of `/db/list`.
pub(super) fn names(databases: &[Value]) -> Vec<String> {
    databases.iter().map(|database| text(&database["name"]).to_owned()).collect()
}

/// The default database, given a response of `/db/list`. The setting applies even if its database doesn't exist.
pub(super) fn default_of(listing: &Value) -> anyhow::Result<String> {
    match listing["default"].as_str() {
        Some(name) => Ok(name.to_owned()),
        None => default_among(list(&listing["databases"]).map(|db| text(&db["name"]).to_owned()).collect()),
    }
}

/// Like `default_of`, and warns of an empty `main` beside other databases.
pub(super) fn default_with_warning(listing: &Value) -> anyhow::Result<String> {
    if let Some(why) = describe_empty_main(listing, || false) {
        eprintln!("quire: warning: {why}");
    }
    default_of(listing)
}

/// Says so if `main` is the default only by its name, and has one page or no table.
fn describe_empty_main(listing: &Value, has_no_table: impl FnOnce() -> bool) -> Option<String> {
    let main = list(&listing["databases"]).find(|db| db["name"] == MAIN && listing["default"].is_null())?;
    let mut others = Vec::from_iter(list(&listing["databases"]).map(|db| text(&db["name"]).to_owned()));
    others.retain(|name| name != MAIN && !name.ends_with(quire_node_util::name::FILES_SUFFIX));
    (!others.is_empty() && (main["pages"] == 1 || has_no_table())).then(|| {
        let remedy = "Choose a database with --db NAME, or with: quire config set default-db NAME";
        format!("{MAIN} is empty, but the default beside {}. {remedy}", listed(&others))
    })
}

/// The default among these databases while `default-db` is unset.
pub(super) fn default_among(mut names: Vec<String>) -> anyhow::Result<String> {
    // An app's files are never the default.
    names.retain(|name| !name.ends_with(quire_node_util::name::FILES_SUFFIX));
    match &names[..] {
        [only] => Ok(only.clone()),
        _ if names.is_empty() || names.iter().any(|name| name == MAIN) => Ok(MAIN.into()),
        _ => bail!("there are several databases: {}. Choose one with --db NAME", listed(&names)),
    }
}

/// Joins names for a message, up to `MAX_LISTED` of them.
pub(super) fn listed(names: &[String]) -> String {
    match names.split_at_checked(MAX_LISTED) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Resolves the values of `--table`. One with a comma is a list, unless a table has that name now, or had it at `at`.
pub(super) fn tables(
    client: &Client,
    name: &str,
    given: &[String],
    at: Option<&str>,
) -> anyhow::Result<Vec<String>> {
    let mut tables = Vec::new();
    for value in given {
        let query = json!([["SELECT 1 FROM sqlite_schema WHERE name = ? COLLATE NOCASE", value]]);
        let mut exists = !value.contains(',');
        for state in [Some(String::new()), at.map(|at| format!("&at={}", escape(at)))].into_iter().flatten() {
            exists = exists
                || match client.post_json(&format!("/db/query?db={name}{state}"), &query) {
                    Ok(response) => response["results"][0]["values"][0][0] == 1,
                    // The state doesn't exist, or the user may only make backups.
                    Err(error) if error.downcast_ref().is_some_and(|it: &StatusError| it.status < 500) => {
                        false
                    }
                    Err(error) => {
                        return Err(error.context(format!("can't check whether {value} is one table")));
                    }
                };
        }
        tables.extend(if exists { vec![value.clone()] } else { quire_node_util::list::split(value) });
    }
    Ok(tables)
}

/// Describes what overwriting or dropping a database would lose; `None` if it is known to be missing or empty.
pub(super) fn describe_content(client: &Client, name: &str) -> Option<String> {
    let Ok(all) = databases(client) else { return Some(format!("the content of database {name}")) };
    let entry = all.iter().find(|database| database["name"] == name && database["pages"] != 1)?;
    let size = indicatif::HumanBytes(entry["bytes"].as_u64().unwrap_or_default());
    let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*' ORDER BY 1";
    let tables =
        client.post_json(&format!("/db/query?db={name}&level=none"), &json!([sql])).unwrap_or_default();
    let tables: Vec<_> = list(&tables["results"][0]["values"]).map(|row| line(text(&row[0]))).collect();
    let tables = if tables.is_empty() { String::new() } else { format!("; tables: {}", listed(&tables)) };
    Some(format!("the content of database {name} ({size}{tables})"))
}
