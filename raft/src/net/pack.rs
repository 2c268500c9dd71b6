//! Shrinks append requests. Pure functions over bytes; `appends.rs` packs, `server.rs` unpacks.
//!
//! - **Delta-encoded**: the pages of a short command are sent as differences (`delta.rs`).
//! - **Compressed**, for a distant member. Much of an append repeats earlier data, so all appends of a stream share one
//!   zstd context. Over a short distance, compression costs more time than it saves.
//! - **Abridged**, where a long command consists of bytes that the member already has: the state machine shortens it on
//!   the leader, and restores it on the member ([`crate::StateMachine::abridge`]). A digest verifies the result.
//!
//! | part | present if |
//! |---|---|
//! | u8 form, the sum of: 1 compressed, 2 abridged, 4 delta-encoded | |
//! | u32 length of the append | form isn't 0 |
//! | SHA-256 of the append | abridged |
//! | u32 length of the rest before it was compressed | compressed |
//! | the append | neither abridged nor delta-encoded |
//! | pieces, each u8 (0 a part of the append, 1 an abridged command, 2 a delta), u32 length, bytes | otherwise |

use std::io;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use zstd::stream::raw::{CParameter, DParameter, Decoder, Encoder, InBuffer, Operation, OutBuffer};

use super::delta::{self, DeltaDecoder, DeltaEncoder, DeltaError, PageLayout};
use crate::encode::Malformed;

/// Compression pays off at this round-trip time and above.
const COMPRESSION_MIN_RTT: Duration = Duration::from_millis(2);
/// How often the round-trip time is sampled.
const RTT_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Compression starts after this many consecutive slow samples, as load can inflate a single sample.
const MIN_SLOW_SAMPLES: u32 = 5;
/// Longer messages aren't compressed, as that would delay the heartbeats on the same thread.
const MAX_COMPRESSED_BYTES: usize = 512 << 10;
const ZSTD_LEVEL: i32 = 1;
/// Size of the compression window, as a power of two: 2 MiB.
const ZSTD_WINDOW_LOG: u32 = 21;
/// Shorter commands aren't abridged.
const MIN_ABRIDGED_BYTES: usize = 64 << 10;

const COMPRESSED: u8 = 1;
const ABRIDGED: u8 = 2;
const DELTA_ENCODED: u8 = 4;

const PLAIN_PIECE: u8 = 0;
const ABRIDGED_PIECE: u8 = 1;
const DELTA_PIECE: u8 = 2;

/// Shortens a command, if the peer already has most of its content.
pub(crate) type Abridge = Box<dyn Fn(&Bytes) -> Option<Bytes> + Send>;
/// Finds the pages of a command, if the peer can decode deltas.
pub(crate) type FindPages = Box<dyn Fn(&Bytes) -> Option<PageLayout> + Send>;

/// Packs the appends of a stream.
pub(crate) struct Packer {
    round_trip: Box<dyn Fn() -> Duration + Send>,
    abridge: Abridge,
    find_pages: FindPages,
    deltas: DeltaEncoder,
    /// Consecutive samples with a long round trip.
    slow_samples: u32,
    sampled_at: Option<Instant>,
    encoder: Option<Encoder<'static>>,
}

fn length(chunks: &[Bytes]) -> usize {
    chunks.iter().map(Bytes::len).sum()
}

fn digest(chunks: &[Bytes]) -> [u8; SHA256_OUTPUT_LEN] {
    let mut context = Context::new(&SHA256);
    chunks.iter().for_each(|chunk| context.update(chunk));
    let mut out = [0; SHA256_OUTPUT_LEN];
    out.copy_from_slice(context.finish().as_ref());
    out
}

/// Puts its kind and length before each piece.
fn with_headers(pieces: Vec<(u8, Bytes)>) -> Vec<Bytes> {
    let mut headers = BytesMut::with_capacity(5 * pieces.len());
    let mut chunks = Vec::with_capacity(1 + 2 * pieces.len());
    for (kind, bytes) in pieces {
        headers.put_u8(kind);
        headers.put_u32_le(bytes.len() as u32);
        chunks.extend([headers.split().freeze(), bytes]);
    }
    chunks
}

impl Packer {
    /// Creates a packer. `round_trip` returns the current round-trip time to the peer.
    pub(crate) fn new(
        round_trip: impl Fn() -> Duration + Send + 'static,
        abridge: Abridge,
        find_pages: FindPages,
    ) -> Self {
        Packer {
            round_trip: Box::new(round_trip),
            abridge,
            find_pages,
            deltas: DeltaEncoder::default(),
            slow_samples: 0,
            sampled_at: None,
            encoder: None,
        }
    }

