//! The position of a webhook, in a replicated table, so that the command can continue on any node:
//! `webhook(database, target, position)` in the database `changes`. `webhook_epoch(database, target, epoch)` records
//! the epoch that the position belongs to; a position that an earlier version has stored has none.
//!
//! `webhook_name(database, name, target)` maps a webhook's names to its position. A webhook's names are its `--name`,
//! every URL that it has used, and its URL without the query; the last is only used to detect an ambiguous start. A
//! position keeps its original `target` as its key.
//!
//! A URL may contain a secret, and users with the permission to query can read the tables. So the tables store only a
//! URL's origin and a hash of the rest. An update succeeds only if the stored position is still the one that this
//! command wrote. So if two commands have the same target, the later update fails.

use super::nodes::{FeedNodes, FollowError};
use crate::args::ChangesArgs;
use anyhow::{bail, ensure};
use quire_node_util::text::hex;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use url::Url;

/// The database that stores all positions.
pub(super) const DATABASE: &str = "changes";
const CREATE_POSITIONS: &str = "CREATE TABLE IF NOT EXISTS webhook(database TEXT, target TEXT, \
                      position INTEGER NOT NULL, PRIMARY KEY (database, target)) WITHOUT ROWID";
const FIND_POSITION: &str = "SELECT position FROM webhook WHERE database = ? AND target = ?";
const INSERT_POSITION: &str = "INSERT INTO webhook VALUES (?, ?, ?) ON CONFLICT DO NOTHING";
const UPDATE_POSITION: &str =
    "UPDATE webhook SET position = ?3 WHERE database = ?1 AND target = ?2 AND position = ?4";
const CREATE_EPOCHS: &str = "CREATE TABLE IF NOT EXISTS webhook_epoch(database TEXT, target TEXT, epoch TEXT NOT NULL, \
                             PRIMARY KEY (database, target)) WITHOUT ROWID";
const FIND_EPOCH: &str = "SELECT epoch FROM webhook_epoch WHERE database = ? AND target = ?";
const SET_EPOCH: &str = "REPLACE INTO webhook_epoch VALUES (?, ?, ?)";
const CREATE_NAMES: &str = "CREATE TABLE IF NOT EXISTS webhook_name(database TEXT, name TEXT, target TEXT, \
                            PRIMARY KEY (database, name, target)) WITHOUT ROWID";
const ALL_NAMES: &str = "SELECT name, target FROM webhook_name WHERE database = ?";
const ALL_TARGETS: &str = "SELECT target FROM webhook WHERE database = ?";
const ADD_NAME: &str = "INSERT INTO webhook_name VALUES (?, ?, ?) ON CONFLICT DO NOTHING";
/// Separates a URL's origin from its hash. A `--name` doesn't contain it.
const HASH_SEPARATOR: &str = "/…";
/// HTTP status if the database exists already.
const CONFLICT: u16 = 409;

/// Position of a webhook in the changes of a database.
#[derive(Clone)]
pub(super) struct Position {
    nodes: FeedNodes,
    /// The primary key: the database and the target.
    key: [String; 2],
    /// The index of the last entry that the receiver has; `None` if nothing was sent yet.
    pub(super) at: Option<u64>,
}

impl Position {
    /// Reads a webhook's position, and stores its names.
    pub(super) fn find(mut nodes: FeedNodes, args: &ChangesArgs, url: &Url) -> anyhow::Result<Position> {
        match nodes.post(&format!("/db/create?db={DATABASE}"), &json!([])) {
            Err(refused) if refused.status != Some(CONFLICT) => return Err(refused.into()),
            _ => {}
        }
        let database = &args.name;
        let mut position = Position { nodes, key: [database.clone(), String::new()], at: None };
        for create in [CREATE_POSITIONS, CREATE_EPOCHS, CREATE_NAMES] {
            position.execute(&json!([create]))?;
        }
        let mut rows = |sql: &str| -> anyhow::Result<Vec<Vec<String>>> {
            Ok(serde_json::from_value::<Option<_>>(position.rows(&json!([[sql, database]]))?)?
                .unwrap_or_default())
        };
        let names = rows(ALL_NAMES)?.into_iter().filter_map(|row| row.try_into().ok()).collect();
        let stored = StoredWebhooks { names, targets: rows(ALL_TARGETS)?.concat() };
        let name = args.webhook_name.as_deref();
        let resolved_target = stored.resolve(name, url, args.snapshot || args.from.is_some())?;
        for name in [name.map_or_else(|| default_name(url), str::to_owned), target(url)] {
            position.execute(&json!([[ADD_NAME, database, name, resolved_target]]))?;
        }
        position.key[1] = resolved_target;
        position.at = position.read()?;
        Ok(position)
    }

