//! The query string of an HTTP request.

use crate::sql::options::Options;
use crate::sql::params::{MAX_DURATION, Params};
use std::time::Duration;

/// Parsing is deterministic, and accepted options have bounded durations and a valid database name.
pub fn query(query: &str) {
    let read = || Options::new(&Params::parse(query));
    let found = read();
    assert_eq!(found, read());
    let Ok(options) = found else { return };
    assert!(options.timeout <= Duration::from_secs(3600));
    let others = [options.db_timeout, options.freshness, Some(options.linearizable_timeout)];
    assert!(others.into_iter().flatten().all(|time| time <= MAX_DURATION));
    assert!(options.db_timeout.is_none_or(|time| !time.is_zero()));
    assert!(options.freshness.is_some() || !options.freshness_strict);
    assert!(quire_node_util::name::check(&options.database).is_ok());
}

/// A duration equals the sum of its parts, each given by three bytes.
pub fn duration(parts: &[u8]) {
    const UNITS: [(&str, u64); 5] =
        [("us", 1), ("ms", 1000), ("s", 1_000_000), ("m", 60_000_000), ("h", 3_600_000_000)];
    let (mut text, mut micros) = (String::new(), 0);
    for part in parts.chunks_exact(3).take(16) {
        let (unit, each) = UNITS[usize::from(part[0]) % UNITS.len()];
        let number = u16::from_le_bytes([part[1], part[2]]);
        text += &format!("{number}{unit}");
        micros += u64::from(number) * each;
    }
    if text.is_empty() {
        return;
    }
    let found = Params::parse(&format!("timeout={text}")).duration("timeout").unwrap().unwrap();
    let expected = Duration::from_micros(micros).min(MAX_DURATION);
    assert!(found.abs_diff(expected) < Duration::from_micros(10), "{text}: {found:?}, not {expected:?}");
}
