//! Tables and JSON on stdout, progress on stderr.

mod description;
pub mod models;
mod narrow;
mod nodes;
mod plan;
mod stages;
mod status;

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use coel_base::text::{abridged, message, printable_json, single_line};
use coel_store::{Bounds, Preference};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, ColumnConstraint, Table, Width};
pub use description::description;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
pub use narrow::stdout;
pub(crate) use nodes::idle_members;
pub use plan::proposal;
pub(crate) use plan::{best_alternative, helped_speeds, label_machines, relabel_plan, staged_proposal};
use serde::Serialize;
pub use status::{lowered_precision, next_step_when_settled, status};

use super::Failure;
use super::console::{cell, note, set_has_progress_bar};
use super::wrap::terminal_columns;
use crate::catalog::progress::{Phase, Report};
use crate::catalog::work::{Pace, time_left};
use crate::mesh::now_ms;
use crate::monitor::status::PlacementDetails;
use crate::util::rung_names::RungNames;

/// Maximum expert moves listed in text output. JSON output has all the moves in the log.
const MOVES_SHOWN: usize = 8;
/// The maximum width of a table column; longer cells wrap. It fits a 64-character model id plus padding.
const COLUMN_WIDTH_MAX: u16 = 66;
/// The maximum length of a progress bar's label, which leaves room for the bar on the same line.
const BAR_LABEL_CHARS_MAX: usize = 60;

/// Prints one JSON document.
pub fn json(value: &impl Serialize) -> Result<(), Failure> {
    writeln!(std::io::stdout(), "{}", printable_json(&serde_json::to_string_pretty(value)?))?;
    Ok(())
}

/// A table whose columns are right-aligned from index `first_numeric` on. It fits the terminal, whereas in a pipe its
/// rows stay on one line, for scripts.
pub fn table(header: &[&str], first_numeric: usize, rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = wide_table(header, first_numeric, rows);
    if let Some(columns) = terminal_columns() {
        narrow::fit_terminal(&mut table, columns);
    }
    table
}

