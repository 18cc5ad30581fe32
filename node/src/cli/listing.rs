//! The output of commands that list things.
//!
//! Invariant: in a pipe, a list is a header and one line for each entry, which starts with the entry's first cell.

use std::io::{self, Write};

use comfy_table::Table;
use comfy_table::presets::NOTHING;

use super::wrap::terminal_columns;

pub(super) fn is_piped() -> bool {
    terminal_columns().is_none()
}

/// The text of a list.
pub(super) fn text(table: Table) -> String {
    if is_piped() { plain(table) } else { table.to_string() }
}

/// The table without rules, indentation or wrapped cells.
fn plain(mut table: Table) -> String {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2)).remove_constraint();
    }
    table.load_style(NOTHING).trim_fmt()
}

/// Where the lines below a list go: to `stdout` on a terminal, and otherwise to stderr.
pub(super) fn remarks(stdout: impl Write + 'static) -> Box<dyn Write> {
    if is_piped() { Box::new(io::stderr()) } else { Box::new(stdout) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::print;

    #[test]
    fn a_plain_list_has_one_line_for_each_entry() {
        let long = "x".repeat(100);
        let rows = ["a", &long].map(|name| vec![name.to_owned(), "1".into()]);
        let expected = format!("{:100}  size\n{:100}     1\n{long}     1", "model", "a");
        assert_eq!(plain(print::table(&["model", "size"], 1, rows)), expected);
    }
}
