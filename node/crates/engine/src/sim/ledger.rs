//! What apps write. A database lists the ids of its transactions, and so holds its full history.
//!
//! | page | content |
//! |---|---|
//! | 1, 2 | SQLite's header, and the trunk of its freelist |
//! | 3 | the number of listed transactions |
//! | 4 | a flag. A transaction that only toggles it isn't listed, so the database can return to an earlier content |
//! | 5 | written once |
//! | 6 to 9 | noise |
//! | from 10 | the list |
//!
//! For SQLite the pages from 3 on are free, so the file passes `integrity_check` whatever they contain.

use quire_vfs::format::PageNo;
use std::collections::BTreeMap;
use std::ops::Range;

/// Size of a page.
pub(crate) const PAGE: u32 = 512;
const HEADER: PageNo = PageNo(1);
const TRUNK: PageNo = PageNo(2);
const COUNT: PageNo = PageNo(3);
const FLAG: PageNo = PageNo(4);
const NOISE: Range<u32> = 6..10;
/// Pages that apps never read. An app that reads a corrupt page may write it back, which no node can prevent.
pub(super) const UNREAD: Range<u32> = 5..10;
const LIST: u32 = 10;
const PER_PAGE: u64 = PAGE as u64 / 8;

/// What a transaction reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) ids: Vec<u64>,
    pub(crate) flag: bool,
}

impl Content {
    /// Reads a database of `pages` pages.
    pub(crate) fn read(mut page_of: impl FnMut(PageNo) -> Vec<u8>, pages: u32) -> Content {
        Content { flag: pages >= LIST && page_of(FLAG)[0] & 1 == 1, ids: read(page_of, pages) }
    }
}

/// The ids of the transactions in a database of `pages` pages.
pub(crate) fn read(mut page_of: impl FnMut(PageNo) -> Vec<u8>, pages: u32) -> Vec<u64> {
    if pages < LIST {
        return Vec::new();
    }
    let word = |page: &[u8], n: u64| u64::from_le_bytes(page[n as usize * 8..][..8].try_into().unwrap());
    // Clamp the count to the list's capacity, as the page may contain anything.
    let count = word(&page_of(COUNT), 0).min(u64::from(pages.saturating_sub(LIST - 1)) * PER_PAGE);
    let mut ids = Vec::new();
    let mut page = Vec::new();
    for n in 0..count {
        if n % PER_PAGE == 0 {
            page = page_of(PageNo(LIST + (n / PER_PAGE) as u32));
        }
        ids.push(word(&page, n % PER_PAGE));
    }
    ids
}

/// The pages that the transaction `id` changes, when it follows `count` listed transactions. The bits of `noise` select
/// further pages to write.
pub(crate) fn append(
    mut page_of: impl FnMut(PageNo) -> Vec<u8>,
    pages: u32,
    count: u64,
    id: u64,
    noise: u64,
) -> BTreeMap<PageNo, Vec<u8>> {
    let mut changed = BTreeMap::new();
    let is_new = pages < LIST;
    let mut counter = if is_new { vec![0; PAGE as usize] } else { page_of(COUNT) };
    counter[..8].copy_from_slice(&(count + 1).to_le_bytes());
    changed.insert(COUNT, counter);
    // Often rewrite the flag page unchanged: nodes leave such pages out of the entry.
    if is_new || noise & 1 == 1 {
        changed.insert(FLAG, if is_new { vec![0; PAGE as usize] } else { page_of(FLAG) });
    }
    for page in UNREAD {
        if is_new || NOISE.contains(&page) && noise >> page & 1 == 1 {
            changed.insert(PageNo(page), noise.to_le_bytes().repeat(PAGE as usize / 8));
        }
    }
    let entry = PageNo(LIST + (count / PER_PAGE) as u32);
    let mut list = if entry.0 > pages { vec![0; PAGE as usize] } else { page_of(entry) };
    list[(count % PER_PAGE) as usize * 8..][..8].copy_from_slice(&id.to_le_bytes());
    changed.insert(entry, list);
    if entry.0 > pages {
        changed.extend(grown(page_of(HEADER), entry.0));
    }
    changed
}

/// The page that a transaction writes to toggle the flag.
pub(crate) fn toggle(mut page_of: impl FnMut(PageNo) -> Vec<u8>) -> BTreeMap<PageNo, Vec<u8>> {
    let mut flag = page_of(FLAG);
    flag[0] ^= 1;
    BTreeMap::from([(FLAG, flag)])
}

/// The header and freelist of a database of `pages` pages (SQLite file format, 1.3 and 1.5).
fn grown(mut header: Vec<u8>, pages: u32) -> [(PageNo, Vec<u8>); 2] {
    for (at, value) in [(28, pages), (32, TRUNK.0), (36, pages - 1)] {
        header[at..at + 4].copy_from_slice(&value.to_be_bytes());
    }
    let words = [0, pages - 2].into_iter().chain(COUNT.0..=pages);
    let mut trunk: Vec<_> = words.flat_map(u32::to_be_bytes).collect();
    trunk.resize(PAGE as usize, 0);
    [(HEADER, header), (TRUNK, trunk)]
}
