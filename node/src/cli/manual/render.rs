//! Lays Markdown out for a terminal.
//!
//! Prose is wrapped, but never inside a code span. Code blocks are neither wrapped nor indented, so that they can be
//! copied. A table that is too wide becomes a list of its rows. A link gets a number, and its target follows the section.

use pulldown_cmark::{CodeBlockKind, Event, LinkType, Options, Parser, Tag, TagEnd};
use textwrap::WordSplitter;
use textwrap::core::display_width;

const BOLD: &str = "\x1b[1m";
const DIM: &str = "\x1b[2m";
const RESET: &str = "\x1b[0m";
/// Stands for a space at which no line may break.
const NO_BREAK: &str = "\u{a0}";

#[derive(Clone, Copy)]
pub(super) struct TextLayout {
    /// In columns.
    pub(super) width: usize,
    /// Whether the output may have escape sequences.
    pub(super) has_styles: bool,
}

/// Renders a page or a section. `cite` says how to follow a link.
pub(super) fn render(markdown: &str, layout: TextLayout, cite: &dyn Fn(&str) -> String) -> String {
    let mut writer = Writer { width: layout.width, ..Writer::default() };
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        match event {
            Event::Start(tag) => writer.start(tag, cite),
            Event::End(tag) => writer.end(tag),
            Event::Text(text) | Event::Html(text) | Event::InlineHtml(text) => writer.text += &text,
            Event::Code(code) => writer.text += &format!("`{}`", code.replace(' ', NO_BREAK)),
            Event::SoftBreak | Event::HardBreak => writer.text.push(' '),
            _ => {}
        }
    }
    writer.write_links();
    let text = format!("{}\n", writer.output.trim_end().replace(NO_BREAK, " "));
    if layout.has_styles { text } else { without_styles(&text) }
}

#[derive(Default)]
struct Writer {
    width: usize,
    output: String,
    /// The text of the current block or table cell.
    text: String,
    /// The open lists, with the number of the next item if they are ordered.
    lists: Vec<Option<u64>>,
    /// The widths of the markers of the open list items.
    indents: Vec<usize>,
    /// The marker of a list item that has no line yet.
    marker: String,
    /// The current table, beginning with its headings.
    rows: Vec<Vec<String>>,
    /// What follows the text of each open link.
    link_labels: Vec<String>,
    /// The targets of this section's links.
    links: Vec<String>,
    /// The number of targets in earlier sections.
    written_links: usize,
}