    /// Packs one append. Appends must be packed in the order in which they are sent.
    pub(crate) fn pack(&mut self, append: Vec<Bytes>) -> io::Result<Vec<Bytes>> {
        if self.sampled_at.is_none_or(|at| at.elapsed() > RTT_SAMPLE_INTERVAL) {
            self.slow_samples =
                if (self.round_trip)() >= COMPRESSION_MIN_RTT { self.slow_samples + 1 } else { 0 };
            self.sampled_at = Some(Instant::now());
        }
        let pieces = Vec::from_iter(append.iter().map(|chunk| self.piece(chunk)));
        let has_piece = |wanted| pieces.iter().any(|(kind, _)| *kind == wanted);
        let mut form = 0;
        if has_piece(ABRIDGED_PIECE) {
            form |= ABRIDGED;
        }
        if has_piece(DELTA_PIECE) {
            form |= DELTA_ENCODED;
        }
        let mut content = if form == 0 { append.clone() } else { with_headers(pieces) };
        let content_len = length(&content);
        if self.slow_samples >= MIN_SLOW_SAMPLES && content_len <= MAX_COMPRESSED_BYTES {
            form |= COMPRESSED;
        }

        let mut head = BytesMut::with_capacity(64);
        head.put_u8(form);
        if form != 0 {
            head.put_u32_le(length(&append) as u32);
        }
        if form & ABRIDGED != 0 {
            head.put_slice(&digest(&append));
        }
        if form & COMPRESSED != 0 {
            head.put_u32_le(content_len as u32);
            content = vec![self.compress(&content, content_len)?];
        }
        content.insert(0, head.freeze());
        Ok(content)
    }

    /// The shortest form of one chunk of an append, with its kind.
    fn piece(&mut self, chunk: &Bytes) -> (u8, Bytes) {
        if chunk.len() >= MIN_ABRIDGED_BYTES
            && let Some(abridged) = (self.abridge)(chunk)
        {
            return (ABRIDGED_PIECE, abridged);
        }
        if delta::COMMAND_BYTES.contains(&chunk.len())
            && let Some(layout) = (self.find_pages)(chunk)
            && let Some(delta) = self.deltas.encode(chunk, &layout)
        {
            return (DELTA_PIECE, delta);
        }
        (PLAIN_PIECE, chunk.clone())
    }

    fn compress(&mut self, content: &[Bytes], len: usize) -> io::Result<Bytes> {
        let encoder = match &mut self.encoder {
            Some(encoder) => encoder,
            none => {
                let mut encoder = Encoder::new(ZSTD_LEVEL)?;
                encoder.set_parameter(CParameter::WindowLog(ZSTD_WINDOW_LOG))?;
                none.insert(encoder)
            }
        };
        // Size the buffer for incompressible input, so that one pass suffices.
        let mut out = vec![0; zstd::zstd_safe::compress_bound(len) + 64];
        let mut output = OutBuffer::around(&mut out[..]);
        for chunk in content {
            let mut input = InBuffer::around(chunk);
            while input.pos() < chunk.len() {
                encoder.run(&mut input, &mut output)?;
            }
        }
        if encoder.flush(&mut output)? > 0 {
            return Err(io::Error::other("a compressed append exceeds its output buffer"));
        }
        let len = output.pos();
        out.truncate(len);
        Ok(out.into())
    }
}

/// Unpacks the appends that a [`Packer`] has packed.
pub(crate) struct Unpacker {
    decoder: Decoder<'static>,
    deltas: DeltaDecoder,
}

/// An unpacked append.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unpacked {
    Complete(Bytes),
    Abridged(Abridged),
    /// A delta has given another command than the sender's, so the stream must end.
    WrongBase,
}

/// An append with commands that the state machine must restore.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Abridged {
    len: usize,
    digest: [u8; SHA256_OUTPUT_LEN],
    /// The pieces, each with a flag that is true for an abridged command.
    pieces: Vec<(bool, Bytes)>,
}

impl Abridged {
    /// Restores the append. `restore` gets each abridged command and its maximum length. Returns `None` if `restore`
    /// fails or the digest doesn't match.
    pub(crate) fn restore(self, restore: impl Fn(&Bytes, usize) -> Option<Bytes>) -> Option<Bytes> {
        let mut all = BytesMut::with_capacity(self.len);
        for (is_abridged, piece) in &self.pieces {
            let remaining = self.len.checked_sub(all.len())?;
            let restored = if *is_abridged { restore(piece, remaining)? } else { piece.clone() };
            if restored.len() > remaining {
                return None;
            }
            all.put_slice(&restored);
        }
        let all = all.freeze();
        (all.len() == self.len && digest(std::slice::from_ref(&all)) == self.digest).then_some(all)
    }
}

