//! A log directory: `raft/src/fuzzing/log.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_raft::fuzzing::log::run(data));
