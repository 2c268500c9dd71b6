//! A point in a database's history: a log entry, or a time.
//!
//! The formats that this module parses mean the same on every machine. The command line resolves local times, such as
//! `11:04`, itself.

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveDateTime, SecondsFormat, Utc};
use std::fmt;
use std::str::FromStr;

/// Formats of times without a zone, which are read as UTC.
const UTC_FORMATS: [&str; 3] = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S"];
/// Formats of times from which [`split_zone`] has removed the zone: ISO 8601, and the output of `date` in English
/// locales.
const DATE_TIME_FORMATS: [&str; 10] = [
    "%Y-%m-%dT%H:%M:%S%.f",
    "%Y-%m-%dT%H:%M",
    "%Y-%m-%d %H:%M:%S%.f",
    "%Y-%m-%d %H:%M",
    "%a %b %d %H:%M:%S %Y",
    "%a %b %d %I:%M:%S %p %Y",
    "%a %d %b %H:%M:%S %Y",
    "%a %d %b %Y %H:%M:%S",
    "%a %d %b %Y %I:%M:%S %p",
    "%a, %d %b %Y %H:%M:%S",
];
/// Unambiguous zone abbreviations, and their hours east of UTC. CST, IST, BST and many others are ambiguous.
const ZONES: [(&str, i32); 10] = [
    ("Z", 0),
    ("UTC", 0),
    ("GMT", 0),
    ("WET", 0),
    ("WEST", 1),
    ("CET", 1),
    ("CEST", 2),
    ("EET", 2),
    ("EEST", 3),
    ("JST", 9),
];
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
    u64::try_from(Utc::now().timestamp_millis()).unwrap_or_default()
}

/// Formats a time as RFC 3339, in UTC.
pub fn rfc3339(millis: u64) -> String {
    let time = i64::try_from(millis).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or_else(|| format!("{millis} ms"), |time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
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

/// Parses a duration such as `1h30m` into milliseconds.
fn parse_duration_millis(mut text: &str) -> Option<u64> {
    let mut total = 0u64;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let unit = rest.chars().next()?;
        let millis = match unit {
            's' => 1000,
            'm' => 60_000,
            'h' => 3_600_000,
            'd' => 86_400_000,
            'w' => 604_800_000,
            _ => return None,
        };
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(millis)?)?;
        text = &rest[unit.len_utf8()..];
    }
    Some(total)
}

/// Parses the seconds in `@1777630830` or `@1777630830.5`, as GNU `date` does, into milliseconds.
fn parse_unix_time(text: &str) -> Option<u64> {
    let (seconds, rest) = text.split_once('.').unwrap_or((text, ""));
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let millis: u64 = format!("{:0<3.3}", rest).parse().ok().filter(|_| is_number(rest))?;
    seconds.parse::<u64>().ok().filter(|_| is_number(seconds))?.checked_mul(1000)?.checked_add(millis)
}

/// Separates a time from its zone, which may be a word of its own or follow the time of day directly.
pub fn split_zone(text: &str) -> (String, Option<&str>) {
    let is_name = |word: &str| {
        word.bytes().all(|byte| byte.is_ascii_uppercase()) && !matches!(word, "AM" | "PM") || word == "utc"
    };
    let (mut rest, mut zone) = (Vec::new(), None);
    for word in text.split_whitespace() {
        let suffix = word.find(':').and_then(|colon| Some(colon + word[colon..].find(['+', '-', 'Z', 'z'])?));
        let start = if word.starts_with(['+', '-']) || is_name(word) { Some(0) } else { suffix };
        let (before, after) = word.split_at(start.filter(|_| zone.is_none()).unwrap_or(word.len()));
        rest.extend(Some(before).filter(|before| !before.is_empty()));
        zone = zone.or(Some(after).filter(|after| !after.is_empty()));
    }
    (rest.join(" "), zone)
}

/// The offset of `+02`, `+0200`, `+02:00`, or an unambiguous abbreviation.
pub fn zone_offset(zone: &str) -> Option<FixedOffset> {
    if let Some((_, hours)) = ZONES.iter().find(|(name, _)| name.eq_ignore_ascii_case(zone)) {
        return FixedOffset::east_opt(hours * 3600);
    }
    // chrono ignores what follows an offset.
    let digits = zone.strip_prefix(['+', '-'])?.replacen(':', "", 1);
    let minutes = match digits.len() {
        2 => "00",
        4 => "",
        _ => return None,
    };
    format!("{}{digits}{minutes}", &zone[..1]).parse().ok()
}

/// Parses a date and a time of day, without a zone.
pub fn parse_date_time(text: &str) -> Option<NaiveDateTime> {
    DATE_TIME_FORMATS.iter().find_map(|form| NaiveDateTime::parse_from_str(text, form).ok())
}

fn parse_zoned_time(text: &str) -> Option<i64> {
    let (rest, zone) = split_zone(text);
    Some(parse_date_time(&rest)?.and_local_timezone(zone_offset(zone?)?).single()?.timestamp_millis())
}

/// Parses RFC 3339, or a shortened form without a zone, which is read as UTC.
fn parse_iso_time(text: &str) -> Option<i64> {
    let text = text.replacen(' ', "T", 1).replace(" +", "+").replace(" -", "-");
    if let Ok(time) = DateTime::parse_from_rfc3339(&text) {
        return Some(time.timestamp_millis());
    }
    // Accept an offset without a colon, such as `+0200`.
    if let Ok(time) = DateTime::parse_from_str(&text, "%Y-%m-%dT%H:%M:%S%.f%z") {
        return Some(time.timestamp_millis());
    }
    let day = || NaiveDate::parse_from_str(&text, "%Y-%m-%d").ok()?.and_hms_opt(0, 0, 0);
    let found =
        UTC_FORMATS.iter().find_map(|form| NaiveDateTime::parse_from_str(&text, form).ok()).or_else(day);
    found.map(|time| time.and_utc().timestamp_millis())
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
        if let Some(text) = text.strip_prefix('@') {
            return parse_unix_time(text).map(PointInTime::Time).ok_or_else(bad);
        }
        if let Ok(index) = text.parse() {
            return Ok(PointInTime::Entry(index));
        }
        let time = parse_iso_time(text).or_else(|| parse_zoned_time(text));
        time.and_then(|time| u64::try_from(time).ok()).map(PointInTime::Time).ok_or_else(bad)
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
            ("Fri May  1 10:20:30 UTC 2026", PointInTime::Time(at)),
            ("Fri May  1 12:20:30 PM CEST 2026", PointInTime::Time(at)),
            ("Fri 01 May 2026 01:20:30 PM +03", PointInTime::Time(at)),
            ("Fri, 01 May 2026 12:20:30 +0200", PointInTime::Time(at)),
            ("2026-05-01", PointInTime::Time(at - 37_230_000)),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for (text, ago) in
            [("-10m", 600_000), ("-1h30m", 5_400_000), ("-1w", 604_800_000), ("-0s", 0), ("now", 0)]
        {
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
            "Fri May  1 10:20:30 2026",
            "Sat May  1 10:20:30 UTC 2026",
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