    /// The webhook's key in the table.
    pub(super) fn target(&self) -> &str {
        &self.key[1]
    }

    /// The epoch of the changes that the receiver has, if it is known.
    pub(super) fn epoch(&mut self) -> Result<Option<String>, FollowError> {
        Ok(self.query(FIND_EPOCH)?.as_str().map(str::to_owned))
    }

    pub(super) fn store_epoch(&mut self, epoch: &str) -> Result<(), FollowError> {
        let [database, target] = &self.key;
        self.execute(&json!([[SET_EPOCH, database, target, epoch]])).map(drop)
    }

    /// Records that the receiver has all changes up to `index`.
    pub(super) fn store(&mut self, index: u64) -> anyhow::Result<()> {
        let [database, target] = &self.key;
        let change = match self.at {
            None => json!([[INSERT_POSITION, database, target, index]]),
            Some(at) => json!([[UPDATE_POSITION, database, target, index, at]]),
        };
        let done = self.execute(&change)?;
        // The update may have been committed although its response was lost.
        if done["results"][0]["rows_affected"] != 1 && self.read()? != Some(index) {
            bail!(
                "another command sends the changes of {} to {}: run only one, with quire run --single, and \
                 give different webhooks a --name each",
                self.key[0],
                self.key[1]
            );
        }
        self.at = Some(index);
        Ok(())
    }

    fn execute(&mut self, statements: &Value) -> Result<Value, FollowError> {
        self.nodes.post(&format!("/db/execute?db={DATABASE}"), statements)
    }

    fn read(&mut self) -> Result<Option<u64>, FollowError> {
        Ok(self.query(FIND_POSITION)?.as_u64())
    }

    fn query(&mut self, sql: &str) -> Result<Value, FollowError> {
        let [database, target] = &self.key;
        Ok(self.rows(&json!([[sql, database, target]]))?[0][0].clone())
    }

    fn rows(&mut self, statements: &Value) -> Result<Value, FollowError> {
        let path = format!("/db/query?db={DATABASE}&level=linearizable");
        Ok(self.nodes.post(&path, statements)?["results"][0]["values"].take())
    }
}

/// The stored webhooks of a database.
#[derive(Default)]
struct StoredWebhooks {
    /// The `[name, target]` rows of `webhook_name`.
    names: Vec<[String; 2]>,
    /// The targets that have a position.
    targets: Vec<String>,
}

impl StoredWebhooks {
    /// Finds the target of a webhook. `has_start` is set if the command gives a start position for a new webhook.
    fn resolve(&self, name: Option<&str>, url: &Url, has_start: bool) -> anyhow::Result<String> {
        let url_target = target(url);
        let targets_of = |name: &str| -> Vec<&String> {
            self.names.iter().filter(|row| row[0] == name).map(|row| &row[1]).collect()
        };
        let mut url_matches = self
            .targets
            .iter()
            .find(|target| **target == url_target)
            .map_or_else(|| targets_of(&url_target), |url_target| vec![url_target]);
        let matching = match name {
            Some(name) if self.targets.iter().any(|target| target == name) => return Ok(name.to_owned()),
            Some(name) => {
                let is_valid =
                    !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
                ensure!(is_valid, "--name {name:?}: use letters, digits, '-', '_' and '.'");
                // A webhook that gets its first name keeps its position. A target that already has a different name
                // belongs to another webhook.
                url_matches.retain(|target| {
                    !self.names.iter().any(|row| row[1] == **target && !row[0].contains(HASH_SEPARATOR))
                });
                Some(targets_of(name)).filter(|matching| !matching.is_empty()).unwrap_or(url_matches)
            }
            None => url_matches,
        };
        let candidates = match matching[..] {
            [target] => return Ok(target.clone()),
            // The URL may belong to a stored webhook that has a new token, or to another webhook that differs only in
            // its query. Earlier versions stored no names, so any of their webhooks to this origin may be the same
            // webhook.
            [] if !has_start => {
                let origin = format!("{}{HASH_SEPARATOR}", url.origin().ascii_serialization());
                let is_unclaimed = |target: &&String| !self.names.iter().any(|row| row[1] == **target);
                let unclaimed =
                    self.targets.iter().filter(|target| target.starts_with(&origin)).filter(is_unclaimed);
                unclaimed.chain(name.map_or_else(|| targets_of(&default_name(url)), |_| Vec::new())).collect()
            }
            _ => matching,
        };
        let candidates: Vec<_> = candidates.into_iter().map(|target| format!("--name '{target}'")).collect();
        ensure!(
            candidates.is_empty(),
            "a stored position may belong to this webhook under an earlier URL: continue from it with {}, or begin a \
             new webhook with a new --name and --from now",
            candidates.join(" or ")
        );
        Ok(name.map_or(url_target, str::to_owned))
    }
}

