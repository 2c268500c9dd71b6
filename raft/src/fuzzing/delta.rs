//! Fuzzes the delta encoding of pages. The input is a stream of frames, which is used twice:
//!
//! - As deltas: no decoded command exceeds the limit.
//! - As changes of a few pages: each command survives a round trip.

use crate::net::buffer::Buffer;
use crate::net::delta::{DeltaDecoder, DeltaEncoder, PageLayout};
use bytes::{Bytes, BytesMut};

const MAX_BYTES: usize = 1 << 16;
const PAGE_BYTES: usize = 512;

/// Checks one input.
pub fn run(data: &[u8]) {
    let mut buffer = Buffer::default();
    buffer.push(data, data.len());
    let frames = Vec::from_iter(std::iter::from_fn(|| buffer.frame(MAX_BYTES).ok()?));
    decode(&frames);
    round_trip(&frames);
}

fn decode(deltas: &[Bytes]) {
    let mut decoder = DeltaDecoder::default();
    for delta in deltas {
        let mut command = BytesMut::new();
        // Few inputs have the right checksum, so an error doesn't end the stream here.
        let _ = decoder.decode(delta.clone(), MAX_BYTES, &mut command);
        assert!(command.len() <= MAX_BYTES);
    }
}

/// A change has a page's number, an offset, and the bytes to put there.
fn round_trip(changes: &[Bytes]) {
    let (mut encoder, mut decoder) = (DeltaEncoder::default(), DeltaDecoder::default());
    let mut images = [[0; PAGE_BYTES]; 4];
    for change in changes {
        let [page, offset, content @ ..] = &change[..] else { continue };
        let page = usize::from(*page) % images.len();
        for (byte, new) in images[page][2 * usize::from(*offset)..].iter_mut().zip(content) {
            *byte = *new;
        }
        let command = [content, &images[page]].concat();
        let layout = PageLayout { file: 1, page_size: PAGE_BYTES, pages: vec![page as u32] };
        let delta = encoder.encode(&command, &layout).expect("a short command is encoded");
        let mut decoded = BytesMut::new();
        decoder.decode(delta, command.len(), &mut decoded).expect("both caches are equal");
        assert_eq!(decoded, command);
    }
}
