//! Restores a state of a database to a file, and verifies it against the database checksum that the log recorded for
//! that state.
//!
//! The file is built in `FILE.quire-partial`, with its progress beside that. So an interrupted restore resumes,
//! even if the archive was compacted meanwhile.
//!
//! An existing file is replaced only once the new one is complete, and keeps its mode and owner.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::locate::History;
use super::point_in_time::{PointInTime, now};
use crate::ArchiveError;
use crate::format::chain::{Chain, File};
use crate::format::{journal, ltx};
use crate::store::Folder;
use crate::store::reader::{Journal, LtxPages};
use quire_node_util::files::beside;
use quire_node_util::journal_mode::{JournalMode, set_journal};
use quire_node_util::user_files::{self, Privacy};
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use quire_vfs::format::transaction::Piece;
use quire_vfs::format::{PageNo, PageSize};
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// The maximum number of consecutive retries after compaction has removed a listed file.
const MAX_ATTEMPTS: u32 = 5;

/// Receives the progress of a restore.
pub trait RestoreProgress {
    /// Reports the total number of bytes to read.
    fn begin(&self, bytes: u64);
    /// Reports that this many more bytes were read.
    fn advance(&self, bytes: u64);
}

/// The database state that a restored file contains.
#[derive(Clone, Copy, Debug)]
pub struct Restored {
    /// The last entry that changed the database.
    pub index: u64,
    /// That entry's commit time, in milliseconds since 1970.
    pub time: u64,
    /// The database's page size.
    pub page_size: PageSize,
    pages: u32,
    /// The checksum of the whole database, which the file was checked against.
    pub checksum: DbChecksum,
}

impl Restored {
    /// The size of the restored file, in bytes.
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.page_size.get())
    }
}

/// The output file of a running restore.
struct Target {
    folder: Folder,
    /// The target entry.
    through: u64,
    /// The final path of the restored file.
    path: PathBuf,
    /// The file's temporary path until the restore is complete.
    partial: PathBuf,
    progress_path: PathBuf,
    file: std::fs::File,
    /// The state that the file has reached; `None` until the first input is applied.
    state: Option<Restored>,
    /// The last durable state.
    durable: Option<Restored>,
}

fn failed(path: &Path) -> impl Fn(io::Error) -> ArchiveError + use<> {
    let path = path.to_owned();
    move |error| ArchiveError::Io { path: path.clone(), error }
}

impl Target {
    /// Resumes a partial file, or starts a new one.
    fn open(folder: &Folder, path: &Path, through: u64, privacy: Privacy) -> Result<Target, ArchiveError> {
        let partial = user_files::partial(path);
        let progress_path = beside(&partial, "-at");
        let existed = partial.exists();
        let file = user_files::open_partial(path, privacy).map_err(failed(&partial))?;
        let (folder, path) = (folder.clone(), path.to_owned());
        let mut target =
            Target { folder, through, path, partial, progress_path, file, state: None, durable: None };
        match target.read_progress().filter(|_| existed) {
            Some(durable) => {
                target.set_state(durable)?;
                target.durable = Some(durable);
            }
            None => target.reset()?,
        }
        Ok(target)
    }

    fn reset(&mut self) -> Result<(), ArchiveError> {
        user_files::remove(&self.progress_path).map_err(failed(&self.progress_path))?;
        (self.state, self.durable) = (None, None);
        self.file.set_len(0).map_err(failed(&self.partial))
    }

    fn read_progress(&self) -> Option<Restored> {
        let text = std::fs::read_to_string(&self.progress_path).ok()?;
        let (numbers, database) = text.split_once('/')?;
        let numbers: Vec<u64> = numbers.split(' ').map_while(|number| number.parse().ok()).collect();
        let [through, index, time, page_size, pages, checksum] = numbers[..] else { return None };
        let durable = Restored {
            index,
            time,
            page_size: PageSize::new(page_size.try_into().ok()?)?,
            pages: pages.try_into().ok()?,
            checksum: DbChecksum(checksum),
        };
        (through == self.through && database == self.folder.database).then_some(durable)
    }

    /// Makes the current state durable, so that an interrupted restore resumes from it.
    fn save_progress(&mut self) -> Result<(), ArchiveError> {
        let Some(state) = self.state else { return Ok(()) };
        self.file.sync_data().map_err(failed(&self.partial))?;
        let Restored { index, time, page_size, pages, checksum } = state;
        let numbers = format!("{} {index} {time} {} {pages} {}", self.through, page_size.get(), checksum.0);
        let text = format!("{numbers}/{}", self.folder.database);
        user_files::write(&self.progress_path, text.as_bytes()).map_err(failed(&self.progress_path))?;
        self.durable = Some(state);
        Ok(())
    }

    fn write(&self, page: PageNo, image: &[u8]) -> Result<(), ArchiveError> {
        let at = u64::from(page.0 - 1) * image.len() as u64;
        self.file.write_all_at(image, at).map_err(failed(&self.partial))
    }

    /// Records that the file has reached a state, and sets its length.
    fn set_state(&mut self, state: Restored) -> Result<(), ArchiveError> {
        self.file.set_len(state.bytes()).map_err(failed(&self.partial))?;
        self.state = Some(state);
        Ok(())
    }

