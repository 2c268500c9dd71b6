//! Shows the position of an error in a statement: the line, with a caret below the error.

use quire_node_util::extensions::with_hint;
use rusqlite::Connection;
use unicode_width::UnicodeWidthStr;

/// Characters of a line that are shown before and after the error.
const CONTEXT_CHARS: usize = 36;

/// The error, followed by its position in `sql` if that is known.
pub(super) fn append(sql: &str, error: String) -> String {
    mark(sql, &error).map(|position| format!("{error}\n{position}")).unwrap_or(error)
}

/// The line of `sql` with the error, and a caret below it; `None` if the position is unknown.
fn mark(sql: &str, error: &str) -> Option<String> {
    let at = syntax_error_offset(sql, error).or_else(|| name_offset(sql, error))?;
    let (before, after) = sql.split_at_checked(at)?;
    let before = before.rsplit('\n').next().unwrap_or_default();
    let after = after.split('\n').next().unwrap_or_default();
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    let skipped = before.chars().count().saturating_sub(CONTEXT_CHARS);
    let cut = if skipped > 0 { "…" } else { "" };
    let before: String = cut.chars().chain(before.chars().skip(skipped)).map(plain).collect();
    let more = if after.chars().nth(CONTEXT_CHARS).is_some() { "…" } else { "" };
    let after: String = after.chars().take(CONTEXT_CHARS).map(plain).collect();
    Some(format!("  {before}{after}{more}\n  {:width$}^", "", width = before.width()))
}

/// The offset of a syntax error. A local SQLite reproduces the node's error, as parsing needs no database.
fn syntax_error_offset(sql: &str, error: &str) -> Option<usize> {
    match Connection::open_in_memory().ok()?.prepare(sql) {
        Err(rusqlite::Error::SqlInputError { msg, offset, .. })
            if with_hint(&msg) == error || msg == error =>
        {
            offset.try_into().ok()
        }
        _ => None,
    }
}

/// The offset of the name that the error mentions, if it occurs exactly once in the statement.
fn name_offset(sql: &str, error: &str) -> Option<usize> {
    const KINDS: [&str; 5] =
        ["no such column: ", "no such table: ", "no such function: ", "column named ", "column name: "];
    let name = KINDS.iter().find_map(|kind| Some(error.split_once(kind)?.1))?;
    let name = name.split_whitespace().next()?.rsplit('.').next()?.trim_matches('"');
    let is_word = |c: char| c.is_alphanumeric() || c == '_' || c == '$';
    let stands_alone =
        |at: usize| !sql[..at].ends_with(is_word) && !sql[at + name.len()..].starts_with(is_word);
    let mut found = sql.match_indices(name).map(|(at, _)| at).filter(|at| stands_alone(*at));
    found.next().filter(|_| !name.is_empty() && found.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_position_of_an_error_is_marked() {
        for (sql, error, shown) in [
            ("SELECT *\nFORM t;", "near \"FORM\": syntax error", "  FORM t;\n  ^"),
            ("SELECT é, 1 2;", "near \"2\": syntax error", "  SELECT é, 1 2;\n              ^"),
            ("SELECT nane FROM t;", "no such column: nane", "  SELECT nane FROM t;\n         ^"),
            ("SELECT 1 FROM t.x", "no such table: t.x", "  SELECT 1 FROM t.x\n                  ^"),
            (
                "INSERT INTO t(z) VALUES (1)",
                "table t has no column named z",
                "  INSERT INTO t(z) VALUES (1)\n                ^",
            ),
        ] {
            assert_eq!(mark(sql, error).as_deref(), Some(shown), "{sql}");
        }
        for (sql, error) in [
            ("SELECT a FROM t WHERE a", "no such column: a"),
            ("SELECT 1", "UNIQUE constraint failed: t.x"),
            ("SELECT b FROM t", "no such column: a"),
        ] {
            assert_eq!(mark(sql, error), None, "{sql}");
        }
        let long = format!("SELECT '{}', 1 2, '{0}'", "x".repeat(100));
        let shown = mark(&long, "near \"2\": syntax error").unwrap();
        let (line, mark) = shown.split_once('\n').unwrap();
        assert!(line.chars().count() < 80 && line.chars().nth(mark.len() - 1) == Some('2'), "{shown}");
    }
}
