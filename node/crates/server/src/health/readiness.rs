//! The body of `/readyz`: one line for each check, as `[+]node ok` or `[-]leader not known`.

use std::fmt;

/// The check that a quorum confirms a leader.
pub(crate) const LEADER_CHECK: &str = "leader";

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckResult {
    Passed,
    Failed,
    /// It has failed, but the node still counts as ready.
    Tolerated,
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CheckResult::Passed => "[+]",
            CheckResult::Failed => "[-]",
            CheckResult::Tolerated => "[!]",
        })
    }
}

#[derive(Debug)]
struct CheckLine {
    result: CheckResult,
    check: &'static str,
    /// What follows the check's name. It may quote names and paths.
    detail: String,
}

/// The checks of one response, in their order.
#[derive(Debug, Default)]
pub(crate) struct Readiness(Vec<CheckLine>);

impl Readiness {
    /// Adds a check, which has failed if there is a fault.
    pub(crate) fn check(&mut self, check: &'static str, fault: Option<String>) {
        self.push(check, fault, CheckResult::Failed);
    }

    /// Adds a check of one database or app.
    pub(crate) fn check_named(&mut self, check: &'static str, name: &str, fault: Option<String>) {
        let result = if fault.is_some() { CheckResult::Failed } else { CheckResult::Passed };
        self.0.push(CheckLine {
            result,
            check,
            detail: format!("{name} {}", fault.as_deref().unwrap_or("ok")),
        });
    }

    /// Adds a check whose fault leaves the node ready.
    pub(crate) fn tolerate(&mut self, check: &'static str, fault: Option<String>) {
        self.push(check, fault, CheckResult::Tolerated);
    }

    fn push(&mut self, check: &'static str, fault: Option<String>, on_fault: CheckResult) {
        self.0.push(match fault {
            Some(detail) => CheckLine { result: on_fault, check, detail },
            None => CheckLine { result: CheckResult::Passed, check, detail: "ok".into() },
        });
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.0.iter().all(|line| line.result != CheckResult::Failed)
    }

    /// The whole body.
    pub(crate) fn with_reasons(&self) -> String {
        self.0
            .iter()
            .map(|CheckLine { result, check, detail }| format!("{result}{check} {detail}\n"))
            .collect()
    }

    /// A body that only says which kinds of checks have failed.
    pub(crate) fn without_reasons(&self) -> String {
        let mut checks = Vec::from_iter(self.0.iter().map(|line| (line.result, line.check)));
        checks.dedup();
        let word = |result| if result == CheckResult::Passed { "ok" } else { "failed" };
        checks.into_iter().map(|(result, check)| format!("{result}{check} {}\n", word(result))).collect()
    }
}

/// Whether a body of `/readyz`, of any version, says that no leader is confirmed.
pub fn lacks_leader(body: &str) -> bool {
    let failed = format!("{}{LEADER_CHECK}", CheckResult::Failed);
    body.lines().any(|line| line.starts_with(&failed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_reasons_can_be_left_out() {
        let mut readiness = Readiness::default();
        readiness.check("node", None);
        readiness.tolerate("archive", Some("s3://b".into()));
        assert!(readiness.is_ready());
        readiness.check_named("database", "ann", Some("is fenced".into()));
        readiness.check_named("database", "bob", Some("/a\n[-]bob".into()));
        readiness.check_named("app", "shop", None);
        assert!(!readiness.is_ready());
        assert_eq!(
            readiness.with_reasons(),
            "[+]node ok\n[!]archive s3://b\n[-]database ann is fenced\n[-]database bob /a\n[-]bob\n[+]app shop ok\n"
        );
        assert_eq!(
            readiness.without_reasons(),
            "[+]node ok\n[!]archive failed\n[-]database failed\n[+]app ok\n"
        );
    }

    #[test]
    fn a_missing_leader_is_read_from_both_forms() {
        for fault in [None, Some("not known".to_owned())] {
            let mut readiness = Readiness::default();
            readiness.check("node", Some("is stopping".into()));
            readiness.check(LEADER_CHECK, fault.clone());
            for body in [readiness.with_reasons(), readiness.without_reasons()] {
                assert_eq!(lacks_leader(&body), fault.is_some(), "{body}");
            }
        }
    }
}
