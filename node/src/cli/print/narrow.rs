//! Fits labelled lines and tables into 80 columns.

use std::io::{self, Write};

use comfy_table::presets::NOTHING;
use comfy_table::{ColumnConstraint, Table, Width};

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
