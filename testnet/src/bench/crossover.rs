//! Predicts and measures when two machines decode faster than one: `coel-testnet bench crossover`.
//!
//! The prediction comes from the planner, without running nodes. Two machines that each fit part of the experts are
//! compared with one that fits all, and with one that offloads the rest to disk. All machines of a comparison are
//! equally fast and use Q4 weights.

use std::io::Write;
use std::path::Path;

use anyhow::{Result, ensure};
use coel_placement::Outlook;
use coel_placement::budget::ModelSizes;
use coel_store::Precision;
use coel_weights::folder::ModelFolder;
use coel_weights::input::{fault, target};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};

pub use crate::laboratory::miniature::Real;
use crate::laboratory::miniature::{self, machine};
use crate::laboratory::plot::{Plot, Series};

/// Memory bandwidths: a small computer, a laptop, a fast desktop, and a machine with unified memory.
const GB_S: [f64; 4] = [10.0, 30.0, 100.0, 300.0];
/// The fraction of the experts that fits on each of two machines.
const SHARE: f64 = 0.6;
/// All experts, plus the headroom that the planner leaves on each node to swap a replica.
const ALL: f64 = 1.05;
/// The assumed miss rate of the expert cache on a machine that fits [`SHARE`].
const MISS_RATE: f64 = 0.08;
const DISK_BYTES_S: f64 = 3e9;
const PINGS_MS: [f64; 9] = [0.0, 0.1, 0.2, 0.5, 1.0, 2.0, 3.0, 5.0, 8.0];
/// The round-trip times that are measured, on gigabit links.
const MEASURED_PINGS_MS: [f64; 4] = [0.2, 0.5, 1.0, 2.0];
const LINK_BYTES_S: f64 = 117e6;

