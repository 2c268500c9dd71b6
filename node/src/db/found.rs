//! Takes over changes that a start finds in a database file and that this node has not made.
//!
//! For its owner, `app.db` is a file. While no node runs, people open it with `sqlite3`, migrate it with the
//! app's own tools, or copy a backup over it. None of that is damage:
//!
//! - After a crash, the last stock program that closes the file copies the WAL into it. The file then has the state of
//!   an entry after the last checkpoint.
//! - Somebody has changed the database. If the program was killed, the change is in the WAL.
//!
//! So a start copies the WAL into the file, as SQLite would, hashes the pages, and compares them with the
//! hashes after each entry that it applies. If they match once, the log had that state, and nobody has
//! changed the database. Otherwise the node commits the difference as a new transaction
//! (`crate::gate::takeover`), provided that the cluster has committed nothing since. Until then the database
//! can't be read, and no checkpoint changes its file.

mod frames;

use super::DbError;
use super::applier::wal_path;
use super::database::Database;
use super::export::{JournalMode, VERSIONS, set_journal};
use super::side_file::{Durable, Record, SideFile, Stamp, side_path};
use super::{checkpoint, scrub};
use crate::core::boot::Boot;
use crate::core::files::{beside, remove_if_there, sync_dir};
use frames::{WalCommits, ends_on_record};
use quire_vfs::format::checksum::{DbChecksum, HashDelta, PageHashes, page_hash};
use quire_vfs::format::database::{DatabaseHeader, MAGIC};
use quire_vfs::format::{PageNo, PageSize};
use quire_vfs::holder::Holder;
use rusqlite::{Connection, OpenFlags};
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tracing::warn;

/// The reason shown while a change of a database's file is compared with the log.
pub(crate) const IS_COMPARED: &str = "is being compared with the log";
/// Bytes of a file that are copied at once.
const BLOCK: usize = 1 << 20;

/// A changed database file, compared with the log.
#[derive(Debug)]
pub(super) struct Found {
    hashes: PageHashes,
    /// The last entry that the files certainly had when they were changed.
    had: u64,
    /// States that earlier starts have found. The files had everything that the log has up to one of them.
    before: Vec<DbChecksum>,
    /// Whether the files had the last of all entries.
    has_last: bool,
    /// Whether the log had exactly this state.
    is_known: bool,
}

impl Found {
    fn new(hashes: PageHashes, (had, before): (u64, Vec<DbChecksum>)) -> Found {
        Found { hashes, had, before, has_last: true, is_known: false }
    }

    /// The pages that are not as the log has them.
    fn differing(&self, log: &PageHashes) -> impl Iterator<Item = PageNo> {
        let all = (1..=self.hashes.len().max(log.len())).map(PageNo);
        all.filter(|page| self.hashes.get(*page) != log.get(*page))
    }

    /// The pages that an entry changes, compared with these hashes.
    pub(super) fn changed_by(log: &PageHashes, delta: &HashDelta) -> Vec<PageNo> {
        let known: HashSet<_> = log.known(delta).into_iter().collect();
        delta.pages().filter(|page| !known.contains(page)).collect()
    }

    /// An entry has been applied, which changed these pages; `log` has the hashes since.
    pub(super) fn follow(&mut self, index: u64, log: &PageHashes, changed: &[PageNo]) {
        let has = |page: &PageNo| self.hashes.get(*page) == log.get(*page);
        // Then the file is this state, changed by another program.
        let was_there = index <= self.had || self.before.contains(&log.checksum());
        self.has_last = was_there || (changed.iter().all(has) && (self.has_last || !changed.is_empty()));
        // If the file has lost its WAL, the log has the rest. But states that a start has found were in the
        // file itself.
        let is_same = (self.hashes.checksum(), self.hashes.len()) == (log.checksum(), log.len());
        self.is_known = self.before.is_empty() && (self.is_known || is_same);
    }

    /// Whether the log had this state.
    pub(super) fn is_known(&self) -> bool {
        self.is_known
    }
}

/// The condition of a database file at a start.
#[derive(Debug)]
pub(super) enum FileCondition {
    /// Unchanged, or without a relevant change.
    AsLeft,
    /// Another program has changed it.
    Changed(Found),
    /// It isn't this database's file any more.
    Damaged(String),
}

