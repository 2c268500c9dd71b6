//! Uploads the databases' transactions, on the leader.
//!
//! The feeder reads committed entries from the node's log later, so commits never wait for it. The archive
//! itself records its progress (`quire.json`, and the names of the files), so that the next leader continues
//! there. Nodes purge their logs only up to there ([`crate::maintenance::checkpointer`]).

mod house;
mod uploads;
mod whole;

use super::chain::header;
use super::compact;
use super::cursor::{Cursor, Effect};
use super::monitor::{hand_over_to_longer_log, observe};
use super::store::{Archive, ArchiveHead};
use super::survey::Survey;
use super::upload::{Batch, upload_end};
use super::{ArchiveError, journal, lineage};
use crate::core::command::{Command, DbId, date_of};
use crate::node::Node;
use crate::node::archived::Ending;
use bytes::Bytes;
use quire_raft::{Committed, Payload, ServerState};
use quire_vfs::format::transaction::Transaction;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};
use uploads::{UploadQueue, Uploaded};
use whole::{Delayed, Whole};

/// The default time between uploads: to a directory, and to a store, which charges for each one.
pub(super) const INTERVAL: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(1));
/// The shortest time between two writes of the archive's own record, and between two reads by other nodes.
pub(super) const RECORD: Duration = Duration::from_secs(2);
/// Most bytes of pages that are gathered or being uploaded. The log keeps the rest.
const MAX_GATHERED: usize = 32 << 20;
/// How often the feeder looks for new entries.
const LOOK: Duration = Duration::from_millis(50);

/// Whether this node has to upload.
pub(super) fn feeds(node: &Node) -> bool {
    node.raft_status().state == ServerState::Leader || node.archive().ending() == Ending::Now
}

pub(super) fn interval(node: &Node, archive: &Archive) -> Duration {
    let usual = if archive.is_directory() { INTERVAL.0 } else { INTERVAL.1 };
    node.settings().get(|shared| shared.archive_interval).unwrap_or(usual)
}

/// Uploads as long as this node leads. True: it is stopping, and everything is archived.
pub(super) async fn feed(node: &Arc<Node>, archive: &Archive) -> Result<bool, ArchiveError> {
    let leads = node.raft_status().state == ServerState::Leader;
    if !leads && archive.head().await?.is_some_and(|head| head.index >= node.taken()) {
        // The archive may have entries that this node doesn't know to be committed yet.
        return Ok(true);
    }
    // After a recovery, the new epoch comes first.
    let recovered = node.raft().recovered_at();
    let _ = node.settings().cluster().wait_for(|it| it.epochs.is_empty() || !it.needs_epoch(recovered)).await;
    node.archive().takes_over(node.taken());
    let mut feeder = Feeder::resume(node, archive).await?;
    let mut awaited = node.archive().watch_awaited();
    while feeds(node) {
        let ending = node.archive().ending();
        feeder.interval = interval(node, archive);
        feeder.read().await?;
        let due = feeder.begin_uploads(|_| ending != Ending::No);
        feeder.keep_house().await?;
        if ending == Ending::Now && feeder.is_complete() {
            feeder.record().await?;
            let delayed = node.archive().status().and_then(|status| status.delayed);
            return delayed.map_or(Ok(true), |why| Err(ArchiveError::Node(why)));
        }
        let look = if ending == Ending::Now { LOOK } else { RECORD };
        let (next, now) = (feeder.next, Instant::now());
        let news = async {
            node.wait_taken(next).await;
            sleep_until(now + LOOK).await;
        };
        tokio::select! {
            Some(done) = feeder.uploads.join_next() => feeder.uploaded(done)?,
            () = news => {}
            Ok(()) = awaited.changed() => {}
            () = node.archive().ends(&ending) => {}
            () = sleep_until(due.unwrap_or(now + look)) => {}
        }
    }
    Ok(false)
}

