//! Bodies of HTTP requests for SQL: `node/crates/server/src/api/fuzzing/statements.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_node_server::api::fuzzing::statements::run(data));
