//! Streams journals and LTX files from the store.

use super::Folder;
use super::content::ContentStream;
use crate::format::chain::File;
use crate::format::{journal, ltx};
use crate::{ArchiveError, corrupt};
use quire_vfs::format::PageNo;

pub(crate) struct Journal {
    name: String,
    decoder: journal::JournalDecoder,
    /// Whether this is a plain file of an encrypted archive. Nothing authenticates it, so it must have no content.
    must_be_empty: bool,
    pub(crate) bytes: ContentStream,
}

impl Journal {
    pub(crate) async fn open(folder: &Folder, file: &File) -> Result<Journal, ArchiveError> {
        let name = folder.name(file);
        let decoder = journal::JournalDecoder::new().map_err(|error| corrupt(&name, error))?;
        let must_be_empty = folder.archive.keyring.is_some() && !file.is_encrypted;
        Ok(Journal { name, decoder, must_be_empty, bytes: ContentStream::open(folder, file).await? })
    }

    /// The next item; `None` at the end of a complete journal.
    pub(crate) async fn next(&mut self) -> Result<Option<journal::JournalItem<'_>>, ArchiveError> {
        let name = &self.name;
        let invalid = |why: journal::JournalError| corrupt(name, why);
        while !self.decoder.is_ready().map_err(invalid)? {
            let Some(bytes) = self.bytes.next().await? else {
                self.decoder.finish().map_err(invalid)?;
                return Ok(None);
            };
            self.decoder.push(&bytes);
        }
        match self.decoder.read().map_err(invalid)? {
            Some(_) if self.must_be_empty => Err(corrupt(name, "it has transactions, but is not encrypted")),
            item => Ok(item),
        }
    }
}

/// The first transaction of a journal, if it has one.
pub(crate) async fn first_record(
    folder: &Folder,
    file: &File,
) -> Result<Option<journal::JournalRecord>, ArchiveError> {
    match Journal::open(folder, file).await?.next().await? {
        Some(journal::JournalItem::Record(record)) => Ok(Some(record)),
        _ => Ok(None),
    }
}

/// Reads an LTX file page by page.
pub(crate) struct LtxPages {
    name: String,
    decoder: ltx::LtxDecoder,
    pub(crate) bytes: ContentStream,
    pub(crate) header: ltx::Header,
    /// The next page; `None` at the end of a complete file.
    pub(crate) next: Option<(PageNo, Vec<u8>)>,
}

impl LtxPages {
    pub(crate) async fn open(folder: &Folder, file: &File) -> Result<LtxPages, ArchiveError> {
        let mut bytes = ContentStream::open(folder, file).await?;
        let (name, mut decoder) = (folder.name(file), ltx::LtxDecoder::default());
        let header = loop {
            if let Some(header) = decoder.header().map_err(|why| corrupt(&name, why))? {
                break header;
            }
            let more = bytes.next().await?.ok_or_else(|| corrupt(&name, ltx::LtxError::Truncated))?;
            decoder.push(&more);
        };
        let mut pages = LtxPages { name, decoder, bytes, header, next: None };
        pages.advance().await?;
        Ok(pages)
    }

    pub(crate) async fn advance(&mut self) -> Result<(), ArchiveError> {
        loop {
            let page = self.decoder.page().map_err(|why| corrupt(&self.name, why))?;
            self.next = page.map(|(page, image)| (page, image.to_vec()));
            if self.next.is_some() {
                return Ok(());
            }
            match self.bytes.next().await? {
                Some(bytes) => self.decoder.push(&bytes),
                None => {
                    let decoder = std::mem::take(&mut self.decoder);
                    return decoder.finish().map_err(|why| corrupt(&self.name, why));
                }
            }
        }
    }
}
