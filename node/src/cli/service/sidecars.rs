//! The workers and jobs of an app's file. The app's unit lists them, so that the next installation knows which to remove.

use super::syntax::{MARK, SIDECARS};
use super::systemd::{execute, is_active, systemctl};
use super::unit::{self, UnitTemplate};
use super::{UNIT_DIR, is_foreign, read, set_unit, unit_name};
use crate::args::SidecarSpec;
use anyhow::Context as _;
use quire_node_terminal::print_line;
use std::path::Path;

/// The units of a worker or a job.
#[derive(Clone, Debug)]
pub(super) struct SidecarPlan {
    /// Its name in the cluster.
    pub name: String,
    /// `None` for a worker.
    pub schedule: Option<String>,
    pub run_flags: Vec<String>,
    pub service: UnitFile,
    /// `None` for a worker.
    pub timer: Option<UnitFile>,
}

#[derive(Clone, Debug)]
pub(super) struct UnitFile {
    pub name: String,
    pub text: String,
}

impl SidecarPlan {
    pub(super) fn new(
        app: &str,
        spec: &SidecarSpec,
        template: UnitTemplate<'_>,
    ) -> anyhow::Result<SidecarPlan> {
        let (name, flags, run_flags) = (spec.full_name(app), spec.config(app)?, spec.arguments(app));
        let service = match spec.schedule {
            Some(_) => template.job(&name, &flags, &run_flags),
            None => template.service(&name, &flags, &run_flags),
        };
        let service = UnitFile { name: unit_name(&name), text: format!("{MARK}{service}") };
        let timer = spec
            .schedule
            .as_ref()
            .map(|it| UnitFile { name: timer_name(&name), text: unit::timer(&name, it) });
        Ok(SidecarPlan { name, schedule: spec.schedule.clone(), run_flags, service, timer })
    }

    pub(super) fn units(&self) -> impl Iterator<Item = &UnitFile> {
        [&self.service].into_iter().chain(&self.timer)
    }

    /// The unit that starts it.
    pub(super) fn enabled_unit(&self) -> &str {
        &self.timer.as_ref().unwrap_or(&self.service).name
    }

    pub(super) fn check_schedule(&self) -> anyhow::Result<()> {
        let Some(schedule) = &self.schedule else { return Ok(()) };
        let advice = || {
            format!(
                "the schedule of {}: give a value of OnCalendar, such as \"03:15\" or \"*:0/5\"",
                self.name
            )
        };
        execute("systemd-analyze", &["calendar", "--", schedule]).map(drop).with_context(advice)
    }
}

fn timer_name(job: &str) -> String {
    format!("quire-{job}.timer")
}

/// The list in an app's unit; `None` if no file has defined the app.
pub(super) fn installed(app: &str) -> anyhow::Result<Option<Vec<SidecarSpec>>> {
    let path = Path::new(UNIT_DIR).join(unit_name(app));
    let text = read(&path)?.unwrap_or_default();
    let Some(json) = text.lines().find_map(|line| line.strip_prefix(SIDECARS)) else { return Ok(None) };
    serde_json::from_str(json)
        .with_context(|| format!("{}: delete its unreadable line {SIDECARS:?}", path.display()))
}

/// Stops and removes an app's installed workers and jobs, except for those in `kept`.
pub(super) fn remove_others(app: &str, kept: &[SidecarPlan]) -> anyhow::Result<()> {
    for old in installed(app)?.unwrap_or_default() {
        let (name, is_job) = (old.full_name(app), old.schedule.is_some());
        if kept.iter().any(|new| new.name == name && new.schedule.is_some() == is_job) {
            continue;
        }
        remove_unit(&timer_name(&name))?;
        remove_unit(&unit_name(&name))?;
        if is_job {
            print_line!("removed the job {name}; once no machine has it, run `quire app remove {name}`");
        } else {
            print_line!("removed the worker {name}; once no machine has it, run `quire app remove {name}`");
        }
    }
    Ok(())
}

/// Has systemd forget the timers that are changed or stopped. It would count their schedules from their earlier activation, and so
/// run a job at once whose time has passed since. Only a reload without the timer's file clears that.
pub(super) fn forget_changed_timers(sidecars: &[SidecarPlan]) -> anyhow::Result<()> {
    let mut needs_reload = false;
    for UnitFile { name, text } in sidecars.iter().flat_map(|sidecar| &sidecar.timer) {
        if read(&Path::new(UNIT_DIR).join(name))?.as_ref() != Some(text) || !is_active(name)? {
            remove_unit(name)?;
            needs_reload = true;
        }
    }
    if needs_reload {
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Stops and removes a unit, if this command has written it.
fn remove_unit(unit: &str) -> anyhow::Result<()> {
    if read(&Path::new(UNIT_DIR).join(unit))?.is_some() && !is_foreign(unit)? {
        systemctl(&["disable", "--quiet", "--now", unit])?;
        set_unit(unit, None)?;
    }
    Ok(())
}
