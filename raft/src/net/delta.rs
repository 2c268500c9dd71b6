//! Delta encoding of the page images in commands. Pure functions over bytes; `pack.rs` uses them for each append stream.
//!
//! A commit changes a few hundred bytes of each page that it writes. So both ends of a stream keep the page images that it
//! has carried lately, and a page is sent as its difference from that *base*. Without one, the base is a page of zeros.
//!
//! The two caches stay equal, as both ends see the same pages in the same order, and evict by the same rule. Nothing relies
//! on that: a checksum verifies the decoded command, and after a mismatch the leader sends whole commands.
//!
//! | part | |
//! |---|---|
//! | u32 | CRC-32 of the command |
//! | u64, u32, u32 | the file, the page size, and the number of pages |
//! | u32, bytes | what precedes the pages in the command, with its length |
//! | for each page: u32, u16, runs | its number, and how many runs of changed words it has |
//! | for each run: u16, u16, bytes | its offset and length, in words of 8 bytes, and its content |
#![cfg_attr(not(feature = "simulation"), allow(unreachable_pub, reason = "only the simulation exports all"))]

use std::collections::HashMap;
use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};

use crate::encode::{Malformed, Reader};

/// Longer commands are sent whole. They mostly have new pages, which would only evict the cache.
const MAX_COMMAND_BYTES: usize = 256 << 10;
/// The lengths of the commands that may be encoded.
pub(crate) const COMMAND_BYTES: RangeInclusive<usize> = MIN_PAGE_BYTES..=MAX_COMMAND_BYTES;
/// The size of one generation of the cache. Each end of a stream keeps two, whatever the number of files.
const GENERATION_BYTES: usize = 8 << 20;
const MIN_PAGE_BYTES: usize = 512;
const MAX_PAGE_BYTES: usize = 64 << 10;
const WORD_BYTES: usize = 8;
/// For tests: a decoder flips a bit in each base that it keeps of this file.
#[cfg(feature = "simulation")]
pub const CORRUPTED_FILE: u64 = 0xbad0_ba5e_bad0_ba5e;

/// The page images that a command ends with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageLayout {
    /// Identifies the file that the pages belong to.
    pub file: u64,
    /// The size of each image, in bytes: a power of two from 512 to 65536.
    pub page_size: usize,
    /// The pages' numbers, in the order of their images.
    pub pages: Vec<u32>,
}

fn is_page_size(bytes: usize) -> bool {
    bytes.is_power_of_two() && (MIN_PAGE_BYTES..=MAX_PAGE_BYTES).contains(&bytes)
}

/// A file, and a page's number and size.
type PageKey = (u64, u32, usize);

/// The latest images of the pages that were used in this generation or the previous one.
#[derive(Default)]
struct PageCache {
    current: HashMap<PageKey, Box<[u8]>>,
    current_bytes: usize,
    previous: HashMap<PageKey, Box<[u8]>>,
}

impl PageCache {
    /// Returns a page's base, which the caller turns into its new image.
    fn promote(&mut self, key: PageKey) -> &mut [u8] {
        let (_, _, page_size) = key;
        if self.current_bytes + page_size > GENERATION_BYTES {
            self.previous = std::mem::take(&mut self.current);
            self.current_bytes = 0;
        }
        self.current.entry(key).or_insert_with(|| {
            self.current_bytes += page_size;
            self.previous.remove(&key).unwrap_or_else(|| vec![0; page_size].into())
        })
    }
}

/// The sending end of a stream.
#[derive(Default)]
pub struct DeltaEncoder(PageCache);

impl DeltaEncoder {
    /// Encodes a command. The decoder must get each result, in order. Returns `None` if the command has to be sent whole.
    pub fn encode(&mut self, command: &[u8], layout: &PageLayout) -> Option<Bytes> {
        let PageLayout { file, page_size, ref pages } = *layout;
        if command.len() > MAX_COMMAND_BYTES || !is_page_size(page_size) {
            return None;
        }
        let (head, images) = command.split_at(command.len().checked_sub(pages.len() * page_size)?);
        let mut out = BytesMut::with_capacity(head.len() + page_size);
        out.put_u32_le(crc32fast::hash(command));
        out.put_u64_le(file);
        out.put_u32_le(page_size as u32);
        out.put_u32_le(pages.len() as u32);
        out.put_u32_le(head.len() as u32);
        out.put_slice(head);
        for (&page, image) in pages.iter().zip(images.chunks_exact(page_size)) {
            out.put_u32_le(page);
            put_runs(&mut out, self.0.promote((file, page, page_size)), image);
        }
        Some(out.freeze())
    }
}

