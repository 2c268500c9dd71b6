//! Harnesses of the fuzz targets. Each module's header states what it checks beyond the absence of panics.
//!
//! A harness that needs private items is in the `fuzzing` module of their crate, which exists only with `--cfg fuzzing`.

pub mod node_files;
pub mod peer_proto;
pub mod request_options;
pub mod rows;
pub mod sql_script;
pub mod transaction;
pub mod wal_model;

#[allow(dead_code, reason = "`wal_model` uses only some of the VFS's test helpers")]
#[path = "../../vfs/tests/all/common.rs"]
mod common;
#[path = "../../tests/src/skip.rs"]
mod skip;

/// A directory for this process, in memory if possible. libFuzzer exits without running destructors, so the directories of
/// earlier processes are removed here.
fn scratch() -> &'static std::path::Path {
    static SCRATCH: std::sync::OnceLock<std::path::PathBuf> = std::sync::OnceLock::new();
    SCRATCH.get_or_init(|| {
        let memory = std::path::Path::new("/dev/shm");
        let root = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() }.join("quire-fuzz");
        for old in std::fs::read_dir(&root).into_iter().flatten().flatten() {
            if !std::path::Path::new("/proc").join(old.file_name()).exists() {
                let _ = std::fs::remove_dir_all(old.path());
            }
        }
        let ours = root.join(std::process::id().to_string());
        std::fs::create_dir_all(&ours).expect("a scratch directory");
        ours
    })
}