fn wide_table(header: &[&str], first_numeric: usize, rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header(header.to_vec());
    for row in rows {
        table.add_row(row.iter().map(|text| cell(text)));
    }
    table.set_constraints(header.iter().map(|_| ColumnConstraint::UpperBoundary(Width::Fixed(COLUMN_WIDTH_MAX))));
    for column in table.column_iter_mut().skip(first_numeric) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Prints the settings, the load from other programs and the latest moves below the table of `coel plan`.
pub fn placement_details(out: &mut impl Write, details: &PlacementDetails, is_dense: bool) -> Result<(), Failure> {
    let part = if is_dense { "layer" } else { "expert" };
    writeln!(out, "replicas  {} wanted of each {part}", details.replicas_wanted)?;
    if details.precision_frozen {
        writeln!(out, "precision frozen")?;
    }
    busy_machines(out, details, &[])?;
    Ok(moves(out, details, now_ms())?)
}

/// Prints a ladder's rungs, or the source type of another quantized model.
pub(super) fn source_type(out: &mut impl Write, source_type: Option<&str>, rungs: &RungNames) -> std::io::Result<()> {
    if let Some(list) = rungs.list() {
        return writeln!(out, "weights   a ladder of {}", single_line(&list));
    }
    source_type.map_or(Ok(()), |name| writeln!(out, "weights   {} (exact means as in the source)", single_line(name)))
}

/// Names the busy machines that slow replies, if there are any.
pub(super) fn slow_replies(busy_nodes: &[String]) -> Option<String> {
    let verb = if busy_nodes.len() == 1 { "is" } else { "are" };
    let names = busy_nodes.join(", ");
    (!busy_nodes.is_empty())
        .then(|| format!("{} {verb} busy with other programs, which slows replies", single_line(&names)))
}

/// Prints the decode speeds that were measured on the present layout, if it has served.
pub(super) fn measured_speeds(out: &mut impl Write, details: &PlacementDetails) -> std::io::Result<()> {
    let each = details.measured_speeds.iter().map(|speed| {
        let decimals = if speed.tokens_s < 1.0 { 2 } else { 1 };
        format!("{:.decimals$} tokens/s on {}", speed.tokens_s, single_line(&speed.name))
    });
    let Some(speeds) = each.reduce(|all, next| format!("{all}, {next}")) else { return Ok(()) };
    writeln!(out, "measured  decode of recent requests: {speeds}")
}

/// Prints the machines that other programs use. `slowing` names those that this node's requests have to wait for.
fn busy_machines(out: &mut impl Write, details: &PlacementDetails, slowing: &[String]) -> std::io::Result<()> {
    if let Some(slow) = slow_replies(slowing) {
        writeln!(out, "busy      {slow}")?;
    }
    for allowance in &details.allowances {
        let mut unsaid = allowance.clone();
        unsaid.busy &= !slowing.contains(&allowance.name);
        if let Some(load) = unsaid.describe() {
            writeln!(out, "busy      {} is {load}", single_line(&allowance.name))?;
        }
    }
    Ok(())
}

fn moves(out: &mut impl Write, details: &PlacementDetails, now_ms: u64) -> std::io::Result<()> {
    for one in &details.moves[details.moves.len().saturating_sub(MOVES_SHOWN)..] {
        let seconds = now_ms.saturating_sub(one.at_ms) as f64 / 1e3;
        writeln!(out, "move      {} ({} ago)", single_line(&one.text), age(seconds))?;
    }
    Ok(())
}

/// The precisions at which a model is loaded.
pub fn weight_precisions(is_dense: bool, experts: impl Display, trunk: impl Display) -> String {
    if is_dense { format!("weights {trunk}") } else { format!("experts {experts}, trunk {trunk}") }
}

/// Formats the precision setting as the arguments of `coel model precision`.
pub fn precisions(bounds: Bounds, preference: Preference, rungs: &RungNames) -> String {
    let bounds = line(&rungs.bounds_text(bounds));
    match preference {
        Preference::Exact => bounds,
        Preference::Speed => format!("{bounds} --prefer speed"),
    }
}

/// Escapes a value so that it stays on the line of its label.
fn line(value: &impl ToString) -> String {
    single_line(&message(&value.to_string())).into_owned()
}

pub fn ago(seconds: Option<f64>) -> String {
    seconds.map_or("-".into(), |seconds| format!("{} ago", age(seconds)))
}

/// An elapsed time in a suitable unit.
fn age(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3600.0),
    }
}

/// Replaces the screen's contents with `text` on a terminal, and appends it otherwise.
pub fn redraw(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout();
    if out.is_terminal() {
        // Move the cursor home, overwrite each line, then clear the rest. Clearing first would flicker.
        let lines = text.lines().map(|line| format!("{line}\x1b[K\n"));
        write!(out, "\x1b[H{}\x1b[J", lines.collect::<String>())?;
    } else {
        write!(out, "{text}")?;
    }
    Ok(out.flush()?)
}

/// Interval between progress lines when stderr is not a terminal.
pub const LINE_PERIOD: Duration = Duration::from_secs(5);

/// `text` as the message of a progress bar.
pub fn bar_label(text: &str) -> String {
    single_line(&abridged(text, BAR_LABEL_CHARS_MAX)).into_owned()
}

/// Prints a report as a line.
pub fn note_report(report: Report) {
    note(single_line(&report.to_string()));
}

/// A progress bar that appears after one second. Without a terminal, it prints a line every [`LINE_PERIOD`].
pub struct Progress {
    bar: ProgressBar,
    started: Instant,
    /// The phase that `bar` shows. `None` until the bar appears.
    phase: Option<Phase>,
    last_line_at: Instant,
    pace: Pace,
}

impl Progress {
    pub fn new() -> Self {
        Self {
            bar: ProgressBar::hidden(),
            started: Instant::now(),
            phase: None,
            last_line_at: Instant::now(),
            pace: Pace::default(),
        }
    }