/// Checks the files of a database that nobody else has open, before anything changes them.
pub(super) fn look(
    holder: &Holder,
    boot: Option<&Boot>,
    side: &mut SideFile,
    durable: &mut Durable,
    records: &[Record],
    hashes: &PageHashes,
) -> Result<FileCondition, DbError> {
    let (path, size) = (holder.path(), hashes.page_size());
    let is_settled = durable.target == durable.position.index;
    let same_boot = boot.is_some_and(Boot::is_same);
    let may_have_changed = |path: &Path| boot.is_none_or(|boot| boot.may_have_changed(path));
    if !is_settled && !same_boot {
        // After an interrupted checkpoint, pages that the log will write again may have any content.
        return Ok(FileCondition::AsLeft);
    }
    let publications = records.iter().map(|record| record.publication).filter(|p| !p.is_void());
    let is_as_left = is_settled && scrub::bears(holder, size, &durable.stamp)?;
    if is_as_left && ends_on_record(path, size, publications.clone())? {
        return Ok(FileCondition::AsLeft);
    }
    let wal = WalCommits::of(path, size)?;
    let newest = publications.clone().map(|p| p.index).max().unwrap_or(0);
    let mut is_changed = match is_settled {
        true => !is_as_left,
        // Then only a stock program can have removed the WAL, after copying it.
        false => durable.stamp.had().is_some() || wal.is_none() && newest > durable.position.index,
    };
    // After a power cut, the WAL may have lost any unsynced part, or be an older one.
    let is_strange = may_have_changed(&wal_path(path))
        && wal.as_ref().is_some_and(|wal| !publications.clone().any(|p| wal.ends_by(&p)));
    if is_changed && !may_have_changed(path) {
        // The file itself keeps everything that was synced.
        if let Some(why) = scrub::first_difference(holder, hashes)? {
            return Ok(FileCondition::Damaged(why));
        }
        durable.stamp = checkpoint::stamp(holder, size)?;
        side.set_durable(durable)?;
        is_changed = false;
    }
    if !is_changed && !is_strange {
        return Ok(FileCondition::AsLeft);
    }
    if let Some(why) = why_another(holder, size)? {
        return Ok(FileCondition::Damaged(why));
    }
    warn!(database = %path.display(), "its file was changed while the node was down; comparing it with the log");
    if !holder.exclude_readers()? {
        let why = "a program has it open that has changed it; end that program";
        return Err(DbError::io(path, "comparing it with the log")(io::Error::other(why)));
    }
    // Recorded publications were in the WAL by then, unless the app died before it was told. After an earlier
    // change, later ones never reached the file.
    let had = match (same_boot, durable.stamp.had()) {
        (true, Some(had)) => (had, kept_states(path)),
        (true, None) => (newest.max(durable.position.index), Vec::new()),
        (false, _) => (durable.position.index, Vec::new()),
    };
    let looked = compare(holder, side, durable, wal, (is_changed || !is_settled, is_strange), (hashes, had));
    holder.admit_readers();
    looked
}

fn compare(
    holder: &Holder,
    side: &mut SideFile,
    durable: &mut Durable,
    wal: Option<WalCommits>,
    (is_changed, is_strange): (bool, bool),
    (hashes, had): (&PageHashes, (u64, Vec<DbChecksum>)),
) -> Result<FileCondition, DbError> {
    let (size, target) = (hashes.page_size(), durable.target);
    // From here on, the next start has to compare all of it, too.
    durable.stamp = Stamp::of_change(had.0);
    side.set_durable(durable)?;
    // Recorded for the next start only. While this node runs, the file has no stamp.
    durable.stamp = Stamp::default();
    if let Some(wal) = wal.as_ref().filter(|_| is_strange) {
        wal.copy(holder, size)?;
    }
    if let Some(why) = why_short(holder, size)? {
        return Ok(FileCondition::Damaged(why));
    }
    let found = match &wal {
        Some(wal) if !is_changed => wal.on_top_of(hashes),
        _ => hash_file(holder, size)?,
    };
    let mut found = Found::new(found, had.clone());
    // A change that an earlier start found may be in the log by now, and may have been undone since.
    if found.differing(hashes).next().is_none() && found.before.is_empty() {
        // Bytes after the last page don't belong to any page.
        holder.cut_and_sync(hashes.len(), size)?;
        durable.stamp = checkpoint::stamp(holder, size)?;
        side.set_durable(durable)?;
        return Ok(FileCondition::AsLeft);
    }
    if let Some(wal) = wal.filter(|_| !is_strange) {
        if wal.has(found.differing(hashes).map(|page| (page, found.hashes.get(page)))) {
            // A program had begun to copy the WAL. The log writes those pages again.
            durable.target = target.max(had.0);
            side.set_durable(durable)?;
            return Ok(FileCondition::AsLeft);
        }
        // The file was changed past SQLite. The WAL belongs to it, unless another file was put in its place.
        if goes_with(holder, size, found.hashes.len())? {
            wal.copy(holder, size)?;
            found = Found::new(hash_file(holder, size)?, had);
        }
    }
    Ok(FileCondition::Changed(found))
}

