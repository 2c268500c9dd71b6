//! Plans an import in a first pass over the file: detects its format and its columns, and checks that all
//! rows fit. If something is ambiguous, the error names the flag that decides it.

use super::columns::{ValueStats, heading, names};
use super::dialect::{Separator, TextDialect, TextSample};
use super::numbers::{Commas, NumberStats, Outliers};
use super::rows::{Field, TextRow, TextRows};
use super::{ImportColumn, ImportError, ImportOptions, line_error, next_row};
use crate::backup::input::Input;
use crate::sql::words::{Word, words};
use encoding_rs::{Encoding, UTF_8};
use std::io::Read;

/// The size of the sample from which a file's format is detected.
const SAMPLE_BYTES: u64 = 256 << 10;
/// How errors name the row that defines the columns.
const FIRST_ROW: &str = "the first row";
/// The number of rows between checks for cancellation.
const CANCEL_CHECK_ROWS: u64 = 10_000;

/// Why a row doesn't fit the table.
#[derive(Debug, thiserror::Error)]
pub(super) enum RowError {
    #[error("there are {found} columns, but {defined_by} has {expected}{hint}")]
    Width { found: usize, defined_by: &'static str, expected: usize, hint: &'static str },
    #[error("{0:?} may be a heading or a value; specify --header or --no-header")]
    AmbiguousHeader(String),
    #[error(
        "this row looks like headings, but {table} has no column {name:?}; specify --no-header if it has values"
    )]
    PartialHeader { table: String, name: String },
    #[error(
        "there is no heading for the values of column {0}; leave out rows above the headings with --skip, \
         or specify --header"
    )]
    MissingHeading(usize),
    #[error("{table} has no column {name:?}; its columns are {columns}")]
    UnknownColumn { table: String, name: String, columns: String },
}

/// The result of the first pass.
#[derive(Debug)]
pub struct Plan<'a> {
    pub(super) input: &'a Input,
    pub(super) options: &'a ImportOptions,
    pub(super) encoding: &'static Encoding,
    pub(super) dialect: TextDialect,
    /// The number of rows before the first data row.
    pub(super) leading_rows: u64,
    /// The number of columns in the file.
    pub(super) width: Width,
    pub(super) style: FieldStyle,
    /// Each imported field's position in a row, with its destination column.
    pub columns: Vec<(usize, ImportColumn)>,
    /// Whether the table has to be created.
    pub is_new: bool,
    /// The number of rows to insert.
    pub rows: u64,
    /// Warnings about the columns.
    pub warnings: Vec<String>,
}

/// Formatting that applies to all fields of a file, and therefore says nothing about a single value.
#[derive(Clone, Copy, Debug)]
pub(super) struct FieldStyle {
    /// All fields are quoted.
    quotes: bool,
    /// A quoted field would need no quotes.
    has_quoted_word: bool,
    /// All fields but the first begin with a space.
    pub(super) spaces: bool,
}

impl FieldStyle {
    const UNKNOWN: FieldStyle = FieldStyle { quotes: true, has_quoted_word: false, spaces: true };

    /// Whether the file's writer quotes all fields, also those that don't need it.
    pub(super) fn quotes_all(self) -> bool {
        self.quotes && self.has_quoted_word
    }

    fn observe(&mut self, row: &TextRow) {
        let is_plain = |c: char| c.is_alphanumeric() || "_-.@ ".contains(c);
        let is_word = |field: &Field| {
            field.text.starts_with(char::is_alphanumeric)
                && field.text.trim_end() == field.text
                && field.text.chars().all(is_plain)
        };
        self.has_quoted_word = self.has_quoted_word || self.quotes && row.fields.iter().any(is_word);
        self.quotes &= row.fields.iter().all(|field| field.is_quoted);
        let mut others = row.fields.iter().skip(1).filter(|field| !field.is_quoted && !field.text.is_empty());
        self.spaces &= others.all(|field| field.text.starts_with(' '));
    }
}

/// Statistics of a column's values so far.
#[derive(Clone, Debug)]
struct ColumnStats {
    values: ValueStats,
    /// Statistics for each of the two meanings of commas.
    numbers: [NumberStats; 2],
    outliers: Outliers,
}

impl ColumnStats {
    fn new() -> ColumnStats {
        let numbers = [Commas::Decimal, Commas::Thousands].map(NumberStats::new);
        ColumnStats { values: ValueStats::default(), numbers, outliers: Outliers::default() }
    }

    fn observe(&mut self, line: u64, text: &str) {
        self.values.observe(text);
        self.numbers.iter_mut().for_each(|numbers| numbers.observe(text));
        self.outliers.observe(line, text);
    }

