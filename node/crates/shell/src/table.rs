//! Results as aligned tables. The first rows, up to [`MAX_BUFFERED_ROWS`] or [`MAX_BUFFERED_BYTES`], determine
//! the column widths. Later rows are printed at once; a wider value makes its line longer.
//!
//! If a table is wider than the terminal, each value gets its own line.

use super::cell::{Cell, hex};
use super::mode::Mode;
use super::output::{ShellOutput, visible};
use std::io;
use unicode_width::UnicodeWidthStr;

/// Maximum number of rows that determine the widths.
const MAX_BUFFERED_ROWS: usize = 2000;
/// Maximum total size of those rows.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
const MAX_BLOB_PREVIEW: usize = 16;

/// A cell formatted for display, split into lines.
struct FormattedCell {
    lines: Vec<String>,
    is_number: bool,
}

pub(super) struct TextTable {
    mode: Mode,
    names: Vec<String>,
    has_headers: bool,
    null: String,
    widths: Vec<usize>,
    buffered: Vec<Vec<FormattedCell>>,
    bytes: usize,
    /// Whether printing has begun, which fixes the column widths.
    has_begun: bool,
    /// How many characters a line may have.
    max_width: Option<usize>,
    /// In the vertical layout, where each value has its own line, the number of rows printed so far.
    vertical: Option<u64>,
}

/// Escapes what would end a Markdown cell, or be read as a tag or an entity.
fn markdown(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('|', "\\|").replace('&', "&amp;").replace('<', "&lt;");
    printable_line(&text.replace('\n', "<br>"))
}

impl TextTable {
    pub(super) fn new(
        mode: Mode,
        names: &[String],
        has_headers: bool,
        null: &str,
        max_width: Option<usize>,
    ) -> TextTable {
        let escape: fn(&str) -> String = if mode == Mode::Markdown { markdown } else { printable_line };
        let names: Vec<String> = names.iter().map(|name| escape(name)).collect();
        // A Markdown table needs headings.
        let has_headers = has_headers || mode == Mode::Markdown;
        let widths = names.iter().map(|name| if has_headers { name.width() } else { 0 }).collect();
        let null = null.to_owned();
        let (buffered, bytes, has_begun, vertical) = (Vec::new(), 0, false, None);
        TextTable { mode, names, has_headers, null, widths, buffered, bytes, has_begun, max_width, vertical }
    }

    pub(super) fn row(&mut self, row: Vec<Cell>, output: &mut ShellOutput) -> io::Result<()> {
        let row: Vec<FormattedCell> = row.iter().map(|cell| self.format_cell(cell)).collect();
        if self.has_begun {
            return self.print_next_row(&row, output);
        }
        for (width, cell) in self.widths.iter_mut().zip(&row) {
            for line in &cell.lines {
                *width = line.width().max(*width);
                self.bytes += line.len();
            }
        }
        self.buffered.push(row);
        if self.buffered.len() >= MAX_BUFFERED_ROWS || self.bytes >= MAX_BUFFERED_BYTES {
            self.begin(output)
        } else {
            Ok(())
        }
    }

    /// Prints the buffered rows and the bottom rule. A result without rows is not printed, as in SQLite's shell.
    pub(super) fn end(&mut self, output: &mut ShellOutput) -> io::Result<()> {
        if !self.has_begun {
            if self.buffered.is_empty() {
                return Ok(());
            }
            self.begin(output)?;
        }
        if self.vertical.is_some() { Ok(()) } else { self.rule(["└", "─", "┴", "┘"], output) }
    }

