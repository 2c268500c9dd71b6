//! The position of a webhook, in a replicated table, so that the command can continue on any node:
//! `webhook(database, target, position)` in the database `changes`. `webhook_epoch(database, target, epoch)` has the
//! history that it belongs to; it is a table of its own, as earlier versions insert without naming columns.
//!
//! A URL may contain a secret, and users with the permission to query can read the table. So `target` has the
//! URL's host and a hash of the whole URL. An update succeeds only if the stored position is the one that the
//! command stored last: of two commands with the same target, the second one fails.

use super::nodes::{FeedError, FeedNodes};
use crate::core::text::hex;
use anyhow::bail;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use url::Url;

/// The database of all positions.
pub(super) const DATABASE: &str = "changes";
const CREATE: &str = "CREATE TABLE IF NOT EXISTS webhook(database TEXT, target TEXT, position INTEGER NOT NULL, \
                      PRIMARY KEY (database, target)) WITHOUT ROWID";
const FIND: &str = "SELECT position FROM webhook WHERE database = ? AND target = ?";
const BEGIN: &str = "INSERT INTO webhook VALUES (?, ?, ?) ON CONFLICT DO NOTHING";
const MOVE: &str = "UPDATE webhook SET position = ?3 WHERE database = ?1 AND target = ?2 AND position = ?4";
const CREATE_EPOCHS: &str = "CREATE TABLE IF NOT EXISTS webhook_epoch(database TEXT, target TEXT, epoch TEXT NOT NULL, \
                             PRIMARY KEY (database, target)) WITHOUT ROWID";
const FIND_EPOCH: &str = "SELECT epoch FROM webhook_epoch WHERE database = ? AND target = ?";
const SET_EPOCH: &str = "REPLACE INTO webhook_epoch VALUES (?, ?, ?)";
/// Status if the database exists.
const CONFLICT: u16 = 409;

/// Position of a webhook in the changes of a database.
#[derive(Clone)]
pub(super) struct Position {
    nodes: FeedNodes,
    of: [String; 2],
    /// The last entry that the receiver has. `None`: nothing was sent yet.
    pub(super) at: Option<u64>,
}

impl Position {
    /// Reads the position, and creates its row if there is none.
    pub(super) fn find(mut nodes: FeedNodes, database: &str, url: &Url) -> anyhow::Result<Position> {
        match nodes.post(&format!("/db/create?db={DATABASE}"), &json!([])) {
            Err(refused) if refused.status != Some(CONFLICT) => return Err(refused.into()),
            _ => {}
        }
        let mut position = Position { nodes, of: [database.to_owned(), target(url)], at: None };
        position.execute(&json!([CREATE]))?;
        position.execute(&json!([CREATE_EPOCHS]))?;
        position.at = position.read()?;
        Ok(position)
    }

    /// Its name in the table.
    pub(super) fn target(&self) -> &str {
        &self.of[1]
    }

    /// The epoch in which the receiver has got its changes, if that is known.
    pub(super) fn epoch(&mut self) -> Result<Option<String>, FeedError> {
        Ok(self.query(FIND_EPOCH)?.as_str().map(str::to_owned))
    }

    pub(super) fn store_epoch(&mut self, epoch: &str) -> Result<(), FeedError> {
        let [database, target] = &self.of;
        self.execute(&json!([[SET_EPOCH, database, target, epoch]])).map(drop)
    }

    /// Stores that all up to an entry was received.
    pub(super) fn store(&mut self, index: u64) -> anyhow::Result<()> {
        let [database, target] = &self.of;
        let change = match self.at {
            None => json!([[BEGIN, database, target, index]]),
            Some(at) => json!([[MOVE, database, target, index, at]]),
        };
        let done = self.execute(&change)?;
        // The update may have been committed although its answer was lost.
        if done["results"][0]["rows_affected"] != 1 && self.read()? != Some(index) {
            bail!(
                "another command sends the changes of {} to {}: run one at a time, by quire run --single",
                self.of[0],
                self.of[1]
            );
        }
        self.at = Some(index);
        Ok(())
    }

    fn execute(&mut self, statements: &Value) -> Result<Value, FeedError> {
        self.nodes.post(&format!("/db/execute?db={DATABASE}"), statements)
    }

    fn read(&mut self) -> Result<Option<u64>, FeedError> {
        Ok(self.query(FIND)?.as_u64())
    }

    fn query(&mut self, sql: &str) -> Result<Value, FeedError> {
        let [database, target] = &self.of;
        let path = format!("/db/query?db={DATABASE}&level=linearizable");
        let found = self.nodes.post(&path, &json!([[sql, database, target]]))?;
        Ok(found["results"][0]["values"][0][0].clone())
    }
}

/// `https://example.org/…1f2e3d4c5b6a7988`.
fn target(url: &Url) -> String {
    let hash = hex(&digest(&SHA256, url.as_str().as_bytes()).as_ref()[..8]);
    format!("{}/…{hash}", url.origin().ascii_serialization())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_tells_urls_apart_and_no_secret() {
        let of = |url: &str| target(&url.parse().unwrap());
        let found = of("https://ann:secret@example.org/hooks/secret?token=secret");
        assert!(found.starts_with("https://example.org/…") && !found.contains("secret"), "{found}");
        assert_ne!(found, of("https://example.org/hooks/secret"));
    }
}
