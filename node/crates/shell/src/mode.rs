//! Output formats. All modes but those of [`super::table`] print each row as soon as it arrives.

use super::cell::{Cell, hex, quote_json};
use super::error::DotCommandError;
use super::output::ShellOutput;
use super::reply::Rows;
use super::table::TextTable;
use quire_node_server::sql::bindings::blob_literal;
use quire_node_util::keywords::quoted;
use std::io;
use unicode_width::UnicodeWidthStr;

/// Default separator of a list's columns.
pub(super) const DEFAULT_SEPARATOR: &str = "|";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    List,
    Csv,
    /// CSV that is escaped so that a spreadsheet doesn't interpret text as a formula, number or date.
    Spreadsheet,
    Tabs,
    Json,
    Line,
    Column,
    Table,
    Box,
    Markdown,
    Insert,
    Quote,
}

pub(super) const MODES: [(&str, Mode); 12] = [
    ("box", Mode::Box),
    ("column", Mode::Column),
    ("csv", Mode::Csv),
    ("insert", Mode::Insert),
    ("json", Mode::Json),
    ("line", Mode::Line),
    ("list", Mode::List),
    ("markdown", Mode::Markdown),
    ("quote", Mode::Quote),
    ("spreadsheet", Mode::Spreadsheet),
    ("table", Mode::Table),
    ("tabs", Mode::Tabs),
];

impl Mode {
    /// Finds a mode by name or unique prefix.
    pub(super) fn named(name: &str) -> Option<Mode> {
        let name = name.to_ascii_lowercase();
        let exact = MODES.iter().find(|(mode_name, _)| *mode_name == name);
        let mut prefix_matches =
            MODES.iter().filter(|(mode_name, _)| !name.is_empty() && mode_name.starts_with(&name));
        exact
            .or_else(|| prefix_matches.next().filter(|_| prefix_matches.next().is_none()))
            .map(|(_, mode)| *mode)
    }

    /// Like `named`, with an error that lists the modes.
    pub(super) fn find(name: &str) -> Result<Mode, DotCommandError> {
        Mode::named(name).ok_or_else(|| DotCommandError::UnknownMode(name.to_owned()))
    }

    pub(super) fn name(self) -> &'static str {
        MODES.iter().find(|(_, mode)| *mode == self).map_or("", |(name, _)| name)
    }

    /// Whether headings are printed by default.
    fn has_headers(self) -> bool {
        self.is_table() || self == Mode::Spreadsheet
    }

    /// Whether the mode aligns columns.
    pub(super) fn is_table(self) -> bool {
        matches!(self, Mode::Column | Mode::Table | Mode::Box | Mode::Markdown)
    }
}

/// Settings of the output.
#[derive(Clone, Debug)]
pub(super) struct Style {
    pub(super) mode: Mode,
    /// Whether headings are printed; `None`: the mode's default.
    pub(super) headers: Option<bool>,
    pub(super) null: String,
    /// The column separator in list mode.
    pub(super) separator: String,
    /// The table name in insert mode.
    pub(super) table: String,
    /// The terminal's width in characters.
    pub(super) max_width: Option<usize>,
}

pub(super) struct Printer<'a> {
    style: &'a Style,
    output: &'a mut ShellOutput,
    names: Vec<String>,
    rows: u64,
    table: Option<TextTable>,
}

impl<'a> Printer<'a> {
    pub(super) fn new(style: &'a Style, output: &'a mut ShellOutput) -> Printer<'a> {
        Printer { style, output, names: Vec::new(), rows: 0, table: None }
    }

    /// Ends the result, which may be incomplete because of an error.
    pub(super) fn end(self, is_complete: bool) -> io::Result<()> {
        if is_complete && self.rows == 0 && !self.names.is_empty() && self.is_for_display() {
            return self.output.line("(no rows)");
        }
        if let Some(mut table) = self.table {
            return table.end(self.output);
        }
        if self.style.mode == Mode::Json && !self.names.is_empty() {
            // An incomplete result gets no closing bracket, so that it can't be mistaken for a complete result.
            let end = if !is_complete { "" } else { "]" };
            let begin = if self.rows == 0 { "[" } else { "" };
            return self.output.line(&format!("{begin}{end}"));
        }
        Ok(())
    }

    /// Whether a person reads the result, rather than a program that relies on its form.
    fn is_for_display(&self) -> bool {
        self.output.is_terminal() && (self.style.mode.is_table() || self.style.mode == Mode::Line)
    }

    /// The text for NULL. At a terminal, it must differ from the empty string.
    fn null(&self) -> &'a str {
        if self.style.null.is_empty() && self.is_for_display() { "NULL" } else { &self.style.null }
    }

    fn values(&self, row: &[Cell], separator: &str, form: impl Fn(&Cell) -> String) -> String {
        row.iter().map(form).collect::<Vec<_>>().join(separator)
    }
}

