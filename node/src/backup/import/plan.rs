//! Plans an import by the first reading of a file: detects its format and its columns, and checks that all
//! rows fit. If something is ambiguous, the error names the flag that decides it.

use super::columns::{Values, heading, names};
use super::numbers::{Commas, Numbers, Strays};
use super::rows::{Field, TextRow, TextRows};
use super::shape::{Separator, Shape, TextSample};
use super::{ImportColumn, ImportError, ImportOptions, failed, next};
use crate::backup::input::Input;
use crate::sql::words::{Word, words};
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use std::io::Read;

/// Bytes from which a file's format is detected.
const SAMPLE: u64 = 256 << 10;
/// Rows that define the columns of a new table.
const FIRST: &str = "the first row";
/// Rows between two checks whether to continue.
const LOOK: u64 = 10_000;

/// The result of the first reading.
#[derive(Debug)]
pub struct Plan<'a> {
    pub(super) input: &'a Input,
    pub(super) options: &'a ImportOptions,
    pub(super) encoding: &'static Encoding,
    pub(super) shape: Shape,
    /// Rows before the first that goes into the table.
    pub(super) begins: u64,
    /// The number of columns in the file.
    pub(super) width: Width,
    pub(super) habits: Habits,
    /// The table's column for each value of a row.
    pub columns: Vec<(usize, ImportColumn)>,
    /// The statement that creates the table, if it is new.
    pub is_new: bool,
    /// Rows to insert.
    pub rows: u64,
    /// Warnings about the columns.
    pub doubts: Vec<String>,
}

/// Quoting that the file's program uses for all fields, and that therefore has no meaning.
#[derive(Clone, Copy, Debug)]
pub(super) struct Habits {
    /// It puts them in quotes.
    pub(super) quotes: bool,
    /// It puts a space before each but the first.
    pub(super) spaces: bool,
}

impl Habits {
    fn take(&mut self, row: &TextRow) {
        self.quotes &= row.fields.iter().all(|field| field.is_quoted);
        let mut others = row.fields.iter().skip(1).filter(|field| !field.is_quoted && !field.text.is_empty());
        self.spaces &= others.all(|field| field.text.starts_with(' '));
    }
}

/// What the values of a column have been so far.
#[derive(Clone, Debug)]
struct Seen {
    values: Values,
    /// With either meaning of commas.
    numbers: [Numbers; 2],
    strays: Strays,
}

impl Seen {
    fn nothing() -> Seen {
        let numbers = [Commas::Decimal, Commas::Thousands].map(Numbers::new);
        Seen { values: Values::default(), numbers, strays: Strays::default() }
    }

    fn take(&mut self, line: u64, text: &str) {
        self.values.take(text);
        self.numbers.iter_mut().for_each(|numbers| numbers.take(text));
        self.strays.take(line, text);
    }

    /// The numbers with commas that the column has.
    fn with_commas(&self, options: &ImportOptions, separator: u8) -> Option<&Numbers> {
        let is_meant = |numbers: &&Numbers| match options.commas {
            Some(said) => numbers.commas == said,
            // Where commas separate the columns, `"1,2"` may as well be a list.
            None => numbers.commas == Commas::Thousands || separator != b',',
        };
        let mut meant = self.numbers.iter().filter(is_meant);
        meant.find(|numbers| numbers.are_used(options.commas.is_some()))
    }

    /// Warnings about the values of a column that looks like numbers.
    fn doubt(&self, column: &ImportColumn, options: &ImportOptions, is_new: bool) -> Option<String> {
        if options.is_literal || column.commas.is_some() || !(is_new || column.is_number()) {
            return None;
        }
        let name = &column.name;
        let may_be = |numbers: &Numbers| numbers.are_used(true) && numbers.values.declared() != "TEXT";
        if self.values.declared() == "TEXT" && self.numbers.iter().any(may_be) {
            return Some(format!(
                "texts in {name} may be numbers: --decimal-comma reads 1,234 as 1.234, --thousands-comma as 1234"
            ));
        }
        let (line, text) = self.strays.first()?;
        Some(format!("line {line} has the text {text:?} among the numbers of {name}"))
    }
}

