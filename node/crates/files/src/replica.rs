//! This machine's copy of an app's files, as a standby or as the active machine. All methods but
//! [`Replica::is_flushed`] block.

use super::attributes::Accounts;
use super::baseline::{self, Baseline};
use super::index::Indexed;
use super::progress::WorkProgress;
use super::restore::Restore;
use super::root::{Found, Root};
use super::rules::{abridge, is_lock_file};
use super::store::ActiveStore;
use super::table::{FileTable, MAX_LAG, Owner};
use super::transaction::{Diverged, OwnerState};
use super::tree::path_of;
use super::version::Fingerprint;
use super::watcher::Watcher;
use super::watches::{WatchCount, WatchLimit, Watches};
use anyhow::{Context as _, bail, ensure};
use quire_node_apps::{CostlyFile, UnverifiedFile};
use quire_node_core::faults::FaultCause;
use quire_node_local::databases::Databases;
use quire_node_local::faults::{self, RaisedFault};
use quire_node_local::note;
use quire_node_util::files::exists;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How often the limit on watches is read, as the user may raise it.
const WATCH_LIMIT_INTERVAL: Duration = Duration::from_secs(2);
/// How many names a first import stores at once. Each takes over 1 KiB of memory meanwhile.
const IMPORT_BATCH_NAMES: usize = 16_384;

pub(super) struct Replica {
    /// The database's name.
    name: String,
    databases: Databases,
    pub roots: Vec<Root>,
    progress: Arc<WorkProgress>,
    /// Closed after each error, which also rolls back.
    table: Option<FileTable>,
    role: Role,
    /// Those of the roots, in their order. While this machine is active, its store has their watchers.
    baselines: Vec<Option<Baseline>>,
    /// When the watches were last counted, and what the status says about them.
    watches_checked_at: Instant,
    watch_warning: Option<(String, RaisedFault)>,
    /// The first replicated lock files at the last takeover. They may keep the app from starting.
    pub lock_files: Vec<String>,
}

enum Role {
    /// With the owners and the last change that the files are known to match.
    Standby(Option<(HashMap<String, Owner>, i64)>),
    Active(Box<ActiveStore>),
}

/// Whether this directory's changes since the last flush are newer than the database, and intact.
pub(super) fn is_last_owner(root: &Root, owner: &Owner) -> bool {
    owner.machine == root.index.id() && (owner.boot == root.boot || !owner.is_complete)
}

/// The files whose content differs from the index.
fn find_strays(
    root: &Root,
    baseline: &mut Option<Baseline>,
    progress: &WorkProgress,
) -> anyhow::Result<Vec<(PathBuf, Fingerprint)>> {
    let differences = match baseline {
        Some(known) => known.watcher.differences(root, progress).inspect_err(|_| *baseline = None)?,
        None => Watcher::new(root)?.differences(root, progress)?,
    };
    let mut strays = Vec::new();
    for name in differences {
        let indexed = root.index.get(&name);
        if let Found::Present(local) = root.find(&name)?
            && local.metadata.is_file()
            && indexed.as_ref().is_none_or(|it| it.fingerprint != Fingerprint::of(&local.metadata))
            && local.matches([indexed.map(|it| it.file.content)], progress)? == [false]
        {
            strays.push((root.path.join(name), Fingerprint::of(&local.metadata)));
        }
    }
    Ok(strays)
}

/// The database's files that the index has with the same content, and their fingerprints. They needn't be read after a revert.
fn unchanged_files(root: &Root, table: &FileTable) -> anyhow::Result<Vec<(PathBuf, Indexed)>> {
    if root.index.get(Path::new("")).is_none() {
        return Ok(Vec::new());
    }
    let mut unchanged = Vec::new();
    table.visit_files(&root.label, |name, file| {
        if let Some(old) = root.index.get(&name)
            && old.file.attributes.kind() == file.attributes.kind()
            && old.file.content == file.content
        {
            unchanged.push((name, Indexed { fingerprint: old.fingerprint, file }));
        }
    })?;
    Ok(unchanged)
}

