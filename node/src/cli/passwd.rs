//! `quire passwd`: hashes a password for the `--auth` file.

use quire_node_server::api::auth;
use quire_node_terminal::password;
use std::process::ExitCode;

/// Reads a password, and prints its hash.
pub fn run() -> anyhow::Result<ExitCode> {
    let password = password::ask("Password: ")?;
    println!("{}", auth::hash(&password).map_err(anyhow::Error::msg)?);
    Ok(ExitCode::SUCCESS)
}
