//! The measurements of `bench speculation`, and the figures derived from them. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use coel_store::Split;
use serde::Serialize;
use serde_json::{Value, json};

use crate::ask::Transcript;
use crate::bench::rig::Link;
use crate::bench::samples::{Figure, Samples, cell};
use crate::laboratory::report::table;

/// The targets for workloads that speculation cannot speed up: at most 3 % slower.
const NO_LOSS: (f64, f64) = (0.97, 0.97);
/// `(required, aim)` for the speedup over no speculation, by part and workload, in the order of their enums. A
/// workload beyond the end of a list has no target.
const OVER_OFF: [&[(f64, f64)]; 4] = [
    &[(1.9, 2.5), (1.25, 1.5), (1.05, 1.2), NO_LOSS, NO_LOSS],
    &[(2.8, 4.0), (1.5, 1.9), (1.15, 1.35), NO_LOSS, NO_LOSS],
    &[(4.0, 7.0), (1.8, 2.3), (1.25, 1.5), NO_LOSS],
    &[],
];
/// `(required, aim)` for the speedup of two machines on a LAN over one machine, both speculating, by workload.
const OVER_ONE: [(f64, f64); 2] = [(1.25, 1.5), (1.0, 1.2)];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum SpeculationPart {
    /// One machine.
    One,
    /// Two machines at 0.5 ms and 1 Gbit/s.
    Lan,
    /// Two machines at 20 ms and 100 Mbit/s.
    Wan,
    /// llama.cpp on one machine, with and without its n-gram mode.
    Llama,
}

impl SpeculationPart {
    pub fn name(self) -> &'static str {
        match self {
            Self::One => "one machine",
            Self::Lan => "two at 0.5 ms",
            Self::Wan => "two at 20 ms",
            Self::Llama => "llama.cpp",
        }
    }

    pub fn link(self) -> Option<Link> {
        match self {
            Self::One | Self::Llama => None,
            Self::Lan => Some(Link::GIGABIT),
            Self::Wan => Some(Link { rtt_ms: 20.0, mbit_s: 100.0 }),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Workload {
    /// Rename a function in a file.
    Copy,
    /// Add type hints to that file.
    Edit,
    /// Write new code.
    Code,
    /// Write three paragraphs.
    Prose,
    /// 16 concurrent requests, four of each of these, on the parts `one` and `lan`.
    Batch,
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Edit => "edit",
            Self::Code => "new code",
            Self::Prose => "prose",
            Self::Batch => "16 requests",
        }
    }
}

/// Tokens per second without and with speculation, and token counts summed over the rounds with speculation.
#[derive(Debug, Default, Serialize)]
struct Measured {
    off: Samples,
    on: Samples,
    completion_tokens: u64,
    drafted_tokens: u64,
    accepted_tokens: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Results {
    model: String,
    split: Split,
    parts: BTreeMap<SpeculationPart, BTreeMap<Workload, Measured>>,
}

/// The median of the per-round ratios of `samples` to `base`.
fn speedup(samples: &Samples, base: &Samples) -> Option<f64> {
    Samples(samples.0.iter().zip(&base.0).map(|(sample, base)| sample / base).collect()).median()
}

impl Results {
    pub fn new(model: &Path, split: Split) -> Self {
        Self { model: model.display().to_string(), split, parts: BTreeMap::new() }
    }

    pub fn add(
        &mut self,
        part: SpeculationPart,
        workload: Workload,
        speculates: bool,
        tokens_s: f64,
        replies: &[Transcript],
    ) {
        let measured = self.parts.entry(part).or_default().entry(workload).or_default();
        if !speculates {
            return measured.off.push(tokens_s);
        }
        let sum = |field: &str| replies.iter().filter_map(|reply| reply.usage.pointer(field)?.as_u64()).sum::<u64>();
        measured.on.push(tokens_s);
        measured.completion_tokens += sum("/completion_tokens");
        measured.drafted_tokens += sum("/coel/drafted_tokens");
        measured.accepted_tokens += sum("/coel/accepted_tokens");
    }

    fn all(&self) -> impl Iterator<Item = (SpeculationPart, Workload, &Measured)> {
        self.parts.iter().flat_map(|(part, all)| all.iter().map(|(workload, measured)| (*part, *workload, measured)))
    }

    /// The measured figures that have a target.
    fn figures(&self) -> Vec<Figure> {
        let figure = |name: &str, workload: Workload, targets: &[(f64, f64)], measured: Option<f64>| {
            let (required, aim) = *targets.get(workload as usize)?;
            let is_lower_better = false;
            Some(Figure::new(format!("{name}, {}", workload.name()), measured?, required, aim, is_lower_better))
        };
        let over_off = self.all().filter_map(|(part, workload, Measured { on, off, .. })| {
            figure(&format!("{} over off", part.name()), workload, OVER_OFF[part as usize], speedup(on, off))
        });
        let on_lan = self.all().filter(|(part, ..)| *part == SpeculationPart::Lan);
        let over_one = on_lan.filter_map(|(part, workload, two)| {
            let one = self.parts.get(&SpeculationPart::One)?.get(&workload)?;
            figure(&format!("{} over one machine", part.name()), workload, &OVER_ONE, speedup(&two.on, &one.on))
        });
        over_off.chain(over_one).collect()
    }

    pub fn to_json(&self) -> Value {
        let mut document = json!(self);
        document["figures"] = json!(self.figures());
        document
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.all().map(|(part, workload, measured)| {
            let per_round = |tokens: u64| Some(tokens as f64 / measured.on.0.len() as f64);
            let drafts = |tokens| cell(if part == SpeculationPart::Llama { None } else { per_round(tokens) }, 0);
            vec![
                format!("{}, {}", part.name(), workload.name()),
                cell(measured.off.median(), 1),
                cell(measured.on.median(), 1),
                cell(speedup(&measured.on, &measured.off), 2),
                cell(per_round(measured.completion_tokens), 0),
                drafts(measured.drafted_tokens),
                drafts(measured.accepted_tokens),
            ]
        });
        writeln!(f, "{}", table(["decode, tokens/s", "off", "on", "ratio", "tokens", "drafted", "accepted"], rows))?;
        writeln!(f, "{}", Figure::table(self.figures()))?;
        write!(
            f,
            "Medians; Q4, one core per machine, default priority, --split {}. No reply of coel differed.",
            self.split
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_pair_the_samples_of_a_round() {
        let mut results = Results::new(Path::new("model"), Split::Layers);
        let rounds = [[10.0, 20.0, 10.0, 40.0], [20.0, 50.0, 10.0, 50.0], [40.0, 60.0, 10.0, 60.0]];
        for round in rounds {
            let setups = [
                (SpeculationPart::One, false),
                (SpeculationPart::One, true),
                (SpeculationPart::Lan, false),
                (SpeculationPart::Lan, true),
            ];
            for ((part, speculates), tokens_s) in setups.into_iter().zip(round) {
                results.add(part, Workload::Copy, speculates, tokens_s, &[]);
            }
        }
        let found: Vec<_> = results.figures().iter().map(|figure| (figure.measured, figure.meets)).collect();
        assert_eq!(found, [(2.0, "required"), (5.0, "aim"), (1.0, "neither")]);
        assert_eq!(results.to_json()["parts"]["lan"]["copy"]["on"]["median"], 50.0);
    }
}
