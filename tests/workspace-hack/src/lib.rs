//! Cargo chooses a dependency's features by the packages that a command selects, so `cargo test -p CRATE` would compile
//! many dependencies a second time. This empty crate turns on all features that the workspace uses.
//!
//! The other crates have it as a dev-dependency only, so `cargo install` and the packages get none of these features.
//! `.ci/run lints` names the dependencies that are missing from the manifest.
