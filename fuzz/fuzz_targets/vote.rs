//! The vote file: `raft/src/fuzzing/vote.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_raft::fuzzing::vote::run(data));
