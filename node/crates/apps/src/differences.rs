//! How a standby differs from the active machine. The app may need none of it, so these are hints.

use crate::{AppFault, RunReport};
use quire_node_core::faults::FaultCause;

/// How many missing variables are named.
const MAX_NAMED: usize = 5;

pub(crate) fn between(active: &RunReport, standby: &RunReport) -> Vec<AppFault> {
    let mut hints = Vec::new();
    let mut add = |cause: FaultCause, problem: String, remedy: &str| {
        hints.push(AppFault { cause, level: cause.severity(), problem, remedy: Some(remedy.into()) });
    };
    if let (Some(expected), Some(own)) = (&active.definition, &standby.definition)
        && expected != own
    {
        let problem = "its definition differs from the active machine's".into();
        add(FaultCause::DefinitionDiffers, problem, "Use the same file or flags on all machines");
    }
    // A release from `--release` has no path. A pin and a failed start have findings of their own.
    let paths = active.release_path.as_ref().zip(standby.release_path.as_ref());
    if let Some((expected, own)) = paths.or(active.release.as_ref().zip(standby.release.as_ref()))
        && expected != own
        && !active.is_pinned
        && !standby.has_failed_to_start
    {
        let problem = format!("it has release {own}, but the active machine runs {expected}");
        add(FaultCause::ReleaseDiffers, problem, "Finish the deploy, or deploy the running release there");
    }
    if let (Some(expected), Some(own)) = (&active.variables, &standby.variables)
        && !expected.is_subset(own)
    {
        let names = Vec::from_iter(expected.difference(own).take(MAX_NAMED).map(String::as_str)).join(", ");
        let problem = format!("it lacks variables that the active machine has, such as {names}");
        add(FaultCause::VariablesMissing, problem, "Add them to the app's environment file there");
    } else if let (Some(expected), Some(own)) = (&active.variables_digest, &standby.variables_digest)
        && expected != own
        && !active.is_pinned
    {
        let problem = "its variables differ from those that the app runs with".into();
        let remedy = "Unless that is intended, give all machines the same environment file, and move the app";
        add(FaultCause::VariablesDiffer, problem, remedy);
    }
    hints
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_differences_are_named() {
        let run = |definition: &str, names: &[&str]| RunReport {
            definition: Some(definition.into()),
            variables: Some(names.iter().map(ToString::to_string).collect()),
            ..RunReport::default()
        };
        let active = run("a", &["PORT", "SECRET_KEY"]);
        assert_eq!(between(&active, &run("a", &["DEBUG", "PORT", "SECRET_KEY"])), []);
        assert_eq!(between(&active, &RunReport::default()), []);
        let [definition, variables] = between(&active, &run("b", &["PORT"])).try_into().unwrap();
        assert_eq!(definition.cause, FaultCause::DefinitionDiffers);
        assert!(variables.problem.ends_with("such as SECRET_KEY"), "{variables}");
    }

    #[test]
    fn another_release_and_other_values_are_named() {
        let run = |release: &str, digest: &str| RunReport {
            release: Some(release.into()),
            variables_digest: Some(digest.into()),
            ..RunReport::default()
        };
        let causes =
            |standby| Vec::from_iter(between(&run("1", "a"), &standby).iter().map(|hint| hint.cause));
        assert_eq!(causes(run("1", "a")), []);
        assert_eq!(causes(run("2", "b")), [FaultCause::ReleaseDiffers, FaultCause::VariablesDiffer]);
    }
}
