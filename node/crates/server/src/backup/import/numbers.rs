//! Reads numbers as spreadsheets write them: `1.234,50` in most of Europe, `1,234.50` in English. SQLite treats these
//! as text, so their sum would be wrong.

use super::columns::ValueStats;

/// The meaning of commas in numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commas {
    /// Decimal separator.
    Decimal,
    /// Thousands separator.
    Thousands,
}

impl Commas {
    fn point(self) -> char {
        match self {
            Commas::Decimal => ',',
            Commas::Thousands => '.',
        }
    }

    /// The accepted thousands separators, including three kinds of space and the Swiss apostrophe.
    fn groups(self) -> &'static [char] {
        match self {
            Commas::Decimal => &['.', ' ', '\u{a0}', '\u{202f}'],
            Commas::Thousands => &[',', '\'', '\u{2019}'],
        }
    }

    /// Splits a number into the digit groups of its integer part, and its decimals. Ignores the sign.
    fn parts(self, text: &str) -> Option<(Vec<&str>, Option<&str>)> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        let split = digits.split_once(self.point());
        let (integer, decimals) = split.map_or((digits, None), |(one, other)| (one, Some(other)));
        let groups: Vec<&str> = integer.split(self.groups()).collect();
        let is_number = |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let are_thousands =
            groups.len() == 1 || groups[0].len() <= 3 && groups[1..].iter().all(|g| g.len() == 3);
        (are_thousands && groups.iter().chain(&decimals).all(is_number)).then_some((groups, decimals))
    }

    /// Converts a number to SQL notation; `None` if the text isn't a number in this notation.
    pub(super) fn read(self, text: &str) -> Option<String> {
        let text = text.trim_matches(' ');
        let (groups, decimals) = self.parts(text)?;
        let sign = if text.starts_with('-') { "-" } else { "" };
        let decimals = decimals.map(|decimals| format!(".{decimals}")).unwrap_or_default();
        Some(format!("{sign}{}{decimals}", groups.concat()))
    }
}

/// Statistics of a column's numbers with commas.
#[derive(Clone, Copy, Debug)]
pub(super) struct NumberStats {
    pub(super) commas: Commas,
    /// Statistics of the numbers after conversion to SQL notation.
    pub(super) values: ValueStats,
    has_non_numbers: bool,
    has_groups: bool,
    /// Whether any number is unambiguous. `1,234` is ambiguous: its comma can have either meaning.
    is_unambiguous: bool,
}

impl NumberStats {
    pub(super) fn new(commas: Commas) -> NumberStats {
        NumberStats {
            commas,
            values: ValueStats::default(),
            has_non_numbers: false,
            has_groups: false,
            is_unambiguous: false,
        }
    }

    pub(super) fn observe(&mut self, text: &str) {
        let text = text.trim_matches(' ');
        if self.has_non_numbers || text.is_empty() {
            return;
        }
        match (self.commas.read(text), self.commas.parts(text)) {
            (Some(number), Some((groups, decimals))) => {
                self.values.observe(&number);
                self.has_groups |= groups.len() > 1;
                self.is_unambiguous |=
                    decimals.is_some_and(|d| d.len() != 3 || groups.len() > 1 || groups[0] == "0");
            }
            _ => self.has_non_numbers = true,
        }
    }

    /// Whether the column uses this notation. If the user chose it (`is_explicit`), ambiguous numbers count
    /// too.
    pub(super) fn is_notation_used(&self, is_explicit: bool) -> bool {
        // Without thousands separators, a number with a decimal point needs no conversion.
        let needs_conversion = self.has_groups || self.commas == Commas::Decimal;
        !self.has_non_numbers
            && self.values.has_values
            && needs_conversion
            && (self.is_unambiguous || is_explicit)
    }
}

/// Values such as `n/a`, `$4.50` or `(3.25)` in a column of numbers. They make it a TEXT column, whose sum is wrong.
#[derive(Clone, Debug, Default)]
pub(super) struct Outliers {
    numbers: u64,
    /// The number of values with a currency or percent sign.
    amounts: u64,
    others: u64,
    /// Whether a number has a leading zero or plus sign, as postal codes and telephone numbers do.
    has_codes: bool,
    first: Option<(u64, String)>,
}

impl Outliers {
    /// Records the value on a line.
    pub(super) fn observe(&mut self, line: u64, text: &str) {
        /// How much of a value a warning quotes.
        const MAX_SHOWN_CHARS: usize = 40;
        let text = text.trim();
        let digits = text.trim_start_matches(['+', '-', '.']);
        if text.is_empty() {
            return;
        }
        if digits.starts_with(|c: char| c.is_ascii_digit()) && text.parse::<f64>().is_ok() {
            self.numbers += 1;
            self.has_codes |= matches!(text.as_bytes(), [b'+', ..] | [b'0', b'0'..=b'9', ..]);
            return;
        }
        if is_amount(text) {
            self.amounts += 1;
        } else {
            self.others += 1;
        }
        self.first.get_or_insert_with(|| (line, text.chars().take(MAX_SHOWN_CHARS).collect()));
    }

