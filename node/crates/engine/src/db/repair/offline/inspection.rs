//! Inspects the files of a database that is being opened: whether they differ from what the node left, and whether
//! there is evidence of who changed them. Records the result in the side file before anything modifies the files.

use super::OfflineChange;
use super::frames::{WalCommits, ends_at_publication, index_ends_at_publication};
use super::kept::{self, KeptFile};
use crate::db::DbError;
use crate::db::repair::compare::{first_difference, has_stamp};
use crate::db::storage::pages::stamp_of;
use crate::db::storage::side_file::{Durable, Record, SideFile};
use crate::db::storage::stamp::{FileHistory, FileMark, Stamp};
use crate::db::storage::wal::wal_path;
use crate::runtime::boot::Boot;
use quire_node_core::recovery::{Publication, WalPlan};
use quire_node_util::journal_mode::{JournalMode, VERSIONS, set_journal};
use quire_vfs::format::checksum::{PageHashes, page_hash};
use quire_vfs::format::database::{DatabaseHeader, MAGIC};
use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::format::{PageNo, PageSize};
use quire_vfs::holder::Holder;
use std::io;
use std::path::Path;
use tracing::{info, warn};

/// Operators alert on this message, so it is logged only once the content is known to differ.
const WAS_CHANGED: &str = "its file was changed while the node was down";
const STILL_MARKED_CORRUPT: &str =
    "its file was found to differ from the log, and has not been repaired since";

/// The condition of a database file when it is opened.
#[derive(Debug)]
pub(crate) enum FileCondition {
    /// Unchanged, or without a relevant change.
    Unchanged,
    /// Another program has changed the file.
    Changed(OfflineChange),
    /// The file needs a repair, for this reason.
    Corrupt(String),
    /// Undecided until the log has been replayed (`database/unproven.rs`).
    Unproven(FileHistory),
}

/// Who has written the commits that a live wal-index shows.
enum WalOrigin {
    /// This node wrote them, or the WAL is about to be dropped and there is no evidence of another writer.
    Node,
    /// Undecided until the log has been replayed.
    Unknown,
    /// A process without the VFS wrote them. The text describes the fault, and names any saved copy.
    Foreign(String),
}

/// The files of a database that is being opened, before anything changes them.
pub(crate) struct Inspection<'a> {
    pub holder: &'a Holder,
    pub boot: Option<&'a Boot>,
    pub side: &'a mut SideFile,
    pub durable: &'a mut Durable,
    pub hashes: &'a PageHashes,
}

