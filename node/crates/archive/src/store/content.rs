//! Writes and reads the content of LTX files and journals. In an encrypted archive, all plaintext ends here.
//!
//! Two leaders may write a file of the same name, each with a file key of its own. So a read that fails authentication
//! fetches the header again. If that has changed, the file counts as gone, as after a merge, and not as corrupt.

use super::Folder;
use super::directory::DirectoryUpload;
use super::download::Download;
use super::multipart::StoreUpload;
use crate::format::chain::File;
use crate::format::encryption::{
    CHUNK_BYTES, DecryptionError, FileDecryptor, FileEncryptor, FileLabel, MAX_HEADER_BYTES,
    STORED_CHUNK_BYTES,
};
use crate::key::KeyError;
use crate::{ArchiveError, corrupt};
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use quire_node_util::lock::lock;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use tokio::task::{JoinHandle, spawn_blocking};

/// An upload collects this much before it encrypts on another thread: the calling one may also run Raft.
const ENCRYPT_BATCH_BYTES: usize = 256 << 10;
/// A download decrypts this much at once on another thread, while its reader decodes the previous batch.
const DECRYPT_BATCH_BYTES: usize = 4 * STORED_CHUNK_BYTES as usize;
/// The batch that the reader waits for, and the next one.
const MAX_RUNNING_BATCHES: usize = 2;

/// A file that is being written to the archive.
pub struct Upload {
    target: UploadTarget,
    /// `None` for a plain file.
    encryption: Option<Result<Encryption, KeyError>>,
}

pub(super) enum UploadTarget {
    Store(StoreUpload),
    Directory(DirectoryUpload),
}

struct Encryption {
    encryptor: Arc<Mutex<FileEncryptor>>,
    /// The plaintext that waits for the next batch.
    pending: Vec<u8>,
}

impl Encryption {
    /// Returns the next bytes of the age file, if there are any yet.
    async fn encrypt(&mut self, mut bytes: Vec<u8>, is_last: bool) -> Result<Vec<u8>, ArchiveError> {
        if self.pending.is_empty() {
            self.pending = bytes;
        } else {
            self.pending.append(&mut bytes);
        }
        if !is_last && self.pending.len() < ENCRYPT_BATCH_BYTES {
            return Ok(Vec::new());
        }
        let (encryptor, plain) = (self.encryptor.clone(), std::mem::take(&mut self.pending));
        let encrypted = spawn_blocking(move || lock(&encryptor).encrypt(&plain, is_last)).await?;
        encrypted.map_err(ArchiveError::Encrypt)
    }
}

impl Upload {
    pub(super) fn new(folder: &Folder, file: &File, target: UploadTarget) -> Upload {
        let keyring = folder.archive.keyring.as_ref().filter(|_| file.is_encrypted);
        let encryption = keyring.map(|keyring| {
            let encryptor = FileEncryptor::new(keyring.write_key()?, FileLabel::new(&folder.database, file));
            Ok(Encryption { encryptor: Arc::new(Mutex::new(encryptor)), pending: Vec::new() })
        });
        Upload { target, encryption }
    }

    /// Appends bytes to the file.
    pub async fn put(&mut self, bytes: Vec<u8>) -> Result<(), ArchiveError> {
        self.append(bytes, false).await
    }

    /// Appends the last bytes and completes the file, which makes it visible in the archive.
    pub async fn finish(mut self, last: Vec<u8>) -> Result<(), ArchiveError> {
        self.append(last, true).await?;
        match self.target {
            UploadTarget::Store(upload) => upload.finish().await,
            UploadTarget::Directory(upload) => upload.finish().await,
        }
    }

    async fn append(&mut self, bytes: Vec<u8>, is_last: bool) -> Result<(), ArchiveError> {
        let bytes = match &mut self.encryption {
            None => bytes,
            Some(Ok(encryption)) => encryption.encrypt(bytes, is_last).await?,
            Some(Err(why)) => return Err(why.clone().into()),
        };
        match &mut self.target {
            _ if bytes.is_empty() => Ok(()),
            UploadTarget::Store(upload) => upload.put(&bytes).await,
            UploadTarget::Directory(upload) => upload.put(bytes).await,
        }
    }
}

/// Reads a file's plaintext from its beginning to its end.
pub(crate) struct ContentStream {
    download: Download,
    /// `None` for a plain file.
    decryption: Option<Box<Decryption>>,
}

struct Decryption {
    folder: Folder,
    file: File,
    /// `None` until the header has arrived.
    decryptor: Option<Arc<FileDecryptor>>,
    /// What has arrived and is in no batch yet, and its position in the file.
    buffer: BytesMut,
    offset: u64,
    batches: VecDeque<JoinHandle<Result<Vec<u8>, DecryptionError>>>,
}

impl Decryption {
    /// Returns the next plaintext, or `None` at the end of the file.
    async fn next(&mut self, download: &mut Download) -> Result<Option<Bytes>, ArchiveError> {
        let decryptor = self.read_header(download).await?;
        while self.batches.len() < MAX_RUNNING_BATCHES {
            self.fill(download, DECRYPT_BATCH_BYTES).await?;
            let chunks = self.buffer.split_to(self.buffer.len().min(DECRYPT_BATCH_BYTES));
            if chunks.is_empty() {
                break;
            }
            let (decryptor, offset) = (decryptor.clone(), self.offset);
            self.offset += chunks.len() as u64;
            self.batches.push_back(spawn_blocking(move || decryptor.decrypt(offset, &chunks)));
        }
        let Some(batch) = self.batches.front_mut() else { return Ok(None) };
        let decrypted = batch.await;
        self.batches.pop_front();
        match decrypted? {
            Ok(plain) => Ok(Some(plain.into())),
            Err(why) => Err(self.folder.classify(&self.file, &decryptor, why).await),
        }
    }

