//! Derives the columns of a new table: their names from the headings, and their types from all values.
//!
//! A column gets a numeric type only if nothing is lost: either SQLite prints each value exactly as the file has it, or
//! all values have the same number of decimals, like prices. `007`, `1e5`, and numbers with more digits than SQLite
//! keeps remain text.

use super::rows::TextRow;
use std::collections::{HashMap, HashSet};

/// Statistics of a column's values.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ValueStats {
    /// Whether any value was non-empty.
    pub(super) has_values: bool,
    has_texts: bool,
    /// Whether any number has a decimal point.
    has_reals: bool,
    has_integers: bool,
    /// The number of decimal places, if all values have the same number.
    decimals: Option<usize>,
    /// Whether any number has a trailing 0 that SQLite omits.
    is_padded: bool,
    /// Whether any number is like `2.0`, which only a REAL column preserves.
    has_integral_real: bool,
}

impl ValueStats {
    pub(super) fn observe(&mut self, text: &str) {
        // SQLite accepts numbers with surrounding spaces.
        let text = text.trim_matches(' ');
        if text.is_empty() {
            return;
        }
        let is_first = !self.has_values;
        self.has_values = true;
        if self.has_texts {
            return;
        }
        let Some(decimals) = decimals(text) else {
            self.has_texts = true;
            return;
        };
        self.has_reals |= decimals > 0;
        self.has_integers |= decimals == 0;
        self.is_padded |= decimals > 1 && text.ends_with('0');
        self.has_integral_real |= decimals == 1 && text.ends_with('0');
        if is_first {
            self.decimals = Some(decimals);
        } else if self.decimals != Some(decimals) {
            self.decimals = None;
        }
    }

    /// Whether all values are numbers, but no numeric type would keep the form of each.
    pub(super) fn is_lossy(&self) -> bool {
        self.has_values && !self.has_texts && self.declared() == "TEXT"
    }

    /// The type to declare for a column with these values.
    pub(super) fn declared(&self) -> &'static str {
        match (self.has_integers, self.has_reals) {
            _ if self.has_texts || !self.has_values => "TEXT",
            (_, false) => "INTEGER",
            (false, true) if !self.is_padded || self.decimals.is_some() => "REAL",
            (true, true) if !self.is_padded && !self.has_integral_real => "NUMERIC",
            _ => "TEXT",
        }
    }
}

/// Counts a number's decimal places; `None` if the text isn't a number, or SQLite can't keep it exactly.
fn decimals(text: &str) -> Option<usize> {
    /// Significant digits that SQLite keeps of a number with decimals.
    const MAX_DIGITS: usize = 15;
    let digits = text.strip_prefix('-').unwrap_or(text);
    let (integer, fraction) =
        digits.split_once('.').map_or((digits, None), |(integer, fraction)| (integer, Some(fraction)));
    let all_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !all_digits(integer) || (integer.len() > 1 && integer.starts_with('0')) {
        return None;
    }
    let is_zero = digits.bytes().all(|byte| matches!(byte, b'0' | b'.'));
    if is_zero && text.starts_with('-') {
        return None;
    }
    match fraction {
        None => text.parse::<i64>().ok().map(|_| 0),
        // SQLite prints numbers below 0.0001 with an exponent.
        Some(fraction) => {
            let is_exact = all_digits(fraction)
                && integer.len() + fraction.len() <= MAX_DIGITS
                && (is_zero || integer != "0" || !fraction.starts_with("0000"));
            is_exact.then_some(fraction.len())
        }
    }
}

