//! The delta encoding of pages: `raft/src/fuzzing/delta.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_raft::fuzzing::delta::run(data));
