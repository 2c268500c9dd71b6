//! The steps from a SQLite file to a database's content.

use crate::{LoadError, Stop, indexes, sqlite, sqlite_or_stopped};
use quire_node_engine::db::own_writer::{GateLog, GateResponses};
use quire_node_util::limits::free_disk_bytes;
use quire_vfs::format::PageSize;
use quire_vfs::gate::proto::Outcome;
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, ErrorCode};
use std::path::Path;
use std::time::{Duration, Instant};

/// Besides the staged file, a load needs this multiple of the file's size: one copy each in the log, the WAL and the
/// database file.
pub const SPACE_FACTOR: u64 = 3;
/// How long a load waits for the write lock.
pub const WRITE_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of pages that each backup step copies.
const PAGES_PER_STEP: i32 = 256;

/// Fails if the disk of `path` has less free space than this.
pub fn check_space(path: &Path, need: u64) -> Result<(), LoadError> {
    let free = free_disk_bytes(path)?;
    if need > free { Err(LoadError::NoSpace { need, free }) } else { Ok(()) }
}

/// Fails if the disk of `path` lacks the space to load `bytes` bytes into a database.
pub fn check_space_to_copy(path: &Path, bytes: u64) -> Result<(), LoadError> {
    check_space(path, SPACE_FACTOR.saturating_mul(bytes))
}

/// Runs `PRAGMA quick_check` on a file.
pub fn check_pages(connection: &mut Connection, stop: &Stop) -> Result<(), LoadError> {
    stop.watch(connection).map_err(sqlite("checking the file"))?;
    // Skip CHECK constraints, as they may call functions that only the app defines.
    let ignore = connection.pragma_update(None, "ignore_check_constraints", true);
    ignore.map_err(sqlite("checking the file"))?;
    match indexes::quick_check(connection) {
        Ok(None) => Ok(()),
        Ok(Some(result)) => {
            // Unreferenced pages lose no rows, so suggest a repair.
            let hint =
                if result.contains("never used") { "; VACUUM in SQLite's shell repairs it" } else { "" };
            Err(LoadError::Corrupt(format!("corrupt: {}{hint}", result.replace('\n', " "))))
        }
        Err(error) => match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                Err(LoadError::Corrupt(format!("corrupt: {error}")))
            }
            // The schema needs functions, collations or modules that only the app defines.
            Some(ErrorCode::Unknown) => {
                tracing::warn!("the file being loaded can't be checked completely: {error}");
                Ok(())
            }
            _ => Err(sqlite_or_stopped("checking the file", stop)(error)),
        },
    }
}

/// Writes a database to a new file with this page size.
pub fn convert(from: &Connection, target_size: PageSize, into: &Path, stop: &Stop) -> Result<(), LoadError> {
    from.pragma_update(None, "page_size", target_size.get()).map_err(sqlite("converting the file"))?;
    let what = "converting the file to the database's page size";
    if let Some(index) = indexes::reordered_by_vacuum(from).map_err(sqlite_or_stopped(what, stop))? {
        return Err(LoadError::Reordered(index));
    }
    from.execute("VACUUM INTO ?", [into.to_string_lossy()]).map_err(sqlite_or_stopped(what, stop))?;
    Ok(())
}

/// What a copy may overwrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overwrite {
    /// Any content.
    Anything,
    /// Only a database that is empty under the write lock.
    IfEmpty,
}

/// Copies the database of `from` over the database of `to`, in one transaction. Both must have the same page size.
pub fn copy(
    from: &Connection,
    (mut to, gate_log): (Connection, GateLog),
    overwrite: Overwrite,
    stop: &Stop,
) -> Result<(), LoadError> {
    let name =
        to.path().and_then(|path| Path::new(path).file_stem()).unwrap_or_default().display().to_string();
    let mut may_write = overwrite == Overwrite::Anything;
    let backup = Backup::new(from, &mut to).map_err(sqlite("beginning to write"))?;
    let deadline = Instant::now() + WRITE_LOCK_TIMEOUT;
    loop {
        if let Some(why) = stop.reason() {
            return Err(LoadError::Stopped(why.into()));
        }
        // A step of no pages only takes the write lock.
        let pages = if may_write { PAGES_PER_STEP } else { 0 };
        match backup.step(pages).map_err(|error| write_failure(&error, gate_log.take()))? {
            StepResult::Done => return Ok(()),
            StepResult::More
                if may_write || gate_log.take().granted_pages.is_some_and(|pages| pages <= 1) =>
            {
                may_write = true
            }
            StepResult::More => return Err(LoadError::NotEmpty(name)),
            _ if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(20)),
            _ => {
                let why = gate_log.take().refusal.map(|refusal| refusal.to_string());
                let why = why.unwrap_or_else(|| "another writer holds the lock; try again".into());
                return Err(LoadError::Refused(why));
            }
        }
    }
}

/// Classifies the SQLite error of a failed write, using the gate's responses.
pub fn write_failure(error: &rusqlite::Error, responses: GateResponses) -> LoadError {
    match (responses.outcome, responses.refusal) {
        (Some(Outcome::Unknown(why)), _) => LoadError::Unknown(why),
        (Some(Outcome::Committed(index)), _) => LoadError::Unknown(format!(
            "it is committed at index {index}, but not yet visible on this node: {error}"
        )),
        (Some(Outcome::Refused(why)), _) => LoadError::Refused(why),
        (None, Some(refusal)) => LoadError::Refused(refusal.to_string()),
        (None, None) => LoadError::Refused(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A load that may have committed is never reported as having changed nothing.
    #[test]
    fn an_unknown_outcome_is_not_a_refusal() {
        let error = || rusqlite::Error::InvalidQuery;
        let failure = |outcome| {
            write_failure(&error(), GateResponses { outcome: Some(outcome), ..GateResponses::default() })
        };
        for outcome in [Outcome::Unknown("the leader is gone".into()), Outcome::Committed(7)] {
            let why = failure(outcome);
            assert!(matches!(why, LoadError::Unknown(_)), "{why}");
            assert!(why.to_string().contains("unknown") && !why.to_string().contains("nothing"), "{why}");
        }
        // The word "unknown" in a refusal doesn't make it an unknown outcome.
        let why = failure(Outcome::Refused("an unknown database".into()));
        assert!(matches!(why, LoadError::Refused(_)), "{why}");
        let why = write_failure(&error(), GateResponses::default());
        assert!(matches!(why, LoadError::Refused(_)), "{why}");
    }
}