    /// Applies all files, verifies the result, and renames it into place.
    async fn complete(
        &mut self,
        chain: &Chain,
        progress: &dyn RestoreProgress,
    ) -> Result<Restored, ArchiveError> {
        progress.begin(chain.size());
        for archive_file in &chain.files {
            apply(archive_file, self, progress).await?;
            self.save_progress()?;
        }
        for archive_file in &chain.journals {
            replay(archive_file, self, progress).await?;
        }
        let Some(state) = self.state else {
            let _ = user_files::remove(&self.partial);
            return Err(ArchiveError::Empty(self.folder.database.clone()));
        };
        let actual_checksum = self.checksum(&state)?;
        if actual_checksum != state.checksum {
            let _ = user_files::remove(&self.progress_path);
            return Err(ArchiveError::Corrupt {
                path: format!("the archive of {}", self.folder.database),
                reason: format!(
                    "the state at entry {} has the checksum {actual_checksum} instead of {}; restore \
                     another point in time with --at",
                    state.index, state.checksum
                ),
            });
        }
        // With the header below, the file no longer has the checksum, so it can't be resumed.
        user_files::remove(&self.progress_path)
            .and_then(|()| user_files::sync_parent(&self.progress_path))
            .map_err(failed(&self.progress_path))?;
        // Rollback journal mode lets the file be opened anywhere.
        let (mut head, failed) = ([0; 20], failed(&self.partial));
        self.file.read_exact_at(&mut head, 0).map_err(&failed)?;
        set_journal(&mut head, JournalMode::Delete);
        self.file.write_all_at(&head, 0).map_err(&failed)?;
        user_files::replace(&self.path, &self.file).map_err(self::failed(&self.path))?;
        Ok(state)
    }

    /// Computes the file's actual checksum.
    fn checksum(&self, state: &Restored) -> Result<DbChecksum, ArchiveError> {
        let failed = failed(&self.partial);
        let mut file = io::BufReader::with_capacity(1 << 20, &self.file);
        file.rewind().map_err(&failed)?;
        let (mut image, mut sum) = (vec![0; state.page_size.bytes()], 0);
        for page in 1..=state.pages {
            file.read_exact(&mut image).map_err(&failed)?;
            sum ^= page_hash(PageNo(page), &image);
        }
        Ok(DbChecksum(sum))
    }
}

/// Restores a database at a point in time to a file, which must not exist. Does blocking I/O.
pub async fn restore(
    folder: &Folder,
    point: PointInTime,
    file: &Path,
    privacy: Privacy,
    progress: &dyn RestoreProgress,
) -> Result<Restored, ArchiveError> {
    let file =
        &std::path::absolute(file).map_err(|error| ArchiveError::Io { path: file.to_owned(), error })?;
    let point = point.resolve(now()).map_err(|error| ArchiveError::Missing(error.to_string()))?;
    let (mut history, mut chain) = History::look_up(folder, point, false).await?;
    let (mut attempts, mut previous_durable) = (0, None);
    loop {
        let mut target = Target::open(folder, file, chain.through, privacy)?;
        if let Some(durable) = target.durable {
            // Plan only the remainder, as the applied files may have been merged since.
            let remaining_chain = history.files.chain_after(durable.index, chain.through);
            if remaining_chain.reach().max(durable.index) >= chain.reach() {
                chain = remaining_chain;
            } else {
                target.reset()?;
            }
        }
        match target.complete(&chain, progress).await {
            // Compaction has removed a file meanwhile.
            Err(why) if why.is_listing_stale() && attempts < MAX_ATTEMPTS => {
                let durable = target.durable.map(|durable| durable.index);
                attempts = if durable == previous_durable { attempts + 1 } else { 0 };
                previous_durable = durable;
                let through = PointInTime::Entry(chain.through);
                (history, chain) = History::look_up(folder, through, true).await?;
            }
            // The snapshot is corrupt, but earlier files may restore the same state.
            Err(why @ ArchiveError::Corrupt { .. }) if target.state.is_none() => {
                let Some(base) = chain.files.first().copied() else { return Err(why) };
                history.files.ltx.retain(|file| *file != base);
                let Ok(fallback_chain) = history.find(PointInTime::Entry(chain.through)).await else {
                    return Err(why);
                };
                chain = fallback_chain;
            }
            done => return done,
        }
    }
}

async fn apply(
    archive_file: &File,
    target: &mut Target,
    progress: &dyn RestoreProgress,
) -> Result<(), ArchiveError> {
    let mut input = LtxPages::open(&target.folder, archive_file).await?;
    while let Some((page, image)) = input.next.take() {
        target.write(page, &image)?;
        input.advance().await?;
        progress.advance(input.bytes.take_progress());
    }
    let ltx::Header { page_size, pages, max: index, time, checksum, .. } = input.header;
    target.set_state(Restored { index, time, page_size, pages, checksum })
}

async fn replay(
    archive_file: &File,
    target: &mut Target,
    progress: &dyn RestoreProgress,
) -> Result<(), ArchiveError> {
    let mut journal = Journal::open(&target.folder, archive_file).await?;
    let mut current = None;
    while let Some(next) = journal.next().await? {
        match next {
            // Stop at the first transaction after the target entry.
            journal::JournalItem::Record(record) if record.index > target.through => return Ok(()),
            journal::JournalItem::Record(record) => current = Some(record),
            journal::JournalItem::Piece(_, txn) => {
                let is_new = |record: &journal::JournalRecord| {
                    target.state.is_none_or(|state| record.index > state.index)
                };
                let Some(record) = current.filter(is_new) else { continue };
                for (page, image) in txn.pages() {
                    target.write(page, image)?;
                }
                if !matches!(txn.piece(), Piece::Part { .. }) {
                    let (page_size, pages) = (txn.page_size(), txn.db_size());
                    let journal::JournalRecord { index, time, checksum, .. } = record;
                    target.set_state(Restored { index, time, page_size, pages, checksum })?;
                }
            }
        }
        progress.advance(journal.bytes.take_progress());
    }
    Ok(())
}
