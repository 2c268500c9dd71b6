//! Runners up to 0.5.0 report some facts only in the words of a message. Those words no longer change, and this is the only
//! module that reads them. Such runners also report some hints as faults.

use crate::revert::REVERT_REQUESTED;
use crate::{AppFault, ExitCause, ExitRecord, RunReport, SPECIAL_FILE, SkippedFile};
use quire_node_core::faults::{FaultCause, Severity};

/// Whether a runner of 0.3.0 can't read its app's files, as a later version has converted them.
pub(crate) fn is_too_old_for_files(run: &RunReport) -> bool {
    let problem = run.files.as_ref().and_then(|files| files.problem.as_ref());
    run.version.is_none() && problem.is_some_and(|why| why.contains("belongs to a newer Quire"))
}

/// See [`SkippedFile::is_special`].
pub(crate) fn is_special(file: &SkippedFile) -> bool {
    file.is_special || file.reason == SPECIAL_FILE
}

/// See [`ExitRecord::cause`].
pub(crate) fn exit_cause(exit: &ExitRecord) -> ExitCause {
    if exit.reason == REVERT_REQUESTED { ExitCause::Revert } else { exit.cause }
}

/// See [`AppFault::level`].
pub(crate) fn level(fault: &AppFault) -> Severity {
    match (fault.cause, fault.level) {
        (FaultCause::StrayFiles, Severity::Warning) => Severity::Ok,
        (cause, _) if cause.severity() == Severity::Ok => Severity::Ok,
        (_, level) => level,
    }
}
