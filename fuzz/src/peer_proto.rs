//! Messages between nodes above Raft: lease requests, forwarded SQL, frames of a transfer and abridged commands. The first
//! byte selects the decoder.
//!
//! An abridged command never expands beyond its limit. The other checks are in the `fuzzing` modules of their crates.

use bytes::Bytes;
use quire_node_core::abridged;
use quire_node_engine::fuzzing::peer;
use quire_node_server::api::fuzzing::forward;
use quire_vfs::format::PageNo;
use std::sync::Arc;

/// A database of empty pages.
struct Zeros;

impl abridged::PageSource for Zeros {
    fn page_size(&self) -> usize {
        512
    }

    fn read(&self, first: PageNo, out: &mut [u8]) -> bool {
        assert!(first.0 > 0 && out.len() % 512 == 0);
        true
    }
}

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&what, body)) = data.split_first() else { return };
    let bytes = Bytes::copy_from_slice(body);
    match what % 10 {
        0 => peer::lease_request(bytes),
        1 => peer::lease_response(bytes),
        2 => forward::request(bytes),
        3 => forward::response(bytes),
        7 => forward::consent_request(bytes),
        8 => forward::consent(bytes),
        9 => {
            // The limit holds whatever the length fields contain.
            let max = body.len() * 16;
            let full = abridged::complete(bytes, max, |id| (id.0 % 2 == 1).then(|| Arc::new(Zeros)));
            assert!(full.is_none_or(|full| full.len() <= max));
        }
        4 => peer::transfer_request(bytes),
        5 => peer::offer(bytes),
        _ => peer::pages(body),
    }
}