fn take<const N: usize>(packed: &mut Bytes) -> Result<[u8; N], Malformed> {
    let taken = packed.first_chunk::<N>().copied().ok_or(Malformed("packed append: too short"))?;
    packed.advance(N);
    Ok(taken)
}

fn take_length(packed: &mut Bytes, max: usize) -> Result<usize, Malformed> {
    let length = u32::from_le_bytes(take(packed)?) as usize;
    if length > max { Err(Malformed("packed append: exceeds the size limit")) } else { Ok(length) }
}

fn complete(append: Bytes, len: usize) -> Result<Unpacked, Malformed> {
    if append.len() != len {
        return Err(Malformed("packed append: length mismatch"));
    }
    Ok(Unpacked::Complete(append))
}

impl Unpacker {
    pub(crate) fn new() -> io::Result<Self> {
        let mut decoder = Decoder::new()?;
        decoder.set_parameter(DParameter::WindowLogMax(ZSTD_WINDOW_LOG))?;
        Ok(Unpacker { decoder, deltas: DeltaDecoder::default() })
    }

    /// The unpacked size of a packed append. Fails if it exceeds `max`.
    pub(crate) fn size(packed: &Bytes, max: usize) -> Result<usize, Malformed> {
        let mut packed = packed.clone();
        match take(&mut packed)? {
            [0] if packed.len() <= max => Ok(packed.len()),
            [0] => Err(Malformed("packed append: exceeds the size limit")),
            [_] => take_length(&mut packed, max),
        }
    }

    /// Unpacks one append. Appends must be unpacked in the order in which they arrived.
    pub(crate) fn unpack(&mut self, mut packed: Bytes, max: usize) -> Result<Unpacked, Malformed> {
        let [form] = take(&mut packed)?;
        if form == 0 {
            return Ok(Unpacked::Complete(packed));
        }
        if form & !(COMPRESSED | ABRIDGED | DELTA_ENCODED) != 0 {
            return Err(Malformed("packed append: unknown form"));
        }
        let len = take_length(&mut packed, max)?;
        let digest = if form & ABRIDGED != 0 { Some(take(&mut packed)?) } else { None };
        if form & COMPRESSED != 0 {
            let content = take_length(&mut packed, MAX_COMPRESSED_BYTES)?;
            packed = self.decompress(&packed, content)?;
        }
        if form == COMPRESSED {
            return complete(packed, len);
        }
        // The pieces since the last abridged one.
        let mut decoded = BytesMut::with_capacity(if digest.is_some() { 0 } else { len });
        let (mut pieces, mut remaining) = (Vec::new(), len);
        while !packed.is_empty() {
            let [kind] = take(&mut packed)?;
            let length = take_length(&mut packed, usize::MAX)?;
            if length > packed.len() {
                return Err(Malformed("packed append: truncated piece"));
            }
            let (piece, before) = (packed.split_to(length), decoded.len());
            match kind {
                PLAIN_PIECE if length <= remaining => decoded.put_slice(&piece),
                ABRIDGED_PIECE if digest.is_some() => {
                    pieces.extend([(false, decoded.split().freeze()), (true, piece)]);
                    continue;
                }
                DELTA_PIECE => match self.deltas.decode(piece, remaining, &mut decoded) {
                    Ok(()) => {}
                    Err(DeltaError::WrongBase) => return Ok(Unpacked::WrongBase),
                    Err(DeltaError::Malformed(what)) => return Err(Malformed(what)),
                },
                _ => return Err(Malformed("packed append: invalid piece")),
            }
            remaining -= decoded.len() - before;
        }
        let Some(digest) = digest else { return complete(decoded.freeze(), len) };
        pieces.push((false, decoded.freeze()));
        Ok(Unpacked::Abridged(Abridged { len, digest, pieces }))
    }

