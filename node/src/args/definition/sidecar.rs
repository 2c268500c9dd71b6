//! The workers and jobs of an app's definition.

use clap::{Args as _, Command, FromArgMatches as _};
use quire_node_run::RunConfig;
use serde::{Deserialize, Serialize};

/// A worker or a job. Units and invitations store it as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SidecarSpec {
    /// The name of its table.
    pub name: String,
    /// Its own flags for `quire run`.
    pub flags: Vec<String>,
    pub command: Vec<String>,
    /// A job's value of `OnCalendar=`; `None` for a worker.
    pub schedule: Option<String>,
}

impl SidecarSpec {
    /// Its name in the cluster, where another app may have a worker of the same name.
    pub(crate) fn full_name(&self, app: &str) -> String {
        format!("{app}.{}", self.name)
    }

    /// The arguments of its `quire run`.
    pub(crate) fn arguments(&self, app: &str) -> Vec<String> {
        let mut words = vec![format!("--with={app}"), format!("--app={}", self.full_name(app))];
        if self.schedule.is_none() {
            words.push("--restart".into());
        }
        [words, self.flags.clone(), vec!["--".into()], self.command.clone()].concat()
    }

    /// The same, parsed.
    pub(crate) fn config(&self, app: &str) -> anyhow::Result<RunConfig> {
        let run = RunConfig::augment_args(Command::new("run").no_binary_name(true));
        Ok(RunConfig::from_arg_matches(&run.try_get_matches_from(self.arguments(app))?)?)
    }
}
