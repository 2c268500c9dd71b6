//! Formats numbers, user data and suggested commands for messages. User data is escaped so that it can't control the
//! terminal, begin a line, or add syntax to a command.

use crate::args::ClientArgs;
use indicatif::HumanCount;
use std::fmt;

pub(super) use quire_node_util::escape::{line, quoted};

/// Formats a count with its noun, such as `1 row` or `12,000 rows`.
pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", HumanCount(number), if number == 1 { "" } else { "s" })
}

/// A command to suggest, for the same node and database.
#[derive(Clone, Debug)]
pub(super) struct Hint(String);

impl Hint {
    /// `command` is not quoted, so it must not contain user data. The hint never includes the user's password.
    pub(super) fn new(command: &str, database: &str, client: &ClientArgs) -> Hint {
        Hint(format!("quire {command}")).with("--db", [database]).on(client)
    }

    /// A subcommand of `quire app`.
    pub(super) fn for_app(action: &str, app: &str, client: &ClientArgs) -> Hint {
        Hint(format!("quire app {action} {}", quoted(app))).on(client)
    }

    fn on(self, client: &ClientArgs) -> Hint {
        self.with("--http-addr", client.has_custom_address().then_some(&client.http_addr))
            .with("--cacert", client.cacert.as_ref().map(|path| path.to_string_lossy()))
    }

    /// Adds a flag once for each value.
    pub(super) fn with(mut self, flag: &str, values: impl IntoIterator<Item = impl AsRef<str>>) -> Hint {
        for value in values {
            let separator = if value.as_ref().starts_with('-') { '=' } else { ' ' };
            self.0 += &format!(" {flag}{separator}{}", quoted(value.as_ref()));
        }
        self
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