impl Writer {
    fn start(&mut self, tag: Tag<'_>, cite: &dyn Fn(&str) -> String) {
        match tag {
            Tag::Heading { .. } => self.write_links(),
            Tag::Strong => self.text += BOLD,
            Tag::Link { link_type: LinkType::Autolink, .. } => self.link_labels.push(String::new()),
            Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. } => {
                let number = self.link_number(cite(&dest_url));
                self.link_labels.push(format!("{DIM}[{number}]{RESET}"));
            }
            Tag::CodeBlock(kind) => {
                self.write_prose();
                let language = if let CodeBlockKind::Fenced(language) = &kind { &**language } else { "" };
                self.output += &format!("{DIM}```{language}{RESET}\n");
            }
            Tag::List(first_number) => {
                self.write_prose();
                self.lists.push(first_number);
            }
            Tag::Item => {
                self.marker = match self.lists.last_mut() {
                    Some(Some(number)) => format!("{}. ", std::mem::replace(number, *number + 1)),
                    _ => "- ".into(),
                };
                self.indents.push(self.marker.len());
            }
            Tag::TableHead | Tag::TableRow => self.rows.push(Vec::new()),
            _ => {}
        }
    }

    fn end(&mut self, tag: TagEnd) {
        match tag {
            TagEnd::Heading(level) => {
                let heading = std::mem::take(&mut self.text);
                self.output += &format!("{BOLD}{} {heading}{RESET}\n\n", "#".repeat(level as usize));
            }
            TagEnd::Strong => self.text += RESET,
            TagEnd::Link | TagEnd::Image => self.text += &self.link_labels.pop().unwrap_or_default(),
            TagEnd::Paragraph | TagEnd::HtmlBlock => {
                self.write_prose();
                self.end_block();
            }
            TagEnd::CodeBlock => {
                let code = std::mem::take(&mut self.text);
                self.output += &format!("{code}{DIM}```{RESET}\n\n");
            }
            TagEnd::Item => {
                self.write_prose();
                self.indents.pop();
            }
            TagEnd::List(_) => {
                self.lists.pop();
                if self.lists.is_empty() {
                    self.end_block();
                }
            }
            TagEnd::TableCell => {
                if let Some(row) = self.rows.last_mut() {
                    row.push(std::mem::take(&mut self.text));
                }
            }
            TagEnd::Table => self.write_table(),
            _ => {}
        }
    }

    fn link_number(&mut self, target: String) -> usize {
        let position = self.links.iter().position(|known| *known == target).unwrap_or(self.links.len());
        if position == self.links.len() {
            self.links.push(target);
        }
        self.written_links + position + 1
    }

    fn write_links(&mut self) {
        for target in std::mem::take(&mut self.links) {
            self.written_links += 1;
            self.output += &format!("{DIM}[{}] {target}{RESET}\n", self.written_links);
        }
        self.end_block();
    }

    fn end_block(&mut self) {
        if !self.output.is_empty() && !self.output.ends_with("\n\n") {
            self.output.push('\n');
        }
    }

    fn write_prose(&mut self) {
        let (text, marker) = (std::mem::take(&mut self.text), std::mem::take(&mut self.marker));
        let indent = self.indents.iter().sum();
        self.write_wrapped(&format!("{marker:>indent$}"), indent, &text);
    }

    /// Writes `text` after `lead`, and indents the lines that follow.
    fn write_wrapped(&mut self, lead: &str, indent: usize, text: &str) {
        let text = Vec::from_iter(text.split_ascii_whitespace()).join(" ");
        if text.is_empty() {
            return;
        }
        let indent = " ".repeat(indent);
        let options = textwrap::Options::new(self.width)
            .initial_indent(lead)
            .subsequent_indent(&indent)
            .break_words(false)
            .word_splitter(WordSplitter::NoHyphenation);
        self.output += &textwrap::fill(&text, options);
        self.output.push('\n');
    }

    fn write_table(&mut self) {
        let rows = std::mem::take(&mut self.rows);
        let Some((headings, body)) = rows.split_first() else { return };
        let mut widths = vec![0; headings.len()];
        for row in &rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = display_width(cell).max(*width);
            }
        }
        if widths.iter().map(|width| width + 2).sum::<usize>() <= self.width + 2 {
            self.write_row(headings, &widths);
            self.write_row(&Vec::from_iter(widths.iter().map(|width| "-".repeat(*width))), &widths);
            body.iter().for_each(|row| self.write_row(row, &widths));
        } else {
            body.iter().for_each(|row| self.write_record(headings, row));
        }
        self.end_block();
    }

    fn write_row(&mut self, cells: &[String], widths: &[usize]) {
        let mut line = String::new();
        for (cell, width) in cells.iter().zip(widths) {
            line += cell;
            line += &" ".repeat(width + 2 - display_width(cell));
        }
        self.output += line.trim_end();
        self.output.push('\n');
    }

    /// Writes a row as a list item, with each cell on a line of its own, after its heading.
    fn write_record(&mut self, headings: &[String], cells: &[String]) {
        let mut marker = "- ";
        for (heading, cell) in headings.iter().zip(cells).filter(|(_, cell)| !cell.is_empty()) {
            let label = if heading.is_empty() { String::new() } else { format!("{DIM}{heading}:{RESET} ") };
            self.write_wrapped(std::mem::replace(&mut marker, "  "), 4, &format!("{label}{cell}"));
        }
    }
}

fn without_styles(text: &str) -> String {
    text.replace(BOLD, "").replace(DIM, "").replace(RESET, "")
}
