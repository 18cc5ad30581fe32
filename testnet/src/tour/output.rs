//! Prints the tour on stdout, wrapped to fit a terminal.

use anyhow::Result;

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
    let indent = prefix.chars().count();
    let mut lines = Vec::<String>::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < COLUMNS => line.extend([" ", word]),
            Some(_) => lines.push(" ".repeat(indent) + word),
            None => lines.push(format!("{prefix}{word}")),
        }
    }
    lines.join("\n")
}
