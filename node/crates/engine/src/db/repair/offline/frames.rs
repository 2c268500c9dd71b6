//! Reads a WAL that no process has open.

use crate::db::DbError;
use crate::db::storage::wal::wal_path;
use quire_node_core::recovery::Publication;
use quire_vfs::format::checksum::{HashDelta, PageHashes, page_hash};
use quire_vfs::format::wal::{self, Checksum, FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, WalHeader};
use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::holder::Holder;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tracing::info;

/// Bytes that are read at once.
const READ_BUFFER_BYTES: usize = 1 << 20;

/// The committed transactions in a WAL.
pub(super) struct WalCommits {
    path: PathBuf,
    file: File,
    header: WalHeader,
    /// The commit frame of the last transaction.
    last: FrameNo,
    /// The database's size after the last transaction, in pages.
    pages: u32,
    /// For each written page, the hashes of its images, oldest first.
    written: BTreeMap<PageNo, Vec<u64>>,
}

/// Opens a WAL and decodes its header. Returns `None` if the WAL has no frame that SQLite would read.
fn open(path: &Path, size: PageSize) -> Result<Option<(File, WalHeader, Checksum)>, DbError> {
    let io = |what| DbError::io(path, what);
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(io("opening it"))?,
    };
    let mut head = [0; HEADER_SIZE];
    if file.metadata().map_err(io("reading its metadata"))?.len() <= HEADER_SIZE as u64 {
        return Ok(None);
    }
    file.read_exact_at(&mut head, 0).map_err(io("reading it"))?;
    let header = WalHeader::decode(&head).ok().filter(|(header, _)| header.page_size == size);
    Ok(header.map(|(header, sum)| (file, header, sum)))
}

/// Whether a WAL certainly ends with one of these publications. Reads at most two headers, however long the
/// WAL is.
pub(super) fn ends_at_publication(
    database: &Path,
    size: PageSize,
    publications: impl Iterator<Item = Publication>,
) -> Result<bool, DbError> {
    let Some((file, header, _)) = open(&wal_path(database), size)? else { return Ok(true) };
    let last = publications.filter(|p| p.salts == header.salts).map(|p| p.frame).max();
    let Some(next) = last.and_then(|last| last.0.checked_add(1)) else { return Ok(false) };
    let mut frame = [0; FRAME_HEADER_SIZE];
    let read = file.read_exact_at(&mut frame, wal::frame_offset(FrameNo(next), size));
    Ok(match read {
        Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        Ok(()) => frame[8..16] != header.salts.0,
    })
}

