//! Runs the measurement rounds. One engine runs at a time, and each round reverses the order of the engines.

use anyhow::Result;
use coel_node::cli::console::note;
use serde_json::json;

use super::llama::Llama;
use super::nodes::Nodes;
use super::report::{COEL, Report};
use super::setup::Setup;
use crate::bench::llama::Programs;
use crate::system::process::Launcher;

const LLAMA: &str = "llama.cpp";
const RPC: &str = "llama.cpp RPC";
const FIRST_TOKEN: &str = "first token, s";
const RESTART: &str = "first token after a restart, s";
const DECODE: &str = "decode, tokens/s";
const GREEDY: &str = "greedy decode, tokens/s";
const TOP_P: &str = "decode with top_p, over greedy";

const WARM_UP_TOKENS: usize = 32;
/// Loading a mesh takes minutes, so each round takes several short decode samples.
const MESH_SAMPLES: usize = 3;
const MESH_STEPS: usize = 16;
/// `top_p` is compared with greedy decoding in many short pairs of requests, because the cost of sampling is smaller
/// than the drift of a machine's speed over a few seconds.
const TOP_P_PAIRS: usize = 32;
const TOP_P_STEPS: usize = 3;
const ALONE_STEPS: usize = 64;

pub(super) struct Rounds {
    pub count: u8,
    pub prompt_tokens: Vec<usize>,
    pub coel: Launcher,
    pub baseline: Option<Launcher>,
    pub llama: Option<Programs>,
}

/// The schedule as `(round, engine)`. Each round runs coel (`None`) and the other engine, if there is one.
fn turns<T: Copy>(count: u8, other: Option<T>) -> Vec<(u8, Option<T>)> {
    let mut schedule = Vec::new();
    for round in 1..=count {
        let mut engines = if other.is_some() { vec![other, None] } else { vec![None] };
        // coel runs last in the final round, so that its mesh can be reused for the idle measurement.
        if (count - round) % 2 == 1 {
            engines.reverse();
        }
        schedule.extend(engines.into_iter().map(|engine| (round, engine)));
    }
    schedule
}

/// Records the ratio of `top_p` to greedy decode speed for each pair of requests. The order within a pair alternates.
async fn compare_top_p(nodes: &mut Nodes, report: &mut Report) -> Result<()> {
    let samplings = [json!({"top_p": 0.95}), json!({"temperature": 0})];
    for pair in 0..TOP_P_PAIRS {
        let prompt = nodes.prompt(1);
        let mut tokens_s = [0.0; 2];
        for side in [pair % 2, 1 - pair % 2] {
            tokens_s[side] = nodes.decode(&prompt, TOP_P_STEPS, samplings[side].clone()).await?;
        }
        let [top_p, greedy] = tokens_s;
        report.add(COEL, TOP_P, top_p / greedy);
    }
    Ok(())
}

impl Rounds {
    /// Announces a round, and returns its setup.
    fn begin_round(&self, setup: &Setup, round: u8, engine: &str) -> Setup {
        note(format_args!("round {round} of {}: {engine} ...", self.count));
        setup.below(&format!("round-{round}"))
    }

    /// Measures a model split across several machines, loading it from its file in every round. Returns the last
    /// round's mesh.
    pub async fn mesh(&self, setup: &Setup, layers: usize, report: &mut Report) -> Result<Option<Nodes>> {
        // By default an RPC server has no weight cache, so llama.cpp's restart is as slow as its first start.
        report.compare(RESTART, RPC, FIRST_TOKEN);
        report.compare(GREEDY, RPC, DECODE);
        let prefill = |tokens: usize| format!("prefill of {tokens}, tokens/s");
        for (round, programs) in turns(self.count, self.llama.as_ref()) {
            let setup = self.begin_round(setup, round, programs.map_or(COEL, |_| RPC));
            setup.reset_page_cache()?;
            if let Some(programs) = programs {
                // The tests run in this order: first token, warm-up, each prefill, each decode sample.
                let decodes = format!(" -n {MESH_STEPS}").repeat(MESH_SAMPLES);
                let prompts = Vec::from_iter(self.prompt_tokens.iter().map(usize::to_string)).join(",");
                let tests = format!("-p 1,{WARM_UP_TOKENS},{prompts}{decodes}");
                let mut llama = Llama::start(programs, &setup, layers, &tests).await?;
                llama.next_test().await?;
                report.add(RPC, FIRST_TOKEN, llama.begun.elapsed().as_secs_f64());
                let _warm_up = llama.next_test().await?;
                for &tokens in &self.prompt_tokens {
                    report.add(RPC, &prefill(tokens), llama.next_test().await?);
                }
                for _ in 0..MESH_SAMPLES {
                    report.add(RPC, DECODE, llama.next_test().await?);
                }
                continue;
            }
            let mut nodes = Nodes::start(&self.coel, &setup).await?;
            report.add(COEL, FIRST_TOKEN, nodes.import().await?);
            nodes.prefill(WARM_UP_TOKENS).await?;
            for &tokens in &self.prompt_tokens {
                report.add(COEL, &prefill(tokens), nodes.prefill(tokens).await?);
            }
            let mut samplings = [(DECODE, json!({})), (GREEDY, json!({"temperature": 0}))];
            for _ in 0..MESH_SAMPLES {
                for (figure, sampling) in &samplings {
                    let prompt = nodes.prompt(1);
                    report.add(COEL, figure, nodes.decode(&prompt, MESH_STEPS, sampling.clone()).await?);
                }
                samplings.rotate_left(1);
            }
            compare_top_p(&mut nodes, report).await?;
            report.add(COEL, "peak memory over budget, MiB", nodes.over_budget_mib()?);
            report.add(COEL, RESTART, nodes.restart().await?);
            if round == self.count {
                return Ok(Some(nodes));
            }
        }
        Ok(None)
    }