/// Writes the runs in which `image` differs from `base`, and makes `base` equal to it.
fn put_runs(out: &mut BytesMut, base: &mut [u8], image: &[u8]) {
    let (old, _) = base.as_chunks_mut::<WORD_BYTES>();
    let (new, _) = image.as_chunks::<WORD_BYTES>();
    let count_at = out.len();
    out.put_u16_le(0);
    let (mut runs, mut end) = (0_u16, 0);
    loop {
        let start = end + old[end..].iter().zip(&new[end..]).take_while(|(old, new)| old == new).count();
        if start == new.len() {
            break;
        }
        end = start + old[start..].iter().zip(&new[start..]).take_while(|(old, new)| old != new).count();
        out.put_u16_le(start as u16);
        out.put_u16_le((end - start) as u16);
        out.put_slice(new[start..end].as_flattened());
        old[start..end].copy_from_slice(&new[start..end]);
        runs += 1;
    }
    out[count_at..count_at + 2].copy_from_slice(&runs.to_le_bytes());
}

/// Why a command can't be decoded. The decoder is of no further use then.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    /// The bytes don't have the format.
    #[error("{0}")]
    Malformed(&'static str),
    /// The encoder had another image of a page.
    #[error("a page has another base than the sender's")]
    WrongBase,
}

impl From<Malformed> for DeltaError {
    fn from(Malformed(what): Malformed) -> DeltaError {
        DeltaError::Malformed(what)
    }
}

/// The receiving end of a stream.
#[derive(Default)]
pub struct DeltaDecoder(PageCache);

