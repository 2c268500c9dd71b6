//! Encrypts an LTX file or a journal as an [age](https://age-encryption.org/v1) file, so that `age -d` returns its bytes.
//!
//! ```text
//! age-encryption.org/v1
//! -> mlkem768x25519 …                      the file's own key, encrypted with the archive's
//! -> quire NAME LEVEL MIN MAX FINGERPRINT  the file's name, and the archive's key; age ignores this stanza
//! --- MAC                                  authenticates the lines above
//! NONCE CHUNK…                             each chunk authenticates 64 KiB, its position, and whether it is the last
//! ```
//!
//! Readers require the stanza `quire`, so no file can take another's place. Its fingerprint tells a wrong key, which must
//! change nothing, from a damaged header. The crate `age` does all cryptography; this module only knows where chunks lie.

use crate::format::chain::File;
use crate::key::{ArchiveKey, ArchiveKeys, KeyError};
use age::secrecy::ExposeSecret as _;
use age::stream::StreamWriter;
use age::{DecryptError, EncryptError, Identity, Recipient};
use age_core::format::{FileKey, Stanza};
use bytes::Bytes;
use quire_node_util::lock::lock;
use std::cell::RefCell;
use std::collections::HashSet;
use std::io::{self, BufRead, Read, Seek, SeekFrom, Write};
use std::iter::once;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// The limit for a header with its nonce. Ours have about 1,900 bytes.
pub(crate) const MAX_HEADER_BYTES: usize = 4 << 10;
/// The plaintext in a chunk, and the chunk with its authentication tag.
pub(crate) const CHUNK_BYTES: u64 = 64 << 10;
pub(crate) const STORED_CHUNK_BYTES: u64 = CHUNK_BYTES + TAG_BYTES;
const TAG_BYTES: u64 = 16;
const STANZA_TAG: &str = "quire";

/// Why a file can't be decrypted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecryptionError {
    #[error(transparent)]
    Key(KeyError),
    #[error("its age header is damaged or missing")]
    Header,
    #[error("it was encrypted under another name")]
    Name,
    #[error("it fails authentication, so it was changed or truncated")]
    Content,
}

/// What a file's stanza says about its place in the archive.
#[derive(Clone, Debug)]
pub(crate) struct FileLabel([String; 4]);

impl FileLabel {
    pub(crate) fn new(database: &str, file: &File) -> FileLabel {
        FileLabel([database.to_owned(), file.level.to_string(), file.min.to_string(), file.max.to_string()])
    }
}

/// Encrypts one file, piece by piece.
pub(crate) struct FileEncryptor {
    recipient: LabellingRecipient,
    /// `None` before the first piece.
    writer: Option<StreamWriter<SharedBuffer>>,
    output: SharedBuffer,
}

impl FileEncryptor {
    pub(crate) fn new(key: ArchiveKey, label: FileLabel) -> FileEncryptor {
        let recipient = LabellingRecipient { key, label };
        FileEncryptor { recipient, writer: None, output: SharedBuffer::default() }
    }

    /// Returns the next bytes of the age file.
    pub(crate) fn encrypt(&mut self, plain: &[u8], is_last: bool) -> Result<Vec<u8>, EncryptError> {
        lock(&self.output.0).reserve(plain.len() + plain.len() / 1024 + MAX_HEADER_BYTES);
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => age::Encryptor::with_recipients(once(&self.recipient as _))?
                .wrap_output(self.output.clone())?,
        };
        writer.write_all(plain)?;
        if is_last {
            writer.finish()?;
        } else {
            self.writer = Some(writer);
        }
        Ok(std::mem::take(&mut lock(&self.output.0)))
    }
}

/// A [`StreamWriter`] returns its output only at the end, so both share it.
#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adds the stanza `quire` to a header.
struct LabellingRecipient {
    key: ArchiveKey,
    label: FileLabel,
}

impl Recipient for LabellingRecipient {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let (mut stanzas, labels) = self.key.recipient().wrap_file_key(file_key)?;
        let args = self.label.0.iter().cloned().chain([self.key.fingerprint().to_owned()]).collect();
        stanzas.push(Stanza { tag: STANZA_TAG.into(), args, body: Vec::new() });
        Ok((stanzas, labels))
    }
}

/// Decrypts any chunks of one file. It keeps about 2 KB between calls, as a reader may have hundreds of files open.
#[derive(Debug)]
pub(crate) struct FileDecryptor {
    /// The header, with the nonce.
    header: Bytes,
    file_key: KnownFileKey,
    key_fingerprint: String,
    /// The size of the age file.
    size: u64,
}

impl FileDecryptor {
    /// Authenticates the header in the first bytes of a file of `size` bytes.
    pub(crate) fn new(
        keys: &ArchiveKeys,
        label: &FileLabel,
        prefix: &[u8],
        size: u64,
    ) -> Result<FileDecryptor, DecryptionError> {
        let prefix = &prefix[..prefix.len().min(MAX_HEADER_BYTES)];
        let (mut rest, identity) = (prefix, RecordingIdentity { keys, found: RefCell::default() });
        let decryptor = age::Decryptor::new_buffered(&mut rest).map_err(|_| DecryptionError::Header)?;
        let is_authentic = decryptor.decrypt(once(&identity as _)).is_ok();
        let FoundInHeader { args, file_key } = identity.found.take();
        let (fingerprint, name) = args.split_last().ok_or(DecryptionError::Header)?;
        let Some(file_key) = file_key else {
            keys.find(fingerprint).map_err(DecryptionError::Key)?;
            return Err(DecryptionError::Header);
        };
        if !is_authentic {
            return Err(DecryptionError::Header);
        }
        if name != label.0 {
            return Err(DecryptionError::Name);
        }
        let header = Bytes::copy_from_slice(&prefix[..prefix.len() - rest.len()]);
        // No LTX file or journal is empty.
        if size <= header.len() as u64 + TAG_BYTES {
            return Err(DecryptionError::Content);
        }
        Ok(FileDecryptor { header, file_key, key_fingerprint: fingerprint.clone(), size })
    }