/// Normalizes a heading: trims it, and collapses whitespace to single spaces.
pub(super) fn heading(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The names of columns with these headings. A column without a heading is named by its position, and duplicate
/// headings get a numeric suffix.
pub(super) fn names(header: &TextRow) -> Vec<String> {
    let headings: Vec<String> = header.fields.iter().map(|field| heading(&field.text)).collect();
    let last: HashMap<_, _> = headings.iter().map(|heading| heading.to_ascii_lowercase()).zip(0..).collect();
    let (mut taken, mut numbers) = (HashSet::new(), HashMap::new());
    let unique = |(at, heading): (usize, &String)| {
        let base = if heading.is_empty() { format!("column_{}", at + 1) } else { heading.clone() };
        let number = numbers.entry(base.to_ascii_lowercase()).or_insert(1);
        let mut name = base.clone();
        loop {
            let key = name.to_ascii_lowercase();
            let is_reserved = name != *heading && last.get(&key).is_some_and(|later| *later > at);
            if !is_reserved && taken.insert(key) {
                return name;
            }
            *number += 1;
            name = format!("{base}_{number}");
        }
    };
    headings.iter().enumerate().map(unique).collect()
}

#[cfg(test)]
mod tests {
    use super::super::rows::Field;
    use super::*;

    fn declared(values: &[&str]) -> &'static str {
        let mut seen = ValueStats::default();
        values.iter().for_each(|value| seen.observe(value));
        seen.declared()
    }

    #[test]
    fn numbers_that_must_stay_text() {
        for (values, kind) in [
            (&["1", "-20", "", "0"][..], "INTEGER"),
            (&["4.5", "-0.25", "12.0"], "REAL"),
            (&["4.50", "12.00", "0.99"], "REAL"),
            (&["4.5", "12"], "NUMERIC"),
            (&["4.50", "12"], "TEXT"),
            (&["2.0", "12"], "TEXT"),
            (&["3.9", "3.10"], "TEXT"),
            (&["007", "8"], "TEXT"),
            (&["1e5"], "TEXT"),
            (&["+1"], "TEXT"),
            (&["-0"], "TEXT"),
            (&["9223372036854775807"], "INTEGER"),
            (&["9223372036854775808"], "TEXT"),
            (&["0.1234567890123456"], "TEXT"),
            (&["0.00001"], "TEXT"),
            (&[".5"], "TEXT"),
            (&["5."], "TEXT"),
            (&["1 000"], "TEXT"),
            (&["1,5"], "TEXT"),
            (&["NaN"], "TEXT"),
            (&["", ""], "TEXT"),
        ] {
            assert_eq!(declared(values), kind, "{values:?}");
        }
    }

    proptest::proptest! {
        /// A value round-trips through a column of the inferred type, except for padding to a common number of
        /// decimals.
        #[test]
        fn a_type_loses_nothing(values in proptest::collection::vec("-?[0-9]{1,3}([.e][0-9]{1,5})?|-?[0-9]{14,20}", 1..4)) {
            let mut seen = ValueStats::default();
            values.iter().for_each(|value| seen.observe(value));
            let connection = rusqlite::Connection::open_in_memory().unwrap();
            connection.execute_batch(&format!("CREATE TABLE t(x {})", seen.declared())).unwrap();
            for value in &values {
                connection.execute("INSERT INTO t VALUES(?)", [value]).unwrap();
            }
            let mut rows = connection.prepare("SELECT CAST(x AS TEXT) FROM t ORDER BY rowid").unwrap();
            let found: Vec<String> = rows.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
            let places = seen.decimals.filter(|_| seen.declared() == "REAL");
            let plain = |value: &String| match places {
                Some(places) => format!("{:.places$}", value.parse::<f64>().unwrap()),
                None => value.clone(),
            };
            proptest::prop_assert_eq!(found.iter().map(plain).collect::<Vec<_>>(), values);
        }
    }

    #[test]
    fn each_column_has_a_name_of_its_own() {
        let names = |headings: &[&str]| {
            let field = |text: &&str| Field { text: (*text).to_owned(), is_quoted: false };
            super::names(&TextRow { line: 1, fields: headings.iter().map(field).collect() })
        };
        assert_eq!(names(&["", "a", "A", "a", "a_2"]), ["column_1", "a", "A_3", "a_4", "a_2"]);
        assert_eq!(names(&[" unit\nprice ", "x\u{a0}"]), ["unit price", "x"]);
        assert_eq!(names(&["column_2", ""]), ["column_2", "column_2_2"]);
    }
}
