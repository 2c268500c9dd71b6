//! Uploads databases with all their pages: where the archive begins, after a gap, and when much has changed.
//!
//! A database that can't be read now, because it is damaged or a stalled app blocks it, doesn't delay the others. It is
//! tried again later. Until then its log entries are skipped, as its pages will contain them.

use super::{Chain, Feeder};
use crate::archive::upload::upload_all;
use crate::archive::{ArchiveError, compact};
use crate::core::command::DbId;
use crate::db::database::Database;
use crate::db::database::view::View;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

/// Limit for a database to be opened and to publish its entries.
const READY: Duration = Duration::from_secs(2);

/// The pause before another attempt, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));
/// The pause if the archive is complete without this state.
const LATER: Duration = Duration::from_secs(600);

/// A database that could not be read.
#[derive(Debug)]
pub(super) struct Delayed {
    pub(super) name: String,
    again: Instant,
    pause: Duration,
    pub(super) why: String,
}

/// The result of a database's upload.
pub(super) struct Whole {
    id: DbId,
    index: u64,
    done: Result<u64, ArchiveError>,
}

impl Feeder<'_> {
    /// Uploads the present state of all databases, and continues from there.
    pub(super) async fn begin_anew(&mut self) -> Result<(), ArchiveError> {
        self.finish(|_| true).await?;
        self.next = self.node.taken() + 1;
        self.chains.clear();
        for known in self.node.registry().known() {
            self.begin(known.database.id, &known.database.name).await;
        }
        Ok(())
    }

    /// Uploads a database with all pages, as the archive lacks something of it.
    pub(super) async fn begin_after_gap(&mut self, id: DbId) -> Result<(), ArchiveError> {
        self.finish(|other| other == id).await?;
        let Some(chain) = self.chains.remove(&id) else { return Ok(()) };
        self.node.archive().update(|status| status.gaps += 1);
        self.begin(id, &chain.name).await;
        Ok(())
    }

    /// Uploads the present state of a database, or tries that again later.
    pub(super) async fn begin(&mut self, id: DbId, name: &str) {
        let view = self.view(id).await;
        let Err(why) = view.map(|view| view.map(|(database, view)| self.upload_whole(id, &database, view)))
        else {
            self.delayed.remove(&id);
            return;
        };
        self.delay(id, name, why);
    }

    fn delay(&mut self, id: DbId, name: &str, why: String) {
        let before = self.delayed.remove(&id);
        if before.as_ref().is_none_or(|before| before.why != why) {
            warn!(database = name, "all of it is to be archived, and can't be read now: {why}");
        }
        let pause = before.map_or(RETRY.0, |before| (2 * before.pause).min(RETRY.1));
        let again = Instant::now() + pause;
        self.delayed.insert(id, Delayed { name: name.to_owned(), again, pause, why });
    }

    /// Opens a database, and waits until it has published all its entries, so that later entries follow
    /// without a gap. `None`: it was dropped.
    async fn view(&self, id: DbId) -> Result<Option<(Arc<Database>, View)>, String> {
        let ready = async {
            let database = self.node.registry().open(id).await.map_err(|error| error.to_string())?;
            if let Some(database) = &database {
                database.fresh().await;
            }
            Ok(database)
        };
        let ready: Result<_, String> =
            timeout(READY, ready).await.map_err(|_| "an app or the disk keeps it from being up to date")?;
        let Some(database) = ready? else { return Ok(None) };
        if let Some(why) = database.fenced() {
            return Err(why);
        }
        let ours = database.clone();
        let view = spawn_blocking(move || ours.wait_view()).await.map_err(|error| error.to_string())?;
        let view = view.map_err(|error| error.to_string())?;
        match view.consistent {
            true => Ok(Some((database, view))),
            false => Err("it is being read from the log; the archive begins after that".into()),
        }
    }

    fn upload_whole(&mut self, id: DbId, database: &Arc<Database>, view: View) {
        let last = view.position.index;
        if view.pages == 0 {
            self.chains.insert(id, Chain::new(&database.name, last, 0));
            return;
        }
        let time = self.node.machine().calendar().time(last);
        let chain = self
            .chains
            .entry(id)
            .or_insert_with(|| Chain { has_base: false, ..Chain::new(&database.name, last, last) });
        let time = chain.time(last, time);
        if !chain.has_base {
            // Later transactions get a later time.
            chain.newest = (last, time);
        }
        chain.is_coming_whole = true;
        let (archive, node, database) = (self.archive.clone(), self.node.clone(), database.clone());
        self.wholes.spawn(async move {
            let done = upload_all(&archive, &database, view, time).await;
            node.archive().update(|status| status.uploaded(*done.as_ref().unwrap_or(&0)));
            Whole { id, index: last, done }
        });
    }

    /// Tries databases again that need an upload with all pages.
    pub(super) async fn tend_wholes(&mut self) -> Result<(), ArchiveError> {
        while let Some(done) = self.wholes.try_join_next() {
            let Whole { id, index, done } = done?;
            let Some(chain) = self.chains.get_mut(&id) else { continue };
            match done {
                Ok(_) => {
                    info!(database = chain.name, index, "all of it is archived");
                    (chain.has_base, chain.is_coming_whole) = (true, false);
                    chain.whole_from = Instant::now();
                }
                // A database that has a file with all pages continues without another one.
                Err(ArchiveError::Node(why)) if chain.has_base => {
                    warn!(database = chain.name, "its files can't be made fewer: {why}");
                    (chain.is_coming_whole, chain.whole_from) = (false, Instant::now() + LATER);
                }
                Err(ArchiveError::Node(why)) => {
                    let name = chain.name.clone();
                    self.finish(|other| other == id).await?;
                    self.chains.remove(&id);
                    self.delay(id, &name, why);
                }
                Err(why) => return Err(why),
            }
        }
        let now = Instant::now();
        let due = self.delayed.iter().find(|(_, delayed)| delayed.again <= now);
        if let Some((id, name)) = due.map(|(id, delayed)| (*id, delayed.name.clone())) {
            self.begin(id, &name).await;
        }
        Ok(())
    }

    /// Uploads all pages of a database again that has changed much, so that a restore needs few files, or whose old states have to
    /// go.
    pub(super) async fn refresh(&mut self) {
        if !self.wholes.is_empty() {
            return;
        }
        let due = self.chains.iter_mut().find(|(_, chain)| chain.needs_whole && !chain.is_coming_whole);
        let Some((&id, chain)) = due else { return };
        chain.needs_whole = false;
        match self.view(id).await {
            Ok(Some((database, view))) => self.upload_whole(id, &database, view),
            Ok(None) => {}
            // Its files are complete, so this can wait.
            Err(_) => {
                let chain = self.chains.get_mut(&id).into_iter();
                chain.for_each(|chain| chain.whole_from = Instant::now() + LATER);
            }
        }
    }

    /// Records in the archive that databases were dropped, before the log loses that. Their old files can be
    /// removed then.
    pub(super) async fn end_unknown(&mut self, names: Vec<String>) {
        // First: a database that is created from now on begins later.
        let index = self.node.taken();
        let (Some(_), false) = (self.node.settings().get(|shared| shared.archive_keep), names.is_empty())
        else {
            return;
        };
        let known = self.node.registry().known();
        let is_known = |name: &str| {
            known.iter().any(|known| known.database.name == name)
                || self.chains.values().any(|chain| chain.name == name)
        };
        let time = self.node.machine().calendar().now();
        for name in names.into_iter().filter(|name| !is_known(name)) {
            match compact::end(&self.archive.of(&name), index, time).await {
                Ok(true) => info!(database = name, "the archive had not been told that it was dropped"),
                Ok(false) => {}
                Err(why) => warn!(database = name, "the archive can't be told that it was dropped: {why}"),
            }
        }
    }
}
