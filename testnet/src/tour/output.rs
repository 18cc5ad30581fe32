//! Prints the tour on stdout, wrapped to fit a terminal.

use anyhow::Result;
use textwrap::{Options, WordSplitter};

use crate::progress::print_report;

const COLUMNS: usize = 100;

pub(super) fn paragraph(text: &str) -> Result<()> {
    print("", text)
}

pub(super) fn heading(title: &str) -> Result<()> {
    print("", &format!("\n{title}"))
}

/// Announces the tour's next action.
pub(super) fn action(text: &str) -> Result<()> {
    print("   ", text)
}

/// The arguments of a `coel` command.
pub(super) fn command(args: &str) -> Result<()> {
    print("   $ coel ", args)
}

/// A fact that the tour has checked.
pub(super) fn observed(text: &str) -> Result<()> {
    print("   ✓ ", text)
}

fn print(prefix: &str, text: &str) -> Result<()> {
    Ok(print_report(&wrapped(prefix, text), false)?)
}

/// Breaks `text` between words, and indents further lines by the width of `prefix`.
fn wrapped(prefix: &str, text: &str) -> String {
    let indent = " ".repeat(prefix.chars().count());
    let options = Options::new(COLUMNS).initial_indent(prefix).subsequent_indent(&indent);
    textwrap::fill(text, options.break_words(false).word_splitter(WordSplitter::NoHyphenation))
}