    async fn read_header(&mut self, download: &mut Download) -> Result<Arc<FileDecryptor>, ArchiveError> {
        if let Some(decryptor) = &self.decryptor {
            return Ok(decryptor.clone());
        }
        self.fill(download, MAX_HEADER_BYTES).await?;
        let decryptor = self.folder.decryptor(&self.file, &self.buffer, download.size())?;
        self.buffer.advance(decryptor.header().len());
        self.offset = decryptor.header().len() as u64;
        Ok(self.decryptor.insert(Arc::new(decryptor)).clone())
    }

    /// Downloads until the buffer has this many bytes, or the rest of the file.
    async fn fill(&mut self, download: &mut Download, length: usize) -> Result<(), ArchiveError> {
        while self.buffer.len() < length {
            let Some(bytes) = download.next().await? else { break };
            self.buffer.extend_from_slice(&bytes);
        }
        Ok(())
    }
}

impl ContentStream {
    pub(crate) async fn open(folder: &Folder, file: &File) -> Result<ContentStream, ArchiveError> {
        let download = folder.download(file).await?;
        let decryption = file.is_encrypted.then(|| {
            let (folder, buffer, batches) = (folder.clone(), BytesMut::new(), VecDeque::new());
            Box::new(Decryption { folder, file: *file, decryptor: None, buffer, offset: 0, batches })
        });
        Ok(ContentStream { download, decryption })
    }

    /// Bytes received since the last call.
    pub(crate) fn take_progress(&mut self) -> u64 {
        self.download.take_progress()
    }

    /// The next bytes. The future is boxed, as the futures that await it are already large.
    pub(super) fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, ArchiveError>> {
        match &mut self.decryption {
            None => Box::pin(self.download.next()),
            Some(decryption) => Box::pin(decryption.next(&mut self.download)),
        }
    }
}

/// Reads any part of a file's plaintext, with at most one request.
#[derive(Debug)]
pub(crate) struct RangeReader {
    folder: Folder,
    file: File,
    /// `None` for a plain file.
    decryptor: Option<FileDecryptor>,
    /// The header and the first chunk of an encrypted file, which for most files is everything.
    prefix: Bytes,
}

impl RangeReader {
    /// Only an encrypted file needs a request.
    pub(crate) async fn open(folder: &Folder, file: &File) -> Result<RangeReader, ArchiveError> {
        let mut reader =
            RangeReader { folder: folder.clone(), file: *file, decryptor: None, prefix: Bytes::new() };
        if file.is_encrypted {
            // A store refuses any range of an empty file.
            let (prefix, size) = match file.size {
                0 => (Bytes::new(), 0),
                _ => Box::pin(folder.prefix(file, MAX_HEADER_BYTES as u64 + STORED_CHUNK_BYTES)).await?,
            };
            (reader.decryptor, reader.prefix) = (Some(folder.decryptor(file, &prefix, size)?), prefix);
        }
        Ok(reader)
    }

    /// Frees the first chunk, before the reader is kept for long.
    pub(crate) fn without_prefix(self) -> RangeReader {
        RangeReader { prefix: Bytes::new(), ..self }
    }

    /// The file's name, for error messages.
    pub(crate) fn name(&self) -> String {
        self.folder.name(&self.file)
    }

    /// The size of the plaintext.
    pub(crate) fn size(&self) -> u64 {
        self.decryptor.as_ref().map_or(self.file.size, FileDecryptor::plain_size)
    }

    /// The fingerprint of the key that the file is encrypted with.
    pub(super) fn key_fingerprint(&self) -> Option<String> {
        Some(self.decryptor.as_ref()?.key_fingerprint().to_owned())
    }

    /// Returns fewer bytes if the range ends after the file.
    pub(crate) async fn read(&self, range: Range<u64>) -> Result<Bytes, ArchiveError> {
        let range = range.start..range.end.min(self.size());
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let Some(decryptor) = &self.decryptor else { return self.folder.range(&self.file, range).await };
        let stored = decryptor.chunks_of(&range);
        let chunks = match stored.end <= self.prefix.len() as u64 {
            true => self.prefix.slice(stored.start as usize..stored.end as usize),
            false => self.folder.range(&self.file, stored.clone()).await?,
        };
        let mut plain = match decryptor.decrypt(stored.start, &chunks) {
            Ok(plain) => Bytes::from(plain),
            Err(why) => return Err(self.folder.classify(&self.file, decryptor, why).await),
        };
        plain.advance(plain.len().min((range.start % CHUNK_BYTES) as usize));
        plain.truncate((range.end - range.start) as usize);
        Ok(plain)
    }
}

impl Folder {
    fn decryptor(&self, file: &File, prefix: &[u8], size: u64) -> Result<FileDecryptor, ArchiveError> {
        let keys = self.archive.keyring.as_ref().ok_or(KeyError::Encrypted)?.keys()?;
        FileDecryptor::new(keys, &FileLabel::new(&self.database, file), prefix, size).map_err(|why| match why
        {
            DecryptionError::Key(why) => why.into(),
            why => corrupt(&self.name(file), why),
        })
    }

    /// Tells a corrupt file from one that was replaced, after its content has failed authentication.
    async fn classify(&self, file: &File, decryptor: &FileDecryptor, why: DecryptionError) -> ArchiveError {
        match Box::pin(self.prefix(file, decryptor.header().len() as u64)).await {
            Ok((header, _)) if header == decryptor.header() => corrupt(&self.name(file), why),
            Ok(_) => ArchiveError::Replaced(self.name(file)),
            Err(error) => error,
        }
    }
}

#[cfg(test)]
mod tests;
