//! The measurements of the paging benchmark, and the figures that follow from them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use coel_placement::size::Size;
use serde::Serialize;
use serde_json::{Value, json};

use super::llama::LlamaRun;
use super::nodes::{Measured, Phase};
use crate::bench::samples::{Figure, cell};
use crate::laboratory::report::table;

/// The meshes, in the order in which they are measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Setup {
    Baseline,
    InMemory,
    Half,
    DeepQueue,
    OneCore,
    One,
    Two,
    Uneven,
    RealDisk,
}

impl Setup {
    pub fn name(self) -> &'static str {
        match self {
            Self::Baseline => "baseline in memory",
            Self::InMemory => "in memory",
            Self::Half => "half the memory",
            Self::DeepQueue => "deep queue",
            Self::OneCore => "one core in memory",
            Self::One => "one node",
            Self::Two => "two nodes",
            Self::Uneven => "uneven disks",
            Self::RealDisk => "half, real disk",
        }
    }
}

#[derive(Default)]
pub(super) struct Results {
    pub setups: BTreeMap<Setup, Measured>,
    pub llama: Vec<LlamaRun>,
    pub failures: Vec<String>,
}

/// The share of the emulated disks' total rate that a phase used.
fn disk_use(measured: &Measured, phase: &Phase) -> Option<f64> {
    Some(phase.read_bytes / phase.seconds / measured.machines.emulated_bytes_s()?)
}

fn phases(measured: &Measured) -> [(&'static str, &Phase); 2] {
    [("prefill", &measured.prefill), ("decode", &measured.decode)]
}

impl Results {
    /// The figures whose setups were measured.
    fn figures(&self) -> Vec<Figure> {
        let of = |setup: Setup| self.setups.get(&setup);
        let prefill = |setup: Setup| of(setup).map(|measured| measured.prefill.tokens_s);
        let decode = |setup: Setup| of(setup).map(|measured| measured.decode.tokens_s);
        let over = |a: Option<f64>, b: Option<f64>| Some(a? / b?);
        let llama_prefill = self.llama.iter().map(|run| run.prefill_tokens_s).reduce(f64::max);
        let llama_decode = self.llama.iter().map(|run| run.decode_tokens_s).reduce(f64::max);
        // Either setup with half the memory will do, if it really lacks some experts.
        let paged = of(Setup::Half).or(of(Setup::RealDisk)).filter(|measured| measured.absent_bytes > 0);
        let read_over_absent = paged.map(|measured| measured.prefill.read_bytes / measured.absent_bytes as f64);
        let deep_disk_use = of(Setup::DeepQueue).and_then(|measured| disk_use(measured, &measured.prefill));

        let mut figures = Vec::new();
        let mut add = |name: &str, measured: Option<f64>, required: f64, aim: f64| {
            let is_lower_better = aim < required;
            if let Some(measured) = measured {
                figures.push(Figure::new(name.into(), measured, required, aim, is_lower_better));
            }
        };
        add("bytes read for a prompt, over the absent experts'", read_over_absent, 1.3, 1.05);
        add("prefill, half the memory over all", over(prefill(Setup::Half), prefill(Setup::InMemory)), 0.8, 0.95);
        add("prefill over llama.cpp's best", over(prefill(Setup::RealDisk), llama_prefill), 2.0, 2.5);
        add("decode over llama.cpp's best", over(decode(Setup::RealDisk), llama_decode), 2.0, 3.0);
        add("misses over the rate of a disk that needs 8 MB in flight", deep_disk_use, 0.8, 0.95);
        add("prefill, two nodes over one", over(prefill(Setup::Two), prefill(Setup::One)), 1.5, 1.9);
        add("decode, two nodes over one", over(decode(Setup::Two), decode(Setup::One)), 1.7, 2.1);
        for setup in [Setup::One, Setup::Two, Setup::Uneven] {
            for (name, phase) in of(setup).into_iter().flat_map(phases) {
                let error = phase.planned_tokens_s.map(|planned| 100.0 * (planned / phase.tokens_s - 1.0).abs());
                add(&format!("plan's error, {}, {name}, %", setup.name()), error, 30.0, 15.0);
            }
        }
        add("prefill over the baseline's", over(prefill(Setup::InMemory), prefill(Setup::Baseline)), 0.97, 1.0);
        add("decode over the baseline's", over(decode(Setup::InMemory), decode(Setup::Baseline)), 0.97, 1.0);
        figures
    }

    pub fn to_json(&self, model: &Path) -> Value {
        json!({
            "model": model.to_string_lossy(),
            "setups": self.setups,
            "llama_cpp": self.llama,
            "figures": self.figures(),
            "failures": self.failures,
        })
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut nodes = Vec::new();
        let mut speeds = Vec::new();
        for (setup, measured) in &self.setups {
            let machines = &measured.machines;
            for (disk, experts) in machines.disks.iter().zip(&measured.experts) {
                nodes.push(vec![
                    setup.name().to_owned(),
                    machines.cores.to_string(),
                    Size(machines.memory_bytes).to_string(),
                    Size(measured.peak_rss_bytes).to_string(),
                    disk.to_string(),
                    experts.to_string(),
                    machines.prompt_tokens.to_string(),
                ]);
            }
            for (name, phase) in phases(measured) {
                speeds.push(vec![
                    format!("{}, {name}", setup.name()),
                    format!("{:.2}", phase.tokens_s),
                    cell(phase.planned_tokens_s, 2),
                    format!("{:.0}", phase.read_bytes / 1e6),
                    cell(disk_use(measured, phase), 2),
                ]);
            }
        }
        writeln!(f, "{}", table(["setup", "cores", "memory", "highest RSS", "disk", "experts", "prompt"], nodes))?;
        writeln!(f, "{}", table(["single runs", "tokens/s", "planned", "MB read", "share of disk rate"], speeds))?;
        if !self.llama.is_empty() {
            let row = |run: &LlamaRun| {
                let batch = run.batch.map_or_else(|| "default".to_owned(), |batch| batch.to_string());
                vec![batch, format!("{:.2}", run.prefill_tokens_s), format!("{:.2}", run.decode_tokens_s)]
            };
            writeln!(f, "{}", table(["llama.cpp's batch", "prefill", "decode"], self.llama.iter().map(row)))?;
        }
        f.write_str(&Figure::table(self.figures()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_cover_the_measured_setups_and_take_the_best_batch_size() {
        let phase = |tokens_s| Phase { tokens_s, read_bytes: 500.0, ..Phase::default() };
        let measured =
            Measured { prefill: phase(150.0), decode: phase(15.0), absent_bytes: 400, ..Measured::default() };
        let run = |batch, prefill_tokens_s| LlamaRun { batch, prefill_tokens_s, decode_tokens_s: 5.0 };
        let llama = vec![run(None, 50.0), run(Some(1024), 100.0), run(Some(2048), 75.0)];
        let results = Results { setups: [(Setup::RealDisk, measured)].into(), llama, failures: Vec::new() };
        let figures: Vec<_> = results.figures().iter().map(|figure| (figure.measured, figure.meets)).collect();
        assert_eq!(figures, [(1.25, "required"), (1.5, "neither"), (3.0, "aim")]);
    }
}