    /// The statistics of the comma notation that the column uses, if any.
    fn with_commas(&self, options: &ImportOptions, separator: u8) -> Option<&NumberStats> {
        let is_candidate = |numbers: &&NumberStats| match options.commas {
            Some(chosen) => numbers.commas == chosen,
            // If commas separate the columns, `"1,2"` could be a list rather than a decimal number.
            None => numbers.commas == Commas::Thousands || separator != b',',
        };
        let mut candidates = self.numbers.iter().filter(is_candidate);
        candidates.find(|numbers| numbers.is_notation_used(options.commas.is_some()))
    }

    /// Warnings about the values of a column that looks like numbers.
    fn warning(&self, column: &ImportColumn, is_new: bool) -> Option<String> {
        if column.commas.is_some() || !(is_new || column.is_number()) {
            return None;
        }
        let name = &column.name;
        let may_be_numbers =
            |numbers: &NumberStats| numbers.is_notation_used(true) && numbers.values.declared() != "TEXT";
        if self.values.declared() == "TEXT" && self.numbers.iter().any(may_be_numbers) {
            return Some(format!(
                "text values in {name} may be numbers: --decimal-comma reads 1,234 as 1.234, --thousands-comma as 1234"
            ));
        }
        let has_commas =
            self.numbers.iter().any(|numbers| numbers.is_notation_used(false) && numbers.values.is_lossy());
        if is_new && column.kind == "TEXT" && (has_commas || self.outliers.has_only_quantities()) {
            return Some(format!(
                "{name} stays text, as some of its numbers would change their form, like 3.10 beside 3.9; to sort and \
                 sum them as numbers, create the table first"
            ));
        }
        let (line, text) = self.outliers.first()?;
        Some(format!("line {line} has the text {text:?} among the numbers of {name}"))
    }
}

/// How many columns a row has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Width {
    /// The width without trailing columns that have no heading.
    min: usize,
    max: usize,
    /// What defines the columns, for error messages.
    source: &'static str,
}

impl Width {
    /// Checks a row's width. Some programs end each row with a separator.
    pub(super) fn check(self, row: &TextRow) -> Result<(), RowError> {
        let surplus = row.fields.get(self.max..).unwrap_or_default();
        if row.fields.len() >= self.min && surplus.iter().all(Field::is_empty) {
            return Ok(());
        }
        let hint =
            if self.max == 1 && self.source == FIRST_ROW { "; leave out a title with --skip 1" } else { "" };
        Err(RowError::Width { found: row.fields.len(), defined_by: self.source, expected: self.max, hint })
    }

    /// Whether a row is empty, and to be skipped: spreadsheet exports often end with such rows. With a single column, an empty row is a value.
    pub(super) fn skips(self, row: &TextRow) -> bool {
        self.max != 1 && (row.is_blank() || row.fields.iter().all(Field::is_empty))
    }
}

impl<'a> Plan<'a> {
    /// Runs the first pass. `table_columns` are the columns of the destination table; empty if it doesn't exist.
    pub fn new(
        should_continue: &dyn Fn() -> bool,
        input: &'a Input,
        options: &'a ImportOptions,
        table_columns: &[ImportColumn],
    ) -> Result<Plan<'a>, ImportError> {
        let read_error = |error: std::io::Error| ImportError::invalid(format!("{}: {error}", input.name));
        let encoding = options.encoding.unwrap_or(UTF_8);
        let sample = read_sample(input.text(encoding).map_err(read_error)?).map_err(read_error)?;
        let declared = sample.declared();
        let mut leading_rows = options.skip.saturating_add(declared.is_some().into());
        let separator = match options.separator.or(declared) {
            Some(separator) => separator,
            None => detect_separator(input, &sample, options)?,
        };
        let dialect = TextDialect { separator, end: sample.end() };

