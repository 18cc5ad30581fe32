//! Stress-tests model switching: clients request every model on every node, in a mesh that the largest model fills.
//!
//! A switch is a load or an eviction of the largest model. Precisions are fixed, so each reply must equal the first
//! reply to the same prompt, regardless of where the model runs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use coel_placement::size::Size;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::fleet::Fleet;
use crate::ask::Transcript;
use crate::bench::samples::{Samples, cell};
use crate::cluster::client::Client;
use crate::cluster::steps::STEP_LIMIT;
use crate::main_job::usage::PEAK_SLACK_BYTES;
use crate::progress::Progress;

const CLIENTS_PER_MODEL: u64 = 2;
const PROMPTS: usize = 4;
const PROMPT_TOKENS: usize = 8;
const OUTPUT_TOKENS: usize = 8;
/// A client pauses up to this long after each reply.
const PAUSE_MS_MAX: u64 = 600;
const SAMPLE_EVERY: Duration = Duration::from_millis(100);
/// Failures beyond this many are counted and not described.
const FAILURES_SHOWN: usize = 10;

/// The results of the switching test.
#[derive(Debug, Default, Serialize)]
pub(super) struct Switches {
    pub switches: u32,
    pub seconds: f64,
    pub requests: usize,
    /// Requests that were rejected, interrupted, or differed from the first reply to the same prompt.
    pub failed: usize,
    /// The number of samples. Each reads one node's accounted memory (its ledger) and resident memory.
    pub samples: usize,
    /// Samples in which the ledger exceeded the budget, or resident memory reached a new peak more than
    /// [`PEAK_SLACK_BYTES`] above the budget.
    pub overruns: usize,
    budget_bytes: u64,
    peak_ledger_bytes: u64,
    peak_rss_bytes: u64,
    longest_wait_s: f64,
    /// The median time to the first token of each model.
    first_token_s: BTreeMap<String, Option<f64>>,
    failures: Vec<String>,
    #[serde(skip)]
    waits: BTreeMap<String, Samples>,
    /// The first reply to each request.
    #[serde(skip)]
    expected: BTreeMap<String, Transcript>,
}

