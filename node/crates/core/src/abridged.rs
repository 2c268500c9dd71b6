//! Abridges a command: pages that the receiving node has in another database are sent by reference.
//!
//! | part | |
//! |---|---|
//! | u64 | id of the other database |
//! | segments | each a reference (u32 first page, u32 page count) or a literal (u32 0, u32 length, that many bytes) |

use super::command::DbId;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quire_vfs::format::PageNo;
use std::sync::Arc;

/// The pages of the database that an abridged command refers to.
pub trait PageSource {
    /// The size of a page, in bytes.
    fn page_size(&self) -> usize;
    /// Fills `out` with consecutive pages, starting at `first`. Returns false if they can't be read.
    fn read(&self, first: PageNo, out: &mut [u8]) -> bool;
}

/// Abridges a command that ends with the images of `pages`. Pages marked `true` are identical in `database`, and are
/// replaced by references.
pub fn abridge(database: DbId, command: &[u8], pages: &[(PageNo, bool)], page_size: usize) -> Bytes {
    let (head, images) = command.split_at(command.len() - pages.len() * page_size);
    let mut out = BytesMut::with_capacity(head.len() + 64);
    out.put_u64_le(database.0);
    let put_literal = |out: &mut BytesMut, bytes: &[u8]| {
        out.put_u32_le(0);
        out.put_u32_le(bytes.len() as u32);
        out.put_slice(bytes);
    };
    put_literal(&mut out, head);
    let is_same_range = |(a, a_is_shared): &(PageNo, bool), (b, b_is_shared): &(PageNo, bool)| {
        a_is_shared == b_is_shared && (!a_is_shared || a.0 + 1 == b.0)
    };
    let mut rest = images;
    for range in pages.chunk_by(is_same_range) {
        let (images, after) = rest.split_at(range.len() * page_size);
        rest = after;
        match range[0] {
            (first, true) => {
                out.put_u32_le(first.0);
                out.put_u32_le(range.len() as u32);
            }
            (_, false) => put_literal(&mut out, images),
        }
    }
    out.freeze()
}

/// Restores the full command, reading referenced pages through `open`. Returns `None` if a page is missing, the input
/// is malformed, or the command would exceed `max` bytes.
pub fn complete<P: PageSource>(
    mut abridged: Bytes,
    max: usize,
    open: impl FnOnce(DbId) -> Option<Arc<P>>,
) -> Option<Bytes> {
    let pages = open(DbId(abridged.try_get_u64_le().ok()?))?;
    let mut out = BytesMut::new();
    while abridged.has_remaining() {
        let (first, count) = (abridged.try_get_u32_le().ok()?, abridged.try_get_u32_le().ok()? as usize);
        let len = if first == 0 { count } else { count.checked_mul(pages.page_size())? };
        if len > max - out.len() {
            return None;
        }
        if first == 0 {
            let bytes = abridged.get(..len)?;
            out.put_slice(bytes);
            abridged.advance(len);
            continue;
        }
        let start = out.len();
        out.resize(start + len, 0);
        if !pages.read(PageNo(first), &mut out[start..]) {
            return None;
        }
    }
    Some(out.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SIZE: usize = 16;

    /// Each page is filled with its number.
    struct Numbers;

    impl PageSource for Numbers {
        fn page_size(&self) -> usize {
            SIZE
        }

        fn read(&self, first: PageNo, out: &mut [u8]) -> bool {
            (first.0..).zip(out.chunks_mut(SIZE)).for_each(|(page, image)| image.fill(page as u8));
            first.0 < 200
        }
    }

    proptest! {
        #[test]
        fn an_abridged_command_round_trips(
            head in proptest::collection::vec(any::<u8>(), 0..50),
            pages in proptest::collection::btree_map(1u32..200, any::<bool>(), 0..60),
        ) {
            let pages: Vec<_> = pages.into_iter().map(|(page, has)| (PageNo(page), has)).collect();
            let image = |&(page, has): &(PageNo, bool)| vec![if has { page.0 as u8 } else { 255 }; SIZE];
            let command = [head, pages.iter().flat_map(image).collect()].concat();
            let abridged = abridge(DbId(7), &command, &pages, SIZE);
            let open = |id| (id == DbId(7)).then(|| Arc::new(Numbers));
            prop_assert_eq!(complete(abridged.clone(), command.len(), open).unwrap(), command.clone());
            if let Some(too_small) = command.len().checked_sub(1) {
                prop_assert_eq!(complete(abridged.clone(), too_small, open), None);
            }
            prop_assert_eq!(complete(abridged, command.len(), |_| None::<Arc<Numbers>>), None);
        }
    }
}