/// How many columns a row has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Width {
    /// Without trailing columns that have no heading.
    least: usize,
    most: usize,
    /// The table of the columns.
    whose: &'static str,
    /// Skips rows without values, as spreadsheets end with some.
    skips_empty: bool,
}

impl Width {
    /// A row that fits. Some programs end each row with a separator.
    pub(super) fn take(self, row: &TextRow) -> Result<(), String> {
        let surplus = row.fields.get(self.most..).unwrap_or_default();
        if row.fields.len() >= self.least && surplus.iter().all(Field::is_empty) {
            return Ok(());
        }
        let hint =
            if self.most == 1 && self.whose == FIRST { "; leave out a title with --skip 1" } else { "" };
        Err(format!("there are {} columns, but {} has {}{hint}", row.fields.len(), self.whose, self.most))
    }

    /// Whether it is no row. A single column may be empty.
    pub(super) fn skips(self, row: &TextRow) -> bool {
        self.most != 1 && (row.is_blank() || (self.skips_empty && row.fields.iter().all(Field::is_empty)))
    }
}

impl<'a> Plan<'a> {
    /// Reads the file for a table that has these columns, or that doesn't exist.
    pub fn new(
        may_go_on: &dyn Fn() -> bool,
        input: &'a Input,
        options: &'a ImportOptions,
        known: &[ImportColumn],
    ) -> Result<Plan<'a>, ImportError> {
        let said = |error: std::io::Error| ImportError::said(format!("{}: {error}", input.name));
        let encoding = match options.encoding {
            Some(encoding) => encoding,
            None if options.is_literal => UTF_8,
            None => unmarked(&head(input.bytes().map_err(said)?).map_err(said)?.text),
        };
        let sample = head(input.text(encoding).map_err(said)?).map_err(said)?;
        let declared = sample.declared();
        let mut begins = options.skip.saturating_add(declared.is_some().into());
        let separator = match options.separator.or(declared) {
            Some(separator) => separator,
            None => separator(input, &sample, options)?,
        };
        let shape = Shape { separator, end: sample.end() };

        let mut rows = TextRows::new(input.text(encoding).map_err(said)?, shape);
        for _ in 0..begins {
            if next(input, &mut rows)?.is_none() {
                break;
            }
        }
        let mut first = next(input, &mut rows)?;
        while known.len() != 1 && first.as_ref().is_some_and(TextRow::is_blank) {
            begins += 1;
            first = next(input, &mut rows)?;
        }
        let Some(first) = first else {
            // A failed export must not replace anything.
            if known.is_empty() || !options.is_literal {
                let missing = format!(", and there is no table {}", options.table);
                let missing = if known.is_empty() { &*missing } else { "" };
                return Err(ImportError::said(format!("{}: it has no rows{missing}", input.name)));
            }
            let width = Width { least: 0, most: 0, whose: FIRST, skips_empty: true };
            let habits = Habits { quotes: false, spaces: false };
            let (columns, is_new, rows) = (Vec::new(), false, 0);
            return Ok(Plan {
                input,
                options,
                encoding,
                shape,
                begins,
                width,
                habits,
                columns,
                is_new,
                rows,
                doubts: Vec::new(),
            });
        };
        let has_header = match options.has_header {
            Some(has_header) => has_header,
            None => has_header(&first, options, known).map_err(|why| failed(input, first.line, &why))?,
        };
        let most = if has_header || known.is_empty() { first.fields.len() } else { known.len() };
        let has_heading = |field: &Field| !has_header || !heading(&field.text).is_empty();
        let last = first.fields.iter().rposition(has_heading);
        let least = if has_header { last.map_or(most, |at| at + 1) } else { most };
        let whose = if has_header || known.is_empty() { FIRST } else { "the table" };
        let width = Width { least, most, whose, skips_empty: !options.is_literal };

