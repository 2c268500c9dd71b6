//! `quire passwd`: hashes a password for the `--auth` file.

use anyhow::{Context as _, ensure};
use quire_node_server::api::auth;
use std::io::{BufRead, IsTerminal, Read as _, stdin};
use std::process::ExitCode;

/// More than a password that fits into an HTTP header.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// Reads a password, and prints its hash.
pub fn run() -> anyhow::Result<ExitCode> {
    let password = ask("Password: ")?;
    println!("{}", auth::hash(&password).map_err(anyhow::Error::msg)?);
    Ok(ExitCode::SUCCESS)
}

/// Reads a password from standard input, without echo at a terminal.
pub(super) fn ask(prompt: &str) -> anyhow::Result<String> {
    let input = stdin();
    let mut line = String::new();
    if input.is_terminal() {
        line = super::confirm::read_line(prompt, false)?.context("cancelled")?;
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
