//! A past state of a database. Each page is fetched from the archive when it is read, by a range request.
//! Pages that haven't changed since come from this node's own copy, if its log shows that (`Local`).

use super::chain::{File, cover, header};
use super::locate::{History, attempt};
use super::moment::Moment;
use super::reader::Journal;
use super::store::Folder;
use super::{ArchiveError, damaged, journal, ltx};
use crate::core::lock::lock;
use crate::db::database::Database;
use crate::db::storage::export::{JournalMode, set_journal};
use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use futures_util::stream::{self, StreamExt as _};
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use quire_vfs::format::transaction::Transaction;
use quire_vfs::format::{PageNo, PageSize};
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, Weak};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tracing::warn;

/// Bytes of a file that are read at once, and how many such blocks a state keeps.
const BLOCK: u64 = 256 << 10;
const BLOCKS: usize = 64;
/// How often the files of a state are searched again for one page.
const RENEWALS: usize = 3;
/// A list with at most this many pages that may differ is short enough.
const FEW: usize = 1000;
/// Indexes that are read at once.
const AT_ONCE: usize = 16;

#[derive(Clone, Copy, Debug, Default)]
struct Place {
    /// Its file among [`Past::files`], from 1; 0: it is all zeros.
    file: u32,
    length: u32,
    offset: u64,
}

/// This node's copy, for a state whose successors are all in the log.
#[derive(Debug)]
pub(super) struct Local {
    /// It may be closed meanwhile.
    pub(super) database: Weak<Database>,
    /// The hash of each page that hasn't changed since that state.
    pub(super) hashes: Vec<Option<u64>>,
}

impl Local {
    /// A page, if the copy still has the same one.
    fn page(&self, page: PageNo, size: PageSize) -> Option<Bytes> {
        let hash = (*self.hashes.get(page.0 as usize - 1)?)?;
        let mut image = vec![0; size.bytes()];
        self.database.upgrade()?.storage.read_unlocked(page, &mut image).ok()?;
        (page_hash(page, &image) == hash).then(|| image.into())
    }
}

#[derive(Debug)]
pub struct Past {
    folder: Folder,
    runtime: Handle,
    /// The last entry that changed it.
    pub index: u64,
    /// When that was committed, in milliseconds since 1970.
    pub time: u64,
    /// The checksum of the whole database, if the archive has it.
    pub checksum: Option<DbChecksum>,
    page_size: PageSize,
    files: Vec<File>,
    places: Vec<Place>,
    /// Pages of that state that no LTX file has.
    newer: BTreeMap<PageNo, Bytes>,
    pub(super) local: Option<Local>,
    /// Blocks of the files that were read last, by file and number.
    blocks: Mutex<VecDeque<((u32, u64), Bytes)>>,
    /// The same state by newer files, after some of these were merged.
    renewed: Mutex<Option<Arc<Past>>>,
    /// Its name in the VFS, once it is there.
    pub(super) key: String,
}

impl Past {
    /// Finds the pages of a state in the archive; the caller adds later ones.
    pub async fn find(folder: &Folder, moment: Moment) -> Result<Past, ArchiveError> {
        attempt(|| Past::find_once(folder, moment)).await
    }

    async fn find_once(folder: &Folder, moment: Moment) -> Result<Past, ArchiveError> {
        let (_, chain) = History::look_up(folder, moment, true).await?;
        let through = chain.through;
        let mut places: Vec<Place> = Vec::new();
        let mut newest = None;
        let indexes = stream::iter(chain.files.clone()).map(|file| index(folder, file));
        let mut indexes = indexes.buffered(AT_ONCE);
        let mut at = 0;
        while let Some((header, found)) = indexes.try_next().await? {
            at += 1;
            places.resize(header.pages as usize, Place::default());
            for ltx::PageLocation { page, offset, length } in found {
                if let Some(place) = places.get_mut(page.0 as usize - 1) {
                    *place = Place { file: at, length, offset };
                }
            }
            newest = Some((header.page_size, header.max, header.time, header.checksum));
        }
        drop(indexes);
        // Before the first transaction, which says how large its pages are.
        let (page_size, index, time, checksum) =
            newest.unwrap_or((PageSize::DEFAULT, 0, 0, DbChecksum::default()));
        let mut past = Past {
            folder: folder.clone(),
            runtime: Handle::current(),
            index,
            time,
            checksum: Some(checksum),
            page_size,
            files: chain.files,
            places,
            newer: BTreeMap::new(),
            local: None,
            blocks: Mutex::default(),
            renewed: Mutex::default(),
            key: String::new(),
        };
        for journal in &chain.journals {
            past.replay(journal, through).await?;
        }
        if past.index == 0 {
            return Err(ArchiveError::Empty(folder.database.clone()));
        }
        Ok(past)
    }

