//! Intercepts some pragmas on replicated databases (`SQLITE_FCNTL_PRAGMA`): Quire's own, those that shape a new
//! database, and those that would break replication.
//!
//! Many apps set `journal_mode` or `locking_mode` on each connection, so these pragmas don't fail: they
//! return the unchanged mode, as SQLite does when it can't change a mode.
//!
//! SQLite runs an intercepted pragma when the statement is prepared, and prepares it again for each execution, so hosts
//! may cache the statement.

use super::connection::Connection;
use super::host::HostFile;
use super::reads::{ParseError, ReadLevel, parse_switch, parse_token};
use crate::format::PageSize;
use crate::format::database::AutoVacuum;
use crate::gate::proto::Refusal;

const PRAGMA_NAMES: &str = "quire_status, quire_leader, quire_index, quire_checksum, quire_barrier, quire_error, \
                    quire_reads[=LEVEL], quire_session[=TOKEN], quire_pipeline[=on|off]";

/// How to handle a pragma.
#[derive(Debug, PartialEq, Eq)]
pub enum PragmaResult {
    /// Let SQLite handle it.
    Pass,
    /// Return one row with this text.
    Row(String),
    /// Fail with this error.
    Error(PragmaError),
}

/// Why one of Quire's pragmas failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PragmaError {
    /// The value is invalid.
    #[error(transparent)]
    Value(#[from] ParseError),
    /// The node refused the request, or is unreachable.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The cluster has no leader, as far as the node knows.
    #[error("no leader is known to this node; try again")]
    NoLeader,
    /// This read-only pragma was given a value.
    #[error("{0} takes no value")]
    UnexpectedValue(String),
    /// Pipelining was requested after the connection's first read.
    #[error(
        "quire_pipeline must be turned on before the connection's first read; or use the URI parameter pipeline=on"
    )]
    TooLate,
    /// No pragma has this name.
    #[error("{0} is not a Quire pragma; use one of {PRAGMA_NAMES}")]
    Unknown(String),
}

/// What a pragma does to a database that doesn't exist yet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BeforeCreation {
    /// SQLite handles it.
    Pass,
    /// SQLite handles it, and the database will get this page size.
    PageSize(PageSize),
    /// It returns one row with this text.
    Row(&'static str),
    /// It needs the database.
    Create,
}

/// Classifies a pragma whose name is in lower case.
pub(super) fn before_creation(name: &str, value: Option<&str>) -> BeforeCreation {
    if let Some(mode) = forced_mode(name, value) {
        return BeforeCreation::Row(mode);
    }
    let page_size = value.and_then(|text| PageSize::new(text.parse().ok()?));
    match name {
        "page_size" => page_size.map_or(BeforeCreation::Pass, BeforeCreation::PageSize),
        "auto_vacuum" if value.and_then(auto_vacuum).is_some() => BeforeCreation::Create,
        "journal_mode" if value.is_none() => BeforeCreation::Row("wal"),
        "journal_mode" => BeforeCreation::Create,
        _ if name.starts_with("quire_") => BeforeCreation::Create,
        _ => BeforeCreation::Pass,
    }
}

/// Handles a pragma whose name is in lower case. `main` is the database's file.
pub(super) fn handle(
    connection: &mut Connection,
    main: HostFile,
    name: &str,
    value: Option<&str>,
) -> PragmaResult {
    if let Some(mode) = forced_mode(name, value) {
        return PragmaResult::Row(mode.to_owned());
    }
    let result = match (name, value.and_then(auto_vacuum)) {
        ("auto_vacuum", Some(mode)) => {
            connection.init_auto_vacuum(main, mode).map(|()| PragmaResult::Pass).map_err(PragmaError::from)
        }
        _ if name.starts_with("quire_") => run_quire_pragma(connection, name, value).map(PragmaResult::Row),
        _ => Ok(PragmaResult::Pass),
    };
    result.unwrap_or_else(PragmaResult::Error)
}

/// The mode that a value of `PRAGMA auto_vacuum` turns on (`getAutoVacuum`).
fn auto_vacuum(value: &str) -> Option<AutoVacuum> {
    match &*value.to_ascii_lowercase() {
        "1" | "full" => Some(AutoVacuum::Full),
        "2" | "incremental" => Some(AutoVacuum::Incremental),
        _ => None,
    }
}

fn run_quire_pragma(
    connection: &mut Connection,
    name: &str,
    value: Option<&str>,
) -> Result<String, PragmaError> {
    match (name, value) {
        ("quire_reads", None) => Ok(connection.reads().level().to_string()),
        ("quire_reads", Some(level)) => {
            let level: ReadLevel = level.parse()?;
            connection.reads().set_level(level);
            Ok(level.to_string())
        }
        ("quire_session", None) => Ok(connection.reads().token().to_string()),
        ("quire_session", Some(token)) => {
            connection.reads().join_session(parse_token(token)?);
            Ok(connection.reads().token().to_string())
        }
        ("quire_pipeline", value) => {
            if value.map(parse_switch).transpose()?.is_some_and(|is_on| !connection.request_pipelining(is_on))
            {
                return Err(PragmaError::TooLate);
            }
            Ok(if connection.is_pipelining() { "on" } else { "off" }.to_owned())
        }
        ("quire_status", None) => Ok(connection.status()?.json),
        ("quire_checksum", None) => Ok(connection.status()?.checksum),
        // This connection's last commit may be newer than what the node knows to be published.
        ("quire_index", None) => {
            let index = connection.status()?.index;
            Ok(index.max(connection.reads().token()).to_string())
        }
        ("quire_leader", None) => match connection.status()?.leader {
            Some((id, address)) => Ok(format!("{id} {address}")),
            None => Err(PragmaError::NoLeader),
        },
        ("quire_error", None) => Ok(connection.error()),
        ("quire_barrier", None) => Ok(connection.barrier()?.to_string()),
        (
            "quire_status" | "quire_checksum" | "quire_index" | "quire_leader" | "quire_barrier"
            | "quire_error",
            Some(_),
        ) => Err(PragmaError::UnexpectedValue(name.to_owned())),
        _ => Err(PragmaError::Unknown(name.to_owned())),
    }
}

/// The fixed result of a pragma that tries to change a required mode: replication needs the WAL, and the node shares
/// the file.
fn forced_mode(name: &str, value: Option<&str>) -> Option<&'static str> {
    let value = value?;
    if name == "journal_mode" && !value.eq_ignore_ascii_case("wal") {
        return Some("wal");
    }
    (name == "locking_mode" && value.eq_ignore_ascii_case("exclusive")).then_some("normal")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_that_replication_needs_are_kept() {
        for (name, value, expected) in [
            ("journal_mode", Some("DELETE"), Some("wal")),
            ("journal_mode", Some("off"), Some("wal")),
            ("journal_mode", Some("WAL"), None),
            ("journal_mode", None, None),
            ("locking_mode", Some("exclusive"), Some("normal")),
            ("locking_mode", Some("normal"), None),
            ("synchronous", Some("off"), None),
        ] {
            assert_eq!(forced_mode(name, value), expected, "{name}={value:?}");
        }
    }
}
