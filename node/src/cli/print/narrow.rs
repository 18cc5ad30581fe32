//! Fits labelled lines and tables into 80 columns.

use std::io::{self, Write};

use comfy_table::presets::NOTHING;
use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width};

const WIDTH: u16 = 80;
/// A labelled line has its value from this column on.
const LABEL_WIDTH: u16 = 10;
/// The width, with padding, that each further column keeps beside a wide first one.
const COLUMN_WIDTH_MIN: u16 = 9;

/// Writes the labelled lines that `lines` produces. A long value continues below its beginning.
pub fn wrapped(out: &mut impl Write, lines: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let (mut text, mut table) = (Vec::new(), Table::new());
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

/// Wraps the cells of a table that is too wide. The first column, which names the row, is the last to wrap.
pub fn fit(mut table: Table) -> String {
    let widths = table.column_max_content_widths();
    let others: u16 = widths.iter().skip(1).map(|width| (width + 2).min(COLUMN_WIDTH_MIN) + 1).sum();
    let first = widths.first().map_or(0, |width| (width + 2).min(WIDTH.saturating_sub(others)));
    for column in table.column_iter_mut() {
        column.remove_constraint();
    }
    table.set_constraints([ColumnConstraint::Absolute(Width::Fixed(first))]);
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(WIDTH).trim_fmt()
}