    pub(crate) fn key_fingerprint(&self) -> &str {
        &self.key_fingerprint
    }

    /// The bytes before the first chunk. They are random, so they differ if a file was written again.
    pub(crate) fn header(&self) -> &[u8] {
        &self.header
    }

    /// The size of the plaintext. Decrypting the last chunk authenticates it.
    pub(crate) fn plain_size(&self) -> u64 {
        plain_bytes(self.size - self.header.len() as u64)
    }

    /// Where the chunks are that hold this part of the plaintext.
    pub(crate) fn chunks_of(&self, plain: &Range<u64>) -> Range<u64> {
        let offset = |chunk: u64| self.header.len() as u64 + chunk * STORED_CHUNK_BYTES;
        let end =
            if plain.end < self.plain_size() { offset(plain.end.div_ceil(CHUNK_BYTES)) } else { self.size };
        offset(plain.start / CHUNK_BYTES)..end.min(self.size)
    }

    /// Decrypts whole chunks, which begin at `offset` in the age file.
    pub(crate) fn decrypt(&self, offset: u64, chunks: &[u8]) -> Result<Vec<u8>, DecryptionError> {
        let source = SparseFile { header: &self.header, offset, chunks, position: 0 };
        let decryptor = age::Decryptor::new_buffered(source).map_err(|_| DecryptionError::Header)?;
        let mut reader = decryptor.decrypt(once(&self.file_key as _)).map_err(|_| DecryptionError::Header)?;
        let start = (offset - self.header.len() as u64) / STORED_CHUNK_BYTES * CHUNK_BYTES;
        let mut plain = vec![0; plain_bytes(chunks.len() as u64) as usize];
        let mut read = || {
            // A direct seek to a chunk's first byte would also read the file's last chunk.
            reader.seek(SeekFrom::Start(start + 1))?;
            reader.seek(SeekFrom::Start(start))?;
            reader.read_exact(&mut plain)?;
            // This read fails unless the file ends with the chunk that is marked as its last.
            io::Result::Ok(offset + (chunks.len() as u64) < self.size || reader.read(&mut [0])? == 0)
        };
        match read() {
            Ok(true) => Ok(plain),
            Ok(false) | Err(_) => Err(DecryptionError::Content),
        }
    }
}

/// How much plaintext this many bytes of chunks hold.
fn plain_bytes(stored: u64) -> u64 {
    stored / STORED_CHUNK_BYTES * CHUNK_BYTES + (stored % STORED_CHUNK_BYTES).saturating_sub(TAG_BYTES)
}

/// Tries all keys on a header, and records what it finds there. That counts only once the header's MAC is verified.
struct RecordingIdentity<'a> {
    keys: &'a ArchiveKeys,
    found: RefCell<FoundInHeader>,
}

#[derive(Default)]
struct FoundInHeader {
    /// The arguments of the stanza `quire`.
    args: Vec<String>,
    file_key: Option<KnownFileKey>,
}

impl Identity for RecordingIdentity<'_> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        self.keys.iter().find_map(|key| key.identity().unwrap_stanza(stanza))
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, DecryptError>> {
        let mut found = self.found.borrow_mut();
        found.args.clone_from(&stanzas.iter().find(|stanza| stanza.tag == STANZA_TAG)?.args);
        let file_key = stanzas.iter().find_map(|stanza| self.unwrap_stanza(stanza))?.ok()?;
        Some(Ok(found.file_key.insert(KnownFileKey(file_key)).copy()))
    }
}

/// Saves later calls the decryption of the file's key, which takes longer than that of a chunk.
struct KnownFileKey(FileKey);

impl KnownFileKey {
    fn copy(&self) -> FileKey {
        FileKey::init_with_mut(|copy| *copy = *self.0.expose_secret())
    }
}

impl Identity for KnownFileKey {
    fn unwrap_stanza(&self, _: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        Some(Ok(self.copy()))
    }
}

impl std::fmt::Debug for KnownFileKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KnownFileKey")
    }
}

/// A file's header and some of its chunks. Everything else reads as the end of the file.
struct SparseFile<'a> {
    header: &'a [u8],
    /// The position of `chunks`.
    offset: u64,
    chunks: &'a [u8],
    position: u64,
}

impl BufRead for SparseFile<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        let (bytes, start) = match self.position.checked_sub(self.offset) {
            Some(start) => (self.chunks, start),
            None => (self.header, self.position),
        };
        Ok(bytes.get(start as usize..).unwrap_or_default())
    }

    fn consume(&mut self, bytes: usize) {
        self.position += bytes as u64;
    }
}

impl Read for SparseFile<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(out)?;
        self.consume(read);
        Ok(read)
    }
}

impl Seek for SparseFile<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = match to {
            SeekFrom::Start(position) => position,
            SeekFrom::Current(0) => self.position,
            SeekFrom::Current(_) | SeekFrom::End(_) => return Err(io::ErrorKind::Unsupported.into()),
        };
        Ok(self.position)
    }
}