/// The name of a webhook without `--name`: its URL without the parts that hold credentials.
fn default_name(url: &Url) -> String {
    let mut url = url.clone();
    url.set_query(None);
    let _ = url.set_username("").and_then(|()| url.set_password(None));
    format!("{}?*", target(&url))
}

/// A URL's origin and hash, such as `https://example.org/…1f2e3d4c5b6a7988`.
fn target(url: &Url) -> String {
    let hash = hex(&digest(&SHA256, url.as_str().as_bytes()).as_ref()[..8]);
    format!("{}{HASH_SEPARATOR}{hash}", url.origin().ascii_serialization())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_distinguishes_urls_and_hides_secrets() {
        let target_of = |url: &str| target(&url.parse().unwrap());
        let found = target_of("https://ann:secret@example.org/hooks/secret?token=secret");
        assert!(found.starts_with("https://example.org/…") && !found.contains("secret"), "{found}");
        assert_ne!(found, target_of("https://example.org/hooks/secret"));
    }

    /// A new `?token=` must not silently start at the current position, which skips the changes before it.
    #[test]
    fn a_position_follows_its_webhook() {
        let url = |query: &str| format!("https://example.org/hook?{query}").parse::<Url>().unwrap();
        let start = |stored: &mut StoredWebhooks, name: Option<&str>, query: &str| {
            let url = url(query);
            let found = stored.resolve(name, &url, false)?;
            for name in [name.map_or_else(|| default_name(&url), str::to_owned), target(&url)] {
                let row = [name, found.clone()];
                stored.names.retain(|other| *other != row);
                stored.names.push(row);
            }
            anyhow::Ok(found)
        };
        // A position without names, as earlier versions stored it.
        let first = target(&url("token=a"));
        let stored = &mut StoredWebhooks { targets: vec![first.clone()], ..StoredWebhooks::default() };
        assert!(start(stored, None, "token=b").unwrap_err().to_string().contains(&first));
        assert_eq!(stored.resolve(Some(&first), &url("token=b"), false).unwrap(), first);
        assert_eq!(stored.resolve(Some("new"), &url("token=b"), true).unwrap(), "new");
        for (name, query) in [(None, "token=a"), (Some("crm"), "token=a"), (Some("crm"), "c")] {
            assert_eq!(start(stored, name, query).unwrap(), first, "{name:?} {query}");
        }
        assert_eq!(start(stored, Some("audit"), "token=a").unwrap(), "audit");
        // A different query may mean a different receiver, which must not take over this webhook's position.
        assert!(start(stored, None, "team=b").unwrap_err().to_string().contains(&first));
        assert_eq!(stored.resolve(None, &url("team=b"), true).unwrap(), target(&url("team=b")));

        // Two webhooks that differ only in their queries stay apart.
        let targets = ["id=1", "id=2"].map(|query| target(&url(query)));
        let stored = &mut StoredWebhooks { targets: targets.to_vec(), ..StoredWebhooks::default() };
        assert_eq!(["id=1", "id=2"].map(|query| start(stored, None, query).unwrap()), targets);
        assert!(start(stored, None, "id=3").is_err());
    }
}
