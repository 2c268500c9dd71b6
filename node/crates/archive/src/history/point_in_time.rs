//! A point in a database's history: a log entry, or a time.
//!
//! The formats that this module parses mean the same on every machine. The command line resolves local times, such as
//! `11:04`, itself.

use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use jiff::{Span, SpanRelativeTo, Timestamp};
use std::fmt;
use std::str::FromStr;

const HELP: &str = "give the index of a log entry, a time such as 2026-05-01T10:20:30Z, @1777630830 for seconds since 1970, or -10m for \
                    ten minutes ago (s, m, h, d, w)";

/// Identifies a state of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    /// The newest state.
    Newest,
    /// The state after this log entry.
    Entry(u64),
    /// The state at this time, in milliseconds since 1970.
    Time(u64),
    /// The state this many milliseconds ago, by the clock of this process.
    Ago(u64),
}

/// Why a point in time is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PointInTimeError {
    /// This text has none of the accepted formats.
    #[error("{0:?} is not a valid point in time: {help}", help = HELP)]
    Invalid(String),
    /// The time is later than the clock of this process.
    #[error("{} is in the future: it is {} now", rfc3339(*.time), rfc3339(*.now))]
    Future {
        /// The requested time, in milliseconds since 1970.
        time: u64,
        /// The current time, in milliseconds since 1970.
        now: u64,
    },
}

/// The time now, in milliseconds since 1970.
pub fn now() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default()
}

/// Formats a time as RFC 3339, in UTC.
pub fn rfc3339(millis: u64) -> String {
    timestamp(millis).map_or_else(|| format!("{millis} ms"), |time| format!("{time:.3}"))
}

/// Converts milliseconds since 1970. `None` after the year 9999.
pub fn timestamp(millis: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(millis.try_into().ok()?).ok()
}

impl fmt::Display for PointInTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PointInTime::Newest => f.write_str("the newest state"),
            PointInTime::Entry(index) => write!(f, "entry {index}"),
            PointInTime::Time(time) => f.write_str(&rfc3339(*time)),
            PointInTime::Ago(millis) => write!(f, "{} s ago", *millis as f64 / 1000.0),
        }
    }
}

impl PointInTime {
    /// Converts [`PointInTime::Ago`] to an absolute time. Rejects times in the future.
    pub fn resolve(self, now: u64) -> Result<PointInTime, PointInTimeError> {
        match self {
            PointInTime::Ago(millis) => Ok(PointInTime::Time(now.saturating_sub(millis))),
            PointInTime::Time(time) if time > now => Err(PointInTimeError::Future { time, now }),
            _ => Ok(self),
        }
    }
}

/// Parses a duration such as `1h30m` into milliseconds. Months and years are refused, as their length varies.
fn parse_duration_millis(text: &str) -> Option<u64> {
    let duration = text.parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    duration.as_millis().try_into().ok()
}

/// Parses the seconds in `@1777630830` or `@1777630830.5`, as GNU `date` does.
fn parse_unix_time(text: &str) -> Option<Timestamp> {
    Timestamp::strptime("%s%.f", text).ok()
}

/// Rewrites a zone that is a word of its own, as in `10:20 +02` or `10:20 UTC`, to ISO 8601.
pub fn attach_zone(text: &str) -> String {
    text.replace(" UTC", "Z").replace(" +", "+").replace(" -", "-")
}

/// Parses a date of ISO 8601. It may lack the time of day, which is then 00:00, and the offset, which is then UTC's.
fn parse_iso_time(text: &str) -> Option<Timestamp> {
    let text = attach_zone(text);
    let pieces = Pieces::parse(&text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    let time = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    pieces.to_numeric_offset().unwrap_or(Offset::UTC).to_timestamp(time).ok()
}

impl FromStr for PointInTime {
    type Err = PointInTimeError;

    fn from_str(text: &str) -> Result<PointInTime, PointInTimeError> {
        let text = text.trim();
        let bad = || PointInTimeError::Invalid(text.to_owned());
        if text == "now" {
            return Ok(PointInTime::Ago(0));
        }
        if let Some(text) = text.strip_prefix('-').filter(|text| !text.is_empty()) {
            return parse_duration_millis(text).map(PointInTime::Ago).ok_or_else(bad);
        }
        if let Ok(index) = text.parse() {
            return Ok(PointInTime::Entry(index));
        }
        let time = match text.strip_prefix('@') {
            Some(seconds) => parse_unix_time(seconds),
            None => parse_iso_time(text),
        };
        time.and_then(|time| u64::try_from(time.as_millisecond()).ok()).map(PointInTime::Time).ok_or_else(bad)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_notations_are_parsed() {
        let at = 1_777_630_830_000;
        for (text, expected) in [
            ("4711", PointInTime::Entry(4711)),
            ("2026-05-01T10:20:30Z", PointInTime::Time(at)),
            ("2026-05-01 10:20:30", PointInTime::Time(at)),
            ("2026-05-01T12:20:30+02:00", PointInTime::Time(at)),
            ("2026-05-01 12:20:30.250+02:00", PointInTime::Time(at + 250)),
            ("2026-05-01 12:20:30 +0200", PointInTime::Time(at)),
            ("2026-05-01T10:20:30+0000", PointInTime::Time(at)),
            ("@1777630830", PointInTime::Time(at)),
            ("@1777630830.25", PointInTime::Time(at + 250)),
            ("2026-05-01T10:20", PointInTime::Time(at - 30_000)),
            ("2026-05-01T10:20Z", PointInTime::Time(at - 30_000)),
            ("2026-05-01 10:20:30 UTC", PointInTime::Time(at)),
            ("2026-05-01 12:20:30+02", PointInTime::Time(at)),
            ("2026-05-01T12:20+02", PointInTime::Time(at - 30_000)),
            ("2026-05-01 06:50 -03:30", PointInTime::Time(at - 30_000)),
            ("2026-05-01 10:20", PointInTime::Time(at - 30_000)),
            ("2026-05-01 12:20 +02", PointInTime::Time(at - 30_000)),
            ("2026-05-01", PointInTime::Time(at - 37_230_000)),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for (text, ago) in [
            ("-10m", 600_000),
            ("-1h30m", 5_400_000),
            ("-2d", 172_800_000),
            ("-1w", 604_800_000),
            ("-0s", 0),
            ("now", 0),
        ] {
            assert_eq!(text.parse(), Ok(PointInTime::Ago(ago)), "{text}");
            assert_eq!(PointInTime::Ago(ago).resolve(at), Ok(PointInTime::Time(at - ago)));
        }
        assert!(PointInTime::Time(at).resolve(at).is_ok() && PointInTime::Time(at).resolve(at - 1).is_err());
        for bad in [
            "",
            "-",
            "-10",
            "-10y",
            "-m",
            "-1m5",
            "@",
            "@x",
            "@1.x",
            "@-1",
            "soon",
            "yesterday",
            "11:04",
            "2026-05-01 10:20:30 CST",
            "2026-05-01 10:20:30 UTC +02",
            "2026-05-01 10:20:30 UTC+2",
            "2026-05-01 10:20:30 +0é",
            "2026-05-01T10:20[Europe/Berlin]",
            "--10m",
            "-1mo",
            "2026-13-01",
            "1.5",
            "-99999999999999999999d",
            "1969-01-01",
        ] {
            assert!(bad.parse::<PointInTime>().is_err(), "{bad}");
        }
        assert_eq!(rfc3339(at), "2026-05-01T10:20:30.000Z");
    }
}
