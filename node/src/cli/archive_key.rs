//! `quire archive-key`: generates the key of an encrypted archive.

use quire_node_archive::key::{KEY_VARIABLE, generate};
use std::process::ExitCode;

/// Prints a new key as a line for an environment file.
pub fn run() -> ExitCode {
    println!("{KEY_VARIABLE}={}", generate());
    eprintln!(
        "Keep a copy of this key outside the cluster and its bucket: without it, nobody can restore the archive."
    );
    ExitCode::SUCCESS
}