        let mut rows = TextRows::new(input.text(encoding).map_err(read_error)?, dialect);
        rows.refuses_unquoted_nul = options.encoding != Some(UTF_8);
        for _ in 0..leading_rows {
            if next_row(input, &mut rows)?.is_none() {
                break;
            }
        }
        let mut first = next_row(input, &mut rows)?;
        while table_columns.len() != 1 && first.as_ref().is_some_and(TextRow::is_blank) {
            leading_rows += 1;
            first = next_row(input, &mut rows)?;
        }
        let Some(first) = first else {
            // An empty file may come from a failed export, and must not replace a table's rows.
            if table_columns.is_empty() || !options.may_be_empty {
                let missing = format!(", and there is no table {}", options.table);
                let missing = if table_columns.is_empty() { &*missing } else { "" };
                return Err(ImportError::invalid(format!("{}: it has no rows{missing}", input.name)));
            }
            let width = Width { min: 0, max: 0, source: FIRST_ROW };
            let style = FieldStyle::UNKNOWN;
            let (columns, is_new, rows) = (Vec::new(), false, 0);
            return Ok(Plan {
                input,
                options,
                encoding,
                dialect,
                leading_rows,
                width,
                style,
                columns,
                is_new,
                rows,
                warnings: Vec::new(),
            });
        };
        let has_header = match options.has_header {
            Some(has_header) => has_header,
            None => has_header(&first, options, table_columns)
                .map_err(|why| line_error(input, first.line, &why))?,
        };
        let max =
            if has_header || table_columns.is_empty() { first.fields.len() } else { table_columns.len() };
        let has_heading = |field: &Field| !has_header || !heading(&field.text).is_empty();
        let last = first.fields.iter().rposition(has_heading);
        let min = if has_header { last.map_or(max, |at| at + 1) } else { max };
        let source = if has_header || table_columns.is_empty() { FIRST_ROW } else { "the table" };
        let width = Width { min, max, source };

        let mut values = vec![ColumnStats::new(); max];
        let (mut count, mut skipped) = (0, 0);
        let mut style = FieldStyle::UNKNOWN;
        style.observe(&first);
        let first_value = first.fields.first().map(abbreviated).unwrap_or_default();
        // The choice is only a guess unless the table's names or a number support it.
        let is_certain = options.has_header.is_some()
            || has_header && !table_columns.is_empty()
            || first.fields.iter().any(is_numeric);
        let mut has_text = vec![false; max];
        let header = has_header.then(|| first.clone());
        let mut row = if has_header { next_row(input, &mut rows)? } else { Some(first) };
        while let Some(this) = row {
            if !width.skips(&this) {
                width.check(&this).map_err(|why| line_error(input, this.line, &why))?;
                style.observe(&this);
                for ((stats, has_text), field) in values.iter_mut().zip(&mut has_text).zip(&this.fields) {
                    stats.observe(this.line, &field.text);
                    *has_text |= !is_numeric(field) && !field.text.trim().is_empty();
                }
                count += 1;
            } else if !this.is_blank() {
                skipped += 1;
            }
            if count % CANCEL_CHECK_ROWS == 0 && !should_continue() {
                return Err(ImportError::Interrupted);
            }
            row = next_row(input, &mut rows)?;
        }
        let mut columns = match &header {
            Some(header) => {
                leading_rows += 1;
                let columns = match table_columns {
                    [] => new_columns(header, &values, options),
                    table_columns => match_columns(header, &values, options, table_columns),
                };
                columns.map_err(|why| line_error(input, header.line, &why))?
            }
            None if table_columns.is_empty() => {
                let column = |(at, values)| (at, column(format!("column_{}", at + 1), values));
                values.iter().enumerate().map(column).collect()
            }
            None => table_columns.iter().cloned().enumerate().collect(),
        };
        let mut warnings =
            Vec::from_iter((skipped > 0).then(|| format!("rows without any value were skipped: {skipped}")));
        let has_numbers =
            values.iter().zip(has_text).any(|(stats, has_text)| stats.values.has_values && !has_text);
        if !(is_certain || has_header && has_numbers) {
            let (taken, flag) = if has_header { ("headings", "--no-header") } else { ("values", "--header") };
            warnings.push(format!(
                "the first row ({first_value:?}) was taken as {taken}; if that is wrong, use {flag}"
            ));
        }
        for (at, column) in &mut columns {
            let Some(stats) = values.get(*at) else { continue };
            if let Some(numbers) = stats.with_commas(options, separator) {
                if table_columns.is_empty() {
                    column.kind = numbers.values.declared().into();
                }
                column.commas = column.is_number().then_some(numbers.commas);
            }
            warnings.extend(stats.warning(column, table_columns.is_empty()));
        }
        let (is_new, rows) = (table_columns.is_empty(), count);
        Ok(Plan {
            input,
            options,
            encoding,
            dialect,
            leading_rows,
            width,
            style,
            columns,
            is_new,
            rows,
            warnings,
        })
    }
}

/// Whether a file looks like delimited text with several columns, and not like an SQL script.
pub fn looks_like_rows(input: &Input, encoding: Option<&'static Encoding>) -> std::io::Result<bool> {
    let Ok(sample) = read_sample(input.text(encoding.unwrap_or(UTF_8))?) else { return Ok(false) };
    let is_text = !sample.text.contains(&0) && !is_script(&String::from_utf8_lossy(&sample.text));
    Ok(is_text && (sample.declared().is_some() || matches!(sample.separator(0), Separator::Certain(_))))
}

