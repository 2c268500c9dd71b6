//! Translates commands of `psql`, `mysql` and other shells into dot commands. None of them is valid SQL in SQLite.

use super::mode::Mode;

/// The dot command that corresponds to a line, given the shell's current mode and timer.
pub(super) fn command(line: &str, mode: Mode, has_timer: bool) -> Option<String> {
    let line = line.trim().trim_end_matches(';').trim_end();
    let mut words = line.split_whitespace();
    let first = words.next()?.to_ascii_lowercase();
    let arguments: Vec<&str> = words.collect();
    // Dot commands take LIKE patterns.
    let all = || arguments.join(" ").replace('*', "%");
    let name = || arguments.join(" ").replace(['`', '"'], "");
    Some(match (first.as_str(), arguments.len()) {
        ("exit" | "quit", 0) | ("\\q", _) => ".quit".into(),
        ("help", 0) | ("\\?" | "\\h", _) => ".help".into(),
        ("\\l", _) => ".dbs".into(),
        ("show", 1) if arguments[0].eq_ignore_ascii_case("databases") => ".dbs".into(),
        ("show", 1) if arguments[0].eq_ignore_ascii_case("tables") => ".tables".into(),
        ("\\c" | "use", 1) => format!(".db {}", name()),
        ("\\d" | "desc" | "describe", 1) => format!(".schema {}", name()),
        ("\\d" | "\\dt" | "\\dv", _) => format!(".tables {}", all()),
        ("\\di", _) => format!(".indexes {}", all()),
        ("\\i", _) => format!(".read {}", arguments.join(" ")),
        ("\\o", _) => format!(".output {}", arguments.join(" ")),
        ("\\x", _) => format!(".mode {}", if mode == Mode::Line { "table" } else { "line" }),
        ("\\timing", _) => format!(".timer {}", if has_timer { "off" } else { "on" }),
        // Pass an unknown command on as a dot command, so that its error points to `.help`.
        (other, _) if other.starts_with('\\') => format!(".{line}"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_other_shells_are_translated() {
        let command = |line: &str| command(line, Mode::Table, false);
        for (line, expected) in [
            ("exit", ".quit"),
            (" QUIT ; ", ".quit"),
            ("help;", ".help"),
            ("\\q", ".quit"),
            ("\\d", ".tables "),
            ("\\d orders;", ".schema orders"),
            ("\\dt ord*", ".tables ord%"),
            ("\\l", ".dbs"),
            ("\\c shop", ".db shop"),
            ("use `shop`;", ".db shop"),
            ("SHOW TABLES;", ".tables"),
            ("describe orders;", ".schema orders"),
            ("\\i my file.sql", ".read my file.sql"),
            ("\\x", ".mode line"),
            ("\\timing", ".timer on"),
            ("\\copy t", ".\\copy t"),
        ] {
            assert_eq!(command(line).as_deref(), Some(expected), "{line}");
        }
        for line in ["", ";", "SELECT 1;", "help me", "exit 1", "show", ".tables", "use", "-- \\d"] {
            assert_eq!(command(line), None, "{line}");
        }
        assert_eq!(super::command("\\x", Mode::Line, true).as_deref(), Some(".mode table"));
        assert_eq!(super::command("\\timing", Mode::Line, true).as_deref(), Some(".timer off"));
    }
}
