//! Assembles a node, for the server and the simulation alike:
//!
//! 1. [`open`] locks and checks the data directory, and opens the databases and the state machine.
//! 2. The caller starts Raft, real or simulated, on [`Opened::machine`].
//! 3. [`Opened::start`] connects the two, and starts the [background tasks](crate::tasks).

use crate::cluster::lifecycle::Restorer;
use crate::config::Config;
use crate::db::context::{Context, MaintenanceRequests};
use crate::db::registry::Registry;
use crate::db::storage::feed_watermark::FeedWatermark;
use crate::db::{DbError, sql};
use crate::node::access::{Access, AccessError};
use crate::node::directory::{self, DataDirError};
use crate::node::machine::{Machine, MachineError};
use crate::node::settings::NodeSettings;
use crate::node::{Node, Parts, migrate, state};
use crate::runtime::consensus::Consensus;
use crate::tasks::RunningNode;
use quire_node_core::lifecycle::{Lifecycle, StartupPlan};
use quire_node_util::lock::lock;
use quire_raft::{ClusterKey, StartError};
use std::sync::Arc;
use tracing::warn;

/// Why a node can't open its data directory.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    /// The directory is in use, or belongs to another node.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// The directory's owner or permissions are wrong, or can't be set.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The log has committed entries that the cluster lacks.
    #[error(transparent)]
    Raft(#[from] StartError),
    /// The node's VFS can't be registered with SQLite.
    #[error(transparent)]
    Sql(#[from] sql::SqlError),
    /// The state machine can't be opened.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The directory of databases can't be opened.
    #[error(transparent)]
    Database(#[from] DbError),
}

/// A node whose databases are open, and that has no Raft yet.
#[derive(Debug)]
pub struct Opened {
    parts: Parts,
    requests: MaintenanceRequests,
}

/// Opens a node's data directory. Blocks. The node will run on the current runtime.
pub fn open(config: Config) -> Result<Opened, StartupError> {
    let (context, requests) = Context::new(config.node_id, config.databases);
    open_with(config, context, requests)
}

/// Like [`open`], with a context that the simulation has hooked into.
pub(crate) fn open_with(
    config: Config,
    context: Context,
    requests: MaintenanceRequests,
) -> Result<Opened, StartupError> {
    sql::register_with_extensions(&config.extensions)?;
    let dir = &config.data_dir;
    let descriptors = quire_node_util::limits::raise_open_file_limit();
    let access = Access::new(config.socket_group.as_deref())?;
    Access::create_dir(dir)?;
    let is_group_volume = Access::is_group_volume(dir);
    Access::check(dir, is_group_volume)?;
    Access::check_user(dir)?;
    Access::restrict_node_files(dir)?;
    let _lock = directory::lock(&dir.join("lock"))?;
    // Before the key is stored: a node that was to join must not start a cluster with that key.
    let lifecycle = Lifecycle::new(plan(&config), state::load(&config)?);
    let key = directory::identify(&config)?.into();
    quire_raft::refuse_diverged(&dir.join("raft"))?;

    let context = Arc::new(context);
    let open_limits = config.open_limits.within(descriptors);
    if open_limits.max_open < config.open_limits.max_open {
        let max_open = open_limits.max_open;
        warn!(
            descriptors,
            "keeping {max_open} databases open: raise the file descriptor limit (LimitNOFILE) to keep more"
        );
    }
    let registry = Arc::new(Registry::new(&dir.join("db"), context.clone(), open_limits)?);
    // With --socket-group the directory may be group-writable: a former group has access until `share` runs.
    Access::check(registry.directory(), is_group_volume || config.socket_group.is_some())?;
    access.share(dir, registry.directory())?;
    migrate::remove_part_copies(registry.directory())
        .map_err(DbError::io(registry.directory(), "reading it"))?;
    let machine = Arc::new(Machine::open(dir, registry.clone(), context.clone())?);
    let settings = NodeSettings::new(dir, config.shared.clone(), machine.settings());
    // Create the watermark before the replay, whose checkpoints must wait for the feed.
    let changes = settings.get(|shared| shared.changes.clone());
    if !changes.is_empty() {
        context.feed_watermark.get_or_init(|| FeedWatermark::new(changes));
    }
    let parts = Parts { config, access, key, context, registry, machine, settings, lifecycle, _lock };
    Ok(Opened { parts, requests })
}

fn plan(config: &Config) -> StartupPlan {
    let has_join = !config.join.is_empty();
    StartupPlan {
        id: config.node_id,
        founders: config.bootstrap_expect.filter(|expect| *expect > 1).or((!has_join).then_some(1)),
        has_join,
        non_voter: config.non_voter,
        takes_over: config.archive_takeover,
    }
}

impl Opened {
    /// The validated configuration.
    pub fn config(&self) -> &Config {
        &self.parts.config
    }

    /// The cluster key.
    pub fn key(&self) -> ClusterKey {
        lock(&self.parts.key).clone()
    }

    /// The state machine, for Raft to apply entries to.
    pub fn machine(&self) -> Arc<Machine> {
        self.parts.machine.clone()
    }

    /// Starts the node, on a closed Raft that runs its state machine. The node's lifecycle opens it.
    pub fn start(self, raft: Arc<dyn Consensus>, restorer: Restorer) -> RunningNode {
        let node = Node::new(self.parts, raft);
        // Log the databases that were found changed or corrupt when they were opened.
        for database in node.registry().open_databases() {
            if let Some(why) = database.fenced() {
                warn!(database = database.name, "fenced: {why}");
            }
        }
        RunningNode::start(node, self.requests, restorer)
    }
}
