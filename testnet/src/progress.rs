//! Progress output: a spinner on a terminal, and plain lines elsewhere.
//!
//! It goes to stderr, so that stdout has only results. Without a spinner, a step's details are printed at most once per
//! [`REPEAT`]. No line is wider than [`COLUMNS`]: details are cut, and everything else is wrapped.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use coel_base::text::{printable, printable_json, single_line};
use coel_cloud::Wait;
use coel_node::cli::console::note;
use coel_placement::size::Size;
use indicatif::{ProgressBar, ProgressStyle};
use textwrap::{Options, WordSplitter};

/// Interval between detail lines when stderr is not a terminal.
const REPEAT: Duration = Duration::from_secs(5);
const COLUMNS: usize = 100;
/// The indentation of details and continued lines. The spinner is as wide.
const INDENT: &str = "  ";
const TICK: Duration = Duration::from_millis(100);

/// The steps of a job, one at a time.
#[derive(Debug)]
pub struct Progress {
    is_terminal: bool,
    /// The current step's spinner, on a terminal.
    spinner: Option<ProgressBar>,
    step: String,
    begun: Instant,
    /// When the step or its latest detail line was printed.
    printed_at: Instant,
}

impl Progress {
    /// Uses a spinner if stderr is a terminal.
    pub fn new() -> Self {
        let now = Instant::now();
        let is_terminal = std::io::stderr().is_terminal();
        Self { is_terminal, spinner: None, step: String::new(), begun: now, printed_at: now }
    }

    /// Begins a step.
    pub(crate) fn step(&mut self, step: impl Into<String>) {
        self.clear();
        self.step = single_line(&step.into()).into_owned();
        self.begun = Instant::now();
        self.printed_at = self.begun;
        if self.is_terminal {
            let style = ProgressStyle::with_template("{spinner} {wide_msg}").expect("a constant template");
            let spinner = ProgressBar::new_spinner().with_style(style).with_message(cut(&self.step));
            spinner.enable_steady_tick(TICK);
            self.spinner = Some(spinner);
        } else {
            note(wrapped(&format!("{} ...", self.step)));
        }
    }

    /// Updates the progress of the current step.
    pub(crate) fn detail(&mut self, detail: &str) {
        if let Some(spinner) = &self.spinner {
            spinner.set_message(cut(&format!("{}: {detail}", self.step)));
        } else if self.printed_at.elapsed() >= REPEAT {
            self.printed_at = Instant::now();
            note(format_args!("{INDENT}{}", cut(detail)));
        }
    }

    /// Shows a node's progress report: `what` is an activity and, after a comma, its unit.
    pub(crate) fn count(&mut self, what: &str, done: u64, total: u64) {
        // A notice about waiting for the cloud gets a line of its own, at once.
        if Wait::is_message(what) {
            let show = || note(wrapped(&format!("{INDENT}{}", single_line(what))));
            match &self.spinner {
                Some(spinner) => spinner.suspend(show),
                None => show(),
            }
            return;
        }
        self.detail(&match what.rsplit_once(", ") {
            Some((activity, "bytes")) => format!("{activity}, {} of {}", Size(done), Size(total)),
            Some((activity, unit)) => format!("{activity}, {done} of {total} {unit}"),
            None => what.to_owned(),
        });
    }

    /// Ends the step successfully.
    pub(crate) fn done(&mut self, result: &str) {
        let seconds = self.begun.elapsed().as_secs_f64();
        self.clear();
        note(wrapped(&format!("✓ {result} ({seconds:.1} s)")));
    }

    /// Removes the spinner.
    pub(crate) fn clear(&mut self) {
        if let Some(spinner) = self.spinner.take() {
            spinner.finish_and_clear();
        }
    }
}

/// The longest prefix of `line` that fits `columns`. East Asian scripts and emoji take two columns.
fn fitting(line: &str, columns: usize) -> &str {
    let mut width = 0;
    for (offset, character) in line.char_indices() {
        width += if character >= '\u{2e80}' { 2 } else { 1 };
        if width > columns {
            return &line[..offset];
        }
    }
    line
}

/// `text` as one line that fits after [`INDENT`], without its last clauses if necessary.
fn cut(text: &str) -> String {
    let line = single_line(text);
    // Leave one column for the ellipsis.
    let kept = fitting(&line, COLUMNS - INDENT.len() - 1);
    if kept.len() == line.len() {
        return kept.to_owned();
    }
    kept.rsplit_once("; ").map_or_else(|| format!("{kept}…"), |(clauses, _)| clauses.to_owned())
}

/// Makes `text` printable, and breaks its long lines, at a space if possible.
pub(crate) fn wrapped(text: &str) -> String {
    let options = Options::new(COLUMNS).subsequent_indent(INDENT).word_splitter(WordSplitter::NoHyphenation);
    Vec::from_iter(printable(text).split('\n').map(|line| textwrap::fill(line, &options))).join("\n")
}

/// Prints a report with control characters made printable, since it may quote replies, names and errors. In JSON they
/// are escaped, so values are unchanged.
pub(crate) fn print_report(report: &str, is_json: bool) -> std::io::Result<()> {
    writeln!(std::io::stdout(), "{}", if is_json { printable_json(report) } else { printable(report) })
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_are_wrapped_or_cut() {
        let word = |chars| "x".repeat(chars);
        assert_eq!(wrapped("\na b\n"), "\na b\n");
        assert_eq!(wrapped(&format!("{} and so on", word(95))), format!("{} and\n  so on", word(95)));
        assert_eq!(wrapped(&word(200)), format!("{0}\n  {0}\n  xxxx", word(98)));
        assert_eq!(wrapped(&"語".repeat(51)), format!("{}\n  語語", "語".repeat(49)));
        assert_eq!(cut(&format!("a; b; {}", word(100))), "a; b");
        assert_eq!([cut("a b"), cut(&word(200))], ["a b".to_owned(), format!("{}…", word(97))]);
    }
}
