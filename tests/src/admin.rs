//! The command line.

use crate::deadline::OutputInTime as _;
use crate::programs;
use serde_json::Value;
use std::process::{Command, Output};

/// Runs `quire` with these arguments.
pub fn quire(args: &[&str]) -> Output {
    Command::new(&programs().quire).args(args).output_in_time().unwrap()
}

/// Runs `quire`, which must succeed, and returns what it prints as JSON.
pub fn quire_json(args: &[&str]) -> Value {
    let output = quire(&[args, &["--json"]].concat());
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Runs `quire`, which must fail, and returns its stderr.
pub fn quire_fails(args: &[&str]) -> String {
    let output = quire(args);
    assert!(!output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stderr).unwrap()
}
