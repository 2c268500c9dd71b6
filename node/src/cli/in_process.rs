//! A node inside the calling process, for tests of the HTTP API.
//!
//! Unlike `quire node`, it installs no logger, panic hook or signal handler, and has no socket for apps. It
//! registers the VFS `quire`, so the process must not load the extension, whose VFS has the same name.

use super::configure::configure;
use crate::args::{Cli, CliCommand};
use anyhow::{bail, ensure};
use clap::Parser as _;
use quire_node_server::start::{self, Http};
use tokio::runtime::Builder;

/// Runs a node with the flags of `quire node` on this thread until `shutdown` completes. Its HTTP threads
/// remain until the process ends.
pub fn run(flags: &[String], shutdown: impl Future) -> anyhow::Result<()> {
    let args = ["quire", "node"].into_iter().chain(flags.iter().map(String::as_str));
    let CliCommand::Node(args) = Cli::try_parse_from(args)?.command else { bail!("not the flags of a node") };
    let config = configure(*args)?;
    ensure!(config.auth.is_none() && config.https.is_none(), "users and HTTPS need a node process");
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let http = Http { auth: None, tls: None };
        let server = start::start(config, http).await?;
        let result = tokio::select! {
            error = server.failed() => Err(error.into()),
            _ = shutdown => Ok(()),
        };
        start::stop(server, None).await;
        result
    });
    // Leak the runtime: writers on other threads may still wait on its timers, which panic after a shutdown.
    std::mem::forget(runtime);
    result
}
