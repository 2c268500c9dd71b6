//! Finds the SHA-256 of each block of a local file, at about the cost of reading its data.
//!
//! Holes aren't read. The other blocks are read and hashed on several threads, ahead of the caller that stores them.
//!
//! SHA-256 is slow, so it is cached under a block's *tag*: its authenticator under a random key. The app's users choose
//! the content, so a checksum wouldn't do. GHASH and Poly1305 are universal hashes: any two different blocks have the same
//! tag with a probability below 2^-88. No key, tag or ciphertext leaves this module, which makes the fixed nonce safe.

use super::chunks::FileExtent;
use super::progress::WorkProgress;
use super::version::{BLOCK_BYTES, Sha256, ZERO_BLOCK, sha256};
use quire_node_util::lock::lock;
use ring::aead::{AES_128_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::{LazyLock, Mutex, mpsc};
use std::{io, thread};

/// The cache is emptied at this size, which takes 13 MB and covers 50 GB of content.
const MAX_CACHED_BLOCKS: usize = 200_000;
/// A thread hands over this many blocks at once, and is at most two such batches ahead.
const BATCH_BLOCKS: usize = 8;
const MAX_THREADS: usize = 4;

type BlockTag = [u8; 16];

static HASHES: LazyLock<Mutex<HashMap<BlockTag, Sha256>>> = LazyLock::new(Mutex::default);
static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_THREADS)));
static KEY: LazyLock<Option<LessSafeKey>> = LazyLock::new(|| {
    #[cfg(target_arch = "x86_64")]
    let has_aes = is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    let (algorithm, mut key) = (if has_aes { &AES_128_GCM } else { &CHACHA20_POLY1305 }, [0; 32]);
    getrandom::fill(&mut key).ok()?;
    UnboundKey::new(algorithm, &key[..algorithm.key_len()]).ok().map(LessSafeKey::new)
});

/// Passes the blocks in `range`, which begins at one, to `visit` in order. Their bytes are `None` in a hole, and
/// otherwise empty unless `needs_bytes` holds. Ends early if the file has shrunk.
pub(super) fn scan<E: From<io::Error>>(
    file: &File,
    range: Range<u64>,
    progress: &WorkProgress,
    needs_bytes: impl Fn(&FileExtent) -> bool + Sync,
    mut visit: impl FnMut(FileExtent, Option<&[u8]>) -> Result<(), E>,
) -> Result<(), E> {
    let starts = data_blocks(file, range.clone());
    let read_batch = |starts: &[u64], buffer: &mut Vec<u8>| -> io::Result<Vec<(FileExtent, Vec<u8>)>> {
        let read_one = |&start: &u64| {
            progress.advance()?;
            read(file, start..range.end, buffer)?;
            hash(start, buffer, &needs_bytes)
        };
        starts.iter().map(read_one).collect()
    };
    let batches = || starts.chunks(BATCH_BLOCKS);
    let threads = if batches().len() > 1 { batches().len().min(*THREADS) } else { 0 };
    thread::scope(|scope| {
        let spawn = |n| {
            let (sender, receiver) = mpsc::sync_channel(1);
            let (mut own, mut buffer) = (batches().skip(n).step_by(threads), Vec::new());
            let work = move || own.all(|batch| sender.send(read_batch(batch, &mut buffer)).is_ok());
            // Without its thread, a batch is read below.
            let _ = thread::Builder::new().name("file-hash".into()).spawn_scoped(scope, work);
            receiver
        };
        let receivers: Vec<_> = (0..threads).map(spawn).collect();
        let (mut receivers, mut next) = (receivers.iter().cycle(), range.start);
        for batch in batches() {
            let received = receivers.next().and_then(|receiver| receiver.recv().ok());
            for (block, bytes) in received.unwrap_or_else(|| read_batch(batch, &mut Vec::new()))? {
                for start in (next..block.start).step_by(BLOCK_BYTES as usize) {
                    progress.advance()?;
                    visit(FileExtent { start, size: BLOCK_BYTES, hash: ZERO_BLOCK.0 }, None)?;
                }
                if block.size > 0 {
                    visit(block, Some(&bytes))?;
                }
                if block.size < BLOCK_BYTES {
                    return Ok(());
                }
                next = block.start + BLOCK_BYTES;
            }
        }
        Ok(())
    })
}

/// Reads the first block of `range`. It is shorter if the file has shrunk.
pub(super) fn read(file: &File, range: Range<u64>, block: &mut Vec<u8>) -> io::Result<()> {
    let (wanted, mut size) = (range.end.saturating_sub(range.start).min(BLOCK_BYTES) as usize, 0);
    if block.len() != wanted {
        *block = vec![0; wanted];
    }
    while size < block.len() {
        match file.read_at(&mut block[size..], range.start + size as u64)? {
            0 => block.truncate(size),
            read => size += read,
        }
    }
    Ok(())
}

/// The offsets of the last block, and of all others that the file system doesn't report as holes.
fn data_blocks(file: &File, Range { mut start, end }: Range<u64>) -> Vec<u64> {
    let block_of = |offset: u64| offset / BLOCK_BYTES * BLOCK_BYTES;
    let (last, mut starts) = (block_of(end.saturating_sub(1)), Vec::new());
    while start < last {
        let data = match seek(file, SeekFrom::Data(start)) {
            Ok(data) => block_of(data).clamp(start, last),
            // A file that has shrunk gives this error, too.
            Err(Errno::NXIO) if seek(file, SeekFrom::Hole(last)) == Ok(last) => last,
            Err(_) => start,
        };
        if data > start {
            // Space from `fallocate` counts as a hole only until readahead has cached it.
            let _ = fadvise(file, 0, None, Advice::Random);
        }
        let hole = seek(file, SeekFrom::Hole(data)).unwrap_or(last);
        start = hole.max(data + 1).min(last).next_multiple_of(BLOCK_BYTES);
        starts.extend((data..start).step_by(BLOCK_BYTES as usize));
    }
    starts.extend((start < end).then_some(last));
    starts
}

/// Hashes the block in `buffer`, and takes it out if it is needed. Otherwise the buffer's content is lost.
fn hash(
    start: u64,
    buffer: &mut Vec<u8>,
    needs_bytes: impl Fn(&FileExtent) -> bool,
) -> io::Result<(FileExtent, Vec<u8>)> {
    let size = buffer.len() as u64;
    let hash = if let Some(key) = KEY.as_ref().filter(|_| size == BLOCK_BYTES) {
        let tag = toggle_encryption(key, buffer)?;
        let cached = lock(&HASHES).get(&tag).copied();
        if cached.is_none_or(|hash| needs_bytes(&FileExtent { start, size, hash })) {
            toggle_encryption(key, buffer)?;
        }
        cached.unwrap_or_else(|| {
            let (hash, mut hashes) = (sha256(buffer), lock(&HASHES));
            if hashes.len() >= MAX_CACHED_BLOCKS {
                hashes.clear();
            }
            hashes.insert(tag, hash);
            hash
        })
    } else {
        sha256(buffer)
    };
    let block = FileExtent { start, size, hash };
    Ok((block, if needs_bytes(&block) { std::mem::take(buffer) } else { Vec::new() }))
}

/// Returns a block's tag. `ring` computes that fastest while it encrypts; a second call restores the block.
fn toggle_encryption(key: &LessSafeKey, block: &mut [u8]) -> io::Result<BlockTag> {
    let tag = key.seal_in_place_separate_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), block);
    tag.ok()
        .and_then(|tag| tag.as_ref().try_into().ok())
        .ok_or_else(|| io::Error::other("can't hash a block"))
}