/// The changed states of a database that were kept as files.
fn kept_states(path: &Path) -> Vec<DbChecksum> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned() + ".found-";
    let beside = path.parent().and_then(|directory| directory.read_dir().ok()).into_iter().flatten();
    let names = beside.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let checksum = |file: String| {
        let checksum = file.strip_prefix(&name).filter(|rest| rest.len() == 16)?;
        u64::from_str_radix(checksum, 16).ok().map(DbChecksum)
    };
    names.filter_map(checksum).collect()
}

/// Whether file and WAL are a valid database together; checked on a copy.
fn goes_with(holder: &Holder, size: PageSize, pages: u32) -> Result<bool, DbError> {
    let copy = beside(holder.path(), ".found-part");
    let wal = wal_path(&copy);
    let is_whole = copy_file(holder, size, pages, JournalMode::Wal, &copy).and_then(|()| {
        std::fs::copy(wal_path(holder.path()), &wal).map_err(DbError::io(&wal, "copying the WAL"))?;
        Ok(is_whole(&copy))
    });
    for path in [&copy, &wal, &beside(&copy, "-shm")] {
        remove_if_there(path).map_err(DbError::io(path, "removing it"))?;
    }
    is_whole
}

/// Copies the database file, without the WAL.
fn copy_file(
    holder: &Holder,
    size: PageSize,
    pages: u32,
    journal: JournalMode,
    copy: &Path,
) -> Result<(), DbError> {
    let io = |what| DbError::io(copy, what);
    let file = File::create(copy).map_err(io("creating it"))?;
    let mut out = BufWriter::with_capacity(BLOCK, &file);
    let mut image = vec![0; size.bytes()];
    for page in (1..=pages).map(PageNo) {
        holder.read_page(page, size, &mut image)?;
        if page == PageNo(1) {
            set_journal(&mut image, journal);
        }
        out.write_all(&image).map_err(io("writing it"))?;
    }
    out.flush().map_err(io("writing it"))?;
    drop(out);
    file.sync_all().map_err(io("syncing it"))
}

/// The size in pages that the header names; 0 if it names none.
fn said_size(head: &[u8]) -> u32 {
    DatabaseHeader::decode(head).map_or(0, |header| header.pages)
}

/// Why the file isn't this database. If SQLite finds no damage in it, it is kept.
fn why_another(holder: &Holder, size: PageSize) -> Result<Option<String>, DbError> {
    let mut head = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut head)?;
    if !head.starts_with(MAGIC) {
        return Ok(Some("the file was overwritten while the node was down: it is no SQLite database".into()));
    }
    let has = PageSize::from_u16(u16::from_be_bytes([head[16], head[17]]));
    let Some(other) = has.filter(|has| *has != size) else { return Ok(None) };
    let what = format!(
        "a file with pages of {other} bytes, not of {size}, was put in its place while the node was down"
    );
    let seconds = std::fs::metadata(holder.path()).map_or(0, |metadata| metadata.mtime());
    let kept = beside(holder.path(), &format!(".found-{seconds}"));
    let pages = u32::try_from(holder.file_size()? / u64::from(other.get())).unwrap_or(u32::MAX);
    Ok(Some(match kept.exists() || keep(holder, other, pages, &kept)? {
        true => format!("{what}; it is kept as {}", kept.display()),
        false => format!("{what}, and SQLite finds it damaged"),
    }))
}

/// Keeps the database file, without the WAL, under another name. False: SQLite finds damage in it.
fn keep(holder: &Holder, size: PageSize, pages: u32, path: &Path) -> Result<bool, DbError> {
    let part = beside(path, "-part");
    let kept = copy_file(holder, size, pages, JournalMode::Delete, &part).and_then(|()| {
        if !is_whole(&part) {
            return Ok(false);
        }
        std::fs::rename(&part, path).map_err(DbError::io(&part, "renaming it"))?;
        sync_dir(path).map_err(DbError::io(path, "syncing its directory"))?;
        Ok(true)
    });
    if !matches!(kept, Ok(true)) {
        remove_if_there(&part).map_err(DbError::io(&part, "removing it"))?;
    }
    kept
}

/// Why the file lacks pages.
fn why_short(holder: &Holder, size: PageSize) -> Result<Option<String>, DbError> {
    let mut head = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut head)?;
    let (there, said) = (holder.file_size()? / u64::from(size.get()), said_size(&head));
    let why = || format!("the file was cut short while the node was down: it has {there} of {said} pages");
    Ok((u64::from(said) > there).then(why))
}

