//! Fuzzes Raft's frames and packed appends. The first byte selects the decoder.
//!
//! - Bodies (calls, appends, responses, memberships, snapshot offers): a decoded value survives a round trip, a missing
//!   or extra byte is rejected if the body is self-delimiting, and no count field causes an allocation out of
//!   proportion to the frame (`-malloc_limit_mb`).
//! - Streams: the frames match the length prefixes however the bytes are chunked, and a length prefix causes no large
//!   allocation before its bytes arrive.

use crate::encode;
use crate::net::buffer::{Buffer, PREALLOCATE_BYTES};
use crate::net::codec::{self as codec, Call, HELLO_BYTES};
use crate::net::pack::{Unpacked, Unpacker};
use bytes::Bytes;

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&selector, body)) = data.split_first() else { return };
    let bytes = Bytes::copy_from_slice(body);
    match selector % 11 {
        0 => frames(body),
        1 => {
            if let Some(head) = body.first_chunk::<HELLO_BYTES>()
                && let Ok((kind, from)) = codec::read_hello(*head)
            {
                assert_eq!(codec::hello(kind, from), *head);
            }
        }
        2 => check_round_trip(&bytes, true, |b| {
            codec::read_call(b).ok().map(|call| codec::call(&call).concat())
        }),
        3 => check_round_trip(&bytes, true, |b| {
            codec::read_append(b).ok().map(|append| codec::append(&append).concat())
        }),
        4 => check_round_trip(&bytes, true, |b| {
            codec::read_append_result(b).ok().map(|result| codec::append_result(result.as_ref()).to_vec())
        }),
        5 => check_round_trip(&bytes, true, |b| {
            let response = codec::read_vote_response(b).ok()?;
            Some(
                response
                    .map_or_else(codec::stopped_response, |response| codec::vote_response(&response))
                    .to_vec(),
            )
        }),
        6 => check_round_trip(&bytes, true, |b| {
            let response = codec::read_transfer_response(b).ok()?;
            Some(
                response
                    .map_or_else(codec::stopped_response, |response| codec::transfer_response(&response))
                    .to_vec(),
            )
        }),
        7 => check_round_trip(&bytes, true, |b| {
            let stored = encode::read_membership(b).ok()?;
            let at = stored.log_id().as_ref().map(crate::types::position);
            Some(encode::membership(at, stored.membership()).to_vec())
        }),
        8 => check_round_trip(&bytes, false, |b| {
            codec::read_offer(b).ok().map(|(vote, snapshot)| codec::offer(&vote, &snapshot).concat())
        }),
        10 => packed(&bytes),
        _ => {
            let is_self_delimiting =
                !matches!(codec::read_snapshot_reply(bytes.clone()), Ok(codec::SnapshotReply::Failed(_)));
            check_round_trip(&bytes, is_self_delimiting, |b| {
                codec::read_snapshot_reply(b).ok().map(|response| codec::snapshot_reply(&response).to_vec())
            });
        }
    }
    if selector % 11 == 2 {
        check_consecutive(&bytes);
    }
}

/// Checks a round trip through `reencode`, which decodes and encodes. A self-delimiting body must also be rejected with
/// a missing or an extra byte.
fn check_round_trip(bytes: &Bytes, is_self_delimiting: bool, reencode: impl Fn(Bytes) -> Option<Vec<u8>>) {
    let Some(first) = reencode(bytes.clone()) else { return };
    let second = reencode(Bytes::from(first.clone()));
    assert_eq!(second.as_deref(), Some(&first[..]), "what was encoded reads as the same");
    if is_self_delimiting {
        assert!(reencode(bytes.slice(..bytes.len() - 1)).is_none(), "truncated");
        assert!(reencode([&bytes[..], &[0]].concat().into()).is_none(), "trailing byte");
    }
}

/// Packed appends of one stream, each prefixed by its length: none exceeds its declared size or the limit.
fn packed(stream: &Bytes) {
    const MAX: usize = 1 << 16;
    let mut buffer = Buffer::default();
    buffer.push(stream, stream.len());
    let mut unpacker = Unpacker::new().unwrap();
    while let Ok(Some(frame)) = buffer.frame(MAX) {
        let size = Unpacker::size(&frame, MAX);
        match unpacker.unpack(frame, MAX) {
            Ok(Unpacked::Complete(append)) => assert_eq!(size.unwrap(), append.len()),
            Ok(Unpacked::Abridged(abridged)) => {
                assert!(size.unwrap() <= MAX);
                let full = abridged.restore(|command, max| (command.len() <= max).then(|| command.clone()));
                assert!(full.is_none_or(|full| full.len() <= MAX));
            }
            Ok(Unpacked::WrongBase) | Err(_) => return,
        }
    }
}

/// Checks that a decoded append has consecutive indexes, which the log store relies on.
fn check_consecutive(bytes: &Bytes) {
    let Ok(Call::Append(append)) = codec::read_call(bytes.clone()) else { return };
    let indexes: Vec<u64> = append.entries.iter().map(|entry| entry.log_id.index()).collect();
    assert!(indexes.windows(2).all(|two| two[0].checked_add(1) == Some(two[1])));
    let previous = append.prev_log_id.map(|id| id.index());
    assert!(indexes.first().is_none_or(|first| previous.is_none_or(|p| p.checked_add(1) == Some(*first))));
}

fn frames(data: &[u8]) {
    let Some((&[limit, size], stream)) = data.split_first_chunk::<2>() else { return };
    let max = usize::from(limit) * 8;
    let (mut expected, mut rest, mut refused) = (Vec::new(), stream, false);
    while let Some((length, tail)) = rest.split_first_chunk::<4>() {
        let length = u32::from_le_bytes(*length) as usize;
        refused = length > max;
        if refused || tail.len() < length {
            break;
        }
        expected.push(&tail[..length]);
        rest = &tail[length..];
    }
    let (mut buffer, mut found, mut error) = (Buffer::default(), Vec::new(), false);
    'stream: for chunk in stream.chunks(usize::from(size) + 1) {
        let missing = buffer.wanted(max).map_or(chunk.len(), |wanted| buffer.missing(wanted));
        buffer.push(chunk, missing);
        assert!(buffer.capacity() <= 2 * PREALLOCATE_BYTES + stream.len());
        loop {
            match buffer.frame(max) {
                Ok(Some(frame)) => found.push(frame),
                Ok(None) => break,
                Err(_) => {
                    error = true;
                    break 'stream;
                }
            }
        }
    }
    assert_eq!((found.len(), error), (expected.len(), refused));
    assert!(found.iter().zip(&expected).all(|(a, b)| a == b));
}