impl Inspection<'_> {
    /// Checks files whose changes may be adopted: no other process has them open, and the replica awaits no repair.
    pub(crate) fn inspect(mut self, records: &[Record]) -> Result<FileCondition, DbError> {
        let (path, size) = (self.holder.path(), self.hashes.page_size());
        let Durable { position, target, stamp, .. } = *self.durable;
        let publications = publications(records);
        let is_unchanged = has_stamp(self.holder, size, &stamp)?;
        if is_unchanged && ends_at_publication(path, size, publications.clone())? {
            return Ok(FileCondition::Unchanged);
        }
        let boot = self.boot;
        let may_have_changed = |path: &Path| boot.is_none_or(|boot| boot.may_have_changed(path));
        let wal = WalCommits::of(path, size)?;
        let own_wal = wal.as_ref().filter(|wal| publications.clone().any(|p| wal.ends_at_or_before(&p)));
        // After a power cut, both the WAL and the publication records may have lost any unsynced writes.
        let foreign_wal = wal.as_ref().filter(|_| own_wal.is_none() && may_have_changed(&wal_path(path)));
        let newest = publications.clone().map(|p| p.index).max().unwrap_or(0);
        // If a checkpoint was interrupted, pages that the log will rewrite may have any content.
        let is_settled = target == position.index;
        let history = self.history()?;
        let is_changed = matches!(stamp.mark, Some(FileMark::Changed { .. }))
            || match history {
                FileHistory::Unwritten => false,
                FileHistory::Unknown if !is_settled => {
                    let is_wal_gone = wal.is_none() && newest > position.index;
                    may_have_changed(path) && (!stamp.is_blank() || is_wal_gone)
                }
                FileHistory::Written | FileHistory::Unknown => true,
            };
        let corrupt = match is_settled && !is_changed && !is_unchanged {
            true => first_difference(self.holder, self.hashes)?,
            false => stamp.is_corrupt().then(|| STILL_MARKED_CORRUPT.to_owned()),
        };
        if !is_changed && foreign_wal.is_none() {
            return match corrupt {
                _ if is_unchanged => Ok(FileCondition::Unchanged),
                None if !is_settled => self.defer_verification(),
                corrupt => self.conclude(corrupt),
            };
        }
        if let Some(why) = check_identity(self.holder, size)? {
            return self.conclude(Some(why));
        }

        let (base, proposed) = match stamp.mark {
            _ if corrupt.is_some() || history == FileHistory::Unknown => (None, None),
            Some(FileMark::Changed { base, proposed }) => (base, proposed),
            // The writer bypassed SQLite, so it didn't see the commits in the WAL.
            _ if own_wal.is_some() && newest > position.index => (None, None),
            _ => {
                // A commit in the WAL is part of the change's base if it was marked as seen, there has been no reboot
                // since, and the writer has either checkpointed that WAL or appended to it.
                let seen = publications.filter(|p| p.seen && boot.is_some_and(Boot::is_same));
                let included = seen.filter(|p| is_changed || foreign_wal.is_some_and(|wal| wal.continues(p)));
                (included.map(|p| p.index).chain([position.index]).max(), None)
            }
        };
        info!(database = %path.display(), "its file was used while the node was down; comparing it with the log");
        if !self.holder.exclude_readers()? {
            let why = "a program has changed it and still has it open; end that program";
            return Err(DbError::io(path, "comparing it with the log")(io::Error::other(why)));
        }
        let mut compare = || {
            self.record(Stamp { mark: Some(FileMark::Changed { base, proposed }), ..stamp })?;
            if let Some(wal) = foreign_wal {
                wal.copy(self.holder, size)?;
            }
            if let Some(why) = check_length(self.holder, size)? {
                return self.conclude(Some(why));
            }
            let hashes = match foreign_wal {
                Some(wal) if is_settled && !is_changed && corrupt.is_none() => {
                    wal.apply_to_hashes(self.hashes)
                }
                _ => hash_file(self.holder, size)?,
            };
            let offline_change =
                OfflineChange { hashes, checkpointed: self.hashes.clone(), base, proposed, is_known: false };
            let differing: Vec<_> = offline_change.differing(self.hashes).collect();
            if differing.is_empty() && proposed.is_none() {
                // Bytes after the last page don't belong to any page.
                self.holder.truncate_and_sync(self.hashes.len(), size)?;
                return self.conclude(None);
            }
            // The differences may come from an incomplete checkpoint of the node's WAL: either another program's, or
            // the node's own in a copied directory.
            let is_copy = !is_settled && history == FileHistory::Unknown;
            let is_in_wal =
                |wal: &WalCommits, page| wal.has(page, offline_change.hashes.get(page).filter(|_| !is_copy));
            let is_complete = offline_change.hashes.len() >= self.hashes.len() || is_copy;
            if is_complete && own_wal.is_some_and(|wal| differing.iter().all(|page| is_in_wal(wal, *page))) {
                self.durable.target = target.max(newest);
                return self.conclude(None);
            }
            Ok(FileCondition::Changed(offline_change))
        };
        let condition = compare();
        self.holder.admit_readers();
        // A program that only reads also writes the file, as it checkpoints the WAL when it closes.
        if !matches!(condition, Ok(FileCondition::Unchanged)) {
            warn!(database = %path.display(), "{WAS_CHANGED}");
        }
        condition
    }

    /// Checks files whose changes can't be adopted, because apps have them open or their state comes from another node.
    /// `index` is the header of the wal-index that other processes use, if there is one.
    pub(crate) fn verify(
        mut self,
        records: &[Record],
        index: Option<&IndexHeader>,
        plan: WalPlan,
    ) -> Result<FileCondition, DbError> {
        let (Durable { position, target, stamp, .. }, size) = (*self.durable, self.hashes.page_size());
        let path = self.holder.path();
        let is_index_in_doubt = match index.map(|index| self.wal_origin(records, index, plan)).transpose()? {
            None | Some(WalOrigin::Node) => false,
            Some(WalOrigin::Unknown) => true,
            // Mark the file as corrupt, as a checkpoint may copy the foreign commits into it.
            Some(WalOrigin::Foreign(why)) => return self.conclude(Some(why)),
        };
        // The last entry that a program's checkpoint may have copied from the WAL.
        let in_wal = match plan {
            WalPlan::Resume { published } => published,
            WalPlan::Rebuild => publications(records).map(|p| p.index).max().unwrap_or(0),
        };

        let is_unchanged = stamp.mark.is_none() && has_stamp(self.holder, size, &stamp)?;
        if is_unchanged {
            return if is_index_in_doubt { self.defer_verification() } else { Ok(FileCondition::Unchanged) };
        }
        // Raise the target only on proof of a write, as a target beyond the change feed's position causes a feed gap.
        let is_written = self.history()? == FileHistory::Written
            && self.boot.is_none_or(|boot| boot.may_have_changed(path));
        let copied = if is_written { target.max(in_wal) } else { target };
        // A power cut may have lost the records of what was copied.
        let may_be_ahead = is_written && self.boot.is_some_and(Boot::is_other);
        if stamp.mark.is_none() && (copied > position.index || may_be_ahead) {
            self.durable.target = copied;
            return self.defer_verification();
        }
        info!(database = %path.display(), "its file was used while the node was down; verifying all pages");
        let mut why = match target <= position.index {
            true => first_difference(self.holder, self.hashes)?,
            false => Some(STILL_MARKED_CORRUPT.to_owned()),
        };
        if why.is_some() {
            warn!(database = %path.display(), "{WAS_CHANGED}");
        }
        if let Some(why) = &mut why
            && self.history()? != FileHistory::Unwritten
            && let Some(kept) = keep_file(self.holder, size)?
        {
            *why = format!("{why}; {kept}");
        }
        // The corruption mark may have been set because another program wrote commits to the WAL.
        if why.is_none() && (is_index_in_doubt || stamp.mark.is_some()) {
            self.defer_verification()
        } else {
            self.conclude(why)
        }
    }

    /// Compares a live wal-index with the node's records, and sets foreign commits aside.
    fn wal_origin(
        &self,
        records: &[Record],
        index: &IndexHeader,
        plan: WalPlan,
    ) -> Result<WalOrigin, DbError> {
        let (Durable { position, target, stamp, .. }, size) = (*self.durable, self.hashes.page_size());
        let (path, wal) = (self.holder.path(), wal_path(self.holder.path()));
        // After a power cut, the node's own commits may have lost their records.
        let is_lossy = plan == WalPlan::Rebuild;
        if is_lossy && !self.boot.is_some_and(|boot| boot.may_have_changed(&wal)) {
            return Ok(WalOrigin::Node);
        }
        if index.max_frame.0 > 0 && !index_ends_at_publication(path, size, index, publications(records))? {
            let why = self.keep_foreign_commits(index)?;
            if is_lossy && !self.boot.is_some_and(|boot| boot.was_written(&wal)) {
                return Ok(WalOrigin::Node);
            }
            // If there are no records, the side file may be new, and then proves nothing about the WAL.
            let has_history = !records.is_empty() || position.index == target && !stamp.is_blank();
            return Ok(if has_history { WalOrigin::Foreign(why) } else { WalOrigin::Unknown });
        }
        let WalPlan::Resume { published } = plan else { return Ok(WalOrigin::Node) };
        // Trust the wal-index only if the publication was marked as seen: another commit may end at the same frame.
        let newest = publications(records).rfind(|p| p.index == published && published > position.index);
        let is_unseen = newest.is_some_and(|p| !p.seen || p.salts != index.salts);
        Ok(if is_unseen { WalOrigin::Unknown } else { WalOrigin::Node })
    }

    /// Saves a copy of the database as other processes see it, including the commits of a process that bypasses the
    /// VFS. Returns a message that describes the fault and the copy.
    fn keep_foreign_commits(&self, index: &IndexHeader) -> Result<String, DbError> {
        let (path, size, frames) = (self.holder.path(), self.hashes.page_size(), index.max_frame.0);
        let mut why =
            format!("a process without the quire VFS has written {frames} pages to its WAL; end it");
        if let Some(wal) = WalCommits::of(path, size)?
            && let tag = Stamp::of(&wal_path(path), &[])?.modified
            && let Some(kept) = kept::keep_with_wal(self.holder, size, &wal, tag)?
        {
            why = format!(
                "{why}. The change can't be adopted while the database is open; {}",
                KeptFile::new(&kept)
            );
        }
        warn!(database = %path.display(), "{why}");
        Ok(why)
    }

    /// Postpones the check of the file until the log has been replayed. Records a blank stamp, so that the file is also
    /// checked after a restart.
    fn defer_verification(&mut self) -> Result<FileCondition, DbError> {
        let history = self.history()?;
        self.record(Stamp::default())?;
        Ok(FileCondition::Unproven(history))
    }

    fn history(&self) -> Result<FileHistory, DbError> {
        self.durable.stamp.history(self.holder.path())
    }

    /// Records the file's present stamp, with a mark if it is corrupt.
    fn conclude(&mut self, corrupt: Option<String>) -> Result<FileCondition, DbError> {
        let stamp = stamp_of(self.holder, self.hashes.page_size())?;
        self.record(if corrupt.is_some() { stamp.corrupt() } else { stamp })?;
        Ok(corrupt.map_or(FileCondition::Unchanged, FileCondition::Corrupt))
    }

    fn record(&mut self, stamp: Stamp) -> Result<(), DbError> {
        self.durable.stamp = stamp;
        self.side.set_durable(self.durable)
    }
}

