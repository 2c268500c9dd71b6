//! Files of an archive: `node/crates/archive/src/fuzzing.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_node_archive::fuzzing::run(data));