        let mut values = vec![Seen::nothing(); most];
        let mut count = 0;
        let mut habits = Habits { quotes: !options.is_literal, spaces: !options.is_literal };
        habits.take(&first);
        let header = has_header.then(|| first.clone());
        let mut row = if has_header { next(input, &mut rows)? } else { Some(first) };
        while let Some(this) = row {
            if !width.skips(&this) {
                width.take(&this).map_err(|why| failed(input, this.line, &why))?;
                habits.take(&this);
                for (seen, field) in values.iter_mut().zip(&this.fields) {
                    seen.take(this.line, &field.text);
                }
                count += 1;
            }
            if count % LOOK == 0 && !may_go_on() {
                return Err(ImportError::Interrupted);
            }
            row = next(input, &mut rows)?;
        }
        let mut columns = match &header {
            Some(header) => {
                begins += 1;
                let columns = match known {
                    [] => made(header, &values, options),
                    known => matched(header, &values, options, known),
                };
                columns.map_err(|why| failed(input, header.line, &why))?
            }
            None if known.is_empty() => {
                let column = |(at, values)| (at, column(format!("column_{}", at + 1), values, options));
                values.iter().enumerate().map(column).collect()
            }
            None => known.iter().cloned().enumerate().collect(),
        };
        let mut doubts = Vec::new();
        for (at, column) in &mut columns {
            let Some(seen) = values.get(*at) else { continue };
            match seen.with_commas(options, separator) {
                Some(_) if options.is_literal && (known.is_empty() || column.is_number()) => {
                    let name = &column.name;
                    doubts.push(format!(
                        "{name} has numbers with commas, which SQL takes for texts; quire db import reads them"
                    ));
                }
                Some(numbers) if !options.is_literal => {
                    if known.is_empty() {
                        column.kind = numbers.values.declared().into();
                    }
                    column.commas = column.is_number().then_some(numbers.commas);
                }
                _ => {}
            }
            doubts.extend(seen.doubt(column, options, known.is_empty()));
        }
        let (is_new, rows) = (known.is_empty(), count);
        Ok(Plan { input, options, encoding, shape, begins, width, habits, columns, is_new, rows, doubts })
    }
}

/// Whether a file without options has rows with several columns, and isn't an SQL script.
pub fn looks_like_rows(input: &Input, encoding: Option<&'static Encoding>) -> std::io::Result<bool> {
    let encoding = match encoding {
        Some(encoding) => encoding,
        None => unmarked(&head(input.bytes()?)?.text),
    };
    let Ok(sample) = head(input.text(encoding)?) else { return Ok(false) };
    let is_text = !sample.text.contains(&0) && !is_script(&String::from_utf8_lossy(&sample.text));
    Ok(is_text && (sample.declared().is_some() || matches!(sample.separator(0), Separator::Sure(_))))
}

/// Whether a text begins like a script, or is empty.
fn is_script(text: &str) -> bool {
    const BEGIN: &str = "alter analyze attach begin commit create delete detach drop end explain insert pragma reindex \
                         release replace rollback savepoint select update vacuum values with";
    let first = words(text.trim_start_matches('\u{feff}')).next();
    first.is_none_or(|first| first == Word::Sign(b'.') || BEGIN.split(' ').any(|word| first.is(word)))
}

/// The beginning of a text.
fn head(from: impl Read) -> std::io::Result<TextSample> {
    let mut text = Vec::new();
    from.take(SAMPLE).read_to_end(&mut text)?;
    let is_whole = (text.len() as u64) < SAMPLE;
    Ok(TextSample { text, is_whole })
}

/// Detects the encoding of a text: UTF-16 without a mark has zeros beside its ASCII characters.
fn unmarked(head: &[u8]) -> &'static Encoding {
    let zeros = |at| head.iter().skip(at).step_by(2).filter(|byte| **byte == 0).count();
    match (zeros(0), zeros(1)) {
        (0, odd) if odd > 0 && 3 * odd >= head.len() => UTF_16LE,
        (even, 0) if even > 0 && 3 * even >= head.len() => UTF_16BE,
        _ => UTF_8,
    }
}

