//! This machine's copy of an app's files, as a standby or as the active machine. All methods but
//! [`Replica::is_flushed`] block.

use super::progress::WorkProgress;
use super::restore::Restore;
use super::root::Root;
use super::store::{Diverged, FileBatch, OwnerState};
use super::table::{FileTable, MAX_LAG, Owner};
use super::watcher::Watcher;
use crate::databases::Databases;
use anyhow::{Context as _, bail, ensure};
use std::collections::HashMap;
use std::sync::Arc;

pub(super) struct Replica {
    /// The database's name.
    name: String,
    databases: Databases,
    pub roots: Vec<Root>,
    progress: Arc<WorkProgress>,
    /// Closed after each error, which also rolls back.
    table: Option<FileTable>,
    role: Role,
}

enum Role {
    /// With the owners and the last change that the files are known to match.
    Standby(Option<(HashMap<String, Owner>, i64)>),
    Active(Vec<Watcher>, OwnerState),
}

/// Whether this directory's changes since the last flush are newer than the database, and intact.
fn is_last_owner(root: &Root, owner: &Owner) -> bool {
    owner.machine == root.machine() && (owner.boot == root.boot || !owner.is_complete)
}

/// Makes a directory's index refer to the database's present state. Returns whether its files are still known.
fn advance_index(root: &Root, table: &FileTable, is_new: bool) -> rusqlite::Result<bool> {
    let (token, seq) = root.index.position();
    let continues = !is_new && table.descends_from(token, seq)?;
    root.index.advance((table.token()?, table.last_change()?), continues);
    Ok(continues)
}

impl Replica {
    pub(super) fn new(
        name: String,
        databases: Databases,
        roots: Vec<Root>,
        progress: Arc<WorkProgress>,
    ) -> Replica {
        Replica { name, databases, roots, progress, table: None, role: Role::Standby(None) }
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.role, Role::Active(..))
    }

    /// Runs `work` while no other command changes the directories.
    fn with_locks<T>(&mut self, work: impl FnOnce(&mut Replica) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let lock = |root: &mut Root| {
            let is_replaced = root.reopen_if_replaced()?;
            root.state.try_lock().with_context(|| format!("another command uses {}", root.path.display()))?;
            root.index.refresh();
            Ok(is_replaced)
        };
        let result =
            self.roots.iter_mut().map(lock).collect::<anyhow::Result<Vec<bool>>>().and_then(|replaced| {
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
        for root in &self.roots {
            // Unlocking an open file can't fail.
            let _ = root.state.unlock();
        }
    }

    /// Stops storing changes. The next call of [`Replica::follow`] compares all files.
    pub(super) fn stand_by(&mut self) {
        (self.role, self.table) = (Role::Standby(None), None);
        self.unlock();
    }

    /// Fails if the database has a directory that this command lacks, or has only part of one.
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

    /// As a standby, writes the changes that this node has applied.
    pub(super) fn follow(&mut self) -> anyhow::Result<()> {
        self.with_locks(|replica| {
            let table = match replica.table.take().filter(FileTable::is_current) {
                Some(table) => Some(table),
                // Until an app has run, there is nothing to follow.
                None if !replica.databases.path(&replica.name).exists() => None,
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
            Ok(())
        })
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
        let (owners, seq) = &state;
        for root in self.roots.iter().filter(|_| since != Some(*seq)) {
            if owners.get(&root.label).is_none_or(|owner| is_last_owner(root, owner)) {
                continue;
            }
            let restore = Restore::new(root, table, false, &self.progress);
            match (advance_index(root, table, false)?, since) {
                (true, Some(since)) => restore.apply(table.changes(&root.label, since)?)?,
                _ => restore.all(&mut |_, _| Ok(()))?,
            };
        }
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
            let (mut watchers, mut owners) = (Vec::new(), Vec::new());
            for root in &replica.roots {
                let last = before.get(&root.label);
                let is_complete = last.is_some_and(|last| last.is_complete);
                advance_index(root, &table, last.is_none())?;
                let keeps_changes = !is_complete || last.is_some_and(|last| is_last_owner(root, last));
                let owner = Owner { claim, machine: root.machine(), boot: root.boot.clone(), is_complete };
                let mut watcher = Watcher::new(root)?;
                let restore = Restore::new(root, &table, keeps_changes, &replica.progress);
                let kept = restore.all(&mut |directory, name| watcher.watch(directory, name))?;
                watcher.due.extend(kept);
                watchers.push(watcher);
                owners.push(owner);
            }
            table.execute("COMMIT")?;
            // Ends a write transaction.
            let set_owners = |owners: &[Owner]| {
                replica
                    .roots
                    .iter()
                    .zip(owners)
                    .try_for_each(|(root, owner)| table.set_owner(&root.label, owner))?;
                table.record_takeover()?;
                table.execute("COMMIT")?;
                let position = (table.token()?, table.last_change()?);
                replica.roots.iter().for_each(|root| root.index.advance(position, true));
                anyhow::Ok(())
            };
            table.execute("BEGIN IMMEDIATE")?;
            ensure!(
                (table.owners()?, table.token()?, table.last_change()?) == (before, token, seq),
                "the database of its files has changed while they were restored"
            );
            set_owners(&owners)?;
            let mut position = OwnerState { claim, seq, is_confirmed: true };
            FileBatch::new(&replica.roots, &table, &mut position, &replica.progress)
                .flush(&mut watchers, true)?;
            if owners.iter().any(|owner| !owner.is_complete) {
                owners.iter_mut().for_each(|owner| owner.is_complete = true);
                table.execute("BEGIN IMMEDIATE")?;
                position.verify(&replica.roots, &table)?;
                set_owners(&owners)?;
            }
            (replica.table, replica.role) = (Some(table), Role::Active(watchers, position));
            Ok(())
        })
    }

    /// Whether this machine is active, and all earlier changes are committed.
    pub(super) fn is_flushed(&mut self) -> bool {
        let Role::Active(watchers, position) = &mut self.role else { return false };
        self.table.is_some()
            && position.is_confirmed
            && self.roots.iter().zip(watchers).all(|(root, watcher)| {
                watcher.read_events(root);
                watcher.is_idle() && root.check_present().is_ok()
            })
    }

    /// Has the next flush compare all files, to find changes that cause no event.
    pub(super) fn rescan(&mut self) {
        if let Role::Active(watchers, _) = &mut self.role {
            watchers.iter_mut().for_each(Watcher::rescan);
        }
    }

    /// Commits the changes that are due. After an error they stay due.
    pub(super) fn flush(&mut self, is_barrier: bool) -> anyhow::Result<()> {
        let Role::Active(watchers, position) = &mut self.role else {
            bail!("the app no longer runs on this machine")
        };
        let reopen = || {
            let connection = self
                .databases
                .with_claim(Some(position.claim.cast_unsigned()))
                .connect_if_exists(&self.name)?;
            let connection =
                connection.ok_or_else(|| Diverged("the database of its files was dropped".into()))?;
            FileTable::new(connection, true)?.context("the database is empty")
        };
        let table = self
            .table
            .take()
            .filter(FileTable::is_current)
            .map_or_else(|| self.progress.wait_for_node(reopen), Ok)?;
        position.verify(&self.roots, &table)?;
        FileBatch::new(&self.roots, &table, position, &self.progress).flush(watchers, is_barrier)?;
        self.table = Some(table);
        Ok(())
    }
}
