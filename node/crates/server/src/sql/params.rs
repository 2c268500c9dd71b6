//! Parses the query of a URL. Pure functions over text.

use std::time::Duration;

/// Longer durations are clamped to this, so that adding them to the current time can't overflow.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(30 * 24 * 3600);

/// An invalid query parameter. The message is for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParamError {
    /// The value can't be parsed.
    #[error("{key}={value}: give {expected}")]
    Unexpected {
        /// The parameter's name.
        key: String,
        /// The value that was given.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// The value is not a valid point in time.
    #[error("{key}: {why}")]
    PointInTime {
        /// The parameter's name.
        key: &'static str,
        /// The parser's message.
        why: String,
    },
    /// The parameter is valid only together with another one.
    #[error("{key} needs {other}, such as {example}")]
    Requires {
        /// The parameter's name.
        key: &'static str,
        /// The missing parameter.
        other: &'static str,
        /// An example of the missing parameter.
        example: &'static str,
    },
    /// The name of the database is not valid.
    #[error("{0}")]
    DatabaseName(String),
}

/// Query parameters; a bare key counts as true.
#[derive(Debug, Default)]
pub struct Params(Vec<(String, String)>);

impl Params {
    /// Parses a URL's query string.
    pub fn parse(query: &str) -> Params {
        Params(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    /// All values of a key, which may be repeated.
    pub(crate) fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    /// Whether a key is present with a value other than `false` or `0`.
    pub(crate) fn flag(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| !matches!(value, "false" | "0"))
    }

    /// A duration as Go writes it: `500ms`, `2s`, `1m30s`; at most 30 days.
    pub fn duration(&self, key: &str) -> Result<Option<Duration>, ParamError> {
        let Some(text) = self.get(key) else { return Ok(None) };
        let expected = "a duration such as 500ms, 2s or 1m";
        let bad = || ParamError::Unexpected { key: key.into(), value: text.into(), expected };
        go_duration(text).map(Some).ok_or_else(bad)
    }
}

/// Accepts what Go's `time.ParseDuration` does, as rqlite's clients may send it. `jiff` refuses `0`, `.5s`, `1.5h30m`,
/// `1s1m` and more than nine decimals.
fn go_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text;
    let mut seconds = 0.0;
    while !rest.is_empty() || text.is_empty() {
        let split = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after) = rest.split_at(split);
        let end = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(end);
        let unit = match unit {
            "ns" => 1e-9,
            "us" | "µs" | "μs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        seconds += number.parse::<f64>().ok()? * unit;
        rest = after;
    }
    Duration::try_from_secs_f64(seconds.min(MAX_DURATION.as_secs_f64())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_flags() {
        let params =
            |text: &str| Params(vec![("timeout".into(), text.into()), ("pretty".into(), String::new())]);
        assert_eq!(params("500ms").duration("timeout"), Ok(Some(Duration::from_millis(500))));
        assert_eq!(params("1.5s").duration("timeout"), Ok(Some(Duration::from_millis(1500))));
        assert_eq!(params("2m").duration("timeout"), Ok(Some(Duration::from_secs(120))));
        assert_eq!(params("1m30.5s").duration("timeout"), Ok(Some(Duration::from_millis(90_500))));
        assert_eq!(params("0").duration("timeout"), Ok(Some(Duration::ZERO)));
        assert_eq!(params("250µs").duration("timeout"), Ok(Some(Duration::from_micros(250))));
        for long in ["721h", "3000000000000000h", "3000000000000000h1s", &format!("{}h", "9".repeat(400))] {
            assert_eq!(params(long).duration("timeout"), Ok(Some(MAX_DURATION)), "{long}");
        }
        for bad in ["", "5", "s", "-1s", "1e400s", "5 s", "1s5", "1s5x"] {
            assert!(params(bad).duration("timeout").is_err(), "{bad}");
        }
        assert_eq!(params("1s").duration("other"), Ok(None));
        assert!(params("").flag("pretty") && !params("").flag("other"));
    }
}