    async fn replay(&mut self, file: &File, through: u64) -> Result<(), ArchiveError> {
        let mut journal = Journal::open(&self.folder, file).await?;
        let mut counts = false;
        while let Some(next) = journal.next().await? {
            match next {
                journal::JournalItem::Record(record) if record.index > through => return Ok(()),
                journal::JournalItem::Record(record) => {
                    counts = record.index > self.index;
                    if counts {
                        (self.index, self.time) = (record.index, record.time);
                        self.checksum = Some(record.checksum);
                    }
                }
                journal::JournalItem::Piece(_, txn) if counts => self.change(&txn),
                journal::JournalItem::Piece(..) => {}
            }
        }
        Ok(())
    }

    /// Adds what a transaction, or a piece of one, has changed.
    pub(super) fn change(&mut self, txn: &Transaction<'_>) {
        if txn.page_size() != self.page_size {
            // Another database of that name.
            self.page_size = txn.page_size();
            self.places.clear();
            self.newer.clear();
        }
        let images = txn.pages().map(|(page, image)| (page, Bytes::copy_from_slice(image)));
        self.newer.extend(images);
        self.newer.split_off(&PageNo(txn.db_size() + 1));
        self.places.resize(txn.db_size() as usize, Place::default());
    }

    pub fn database(&self) -> &str {
        &self.folder.database
    }

    pub fn page_size(&self) -> PageSize {
        self.page_size
    }

    pub fn pages(&self) -> u32 {
        self.places.len() as u32
    }

    pub fn size(&self) -> u64 {
        self.places.len() as u64 * u64::from(self.page_size.get())
    }

    /// Whether another state reads a page from the same place, so that it is equal.
    fn has_in_common(&self, other: &Past, page: PageNo) -> bool {
        let at = page.0 as usize - 1;
        let hash = |past: &Past| *past.local.as_ref()?.hashes.get(at)?;
        if hash(self).is_some_and(|hash_here| hash(other) == Some(hash_here)) {
            return true;
        }
        match (self.newer.get(&page), other.newer.get(&page)) {
            (None, None) => {}
            (a, b) => return a == b,
        }
        let place = |past: &Past| {
            let place = *past.places.get(at)?;
            let file = past.files.get((place.file as usize).checked_sub(1)?)?;
            Some((file.level, file.min, file.max, place.offset))
        };
        place(self).is_some_and(|here| place(other) == Some(here))
    }

    /// The pages in which it may differ from an earlier state of the same database, possibly with some equal
    /// ones.
    pub(super) async fn changed_since(
        self: &Arc<Past>,
        earlier: &Arc<Past>,
    ) -> Result<Vec<u32>, ArchiveError> {
        let (here, there) = (self.clone(), earlier.clone());
        let differing = spawn_blocking(move || {
            let all = 1..=here.pages().max(there.pages());
            all.filter(|page| !here.has_in_common(&there, PageNo(*page))).collect()
        });
        let mut changed: Vec<u32> = differing.await?;
        if changed.len() < FEW {
            return Ok(changed);
        }
        // The states use different files, so the files between them show what was written.
        let through = self.files.last().map_or(0, |file| file.max);
        let files = self.folder.list().await?;
        let between = cover(files.ltx.iter().filter(|file| file.max <= through), earlier.index, through);
        if between.last().map_or(earlier.index, |file| file.max) < through {
            return Ok(changed);
        }
        let mut written: HashSet<u32> = self.newer.keys().map(|page| page.0).collect();
        for file in between {
            written.extend(index(&self.folder, file).await?.1.iter().map(|place| place.page.0));
        }
        let least = self.pages().min(earlier.pages());
        changed.retain(|page| *page > least || written.contains(page));
        Ok(changed)
    }

