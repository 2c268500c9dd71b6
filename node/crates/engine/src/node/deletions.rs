//! Refuses apps' writes to a database that was deleted from its directory (`quire run --dir`). Such a database is kept,
//! and an app may still reach it: through an open connection, or through a link that a lagging machine hasn't removed.
//!
//! The directory's catalog, itself a database (`run/src/databases/directory/catalog.rs`), lists the deletions. The leader checks it before it
//! proposes an entry, so neither the kind of lease nor the state of the app's node matters. A transaction can follow
//! the deletion in the log only if the deletion was undecided at its `COMMIT`: the two are concurrent then.
//!
//! The node's own writers are exempt. They are given a database's name, and a restore of all databases must be able to
//! write one that the present catalog lists as deleted.
//!
//! A catalog is read once after each change. Only its own databases wait until this node has applied it: those with its
//! prefix, and those that it has adopted. If a stalled app keeps the leader from applying it, the leadership is
//! transferred. While it can't be read, its own databases wait and then fail. So do those without any catalog's prefix,
//! as it may have adopted them.

use super::Node;
use crate::db::apply::applied::Applied;
use crate::db::database::Database;
use crate::db::sql;
use quire_node_core::command::DbId;
use quire_node_util::lock::lock;
use quire_node_util::name::CATALOG_SUFFIX;
use quire_vfs::gate::proto::{Refusal, RefusalCode};
use rusqlite::Connection;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a commit waits for a catalog. Its lease is held meanwhile.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before an unreadable catalog is read again. A node that has just started may still be verifying it.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What this node has last read from each catalog.
#[derive(Debug, Default)]
pub(crate) struct Deletions(Mutex<BTreeMap<DbId, CachedCatalog>>);

#[derive(Clone, Debug, Default)]
struct CachedCatalog {
    rows: Arc<CatalogRows>,
    /// The catalog's last entry that `rows` includes.
    index: u64,
    /// The catalog's head when reading it last failed.
    failed_at: u64,
}

/// The names in a catalog that decide about writes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CatalogRows {
    /// The databases that were deleted, and haven't got a path since. With an id, a later database of that name isn't
    /// affected.
    pub deleted: BTreeMap<String, Option<DbId>>,
    /// The adopted or once deleted databases that have a path, which overrides a deletion from another directory.
    pub present: BTreeSet<String>,
    /// The databases without the directory's prefix, as they were first replicated with `--db`.
    pub adopted: BTreeSet<String>,
}

impl CatalogRows {
    /// Reads the catalog whose databases' names begin with `prefix`. Any other database has no rows.
    pub fn read(catalog: &Connection, prefix: &str) -> rusqlite::Result<CatalogRows> {
        let has = |table, column| {
            catalog.prepare("SELECT 1 FROM pragma_table_info(?) WHERE name = ?")?.exists([table, column])
        };
        let mut rows = CatalogRows::default();
        if !(has("databases", "name")? && has("databases", "path")?) {
            return Ok(rows);
        }
        // Two ranges of the primary key: names are ASCII, and `~` sorts after all their characters.
        let adopted = "SELECT name, path NOT NULL FROM databases WHERE name < ?1
             UNION ALL SELECT name, path NOT NULL FROM databases WHERE name > ?1 || '~'";
        for row in catalog.prepare(adopted)?.query_map([prefix], |row| row.try_into())? {
            let (name, has_path): (String, bool) = row?;
            rows.present.extend(has_path.then(|| name.clone()));
            rows.adopted.insert(name);
        }
        if has("deleted", "name")? && has("deleted", "id")? {
            let deleted = "SELECT name, id, path NOT NULL FROM deleted CROSS JOIN databases USING (name)";
            for row in catalog.prepare(deleted)?.query_map([], |row| row.try_into())? {
                let (name, id, has_path): (String, Option<i64>, bool) = row?;
                if has_path {
                    rows.present.insert(name);
                } else {
                    rows.deleted.insert(name, id.map(|id| DbId(id.cast_unsigned())));
                }
            }
        }
        Ok(rows)
    }
}