/// Whether a text begins like a script, or is empty.
fn is_script(text: &str) -> bool {
    const BEGIN: &str = "alter analyze attach begin commit create delete detach drop end explain insert pragma reindex \
                         release replace rollback savepoint select update vacuum values with";
    let first = words(text).next();
    first.is_none_or(|first| first == Word::Symbol(b'.') || BEGIN.split(' ').any(|word| first.is(word)))
}

/// Reads a sample from the beginning of a text.
fn read_sample(from: impl Read) -> std::io::Result<TextSample> {
    let mut text = Vec::new();
    from.take(SAMPLE_BYTES).read_to_end(&mut text)?;
    let is_complete = (text.len() as u64) < SAMPLE_BYTES;
    Ok(TextSample { text, is_complete })
}

fn detect_separator(input: &Input, sample: &TextSample, options: &ImportOptions) -> Result<u8, ImportError> {
    match sample.separator(options.skip) {
        Separator::Certain(separator) | Separator::Likely(separator) => Ok(separator),
        Separator::None => Ok(b','),
        Separator::Ambiguous(one, other) => Err(ImportError::invalid(format!(
            "{}: {:?} or {:?} may separate its columns; choose one, such as --separator {:?}",
            input.name,
            char::from(one),
            char::from(other),
            char::from(other),
        ))),
    }
}

/// Whether a field begins like a number or a date, and so hardly is a heading.
fn is_numeric(field: &Field) -> bool {
    field.text.trim().trim_start_matches(['+', '-', '.']).starts_with(|c: char| c.is_ascii_digit())
}

fn abbreviated(field: &Field) -> String {
    field.text.trim().chars().take(40).collect()
}

/// Whether the first row has headings rather than values.
fn has_header(
    first: &TextRow,
    options: &ImportOptions,
    table_columns: &[ImportColumn],
) -> Result<bool, RowError> {
    if table_columns.is_empty() {
        let value = first.fields.iter().find(|field| is_numeric(field));
        return value.map_or(Ok(true), |field| Err(RowError::AmbiguousHeader(abbreviated(field))));
    }
    let mut unknown =
        first.fields.iter().filter(|field| position_of(table_columns, &heading(&field.text)).is_none());
    let missing = unknown.next();
    let matched = first.fields.len() - usize::from(missing.is_some()) - unknown.count();
    match missing {
        None => Ok(true),
        Some(field) if 2 * matched > first.fields.len() => {
            Err(RowError::PartialHeader { table: options.table.clone(), name: field.text.clone() })
        }
        Some(_) => Ok(false),
    }
}

fn position_of(table_columns: &[ImportColumn], name: &str) -> Option<usize> {
    table_columns.iter().position(|column| heading(&column.name).eq_ignore_ascii_case(name))
}

fn column(name: String, values: &ColumnStats) -> ImportColumn {
    ImportColumn { name, kind: values.values.declared().into(), commas: None }
}

/// The columns of a new table, without those that have neither heading nor values.
fn new_columns(
    header: &TextRow,
    values: &[ColumnStats],
    options: &ImportOptions,
) -> Result<Vec<(usize, ImportColumn)>, RowError> {
    let has_heading = |at: usize| !heading(&header.fields[at].text).is_empty();
    // The first column needs no heading, as it may hold row labels.
    let nameless = (1..values.len()).find(|at| !has_heading(*at) && values[*at].values.has_values);
    if let Some(at) = nameless.filter(|_| options.has_header.is_none()) {
        return Err(RowError::MissingHeading(at + 1));
    }
    let all = names(header).into_iter().zip(values).enumerate();
    let kept = all.filter(|(at, (_, values))| has_heading(*at) || values.values.has_values);
    Ok(kept.map(|(at, (name, values))| (at, column(name, values))).collect())
}

/// Matches the headings to the columns of an existing table.
fn match_columns(
    header: &TextRow,
    values: &[ColumnStats],
    options: &ImportOptions,
    table_columns: &[ImportColumn],
) -> Result<Vec<(usize, ImportColumn)>, RowError> {
    let mut matched: Vec<(usize, ImportColumn)> = Vec::new();
    for (at, name) in names(header).into_iter().enumerate() {
        let text = heading(&header.fields[at].text);
        match position_of(table_columns, &name) {
            Some(index) => matched.push((at, table_columns[index].clone())),
            None if text.is_empty() && !values[at].values.has_values => {}
            None => {
                let names: Vec<_> = table_columns.iter().map(|column| column.name.as_str()).collect();
                let (table, columns) = (options.table.clone(), names.join(", "));
                return Err(RowError::UnknownColumn { table, name, columns });
            }
        }
    }
    Ok(matched)
}
