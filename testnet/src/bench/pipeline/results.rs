//! The measurements of `bench pipeline`, and the figures that follow from them. Pure.

use std::fmt;
use std::path::Path;

use coel_store::Split;
use serde::Serialize;
use serde_json::{Value, json};

use super::machines::PERCENT;
use super::{BATCH_REQUESTS, SETUPS};
use crate::bench::rig::Link;
use crate::bench::samples::{Figure, Samples, cell};
use crate::cluster::layout::Route;
use crate::laboratory::report::table;

/// One machine, or two on a link. Speeds are in tokens per second.
#[derive(Debug, Default, Serialize)]
pub(super) struct Setup {
    link: Option<Link>,
    pub route: Route,
    pub decode: Samples,
    /// The per-token overhead: a token's time, minus one round trip and the paired single-machine token time.
    extra_ms: Samples,
    pub prefill: Samples,
    pub long_prefill: Samples,
    pub batch: Samples,
    pub llama_decode: Samples,
    pub llama_prefill: Samples,
    /// The link's round trip while coel decodes, which keeps one core busy.
    #[serde(serialize_with = "median")]
    pub decode_rtt_ms: Samples,
    /// The same during prefill, which keeps both cores busy and may queue packets.
    #[serde(serialize_with = "median")]
    pub prefill_rtt_ms: Samples,
}