/// Prints a table of predictions for the checkpoint in `model`, reading only its headers, and writes a plot to `svg` if
/// given. If `runs` is set, the table and the plot also show measurements of a scaled-down mesh.
///
/// # Errors
/// If the folder has no checkpoint, the plot cannot be written, or nodes do not respond.
pub async fn measure(model: &Path, svg: Option<&Path>, runs: bool) -> Result<()> {
    if let Some(svg) = svg {
        target::check_file(svg, &[model])?;
    }
    let folder = ModelFolder::open(model)?;
    let sizes = ModelSizes::of_folder(&folder);
    ensure!(!sizes.is_dense(), "this benchmark splits experts between machines, and the model has none");
    let expert_bytes = sizes.largest_expert_bytes(Precision::Q4) as f64;
    let expert_bytes_per_token = sizes.pairs_per_token() as f64 * expert_bytes;
    let real = Real {
        layer_bytes: sizes.experts_per_token() as f64 * expert_bytes,
        row_bytes: sizes.row_bytes(Precision::Q4) as f64,
        link_bytes_s: LINK_BYTES_S,
    };
    let measured = if runs { miniature::measure(real, &GB_S, &MEASURED_PINGS_MS, SHARE).await? } else { Vec::new() };
    let mut table = Table::new();
    let mut header = vec!["machines", "one, in memory", "one, paging", "two beat one in memory", "two beat one paging"];
    if runs {
        header.extend(["the first, measured", "the second, measured"]);
    }
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header(header);
    let mut series = Vec::new();
    for gb_s in GB_S {
        let token_ms = |nodes: usize, share: f64, ping_ms: f64| {
            let one = machine(&sizes, Precision::Q4, share, gb_s, ping_ms, None);
            let outlook = Outlook::for_machines("the model", &sizes, &vec![one; nodes])?;
            anyhow::Ok(1e3 / outlook.tokens_s)
        };
        let in_memory_ms = token_ms(1, ALL, 0.0)?;
        let paging_ms = in_memory_ms + MISS_RATE * expert_bytes_per_token / DISK_BYTES_S * 1e3;
        let predicted = PINGS_MS.into_iter().map(|ping_ms| Ok((ping_ms, token_ms(2, SHARE, ping_ms)?)));
        let predicted: Vec<(f64, f64)> = predicted.collect::<Result<_>>()?;
        let tokens_s = |token_ms: f64| format!("{:.1} tokens/s", 1e3 / token_ms);
        let mut row = vec![format!("{gb_s} GB/s"), tokens_s(in_memory_ms), tokens_s(paging_ms)];
        row.extend([in_memory_ms, paging_ms].map(|limit_ms| describe_crossing(&predicted, limit_ms)));
        // Scale the predicted token time of one machine by the measured speedup of two over one.
        let at_this_speed = measured.iter().filter(|point| point.gb_s == gb_s);
        let observed: Vec<_> = at_this_speed.map(|point| (point.ping_ms, in_memory_ms / point.over_one)).collect();
        if runs {
            row.extend([in_memory_ms, paging_ms].map(|limit_ms| describe_crossing(&observed, limit_ms)));
        }
        table.add_row(row);
        series.push(Series { name: format!("{gb_s} GB/s"), points: speeds(&predicted), is_line: true });
        series.push(Series { name: format!("{gb_s} GB/s"), points: speeds(&observed), is_line: false });
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(std::io::stdout(), "{table}")?;
    writeln!(
        std::io::stdout(),
        "Round-trip times between two machines with memory for {:.0} % of the experts each, at 4 bits. The paging machine has the same memory, and reads \
         {:.0} % of what it needs from a disk of {} GB/s.",
        SHARE * 100.0,
        MISS_RATE * 100.0,
        DISK_BYTES_S / 1e9
    )?;
    if let Some(path) = svg {
        let plot = Plot {
            title: "decode speed on two machines, by memory bandwidth; points are measured".into(),
            x: "ping, ms".into(),
            y: "tokens/s".into(),
            series,
            marks: Vec::new(),
        };
        target::create_file(path)?.write_all(plot.svg().as_bytes()).map_err(fault::at(path))?;
    }
    Ok(())
}

/// Converts `(ping, token time)` points to `(ping, tokens per second)`.
fn speeds(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    points.iter().map(|&(ping_ms, token_ms)| (ping_ms, 1e3 / token_ms)).collect()
}

/// The table cell for the [`crossing`] of the `(ping, token time)` points.
fn describe_crossing(points: &[(f64, f64)], limit_ms: f64) -> String {
    let first_ping_ms = points.first().map(|&(ping_ms, _)| ping_ms);
    let last_ping_ms = points.last().map(|&(ping_ms, _)| ping_ms);
    match crossing(points, limit_ms) {
        None if first_ping_ms == Some(0.0) => "never".to_owned(),
        None => format!("not at {:.1} ms", first_ping_ms.unwrap_or(0.0)),
        Some(ping_ms) if last_ping_ms.is_some_and(|last| ping_ms >= last) => format!("beyond {ping_ms:.0} ms"),
        Some(ping_ms) => format!("below {ping_ms:.2} ms"),
    }
}

/// The largest ping at which a token takes at most `limit_ms`, interpolated between the `(ping, token time)` points.
fn crossing(points: &[(f64, f64)], limit_ms: f64) -> Option<f64> {
    let &(_, first_token_ms) = points.first()?;
    if first_token_ms > limit_ms {
        return None;
    }
    for (&(low_ping_ms, low_token_ms), &(high_ping_ms, high_token_ms)) in points.iter().zip(&points[1..]) {
        if high_token_ms > limit_ms {
            let past_low_ms = (high_ping_ms - low_ping_ms) * (limit_ms - low_token_ms) / (high_token_ms - low_token_ms);
            return Some(low_ping_ms + past_low_ms);
        }
    }
    points.last().map(|&(ping_ms, _)| ping_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crossover_is_interpolated() {
        assert_eq!(crossing(&[(0.0, 1.0), (4.0, 2.0), (8.0, 4.0)], 3.0), Some(6.0));
        assert_eq!(crossing(&[(0.0, 1.0), (4.0, 2.0)], 0.5), None);
        assert_eq!(crossing(&[(0.0, 1.0), (4.0, 2.0)], 3.0), Some(4.0), "as far as was tried");
    }
}