/// The state of a database's uploads.
#[derive(Debug)]
struct Chain {
    name: String,
    cursor: Cursor,
    /// The last uploaded entry.
    archived: u64,
    /// The last entry that is uploaded or being uploaded; 0: the next file has all pages.
    sent: u64,
    /// Whether an upload is running. There is one at a time, as a gap between files would look like their
    /// end.
    is_uploading: bool,
    /// Whether the archive was searched for later uploads of another leader.
    is_checked: bool,
    /// Whether there is a file with all pages, or will be.
    has_base: bool,
    /// Whether another one is due, or being uploaded.
    needs_whole: bool,
    is_coming_whole: bool,
    /// Surveys that began before this time don't show whether one is due.
    whole_from: Instant,
    /// The last gathered transaction and its time. Later ones don't get an earlier time.
    newest: (u64, u64),
    /// The number of gaps, by the last survey.
    holes: Option<usize>,
    /// Gathered transactions, to be uploaded next.
    gathered: Vec<(journal::JournalRecord, Bytes)>,
}

struct Feeder<'a> {
    node: &'a Arc<Node>,
    archive: &'a Archive,
    interval: Duration,
    /// The next entry to read.
    next: u64,
    chains: BTreeMap<DbId, Chain>,
    /// Databases with gathered transactions, by the entry of the first one.
    waiting: BTreeMap<u64, UploadQueue>,
    /// Its size.
    bytes: usize,
    uploads: JoinSet<Result<Uploaded, ArchiveError>>,
    /// When it began, also by the node's clock in milliseconds since 1970, and when the state was last
    /// checked.
    began: (Instant, u64),
    kept: Instant,
    /// The archive's own record, as last read or written, and the times of both.
    written: Option<ArchiveHead>,
    recorded: Instant,
    refreshed: Instant,
    wholes: JoinSet<Whole>,
    /// Databases that need an upload with all pages, but couldn't be read.
    delayed: BTreeMap<DbId, Delayed>,
    /// Databases with files to merge or remove, and the current one.
    untidy: VecDeque<String>,
    tidying: JoinSet<Option<String>>,
    /// The running survey, which returns its duration; when the last one began, and when the next one is due.
    surveys: JoinSet<Result<(Survey, Duration), ArchiveError>>,
    surveyed: Instant,
    survey_at: Instant,
}

impl Chain {
    fn new(name: &str, last: u64, archived: u64) -> Chain {
        Chain {
            name: name.to_owned(),
            cursor: Cursor::new(last),
            archived,
            sent: archived,
            is_uploading: false,
            is_checked: true,
            has_base: true,
            needs_whole: false,
            is_coming_whole: false,
            whole_from: Instant::now(),
            newest: (0, 0),
            holes: None,
            gathered: Vec::new(),
        }
    }

    /// The time of an entry's transaction, from the log or from this node's calendar.
    fn time(&self, index: u64, time: u64) -> u64 {
        if index == self.newest.0 { self.newest.1 } else { time.max(self.newest.1) }
    }

    /// Takes the gathered transactions for an upload.
    fn batch(&mut self) -> Option<Batch> {
        let transactions = std::mem::take(&mut self.gathered);
        let max = transactions.last()?.0.index;
        let min = std::mem::replace(&mut self.sent, max) + 1;
        Some(Batch { name: self.name.clone(), min, transactions })
    }
}

