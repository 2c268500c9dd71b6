//! Splits a byte stream into frames: a u32 length and that many bytes. Sans-io.
//!
//! Memory is allocated in step with the bytes that arrive ([`PREALLOCATE_BYTES`]), not by the length that the peer
//! claims.

use bytes::{Buf, Bytes, BytesMut};

/// The maximum number of bytes to allocate ahead of the data.
pub(crate) const PREALLOCATE_BYTES: usize = 1 << 20;
/// The size of a frame's length prefix.
const PREFIX_BYTES: usize = 4;

/// A frame's length prefix exceeds the receiver's limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("frame of {length} bytes exceeds the limit of {max}")]
pub(crate) struct FrameTooLong {
    length: usize,
    max: usize,
}

/// Bytes that were received and not yet consumed.
#[derive(Debug, Default)]
pub(crate) struct Buffer(BytesMut);

impl Buffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// How many more bytes must arrive until `n` are buffered.
    pub(crate) fn missing(&self, n: usize) -> usize {
        n.saturating_sub(self.0.len())
    }

    /// Adds bytes that have arrived. `missing` is how many are still expected, including these.
    pub(crate) fn push(&mut self, chunk: &[u8], missing: usize) {
        // The bytes are copied only once: the frame is later split off this buffer.
        self.0.reserve(missing.min(PREALLOCATE_BYTES.max(self.0.len())).max(chunk.len()));
        self.0.extend_from_slice(chunk);
    }

    /// Consumes the first `N` bytes, if they have arrived.
    pub(crate) fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let head = self.0.first_chunk::<N>().copied()?;
        self.0.advance(N);
        Some(head)
    }

    /// How many bytes must be buffered for [`Buffer::frame`] to return a frame. Fails if the frame is longer than
    /// `max`.
    pub(crate) fn wanted(&self, max: usize) -> Result<usize, FrameTooLong> {
        let Some(length) = self.0.first_chunk::<PREFIX_BYTES>() else { return Ok(PREFIX_BYTES) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > max {
            return Err(FrameTooLong { length, max });
        }
        Ok(PREFIX_BYTES + length)
    }

    /// The length of the next frame, if its prefix has arrived.
    pub(crate) fn length(&self, max: usize) -> Result<Option<usize>, FrameTooLong> {
        Ok(self.wanted(max)?.checked_sub(PREFIX_BYTES).filter(|_| self.0.len() >= PREFIX_BYTES))
    }

    /// The next frame, if it is complete.
    pub(crate) fn frame(&mut self, max: usize) -> Result<Option<Bytes>, FrameTooLong> {
        let wanted = self.wanted(max)?;
        if self.0.len() < wanted || self.0.len() < PREFIX_BYTES {
            return Ok(None);
        }
        self.0.advance(PREFIX_BYTES);
        Ok(Some(self.0.split_to(wanted - PREFIX_BYTES).freeze()))
    }

    /// Allocated bytes.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn capacity(&self) -> usize {
        self.0.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_reassembled_from_any_chunking() {
        let stream = [&9u32.to_le_bytes()[..], b"unanimous", &0u32.to_le_bytes(), &2u32.to_le_bytes(), b"ab"];
        let stream = stream.concat();
        for piece in 1..=stream.len() {
            let (mut buffer, mut found) = (Buffer::default(), Vec::new());
            for chunk in stream.chunks(piece) {
                buffer.push(chunk, chunk.len());
                while let Some(frame) = buffer.frame(9).unwrap() {
                    found.push(frame);
                }
            }
            assert_eq!(found, [&b"unanimous"[..], b"", b"ab"], "pieces of {piece}");
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn a_length_alone_takes_no_memory_and_one_above_the_limit_is_refused() {
        let mut buffer = Buffer::default();
        buffer.push(&(1u32 << 30).to_le_bytes(), 4);
        assert!(
            buffer
                .wanted(1 << 20)
                .unwrap_err()
                .to_string()
                .contains("1073741824 bytes exceeds the limit of 1048576")
        );
        assert_eq!(buffer.length(1 << 30), Ok(Some(1 << 30)));
        buffer.push(b"x", (1 << 30) - 1);
        assert!(buffer.capacity() <= 2 * PREALLOCATE_BYTES, "{}", buffer.capacity());
        assert_eq!(buffer.frame(1 << 30), Ok(None));
    }
}
