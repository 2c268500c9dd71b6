//! Intercepts some pragmas on replicated databases (`SQLITE_FCNTL_PRAGMA`): Quire's own, and those that would break
//! replication. Many apps set `journal_mode` or `locking_mode` on each connection, so these pragmas don't fail: they
//! return the unchanged mode, as SQLite does when it can't change a mode.
//!
//! SQLite runs an intercepted pragma when the statement is prepared, and prepares it again for each execution, so hosts
//! may cache the statement.

use super::connection::Connection;
use super::reads::{ParseError, ReadLevel, parse_switch, parse_token};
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

/// Handles a pragma.
pub fn handle(connection: &mut Connection, name: &str, value: Option<&str>) -> PragmaResult {
    let value = value.map(|v| v.trim_matches(|c: char| c == '\'' || c == '"' || c.is_whitespace()));
    if let Some(mode) = forced_mode(name, value) {
        return PragmaResult::Row(mode.to_owned());
    }
    let name = name.to_ascii_lowercase();
    if !name.starts_with("quire_") {
        return PragmaResult::Pass;
    }
    match run_quire_pragma(connection, &name, value) {
        Ok(text) => PragmaResult::Row(text),
        Err(why) => PragmaResult::Error(why),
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
    if name.eq_ignore_ascii_case("journal_mode") && !value.eq_ignore_ascii_case("wal") {
        return Some("wal");
    }
    (name.eq_ignore_ascii_case("locking_mode") && value.eq_ignore_ascii_case("exclusive")).then_some("normal")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_that_replication_needs_are_kept() {
        for (name, value, expected) in [
            ("journal_mode", Some("DELETE"), Some("wal")),
            ("JOURNAL_MODE", Some("off"), Some("wal")),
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