    fn block(&self, file: u32, number: u64) -> Result<Bytes, ArchiveError> {
        if let Some((_, block)) = lock(&self.blocks).iter().find(|(key, _)| *key == (file, number)) {
            return Ok(block.clone());
        }
        let of = &self.files[file as usize - 1];
        let range = number * BLOCK..((number + 1) * BLOCK).min(of.size);
        let block = self.runtime.block_on(self.folder.range(of, range))?;
        let mut blocks = lock(&self.blocks);
        if blocks.len() >= BLOCKS {
            blocks.pop_front();
        }
        blocks.push_back(((file, number), block.clone()));
        Ok(block)
    }

    fn page(&self, page: PageNo) -> Result<Bytes, ArchiveError> {
        if let Some(image) = self.local.as_ref().and_then(|local| local.page(page, self.page_size)) {
            return Ok(image);
        }
        let mut renewed = lock(&self.renewed).clone();
        for _ in 0..RENEWALS {
            match renewed.as_deref().unwrap_or(self).page_of_files(page) {
                Err(ArchiveError::Store(object_store::Error::NotFound { .. })) => {}
                read => return read,
            }
            renewed = Some(self.renew(renewed.as_ref())?);
        }
        renewed.as_deref().unwrap_or(self).page_of_files(page)
    }

    /// Finds the state again: others than `before` may have done so already.
    fn renew(&self, before: Option<&Arc<Past>>) -> Result<Arc<Past>, ArchiveError> {
        let mut renewed = lock(&self.renewed);
        if let Some(past) =
            renewed.as_ref().filter(|past| before.is_none_or(|before| !Arc::ptr_eq(past, before)))
        {
            return Ok(past.clone());
        }
        let find = Past::find(&self.folder, Moment::Entry(self.index));
        let past = Arc::new(self.runtime.block_on(find)?);
        if past.index != self.index {
            let why = format!(
                "{}: the archive no longer has the state at entry {}",
                self.folder.database, self.index
            );
            return Err(ArchiveError::Gap(why));
        }
        *renewed = Some(past.clone());
        Ok(past)
    }

    fn page_of_files(&self, page: PageNo) -> Result<Bytes, ArchiveError> {
        if let Some(image) = self.newer.get(&page) {
            return Ok(image.clone());
        }
        let place = self.places.get(page.0 as usize - 1).copied().unwrap_or_default();
        if place.file == 0 {
            return Ok(vec![0; self.page_size.bytes()].into());
        }
        let name = || self.folder.name(&self.files[place.file as usize - 1]);
        let end = place.offset + u64::from(place.length);
        let mut frame = BytesMut::new();
        for number in place.offset / BLOCK..=(end - 1) / BLOCK {
            let block = self.block(place.file, number)?;
            let from = place.offset.saturating_sub(number * BLOCK) as usize;
            let to = (end - number * BLOCK).min(BLOCK) as usize;
            let bytes = block.get(from..to).ok_or_else(|| damaged(&name(), "it is cut short"))?;
            frame.extend_from_slice(bytes);
        }
        let (found, image) = ltx::read_frame(&frame, self.page_size).map_err(|why| damaged(&name(), why))?;
        match found == page {
            true => Ok(image.into()),
            false => Err(damaged(&name(), format!("it has page {found} where page {page} should be"))),
        }
    }