    /// Whether all values are numbers, and none looks like an identifier.
    pub(super) fn has_only_quantities(&self) -> bool {
        self.numbers > 0 && self.first.is_none() && !self.has_codes
    }

    /// The first outlier and its line, if most values look like numbers.
    pub(super) fn first(&self) -> Option<&(u64, String)> {
        self.first.as_ref().filter(|_| self.numbers + self.amounts > self.others)
    }
}

/// Whether a text is a number with a unit, such as `1.234,50 €` or `5%`.
fn is_amount(text: &str) -> bool {
    const SIGNS: [char; 5] = ['$', '\u{20ac}', '\u{a3}', '\u{a5}', '%'];
    let is_number_char = |c: char| c.is_ascii_digit() || c.is_whitespace() || "+-.,'".contains(c);
    text.contains(SIGNS) && text.chars().all(|c| SIGNS.contains(&c) || is_number_char(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_converted_to_sql() {
        for (text, expected) in [
            ("12,50", "12.50"),
            ("1.234,50", "1234.50"),
            ("-1 234 567,8", "-1234567.8"),
            ("1\u{202f}234,5", "1234.5"),
            ("1.234", "1234"),
            ("12345,6", "12345.6"),
            ("7", "7"),
        ] {
            assert_eq!(Commas::Decimal.read(text).as_deref(), Some(expected), "{text}");
        }
        for text in ["", "1,234.50", "12.50", "1,2,3", ",5", "5,", "1.23,4", "1234.567,8", "x", "+1,5"] {
            assert_eq!(Commas::Decimal.read(text), None, "{text}");
        }
        for (text, expected) in
            [("1,234.50", "1234.50"), ("-1,234,567", "-1234567"), ("1\u{2019}234.5", "1234.5")]
        {
            assert_eq!(Commas::Thousands.read(text).as_deref(), Some(expected), "{text}");
        }
        for text in ["1.234,50", "12,50", "1,2,3", "1234,567.8", ",123", "1,234.", "1,234 567"] {
            assert_eq!(Commas::Thousands.read(text), None, "{text}");
        }
    }

    #[test]
    fn columns_with_commas() {
        let of = |commas: Commas, values: &[&str]| {
            let mut numbers = NumberStats::new(commas);
            values.iter().for_each(|value| numbers.observe(value));
            (numbers.is_notation_used(false), numbers.is_notation_used(true), numbers.values.declared())
        };
        let decimal = |values: &[&str]| of(Commas::Decimal, values);
        assert_eq!(decimal(&["12,50", "1.234,50", ""]), (true, true, "REAL"));
        assert_eq!(decimal(&["1,5", "3"]), (true, true, "NUMERIC"));
        assert_eq!(decimal(&["0,125"]), (true, true, "REAL"));
        assert_eq!(decimal(&["1,234", "5,678"]), (false, true, "REAL"), "or thousands");
        assert_eq!(decimal(&["12,50", "none"]).0, decimal(&["12,50", "12.50"]).0);
        assert_eq!(decimal(&["", ""]), (false, false, "TEXT"));
        assert_eq!(decimal(&["1", "2"]).0, decimal(&["12,50", "12.50"]).0);
        let thousands = |values: &[&str]| of(Commas::Thousands, values);
        assert_eq!(thousands(&["4.50", "1,234.75", ""]), (true, true, "REAL"));
        assert_eq!(thousands(&["4.5", "1,234"]), (true, true, "NUMERIC"));
        assert_eq!(thousands(&["100,200,300"]), (false, true, "INTEGER"), "or a list");
        assert_eq!(thousands(&["1,234", "1.234"]).0, thousands(&["1,234", "5,678"]).0, "or decimals");
        assert_eq!(thousands(&["4.50", "12.75"]), (false, false, "REAL"), "as SQL has them");
        assert_eq!(thousands(&["4.50", "1,2"]).0, thousands(&["4.50", "x"]).0);
    }

    #[test]
    fn outliers_among_numbers() {
        let first = |values: &[&str]| {
            let mut outliers = Outliers::default();
            (2..).zip(values).for_each(|(line, value)| outliers.observe(line, value));
            outliers.first().cloned()
        };
        assert_eq!(first(&["1", "", " n/a ", "2.5", "x", "1e5"]), Some((4, "n/a".into())));
        for values in
            [&["1", "2"][..], &["007", "-8"], &["a", "1"], &["2024-01-02", "x"], &["NaN", "inf"], &[]]
        {
            assert_eq!(first(values), None, "{values:?}");
        }
    }
}
