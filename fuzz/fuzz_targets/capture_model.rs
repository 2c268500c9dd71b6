//! What SQLite writes to the WAL, captured, against a model of the file: `vfs/src/capture/model.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_vfs::capture::model::run(data));