/// Makes a directory's index refer to the database's present state. Returns whether its files are still known.
pub(super) fn advance_index(
    root: &Root,
    baseline: &mut Option<Baseline>,
    table: &FileTable,
    is_new: bool,
) -> anyhow::Result<bool> {
    let (token, seq) = root.index.position();
    root.first_sync.begin(token != 0);
    let continues = !is_new && table.descends_from(token, seq)?;
    let mut kept = Vec::new();
    if !continues {
        *baseline = None;
        kept = unchanged_files(root, table)?;
    }
    root.index.advance((table.token()?, table.last_change()?), continues);
    kept.into_iter().for_each(|(name, indexed)| root.index.set(&name, Some(indexed)));
    Ok(continues)
}

/// The paths of a directory's replicated lock files.
fn lock_files(root: &Root) -> impl Iterator<Item = PathBuf> {
    let names = root.index.names_where(is_lock_file).into_iter();
    names.filter(|name| root.exclusion(name).is_none()).map(|name| root.path.join(name))
}

impl Replica {
    pub(super) fn new(
        name: String,
        databases: Databases,
        mut roots: Vec<Root>,
        progress: Arc<WorkProgress>,
    ) -> Replica {
        let watch_count = WatchCount::default();
        roots.iter_mut().for_each(|root| root.watch_count = watch_count.clone());
        Replica {
            name,
            databases,
            baselines: roots.iter().map(|_| None).collect(),
            watches_checked_at: Instant::now(),
            watch_warning: None,
            roots,
            progress,
            table: None,
            role: Role::Standby(None),
            lock_files: Vec::new(),
        }
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.role, Role::Active(..))
    }

    /// Records that this machine makes the first import, unless another one has begun. No other can take over until then.
    /// Returns whether it has got the reservation.
    pub(super) fn reserve_import(&mut self) -> anyhow::Result<bool> {
        self.with_locks(|replica| {
            let connection = replica.databases.connect(&replica.name)?;
            let table = FileTable::new(connection, true)?.context("the database is empty")?;
            table.execute("BEGIN IMMEDIATE")?;
            if !table.owners()?.is_empty() {
                return table.execute("ROLLBACK").map(|()| false);
            }
            let owner = |root: &Root| {
                advance_index(root, &mut None, &table, true)?;
                Ok(Owner { claim: 0, machine: root.index.id(), boot: root.boot.clone(), is_complete: false })
            };
            let owners = replica.roots.iter().map(owner).collect::<anyhow::Result<Vec<_>>>()?;
            commit_takeover(&replica.roots, &table, &owners).map(|()| true)
        })
    }

    /// Runs `work` while no other runner changes the directories.
    fn with_locks<T>(&mut self, work: impl FnOnce(&mut Replica) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let lock = |(root, baseline): (&mut Root, &mut Option<Baseline>)| {
            root.try_lock().with_context(|| format!("another command uses {}", root.path.display()))?;
            root.follow_working_directory();
            let (known, is_replaced) = (baseline.take(), !root.is_present());
            if is_replaced {
                root.reopen(false)?;
            }
            if !root.attach_index()? && !is_replaced {
                *baseline = known;
            }
            Ok(is_replaced)
        };
        let locked = self.roots.iter_mut().zip(&mut self.baselines).map(lock);
        let result = locked.collect::<anyhow::Result<Vec<bool>>>().and_then(|replaced| {
            if replaced.contains(&true) {
                self.role = Role::Standby(None);
            }
            work(self)
        });
        if result.is_err() {
            self.stand_by();
        } else if !self.is_active() {
            self.unlock();
        }
        result
    }

    fn unlock(&self) {
        self.roots.iter().for_each(Root::unlock);
    }

    /// Stops storing changes. The next call of [`Replica::follow`] also undoes local changes.
    pub(super) fn stand_by(&mut self) {
        self.table = None;
        if let Role::Active(store) = std::mem::replace(&mut self.role, Role::Standby(None)) {
            self.baselines = store.into_baselines(&self.roots).map(Some).collect();
        }
        self.unlock();
    }

    /// Fails if the database has a directory that this runner lacks, or has only part of one.
    fn check_owners(&self, owners: &HashMap<String, Owner>) -> anyhow::Result<()> {
        if let Some(label) = owners.keys().find(|label| self.roots.iter().all(|root| root.label != **label)) {
            bail!(
                "the cluster has this app's directory {label}, which no --files names here; add it, or start over with: \
                 quire db drop {} --force",
                self.name
            );
        }
        for root in &self.roots {
            ensure!(
                owners.get(&root.label).is_none_or(|owner| owner.is_complete || is_last_owner(root, owner)),
                "another machine has not finished the first import of {}; if it never will, run: quire db drop {} --force",
                root.label,
                self.name
            );
        }
        Ok(())
    }

    /// Fails if a restore has left files out, as their stored content is damaged.
    fn check_intact(&self, damaged: Vec<PathBuf>) -> anyhow::Result<()> {
        let others =
            if damaged.len() > 1 { format!(" and {} more", damaged.len() - 1) } else { String::new() };
        let Some(first) = abridge(damaged.into_iter()).into_iter().next() else { return Ok(()) };
        bail!(
            "the stored content of {first}{others} is damaged. Put that file back here, as with `quire db extract`. Or \
             give it up: stop the app on all machines, run `quire db drop {} --force`, and start it first where it last ran",
            self.name
        )
    }

    /// As a standby, writes the changes that this node has applied.
    pub(super) fn follow(&mut self) -> anyhow::Result<()> {
        self.with_locks(|replica| {
            // `--dir` removes links on its own schedule.
            if replica.roots.first().is_some_and(|root| root.rules.forget_removed_links()) {
                replica.role = Role::Standby(None);
            }
            let table = match replica.table.take().filter(FileTable::is_current) {
                Some(table) => Some(table),
                // Until an app has run, there is nothing to follow.
                None if !exists(&replica.databases.path(&replica.name))? => None,
                None => {
                    replica.role = Role::Standby(None);
                    replica
                        .databases
                        .connect_if_exists(&replica.name)?
                        .map_or(Ok(None), |it| FileTable::new(it, false))?
                }
            };
            if let Some(table) = table {
                replica.apply_changes(&table)?;
                replica.table = Some(table);
            }
            let mut baselines = replica.roots.iter().zip(&mut replica.baselines);
            baselines.try_for_each(|(root, it)| baseline::maintain(it, root, &replica.progress))
        })
    }

    /// Returns the first files of a standby whose content it hasn't written itself. A takeover would set them aside. With
    /// `job_began`, older files are left out. Rows may refer to those of a job, so their directory is marked, and they remain
    /// a fault after the takeover.
    pub(super) fn check_strays(&mut self, job_began: Option<i64>) -> anyhow::Result<Vec<String>> {
        let Role::Standby(Some((owners, _))) = &self.role else { return Ok(Vec::new()) };
        let mut strays = Vec::new();
        for (root, baseline) in self.roots.iter().zip(&mut self.baselines) {
            if owners.get(&root.label).is_none_or(|owner| is_last_owner(root, owner)) {
                continue;
            }
            let (older, newer): (Vec<_>, Vec<_>) = find_strays(root, baseline, &self.progress)?
                .into_iter()
                .partition(|(_, it)| it.changed < job_began);
            // An older file may be that of a job before this runner's start, so it leaves the mark as it is.
            if job_began.is_some() && (!newer.is_empty() || older.is_empty()) {
                root.first_sync.set_pending(!newer.is_empty());
            }
            strays.extend(newer.into_iter().map(|(path, _)| path));
        }
        Ok(abridge(strays.into_iter()))
    }

    fn apply_changes(&mut self, table: &FileTable) -> anyhow::Result<()> {
        let Role::Standby(followed) = &self.role else { return Ok(()) };
        table.execute("BEGIN")?;
        let mut state = (table.owners()?, table.last_change()?);
        let continues =
            |(owners, seq): &&(_, i64)| *owners == state.0 && (*seq..seq + MAX_LAG).contains(&state.1);
        let since = followed.as_ref().filter(continues).map(|(_, seq)| *seq);
        if since.is_none() {
            // A replica that lags would make newer files look like local changes.
            table.execute("COMMIT")?;
            table.catch_up()?;
            table.execute("BEGIN")?;
            state = (table.owners()?, table.last_change()?);
            self.check_owners(&state.0)?;
        }
        let ((owners, seq), mut damaged) = (&state, Vec::new());
        for (root, known) in self.roots.iter().zip(&mut self.baselines).filter(|_| since != Some(*seq)) {
            if owners.get(&root.label).is_none_or(|owner| is_last_owner(root, owner)) {
                continue;
            }
            damaged.extend(match (advance_index(root, known, table, false)?, since) {
                (true, Some(since)) => baseline::follow(known, root, table, since, &self.progress)?,
                _ => baseline::restore(known, root, table, false, &self.progress)?,
            });
        }
        self.check_intact(damaged)?;
        table.execute("COMMIT")?;
        self.role = Role::Standby(Some(state));
        Ok(())
    }

    /// Makes the directories equal to the database, and begins to store their changes under a claim.
    pub(super) fn take_over(&mut self, claim: u64) -> anyhow::Result<()> {
        self.with_locks(|replica| {
            replica.table = None;
            let connection = replica.databases.with_claim(Some(claim)).connect(&replica.name)?;
            let table = FileTable::new(connection, true)?.context("the database is empty")?;
            table.execute("BEGIN")?;
            let (before, seq, claim) = (table.owners()?, table.last_change()?, claim.cast_signed());
            replica.check_owners(&before)?;
            let token = table.token()?;
            let (mut owners, mut damaged) = (Vec::new(), Vec::new());
            for (root, known) in replica.roots.iter().zip(&mut replica.baselines) {
                let last = before.get(&root.label);
                let is_complete = last.is_some_and(|last| last.is_complete);
                advance_index(root, known, &table, last.is_none())?;
                let keeps_changes = !is_complete || last.is_some_and(|last| is_last_owner(root, last));
                damaged.extend(baseline::restore(known, root, &table, keeps_changes, &replica.progress)?);
                Restore::new(root, &table, keeps_changes, &replica.progress).set_hidden_files_aside()?;
                owners.push(Owner { claim, machine: root.index.id(), boot: root.boot.clone(), is_complete });
            }
            replica.check_intact(damaged)?;
            table.execute("COMMIT; BEGIN IMMEDIATE")?;
            ensure!(
                (table.owners()?, table.token()?, table.last_change()?) == (before, token, seq),
                "the database of its files has changed while they were restored"
            );
            if table.is_legacy()? {
                convert(&replica.roots, &table)?;
            }
            commit_takeover(&replica.roots, &table, &owners)?;
            let watchers = replica.baselines.iter_mut().map(|known| known.take().map(|it| it.watcher));
            let watchers = watchers.collect::<Option<_>>().context("a directory was not restored")?;
            let mut store = ActiveStore::new(watchers, OwnerState { claim, seq, is_confirmed: true });
            store.mark_incomplete(&replica.roots, &table)?;
            let progress = &replica.progress;
            [&progress.found_bytes, &progress.read_bytes].iter().for_each(|bytes| bytes.store(0, Relaxed));
            replica
                .roots
                .iter()
                .zip(&store.watchers)
                .for_each(|(root, it)| it.count_due_bytes(root, progress));
            if owners.iter().all(|owner| !owner.is_complete) {
                store.import(&mut replica.roots, &table, progress, IMPORT_BATCH_NAMES)?;
            }
            store.flush(&mut replica.roots, &table, progress, true)?;
            if owners.iter().any(|owner| !owner.is_complete) {
                owners.iter_mut().for_each(|owner| owner.is_complete = true);
                table.execute("BEGIN IMMEDIATE")?;
                store.position.verify(&replica.roots, &table)?;
                commit_takeover(&replica.roots, &table, &owners)?;
                replica.roots.iter().for_each(|root| root.first_sync.set_pending(false));
            }
            replica.lock_files = abridge(replica.roots.iter().flat_map(lock_files));
            (replica.table, replica.role) = (Some(table), Role::Active(Box::new(store)));
            Ok(())
        })
    }

    /// Whether this machine is active, and all changes up to this time are committed.
    pub(super) fn is_flushed(&mut self, until: Instant) -> bool {
        let Role::Active(store) = &mut self.role else { return false };
        self.table.is_some() && store.is_flushed(&self.roots, until)
    }

    /// Has the next flush look for changes that cause no event.
    pub(super) fn prepare_stop(&mut self) {
        if let Role::Active(store) = &mut self.role {
            store.prepare_stop(&self.roots);
        }
    }

    fn watches(&self) -> impl Iterator<Item = &Watches> {
        let active = if let Role::Active(store) = &self.role { &store.watchers[..] } else { &[] };
        let standing_by = self.baselines.iter().flatten().map(|baseline| &baseline.watcher);
        active.iter().chain(standing_by).map(|watcher| &watcher.watches)
    }

    /// Whether each flush has to list directories.
    pub(super) fn lacks_watches(&self) -> bool {
        self.watches().any(Watches::has_unwatched)
    }

    /// Reads the limit on watches again if that is due, and reports whether it is near.
    pub(super) fn check_watches(&mut self) {
        if self.watches_checked_at.elapsed() < WATCH_LIMIT_INTERVAL {
            return;
        }
        self.watches_checked_at = Instant::now();
        let limit = WatchLimit::read();
        self.roots.iter_mut().for_each(|root| root.watch_limit = limit);
        let Some((level, warning)) = limit.warning(self.watches()) else {
            self.watch_warning = None;
            return;
        };
        if self.watch_warning.as_ref().is_none_or(|(problem, _)| *problem != warning.problem) {
            note!("warning: --files: {warning}");
            let fault = faults::raise_at(level, FaultCause::FewWatches, &warning.problem, &warning.remedy);
            self.watch_warning = Some((warning.problem, fault));
        }
    }

    pub(super) fn costly_files(&self) -> Vec<CostlyFile> {
        if let Role::Active(store) = &self.role { store.costly.clone() } else { Vec::new() }
    }

    pub(super) fn unverified_files(&self) -> Vec<UnverifiedFile> {
        if let Role::Active(store) = &self.role { store.unverified(&self.roots) } else { Vec::new() }
    }

    /// Commits the changes that are due. After an error they stay due. Unless the app waits, this also frees some space,
    /// and returns whether there is more of that work.
    pub(super) fn flush(&mut self, is_barrier: bool) -> anyhow::Result<bool> {
        let Role::Active(store) = &mut self.role else { bail!("the app no longer runs on this machine") };
        let reopen = || {
            let claim = Some(store.position.claim.cast_unsigned());
            let connection = self.databases.with_claim(claim).connect_if_exists(&self.name)?;
            let connection =
                connection.ok_or_else(|| Diverged("the database of its files was dropped".into()))?;
            FileTable::new(connection, true)?.context("the database is empty")
        };
        let table = self
            .table
            .take()
            .filter(FileTable::is_current)
            .map_or_else(|| self.progress.wait_for_node(reopen), Ok)?;
        store.flush(&mut self.roots, &table, &self.progress, is_barrier)?;
        let has_work = !is_barrier && store.maintain(&self.roots, &table, &self.progress)?;
        self.table = Some(table);
        Ok(has_work)
    }
}

/// Converts the database from format 1, in the open transaction. The files keep their ids, so only the top directories are
/// new to the indexes.
pub(super) fn convert(roots: &[Root], table: &FileTable) -> anyhow::Result<()> {
    let top = |root: &Root| {
        Accounts::new().attributes(&path_of(&root.tree.directory), &root.tree.directory.metadata()?)
    };
    let tops = roots.iter().map(|root| Ok((root.label.as_str(), top(root)?)));
    let tops = table.convert(&tops.collect::<anyhow::Result<Vec<_>>>()?)?;
    roots
        .iter()
        .zip(tops)
        .for_each(|(root, top)| root.index.set(Path::new(""), Some(Indexed::unmatched(top))));
    Ok(())
}

/// Records the directories' new owners, and commits the open transaction.
fn commit_takeover(roots: &[Root], table: &FileTable, owners: &[Owner]) -> anyhow::Result<()> {
    roots.iter().zip(owners).try_for_each(|(root, owner)| table.set_owner(&root.label, owner))?;
    table.record_takeover()?;
    table.execute("COMMIT")?;
    let position = (table.token()?, table.last_change()?);
    roots.iter().for_each(|root| root.index.advance(position, true));
    Ok(())
}
