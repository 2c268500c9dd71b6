//! Formats times in columns of type DATE, DATETIME or TIMESTAMP by RFC 3339. Other values stay unchanged.

use jiff::SignedDuration;
use jiff::civil::{DateTime, Time, date};

/// Converts a time such as `2024-05-01`, `2024-05-01 10:20` or `2024-05-01T10:20:30.5+02:00` to RFC 3339.
pub(crate) fn normalize(text: &str) -> Option<String> {
    let (date, rest) = text.split_at_checked(10)?;
    let (time, zone) = match rest {
        "" | "Z" => ("00:00", "Z"),
        _ => {
            let rest = rest.strip_prefix([' ', 'T'])?;
            rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()))
        }
    };
    let zone = if matches!(zone, "" | "+00:00" | "-00:00") { "Z" } else { zone };
    let seconds = if time.len() == 5 { ":00" } else { "" };
    let local = format!("{date}T{time}{seconds}");
    let canonical = local.parse::<DateTime>().ok()?.to_string();
    // ISO 8601 has more forms than RFC 3339, and other parsers reject leap seconds.
    let is_rfc_3339 = local.strip_prefix(&canonical)?.trim_matches(['.', '0']).is_empty();
    let is_offset = |text: &str| text.len() == 5 && Time::strptime("%H:%M", text).is_ok();
    let has_zone = zone == "Z" || zone.strip_prefix(['+', '-']).is_some_and(is_offset);
    (is_rfc_3339 && has_zone).then(|| canonical + zone)
}

/// Converts a Unix time to RFC 3339. The value is in seconds, or in milliseconds if its magnitude exceeds
/// 10^12. Returns `None` outside the years 0 to 9999.
pub(crate) fn from_unix(value: i64) -> Option<String> {
    let elapsed = match value {
        -1_000_000_000_000..=1_000_000_000_000 => SignedDuration::from_secs(value),
        _ => SignedDuration::from_millis(value),
    };
    // A `Timestamp` can't hold 9999-12-31, which apps use for "never".
    let time = date(1970, 1, 1).at(0, 0, 0, 0).checked_add(elapsed).ok()?;
    (time.year() >= 0).then(|| format!("{time}Z"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts() {
        for (text, expected) in [
            ("2024-05-01", "2024-05-01T00:00:00Z"),
            ("2024-02-29 10:20", "2024-02-29T10:20:00Z"),
            ("2024-05-01 10:20:30", "2024-05-01T10:20:30Z"),
            ("2024-05-01T10:20:30Z", "2024-05-01T10:20:30Z"),
            ("2024-05-01 10:20:30.250", "2024-05-01T10:20:30.25Z"),
            ("2024-05-01 10:20:30.000", "2024-05-01T10:20:30Z"),
            ("2024-05-01 10:20:30+00:00", "2024-05-01T10:20:30Z"),
            ("2024-05-01T10:20:30.5-05:30", "2024-05-01T10:20:30.5-05:30"),
        ] {
            assert_eq!(normalize(text).as_deref(), Some(expected), "{text}");
        }
        for text in [
            "",
            "now",
            "2024",
            "2023-02-29",
            "2024-13-01",
            "2024-05-01x",
            "2024-05-01 25:00",
            "10:20:30",
            "2024-05-01 10",
            "2024-05-01 10:20:30.",
            "2024-05-01 10:20:30+1",
            "2024-05-01 10:20:30+02",
            "2024-05-01 10:20:30+24:00",
            "2024-05-01 23:59:60",
            "2024-05-01 10:20:30,5",
            "2024-05-01 10:20:30.1234567890",
            "2024-05-01 10:20:30+é0:00",
            "äääää-05-01",
            "2024-05-1é",
        ] {
            assert_eq!(normalize(text), None, "{text}");
        }
    }

    #[test]
    fn numbers() {
        assert_eq!(from_unix(0).as_deref(), Some("1970-01-01T00:00:00Z"));
        assert_eq!(from_unix(-1).as_deref(), Some("1969-12-31T23:59:59Z"));
        assert_eq!(from_unix(1_795_437_123).as_deref(), Some("2026-11-23T12:32:03Z"));
        assert_eq!(from_unix(1_795_437_123_250).as_deref(), Some("2026-11-23T12:32:03.25Z"));
        assert_eq!(from_unix(253_402_300_799).as_deref(), Some("9999-12-31T23:59:59Z"));
        assert_eq!((from_unix(i64::MAX), from_unix(i64::MIN)), (None, None));
    }
}
