//! `quire init`: watches an app, and writes its file.

use super::display::line;
use crate::args::InitArgs;
use anyhow::{Context as _, ensure};
use nix::unistd::{AccessFlags, access};
use quire_node_util::user_files;
use std::path::Path;
use std::process::ExitCode;

const FILE: &str = "quire.toml";

pub(super) fn run(args: &InitArgs) -> anyhow::Result<ExitCode> {
    check_writable(args)?;
    let proposal = quire_node_run::init::observe(&args.app)?;
    // Minutes may have passed.
    check_writable(args)?;
    user_files::write(Path::new(FILE), proposal.text.as_bytes()).context(FILE)?;
    for warning in &proposal.warnings {
        eprintln!("quire: warning: {}", line(warning));
    }
    eprintln!(
        "quire: wrote {FILE}. Read it, as it may be incomplete. Then: `quire run --file {FILE}`, or `quire service install \
         --file {FILE}`. Once a standby is ready, rehearse a failover with `quire app move {}`",
        proposal.app
    );
    Ok(ExitCode::SUCCESS)
}

fn check_writable(args: &InitArgs) -> anyhow::Result<()> {
    let exists = user_files::find(Path::new(FILE)).context(FILE)?.is_some();
    ensure!(args.force || !exists, "{FILE} exists; add --force to overwrite it");
    access(".", AccessFlags::W_OK)
        .with_context(|| format!("can't write {FILE} here; run this as the directory's owner"))
}