    fn decompress(&mut self, compressed: &[u8], len: usize) -> Result<Bytes, Malformed> {
        let corrupt = |_| Malformed("packed append: invalid zstd data");
        let mut all = BytesMut::with_capacity(len);
        let mut input = InBuffer::around(compressed);
        let mut piece = [0; 16 << 10];
        loop {
            let mut output = OutBuffer::around(&mut piece[..]);
            let before = input.pos();
            self.decoder.run(&mut input, &mut output).map_err(corrupt)?;
            let decoded = output.as_slice();
            if decoded.len() > len - all.len() {
                return Err(Malformed("packed append: longer than its declared length"));
            }
            all.put_slice(decoded);
            if decoded.is_empty() && input.pos() == before {
                break;
            }
        }
        if all.len() != len || input.pos() != compressed.len() {
            return Err(Malformed("packed append: shorter than its declared length"));
        }
        Ok(all.freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A packer that abridges a leading run of 7s to its length. A command that begins with `page` ends with one.
    fn packer(is_far: bool) -> Packer {
        let abridge = |command: &Bytes| {
            let sevens = command.iter().take_while(|byte| **byte == 7).count();
            (sevens >= MIN_ABRIDGED_BYTES / 2)
                .then(|| [&(sevens as u32).to_le_bytes()[..], &command[sevens..]].concat().into())
        };
        let round_trip = if is_far { COMPRESSION_MIN_RTT } else { COMPRESSION_MIN_RTT / 2 };
        let find_pages = |command: &Bytes| {
            command.starts_with(b"page").then(|| PageLayout { file: 1, page_size: 512, pages: vec![1] })
        };
        let packer = Packer::new(move || round_trip, Box::new(abridge), Box::new(find_pages));
        Packer { slow_samples: MIN_SLOW_SAMPLES - 1, ..packer }
    }

    fn complete(abridged: &Bytes, max: usize) -> Option<Bytes> {
        let (sevens, rest) = abridged.split_first_chunk::<4>()?;
        let sevens = u32::from_le_bytes(*sevens) as usize;
        (sevens <= max).then(|| [&vec![7; sevens][..], rest].concat().into())
    }

    fn unpack(unpacker: &mut Unpacker, packed: Bytes, max: usize) -> Option<Bytes> {
        assert!(Unpacker::size(&packed, max).unwrap() <= max);
        match unpacker.unpack(packed, max).unwrap() {
            Unpacked::Complete(append) => Some(append),
            Unpacked::Abridged(abridged) => abridged.restore(complete),
            Unpacked::WrongBase => None,
        }
    }

    /// Slightly changed pages compress well. Long appends, and appends to near peers, are sent unchanged.
    #[test]
    fn appends_round_trip() {
        let (mut far, mut near, mut unpacker) = (packer(true), packer(false), Unpacker::new().unwrap());
        let mut page: Vec<u8> = (0..8192u32).map(|n| ((n * n) >> 7) as u8).collect();
        let mut sent = Vec::new();
        for n in 0..200u8 {
            page[usize::from(n) * 8] = n;
            let append = vec![Bytes::copy_from_slice(&[n; 60]), Bytes::copy_from_slice(&page)];
            let packed = Bytes::from(far.pack(append.clone()).unwrap().concat());
            sent.push(packed.len());
            assert_eq!(unpack(&mut unpacker, packed, 10_000).unwrap(), append.concat());
        }
        assert!(sent[1..].iter().all(|len| *len < 150), "{sent:?}");
        for (packer, len) in [(&mut near, 100), (&mut far, MAX_COMPRESSED_BYTES + 1)] {
            let packed = packer.pack(vec![vec![8; len].into()]).unwrap().concat();
            assert_eq!(packed.len(), len + 1);
            assert_eq!(unpack(&mut unpacker, packed.into(), len).unwrap(), vec![8; len]);
        }
    }

    #[test]
    fn known_content_is_abridged() {
        let command = [vec![7; 3 * MIN_ABRIDGED_BYTES], b"new".to_vec()].concat();
        let append = vec![Bytes::from_static(b"head"), command.clone().into(), Bytes::from_static(b"tail")];
        let pieces: [&[u8]; 3] = [b"\0\x04\0\0\0head", b"\x01\x07\0\0\0\0\0\x03\0new", b"\0\x04\0\0\0tail"];
        let len = (length(&append) as u32).to_le_bytes();
        let documented = [&[2][..], &len, &digest(&append), &pieces.concat()].concat();
        assert_eq!(packer(false).pack(append.clone()).unwrap().concat(), documented);
        for is_far in [false, true] {
            let packed = Bytes::from(packer(is_far).pack(append.clone()).unwrap().concat());
            let restored = unpack(&mut Unpacker::new().unwrap(), packed.clone(), 4 * MIN_ABRIDGED_BYTES);
            assert_eq!(restored.unwrap(), append.concat());
            // Restoring fails if the peer has different content, or none.
            let abridged =
                || match Unpacker::new().unwrap().unpack(packed.clone(), 4 * MIN_ABRIDGED_BYTES).unwrap() {
                    Unpacked::Abridged(abridged) => abridged,
                    other => panic!("{other:?}"),
                };
            let other =
                |_: &Bytes, _| Some([vec![6; 3 * MIN_ABRIDGED_BYTES], b"new".to_vec()].concat().into());
            assert_eq!(abridged().restore(other), None);
            assert_eq!(abridged().restore(|_, _| None), None);
            assert_eq!(abridged().restore(|_, max| Some(vec![7; max + 1].into())), None);
        }
    }

    #[test]
    fn pages_are_sent_as_deltas_and_need_their_base() {
        let append = vec![Bytes::from_static(b"head"), [&b"page"[..], &[8; 512]].concat().into()];
        let (mut packer, mut unpacker) = (packer(false), Unpacker::new().unwrap());
        let [first, second] = [(); 2].map(|()| Bytes::from(packer.pack(append.clone()).unwrap().concat()));
        assert!(second.starts_with(b"\x04\x08\x02\0\0\0\x04\0\0\0head\x02\x22\0\0\0") && second.len() == 53);
        assert_eq!(Unpacker::new().unwrap().unpack(second.clone(), 520), Ok(Unpacked::WrongBase));
        for packed in [first, second.clone()] {
            assert_eq!(unpack(&mut unpacker, packed, 520).unwrap(), append.concat());
        }
        for len in [519u32, 521] {
            let wrong_length = [&[DELTA_ENCODED][..], &len.to_le_bytes(), &second[5..]].concat();
            assert!(unpacker.unpack(wrong_length.into(), 1000).is_err(), "{len}");
        }
    }

    #[test]
    fn wrong_or_excessive_lengths_are_refused() {
        let packed = packer(true).pack(vec![vec![8; 100_000].into()]).unwrap().concat();
        let unpack = |packed: Vec<u8>, max| Unpacker::new().unwrap().unpack(packed.into(), max);
        assert!(
            matches!(unpack(packed.clone(), 100_000), Ok(Unpacked::Complete(all)) if all.len() == 100_000)
        );
        assert!(unpack(packed.clone(), 99_999).is_err());
        for at in [1, 5] {
            for size in [0u32, 99_999, 100_001, u32::MAX] {
                let mut wrong_length = packed.clone();
                wrong_length[at..at + 4].copy_from_slice(&size.to_le_bytes());
                assert!(unpack(wrong_length, usize::MAX).is_err(), "{size} at {at}");
            }
        }
        for bytes in [&[][..], &[8], &[4], &[1], &[1, 0, 0, 0], &[2, 0, 0, 0, 0]] {
            assert!(unpack(bytes.to_vec(), usize::MAX).is_err(), "{bytes:?}");
        }
    }

    /// Two appends as the first release of this format packed them.
    #[test]
    fn golden_packed_appends() {
        const PACKED: [&[u8]; 2] = [
            &[
                1, 38, 0, 0, 0, 38, 0, 0, 0, 40, 181, 47, 253, 0, 88, 4, 1, 0, 192, 112, 97, 103, 101, 32,
                49, 44, 32, 112, 97, 103, 101, 32, 50, 51, 52, 44, 32, 112, 97, 103, 101, 32, 53, 2, 0, 32,
                11, 203, 138, 18,
            ],
            &[1, 38, 0, 0, 0, 38, 0, 0, 0, 60, 0, 0, 8, 54, 1, 0, 210, 163, 128],
        ];
        let mut unpacker = Unpacker::new().unwrap();
        for (packed, page) in PACKED.into_iter().zip(["5", "6"]) {
            let append = format!("page 1, page 2, page 3, page 4, page {page}");
            assert_eq!(unpack(&mut unpacker, Bytes::from_static(packed), 100).unwrap(), append);
        }
    }

    proptest! {
        #[test]
        fn appends_round_trip_in_any_chunking(
            appends in proptest::collection::vec(
                proptest::collection::vec(
                    (0usize..3, proptest::collection::vec(any::<u8>(), 0..3000)),
                    0..4,
                ),
                0..12,
            ),
            is_far in any::<bool>(),
        ) {
            let (mut packer, mut unpacker) = (packer(is_far), Unpacker::new().unwrap());
            for chunks in appends {
                let prefixes = [Vec::new(), vec![7; MIN_ABRIDGED_BYTES], b"page".to_vec()];
                let chunks: Vec<Bytes> =
                    chunks.into_iter().map(|(prefix, rest)| [&prefixes[prefix][..], &rest].concat().into()).collect();
                let original = chunks.concat();
                let packed = packer.pack(chunks).unwrap().concat();
                prop_assert_eq!(unpack(&mut unpacker, packed.into(), original.len()).unwrap(), original);
            }
        }
    }
}