/// Whether a live wal-index ends with one of these publications. Only padding and fills, which have no record of
/// their own, may follow it.
pub(super) fn index_ends_at_publication(
    database: &Path,
    size: PageSize,
    index: &IndexHeader,
    publications: impl Iterator<Item = Publication>,
) -> Result<bool, DbError> {
    let before = publications.filter(|p| p.salts == index.salts && p.frame <= index.max_frame);
    let Some(last) = before.map(|p| p.frame).max() else { return Ok(false) };
    let path = wal_path(database);
    let Some((file, ..)) = open(&path, size)? else { return Ok(false) };
    let read = |number| {
        let mut frame = vec![0; FRAME_HEADER_SIZE + size.bytes()];
        match file.read_exact_at(&mut frame, wal::frame_offset(number, size)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| Some(frame)).map_err(DbError::io(&path, "reading it")),
        }
    };
    let Some(commit) = read(last)? else { return Ok(false) };
    for number in (last.0..index.max_frame.0).map(|before| FrameNo(before + 1)) {
        let Some(frame) = read(number)? else { return Ok(false) };
        let image = &frame[FRAME_HEADER_SIZE..];
        let is_padding = frame[..4] == commit[..4] && *image == commit[FRAME_HEADER_SIZE..];
        if !is_padding && image.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl WalCommits {
    /// Reads the WAL of a database. Returns `None` if it has no committed transaction.
    pub(super) fn of(database: &Path, size: PageSize) -> Result<Option<WalCommits>, DbError> {
        let path = wal_path(database);
        let io = |what| DbError::io(&path, what);
        let Some((file, header, mut sum)) = open(&path, size)? else { return Ok(None) };
        let (mut last, mut pages, mut open) = (FrameNo(0), 0, Vec::new());
        let mut written = BTreeMap::<PageNo, Vec<u64>>::new();
        let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, &file);
        io::copy(&mut reader.by_ref().take(HEADER_SIZE as u64), &mut io::sink()).map_err(io("reading it"))?;
        let mut frame = vec![0; FRAME_HEADER_SIZE + size.bytes()];
        for number in (1..).map(FrameNo) {
            match reader.read_exact(&mut frame) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                read => read.map_err(io("reading it"))?,
            }
            let Some((FrameHeader { page, commit_size }, next)) = header.check(&frame, sum) else { break };
            sum = next;
            open.push((page, page_hash(page, &frame[FRAME_HEADER_SIZE..])));
            if commit_size != 0 {
                (last, pages) = (number, commit_size);
                open.drain(..).for_each(|(page, hash)| written.entry(page).or_default().push(hash));
            }
        }
        Ok((last.0 > 0).then_some(WalCommits { path: path.clone(), file, header, last, pages, written }))
    }

    /// Whether the WAL's last transaction ends at or before this publication.
    pub(super) fn ends_at_or_before(&self, publication: &Publication) -> bool {
        publication.salts == self.header.salts && publication.frame >= self.last
    }

    /// Whether this WAL contains the publication: it has the same salts, and reaches the publication's frame.
    pub(super) fn continues(&self, publication: &Publication) -> bool {
        publication.salts == self.header.salts && publication.frame <= self.last
    }

    /// Whether the WAL has a committed frame of this page, with this hash if one is given.
    pub(super) fn has(&self, page: PageNo, hash: Option<u64>) -> bool {
        self.written.get(&page).is_some_and(|all| hash.is_none_or(|hash| all.contains(&hash)))
    }

    /// Applies these transactions to the page hashes.
    pub(super) fn apply_to_hashes(&self, hashes: &PageHashes) -> PageHashes {
        let newest = self.written.range(..=PageNo(self.pages));
        let newest = newest.filter_map(|(page, all)| Some((*page, *all.last()?))).collect();
        let mut hashes = hashes.clone();
        hashes.apply(&HashDelta::from_hashes(self.pages, newest));
        hashes
    }

    /// Copies the transactions into the database file, as SQLite would.
    pub(super) fn copy(&self, holder: &Holder, size: PageSize) -> Result<(), DbError> {
        info!(database = %holder.path().display(), frames = self.last.0, "copying foreign commits from the WAL");
        self.for_each_frame(size, |page, image| Ok(holder.write_page(page, size, image)?))?;
        Ok(holder.truncate_and_sync(self.pages, size)?)
    }

    /// Size of the database after the last transaction, in pages.
    pub(super) fn pages(&self) -> u32 {
        self.pages
    }

    /// Reads the pages of all transactions, oldest first.
    pub(super) fn for_each_frame(
        &self,
        size: PageSize,
        mut take: impl FnMut(PageNo, &mut [u8]) -> Result<(), DbError>,
    ) -> Result<(), DbError> {
        let mut frame = vec![0; FRAME_HEADER_SIZE + size.bytes()];
        for number in (1..=self.last.0).map(FrameNo) {
            let read = self.file.read_exact_at(&mut frame, wal::frame_offset(number, size));
            read.map_err(DbError::io(&self.path, "reading it"))?;
            let (head, image) = frame.split_at_mut(FRAME_HEADER_SIZE);
            let page = head.first_chunk().map_or(0, |b| u32::from_be_bytes(*b));
            take(PageNo(page), image)?;
        }
        Ok(())
    }
}