impl DeltaDecoder {
    /// Appends the command to `out`.
    ///
    /// # Errors
    /// The command is malformed, longer than `max` bytes, or not the one that was encoded. `out` then ends with garbage.
    pub fn decode(&mut self, delta: Bytes, max: usize, out: &mut BytesMut) -> Result<(), DeltaError> {
        let mut reader = Reader::new(delta, "page delta");
        let (checksum, file) = (reader.u32()?, reader.u64()?);
        let (page_size, pages) = (reader.u32()? as usize, reader.u32()? as usize);
        let head_len = reader.u32()? as usize;
        if !is_page_size(page_size) {
            return Err(DeltaError::Malformed("page delta: invalid page size"));
        }
        if pages.saturating_mul(page_size).saturating_add(head_len) > max.min(MAX_COMMAND_BYTES) {
            return Err(DeltaError::Malformed("page delta: exceeds the size limit"));
        }
        let start = out.len();
        out.put_slice(&reader.bytes(head_len)?);
        for _ in 0..pages {
            let image = self.0.promote((file, reader.u32()?, page_size));
            for _ in 0..reader.u16()? {
                let offset = usize::from(reader.u16()?) * WORD_BYTES;
                let len = usize::from(reader.u16()?) * WORD_BYTES;
                let Some(run) = image.get_mut(offset..offset + len) else {
                    return Err(DeltaError::Malformed("page delta: a run exceeds its page"));
                };
                run.copy_from_slice(&reader.bytes(len)?);
            }
            out.put_slice(image);
            #[cfg(all(feature = "simulation", debug_assertions))]
            if file == CORRUPTED_FILE {
                image[0] ^= 1;
            }
        }
        reader.end()?;
        if crc32fast::hash(&out[start..]) != checksum {
            return Err(DeltaError::WrongBase);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn layout(file: u64, page_size: usize, pages: &[u32]) -> PageLayout {
        PageLayout { file, page_size, pages: pages.to_vec() }
    }

    fn decode(decoder: &mut DeltaDecoder, delta: &Bytes, max: usize) -> Result<Vec<u8>, DeltaError> {
        let mut out = BytesMut::from(&b"earlier"[..]);
        decoder.decode(delta.clone(), max, &mut out)?;
        Ok(out[7..].to_vec())
    }

    /// A command with one page of 512 bytes, and the same with one changed byte.
    fn two_commands() -> [Vec<u8>; 2] {
        let first = [&b"head"[..], &[0; 496], &[7; 16]].concat();
        let mut second = first.clone();
        second[4 + 9] = 1;
        [first, second]
    }

    #[test]
    fn the_bytes_are_as_documented() {
        let (mut encoder, mut decoder) = (DeltaEncoder::default(), DeltaDecoder::default());
        let fixed = b"\x09\0\0\0\0\0\0\0\0\x02\0\0\x01\0\0\0\x04\0\0\0head\x05\0\0\0\x01\0";
        let runs = [[&[62, 0, 2, 0][..], &[7; 16]].concat(), vec![1, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0]];
        for (command, run) in two_commands().iter().zip(runs) {
            let delta = encoder.encode(command, &layout(9, 512, &[5])).unwrap();
            assert_eq!(delta, [&crc32fast::hash(command).to_le_bytes()[..], fixed, &run].concat());
            assert_eq!(&decode(&mut decoder, &delta, command.len()).unwrap(), command);
        }
    }

    #[test]
    fn a_missing_or_outdated_base_is_detected() {
        let (mut encoder, [first, second]) = (DeltaEncoder::default(), two_commands());
        let deltas = [&first, &second, &second].map(|it| encoder.encode(it, &layout(9, 512, &[5])).unwrap());
        assert_eq!(decode(&mut DeltaDecoder::default(), &deltas[1], 516), Err(DeltaError::WrongBase));
        let mut outdated = DeltaDecoder::default();
        decode(&mut outdated, &deltas[0], 516).unwrap();
        assert_eq!(decode(&mut outdated, &deltas[2], 516), Err(DeltaError::WrongBase));
    }

    #[test]
    fn damaged_and_excessive_deltas_are_refused() {
        let [command, _] = two_commands();
        let delta = DeltaEncoder::default().encode(&command, &layout(9, 512, &[5])).unwrap();
        let decode = |delta: &Bytes, max| decode(&mut DeltaDecoder::default(), delta, max);
        assert!(matches!(decode(&delta, command.len() - 1), Err(DeltaError::Malformed(_))));
        for at in 0..delta.len() {
            assert!(matches!(decode(&delta.slice(..at), usize::MAX), Err(DeltaError::Malformed(_))), "{at}");
            let mut flipped = delta.to_vec();
            flipped[at] ^= 0x80;
            // Another file or page has the same empty base.
            assert!(decode(&flipped.into(), usize::MAX).ok().is_none_or(|it| it == command), "{at}");
        }
    }

    #[test]
    fn long_commands_and_impossible_layouts_are_sent_whole() {
        let mut encoder = DeltaEncoder::default();
        assert_eq!(encoder.encode(&vec![0; MAX_COMMAND_BYTES + 1], &layout(1, 512, &[1])), None);
        assert_eq!(encoder.encode(&[0; 1000], &layout(1, 512, &[1, 2])), None);
        assert_eq!(encoder.encode(&[0; 1000], &layout(1, 1000, &[1])), None);
    }

    #[test]
    fn thousands_of_files_evict_all_but_the_pages_in_use() {
        let (mut encoder, mut decoder) = (DeltaEncoder::default(), DeltaDecoder::default());
        let page = vec![7; 8192];
        let mut send = |file| {
            let delta = encoder.encode(&page, &layout(file, page.len(), &[1])).unwrap();
            assert_eq!(decode(&mut decoder, &delta, page.len()).unwrap(), page);
            delta.len()
        };
        send(0);
        for file in 1..5000 {
            assert!(send(file) > page.len() && send(0) < 50, "{file}");
        }
        assert!(send(1) > page.len());
        for PageCache { current, previous, .. } in [encoder.0, decoder.0] {
            assert!(current.values().chain(previous.values()).map(|it| it.len()).sum::<usize>() <= 16 << 20);
        }
    }

    proptest! {
        #[test]
        fn commands_round_trip(
            page_size in proptest::sample::select(vec![MIN_PAGE_BYTES, 4096, MAX_PAGE_BYTES]),
            commands in proptest::collection::vec(
                (
                    0u64..2,
                    proptest::collection::vec(any::<u8>(), 0..20),
                    proptest::collection::vec((0u32..4, any::<(usize, usize, u8)>()), 0..4),
                ),
                0..12,
            ),
        ) {
            let (mut encoder, mut decoder) = (DeltaEncoder::default(), DeltaDecoder::default());
            let mut images = HashMap::new();
            for (file, mut command, changes) in commands {
                let mut pages = Vec::new();
                for (page, (one, other, value)) in changes {
                    let image = images.entry((file, page)).or_insert_with(|| vec![0xff; page_size]);
                    let (one, other) = (one % page_size, other % page_size);
                    image[one.min(other)..=one.max(other)].fill(value);
                    command.extend_from_slice(image);
                    pages.push(page);
                }
                let delta = encoder.encode(&command, &layout(file, page_size, &pages)).unwrap();
                prop_assert!(delta.len() <= command.len() + 24 + 10 * pages.len());
                prop_assert_eq!(decode(&mut decoder, &delta, command.len()).unwrap(), command);
            }
        }
    }
}
