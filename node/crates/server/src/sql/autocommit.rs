//! Classifies the outcome of SQL that runs in autocommit mode, where each statement commits separately.

use super::connect::GateResponses;
use super::run::Failure;
use super::writer::WriteError;
use quire_vfs::gate::proto::{Outcome, Refusal, RefusalCode};
use rusqlite::ErrorCode;

/// How a run in autocommit mode ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AutocommitResult {
    /// The SQL has a result, which may be an SQL error. Holds the log index if it committed.
    Done(Option<u64>),
    /// Some statements committed, the last at this index, and then a statement failed.
    Partial(u64, String),
    /// The SQL had no effect; another attempt may succeed.
    NoEffect(String),
    /// The SQL has no result: this node is not the leader, or the outcome is unknown.
    Failed(WriteError),
}

/// Combines SQLite's result with the gate's responses. After the first commit, the SQL must not be retried,
/// and the result must not claim that nothing changed.
pub(super) fn classify(
    result: Result<(), Failure>,
    responses: GateResponses,
    is_single_statement: bool,
) -> AutocommitResult {
    let GateResponses { refusal, outcome, committed, .. } = responses;
    if let Some(Outcome::Unknown(why)) = outcome {
        return AutocommitResult::Failed(WriteError::Unknown(why));
    }
    let Err(failure) = result else { return AutocommitResult::Done(committed) };
    match committed {
        Some(_) if is_single_statement && failure.may_keep_rows() && !failure.aborts_transaction => {
            return AutocommitResult::Done(committed);
        }
        Some(index) if is_single_statement => {
            return AutocommitResult::Failed(WriteError::Unknown(committed_but_not_visible(
                index,
                &failure.message,
            )));
        }
        Some(index) => {
            let why = match outcome {
                Some(Outcome::Refused(why)) => why,
                _ => refusal.map_or(failure.message, |refusal| refusal.message),
            };
            return AutocommitResult::Partial(
                index,
                format!("{why}; the SQL before that is committed, up to index {index}"),
            );
        }
        None => {}
    }
    let is_busy = failure.code == Some(ErrorCode::DatabaseBusy);
    match (outcome, refusal) {
        (Some(Outcome::Refused(why)), _) => AutocommitResult::NoEffect(why),
        (None, Some(Refusal { code: RefusalCode::NotLeader, message, .. })) if is_busy => {
            AutocommitResult::Failed(WriteError::NotLeader(message))
        }
        (None, Some(refusal)) if is_busy => AutocommitResult::NoEffect(refusal.message),
        (None, None) if is_busy => AutocommitResult::NoEffect(failure.message),
        _ => AutocommitResult::Done(None),
    }
}

/// The error for a commit that SQLite could not publish on this node.
pub(super) fn committed_but_not_visible(index: u64, error: &str) -> String {
    format!("it is committed at index {index}, but not yet visible on this node: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(message: &str) -> Result<(), Failure> {
        let mut failure = Failure::new(message);
        failure.code = Some(ErrorCode::DatabaseBusy);
        Err(failure)
    }

    fn not_leader() -> Option<Refusal> {
        Some(Refusal::new(RefusalCode::NotLeader, "node 1 does not lead"))
    }

    #[test]
    fn a_constraint_violation_that_commits_rows_is_the_result_of_its_statement() {
        let mut failure = Failure::new("UNIQUE constraint failed");
        failure.code = Some(ErrorCode::ConstraintViolation);
        let outcome = Some(Outcome::Committed(7));
        let responses = GateResponses { refusal: None, outcome, committed: Some(7), granted_pages: None };
        assert_eq!(classify(Err(failure), responses, true), AutocommitResult::Done(Some(7)));
    }

    #[test]
    fn partially_committed_sql_is_neither_retried_nor_reported_as_unchanged() {
        let refused = || Some(Outcome::Refused("the leader has changed".into()));
        let partial = |responses: GateResponses, why: &str| {
            let AutocommitResult::Partial(7, message) =
                classify(busy("database is locked"), responses, false)
            else {
                panic!("{why}");
            };
            assert!(message.contains(why) && message.contains("is committed, up to index 7"), "{message}");
        };
        let committed = Some(7);
        partial(
            GateResponses { refusal: None, outcome: refused(), committed, granted_pages: None },
            "the leader has changed",
        );
        let outcome = || Some(Outcome::Committed(7));
        partial(
            GateResponses { refusal: not_leader(), outcome: outcome(), committed, granted_pages: None },
            "does not lead",
        );
        partial(
            GateResponses { refusal: None, outcome: outcome(), committed, granted_pages: None },
            "database is locked",
        );
        // A single statement that committed, but could not be published.
        let responses = GateResponses { refusal: None, outcome: outcome(), committed, granted_pages: None };
        assert!(matches!(
            classify(busy("x"), responses, true),
            AutocommitResult::Failed(WriteError::Unknown(_))
        ));
        let outcome = Some(Outcome::Unknown("gone".into()));
        let responses = GateResponses { refusal: None, outcome, committed, granted_pages: None };
        assert_eq!(
            classify(busy("x"), responses, false),
            AutocommitResult::Failed(WriteError::Unknown("gone".into()))
        );
        // Nothing committed: retry, on this node or another.
        let responses =
            GateResponses { refusal: None, outcome: refused(), committed: None, granted_pages: None };
        assert_eq!(
            classify(busy("x"), responses, false),
            AutocommitResult::NoEffect("the leader has changed".into())
        );
        let responses =
            GateResponses { refusal: not_leader(), outcome: None, committed: None, granted_pages: None };
        let expected = AutocommitResult::Failed(WriteError::NotLeader("node 1 does not lead".into()));
        assert_eq!(classify(busy("x"), responses, false), expected);
        assert_eq!(
            classify(busy("x"), GateResponses::default(), true),
            AutocommitResult::NoEffect("x".into())
        );
        assert_eq!(
            classify(Err(Failure::new("its own")), GateResponses::default(), true),
            AutocommitResult::Done(None)
        );
        let responses = GateResponses {
            refusal: None,
            outcome: Some(Outcome::Committed(7)),
            committed,
            granted_pages: None,
        };
        assert_eq!(classify(Ok(()), responses, false), AutocommitResult::Done(committed));
    }
}
