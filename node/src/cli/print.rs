//! Tables and JSON on stdout, progress on stderr.

pub mod models;
mod plan;
mod stages;

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use coel_model::nn::rounding::WireMode;
use coel_store::{Bounds, Preference};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, ColumnConstraint, Table, Width};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;

use super::Failure;
use super::console::{abridged, cell, message, note, printable, printable_json, single_line};
use crate::config::Size;
use crate::mesh::now_ms;
use crate::monitor::status::{FullStatus, ModelState, NodeStatus, PlacementDetails, StatusDetails};
pub use plan::proposal;
pub(crate) use plan::{label_machines, relabel_plan, staged_proposal};

/// Moves listed in text output. The JSON documents have all that the log keeps.
const MOVES_SHOWN: usize = 8;
/// Longer cells wrap. With its padding, a column still holds a model id on one line.
const COLUMN_WIDTH_MAX: u16 = 66;
/// A longer label would leave no room for its progress bar.
const BAR_LABEL_CHARS_MAX: usize = 60;

/// One JSON document.
pub fn json(value: &impl Serialize) -> Result<(), Failure> {
    writeln!(std::io::stdout(), "{}", printable_json(&serde_json::to_string_pretty(value)?))?;
    Ok(())
}

/// A table whose columns from the `numbers`th on are right-aligned.
pub fn table(header: &[&str], numbers: usize, rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header(header.to_vec());
    for row in rows {
        table.add_row(row.iter().map(|text| cell(text)));
    }
    table.set_constraints(header.iter().map(|_| ColumnConstraint::UpperBoundary(Width::Fixed(COLUMN_WIDTH_MAX))));
    for column in table.column_iter_mut().skip(numbers) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// The settings, outside load and latest moves below the table of `coel plan`.
pub fn placement_details(out: &mut impl Write, details: &PlacementDetails) -> Result<(), Failure> {
    writeln!(out, "replicas  {} wanted of each expert", details.replicas_wanted)?;
    if details.precision_frozen {
        writeln!(out, "precision frozen")?;
    }
    Ok(load_and_moves(out, details, now_ms())?)
}

/// The JSON field that says what exact means for a quantized model.
#[derive(serde::Serialize)]
pub(super) struct Source<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_type: Option<&'a str>,
}

/// The line that says what exact means for a quantized model.
pub(super) fn source_type(out: &mut impl Write, source_type: Option<&str>) -> std::io::Result<()> {
    source_type.map_or(Ok(()), |name| writeln!(out, "weights   {} (exact means as in the source)", single_line(name)))
}

fn load_and_moves(out: &mut impl Write, details: &PlacementDetails, now_ms: u64) -> std::io::Result<()> {
    for allowance in &details.allowances {
        if let Some(load) = allowance.describe() {
            writeln!(out, "load      {} is {load}", single_line(&allowance.name))?;
        }
    }
    for one in &details.moves[details.moves.len().saturating_sub(MOVES_SHOWN)..] {
        let seconds = now_ms.saturating_sub(one.at_ms) as f64 / 1e3;
        writeln!(out, "move      {} ({} ago)", single_line(&one.text), age(seconds))?;
    }
    Ok(())
}

/// What was set by `coel model precision`.
pub fn precisions(bounds: Bounds, preference: Preference) -> String {
    match preference {
        Preference::Exact => bounds.to_string(),
        Preference::Speed => format!("{bounds} --prefer speed"),
    }
}

/// `coel status` for people.
pub fn status(out: &mut impl Write, status: &FullStatus) -> Result<(), Failure> {
    let mut text = Vec::new();
    unescaped_status(&mut text, &status.clone().labelled())?;
    Ok(out.write_all(printable(&String::from_utf8_lossy(&text)).as_bytes())?)
}

