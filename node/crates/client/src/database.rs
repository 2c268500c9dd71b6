//! Asks the node for the database of a command without `--db`. A fork records that default in the setting `default-db`,
//! so that it stays.
//!
//! Any HTTP write without `db=` creates `main`, even one that fails. So an empty `main` beside other databases is suspect:
//! commands that copy a database refuse to assume it, and the others warn.

use crate::client::{Client, StatusError, list, text};
use crate::query::escape;
use anyhow::{Context as _, bail, ensure};
use quire_node_terminal::confirm::ConfirmArgs;
use quire_node_util::escape::line;
pub use quire_node_util::name::MAIN;
use quire_node_util::name::{FILES_SUFFIX, default_database};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Lists the databases once the node has caught up.
pub const LIST_PATH: &str = "/db/list?sync";
/// Maximum number of names in an error message.
const MAX_LISTED: usize = 20;
/// How long a command waits for a node that knows the default database: long enough for a restart of the cluster.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const UNKNOWN_DEFAULT: &str =
    "can't ask the node for its default database, so choose one with --db NAME";
/// Why a list may be incomplete, for a message.
pub const STALE: &str = "the node has no leader or is catching up, so it may not know all databases";

/// The databases of a node or an archive.
#[derive(Debug, Default, Deserialize)]
pub struct DatabaseList {
    /// All databases.
    pub databases: Vec<ListedDatabase>,
    /// The setting `default-db`.
    #[serde(rename = "default")]
    pub setting: Option<String>,
    /// The node's choice. An archive makes none, so the same rule is applied here.
    pub chosen: Option<String>,
    /// Whether the node couldn't catch up, so that it may lack databases or the setting.
    #[serde(default, rename = "stale")]
    pub is_stale: bool,
}

/// An entry of a [`DatabaseList`].
#[derive(Debug, Deserialize)]
pub struct ListedDatabase {
    /// The name of the database.
    pub name: String,
    /// Its size in pages, if known.
    pub pages: Option<u64>,
}

impl DatabaseList {
    /// Parses the response to [`LIST_PATH`]. The list is empty if the server is rqlite, or the node refuses the user.
    pub fn parse(response: anyhow::Result<Value>) -> anyhow::Result<DatabaseList> {
        match response {
            Ok(listing) => DatabaseList::deserialize(listing).context(UNKNOWN_DEFAULT),
            Err(error) => match error.downcast_ref() {
                Some(StatusError { is_from_node: true, status: 401 | 403 | 404, .. }) => {
                    Ok(DatabaseList::default())
                }
                Some(StatusError { is_from_node: false, .. }) => Err(error.context(UNKNOWN_DEFAULT)),
                _ => Err(error),
            },
        }
    }

    /// Fetches the list. Unless `allows_stale` is set, waits for a node that hasn't caught up.
    pub fn fetch(client: &Client, allows_stale: bool) -> anyhow::Result<DatabaseList> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            // The node waits for some seconds before it responds with a stale list.
            let listing = DatabaseList::parse(client.get(LIST_PATH))?;
            if allows_stale || !listing.is_stale {
                return Ok(listing);
            }
            ensure!(
                Instant::now() < deadline,
                "{STALE}. For a backup of its own replica, add --no-leader. Otherwise try again, or choose a database with --db NAME"
            );
        }
    }

    /// The entry with this name.
    pub fn find(&self, name: &str) -> Option<&ListedDatabase> {
        self.databases.iter().find(|database| database.name == name)
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.databases.iter().map(|database| database.name.as_str())
    }

    /// The names that may be the default, except for `main`, for a message.
    pub fn others(&self) -> Vec<String> {
        self.names()
            .filter(|name| *name != MAIN && !name.ends_with(FILES_SUFFIX))
            .map(str::to_owned)
            .collect()
    }

    /// The default database.
    pub fn choice(&self) -> anyhow::Result<&str> {
        let name = self.chosen.as_deref().or_else(|| default_database(self.setting.as_deref(), self.names()));
        let several =
            || format!("there are several databases: {}. Choose one with --db NAME", listed(&self.others()));
        let name = name.with_context(several)?;
        quire_node_util::name::check(name)?;
        Ok(name)
    }

    /// Like `choice`, and warns of an empty `main` beside other databases.
    pub fn choice_with_warning(&self) -> anyhow::Result<String> {
        if let Err(why) = self.check_main(|| false) {
            eprintln!("quire: warning: {why}");
        }
        self.choice().map(str::to_owned)
    }

    /// Fails if `main` is the default only by its name, and has one page or no table.
    pub fn check_main(&self, has_no_table: impl FnOnce() -> bool) -> anyhow::Result<()> {
        let (main, others) = (self.find(MAIN).filter(|_| self.setting.is_none()), self.others());
        if main.is_some_and(|main| !others.is_empty() && (main.pages == Some(1) || has_no_table())) {
            let remedy = "Choose a database with --db NAME, or with: quire config set default-db NAME";
            bail!("{MAIN} is empty, but the default beside {}. {remedy}", listed(&others));
        }
        Ok(())
    }
}

