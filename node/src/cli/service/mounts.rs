//! Makes a unit wait for the mounts of its paths.
//!
//! With `RequiresMountsFor=`, a unit stays down after its mount has failed once, as `Restart=` doesn't cover dependencies.
//! So a unit only wants its mounts, and each start checks them with `quire service mounted`.

use super::UNIT_DIR;
use super::syntax::{exec_word, path_word};
use super::systemd::execute;
use anyhow::{Context as _, ensure};
use quire_node_client::local_node::SERVICE_DIR;
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// Where systemd puts the units for `/etc/fstab`.
const GENERATED_UNIT_DIR: &str = "/run/systemd/generator";
const MAX_UNIT_NAME_BYTES: usize = 255;

/// The mount units that these paths may depend on, with their mount points.
fn units(paths: &[PathBuf]) -> BTreeMap<String, PathBuf> {
    let real = Vec::from_iter(paths.iter().filter_map(|path| real_path(path)));
    let all = paths.iter().chain(&real).flat_map(|path| path.ancestors());
    all.filter_map(|path| Some((unit_name(path)?, path.to_owned()))).collect()
}

/// Resolves a path's links, so that the result stays the same when the app creates that path or Quire imports it. The node's own
/// unit waits for its directory.
fn real_path(path: &Path) -> Option<PathBuf> {
    let databases = Path::new(SERVICE_DIR).join("db").canonicalize().ok();
    path.ancestors().find_map(|known| {
        let real = known
            .canonicalize()
            .ok()
            .filter(|real| databases.is_none() || real.parent() != databases.as_deref())?;
        Some(real.iter().chain(path.strip_prefix(known).ok()?).collect())
    })
}

/// Escapes a mount point as `systemd.unit(5)` describes. The root needs no unit.
fn unit_name(path: &Path) -> Option<String> {
    let names = path.components().skip(1).map(|it| (it != Component::ParentDir).then_some(it));
    let path = names.collect::<Option<PathBuf>>()?;
    let escape = |(at, &byte): (usize, &u8)| match byte {
        b'/' => "-".into(),
        _ if byte.is_ascii_alphanumeric() || b":_".contains(&byte) || byte == b'.' && at > 0 => {
            char::from(byte).into()
        }
        _ => format!("\\x{byte:02x}"),
    };
    let name =
        String::from_iter(path.as_os_str().as_encoded_bytes().iter().enumerate().map(escape)) + ".mount";
    (name != ".mount" && name.len() <= MAX_UNIT_NAME_BYTES).then_some(name)
}

/// The end of a unit's section `[Unit]`, and the beginning of `[Service]`. `flags` are those of the check.
pub(super) fn unit_lines(quire: &str, flags: &str, paths: &[PathBuf]) -> String {
    let units = Vec::from_iter(units(paths).into_keys()).join(" ");
    let paths = Vec::from_iter(paths.iter().map(|path| exec_word(&path.to_string_lossy()))).join(" ");
    let quire = path_word(quire);
    format!(
        "Wants={units}\nAfter={units}\n\n[Service]\nExecStartPre={quire} service mounted {flags}{paths}\n"
    )
}

/// Fails unless all that is configured for these paths is mounted, and this user can enter the first.
pub(super) fn check(paths: &[PathBuf]) -> anyhow::Result<()> {
    check_mounted(paths)?;
    paths
        .first()
        .map_or(Ok(()), |first| std::env::set_current_dir(first).with_context(|| first.display().to_string()))
}

pub(super) fn check_mounted(paths: &[PathBuf]) -> anyhow::Result<()> {
    // In a unit's sandbox, each writable directory is a mount point. Process 1 is outside it, but may be hidden.
    let process = if std::fs::File::open("/proc/1/mountinfo").is_ok() { 1 } else { std::process::id() };
    for (unit, path) in units(paths) {
        let is_configured =
            [UNIT_DIR, GENERATED_UNIT_DIR].iter().any(|dir| Path::new(dir).join(&unit).is_file());
        let path = path.to_string_lossy();
        ensure!(
            !is_configured
                || execute("/bin/findmnt", &["--task", &process.to_string(), "--mountpoint", &path]).is_ok(),
            "{path} is not mounted: mount it, or remove it from /etc/fstab and run `systemctl daemon-reload`"
        );
    }
    Ok(())
}