    /// Measures the CPU use of an idle mesh. Uses `running` if given, and otherwise starts a new mesh.
    pub async fn idle(&self, setup: &Setup, running: Option<Nodes>, report: &mut Report) -> Result<()> {
        let mut nodes = match running {
            Some(nodes) => nodes,
            None => {
                let mut nodes = Nodes::start(&self.coel, &setup.below("idle")).await?;
                nodes.import().await?;
                nodes
            }
        };
        note("waiting for calibration ...");
        nodes.finish_import().await?;
        // Check that the model is still loaded.
        nodes.prefill(1).await?;
        // The first samples include the planning that follows a calibration and a request.
        for (figure, samples) in
            [("idle CPU per node, %", MESH_SAMPLES), ("later idle CPU per node, %", 3 * MESH_SAMPLES)]
        {
            for _ in 0..samples {
                report.add(COEL, figure, nodes.idle_percent().await?);
            }
        }
        Ok(())
    }

    /// Compares a mesh's first start with its restart.
    pub async fn start(&self, setup: &Setup, report: &mut Report) -> Result<()> {
        report.compare(FIRST_TOKEN, COEL, RESTART);
        for round in 1..=self.count {
            let mut nodes = Nodes::start(&self.coel, &self.begin_round(setup, round, COEL)).await?;
            setup.reset_page_cache()?;
            report.add(COEL, FIRST_TOKEN, nodes.import().await?);
            report.add(COEL, RESTART, nodes.restart().await?);
        }
        Ok(())
    }

    /// Measures decode on one machine after `context` tokens. Each engine loads and prefills once, and is suspended
    /// while the other runs.
    pub async fn alone(&self, setup: &Setup, context: usize, report: &mut Report) -> Result<()> {
        let mut llama = None;
        if let Some(programs) = &self.llama {
            note(format_args!("preparing {LLAMA} ..."));
            let decodes = format!(" -n {ALONE_STEPS}").repeat(self.count.into());
            let tests = format!("--delay 1 -d {context} -p 0 -n {WARM_UP_TOKENS}{decodes}");
            let llama = llama.insert(Llama::start(programs, setup, 0, &tests).await?);
            llama.next_test().await?;
            llama.suspend();
        }
        note(format_args!("preparing {COEL} ..."));
        let mut nodes = Nodes::start(&self.coel, setup).await?;
        nodes.import().await?;
        let prompt = nodes.prompt(context);
        for (_, other) in turns(self.count, self.llama.as_ref()) {
            if other.is_some()
                && let Some(llama) = &mut llama
            {
                nodes.mesh.node(0).suspend();
                let tokens_s = llama.next_test().await?;
                llama.suspend();
                report.add(LLAMA, DECODE, tokens_s);
            } else {
                nodes.mesh.node(0).resume();
                nodes.decode(&prompt, WARM_UP_TOKENS, json!({})).await?;
                report.add(COEL, DECODE, nodes.decode(&prompt, ALONE_STEPS, json!({})).await?);
            }
        }
        Ok(())
    }

    /// Measures CPU time and memory until the first token, on three models given with their expert counts in ascending
    /// order.
    pub async fn experts(&self, models: &[(usize, Setup)], report: &mut Report) -> Result<()> {
        let cost = |experts: usize| format!("CPU per expert at {experts}, ms");
        let (most_experts, _) = &models[2];
        let (fewest_experts, _) = &models[0];
        report.compare(&cost(*most_experts), COEL, &cost(*fewest_experts));
        for (round, baseline) in turns(self.count, self.baseline.as_ref()) {
            // The baseline runs only the middle model.
            let (engine, models) = if baseline.is_some() { ("baseline", &models[1..2]) } else { (COEL, models) };
            for (experts, setup) in models {
                let setup = self.begin_round(setup, round, engine).below(engine);
                let mut nodes = Nodes::start(baseline.unwrap_or(&self.coel), &setup).await?;
                setup.reset_page_cache()?;
                nodes.import().await?;
                report.add(engine, &cost(*experts), nodes.cpu_s()? * 1e3 / *experts as f64);
                report.add(engine, &format!("peak memory over budget at {experts}, MiB"), nodes.over_budget_mib()?);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_alternate_and_coel_comes_last() {
        let order = |count, other: Option<char>| {
            turns(count, other).iter().map(|(_, engine)| engine.unwrap_or('c')).collect::<String>()
        };
        assert_eq!([1, 2, 3].map(|count| order(count, Some('l'))), ["lc", "cllc", "lccllc"]);
        assert_eq!(order(2, None), "cc");
    }
}
