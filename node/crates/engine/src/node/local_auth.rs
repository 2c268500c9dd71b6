//! The setting `local-auth`: HTTP requests need a user's password, or a token that is derived from the cluster key.
//!
//! While the setting is on, `DIR/http-token` has the token, as 64 hexadecimal digits and a newline. Only the node's user
//! and its socket group can read that file.
//!
//! Until a node has caught up, its log may lack the setting. So during that time it also requires credentials if its
//! invitation or the leader that admitted it says so, or if its last run has left the file.

use super::Node;
use crate::config::Config;
use crate::config::shared::LOCAL_AUTH;
use quire_node_core::settings::ClusterSettings;
use quire_node_util::files::remove_if_there;
use quire_node_util::lock::lock;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;

/// The name of the token's file in a data directory.
pub const TOKEN_FILE: &str = "http-token";
/// How often a file that is missing, or couldn't be written, is written again.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// Whether this node requires credentials, and the tokens that it accepts.
#[derive(Debug)]
pub struct LocalAuth {
    /// One for each trusted secret, the stored one first. Empty while the setting is off.
    tokens: watch::Sender<Vec<String>>,
    /// Whether the setting counts as on until the node has caught up.
    is_inherited: AtomicBool,
    /// The [`file_id`] of the token's file, as of its last update.
    file_id: Mutex<Option<String>>,
}

/// Tells a token's file from those of other nodes. It is the same in all namespaces of a machine.
pub fn file_id(file: &Metadata) -> String {
    format!("file {} {} {}.{}", file.dev(), file.ino(), file.mtime(), file.mtime_nsec())
}

impl LocalAuth {
    pub(super) fn new(config: &Config, has_log: bool) -> LocalAuth {
        let file = config.data_dir.join(TOKEN_FILE).symlink_metadata();
        let was_on = file.err().is_none_or(|error| error.kind() != ErrorKind::NotFound);
        let is_inherited = was_on || config.is_invited_with_local_auth && !has_log;
        LocalAuth {
            tokens: watch::Sender::default(),
            is_inherited: is_inherited.into(),
            file_id: Mutex::default(),
        }
    }

    /// Whether requests need credentials.
    pub fn is_on(&self) -> bool {
        !self.tokens.borrow().is_empty()
    }

    /// The [`file_id`] of the token's file, if there is one.
    pub fn file_id(&self) -> Option<String> {
        lock(&self.file_id).clone()
    }

    /// The accepted tokens, as they change.
    pub fn tokens(&self) -> watch::Receiver<Vec<String>> {
        self.tokens.subscribe()
    }
}

impl Node {
    /// Puts the setting and the current key into effect, even if the token's file can't be written. Blocks.
    pub(super) fn update_local_auth(&self) {
        let _guard = lock(&self.storing_token);
        // Read first: the settings of a node that has caught up since may be older.
        let is_inherited = self.local_auth.is_inherited.load(Ordering::Relaxed) && !self.has_caught_up();
        let is_set = self.settings().values().get(LOCAL_AUTH).is_some_and(|value| value != "off");
        let tokens =
            if is_set || is_inherited { self.derive_keys("quire http token v1") } else { Vec::new() };
        if let Err(error) = self.store_token(tokens.first()) {
            let path = self.config().data_dir.join(TOKEN_FILE);
            warn!("can't update {}, so commands on this machine may be refused: {error}", path.display());
        }
        self.local_auth.tokens.send_if_modified(|now| std::mem::replace(now, tokens) != *now);
    }

    fn store_token(&self, token: Option<&String>) -> io::Result<()> {
        let path = self.config().data_dir.join(TOKEN_FILE);
        let Some(token) = token else { return remove_if_there(&path).map(drop) };
        self.access().store_shared(&path, format!("{token}\n").as_bytes())?;
        let id = file_id(&path.metadata()?);
        *lock(&self.local_auth.file_id) = Some(id);
        Ok(())
    }
}

/// Puts the setting into effect on this node.
pub async fn update(node: &Arc<Node>) {
    let node = node.clone();
    // It fails only if the runtime is shutting down.
    let _ = spawn_blocking(move || node.update_local_auth()).await;
}

/// Whether a request needs credentials. Unlike [`LocalAuth::is_on`], this never lags behind the entries that this node
/// has applied.
pub async fn is_required(node: &Arc<Node>) -> bool {
    if !node.local_auth.is_on() && is_set_in(&node.settings().cluster().borrow()) {
        Box::pin(update(node)).await;
    }
    node.local_auth.is_on()
}

/// Whether a cluster's settings have `local-auth`.
pub(crate) fn is_set_in(settings: &ClusterSettings) -> bool {
    settings.values.get(LOCAL_AUTH).and_then(Option::as_deref).is_some_and(|value| value != "off")
}

/// Requires credentials until this node has caught up, as its cluster does.
pub(crate) async fn inherit(node: &Arc<Node>) {
    node.local_auth.is_inherited.store(true, Ordering::Relaxed);
    update(node).await;
}

/// Follows the setting for as long as the node runs.
pub async fn follow(node: Arc<Node>) {
    let (mut settings, mut caught_up) = (node.settings().cluster(), node.lifecycle_inputs.subscribe());
    loop {
        update(&node).await;
        tokio::select! {
            Ok(()) = settings.changed() => {}
            Ok(()) = caught_up.changed() => {}
            () = sleep(REPAIR_INTERVAL) => {}
        }
    }
}
