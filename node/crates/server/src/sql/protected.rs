//! Recognizes Quire's own databases, `APP.files` and `NAME.dir`, whose rows only `quire run` may change. One row that is
//! edited or undone there can keep an app from starting.
//!
//! Clients may still read such a database, and replace or drop it as a whole. The state before a transaction decides, so
//! a dump can be run into an empty database. The name alone doesn't, as users may have chosen it for their own data.

use super::connect::open_reader;
use quire_node_engine::db::database::Database;
use quire_node_util::name::{CATALOG_SUFFIX, FILES_SUFFIX};
use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext};
use std::sync::Arc;

/// A table of each format of an app's files, and of a catalog, exactly as `quire run` creates it.
const FILES_TABLES: &[&str] = &[
    "CREATE TABLE directories(label TEXT PRIMARY KEY, claim INT, machine TEXT, boot TEXT, complete INT)",
    "CREATE TABLE roots(label TEXT PRIMARY KEY, claim INT, machine TEXT, boot TEXT, complete INT)",
];
const CATALOG_TABLES: &[&str] =
    &["CREATE TABLE databases(name TEXT PRIMARY KEY, path TEXT UNIQUE) WITHOUT ROWID"];

/// Whether a database has the name of one of Quire's own.
pub(crate) fn has_own_name(name: &str) -> bool {
    name.ends_with(FILES_SUFFIX) || name.ends_with(CATALOG_SUFFIX)
}

/// Why clients may not change the rows of the database `name`; `None` if they may.
pub(crate) fn refusal(name: &str, connection: &Connection) -> rusqlite::Result<Option<String>> {
    let (tables, content, advice) = if let Some(app) = name.strip_suffix(FILES_SUFFIX) {
        let advice = format!("Get a file back with `quire db extract PATH --app {app} --at TIME`");
        (FILES_TABLES, "an app's files", advice)
    } else if name.ends_with(CATALOG_SUFFIX) {
        let advice = "Rename or delete a database's file under `quire run --dir`".into();
        (CATALOG_TABLES, "the paths of a directory's databases", advice)
    } else {
        return Ok(None);
    };
    let mut find = connection.prepare("SELECT 1 FROM main.sqlite_schema WHERE sql = ?")?;
    for table in tables {
        if find.exists([table])? {
            return Ok(Some(format!(
                "{name} holds {content}, and only Quire may change its rows. {advice}, or return all of them to a point \
                 in time with `quire db revert --db {name} --at TIME`"
            )));
        }
    }
    Ok(None)
}

/// The [`refusal`] as of this node's replica; `None` if that can't be read.
pub(crate) async fn read_refusal(database: Arc<Database>) -> Option<Option<String>> {
    let read = move || refusal(&database.name, &open_reader(&database).ok()?).ok();
    tokio::task::spawn_blocking(read).await.ok()?
}

/// Whether an action changes the database, rather than a temporary table or the statistics of `ANALYZE`. SQLite also
/// asks about the schema table, which clients can't write directly.
pub(super) fn is_change(context: &AuthContext<'_>) -> bool {
    let is_main = context.database_name == Some("main");
    match context.action {
        AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name }
        | AuthAction::CreateTable { table_name }
        | AuthAction::DropTable { table_name } => {
            is_main && table_name != "sqlite_master" && !table_name.starts_with("sqlite_stat")
        }
        AuthAction::CreateIndex { .. }
        | AuthAction::CreateTrigger { .. }
        | AuthAction::CreateView { .. }
        | AuthAction::CreateVtable { .. }
        | AuthAction::DropIndex { .. }
        | AuthAction::DropTrigger { .. }
        | AuthAction::DropView { .. }
        | AuthAction::DropVtable { .. } => is_main,
        AuthAction::AlterTable { database_name, .. } => database_name == "main",
        AuthAction::Pragma { pragma_name, pragma_value: Some(_) } => {
            ["user_version", "application_id"].iter().any(|name| name.eq_ignore_ascii_case(pragma_name))
        }
        _ => false,
    }
}
