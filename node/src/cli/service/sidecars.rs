//! The workers and jobs of an app's file. The app's unit lists them, so that the next installation knows which to remove.

use super::syntax::{MARK, SIDECARS};
use super::systemd::{execute, systemctl};
use super::unit::{self, UnitTemplate};
use super::{UNIT_DIR, is_foreign, read, set_unit, unit_name};
use crate::args::SidecarSpec;
use crate::cli::print_line;
use anyhow::Context as _;
use std::path::Path;

/// The units of a worker or a job.
#[derive(Clone, Debug)]
pub(super) struct SidecarPlan {
    /// Its name in the cluster.
    pub name: String,
    /// `None` for a worker.
    pub schedule: Option<String>,
    pub run_flags: Vec<String>,
    /// The name and the text of each.
    pub units: Vec<(String, String)>,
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
        let mut units = vec![(unit_name(&name), format!("{MARK}{service}"))];
        if let Some(schedule) = &spec.schedule {
            units.push((timer_name(&name), unit::timer(&name, schedule)));
        }
        Ok(SidecarPlan { name, schedule: spec.schedule.clone(), run_flags, units })
    }

    /// The unit that starts it.
    pub(super) fn enabled_unit(&self) -> String {
        if self.schedule.is_some() { timer_name(&self.name) } else { unit_name(&self.name) }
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
        for unit in [timer_name(&name), unit_name(&name)] {
            if read(&Path::new(UNIT_DIR).join(&unit))?.is_some() && !is_foreign(&unit)? {
                systemctl(&["disable", "--quiet", "--now", &unit])?;
                set_unit(&unit, None)?;
            }
        }
        if is_job {
            print_line!("removed the job {name}");
        } else {
            print_line!("removed the worker {name}; once no machine has it, run `quire app remove {name}`");
        }
    }
    Ok(())
}