/// Fails if a database was deleted by an entry that this node knows to be committed.
pub(crate) async fn check(node: &Node, database: &Database, wait: Duration) -> Result<(), Refusal> {
    let name = &database.name;
    if name.ends_with(CATALOG_SUFFIX) {
        return Ok(());
    }
    let (mut is_deleted, mut has_path) = (false, false);
    let catalogs = node.registry().catalogs(|catalog| name.starts_with(prefix(catalog)));
    let has_no_prefix = catalogs.iter().all(|(_, has_prefix)| !has_prefix);
    for (id, has_prefix) in catalogs {
        let cached = cached(node, id);
        let is_required = has_prefix || has_no_prefix || cached.rows.adopted.contains(name);
        let mut why = None;
        let read = async {
            if !is_required && cached.failed_at >= last_entry(node, id) {
                return Some(cached.rows);
            }
            loop {
                match rows_for(node, id, name, has_prefix).await {
                    Ok(rows) => return Some(rows),
                    Err(error) if is_required => why = Some(error),
                    Err(_) => return None,
                }
                sleep(RETRY_DELAY).await;
            }
        };
        // Box this large future, which would otherwise be part of every session's future.
        let rows = Box::pin(timeout(wait, read)).await;
        match rows.ok().flatten() {
            Some(rows) => {
                is_deleted |= rows.deleted.get(name).is_some_and(|id| id.is_none_or(|id| id == database.id));
                has_path |= rows.present.contains(name);
            }
            None if is_required => {
                let catalog = node.registry().name_of(id).unwrap_or_default();
                let why = why.as_deref().unwrap_or("this node has not applied it yet");
                let why = format!(
                    "node {} can't read the catalog {catalog}, which tells whether {name} was deleted: {why}",
                    node.id()
                );
                return Err(Refusal::new(RefusalCode::Unavailable, why));
            }
            None => lock(&node.deletions.0).entry(id).or_default().failed_at = last_entry(node, id),
        }
    }
    if is_deleted && !has_path {
        let why = format!(
            "{name} was deleted, replaced or moved out of its directory, and is read-only; open the path again"
        );
        return Err(Refusal::new(RefusalCode::NotFound, why));
    }
    Ok(())
}

/// The prefix of the names of a catalog's databases: `data.` for `data.dir`.
fn prefix(catalog: &str) -> &str {
    catalog.strip_suffix(&CATALOG_SUFFIX[1..]).unwrap_or(catalog)
}

fn last_entry(node: &Node, catalog: DbId) -> u64 {
    node.context().heads().get(catalog).map_or(u64::MAX, |head| head.last)
}

fn cached(node: &Node, catalog: DbId) -> CachedCatalog {
    lock(&node.deletions.0).get(&catalog).cloned().unwrap_or_default()
}

/// The rows of a catalog that decide about the database `name`.
async fn rows_for(node: &Node, id: DbId, name: &str, has_prefix: bool) -> Result<Arc<CatalogRows>, String> {
    let mut is_member = has_prefix;
    loop {
        let rows = current_rows(node, id, is_member).await?;
        if is_member || !rows.adopted.contains(name) {
            return Ok(rows);
        }
        is_member = true;
    }
}

/// A catalog's rows: after all committed entries for one of its members, and otherwise as readers see them.
async fn current_rows(node: &Node, id: DbId, is_member: bool) -> Result<Arc<CatalogRows>, String> {
    if is_member {
        // Another node may have acknowledged a deletion that the leader hasn't dispatched yet.
        node.wait_dispatched(node.raft().announced_commit()).await;
    }
    let cached = cached(node, id);
    if cached.index >= last_entry(node, id) {
        return Ok(cached.rows);
    }
    let Some(catalog) = node.registry().open(id).await.map_err(|why| why.to_string())? else {
        return Ok(Arc::default());
    };
    if is_member {
        catalog.caught_up().await;
    }
    if let Some(why) = catalog.unreadable() {
        return Err(why);
    }
    let index = catalog.with_applied(Applied::published);
    if index == cached.index {
        return Ok(cached.rows);
    }
    let read = node.context().on_thread(move || {
        let connection = sql::reader(catalog.path(), &catalog.name, catalog.page_size)?;
        catalog.storage.ensure_present()?;
        CatalogRows::read(&connection, prefix(&catalog.name))
            .map_err(sql::error(catalog.path(), "reading it"))
    });
    let rows = Arc::new(read.await.map_err(|why| why.to_string())?.map_err(|why| why.to_string())?);
    let existing = node.registry().catalogs(|_| ());
    let mut all = lock(&node.deletions.0);
    all.retain(|id, _| existing.contains(&(*id, ())));
    all.insert(id, CachedCatalog { rows: rows.clone(), index, failed_at: 0 });
    Ok(rows)
}