/// What a command does with its database, which decides how certain the default must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Accepts a node that hasn't caught up.
    Read,
    /// Needs a node that has caught up.
    Write,
    /// A wrong default would go unnoticed until the copy is needed, so this also refuses an empty `main`.
    Copy {
        /// Whether to accept a node that hasn't caught up.
        allows_stale: bool,
    },
}

/// The given database, or else the node's default.
pub fn choose(client: &Client, given: Option<&str>, intent: Intent) -> anyhow::Result<String> {
    if let Some(name) = given {
        quire_node_util::name::check(name)?;
        return Ok(name.to_owned());
    }
    let Intent::Copy { allows_stale } = intent else {
        return match DatabaseList::fetch(client, intent == Intent::Read) {
            Err(why) if intent == Intent::Read && is_denied_by_proxy(&why) => {
                eprintln!(
                    "quire: warning: assuming {MAIN}, as a proxy refuses /db/list; choose with --db NAME"
                );
                Ok(MAIN.to_owned())
            }
            listing => listing?.choice_with_warning(),
        };
    };
    let listing = DatabaseList::fetch(client, allows_stale)?;
    listing.check_main(|| {
        let sql = "SELECT count(*) FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*'";
        let count = client.post_json(&format!("/db/query?db={MAIN}&level=none"), &json!([sql]));
        count.is_ok_and(|count| count["results"][0]["values"][0][0] == 0)
    })?;
    listing.choice().map(str::to_owned)
}

/// Whether a proxy doesn't pass a route on.
pub fn is_denied_by_proxy(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StatusError { is_from_node: false, status: 401 | 403 | 404, .. }))
}

/// Like `choose`, for a command that overwrites the database if `force` is set. Without a confirmation prompt, a
/// database other than `main` must be named: a script must not overwrite what has become the default since it was written.
pub fn choose_to_load(
    client: &Client,
    given: Option<&str>,
    force: bool,
    confirm: ConfirmArgs,
) -> anyhow::Result<String> {
    let name = choose(client, given, Intent::Write)?;
    ensure!(
        !force || given.is_some() || name == MAIN || quire_node_terminal::confirm::is_needed(confirm),
        "name the database to overwrite: --db {name}, or --db {MAIN} for a new one; nothing was changed"
    );
    Ok(name)
}

/// The entries of `/db/list`.
pub fn databases(client: &Client) -> anyhow::Result<Vec<Value>> {
    let list = client.get("/db/list")?;
    Ok(list["databases"].as_array().context("the node did not list its databases")?.clone())
}

/// The names in a response of `/db/list`.
pub fn names(databases: &[Value]) -> Vec<String> {
    databases.iter().map(|database| text(&database["name"]).to_owned()).collect()
}

/// Joins names for a message, up to `MAX_LISTED` of them.
pub fn listed(names: &[String]) -> String {
    match names.split_at_checked(MAX_LISTED) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Resolves the values of `--table`. One with a comma is a list, unless a table has that name now, or had it at `at`.
pub fn tables(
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

/// No commit changes a virtual table itself, so a search for one finds nothing.
pub fn warn_of_virtual_tables(client: &Client, name: &str, tables: &[String]) {
    const IS_VIRTUAL: &str =
        "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage = 0 AND name = ? COLLATE NOCASE";
    for table in tables {
        // The history of a database can be read even if its present state can't.
        let response =
            client.post_json(&format!("/db/query?db={name}&level=none"), &json!([[IS_VIRTUAL, table]]));
        if response.is_ok_and(|response| response["results"][0]["values"][0][0] == 1) {
            eprintln!(
                "quire: warning: {} is a virtual table, so its changes are listed under its shadow tables: leave out --table",
                line(table)
            );
        }
    }
}

/// Describes what overwriting or dropping a database would lose; `None` if it is known to be missing or empty.
pub fn describe_content(client: &Client, name: &str) -> Option<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_of_the_node_precedes_the_rule() {
        let choice = |listing| Some(DatabaseList::parse(Ok(listing)).ok()?.choice().ok()?.to_owned());
        let named = |names: &[&str]| Vec::from_iter(names.iter().map(|name| json!({ "name": name })));
        for (listing, expected) in [
            (json!({ "databases": named(&["a", "main"]), "chosen": "a" }), Some("a")),
            (json!({ "databases": named(&["a", "main"]), "default": "b" }), Some("b")),
            (json!({ "databases": named(&["a", "main"]), "default": null }), Some("main")),
            (json!({ "databases": named(&["a", "a.files"]) }), Some("a")),
            (json!({ "databases": [] }), Some("main")),
            (json!({ "databases": named(&["a", "b"]), "chosen": null }), None),
            (json!({ "databases": [], "chosen": "../a" }), None),
            (json!({ "status": "a proxy's maintenance page" }), None),
        ] {
            assert_eq!(choice(listing.clone()).as_deref(), expected, "{listing}");
        }
    }
}
