//! Raft's wire format: `raft/src/fuzzing/wire.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_raft::fuzzing::wire::run(data));