fn separator(input: &Input, sample: &TextSample, options: &ImportOptions) -> Result<u8, ImportError> {
    match sample.separator(options.skip) {
        Separator::Sure(separator) | Separator::Likely(separator) => Ok(separator),
        Separator::None => Ok(b','),
        Separator::Either(b',', _) if options.is_literal => Ok(b','),
        Separator::Either(one, other) => Err(ImportError::said(format!(
            "{}: {:?} or {:?} may stand between its columns; say which, as --separator {:?}",
            input.name,
            char::from(one),
            char::from(other),
            char::from(other),
        ))),
    }
}

/// Whether the first row has headings rather than values.
fn has_header(first: &TextRow, options: &ImportOptions, known: &[ImportColumn]) -> Result<bool, String> {
    if known.is_empty() {
        let is_value =
            |text: &str| text.trim_start_matches(['+', '-', '.']).starts_with(|c: char| c.is_ascii_digit());
        let value = first.fields.iter().find(|field| !options.is_literal && is_value(field.text.trim()));
        return match value {
            Some(field) => {
                let text: String = field.text.trim().chars().take(40).collect();
                Err(format!("{text:?} may be a heading or a value; say --header or --no-header"))
            }
            None => Ok(true),
        };
    }
    let mut strange = first.fields.iter().filter(|field| place(known, &heading(&field.text)).is_none());
    let missing = strange.next();
    let found = first.fields.len() - usize::from(missing.is_some()) - strange.count();
    match missing {
        None => Ok(true),
        Some(field) if !options.is_literal && 2 * found > first.fields.len() => {
            let table = &options.table;
            Err(format!(
                "it looks like headings, but {table} has no column {:?}; say --no-header if it has values",
                field.text
            ))
        }
        Some(_) => Ok(false),
    }
}

fn place(known: &[ImportColumn], name: &str) -> Option<usize> {
    known.iter().position(|column| heading(&column.name).eq_ignore_ascii_case(name))
}

fn column(name: String, values: &Seen, options: &ImportOptions) -> ImportColumn {
    let kind = if options.is_literal { "TEXT" } else { values.values.declared() };
    ImportColumn { name, kind: kind.into(), commas: None }
}

/// The columns of a new table, without those that have neither heading nor values.
fn made(
    header: &TextRow,
    values: &[Seen],
    options: &ImportOptions,
) -> Result<Vec<(usize, ImportColumn)>, String> {
    let has_heading = |at: usize| !heading(&header.fields[at].text).is_empty();
    // A first column without heading has the names of the rows.
    let nameless = (1..values.len()).find(|at| !has_heading(*at) && values[*at].values.is_used);
    if let Some(at) = nameless.filter(|_| !options.is_literal && options.has_header.is_none()) {
        return Err(format!(
            "there is no heading for the values of column {}; leave out rows above the headings with --skip, or say --header",
            at + 1
        ));
    }
    let all = names(header).into_iter().zip(values).enumerate();
    let kept = all.filter(|(at, (_, values))| has_heading(*at) || values.values.is_used);
    Ok(kept.map(|(at, (name, values))| (at, column(name, values, options))).collect())
}

/// The columns of a table with these headings.
fn matched(
    header: &TextRow,
    values: &[Seen],
    options: &ImportOptions,
    known: &[ImportColumn],
) -> Result<Vec<(usize, ImportColumn)>, String> {
    let mut found: Vec<(usize, ImportColumn)> = Vec::new();
    for (at, name) in names(header).into_iter().enumerate() {
        let text = heading(&header.fields[at].text);
        match place(known, &name) {
            Some(place) => found.push((at, known[place].clone())),
            None if text.is_empty() && !values[at].values.is_used => {}
            None => {
                let names: Vec<_> = known.iter().map(|column| column.name.as_str()).collect();
                let table = &options.table;
                return Err(format!("{table} has no column {name:?}; its columns are {}", names.join(", ")));
            }
        }
    }
    Ok(found)
}
