//! The two experiments of the CoEL paper's evaluation, with plots: `coel-testnet bench paper`.
//!
//! A mesh of `n` servers splits the model into `n` stages, and each server has memory for one stage. The comparison of
//! three servers with two always uses emulated compute, so that two cores are enough.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coel_store::{Precision, Split};
use coel_weights::input::target;
use serde::Serialize;
use serde_json::{Value, json};

use super::rig::{Link, Rig, two_cores};
use crate::ask::Transcript;
use crate::checkpoint::prompts::Prompts;
use crate::checkpoint::shares::Shares;
use crate::checkpoint::{remote, synthetic};
use crate::cluster::layout::Route;
use crate::cluster::stages::{self, Goal, MODEL};
use crate::laboratory::plot::{Plot, Series};
use crate::laboratory::report::table;
use crate::progress::Progress;
use crate::system::process::Launcher;

/// Token counts for the length that an experiment varies, input or output.
const LENGTHS: [usize; 6] = [64, 128, 256, 512, 1024, 2048];
/// Token count for the length that an experiment holds fixed.
const FIXED_TOKENS: usize = 128;
const KV_TOKENS: usize = 2304;
/// Layers of the emulated model, which is otherwise shaped like the bundled one. Both 2 and 3 divide it.
const LAYERS: u16 = 12;
/// 1,200 MB/s and 7,000 MFLOP/s. A token then takes about 18 ms to decode and 3 ms to prefill, like a 1B-parameter
/// model on one core.
const EMULATED: &str = "emulated:1200:7000";
const REPLY_LIMIT: Duration = Duration::from_secs(3600);

#[derive(Debug, clap::Args)]
pub(crate) struct Paper {
    /// Compare one server with two on this checkpoint folder or Hub name, at Q4 and on one real core each [default: emulate them].
    #[arg(long, value_name = "MODEL")]
    model: Option<PathBuf>,
    /// Write paper-output.svg and paper-input.svg to this folder.
    #[arg(long, value_name = "DIR", default_value = ".")]
    plots: PathBuf,
    /// The longest input and output.
    #[arg(long, value_name = "TOKENS", default_value_t = 2048, value_parser = clap::value_parser!(u16).range(64..=2048))]
    longest: u16,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

/// A model, and whether its compute is emulated.
struct Subject {
    dir: PathBuf,
    is_emulated: bool,
}

/// A comparison of two meshes.
#[derive(Debug, Serialize)]
struct Experiment {
    /// `input` or `output`.
    varies: &'static str,
    /// `emulated` or `real`.
    compute: &'static str,
    tokens: Vec<usize>,
    curves: [Curve; 2],
    /// The paper's result.
    paper: &'static str,
}

#[derive(Debug, Serialize)]
struct Curve {
    servers: u8,
    route: Route,
    /// Time from the request to the last token, for each length.
    latency_s: Vec<f64>,
}

impl Paper {
    pub async fn run(&self, launcher: &Launcher, scratch: &Path) -> Result<()> {
        target::create_folder(&self.plots)?;
        let mut progress = Progress::new();
        let experiments = self.measure(&launcher.clone().with_split(Split::Layers), scratch, &mut progress).await;
        progress.clear();
        let experiments = experiments?;
        let mut out = std::io::stdout();
        for experiment in &experiments {
            let path = self.plots.join(format!("paper-{}.svg", experiment.varies));
            std::fs::write(&path, experiment.plot().svg())
                .with_context(|| format!("cannot write {}", path.display()))?;
            if !self.json {
                writeln!(out, "{}\nPlot: {}\n", experiment.text(), path.display())?;
            }
        }
        if self.json {
            writeln!(out, "{}", json!({"experiments": experiments}))?;
        }
        Ok(())
    }

    async fn measure(&self, launcher: &Launcher, scratch: &Path, progress: &mut Progress) -> Result<[Experiment; 2]> {
        let tokens: Vec<_> = LENGTHS.into_iter().filter(|length| *length <= usize::from(self.longest)).collect();
        let shape = [("max_position_embeddings", json!(KV_TOKENS))];
        let (dir, _) = synthetic::checkpoint(scratch, LAYERS, &shape).await?;
        let emulated = Subject { dir, is_emulated: true };
        let real = match &self.model {
            Some(model) => Some(Subject { dir: remote::folder(Some(model), progress).await?, is_emulated: false }),
            None => None,
        };
        let output_subject = real.as_ref().unwrap_or(&emulated);
        let outputs = Experiment {
            varies: "output",
            compute: if output_subject.is_emulated { "emulated" } else { "real" },
            tokens: tokens.clone(),
            curves: [
                output_subject.vary_output(launcher, 1, &tokens, progress).await?,
                output_subject.vary_output(launcher, 2, &tokens, progress).await?,
            ],
            paper: "two servers have 1.69 times the latency of one",
        };
        let curves = [
            emulated.vary_input(launcher, 2, &tokens, progress).await?,
            emulated.vary_input(launcher, 3, &tokens, progress).await?,
        ];
        let paper = "three servers are 1.04 to 1.19 times as fast as two";
        Ok([outputs, Experiment { varies: "input", compute: "emulated", tokens, curves, paper }])
    }
}

impl Subject {
    /// Starts a mesh of `servers` nodes. Fails if the model's context is shorter than `tokens`.
    async fn start(&self, launcher: &Launcher, servers: u8, tokens: usize, progress: &mut Progress) -> Result<Rig> {
        let shares = Shares::of(&self.dir, if self.is_emulated { Precision::Exact } else { Precision::Q4 }, KV_TOKENS)?;
        let context = shares.context_tokens();
        ensure!(tokens <= context, "the model's context of {context} tokens does not hold {tokens}; lower --longest");
        let mut rig = Rig::new(launcher.clone(), servers).await?;
        let count = usize::from(servers);
        for server in 0..count {
            let mut spec = stages::spec(&format!("server-{}", server + 1), shares.stage(count), &shares);
            if self.is_emulated {
                spec.flags.extend(["--device".into(), EMULATED.into()]);
            } else {
                spec.cores = vec![two_cores()?[server]];
            }
            rig.add(spec)?;
        }
        // A single server holds the whole model, so it needs no stages.
        let goal = Goal { stages: if count > 1 { count } else { 0 }, ..Goal::SERVING };
        stages::assemble(&mut rig.mesh, &self.dir, goal, progress).await?;
        rig.connect(Link::GIGABIT);
        Ok(rig)
    }