    /// A page of the past file, in rollback journal mode. Blocks.
    pub fn image(&self, page: PageNo) -> Result<Bytes, ArchiveError> {
        let image = self.page(page).inspect_err(|error| {
            warn!(database = self.folder.database, entry = self.index, "reading the past: {error}");
        })?;
        if page != PageNo(1) {
            return Ok(image);
        }
        let mut first = image.to_vec();
        set_journal(&mut first, JournalMode::Delete);
        Ok(first.into())
    }

    /// Reads bytes of that file; blocks.
    pub(super) fn read(&self, out: &mut [u8], offset: u64) -> Result<(), io::Error> {
        if offset + out.len() as u64 > self.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.page_size.read(out, offset, |page, within, part| {
            let image = self.image(page).map_err(|error| io::Error::other(error.to_string()))?;
            part.copy_from_slice(&image[within..within + part.len()]);
            Ok(())
        })
    }
}

/// A file's header, and the places of its pages.
async fn index(folder: &Folder, file: File) -> Result<(ltx::Header, Vec<ltx::PageLocation>), ArchiveError> {
    let bad = |why: String| damaged(&folder.name(&file), why);
    // A small file comes whole, by one request.
    let begin = file.size.saturating_sub(BLOCK);
    let end = folder.range(&file, begin..file.size).await?;
    let found = match begin {
        0 => ltx::Header::decode(&end).map_err(bad)?,
        _ => header(folder, &file).await?,
    };
    let tail = end.len().checked_sub(ltx::TAIL_SIZE).ok_or_else(|| bad("it is cut short".into()))?;
    let length = ltx::index_size(&end[tail..]).map_err(bad)?;
    let index = match usize::try_from(length).ok().and_then(|length| tail.checked_sub(length)) {
        Some(from) => end.slice(from..tail),
        None => {
            let to = file.size - ltx::TAIL_SIZE as u64;
            let from = to.checked_sub(length).ok_or_else(|| bad("its index of pages is damaged".into()))?;
            folder.range(&file, from..to).await?
        }
    };
    Ok((found, ltx::read_index(&index).map_err(bad)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::compact::tidy;
    use crate::archive::merge::MERGED;
    use crate::archive::tests::Sample;

    /// An app that reads the past got errors after a minute or two.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_state_stays_while_its_files_are_merged() {
        let mut sample = Sample::new();
        let mut index = 0;
        let mut past = None;
        for _ in 0..3 {
            for _ in 0..=MERGED {
                index += 10;
                sample.write(index, 40).await;
            }
            tidy(&sample.archive.of("app"), None).await.unwrap();
            past = match past {
                None => Some(Past::find(&sample.archive.of("app"), Moment::Entry(300)).await.unwrap()),
                found => found,
            };
        }
        let past = past.unwrap();
        let there = sample.archive.of("app").list().await.unwrap();
        assert!(past.files.iter().any(|file| !there.ltx.contains(file)), "{:?}", past.files);
        let sum = tokio::task::spawn_blocking(move || {
            (1..=past.pages())
                .map(PageNo)
                .fold(0, |sum, page| sum ^ page_hash(page, &past.page(page).unwrap()))
        });
        assert_eq!(DbChecksum(sum.await.unwrap()), sample.states[&300]);
    }

    /// All pages of one of them come from another file.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn few_pages_may_differ_between_states_with_files_of_their_own() {
        let (mut sample, pages) = (Sample::new(), FEW as u32 * 2);
        for index in [10, 20, 30, 40, 50] {
            sample.write(index, pages).await;
            if index == 40 {
                sample.upload_whole().await;
            }
        }
        let folder = sample.archive.of("app");
        let find = |index| Past::find(&folder, Moment::Entry(index));
        let (old, new) = (Arc::new(find(20).await.unwrap()), Arc::new(find(50).await.unwrap()));
        let mut changed = new.changed_since(&old).await.unwrap();
        assert_eq!(changed, [31, 41, 51, pages]);
        let differing = spawn_blocking(move || {
            changed.retain(|page| old.page(PageNo(*page)).unwrap() != new.page(PageNo(*page)).unwrap());
            changed.len()
        });
        assert_eq!(differing.await.unwrap(), 4);
    }
}