fn median<S: serde::Serializer>(samples: &Samples, serializer: S) -> Result<S::Ok, S::Error> {
    samples.median().serialize(serializer)
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Results {
    model: String,
    split: Split,
    priority: String,
    long_prompt_tokens: usize,
    pub setups: [Setup; SETUPS.len()],
    pub pause_s: Samples,
    pub standby_pause_s: Samples,
    /// The number of tokens generated before the kill. The kill is delayed until the standby has caught up.
    pub standby_kill_tokens: Samples,
    /// The positions that the standby still had to compute.
    pub standby_replayed: Samples,
    /// One machine's prefill time for a long prompt, times the killed stage's share of the layers.
    pub stage_prefill_s: Samples,
}

impl Results {
    pub fn new(model: &Path, split: Split, priority: &str, long_prompt_tokens: usize) -> Self {
        let setups = SETUPS.map(|link| Setup { link, ..Setup::default() });
        Self {
            model: model.display().to_string(),
            split,
            priority: priority.into(),
            long_prompt_tokens,
            setups,
            ..Self::default()
        }
    }

    /// Compares the latest decode sample on a link with the latest on one machine.
    pub fn pair_last_decodes(&mut self, setup: usize) {
        let last_token_ms = |setup: &Setup| setup.decode.0.last().map(|tokens_s| 1e3 / tokens_s);
        let [one_machine, ..] = &self.setups;
        let one = last_token_ms(one_machine);
        let two = last_token_ms(&self.setups[setup]);
        if let (Some(one_ms), Some(two_ms), Some(link)) = (one, two, self.setups[setup].link) {
            self.setups[setup].extra_ms.push(two_ms - one_ms - link.rtt_ms);
        }
    }

    /// The figures whose rows were measured.
    fn figures(&self) -> Vec<Figure> {
        let [one, gigabit, ..] = &self.setups;
        let linked = || self.setups.iter().filter_map(|setup| Some((setup.link?, setup)));
        let at_most = |name, value: Option<f64>, required, aim| Some(Figure::new(name, value?, required, aim, true));
        let at_least = |name, value: Option<f64>, required, aim| Some(Figure::new(name, value?, required, aim, false));
        let mut figures = Vec::new();
        for (link, setup) in linked() {
            let name = format!("ms per token beyond one machine and a round trip, {link}");
            figures.push(at_most(name, setup.extra_ms.median(), 4.0, 1.0));
        }
        for (link, setup) in linked() {
            let name = format!("decode over llama.cpp RPC, {link}");
            figures.push(at_least(name, setup.decode.over(&setup.llama_decode), 1.1, 1.4));
        }
        let name = format!("prefill of {} tokens, two machines over one", self.long_prompt_tokens);
        figures.push(at_least(name, gigabit.long_prefill.over(&one.long_prefill), 1.5, 1.85));
        let name = format!("total decode of {BATCH_REQUESTS} requests, two machines over one");
        figures.push(at_least(name, gigabit.batch.over(&one.batch), 1.2, 1.5));
        for (standby, pause_s) in [(false, &self.pause_s), (true, &self.standby_pause_s)] {
            let name = format!("seconds of pause when a stage is killed, --standby {standby}");
            // Without a standby, the pause includes recomputing the killed stage's share of the prefill.
            let required = if standby { Some(2.0) } else { self.stage_prefill_s.median().map(|seconds| seconds + 1.0) };
            figures.push(required.and_then(|required| at_most(name, pause_s.median(), required, 0.5)));
        }
        figures.into_iter().flatten().collect()
    }

    pub fn to_json(&self) -> Value {
        let mut document = json!(self);
        document["figures"] = json!(self.figures());
        document
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [one, gigabit, ..] = &self.setups;
        let speed = |samples: &Samples| cell(samples.median(), 1);
        let rows = self.setups.iter().map(|setup| {
            let decode_rtt = cell(setup.decode_rtt_ms.median(), 2);
            let prefill_rtt = cell(setup.prefill_rtt_ms.median(), 2);
            vec![
                setup.link.map_or("one machine".into(), |link| format!("two, {link}")),
                speed(&setup.decode),
                speed(&setup.llama_decode),
                cell(setup.decode.over(&setup.llama_decode), 2),
                speed(&setup.prefill),
                speed(&setup.llama_prefill),
                format!("{decode_rtt} / {prefill_rtt}"),
            ]
        });
        let header = ["tokens/s", "coel decode", "llama.cpp", "ratio", "coel prefill", "llama.cpp", "round trip, ms"];
        writeln!(f, "{}", table(header, rows))?;
        writeln!(f, "{}", Figure::table(self.figures()))?;
        for setup in &self.setups {
            if let Some((link, [low, high])) = setup.link.zip(setup.extra_ms.quartiles()) {
                let pairs = setup.extra_ms.0.len();
                writeln!(f, "Extra time per token at {link}: quartiles {low:.1} and {high:.1} ms, of {pairs} pairs.")?;
            }
        }
        let long = format!("Prefill of {} tokens", self.long_prompt_tokens);
        let batch = format!("{BATCH_REQUESTS} requests");
        for (name, one, two) in [(long, &one.long_prefill, &gigabit.long_prefill), (batch, &one.batch, &gigabit.batch)]
        {
            if two.median().is_some() {
                writeln!(f, "{name}: {} tokens/s on one machine, {} on two.", speed(one), speed(two))?;
            }
        }
        if let Some(seconds) = self.stage_prefill_s.median() {
            writeln!(f, "The killed stage's layers take {seconds:.2} s of one machine's prefill.")?;
        }
        if let Some(tokens) = self.standby_kill_tokens.median() {
            writeln!(
                f,
                "With a standby, the kill waited for it to catch up, and came after {tokens:.0} tokens of the reply."
            )?;
        }
        for (seconds, positions) in self.standby_pause_s.0.iter().zip(&self.standby_replayed.0) {
            writeln!(f, "A standby replayed {positions} positions, for a pause of {seconds:.2} s.")?;
        }
        if gigabit.route != Route::default() {
            writeln!(f, "Route: {}.", gigabit.route)?;
        }
        write!(
            f,
            "Medians; Q4, one core per machine, room for {PERCENT} % of the experts on each of two, --split {}, \
             --priority {}. Round trips were measured during coel's decode / prefill.",
            self.split, self.priority
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_follow_from_the_medians_of_the_measured_rows() {
        let mut results = Results::new(Path::new("model"), Split::Layers, "normal", 2048);
        results.setups[0].decode = Samples(vec![400.0, 4.0, 40.0]);
        // 25 ms on one machine, 5 ms on the link, and 2 ms more.
        results.setups[2].decode = Samples(vec![1e3 / 32.0]);
        results.pair_last_decodes(2);
        results.setups[2].llama_decode = Samples(vec![10.0, 30.0]);
        results.setups[0].batch = Samples(vec![100.0]);
        results.setups[1].batch = Samples(vec![110.0]);
        results.stage_prefill_s = Samples(vec![6.0]);
        results.pause_s = Samples(vec![6.5]);
        let figures = results.figures();
        let found: Vec<_> = figures.iter().map(|figure| (format!("{:.2}", figure.measured), figure.meets)).collect();
        let expected = [("2.00", "required"), ("1.56", "aim"), ("1.10", "neither"), ("6.50", "required")];
        assert_eq!(found, expected.map(|(value, meets)| (value.to_owned(), meets)));
        assert_eq!(results.to_json()["setups"][0]["decode"]["median"], 40.0);
    }
}
