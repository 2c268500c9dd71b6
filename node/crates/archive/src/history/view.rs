//! A historical view of a database. Each page is fetched from the archive on demand, by a range request. Pages that the
//! log shows to be unchanged since that state come from this node's replica (`LocalPages`).

use super::locate::{History, retry_if_compacted};
use super::point_in_time::PointInTime;
use crate::format::chain::{File, cover, read_header};
use crate::format::{journal, ltx};
use crate::store::Folder;
use crate::store::content::RangeReader;
use crate::store::reader::Journal;
use crate::{ArchiveError, corrupt};
use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use futures_util::stream::{self, StreamExt as _};
use quire_node_util::journal_mode::{JournalMode, set_journal};
use quire_node_util::lock::lock;
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use quire_vfs::format::transaction::{Transaction, TxnId};
use quire_vfs::format::{PageNo, PageSize};
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, Weak};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tracing::warn;

/// The size of a range request, and how many such blocks a view caches.
const BLOCK_BYTES: u64 = 256 << 10;
const MAX_CACHED_BLOCKS: usize = 64;
/// The maximum number of times that one page read lists the files again after compaction has removed one.
const MAX_RELOADS: usize = 3;
/// A list of possibly changed pages is narrowed down only if it is at least this long.
const MIN_PAGES_TO_NARROW: usize = 1000;
/// How many page indexes are read concurrently.
const MAX_CONCURRENT_INDEXES: usize = 16;

#[derive(Clone, Copy, Debug, Default)]
struct PageAddress {
    /// The position of the page's file in [`HistoricalView::files`], counted from 1; 0 if the page is all zeros.
    file: u32,
    length: u32,
    offset: u64,
}

/// A local replica that a view can read pages from.
pub trait LocalReplica: Send + Sync {
    /// Reads the current image of a page, which the caller must verify. Returns false on failure.
    fn try_read(&self, page: PageNo, image: &mut [u8]) -> bool;
}

/// This node's replica as a source of pages. It is usable only if the log has every transaction after the view's state.
#[derive(Debug)]
pub struct LocalPages {
    /// The replica, which may be closed while the view is open.
    pub source: Weak<dyn LocalReplica>,
    /// The hash of each page that hasn't changed since the view's state.
    pub hashes: Vec<Option<u64>>,
}

impl LocalPages {
    /// Reads a page from the replica; `None` if the read fails or the page has changed since the view's state.
    fn page(&self, page: PageNo, size: PageSize) -> Option<Bytes> {
        let hash = (*self.hashes.get(page.0 as usize - 1)?)?;
        let mut image = vec![0; size.bytes()];
        let is_read = self.source.upgrade()?.try_read(page, &mut image);
        (is_read && page_hash(page, &image) == hash).then(|| image.into())
    }
}

/// A read-only state of a database at a point in time. Pages are fetched from the archive on demand.
#[derive(Debug)]
pub struct HistoricalView {
    folder: Folder,
    runtime: Handle,
    /// The last entry that changed the database.
    pub index: u64,
    /// That entry's commit time, in milliseconds since 1970.
    pub time: u64,
    /// The checksum of the whole database, if the archive has it.
    pub checksum: Option<DbChecksum>,
    page_size: PageSize,
    files: Vec<File>,
    /// A reader for each of `files`.
    readers: Vec<RangeReader>,
    addresses: Vec<PageAddress>,
    /// Pages written after the view's last LTX file.
    replayed_pages: BTreeMap<PageNo, Bytes>,
    /// The last transaction that was replayed.
    replayed_id: Option<TxnId>,
    /// A local source of pages, which saves fetching pages that haven't changed since this state.
    pub local: Option<LocalPages>,
    /// The most recently fetched blocks, by file and block number.
    blocks: Mutex<VecDeque<((u32, u64), Bytes)>>,
    /// The same view over newer files, after compaction has removed some of `files`.
    reloaded: Mutex<Option<Arc<HistoricalView>>>,
    /// The view's file name in the VFS, once it is registered.
    pub(crate) key: String,
}

impl HistoricalView {
    /// Locates the pages of a state in the archive. The caller may apply later transactions.
    pub async fn find(folder: &Folder, point: PointInTime) -> Result<HistoricalView, ArchiveError> {
        retry_if_compacted(|| HistoricalView::find_once(folder, point)).await
    }

