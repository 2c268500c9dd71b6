//! Asks for a password.

use anyhow::{Context as _, ensure};
use std::io::{BufRead, IsTerminal, Read as _, stdin};

/// More than a password that fits into an HTTP header.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// Reads a password from standard input, without echo at a terminal.
pub fn ask(prompt: &str) -> anyhow::Result<String> {
    let input = stdin();
    let mut line = String::new();
    if input.is_terminal() {
        line = crate::confirm::read_line(prompt, false)?.context("cancelled")?;
    } else {
        let mut limited = input.lock().take(MAX_LINE_BYTES);
        limited.read_line(&mut line).context("can't read a password from standard input")?;
        ensure!(
            limited.limit() > 0,
            "the password is too long: give one line of under {MAX_LINE_BYTES} bytes"
        );
    }
    let password = line.trim_end_matches(['\n', '\r']);
    ensure!(!password.is_empty(), "the password must not be empty");
    Ok(password.to_owned())
}