    fn begin(&mut self, output: &mut ShellOutput) -> io::Result<()> {
        self.has_begun = true;
        let width = 1 + self.widths.iter().map(|width| width + 3).sum::<usize>();
        if self.max_width.is_some_and(|max_width| width > max_width) {
            self.vertical = Some(0);
            return std::mem::take(&mut self.buffered)
                .iter()
                .try_for_each(|row| self.print_next_row(row, output));
        }
        self.rule(["┌", "─", "┬", "┐"], output)?;
        if self.has_headers {
            let heading = |name: &String| FormattedCell { lines: vec![name.clone()], is_number: false };
            let heading: Vec<FormattedCell> = self.names.iter().map(heading).collect();
            self.print(&heading, output)?;
            match self.mode {
                Mode::Markdown => self.line(["|", "-", "|", "|"], output)?,
                Mode::Column => {
                    let rules: Vec<String> = self.widths.iter().map(|&width| "-".repeat(width)).collect();
                    output.line(&rules.join("  "))?;
                }
                _ => self.rule(["├", "─", "┼", "┤"], output)?,
            }
        }
        for row in std::mem::take(&mut self.buffered) {
            self.print(&row, output)?;
        }
        Ok(())
    }

    fn print_next_row(&mut self, row: &[FormattedCell], output: &mut ShellOutput) -> io::Result<()> {
        let Some(rows) = &mut self.vertical else { return self.print(row, output) };
        *rows += 1;
        output.line(&format!("-- row {rows}"))?;
        let width = self.names.iter().map(|name| name.width()).max().unwrap_or(0);
        for (name, cell) in self.names.iter().zip(row) {
            let mut before = format!("{}{name} = ", " ".repeat(width - name.width()));
            for line in &cell.lines {
                output.line(&format!("{before}{line}"))?;
                before = " ".repeat(width + 3);
            }
        }
        Ok(())
    }

    fn format_cell(&self, cell: &Cell) -> FormattedCell {
        let text = match cell {
            Cell::Blob(bytes) if bytes.len() > MAX_BLOB_PREVIEW => {
                let shown = hex(&bytes[..MAX_BLOB_PREVIEW]);
                format!("{}…' ({} bytes)", shown.trim_end_matches('\''), bytes.len())
            }
            cell => cell.text(&self.null),
        };
        let lines = match self.mode {
            Mode::Markdown => vec![markdown(&text)],
            _ => text.trim_end_matches('\n').split('\n').map(printable_line).collect(),
        };
        FormattedCell { lines, is_number: cell.is_number() }
    }

    fn print(&self, row: &[FormattedCell], output: &mut ShellOutput) -> io::Result<()> {
        let (left, between, right) = match self.mode {
            Mode::Table | Mode::Markdown => ("| ", " | ", " |"),
            Mode::Box => ("│ ", " │ ", " │"),
            _ => ("", "  ", ""),
        };
        let height = row.iter().map(|cell| cell.lines.len()).max().unwrap_or(1);
        for n in 0..height {
            let mut line = String::from(left);
            for (i, cell) in row.iter().enumerate() {
                if i > 0 {
                    line += between;
                }
                let text = cell.lines.get(n).map_or("", String::as_str);
                let width = self.widths.get(i).copied().unwrap_or(0);
                let space = " ".repeat(width.saturating_sub(text.width()));
                if cell.is_number {
                    line += &space;
                    line += text;
                } else {
                    line += text;
                    line += &space;
                }
            }
            line += right;
            output.line(line.trim_end())?;
        }
        Ok(())
    }

    /// Prints a horizontal rule, if the mode has them. Box mode uses the characters in `box_chars`.
    fn rule(&self, box_chars: [&str; 4], output: &mut ShellOutput) -> io::Result<()> {
        match self.mode {
            Mode::Table => self.line(["+", "-", "+", "+"], output),
            Mode::Box => self.line(box_chars, output),
            _ => Ok(()),
        }
    }

    /// Prints a rule from its left end, fill, column crossing and right end.
    fn line(&self, [left, fill, cross, right]: [&str; 4], output: &mut ShellOutput) -> io::Result<()> {
        let parts: Vec<String> = self.widths.iter().map(|&width| fill.repeat(width + 2)).collect();
        output.line(&format!("{left}{}{right}", parts.join(cross)))
    }
}

/// Expands tabs and escapes control characters in one line of a cell, so that its width can be measured.
fn printable_line(line: &str) -> String {
    let line = visible(line).replace('\n', "^J");
    if !line.contains('\t') {
        return line;
    }
    let mut out = String::new();
    for (i, part) in line.split('\t').enumerate() {
        if i > 0 {
            out += &" ".repeat(8 - out.width() % 8);
        }
        out += part;
    }
    out
}