    async fn find_once(folder: &Folder, point: PointInTime) -> Result<HistoricalView, ArchiveError> {
        let (_, chain) = History::look_up(folder, point, true).await?;
        let through = chain.through;
        let mut addresses: Vec<PageAddress> = Vec::new();
        let mut newest = None;
        let indexes = stream::iter(chain.files.clone()).map(|file| index(folder, file));
        let mut indexes = indexes.buffered(MAX_CONCURRENT_INDEXES);
        let mut readers = Vec::new();
        while let Some(FileIndex { reader, header, pages: found }) = indexes.try_next().await? {
            readers.push(reader);
            let at = readers.len() as u32;
            addresses.resize(header.pages as usize, PageAddress::default());
            for ltx::PageLocation { page, offset, length } in found {
                if let Some(address) = addresses.get_mut(page.0 as usize - 1) {
                    *address = PageAddress { file: at, length, offset };
                }
            }
            newest = Some((header.page_size, header.max, header.time, header.checksum));
        }
        drop(indexes);
        // Without an LTX file, the first replayed transaction sets the page size.
        let (page_size, index, time, checksum) =
            newest.unwrap_or((PageSize::DEFAULT, 0, 0, DbChecksum::default()));
        let mut view = HistoricalView {
            folder: folder.clone(),
            runtime: Handle::current(),
            index,
            time,
            checksum: Some(checksum),
            page_size,
            files: chain.files,
            readers,
            addresses,
            replayed_pages: BTreeMap::new(),
            replayed_id: None,
            local: None,
            blocks: Mutex::default(),
            reloaded: Mutex::default(),
            key: String::new(),
        };
        for journal in &chain.journals {
            view.replay(journal, through).await?;
        }
        if view.index == 0 {
            return Err(ArchiveError::Empty(folder.database.clone()));
        }
        Ok(view)
    }

    async fn replay(&mut self, file: &File, through: u64) -> Result<(), ArchiveError> {
        let mut journal = Journal::open(&self.folder, file).await?;
        let mut is_new = false;
        while let Some(next) = journal.next().await? {
            match next {
                journal::JournalItem::Record(record) if record.index > through => return Ok(()),
                journal::JournalItem::Record(record) => {
                    is_new = record.index > self.index;
                    if is_new {
                        (self.index, self.time) = (record.index, record.time);
                        self.checksum = Some(record.checksum);
                    }
                }
                journal::JournalItem::Piece(_, txn) if is_new => self.apply(&txn),
                journal::JournalItem::Piece(..) => {}
            }
        }
        Ok(())
    }

    /// Applies a transaction, or a piece of one.
    pub fn apply(&mut self, txn: &Transaction<'_>) {
        if txn.page_size() != self.page_size {
            // A different page size means a new incarnation of the database.
            self.page_size = txn.page_size();
            self.addresses.clear();
            self.replayed_pages.clear();
        }
        self.replayed_id = Some(txn.id());
        let images = txn.pages().map(|(page, image)| (page, Bytes::copy_from_slice(image)));
        self.replayed_pages.extend(images);
        self.replayed_pages.split_off(&PageNo(txn.db_size() + 1));
        self.addresses.resize(txn.db_size() as usize, PageAddress::default());
    }

    /// The id of the transaction that led to this state; `None` if the archive has only the state.
    pub async fn transaction_id(&self) -> Result<Option<TxnId>, ArchiveError> {
        if self.replayed_id.is_some() {
            return Ok(self.replayed_id);
        }
        retry_if_compacted(|| self.find_transaction_id()).await
    }

    async fn find_transaction_id(&self) -> Result<Option<TxnId>, ArchiveError> {
        let files = self.folder.list().await?;
        let has_entry = |file: &&File| (file.min..=file.max).contains(&self.index) && !file.is_tombstone();
        let Some(file) = files.journals.iter().filter(has_entry).min_by_key(|file| file.size) else {
            return Ok(None);
        };
        let (mut journal, mut index) = (Journal::open(&self.folder, file).await?, 0);
        while let Some(next) = journal.next().await? {
            match next {
                journal::JournalItem::Record(record) => index = record.index,
                journal::JournalItem::Piece(_, txn) if index == self.index => return Ok(Some(txn.id())),
                journal::JournalItem::Piece(..) => {}
            }
        }
        Ok(None)
    }

    /// The database's name.
    pub fn database(&self) -> &str {
        &self.folder.database
    }

    /// The database's page size.
    pub fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// The size of the database, in pages.
    pub fn pages(&self) -> u32 {
        self.addresses.len() as u32
    }

    /// The size of the database, in bytes.
    pub fn size(&self) -> u64 {
        self.addresses.len() as u64 * u64::from(self.page_size.get())
    }