fn unescaped_status(out: &mut impl Write, status: &FullStatus) -> Result<(), Failure> {
    let StatusDetails { own, placement: details, deployment, adapters, model_details, removals, .. } = &status.extra;
    let name_of = |id| status.nodes.iter().find(|node| node.node_id == id).map_or("?", |node| node.name.as_str());
    let model = status.selected_model().map_or("none", |model| model.name.as_str());
    let is_unloaded = status.selected_summary().is_some_and(|model| model.state == ModelState::Unloaded);
    writeln!(out, "mesh      {}", status.mesh)?;
    writeln!(out, "model     {}{}", single_line(model), if is_unloaded { " (unloaded)" } else { "" })?;
    source_type(out, details.source_type.as_deref())?;
    for adapter in adapters {
        let loaded: u64 = adapter.versions.iter().map(|version| version.loaded_bytes).sum();
        let loaded = if loaded > 0 { format!(", {} loaded here", Size(loaded)) } else { String::new() };
        writeln!(out, "adapter   {}, version {}{loaded}", single_line(&adapter.model), adapter.version)?;
    }
    let leader = status.leader.map_or_else(|| "none (no quorum?)".to_owned(), |node| node.to_string());
    writeln!(out, "log       leader {leader}, term {}, entry {}, epoch {}", status.term, status.applied, status.epoch)?;
    stages::summary(out, deployment, status.node_id, name_of)?;
    if is_unloaded {
        writeln!(out, "experts   none while the model is unloaded")?;
    } else if status.is_dense() && !deployment.stages.is_empty() {
        writeln!(
            out,
            "experts   none: the model is dense, with at least {} replica(s) of each layer",
            status.replicas_min
        )?;
    } else if status.is_dense() {
        writeln!(out, "experts   none: the model is dense, and whole on {} node(s)", status.replicas_min)?;
    } else {
        writeln!(
            out,
            "experts   {:.1} % ready on some node, at least {} replica(s) of each ({} wanted)",
            status.coverage * 100.0,
            status.replicas_min,
            details.replicas_wanted
        )?;
    }
    if status.flips_last_hour > 0 {
        let flips = status.flips_last_hour;
        writeln!(out, "moves     {flips} expert(s) moved back to a previous host in the last hour")?;
    }
    writeln!(out, "this node {} ({}), {}", line(&status.name), status.api, line(&status.readiness))?;
    if let Some(ledger) = &status.own.ledger {
        let experts = ledger.expert_bytes + ledger.disk_cache_bytes_reserved + ledger.disk_cache_bytes_promoted;
        writeln!(
            out,
            "memory    trunk {}, experts {}, KV cache {}{}, buffers {}{}: {} of {}",
            Size(ledger.trunk_bytes),
            Size(experts),
            Size(ledger.kv_bytes_reserved),
            own.kv_tokens
                .filter(|_| model_details.len() <= 1)
                .map(|tokens| format!(" ({tokens} tokens)"))
                .unwrap_or_default(),
            Size(ledger.buffer_bytes),
            if own.adapter_bytes > 0 { format!(", adapters {}", Size(own.adapter_bytes)) } else { String::new() },
            Size(ledger.total() + own.adapter_bytes),
            Size(status.own.memory_budget_bytes)
        )?;
    }
    if own.pressure_paged_experts > 0 && status.own.paged > 0 {
        let why = if own.adapter_bytes > 0 { "to make room for adapters" } else { "after memory pressure" };
        writeln!(out, "disk      {} expert(s) are served from disk {why}", status.own.paged)?;
    }
    let wire = &own.wire;
    if wire.mode != WireMode::EXACT && !status.is_dense() {
        let cost = |kl| format!("KL {kl:.1e} nats on this model if every expert is remote");
        writeln!(
            out,
            "wire      {}: {}",
            wire.mode,
            wire.kl_nats.map_or("not calibrated for this model".into(), cost)
        )?;
    }
    for warning in &status.warnings {
        writeln!(out, "warning   {}", line(warning))?;
    }
    if let Some(importing) = &status.importing {
        writeln!(out, "import    {}", line(importing))?;
    }
    if let Some(problem) = &status.readiness.problem {
        writeln!(out, "problem   {}", line(problem))?;
    }
    if !status.awaited.is_empty() {
        let names: Vec<_> = status.awaited.iter().map(|&id| name_of(id)).collect();
        let what = if deployment.stages.is_empty() { "experts" } else { "layers and experts" };
        writeln!(out, "waiting   for {}, before {what} are placed elsewhere", line(&names.join(", ")))?;
    }
    if let Some(planner) = &status.planner {
        writeln!(out, "planner   {}", line(planner))?;
    }
    if details.precision_frozen || (status.precisions, status.preference) != (Bounds::AUTO, Preference::Exact) {
        let set = precisions(status.precisions, status.preference);
        writeln!(out, "precision {set}{}", if details.precision_frozen { ", frozen" } else { "" })?;
    }
    load_and_moves(out, details, now_ms())?;
    models::removals(out, removals)?;
    if model_details.len() > 1 {
        models::list(out, model_details, false)?;
    }
    stages::list(out, deployment)?;
    let rows = status.nodes.iter().map(|node| {
        vec![
            node.node_id.to_string(),
            node.name.clone(),
            if node.leaving { format!("{}, leaving", node.liveness) } else { node.liveness.clone() },
            if node.voter { "voter" } else { "learner" }.into(),
            if status.is_dense() { "-".into() } else { format!("{}/{}", node.experts_ready, node.experts) },
            match node.expert_bytes {
                Some(bytes) if bytes > 0 => format!("{} ({})", node.precisions, Size(bytes)),
                _ => node.precisions.to_string(),
            },
            node.trunk.map_or("-".into(), |trunk| trunk.to_string()),
            match (node.memory_budget_bytes, node.vram_budget_bytes) {
                (Some(all), Some(vram)) => format!("{} (GPU {})", Size(all), Size(vram.min(all))),
                (all, _) => all.map_or("-".into(), |bytes| Size(bytes).to_string()),
            },
            match (node.disk_budget_bytes, node.paged_bytes) {
                (Some(disk), Some(paged)) if paged > 0 => format!("{} (pages {})", Size(disk), Size(paged)),
                (disk, _) => disk.map_or("-".into(), |bytes| Size(bytes).to_string()),
            },
            node.version.clone().unwrap_or_else(|| "-".into()),
            ago(node.ages.budgets_s),
        ]
    });
    let header = [
        "node",
        "name",
        "state",
        "role",
        "experts ready",
        "precision",
        "trunk",
        "memory",
        "disk",
        "version",
        "updated",
    ];
    writeln!(out, "{}", table(&header, 4, rows))?;
    let header = ["name", "usable memory, compute (age)", "speed", "round trip", "throughput", "last seen"];
    writeln!(out, "{}", table(&header, 1, status.nodes.iter().map(measurements)))?;
    Ok(())
}

