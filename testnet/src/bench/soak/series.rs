//! The node's memory after each round of the soak, by the operating system and by the ledger.
//!
//! A use that grows is a cache or a leak of something that is charged. If only anonymous memory grows, the cause is an
//! allocation that nothing charges, or the allocator.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use coel_os::process::Memory;
use serde::Serialize;
use serde_json::Value;

use crate::laboratory::report::table;

const MIB: u64 = 1 << 20;

/// The reading at the end of one round.
#[derive(Debug, Serialize)]
pub(super) struct Reading {
    round: usize,
    /// The round's peak, without the pages of the executable.
    peak_bytes: u64,
    resident_bytes: u64,
    anonymous_bytes: u64,
    /// The ledger's total, and its uses.
    counted_bytes: u64,
    by_use: BTreeMap<String, u64>,
}

impl Reading {
    pub(super) fn new(round: usize, peak_bytes: u64, memory: Memory, status: &Value) -> Result<Self> {
        let own = &status["own"];
        Ok(Self {
            round,
            peak_bytes,
            resident_bytes: memory.resident_bytes,
            anonymous_bytes: memory.anonymous_bytes,
            counted_bytes: own["memory_total_bytes"].as_u64().context("the status has no total of memory")?,
            by_use: serde_json::from_value(own["memory_by_use"].clone()).context("the status has no memory by use")?,
        })
    }
}

/// A table in MiB, with a column for each use that reached 1 MiB.
pub(super) fn text(series: &[Reading]) -> String {
    let all = series.iter().flat_map(|reading| &reading.by_use);
    let uses: BTreeSet<&str> = all.filter(|(_, bytes)| **bytes >= MIB).map(|(name, _)| name.as_str()).collect();
    let row = |reading: &Reading| {
        let totals = [reading.peak_bytes, reading.resident_bytes, reading.anonymous_bytes, reading.counted_bytes];
        let used = uses.iter().map(|name| reading.by_use.get(*name).copied().unwrap_or(0));
        let mut cells = vec![reading.round.to_string()];
        cells.extend(totals.into_iter().chain(used).map(|bytes| (bytes / MIB).to_string()));
        cells
    };
    let totals = ["round", "peak", "resident", "anonymous", "counted"];
    let mut header = totals.map(String::from).to_vec();
    header.extend(uses.iter().map(|name| name.replace('_', "\n")));
    let mut table = table(totals, series.iter().map(row));
    table.set_header(header);
    format!("Memory after each round, in MiB:\n{table}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_round_shows_the_systems_readings_and_the_uses_that_matter() {
        let reading = |round: usize, tokenizer_mib: u64| {
            let by_use = json!({"models": 200 * MIB, "slices": 5, "tokenizers": tokenizer_mib * MIB});
            let status = json!({"own": {"memory_total_bytes": (200 + tokenizer_mib) * MIB, "memory_by_use": by_use}});
            let memory = Memory { resident_bytes: 500 * MIB, peak_bytes: 0, anonymous_bytes: 400 * MIB };
            Reading::new(round, 450 * MIB, memory, &status).unwrap()
        };
        let text = text(&[reading(1, 0), reading(2, 70)]);
        assert!(text.contains("tokenizers") && !text.contains("slices"), "{text}");
        let numbers = text.split(|c: char| !c.is_ascii_digit()).filter(|word| !word.is_empty());
        assert_eq!(Vec::from_iter(numbers).join(" "), "1 450 500 400 200 200 0 2 450 500 400 270 200 70");
    }
}
