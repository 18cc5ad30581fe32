//! Shows the progress of a reply's prefill on stderr.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use coel_api::service::PrefillProgress;

use crate::catalog::work::time_left;
use crate::cli::console::note;

/// The interval between lines if stderr is not a terminal.
const LINE_PERIOD: Duration = Duration::from_secs(10);
const ERASE_LINE: &str = "\r\x1b[K";

/// On a terminal, one line that is redrawn, and erased on drop.
#[derive(Default)]
pub struct PrefillLine {
    shown_at: Option<Instant>,
}

impl PrefillLine {
    pub fn show(&mut self, PrefillProgress { done, total, seconds_left, .. }: PrefillProgress) {
        let left = seconds_left.map(|seconds| format!(", {}", time_left(Duration::from_secs(seconds))));
        let text = format!("Prefilling: {done} of {total} tokens{}", left.unwrap_or_default());
        let is_line_due = match self.shown_at {
            Some(at) => at.elapsed() >= LINE_PERIOD,
            // The first line waits for an estimate of the time left.
            None => seconds_left.is_some(),
        };
        if io::stderr().is_terminal() {
            let _ = write!(io::stderr(), "{ERASE_LINE}{text}");
        } else if is_line_due {
            note(text);
        } else {
            return;
        }
        self.shown_at = Some(Instant::now());
    }
}

impl Drop for PrefillLine {
    fn drop(&mut self) {
        if self.shown_at.is_some() && io::stderr().is_terminal() {
            let _ = write!(io::stderr(), "{ERASE_LINE}");
        }
    }
}
