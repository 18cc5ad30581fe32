//! Fits labelled lines and tables into 80 columns.

use std::fmt;
use std::io::{self, Write};

use coel_base::text::printable;
use comfy_table::presets::NOTHING;
use comfy_table::{ColumnConstraint, Table, Width};
use textwrap::{Options, WordSplitter};
use unicode_width::UnicodeWidthStr;

use crate::cli::wrap::terminal_columns;

const WIDTH: u16 = 80;
/// The column at which the value of a labelled line starts.
const LABEL_WIDTH: u16 = 10;

/// Writes the labelled lines that `lines` produces. Long values wrap with a hanging indent.
pub fn wrapped(out: &mut impl Write, lines: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let mut text = Vec::new();
    let mut table = Table::new();
    lines(&mut text)?;
    if text.is_empty() {
        return Ok(());
    }
    for line in String::from_utf8_lossy(&text).lines() {
        let (label, value) = line.split_at_checked(LABEL_WIDTH.into()).unwrap_or(("", line));
        table.add_row([label.trim_end(), value]);
    }
    for (column, width) in table.column_iter_mut().zip([LABEL_WIDTH, WIDTH - LABEL_WIDTH]) {
        column.set_padding((0, 0)).set_constraint(ColumnConstraint::Absolute(Width::Fixed(width)));
    }
    writeln!(out, "{}", table.load_style(NOTHING).trim_fmt())
}

/// Stdout for a report of tables, labelled lines and sentences. It escapes control characters. On a terminal it wraps
/// long lines, whereas in a pipe they stay whole, for scripts. Each write must consist of whole lines.
pub fn stdout() -> impl Write {
    Fitted { columns: terminal_columns().map(|columns| columns.max(WIDTH.into())) }
}

struct Fitted {
    columns: Option<usize>,
}

impl Write for Fitted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        let text = printable(&text);
        let fitted = match self.columns {
            Some(columns) => Vec::from_iter(text.split('\n').map(|line| wrap_line(line, columns))).join("\n"),
            None => text.into_owned(),
        };
        io::stdout().write_all(fitted.as_bytes())?;
        Ok(bytes.len())
    }

    fn write_fmt(&mut self, text: fmt::Arguments<'_>) -> io::Result<()> {
        self.write_all(text.to_string().as_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

/// Wraps a line between words, with a hanging indent after a label. A line with a word that fits on none, such as a
/// long address, stays whole so that the word can be copied.
fn wrap_line(line: &str, columns: usize) -> String {
    let is_label = |label: &str| label.starts_with(char::is_lowercase) && label.ends_with(' ');
    let labelled = line.split_at_checked(LABEL_WIDTH.into()).filter(|(label, _)| is_label(label));
    let (label, value) = labelled.unwrap_or(("", line));
    let indent = " ".repeat(label.width());
    if line.width() <= columns || value.split(' ').any(|word| indent.len() + word.width() > columns) {
        return line.to_owned();
    }
    let options = Options::new(columns).initial_indent(label).subsequent_indent(&indent);
    textwrap::fill(value, options.word_splitter(WordSplitter::NoHyphenation))
}

/// The table in 80 columns.
pub fn fit(mut table: Table) -> String {
    constrain(&mut table, WIDTH);
    table.trim_fmt()
}

/// Narrows a table that is wider than both a terminal of `columns` and 80 columns.
pub fn fit_terminal(table: &mut Table, columns: usize) {
    let limit = u16::try_from(columns).unwrap_or(u16::MAX).max(WIDTH);
    // Each column has a space of padding on both sides, and all but the last are followed by a separator.
    let width: u16 = table.column_max_content_widths().iter().map(|width| width + 3).sum();
    if width.saturating_sub(1) > limit {
        constrain(table, limit);
    }
}

/// Wraps the cells of a table that is too wide. Words are broken only if wrapping between them is not enough.
fn constrain(table: &mut Table, limit: u16) {
    let mut widths = table.column_max_content_widths();
    let longest_words: Vec<_> = (0..widths.len()).map(|column| longest_word(table, column)).collect();
    // Each column has one space of padding, and every column but the last is followed by a separator.
    let table_width = widths.iter().map(|width| width + 2).sum::<u16>().saturating_sub(1);
    let excess = table_width.saturating_sub(limit);
    for _ in 0..excess {
        // Narrow the column with the most room beyond its longest word. Among equals, narrow the widest.
        let slack = |column: usize| widths[column].saturating_sub(longest_words[column]);
        let loosest = (0..widths.len()).max_by_key(|&column| (slack(column), widths[column]));
        if let Some(column) = loosest {
            widths[column] -= 1;
        }
    }
    for (column, width) in table.column_iter_mut().zip(widths) {
        column.set_padding((0, 1)).set_constraint(ColumnConstraint::Absolute(Width::Fixed(width + 1)));
    }
}

/// The length in characters of the longest word in a column, including its header.
fn longest_word(table: &Table, column: usize) -> u16 {
    let cells = table.column_cells_with_header_iter(column).flatten();
    let lengths = cells.filter_map(|cell| cell.content().split(' ').map(|word| word.chars().count() as u16).max());
    lengths.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_wrap_under_their_label_and_long_words_stay_whole() {
        for (line, wrapped) in [
            ("advice    add a second node", "advice    add a\n          second\n          node"),
            ("The model is split by layers.", "The model is split\nby layers."),
            ("source    hf://an/address", "source    hf://an/address"),
            ("a   table   row", "a   table   row"),
        ] {
            assert_eq!(wrap_line(line, 20), wrapped);
        }
    }
}