    /// Whether a page is known to be equal in both views, without fetching it.
    fn shares_page(&self, other: &HistoricalView, page: PageNo) -> bool {
        let at = page.0 as usize - 1;
        let hash = |view: &HistoricalView| *view.local.as_ref()?.hashes.get(at)?;
        if hash(self).is_some_and(|own_hash| hash(other) == Some(own_hash)) {
            return true;
        }
        match (self.replayed_pages.get(&page), other.replayed_pages.get(&page)) {
            (None, None) => {}
            (a, b) => return a == b,
        }
        let address = |view: &HistoricalView| {
            let address = *view.addresses.get(at)?;
            let file = view.files.get((address.file as usize).checked_sub(1)?)?;
            Some((file.level, file.min, file.max, address.offset))
        };
        address(self).is_some_and(|own| address(other) == Some(own))
    }

    /// A superset of the pages that differ from an earlier view of the same database.
    pub async fn changed_since(
        self: &Arc<HistoricalView>,
        earlier: &Arc<HistoricalView>,
    ) -> Result<Vec<u32>, ArchiveError> {
        let (new, old) = (self.clone(), earlier.clone());
        let differing = spawn_blocking(move || {
            let all = 1..=new.pages().max(old.pages());
            all.filter(|page| !new.shares_page(&old, PageNo(*page))).collect()
        });
        let mut changed: Vec<u32> = differing.await?;
        if changed.len() < MIN_PAGES_TO_NARROW {
            return Ok(changed);
        }
        // So many candidates suggest that the views use different files, such as different snapshots. Keep only the
        // pages that the LTX files between the two states contain.
        let through = self.files.last().map_or(0, |file| file.max);
        let files = self.folder.list().await?;
        let between = cover(files.ltx.iter().filter(|file| file.max <= through), earlier.index, through);
        if between.last().map_or(earlier.index, |file| file.max) < through {
            return Ok(changed);
        }
        let mut written: HashSet<u32> = self.replayed_pages.keys().map(|page| page.0).collect();
        for file in between {
            written.extend(index(&self.folder, file).await?.pages.iter().map(|address| address.page.0));
        }
        let min_pages = self.pages().min(earlier.pages());
        changed.retain(|page| *page > min_pages || written.contains(page));
        Ok(changed)
    }

    fn block(&self, file: u32, number: u64) -> Result<Bytes, ArchiveError> {
        if let Some((_, block)) = lock(&self.blocks).iter().find(|(key, _)| *key == (file, number)) {
            return Ok(block.clone());
        }
        let range = number * BLOCK_BYTES..(number + 1).saturating_mul(BLOCK_BYTES);
        let block = self.runtime.block_on(self.readers[file as usize - 1].read(range))?;
        let mut blocks = lock(&self.blocks);
        if blocks.len() >= MAX_CACHED_BLOCKS {
            blocks.pop_front();
        }
        blocks.push_back(((file, number), block.clone()));
        Ok(block)
    }

    fn page(&self, page: PageNo) -> Result<Bytes, ArchiveError> {
        if let Some(image) = self.local.as_ref().and_then(|local| local.page(page, self.page_size)) {
            return Ok(image);
        }
        let mut reloaded = lock(&self.reloaded).clone();
        for _ in 0..MAX_RELOADS {
            match reloaded.as_deref().unwrap_or(self).archived_page(page) {
                Err(why) if why.is_listing_stale() => {}
                read => return read,
            }
            reloaded = Some(self.reload(reloaded.as_ref())?);
        }
        reloaded.as_deref().unwrap_or(self).archived_page(page)
    }

    /// Rebuilds the view from the archive's current files, unless another thread has already replaced `before`.
    fn reload(&self, before: Option<&Arc<HistoricalView>>) -> Result<Arc<HistoricalView>, ArchiveError> {
        let mut reloaded = lock(&self.reloaded);
        if let Some(view) =
            reloaded.as_ref().filter(|view| before.is_none_or(|before| !Arc::ptr_eq(view, before)))
        {
            return Ok(view.clone());
        }
        let find = HistoricalView::find(&self.folder, PointInTime::Entry(self.index));
        let view = Arc::new(self.runtime.block_on(find)?);
        if view.index != self.index {
            let why = format!(
                "{}: the archive no longer has the state at entry {}",
                self.folder.database, self.index
            );
            return Err(ArchiveError::Gap(why));
        }
        *reloaded = Some(view.clone());
        Ok(view)
    }