impl Rows for Printer<'_> {
    fn columns(&mut self, names: Vec<String>) -> io::Result<()> {
        self.names = names;
        let headers = self.style.headers.unwrap_or_else(|| self.style.mode.has_headers());
        let mode = self.style.mode;
        if mode == Mode::Spreadsheet {
            self.output.mark_encoding()?;
        }
        if mode.is_table() {
            let max_width = self.style.max_width.filter(|_| mode == Mode::Table && self.output.is_terminal());
            self.table = Some(TextTable::new(mode, &self.names, headers, self.null(), max_width));
        }
        if !headers {
            return Ok(());
        }
        match mode {
            Mode::List => self.output.line(&self.names.join(&self.style.separator)),
            Mode::Tabs => self.output.line(&self.names.join("\t")),
            Mode::Csv => {
                let names: Vec<String> = self.names.iter().map(|name| csv(name, "")).collect();
                self.output.line(&names.join(","))
            }
            Mode::Spreadsheet => {
                let names: Vec<String> = self.names.iter().map(|name| spreadsheet_text(name)).collect();
                self.output.line(&names.join(","))
            }
            Mode::Quote => {
                let names: Vec<String> = self.names.iter().map(|n| Cell::Text(n.clone()).literal()).collect();
                self.output.line(&names.join(","))
            }
            _ => Ok(()),
        }
    }

    fn row(&mut self, row: Vec<Cell>) -> io::Result<()> {
        self.rows += 1;
        if let Some(table) = &mut self.table {
            return table.row(row, self.output);
        }
        let null = self.null();
        let line = match self.style.mode {
            Mode::List => self.values(&row, &self.style.separator, |cell| cell.text(null)),
            Mode::Tabs => self.values(&row, "\t", |cell| cell.text(null)),
            Mode::Csv => self.values(&row, ",", |cell| match cell {
                Cell::Null => null.to_owned(),
                Cell::Blob(bytes) => hex(bytes),
                other => csv(&other.text(null), null),
            }),
            Mode::Spreadsheet => self.values(&row, ",", |cell| match cell {
                Cell::Null if null.is_empty() => String::new(),
                // Spreadsheets round integers to 15 digits.
                Cell::Number(digits)
                    if digits.parse::<i64>().is_ok_and(|n| n.unsigned_abs() >= 10u64.pow(15)) =>
                {
                    spreadsheet_text(digits)
                }
                number if number.is_number() => number.text(null),
                other => spreadsheet_text(&other.text(null)),
            }),
            Mode::Quote => self.values(&row, ",", Cell::literal),
            Mode::Insert => {
                let headers = self.style.headers.unwrap_or(false);
                let names: Vec<String> = self.names.iter().map(|name| quoted(name)).collect();
                let names = if headers { format!("({})", names.join(",")) } else { String::new() };
                let values = self.values(&row, ",", Cell::literal);
                format!("INSERT INTO {}{names} VALUES({values});", quoted(&self.style.table))
            }
            Mode::Json => {
                let pairs = self.names.iter().zip(&row);
                let pairs: Vec<_> =
                    pairs.map(|(name, cell)| format!("{}:{}", quote_json(name), cell.json())).collect();
                let before = if self.rows == 1 { "[" } else { ",\n" };
                return self.output.write(&format!("{before}{{{}}}", pairs.join(",")));
            }
            _ => {
                let width = self.names.iter().map(|name| name.width()).max().unwrap_or(0);
                if self.rows > 1 {
                    self.output.line("")?;
                }
                let pairs = self.names.iter().zip(&row);
                pairs
                    .map(|(name, cell)| {
                        let space = width - name.width();
                        format!("{:space$}{name} = {}", "", cell.text(null))
                    })
                    .collect::<Vec<_>>()
                    .join("\n")
            }
        };
        self.output.line(&line)
    }
}

/// A field as in RFC 4180. Ambiguous text is quoted too: the empty string, the text for NULL, a BLOB literal,
/// and anything that has a meaning at the beginning of a file.
fn csv(text: &str, null: &str) -> String {
    let needs_quotes = text.is_empty()
        || text == null
        || blob_literal(text).is_some()
        || text.starts_with('\u{feff}')
        || text.get(..4).is_some_and(|begin| begin.eq_ignore_ascii_case("sep="))
        || text.contains([',', '"', '\n', '\r', '\0'])
        || text.starts_with(' ')
        || text.ends_with(' ');
    if needs_quotes { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.to_owned() }
}

/// Quotes a field. A spreadsheet evaluates even quoted fields, so text that looks like a formula, a number, a date or a
/// boolean is prefixed with an apostrophe.
fn spreadsheet_text(text: &str) -> String {
    let bare = text.trim_matches(|c: char| c.is_whitespace() || c.is_control() || c == '\u{feff}');
    let is_formula = bare.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
        || text.starts_with(['\t', '\r', '\'']);
    let is_value = bare.contains(|c: char| c.is_ascii_digit())
        && bare.chars().all(|c| c.is_ascii_digit() || " .,:/+-eE%()$€£".contains(c));
    let is_boolean = ["true", "false"].iter().any(|word| bare.eq_ignore_ascii_case(word));
    format!(
        "\"{}{}\"",
        if is_formula || is_value || is_boolean { "'" } else { "" },
        text.replace('"', "\"\"")
    )
}

#[cfg(test)]
#[path = "mode_tests.rs"]
mod tests;
