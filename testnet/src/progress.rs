//! Progress output: a spinner on a terminal, and plain lines elsewhere.
//!
//! It goes to stderr, so that stdout has only results. Without a spinner, a step's details are printed at most once per
//! [`REPEAT`].

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use coel_cloud::Wait;
use coel_node::cli::console::{note, printable, printable_json, single_line};
use coel_node::config::Size;
use indicatif::{ProgressBar, ProgressStyle};

/// Interval between detail lines when stderr is not a terminal.
const REPEAT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(100);

/// The steps of a job, one at a time.
#[derive(Debug)]
pub struct Progress {
    is_terminal: bool,
    /// The current step's spinner, on a terminal.
    spinner: Option<ProgressBar>,
    step: String,
    begun: Instant,
    told: Instant,
}

impl Progress {
    /// Uses a spinner if stderr is a terminal.
    pub fn new() -> Self {
        let now = Instant::now();
        let is_terminal = std::io::stderr().is_terminal();
        Self { is_terminal, spinner: None, step: String::new(), begun: now, told: now }
    }

    /// Begins a step.
    pub fn step(&mut self, step: impl Into<String>) {
        self.clear();
        self.step = single_line(&step.into()).into_owned();
        self.begun = Instant::now();
        self.told = self.begun;
        if self.is_terminal {
            let style = ProgressStyle::with_template("{spinner} {wide_msg}").expect("a constant template");
            let spinner = ProgressBar::new_spinner().with_style(style).with_message(self.step.clone());
            spinner.enable_steady_tick(TICK);
            self.spinner = Some(spinner);
        } else {
            note(format_args!("{} ...", self.step));
        }
    }

    /// Updates the progress of the current step.
    pub fn detail(&mut self, detail: &str) {
        if let Some(spinner) = &self.spinner {
            spinner.set_message(format!("{}: {}", self.step, single_line(detail)));
        } else if self.told.elapsed() >= REPEAT {
            self.told = Instant::now();
            note(format_args!("  {detail}"));
        }
    }

    /// Shows a node's progress report: `what` is an activity and, after a comma, its unit.
    pub(crate) fn count(&mut self, what: &str, done: u64, total: u64) {
        if Wait::is_message(what) {
            let show = || note(format_args!("  {}", single_line(what)));
            return self.spinner.as_ref().map_or_else(show, |spinner| spinner.suspend(show));
        }
        self.detail(&match what.rsplit_once(", ") {
            Some((activity, "bytes")) => format!("{activity}, {} of {}", Size(done), Size(total)),
            Some((activity, unit)) => format!("{activity}, {done} of {total} {unit}"),
            None => what.to_owned(),
        });
    }

    /// Ends the step successfully.
    pub fn done(&mut self, result: &str) {
        let seconds = self.begun.elapsed().as_secs_f64();
        self.clear();
        note(format_args!("✓ {result} ({seconds:.1} s)"));
    }

    /// Removes the spinner.
    pub fn clear(&mut self) {
        if let Some(spinner) = self.spinner.take() {
            spinner.finish_and_clear();
        }
    }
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
