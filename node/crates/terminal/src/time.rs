//! Times as a user types and reads them. Only the client knows the user's zone, so it resolves local times, and sends
//! absolute times to nodes.

use anyhow::{Context as _, anyhow, bail};
use jiff::ZonedDateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use quire_node_archive::history::point_in_time::{PointInTime, attach_zone, timestamp};

/// Converts the value of a flag to a form that nodes of all versions accept. Prints to standard error how a
/// time without a zone was interpreted.
pub fn resolve(flag: &str, text: &str) -> anyhow::Result<String> {
    let text = text.trim();
    let time = match text.parse() {
        Ok(PointInTime::Time(millis)) if !text.starts_with('@') => {
            let time = from_millis(millis).with_context(|| format!("{flag} {text} is out of range"))?;
            let has_zone = Pieces::parse(&attach_zone(text)).is_ok_and(|pieces| pieces.offset().is_some());
            if !has_zone && time.offset() != Offset::UTC {
                eprintln!("quire: {flag} {text} has no zone, so it is UTC: {} local time", display(&time));
            }
            time
        }
        Ok(_) => return Ok(text.to_owned()),
        Err(why) => {
            let time = parse_local(text, &ZonedDateTime::now()).with_context(|| format!("{flag} {text}"))?;
            let time =
                time.ok_or_else(|| anyhow!("{flag}: {why}; or a local time, such as 11:04 or yesterday"))?;
            eprintln!("quire: {flag} {text} is {}", display(&time));
            time
        }
    };
    Ok(format!("{:.3}", time.timestamp()))
}

/// Like `resolve`, for an optional flag.
pub fn resolve_optional(flag: &str, text: Option<&str>) -> anyhow::Result<Option<String>> {
    text.map(|text| resolve(flag, text)).transpose()
}

/// Parses `11:04`, `yesterday`, or `yesterday 11:04:30 +02`. A day alone means its 00:00. Returns `None` if the text has
/// none of these forms.
fn parse_local(text: &str, now: &ZonedDateTime) -> anyhow::Result<Option<ZonedDateTime>> {
    let (is_yesterday, clock) = match text.split_once(' ').unwrap_or((text, "00:00")) {
        ("today", clock) => (false, clock.trim()),
        ("yesterday", clock) => (true, clock.trim()),
        _ => (false, text),
    };
    // ISO 8601 needs a date before an offset, and two digits for the hour.
    let iso = match clock.find(':') {
        Some(1) => attach_zone(&format!("1970-01-01T0{clock}")),
        Some(2) => attach_zone(&format!("1970-01-01T{clock}")),
        _ => return Ok(None),
    };
    let pieces = Pieces::parse(&iso).ok().filter(|pieces| pieces.time_zone_annotation().is_none());
    let Some(pieces) = pieces else { return Ok(None) };
    let zone = pieces.to_numeric_offset().map_or_else(|| now.time_zone().clone(), TimeZone::fixed);
    let today = zone.to_datetime(now.timestamp()).date();
    let day = if is_yesterday { today.yesterday()? } else { today };
    let time = zone.to_ambiguous_zoned_datetime(day.to_datetime(pieces.time().unwrap_or_default()));
    match time.offset() {
        AmbiguousOffset::Unambiguous { .. } => Ok(Some(time.unambiguous()?)),
        AmbiguousOffset::Gap { .. } => {
            bail!("a clock change skipped this time; give another, or an offset such as +02:00")
        }
        AmbiguousOffset::Fold { .. } => {
            bail!("a clock change made this time occur twice; add an offset, such as +02:00")
        }
    }
}

fn from_millis(millis: u64) -> Option<ZonedDateTime> {
    Some(timestamp(millis)?.to_zoned_datetime(TimeZone::system()))
}

/// Formats a time with its zone, in a form that [`resolve`] accepts.
fn display(time: &ZonedDateTime) -> String {
    let form = if time.offset() == Offset::UTC { "%F %T UTC" } else { "%F %T %:z" };
    time.strftime(form).to_string()
}

/// Milliseconds since 1970, as local time.
pub fn local(millis: u64) -> String {
    from_millis(millis).map_or_else(|| "-".into(), |time| display(&time))
}

/// A time in a node's response, as local time.
pub fn local_of(time: &serde_json::Value) -> String {
    match time.as_str().map(str::parse) {
        Some(Ok(PointInTime::Time(millis))) => local(millis),
        _ => "-".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_time_must_occur_exactly_once() {
        let parse = |text: &str, now: &str| {
            let chicago = TimeZone::posix("CST6CDT,M3.2.0,M11.1.0").unwrap();
            let now = now.parse::<jiff::Timestamp>().unwrap().to_zoned_datetime(chicago);
            parse_local(text, &now).map_or_else(|why| why.to_string(), |time| display(&time.unwrap()))
        };
        let (spring, autumn) = ("2020-03-08T18:00Z", "2020-11-02T03:00Z");
        assert_eq!(parse("9:04", autumn), "2020-11-01 09:04:00 -06:00");
        assert_eq!(parse("yesterday 17:00", autumn), "2020-10-31 17:00:00 -05:00");
        assert_eq!(parse("01:30 -05", autumn), "2020-11-01 01:30:00 -05:00");
        assert_eq!(parse("01:30 UTC", autumn), "2020-11-02 01:30:00 UTC");
        assert!(parse("01:30", autumn).contains("twice"));
        assert!(parse("02:30", spring).contains("skipped"));
    }
}
