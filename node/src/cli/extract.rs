//! `quire db extract`: writes a file or directory of an app as of a point in time, or from a backup.

use super::{configure, display};
use crate::args::ExtractArgs;
use anyhow::{Context as _, bail};
use quire_node_apps::printable;
use quire_node_files::extract::{Extracted, Extraction};
use quire_node_terminal::{confirm, time};
use quire_node_util::user_files::check_self_contained;
use std::process::ExitCode;

pub(super) fn run(args: &ExtractArgs) -> anyhow::Result<ExitCode> {
    let extraction = match (&args.backup, &args.app, &args.at) {
        (Some(backup), ..) => {
            check_self_contained(backup).with_context(|| backup.display().to_string())?;
            Extraction::from_backup(backup, &args.path)?
        }
        (None, Some(app), Some(at)) => {
            let data_dir = args.data_dir.clone().map_or_else(configure::default_app_data_dir, Ok)?;
            Extraction::from_archive(&data_dir, app, &time::resolve("--at", at)?, &args.path)?
        }
        _ => bail!("give --app and --at, or --backup"),
    };
    let to = std::path::absolute(args.output.as_ref().unwrap_or(&args.path))?;
    confirm::ask_if_destructive(args.confirm, || {
        (args.force && to.exists()).then(|| format!("This replaces existing files at {}.", to.display()))
    })?;
    let Extracted { written, existing } = extraction.write(&to, args.force)?;
    println!("Wrote {} to {}.", display::count(written, "file"), printable(&to.to_string_lossy()));
    if let Some(first) = existing.first() {
        let others =
            if existing.len() > 1 { format!(" and {} more", existing.len() - 1) } else { String::new() };
        bail!(
            "kept the existing {}{others}; replace with --force, or choose another path with --output",
            first.display()
        );
    }
    Ok(ExitCode::SUCCESS)
}