    fn archived_page(&self, page: PageNo) -> Result<Bytes, ArchiveError> {
        if let Some(image) = self.replayed_pages.get(&page) {
            return Ok(image.clone());
        }
        let address = self.addresses.get(page.0 as usize - 1).copied().unwrap_or_default();
        if address.file == 0 {
            return Ok(vec![0; self.page_size.bytes()].into());
        }
        let name = || self.folder.name(&self.files[address.file as usize - 1]);
        let end = address.offset.checked_add(address.length.into()).filter(|_| address.length > 0);
        let end =
            end.ok_or_else(|| corrupt(&name(), format!("its index has an invalid entry for page {page}")))?;
        let mut frame = BytesMut::new();
        for number in address.offset / BLOCK_BYTES..=(end - 1) / BLOCK_BYTES {
            let block = self.block(address.file, number)?;
            let from = address.offset.saturating_sub(number * BLOCK_BYTES) as usize;
            let to = (end - number * BLOCK_BYTES).min(BLOCK_BYTES) as usize;
            let bytes = block.get(from..to).ok_or_else(|| corrupt(&name(), ltx::LtxError::Truncated))?;
            frame.extend_from_slice(bytes);
        }
        let (found, image) = ltx::read_frame(&frame, self.page_size).map_err(|why| corrupt(&name(), why))?;
        match found == page {
            true => Ok(image.into()),
            false => Err(corrupt(&name(), format!("it has page {found} where page {page} should be"))),
        }
    }

    /// Reads a page of the view. The header on page 1 is changed to rollback journal mode. Blocks.
    pub fn image(&self, page: PageNo) -> Result<Bytes, ArchiveError> {
        let image = self.page(page).inspect_err(|error| {
            warn!(database = self.folder.database, entry = self.index, "historical read failed: {error}");
        })?;
        if page != PageNo(1) {
            return Ok(image);
        }
        let mut first = image.to_vec();
        set_journal(&mut first, JournalMode::Delete);
        Ok(first.into())
    }

    /// Reads a byte range of the view. Blocks.
    pub(crate) fn read(&self, out: &mut [u8], offset: u64) -> Result<(), io::Error> {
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

/// An LTX file's header and page index.
struct FileIndex {
    reader: RangeReader,
    header: ltx::Header,
    pages: Vec<ltx::PageLocation>,
}

async fn index(folder: &Folder, file: File) -> Result<FileIndex, ArchiveError> {
    let reader = RangeReader::open(folder, &file).await?;
    let invalid = |why: ltx::LtxError| corrupt(&folder.name(&file), why);
    // One request fetches all of a small file.
    let begin = reader.size().saturating_sub(BLOCK_BYTES);
    let end = reader.read(begin..reader.size()).await?;
    let header = match begin {
        0 => ltx::Header::decode(&end).map_err(invalid)?,
        _ => read_header(&reader).await?,
    };
    let tail = end.len().checked_sub(ltx::TAIL_SIZE).ok_or_else(|| invalid(ltx::LtxError::Truncated))?;
    let length = ltx::index_size(&end[tail..]).map_err(invalid)?;
    let index = match usize::try_from(length).ok().and_then(|length| tail.checked_sub(length)) {
        Some(from) => end.slice(from..tail),
        None => {
            let to = reader.size() - ltx::TAIL_SIZE as u64;
            let from = to.checked_sub(length).ok_or_else(|| invalid(ltx::LtxError::Index))?;
            reader.read(from..to).await?
        }
    };
    Ok(FileIndex {
        reader: reader.without_prefix(),
        header,
        pages: ltx::read_index(&index).map_err(invalid)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compaction::compact;
    use crate::compaction::merge::MERGE_FANOUT;
    use crate::tests::Fixture;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_state_stays_while_its_files_are_merged() {
        let mut fixture = Fixture::new();
        let mut index = 0;
        let mut view = None;
        for _ in 0..3 {
            for _ in 0..=MERGE_FANOUT {
                index += 10;
                fixture.write(index, 40).await;
            }
            compact(&fixture.archive.of("app"), None).await.unwrap();
            view = match view {
                None => Some(
                    HistoricalView::find(&fixture.archive.of("app"), PointInTime::Entry(300)).await.unwrap(),
                ),
                found => found,
            };
        }
        let view = view.unwrap();
        let listed = fixture.archive.of("app").list().await.unwrap();
        assert!(view.files.iter().any(|file| !listed.ltx.contains(file)), "{:?}", view.files);
        let sum = tokio::task::spawn_blocking(move || {
            (1..=view.pages())
                .map(PageNo)
                .fold(0, |sum, page| sum ^ page_hash(page, &view.page(page).unwrap()))
        });
        assert_eq!(DbChecksum(sum.await.unwrap()), fixture.states[&300]);
    }

    /// The two views are based on different snapshots.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn few_pages_may_differ_between_states_with_files_of_their_own() {
        let (mut fixture, pages) = (Fixture::new(), MIN_PAGES_TO_NARROW as u32 * 2);
        for index in [10, 20, 30, 40, 50] {
            fixture.write(index, pages).await;
            if index == 40 {
                fixture.upload_snapshot().await;
            }
        }
        let folder = fixture.archive.of("app");
        let find = |index| HistoricalView::find(&folder, PointInTime::Entry(index));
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
