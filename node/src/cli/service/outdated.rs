//! Decides which units an installation restarts.
//!
//! A unit is left alone only if it has its new text already, and has started after the last change of all that it starts from.
//! That needs no record of earlier installations, and so also holds after one that was interrupted.

use super::plan::ServicePlan;
use super::sidecars::SidecarPlan;
use super::unit::variables_file;
use super::{NODE_UNIT, UNIT_DIR, read, systemd, unit_name};
use crate::cli::configure::SERVICE_DIR;
use anyhow::Context as _;
use quire_node_apps::AppStartup;
use quire_node_util::files::is_absent;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

/// The node probes its archive before it says that an app works.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);

/// The names of the services and timers to restart. Call this before the app's units are written.
pub(super) fn units(plan: &ServicePlan, has_node_changed: bool) -> anyhow::Result<BTreeSet<String>> {
    let mut outdated = BTreeSet::new();
    let restarts_node = has_node_changed || !systemd::is_node_up()?;
    if restarts_node {
        outdated.insert(NODE_UNIT.into());
    }
    let restarts_app =
        restarts_node || !is_service_current(plan, &plan.app, &plan.app_unit, &plan.run_flags)?;
    if restarts_app {
        outdated.insert(unit_name(&plan.app));
    }
    for SidecarPlan { name, run_flags, service, timer, .. } in &plan.sidecars {
        match timer {
            Some(timer) if is_current(&timer.name, &timer.text, Vec::new())? => {}
            Some(timer) => _ = outdated.insert(timer.name.clone()),
            // A worker stops with its app anyway.
            None if !restarts_app && is_service_current(plan, name, &service.text, run_flags)? => {}
            None => _ = outdated.insert(service.name.clone()),
        }
    }
    Ok(outdated)
}

/// Whether an app or a worker works, and a restart would give it nothing new.
fn is_service_current(
    plan: &ServicePlan,
    name: &str,
    text: &str,
    run_flags: &[String],
) -> anyhow::Result<bool> {
    let directory = Path::new(&plan.directory);
    let mut inputs = vec![PathBuf::from(&plan.quire)];
    inputs.extend([name, plan.primary.as_ref().unwrap_or(&plan.app)].map(|it| variables_file(it).into()));
    let program = run_flags.iter().skip_while(|word| *word != "--").nth(1);
    inputs.extend(program.filter(|program| program.contains('/')).map(|program| directory.join(program)));
    // A deploy switches a link. The directory itself changes whenever the app creates a file.
    inputs.extend(directory.ancestors().filter(|path| path.is_symlink()).map(Path::to_owned));
    Ok(is_current(&unit_name(name), text, inputs)? && works(name))
}

fn works(app: &str) -> bool {
    let deadline = Instant::now() + VERDICT_TIMEOUT;
    loop {
        match quire_node_run::app_startup(Path::new(SERVICE_DIR), app).and_then(|node| node.startup) {
            Some(AppStartup::Running | AppStartup::Standby) => return true,
            Some(AppStartup::Waiting(_)) if Instant::now() < deadline => sleep(systemd::POLL_INTERVAL),
            _ => return false,
        }
    }
}

/// Whether a unit has this text, and has been active since its own files and these others last changed.
fn is_current(unit: &str, text: &str, mut inputs: Vec<PathBuf>) -> anyhow::Result<bool> {
    let path = Path::new(UNIT_DIR).join(unit);
    let Some(started) = systemd::active_since(unit)? else { return Ok(false) };
    if read(&path)?.as_deref() != Some(text) {
        return Ok(false);
    }
    let drop_ins = Path::new(UNIT_DIR).join(format!("{unit}.d"));
    inputs.extend(drop_ins.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
    inputs.push(path);
    for input in &inputs {
        for found in [input.symlink_metadata(), input.metadata()] {
            match found {
                Ok(found) if !found.is_dir() && changed_at(&found) >= started => return Ok(false),
                Err(error) if !is_absent(&error) => return Err(error).context(input.display().to_string()),
                _ => {}
            }
        }
    }
    Ok(true)
}

/// Unlike the time of modification, a copy can't preserve this one.
fn changed_at(file: &std::fs::Metadata) -> SystemTime {
    let since_1970 =
        Duration::new(file.ctime().try_into().unwrap_or(0), file.ctime_nsec().try_into().unwrap_or(0));
    SystemTime::UNIX_EPOCH + since_1970
}