/// A value that must stay on the line of its heading.
fn line(value: &impl ToString) -> String {
    single_line(&message(&value.to_string())).into_owned()
}

/// What was measured of a member and of the link to it, each with its age.
fn measurements(node: &NodeStatus) -> Vec<String> {
    let aged = |fact: Option<String>, seconds: Option<f64>| match (fact, seconds) {
        (Some(fact), Some(seconds)) => format!("{fact} ({})", age(seconds)),
        (fact, _) => fact.unwrap_or_else(|| "-".into()),
    };
    let load = node.memory_headroom.zip(node.compute_headroom);
    let load = load.map(|(memory, compute)| format!("{:.0} %, {:.0} %", memory * 100.0, compute * 100.0));
    let speed = node.read_bytes_s.zip(node.flop_s);
    let speed = speed.map(|(bytes, flop)| format!("{:.1} GB/s, {:.0} GFLOP/s", bytes as f64 / 1e9, flop / 1e9));
    let path = node.relay.as_ref().map_or(String::new(), |relay| format!(" through {relay}"));
    vec![
        node.name.clone(),
        aged(load, node.ages.load_s),
        aged(speed, node.ages.speed_s),
        aged(node.rtt_ms.map(|rtt| format!("{rtt:.1} ms{path}")), node.ages.rtt_s),
        aged(node.throughput_bytes_s.map(|bytes| format!("{:.1} MB/s", bytes / 1e6)), node.ages.throughput_s),
        ago(node.heard_s),
    ]
}

