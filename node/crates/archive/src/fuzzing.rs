//! The harness of the fuzz target `archive_files` (`fuzz/`): it decodes arbitrary bytes, as a corrupt store may return
//! them. The first byte selects an LTX file, its page index or a journal.
//!
//! Invariant: in an accepted LTX file, page numbers ascend and don't exceed the database size.

use crate::format::{journal, ltx};

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&mode, body)) = data.split_first() else { return };
    match mode % 3 {
        0 => drop(pages(body)),
        1 => drop(ltx::read_index(body)),
        _ => drop(transactions(body)),
    }
}

fn pages(body: &[u8]) -> Result<(), ltx::LtxError> {
    let (mut decoder, mut last) = (ltx::LtxDecoder::default(), 0);
    for bytes in body.chunks(97) {
        decoder.push(bytes);
        while let Some((page, image)) = decoder.page()? {
            assert!(page.0 > last && image.len() >= 512);
            last = page.0;
        }
    }
    assert!(decoder.header()?.is_none_or(|header| last <= header.pages));
    decoder.finish()
}

fn transactions(body: &[u8]) -> Result<(), journal::JournalError> {
    let mut decoder = journal::JournalDecoder::new()?;
    for bytes in body.chunks(97) {
        decoder.push(bytes);
        while decoder.read()?.is_some() {}
    }
    decoder.finish()
}
