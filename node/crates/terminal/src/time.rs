//! Times as a user types and reads them. Only the client knows the user's zone, so it resolves local times, and sends
//! absolute times to nodes.

use anyhow::{Context as _, anyhow, bail};
use chrono::{DateTime, Days, FixedOffset, Local, NaiveDateTime, NaiveTime, SecondsFormat, TimeZone, Utc};
use nix::libc;
use quire_node_archive::history::point_in_time::{PointInTime, parse_date_time, split_zone, zone_offset};
use std::ffi::CStr;

/// Converts the value of a flag to a form that nodes of all versions accept. Prints to standard error how a
/// time without a zone was interpreted.
pub fn resolve(flag: &str, text: &str) -> anyhow::Result<String> {
    let text = text.trim();
    let (without_zone, zone) = split_zone(text);
    let time = match text.parse() {
        Ok(PointInTime::Time(millis)) if !text.starts_with('@') => {
            let time = from_millis(millis).with_context(|| format!("{flag} {text} is out of range"))?;
            if zone.is_none() && time.offset().local_minus_utc() != 0 {
                eprintln!("quire: {flag} {text} has no zone, so it is UTC: {} local time", display(time));
            }
            time
        }
        Ok(_) => return Ok(text.to_owned()),
        Err(why) => {
            let time = match zone.and_then(zone_offset) {
                Some(offset) => in_zone(&offset, &without_zone, None),
                None => in_zone(&Local, &without_zone, zone),
            };
            let time = time.with_context(|| format!("{flag} {text}"))?;
            let time =
                time.ok_or_else(|| anyhow!("{flag}: {why}; or a local time, such as 11:04 or yesterday"))?;
            eprintln!("quire: {flag} {text} is {}", display(time));
            time
        }
    };
    Ok(time.to_utc().to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Like `resolve`, for an optional flag.
pub fn resolve_optional(flag: &str, text: Option<&str>) -> anyhow::Result<Option<String>> {
    text.map(|text| resolve(flag, text)).transpose()
}

/// Parses a time in `zone`, whose abbreviation at that time must be `name`, if given. Returns `None` if the text is not
/// a time.
fn in_zone(
    zone: &impl TimeZone,
    text: &str,
    name: Option<&str>,
) -> anyhow::Result<Option<DateTime<FixedOffset>>> {
    let Some(wall) = wall_time(text, Utc::now().with_timezone(zone).naive_local()) else { return Ok(None) };
    let candidates = zone.from_local_datetime(&wall);
    let mut candidates: Vec<_> =
        [candidates.clone().earliest(), candidates.latest()].into_iter().flatten().collect();
    candidates.dedup();
    candidates.retain(|time| name.is_none() || abbreviation(time.timestamp()).as_deref() == name);
    match (&candidates[..], name) {
        ([time], _) => Ok(Some(time.fixed_offset())),
        ([], Some(name)) => bail!("the zone {name} is ambiguous or unknown; give an offset, such as +02:00"),
        ([], None) => bail!("a clock change skipped this time; give another, or an offset such as +02:00"),
        _ => bail!("a clock change made this time occur twice; add an offset, such as +02:00"),
    }
}

/// Parses `11:04`, `yesterday`, `yesterday 11:04:30`, or a date with a time. A day alone means 00:00 of that day.
fn wall_time(text: &str, now: NaiveDateTime) -> Option<NaiveDateTime> {
    let (days, clock) = match text.split_once(' ').unwrap_or((text, "00:00")) {
        ("today", clock) => (0, clock),
        ("yesterday", clock) => (1, clock),
        _ => (0, text),
    };
    match ["%H:%M:%S%.f", "%H:%M"].iter().find_map(|form| NaiveTime::parse_from_str(clock, form).ok()) {
        Some(clock) => Some(now.date().checked_sub_days(Days::new(days))?.and_time(clock)),
        None => parse_date_time(text),
    }
}

/// The abbreviation of this machine's zone at a time, as `date` prints it.
fn abbreviation(seconds: i64) -> Option<String> {
    // SAFETY: `tm` is integers and a pointer, for which zero is valid. `localtime_r` writes only to it, and sets
    // `tm_zone` to a C string that stays valid while TZ is unchanged.
    unsafe {
        let mut tm: libc::tm = std::mem::zeroed();
        if libc::localtime_r(&seconds, &mut tm).is_null() || tm.tm_zone.is_null() {
            return None;
        }
        Some(CStr::from_ptr(tm.tm_zone).to_str().ok()?.to_owned())
    }
}

fn from_millis(millis: u64) -> Option<DateTime<FixedOffset>> {
    Some(Local.timestamp_millis_opt(millis.try_into().ok()?).single()?.fixed_offset())
}

/// Formats a time with its zone, in a form that [`resolve`] accepts.
fn display(time: DateTime<FixedOffset>) -> String {
    let form = if time.offset().local_minus_utc() == 0 { "%F %T UTC" } else { "%F %T %:z" };
    time.format(form).to_string()
}

/// Milliseconds since 1970, as local time.
pub fn local(millis: u64) -> String {
    from_millis(millis).map_or_else(|| "-".into(), display)
}

/// A time in a node's response, as local time.
pub fn local_of(time: &serde_json::Value) -> String {
    match time.as_str().map(str::parse) {
        Some(Ok(PointInTime::Time(millis))) => local(millis),
        _ => "-".into(),
    }
}
