//! Shows on stderr why a reply does not advance: what the mesh waits for, or the progress of a prefill.

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::mem::discriminant;
use std::time::{Duration, Instant};

use coel_api::service::PrefillProgress;
use serde_json::Value;

use crate::catalog::work::time_left;
use crate::cli::console::{cell, note};
use crate::cli::wrap::terminal_columns;

/// The interval between lines that are not redrawn.
const LINE_PERIOD: Duration = Duration::from_secs(10);
/// The width of a terminal that does not report one.
const COLUMNS_ASSUMED: usize = 80;
const ERASE_ROW: &str = "\r\x1b[K";
const ROW_UP: &str = "\x1b[A";

/// The report in a keep-alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delay {
    /// The node's reason that it cannot serve.
    Waiting(String),
    Prefill(PrefillProgress),
}

impl Delay {
    /// Reads the `coel` field of an event. A prefill stands still while the mesh waits, so the wait comes first.
    pub fn of(remarks: &Value) -> Option<Self> {
        match remarks["waiting_for"].as_str() {
            Some(reason) => Some(Self::Waiting(cell(reason))),
            None => serde_json::from_value(remarks["prefill"].clone()).ok().map(Self::Prefill),
        }
    }

    /// Whether it gets a line, given the `last` line of this pause and its age.
    fn is_due(&self, last: Option<(&Self, Duration)>) -> bool {
        match last.filter(|(last, _)| discriminant(*last) == discriminant(self)) {
            Some((last, age)) => last != self && age >= LINE_PERIOD,
            // A prefill's first line waits for an estimate of the time left.
            None => !matches!(self, Self::Prefill(PrefillProgress { seconds_left: None, .. })),
        }
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting(reason) => write!(f, "Waiting: {reason}"),
            Self::Prefill(PrefillProgress { done, total, seconds_left }) => {
                write!(f, "Prefilling: {done} of {total} tokens")?;
                seconds_left.map_or(Ok(()), |seconds| write!(f, ", {}", time_left(Duration::from_secs(seconds))))
            }
        }
    }
}

/// Before the reply has begun on a terminal, a text that is redrawn and finally erased. Otherwise lines that stay,
/// since redrawing would overwrite the reply.
#[derive(Default)]
pub struct ProgressLine {
    has_reply_begun: bool,
    /// The rows that the redrawn text occupies.
    drawn_rows: usize,
    /// The last line since the reply advanced.
    last_line: Option<(Delay, Instant)>,
}

impl ProgressLine {
    pub fn show(&mut self, delay: Delay) {
        if !self.has_reply_begun && io::stderr().is_terminal() {
            self.redraw(&delay);
        } else if delay.is_due(self.last_line.as_ref().map(|(last, at)| (last, at.elapsed()))) {
            self.write_line(delay);
        }
    }

    /// Must be called before each piece of the reply is printed.
    pub fn give_way(&mut self) {
        self.erase();
        self.has_reply_begun = true;
        self.last_line = None;
    }

    fn write_line(&mut self, delay: Delay) {
        match (self.has_reply_begun, &self.last_line) {
            (false, _) => note(&delay),
            (true, None) => note(format_args!("\n({delay}.)")),
            (true, Some(_)) => note(format_args!("({delay}.)")),
        }
        self.last_line = Some((delay, Instant::now()));
    }

    fn redraw(&mut self, delay: &Delay) {
        self.erase();
        let text = delay.to_string();
        // Wrap here, so that the number of rows to erase is known.
        let rows = textwrap::wrap(&text, terminal_columns().unwrap_or(COLUMNS_ASSUMED));
        let _ = write!(io::stderr(), "{}", rows.join("\n"));
        self.drawn_rows = rows.len();
    }

    fn erase(&mut self) {
        let rows = std::mem::take(&mut self.drawn_rows);
        if rows > 0 {
            let _ = write!(io::stderr(), "{}", vec![ERASE_ROW; rows].join(ROW_UP));
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.erase();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn prefill(done: u64, seconds_left: Option<u64>) -> Delay {
        Delay::Prefill(PrefillProgress { done, total: 900, seconds_left })
    }

    #[test]
    fn a_wait_is_shown_instead_of_the_prefill_that_it_stalls() {
        let text = |remarks: Value| Delay::of(&remarks).map(|delay| delay.to_string());
        let stalled = json!({"done": 256, "total": 900, "seconds_left": null});
        assert_eq!(text(json!({"prefill": stalled})).unwrap(), "Prefilling: 256 of 900 tokens");
        assert_eq!(text(json!({"prefill": stalled, "waiting_for": "lap is down"})).unwrap(), "Waiting: lap is down");
        assert_eq!(text(Value::Null), None);
    }

    #[test]
    fn a_reason_cannot_control_the_terminal() {
        let text = Delay::of(&json!({"waiting_for": "a\x1b[2J\nb"})).unwrap().to_string();
        assert!(text.starts_with("Waiting: a") && !text.contains(char::is_control), "{text:?}");
    }

    #[test]
    fn a_wait_gets_a_line_at_once_and_then_only_for_news() {
        let [down, loading] = ["lap is down", "desk is still loading"].map(|reason| Delay::Waiting(reason.into()));
        assert!(down.is_due(None) && down.is_due(Some((&prefill(256, Some(3)), Duration::ZERO))));
        assert!(!down.is_due(Some((&down, LINE_PERIOD))));
        assert_eq!([Duration::ZERO, LINE_PERIOD].map(|age| loading.is_due(Some((&down, age)))), [false, true]);
    }

    #[test]
    fn the_first_line_of_a_prefill_has_the_time_left() {
        assert_eq!([None, Some(3)].map(|left| prefill(256, left).is_due(None)), [false, true]);
        assert!(prefill(512, None).is_due(Some((&prefill(256, Some(3)), LINE_PERIOD))));
    }
}
