//! Files in a node's directory. The first byte selects the file. If the second is odd, checksums are corrected first.
//!
//! The encoding of the identity is canonical. The checks of the other files are in the `fuzzing` modules of their crates.

use quire_node_engine::fuzzing::files;
use quire_node_engine::node::identity::Identity;
use quire_raft::fuzzing::recovered;

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&[what, fix_checksums], body)) = data.split_first_chunk::<2>() else { return };
    let mut bytes = body.to_vec();
    let fix_checksums = fix_checksums % 2 == 1;
    match what % 5 {
        0 => files::manifest(&mut bytes, fix_checksums),
        1 => files::side(&mut bytes, fix_checksums),
        2 => files::incoming(crate::scratch(), &mut bytes, fix_checksums),
        3 => identity(&bytes),
        _ => recovered::run(bytes, fix_checksums),
    }
}

fn identity(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    match Identity::decode(text) {
        Ok(identity) => assert_eq!(identity.encode(), text),
        Err(error) => {
            assert!(error.to_string().contains("under a new id"), "the error names no remedy: {error}")
        }
    }
}
