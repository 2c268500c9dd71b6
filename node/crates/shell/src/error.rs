//! Errors of statements and commands, classified by how the shell handles them.

use super::mode::MODES;
use std::io;

/// An error of a statement or a command.
#[derive(Debug, thiserror::Error)]
pub enum ShellError {
    /// An error that leaves the database as `sqlite3` would, such as one that SQLite reports on any copy of it.
    #[error("{0}")]
    Harmless(String),
    /// Any other error of the server, or of the shell.
    #[error("{0}")]
    Message(String),
    /// The script may not write any more, for this reason.
    #[error("not run, nor is the rest: a script doesn't write after {0}")]
    Diverged(String),
    /// Ctrl-C was pressed. The text is appended to the message.
    #[error("interrupted{0}")]
    Interrupted(&'static str),
    /// The results can't be written.
    #[error("writing the results: {0}")]
    Output(io::Error),
}

impl ShellError {
    pub(super) fn message(text: impl Into<String>) -> ShellError {
        ShellError::Message(text.into())
    }

    /// Whether the output is a pipe whose reader has closed it.
    pub(super) fn is_closed_output(&self) -> bool {
        matches!(self, ShellError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }
}

impl From<io::Error> for ShellError {
    fn from(error: io::Error) -> ShellError {
        ShellError::Output(error)
    }
}

impl From<anyhow::Error> for ShellError {
    fn from(error: anyhow::Error) -> ShellError {
        ShellError::Message(format!("{error:#}"))
    }
}

/// An invalid dot command or mode name.
#[derive(Debug, thiserror::Error)]
pub(super) enum DotCommandError {
    #[error("a command is missing")]
    MissingCommand,
    #[error("{0} is never closed")]
    UnclosedQuote(char),
    #[error("there is no command .{name}; {hint}")]
    UnknownCommand { name: String, hint: &'static str },
    #[error(".{name} may be {} or .{last}", .others.join(", "))]
    AmbiguousCommand { name: String, others: Vec<String>, last: &'static str },
    #[error("there is no mode {0}; there are {known}", known = mode_names())]
    UnknownMode(String),
}

fn mode_names() -> String {
    MODES.map(|(name, _)| name).join(", ")
}

impl From<DotCommandError> for ShellError {
    fn from(error: DotCommandError) -> ShellError {
        ShellError::Message(error.to_string())
    }
}