pub fn ago(seconds: Option<f64>) -> String {
    seconds.map_or("-".into(), |seconds| format!("{} ago", age(seconds)))
}

/// A time that has passed, with the unit that says enough.
fn age(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3600.0),
    }
}

/// Shows a text where the one before was, on a terminal; after it elsewhere.
pub fn redraw(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout();
    if out.is_terminal() {
        // To the corner; each line over the one that is there; then nothing below. So nothing flickers.
        let lines = text.lines().map(|line| format!("{line}\x1b[K\n"));
        write!(out, "\x1b[H{}\x1b[J", lines.collect::<String>())?;
    } else {
        write!(out, "{text}")?;
    }
    Ok(out.flush()?)
}

/// Between two lines of progress where there is no terminal.
pub const LINE_PERIOD: Duration = Duration::from_secs(5);

/// `text` as the message of a progress bar.
pub fn bar_label(text: &str) -> String {
    single_line(&abridged(text, BAR_LABEL_CHARS_MAX)).into_owned()
}

/// A progress bar that appears once something takes longer than a second; where there is no terminal, a line now and then.
pub struct Progress {
    bar: ProgressBar,
    started: Instant,
    what: String,
    /// The last line.
    line: Instant,
}

impl Progress {
    /// Nothing is shown yet.
    pub fn new() -> Self {
        Self { bar: ProgressBar::hidden(), started: Instant::now(), what: String::new(), line: Instant::now() }
    }

    /// Prints a line above the bar.
    pub fn note(&self, text: &str) {
        self.bar.suspend(|| note(single_line(text)));
    }

    /// `done` of `total` of `what`.
    pub fn set(&mut self, what: &str, done: u64, total: u64) {
        if coel_cloud::Wait::is_message(what) {
            return self.note(what);
        }
        let label = bar_label(what.rsplit_once(", ").map_or(what, |(label, _unit)| label));
        if !std::io::stderr().is_terminal() {
            if self.line.elapsed() >= LINE_PERIOD && total > 0 {
                note(format_args!("{label}: {} %", u128::from(done) * 100 / u128::from(total)));
                self.line = Instant::now();
            }
            return;
        }
        if self.what != what && self.started.elapsed() > Duration::from_secs(1) {
            self.bar.finish_and_clear();
            let template = match what.ends_with("bytes") {
                true => "{msg} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left",
                false => "{msg} {wide_bar} {percent} %",
            };
            let style = ProgressStyle::with_template(template).expect("constant templates");
            self.bar = ProgressBar::hidden().with_style(style).with_message(label).with_position(done);
            // What was done before the bar appeared must not count towards the rate.
            self.bar.tick();
            self.bar.reset_eta();
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
            self.what = what.to_owned();
        }
        self.bar.set_length(total);
        self.bar.set_position(done);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tables_stay_aligned_and_bounded_whatever_their_cells_hold() {
        let id = "f".repeat(64);
        let names = ["日本語", "a\tb\n\x1b[2J", &id, &"x".repeat(100_000)];
        let text = table(&["name", "n"], 1, names.map(|name| vec![name.to_owned(), "1".into()])).to_string();
        assert!(text.contains("a␉b␊␛[2J") && text.contains(&id) && text.lines().count() < 20, "{text}");
        let columns = |line: &str| line.chars().count() + line.matches(['日', '本', '語']).count();
        let widths: Vec<_> = text.lines().filter(|line| line.ends_with("1 ")).map(columns).collect();
        assert_eq!(widths, [70; 4], "{text}");
    }

    #[test]
    fn load_and_the_latest_moves_are_listed_with_names_as_text() {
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
        load_and_moves(&mut text, &serde_json::from_value(details).unwrap(), 21_000).unwrap();
        let text = String::from_utf8(text).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 1 + MOVES_SHOWN, "{text}");
        assert_eq!(lines[0], "load      lap␛[2J␊top is busy");
        assert_eq!(lines[MOVES_SHOWN], "move      lap␛[2J␊top: 19 (2.0 s ago)");
    }
}
