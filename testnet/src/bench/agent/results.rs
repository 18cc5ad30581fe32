//! The measurements of `bench agent`, and the figures and tables derived from them.

use std::fmt;

use serde::Serialize;
use serde_json::{Value, json};

use crate::bench::samples::{Figure, Samples, cell};
use crate::laboratory::report::table;

/// The sums over the requests of a phase.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Cost {
    pub phase: &'static str,
    pub prompt_tokens: u64,
    /// The tokens that must be computed even with a perfect cache.
    pub new_tokens: u64,
    pub computed_tokens: u64,
    /// The time to the first token.
    pub waiting_s: f64,
}

impl Cost {
    fn total(costs: &[Self]) -> Self {
        let mut total = Self { phase: "total", ..Self::default() };
        for cost in costs {
            total.prompt_tokens += cost.prompt_tokens;
            total.new_tokens += cost.new_tokens;
            total.computed_tokens += cost.computed_tokens;
            total.waiting_s += cost.waiting_s;
        }
        total
    }

    fn recomputed(&self, part: &str) -> Figure {
        let tokens = self.computed_tokens.saturating_sub(self.new_tokens);
        Figure::new(format!("{part}: old tokens recomputed {}", self.phase), tokens as f64, 96.0, 32.0, true)
    }
}

/// Tokens per second.
#[derive(Debug, Default, Serialize)]
pub(super) struct Speeds {
    pub prefill: Samples,
    pub decode: Samples,
}

/// The measurements of all parts of the benchmark. Those of a part that did not run are empty.
#[derive(Debug, Default, Serialize)]
pub(super) struct Results {
    /// The last phase follows a restart.
    pub day: Vec<Cost>,
    pub llama_day: Vec<Cost>,
    /// The first phase is the cold prefill.
    pub resume: Vec<Cost>,
    pub with_disk: Speeds,
    pub without_disk: Speeds,
}

impl Results {
    /// The samples of prefill and of decode, with and without the disk cache.
    fn speeds(&self) -> [(&'static str, [&Samples; 2]); 2] {
        let with = &self.with_disk;
        let without = &self.without_disk;
        [("prefill", [&with.prefill, &without.prefill]), ("decode", [&with.decode, &without.decode])]
    }

    fn figures(&self) -> Vec<Figure> {
        let mut figures = Vec::new();
        if let Some((restart, before)) = self.day.split_last() {
            let total = Cost::total(before);
            let over = |name: &str, tokens: u64, required, aim| {
                let ratio = total.computed_tokens as f64 / tokens as f64;
                Figure::new(format!("day: tokens computed before the restart, over {name}"), ratio, required, aim, true)
            };
            figures.push(over("the least possible", total.new_tokens, 1.15, 1.03));
            if let Some((_, llama)) = self.llama_day.split_last() {
                figures.push(over("llama-server's", Cost::total(llama).computed_tokens, 1.02, 1.0));
            }
            figures.push(restart.recomputed("day"));
        }
        if let Some((cold, resumed)) = self.resume.split_first() {
            for cost in resumed {
                let name = format!("resume: first token {}, % of cold", cost.phase);
                let percent = 100.0 * cost.waiting_s / cold.waiting_s;
                figures.extend([cost.recomputed("resume"), Figure::new(name, percent, 5.0, 1.0, true)]);
            }
        }
        for (name, [with, without]) in self.speeds() {
            let name = format!("overhead: {name} with the disk cache, over without");
            figures.extend(with.over(without).map(|ratio| Figure::new(name, ratio, 0.98, 1.0, false)));
        }
        figures
    }

    pub fn to_json(&self) -> Value {
        let mut document = json!(self);
        document["figures"] = json!(self.figures());
        document
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [("day, coel", &self.day), ("day, llama-server", &self.llama_day), ("resume", &self.resume)];
        for (name, costs) in parts.into_iter().filter(|(_, costs)| !costs.is_empty()) {
            let rows = costs.iter().copied().chain([Cost::total(costs)]).map(|cost| {
                vec![
                    cost.phase.into(),
                    cost.prompt_tokens.to_string(),
                    cost.new_tokens.to_string(),
                    cost.computed_tokens.to_string(),
                    format!("{:.2}", cost.waiting_s),
                ]
            });
            writeln!(f, "{}", table([name, "prompt tokens", "least possible", "computed", "waiting, s"], rows))?;
        }
        if self.with_disk.decode.median().is_some() {
            let spread = |samples: &Samples| {
                let [low, high] = samples.quartiles().unwrap_or_default();
                format!("{} ({low:.1} to {high:.1})", cell(samples.median(), 1))
            };
            let rows = self.speeds().map(|(name, [with, without])| vec![name.into(), spread(with), spread(without)]);
            writeln!(f, "{}", table(["tokens/s (quartiles)", "with the disk cache", "without"], rows))?;
        }
        f.write_str(&Figure::table(self.figures()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratios_of_a_day_exclude_its_restart() {
        let cost =
            |new_tokens, computed_tokens, waiting_s| Cost { new_tokens, computed_tokens, waiting_s, ..Cost::default() };
        let results = Results {
            day: vec![cost(60, 60, 1.0), cost(40, 50, 1.0), cost(10, 110, 1.0)],
            llama_day: vec![cost(60, 60, 1.0), cost(40, 160, 1.0), cost(10, 110, 1.0)],
            resume: vec![cost(800, 800, 50.0), cost(10, 30, 1.0)],
            ..Results::default()
        };
        let found: Vec<_> = results.figures().iter().map(|figure| (figure.measured, figure.meets)).collect();
        assert_eq!(found, [(1.1, "required"), (0.5, "aim"), (100.0, "neither"), (20.0, "aim"), (2.0, "required")]);
    }
}