    /// Shows a step on the bar, and any other report as a line above it.
    pub fn show(&mut self, report: Report) {
        match report {
            Report::Step { phase, done, total } => self.set(&phase, done, total),
            Report::Note(_) | Report::Retry(_) | Report::Message(_) => self.bar.suspend(|| note_report(report)),
        }
    }

    /// Shows `done` of `total` units of a phase.
    pub fn set(&mut self, phase: &Phase, done: u64, total: u64) {
        let label = bar_label(&phase.name);
        if !std::io::stderr().is_terminal() {
            let left = self.pace.left(phase, done, total, Instant::now());
            if self.last_line_at.elapsed() >= LINE_PERIOD && total > 0 {
                let left = left.map(|left| format!(", {}", time_left(left))).unwrap_or_default();
                note(format_args!("{label}: {} %{left}", u128::from(done) * 100 / u128::from(total)));
                self.last_line_at = Instant::now();
            }
            return;
        }
        if self.phase.as_ref() != Some(phase) && self.started.elapsed() > Duration::from_secs(1) {
            self.bar.finish_and_clear();
            let template = if phase.counts_bytes() {
                "{msg} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left"
            } else {
                "{msg} {wide_bar} {percent} %, {eta} left"
            };
            let style = ProgressStyle::with_template(template).expect("constant templates");
            self.bar = ProgressBar::hidden().with_style(style).with_message(label).with_position(done);
            // Progress made before the bar appeared must not count towards the rate.
            self.bar.tick();
            self.bar.reset_eta();
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
            set_has_progress_bar(!self.bar.is_hidden());
            self.phase = Some(phase.clone());
        }
        self.bar.set_length(total);
        self.bar.set_position(done);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
        if self.phase.is_some() {
            set_has_progress_bar(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tables_stay_aligned_with_wide_long_and_control_characters() {
        let id = "f".repeat(64);
        let names = ["日本語", "a\tb\n\x1b[2J", &id, &"x".repeat(100_000)];
        let text = wide_table(&["name", "n"], 1, names.map(|name| vec![name.to_owned(), "1".into()])).to_string();
        assert!(text.contains("a␉b␊␛[2J") && text.contains(&id) && text.lines().count() < 20, "{text}");
        let columns = |line: &str| line.chars().count() + line.matches(['日', '本', '語']).count();
        let widths: Vec<_> = text.lines().filter(|line| line.ends_with("1 ")).map(columns).collect();
        assert_eq!(widths, [70; 4], "{text}");
    }

    #[test]
    fn load_and_latest_moves_are_listed_with_escaped_names() {
        let name = "lap\x1b[2J\ntop";
        let allowance = |busy| {
            json!({"node": 1, "name": name, "memory_budget_bytes": 8, "memory_bytes": 8, "busy": busy,
                   "memory_pressure": false, "critical": false})
        };
        let moves = (0..20).map(|epoch| {
            json!({"epoch": epoch, "at_ms": 1000 * epoch, "node": 1, "cause": "busy", "handed": [], "dropped": epoch,
                   "added": 0, "lowered": 0, "raised": 0, "paged_bytes": 0, "text": format!("{name}: {epoch}")})
        });
        let details = json!({"allowances": [allowance(false), allowance(true)], "moves": moves.collect::<Vec<_>>()});
        let mut text = Vec::new();
        let details = serde_json::from_value(details).unwrap();
        busy_machines(&mut text, &details, &[]).unwrap();
        super::moves(&mut text, &details, 21_000).unwrap();
        let text = String::from_utf8(text).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 1 + MOVES_SHOWN, "{text}");
        assert_eq!(lines[0], "busy      lap␛[2J␊top is busy with other programs");
        assert_eq!(lines[MOVES_SHOWN], "move      lap␛[2J␊top: 19 (2.0 s ago)");
    }
}