    /// Measures latency by output length. The token arrival times of one long reply cover all shorter lengths.
    async fn vary_output(
        &self,
        launcher: &Launcher,
        servers: u8,
        lengths: &[usize],
        progress: &mut Progress,
    ) -> Result<Curve> {
        let longest = lengths.iter().copied().max().unwrap_or(0);
        let rig = self.start(launcher, servers, FIXED_TOKENS + longest, progress).await?;
        progress.step(format!("{longest} output tokens on {servers} server(s)"));
        let reply = complete(&rig, Prompts::of(&self.dir)?.take(FIXED_TOKENS), longest).await?;
        progress.done(&format!("{servers} server(s) took {:.1} s", reply.last_token_s()));
        let latency_s = lengths.iter().map(|length| reply.arrivals[length - 1].as_secs_f64()).collect();
        Ok(Curve { servers, route: Route::of_usage(&reply.usage), latency_s })
    }

    async fn vary_input(
        &self,
        launcher: &Launcher,
        servers: u8,
        lengths: &[usize],
        progress: &mut Progress,
    ) -> Result<Curve> {
        let longest = lengths.iter().copied().max().unwrap_or(0);
        let rig = self.start(launcher, servers, longest + FIXED_TOKENS, progress).await?;
        progress.step(format!("inputs of up to {longest} tokens on {servers} servers"));
        let mut prompts = Prompts::of(&self.dir)?;
        let mut curve = Curve { servers, route: Route::default(), latency_s: Vec::new() };
        for &length in lengths {
            let reply = complete(&rig, prompts.take(length), FIXED_TOKENS).await?;
            curve.latency_s.push(reply.last_token_s());
            curve.route = Route::of_usage(&reply.usage);
        }
        progress.done(&format!("{servers} servers are measured"));
        Ok(curve)
    }
}

/// Generates exactly `max_tokens`. Requesting log-probabilities makes the stream report every token, even one without
/// text.
async fn complete(rig: &Rig, prompt: Vec<u32>, max_tokens: usize) -> Result<Transcript> {
    let body: Value = json!({
        "model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true, "logprobs": 0,
    });
    let reply = rig.client()?.with_limit(REPLY_LIMIT).complete(body).await?;
    ensure!(reply.cached_tokens() == 0, "a prompt hit the prefix cache, which would distort the result");
    ensure!(reply.arrivals.len() == max_tokens, "a reply has {} tokens instead of {max_tokens}", reply.arrivals.len());
    Ok(reply)
}

impl Curve {
    fn name(&self) -> String {
        format!("{} server{}", self.servers, if self.servers == 1 { "" } else { "s" })
    }
}

impl Experiment {
    fn title(&self) -> String {
        let fixed = if self.varies == "input" { "output" } else { "input" };
        format!(
            "Latency by {} length, {fixed} {FIXED_TOKENS} tokens, {} compute, {}",
            self.varies,
            self.compute,
            Link::GIGABIT
        )
    }

    /// The results as a table. As in the paper, the ratio is the latency of two servers over that of the other mesh.
    fn text(&self) -> String {
        let [fewer, more] = &self.curves;
        let (two, other) = if fewer.servers == 2 { (fewer, more) } else { (more, fewer) };
        let rows = self.tokens.iter().enumerate().map(|(index, tokens)| {
            let seconds = |curve: &Curve| format!("{:.2} s", curve.latency_s[index]);
            let ratio = two.latency_s[index] / other.latency_s[index];
            vec![tokens.to_string(), seconds(fewer), seconds(more), format!("{ratio:.2}")]
        });
        let table = table([self.varies, &fewer.name(), &more.name(), &format!("2 over {}", other.servers)], rows);
        format!("{}\n{table}\nRoute: {}\nIn the paper, {}.", self.title(), more.route, self.paper)
    }

    fn plot(&self) -> Plot {
        let series = self.curves.iter().flat_map(|curve| {
            let points: Vec<_> = self.tokens.iter().map(|tokens| *tokens as f64).zip(curve.latency_s.clone()).collect();
            // Each curve is drawn twice: as a line and as points.
            [true, false].map(|is_line| Series { name: curve.name(), points: points.clone(), is_line })
        });
        let x = format!("{} tokens (in the paper, {})", self.varies, self.paper);
        Plot { title: self.title(), x, y: "seconds".into(), series: series.collect(), marks: Vec::new() }
    }
}