impl<'a> Feeder<'a> {
    /// Continues where the archive ends.
    async fn resume(node: &'a Arc<Node>, archive: &'a Archive) -> Result<Feeder<'a>, ArchiveError> {
        let now = Instant::now();
        let mut feeder = Feeder {
            node,
            archive,
            interval: interval(node, archive),
            next: node.taken() + 1,
            chains: BTreeMap::new(),
            waiting: BTreeMap::new(),
            bytes: 0,
            uploads: JoinSet::new(),
            began: (now, node.machine().calendar().clock()),
            kept: now,
            written: None,
            recorded: now,
            refreshed: now,
            wholes: JoinSet::new(),
            delayed: BTreeMap::new(),
            untidy: VecDeque::new(),
            tidying: JoinSet::new(),
            surveys: JoinSet::new(),
            surveyed: now,
            survey_at: now,
        };
        match archive.head().await? {
            None => {
                observe(node, None)?;
                // It may have files without a record.
                lineage::prove_files(node, archive).await?;
                // A log that was never purged has everything.
                let is_whole = node.raft().term_at(0).is_some();
                if is_whole {
                    feeder.next = 1;
                }
                let head = feeder.head();
                archive.set_head(&head, true).await?;
                feeder.written = Some(head);
                if node.archive().begins_anew() && !is_whole {
                    warn!("the archive is gone; starting a new one from snapshots of the current databases");
                    node.archive().update(|status| status.gaps += 1);
                }
                if !is_whole {
                    feeder.begin_anew().await?;
                }
            }
            Some(head) => {
                lineage::prove(node, archive, &head).await?;
                // At once, so that a previous writer stops.
                let mut claimed = head.clone();
                claimed.claim(node.settings().cluster().borrow().epochs.clone(), lineage::writer(node));
                if claimed.without_times() == head.without_times() {
                    claimed.clone_from(&head);
                } else if archive.head().await?.as_ref() == Some(&head) {
                    archive.set_head(&claimed, false).await?;
                } else {
                    return Err(ArchiveError::Changed);
                }
                feeder.written = Some(claimed);
                observe(node, Some(&head))?;
                feeder.next = head.index + 1;
                head.uncertain.iter().for_each(|period| period.add_to(&mut node.archive().uncertain()));
                for (id, archived) in head.databases {
                    let chain = Chain {
                        is_checked: false,
                        // Before its first transaction, the last entry is its creation.
                        ..Chain::new(&archived.name, archived.last.max(id), archived.last)
                    };
                    feeder.chains.insert(DbId(id), chain);
                }
                let known = node.registry().known().into_iter();
                // The log has the entries that create later databases.
                let missing: Vec<_> = known
                    .map(|known| (known.database.id, known.database.name))
                    .filter(|(id, _)| id.0 <= head.index && !feeder.chains.contains_key(id))
                    .collect();
                for (id, name) in missing {
                    feeder.begin(id, &name).await;
                }
            }
        }
        let archived = feeder.next - 1;
        info!(archived, "this node uploads to the archive");
        node.archive()
            .update(|status| (status.uploads, status.foreign, status.index) = (true, false, Some(archived)));
        Ok(feeder)
    }

    /// Whether everything is archived, except for databases that can't be read.
    fn is_complete(&self) -> bool {
        self.next > self.node.taken()
            && self.waiting.is_empty()
            && self.chains.values().all(|chain| chain.has_base)
    }

    /// Gathers new transactions from the log.
    async fn read(&mut self) -> Result<(), ArchiveError> {
        while self.bytes <= MAX_GATHERED {
            let taken = self.node.taken();
            if self.next > taken {
                break;
            }
            let entries = self.node.raft().entries(self.next, taken + 1).await;
            let entries = entries.map_err(|error| ArchiveError::Node(error.to_string()))?;
            // The log returns at least one entry, unless all of them were purged.
            let first = entries.first().map_or(taken + 1, |entry| entry.position.index);
            if first > self.next {
                if hand_over_to_longer_log(self.node, self.next).await {
                    return Ok(());
                }
                warn!(
                    from = self.next,
                    to = first - 1,
                    "the log was purged before it was archived; continuing with snapshots of the current databases"
                );
                self.node.archive().update(|status| status.gaps += 1);
                self.begin_anew().await?;
                continue;
            }
            for entry in entries {
                self.next = entry.position.index + 1;
                self.take(entry).await?;
            }
        }
        Ok(())
    }

    async fn take(&mut self, entry: Committed) -> Result<(), ArchiveError> {
        let position = entry.position;
        let Payload::Command(bytes) = &entry.payload else {
            self.chains.values_mut().for_each(|chain| chain.cursor.new_term(position.term));
            return Ok(());
        };
        let malformed =
            |error: &dyn std::fmt::Display| ArchiveError::Node(format!("log entry {position}: {error}"));
        let node = self.node;
        let time = || date_of(bytes).unwrap_or_else(|| node.machine().calendar().time(position.index));
        match Command::decode(bytes).map_err(|error| malformed(&error))? {
            Command::CreateDatabase { name, .. } => {
                // If the name is taken, the new database never gets a transaction.
                self.chains
                    .entry(DbId(position.index))
                    .or_insert_with(|| Chain::new(&name, position.index, 0));
            }
            Command::Transaction { head, body } => {
                let txn = Transaction::decode(&body).map_err(|error| malformed(&error))?;
                self.check(head.database).await?;
                let time = time();
                let Some(chain) = self.chains.get_mut(&head.database) else { return Ok(()) };
                match chain.cursor.transaction(node.decision(position.index), position, &head, &txn) {
                    Effect::Nothing => {}
                    Effect::Change(parts) => {
                        chain.newest = (position.index, chain.time(position.index, time));
                        let record = journal::JournalRecord {
                            index: position.index,
                            time: chain.newest.1,
                            checksum: head.checksum,
                            pieces: parts.len() as u32 + 1,
                        };
                        match parts.is_empty() {
                            true => self.gather(record, &head, &body),
                            false => self.large(record, &head, parts, body).await?,
                        }
                    }
                    Effect::Gap => {
                        warn!(
                            database = chain.name,
                            index = position.index,
                            "the archive lacks an entry; continuing with a full snapshot"
                        );
                        self.begin_after_gap(head.database).await?;
                    }
                }
            }
            Command::Part { head, body } => {
                let txn = Transaction::decode(&body).map_err(|error| malformed(&error))?;
                self.check(head.database).await?;
                if let Some(chain) = self.chains.get_mut(&head.database) {
                    chain.cursor.part(node.decision(position.index), position, &txn);
                }
            }
            Command::Void { database, transaction } => {
                if let Some(chain) = self.chains.get_mut(&database) {
                    chain.cursor.void(transaction);
                }
            }
            Command::DropDatabase { database } => {
                self.check(database).await?;
                self.finish(|id| id == database).await?;
                if let Some(chain) = self.chains.get(&database).filter(|chain| chain.sent > 0) {
                    upload_end(&self.archive.of(&chain.name), (chain.sent + 1, position.index), time())
                        .await?;
                }
                self.chains.remove(&database);
                self.delayed.remove(&database);
            }
            Command::Configure(_) | Command::Barrier { .. } | Command::Verify { .. } => {}
        }
        Ok(())
    }

    /// Finds files of a database that another leader has uploaded after the archive's last record.
    async fn check(&mut self, id: DbId) -> Result<(), ArchiveError> {
        let Some(chain) = self.chains.get_mut(&id).filter(|chain| !chain.is_checked) else { return Ok(()) };
        let folder = self.archive.of(&chain.name);
        let mut files = folder.list().await?;
        if self.archive.is_directory() {
            compact::mend(&folder, &mut files, chain.archived).await?;
        }
        let newest = files.newest().unwrap_or_default();
        // Files up to its creation are of an earlier database of that name. A transaction has two files, and the
        // second may be missing.
        let complete = files.complete_after(chain.archived, id.0);
        if complete > chain.archived.max(id.0) {
            chain.cursor = Cursor::new(complete);
            (chain.archived, chain.sent) = (complete, complete);
        }
        chain.is_checked = true;
        // Files after a gap can't be used.
        let last = files.ltx.iter().rfind(|file| file.max <= newest && chain.archived > 0);
        if let Some(last) = last {
            chain.newest = (last.max, header(&folder, last).await?.time);
            self.node.archive().update(|status| status.newest_time = status.newest_time.max(chain.newest.1));
        }
        if newest < chain.archived {
            warn!(database = chain.name, "files of the archive are gone; continuing with a full snapshot");
            self.begin_after_gap(id).await?;
        }
        Ok(())
    }
}
