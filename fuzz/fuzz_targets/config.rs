//! Users and credentials: `node/crates/server/src/api/fuzzing/users.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quire_node_server::api::fuzzing::users::run(data));