impl Switches {
    pub async fn measure(&mut self, fleet: &mut Fleet, switches_wanted: u32, progress: &mut Progress) -> Result<()> {
        progress.step("models take turns");
        let largest =
            fleet.models.iter().rev().max_by_key(|model| model.shares.whole()).context("there is no model")?;
        let loads_metric = format!("coel_model_loads_total{{model=\"{}\"}}", largest.name);
        let clients = fleet.mesh.nodes().iter().map(Client::of).collect::<Result<Vec<_>>>()?;
        let (stop, stopped) = watch::channel(false);
        let (sender, mut replies) = mpsc::channel(64);
        let mut tasks = JoinSet::new();
        for (index, model) in (0..).zip(&mut fleet.models) {
            let mut requests: Vec<Value> = (0..PROMPTS).map(|_| model.request(PROMPT_TOKENS, OUTPUT_TOKENS)).collect();
            requests.iter_mut().for_each(|request| request["logprobs"] = 0.into());
            for seed in index * CLIENTS_PER_MODEL..(index + 1) * CLIENTS_PER_MODEL {
                tasks.spawn(ask(clients.clone(), requests.clone(), seed, sender.clone(), stopped.clone()));
            }
        }
        drop(sender);
        let begun = Instant::now();
        let loads_before = clients[0].metrics().await?.get(&loads_metric)?;
        let mut switched_at = begun;
        let mut samples = tokio::time::interval(SAMPLE_EVERY);
        samples.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                reply = replies.recv() => match reply {
                    Some((request, reply)) => self.judge(&request, reply?),
                    // All clients have stopped.
                    None => return Ok(()),
                },
                _ = samples.tick() => {
                    let loads = self.sample(fleet, &clients, &loads_metric).await?;
                    // Each load of the largest model follows an eviction, and so counts as two switches.
                    let count = 2 * (loads - loads_before) as u32;
                    if count > self.switches {
                        self.switches = count;
                        switched_at = Instant::now();
                        progress.count("under load, switches", count.into(), switches_wanted.into());
                    }
                    self.seconds = begun.elapsed().as_secs_f64();
                    stop.send_replace(self.switches >= switches_wanted);
                    if switched_at.elapsed() > STEP_LIMIT {
                        bail!("no switch for {} s; the models may fit together", STEP_LIMIT.as_secs());
                    }
                }
            }
        }
    }

    /// Samples every node's memory, and returns the first node's value of `loads_metric`.
    async fn sample(&mut self, fleet: &mut Fleet, clients: &[Client], loads_metric: &str) -> Result<f64> {
        let mut first_node_loads = None;
        for (index, client) in clients.iter().enumerate() {
            let node = fleet.mesh.node(index);
            node.check_alive()?;
            let metrics = client.metrics().await?;
            let budget = node.spec().memory_bytes;
            let ledger = metrics.get("coel_memory_bytes")? as u64;
            let rss = node.peak_rss_bytes().unwrap_or(0);
            let is_new_rss_overrun = rss > budget + PEAK_SLACK_BYTES && rss > self.peak_rss_bytes;
            if ledger > budget || is_new_rss_overrun {
                self.overruns += 1;
                let [ledger, rss, budget] = [ledger, rss, budget].map(Size);
                self.note(format!(
                    "{} has a ledger of {ledger} and peaked at {rss} with a budget of {budget}",
                    node.name()
                ));
            }
            self.budget_bytes = budget;
            self.samples += 1;
            self.peak_ledger_bytes = self.peak_ledger_bytes.max(ledger);
            self.peak_rss_bytes = self.peak_rss_bytes.max(rss);
            first_node_loads = first_node_loads.or(Some(metrics.get(loads_metric)?));
        }
        first_node_loads.context("there is no node")
    }

    fn judge(&mut self, request: &Value, reply: Transcript) {
        let model = request["model"].as_str().unwrap_or_default().to_owned();
        self.requests += 1;
        let mistake = match (&reply.error, self.expected.get(&request.to_string())) {
            (Some(error), _) => Some(error.to_string()),
            (None, _) if reply.tokens.len() != OUTPUT_TOKENS => {
                Some(format!("the reply has {} tokens", reply.tokens.len()))
            }
            (None, first) => {
                first.and_then(|first| reply.first_difference(first)).map(|at| format!("token {at} differs"))
            }
        };
        if let Some(mistake) = mistake {
            self.failed += 1;
            return self.note(format!("a request for {model} after {} switches: {mistake}", self.switches));
        }
        let waits = self.waits.entry(model.clone()).or_default();
        waits.push(reply.first_token_s());
        self.first_token_s.insert(model, waits.median());
        self.longest_wait_s = self.longest_wait_s.max(reply.first_token_s());
        self.expected.entry(request.to_string()).or_insert(reply);
    }

    fn note(&mut self, failure: String) {
        if self.failures.len() < FAILURES_SHOWN {
            self.failures.push(failure);
        }
    }

    pub fn failures(&self) -> Vec<String> {
        self.failures.clone()
    }

    pub fn summary(&self) -> String {
        let waits: Vec<_> =
            self.first_token_s.iter().map(|(model, wait)| format!("{model} {} s", cell(*wait, 2))).collect();
        format!(
            "The switches took {:.0} s. With a budget of {} on each node, ledgers peaked at {} and resident memory at {}.\n\
             Median time to the first token: {}; the longest was {:.1} s.",
            self.seconds,
            Size(self.budget_bytes),
            Size(self.peak_ledger_bytes),
            Size(self.peak_rss_bytes),
            waits.join(", "),
            self.longest_wait_s
        )
    }
}

/// One client: sends one of `requests` to a random node, pauses, and goes on until it is `stopped`.
async fn ask(
    nodes: Vec<Client>,
    requests: Vec<Value>,
    seed: u64,
    replies: mpsc::Sender<(Value, Result<Transcript>)>,
    stopped: watch::Receiver<bool>,
) {
    let mut rng = SmallRng::seed_from_u64(seed);
    while !*stopped.borrow() {
        let (Some(node), Some(request)) = (nodes.choose(&mut rng), requests.choose(&mut rng)) else { return };
        let reply = node.start(request.clone()).finish().await;
        if replies.send((request.clone(), reply)).await.is_err() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..PAUSE_MS_MAX))).await;
    }
}