/// Hashes the file, up to the size in its header. Sets WAL mode in the header, which replicated databases
/// need.
fn hash_file(holder: &Holder, size: PageSize) -> Result<PageHashes, DbError> {
    let mut image = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut image)?;
    if image[VERSIONS] != [2, 2] {
        set_journal(&mut image, JournalMode::Wal);
        holder.write_page(PageNo(1), size, &image)?;
        holder.sync()?;
    }
    let there = u32::try_from(holder.file_size()? / u64::from(size.get())).unwrap_or(u32::MAX);
    let said = said_size(&image);
    let pages = if said == 0 { there } else { said.min(there) };
    let mut hashes = Vec::with_capacity(pages as usize);
    for page in (1..=pages).map(PageNo) {
        holder.read_page(page, size, &mut image)?;
        if page == size.lock_page() {
            image.fill(0);
        }
        hashes.push(page_hash(page, &image));
    }
    Ok(PageHashes::from_hashes(size, hashes))
}

/// The decision about a change.
#[derive(Debug)]
pub(crate) enum FileChange {
    /// Nothing has to be done, as the log had this state.
    Known,
    /// Other transactions were committed since, which conflict with it.
    Overtaken,
    /// Somebody has replaced the file by another one.
    Replaced,
    /// These pages turn the database into the changed one, which has this many pages.
    Pages(Vec<PageNo>, u32),
}

impl Database {
    /// Whether a start has found a change that isn't resolved yet. Until then, the database can't be read.
    pub(crate) fn is_changed(&self) -> bool {
        let state = self.state();
        state.applied.found.is_some() && state.fenced.is_none()
    }

    /// Decides what to do about a change, after the last entry.
    pub(crate) fn change(&self, is_alone: bool) -> FileChange {
        let mut state = self.state();
        // Notes that the whole log has been applied, so that later entries are new.
        state.applied.found.iter_mut().for_each(|found| found.before.clear());
        let Some(found) = state.applied.found.as_ref().filter(|found| !found.is_known) else {
            return FileChange::Known;
        };
        if !found.has_last {
            return FileChange::Overtaken;
        }
        // Other nodes, if there are any, have the state before it.
        if !is_alone && is_replaced(self.path()) {
            return FileChange::Replaced;
        }
        let (pages, lock) = (found.hashes.len(), self.page_size.lock_page());
        let differing = found.differing(state.applied.hashes());
        let mut differing: Vec<_> = differing.filter(|page| page.0 <= pages && *page != lock).collect();
        if differing.is_empty() {
            // The file is only shorter, but a transaction needs at least one page.
            differing.push(PageNo(1));
        }
        FileChange::Pages(differing, pages)
    }

    pub(crate) fn found_page(&self, page: PageNo, image: &mut [u8]) -> Result<(), DbError> {
        self.holder.read_page(page, self.page_size, image)?;
        let hash = self.state().applied.found.as_ref().and_then(|found| found.hashes.get(page));
        match hash == Some(page_hash(page, image)) {
            true => Ok(()),
            false => Err(DbError::io(self.path(), "reading what was found")(io::Error::other(format!(
                "page {page} is another one by now"
            )))),
        }
    }

    /// Copies the changed state to a file that can be opened anywhere. `None`: there is no change, or SQLite
    /// finds damage in it. Blocks.
    pub(crate) fn keep_found(&self) -> Result<Option<PathBuf>, DbError> {
        let (pages, checksum) = match self.state().applied.found.as_ref() {
            Some(found) if !found.is_known => (found.hashes.len(), found.hashes.checksum()),
            _ => return Ok(None),
        };
        // The same state gets the same name at the next start.
        let path = beside(self.path(), &format!(".found-{checksum}"));
        let is_kept = path.exists() || keep(&self.holder, self.page_size, pages, &path)?;
        Ok(is_kept.then_some(path))
    }

    /// Fences the database, as the change in its file can't be taken over.
    pub(crate) fn give_up_found(&self, why: &str) {
        let mut state = self.state();
        let page = match state.applied.found.as_ref() {
            Some(found) if !found.is_known => found.differing(state.applied.hashes()).next(),
            _ => return,
        };
        if state.fenced.is_none() {
            let page = page.map_or(0, |page| page.0);
            self.fence(
                &mut state,
                format!("page {page} of the file was changed while the node was down; {why}"),
            );
        }
    }
}

/// Whether a database file is newer than its side file; both are created together.
fn is_replaced(database: &Path) -> bool {
    const TOGETHER: Duration = Duration::from_secs(1);
    let created = |path: &Path| std::fs::metadata(path).and_then(|metadata| metadata.created()).ok();
    let ages = created(database).zip(created(&side_path(database)));
    ages.and_then(|(file, side)| file.duration_since(side).ok()).is_some_and(|since| since > TOGETHER)
}

/// Whether SQLite finds no fault in a file that nobody else has open.
fn is_whole(path: &Path) -> bool {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let check = || -> rusqlite::Result<String> {
        Connection::open_with_flags(path, flags)?.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))
    };
    // It may have collations or modules that this program doesn't have.
    check().map_or_else(|error| !scrub::is_damage(&error), |found| found == "ok")
}