/// The recorded publications that are not void.
fn publications(records: &[Record]) -> impl DoubleEndedIterator<Item = Publication> + Clone {
    records.iter().map(|record| record.publication).filter(|publication| !publication.is_void())
}

/// Returns the number of pages in the file, and the page count in its header (0 if the header is invalid).
fn count_pages(holder: &Holder, size: PageSize) -> Result<(u32, u32), DbError> {
    let mut head = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut head)?;
    let present = u32::try_from(holder.file_size()? / u64::from(size.get())).unwrap_or(u32::MAX);
    Ok((present, DatabaseHeader::decode(&head).map_or(0, |header| header.pages)))
}

/// Saves a copy of the database file. Returns `None` if the integrity check finds the file corrupt.
pub(crate) fn keep_file(holder: &Holder, size: PageSize) -> Result<Option<KeptFile>, DbError> {
    let tag = Stamp::of(holder.path(), &[])?.modified;
    Ok(kept::keep(holder, size, count_pages(holder, size)?.0, tag)?.as_deref().map(KeptFile::new))
}

/// Returns a reason if the file isn't a SQLite database with this page size. Saves a copy of an intact foreign file.
fn check_identity(holder: &Holder, size: PageSize) -> Result<Option<String>, DbError> {
    let mut head = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut head)?;
    if !head.starts_with(MAGIC) {
        return Ok(Some(
            "the file was overwritten while the node was down: it is not a SQLite database".into(),
        ));
    }
    let header_page_size = PageSize::from_u16(u16::from_be_bytes([head[16], head[17]]));
    let Some(other) = header_page_size.filter(|actual| *actual != size) else {
        return Ok(None);
    };
    let what = format!(
        "a file with pages of {other} bytes, not of {size}, was put in its place while the node was down"
    );
    Ok(Some(match keep_file(holder, other)? {
        Some(kept) => format!("{what}; {kept}"),
        None => format!("{what}, and SQLite reports it as corrupt"),
    }))
}

/// Describes the truncation, if the file has fewer pages than its header declares.
fn check_length(holder: &Holder, size: PageSize) -> Result<Option<String>, DbError> {
    let (present, declared) = count_pages(holder, size)?;
    let why =
        || format!("the file was truncated while the node was down: it has {present} of {declared} pages");
    Ok((declared > present).then(why))
}

/// Syncs and hashes the file, up to the size in its header. Sets WAL mode in the header, which replicated databases
/// need.
fn hash_file(holder: &Holder, size: PageSize) -> Result<PageHashes, DbError> {
    let mut image = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut image)?;
    if image[VERSIONS] != [2, 2] {
        set_journal(&mut image, JournalMode::Wal);
        holder.write_page(PageNo(1), size, &image)?;
    }
    holder.sync()?;
    let (present, declared) = count_pages(holder, size)?;
    let pages = if declared == 0 { present } else { declared.min(present) };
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
