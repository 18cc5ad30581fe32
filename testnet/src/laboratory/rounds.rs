//! Compares the current placement with the best one for the homes' recent traffic.
//!
//! The second half of a scenario's replies is run through the model again, to find the experts that each home needed.
//! These routing traces are used to score both the current placement and the one that the planner would make from
//! scratch if it had all of the traces.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use coel_common::trace::RouteTrace;
use coel_model::serve::block_on::block_on;
use coel_placement::budget::ModelSizes;
use coel_placement::{Candidate, Current, Evidence, ExpectedLoss, Load, Popularity, Speeds, Traffic, arrange, plan};
use coel_store::{Bounds, ExpertId, NodeId};
use coel_weights::folder::ModelFolder;
use serde::Serialize;

use super::scenario::Scenario;
use super::workload::{Outcome, Prompt, Request, is_second_half};
use crate::checkpoint::reference::load_on_cpu;
use crate::cluster::mesh::Mesh;

/// The time that the placement gets to converge after the last reply.
const FOLLOW_LIMIT: Duration = Duration::from_secs(70);

/// Remote rounds per token (layers that need an expert on another node), averaged over homes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct RemoteRounds {
    /// With the current placement.
    pub placed: f64,
    /// With the best placement that the planner finds.
    pub fewest: f64,
}

impl RemoteRounds {
    /// The ratio of `placed` to `fewest`, at least 1.
    pub fn over_fewest(self) -> f64 {
        if self.placed <= self.fewest { 1.0 } else { self.placed / self.fewest }
    }
}

impl fmt::Display for RemoteRounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { placed, fewest } = self;
        let over = self.over_fewest();
        write!(
            f,
            "The last requests need another node in {placed:.2} layers per token, {over:.2} times the minimum \
             ({fewest:.2})."
        )
    }
}

/// The text of a request and of its reply.
struct Exchange {
    /// The index of the node that got the request.
    home: usize,
    prompt: String,
    answer: String,
}

/// Scores the placement on the second half of the replies. Waits up to [`FOLLOW_LIMIT`] for the placement to need at
/// most `wanted` times the remote rounds of the best one.
///
/// # Errors
/// If the model cannot be opened or a node does not respond.
pub async fn judge(
    scenario: &Scenario,
    mesh: &mut Mesh,
    requests: &[Request],
    answers: &[Outcome],
    wanted: f64,
) -> Result<RemoteRounds> {
    let model = scenario.model.clone().unwrap_or_else(crate::bundled_model);
    let mut texts = Vec::new();
    for (index, (request, answer)) in requests.iter().zip(answers).enumerate() {
        if is_second_half(index, requests.len()) {
            let (Prompt::Question(prompt) | Prompt::Text(prompt)) = &request.prompt;
            texts.push(Exchange { home: request.node, prompt: prompt.clone(), answer: answer.text.clone() });
        }
    }
    let folder = model.clone();
    // A local engine blocks the calling thread.
    let routes = tokio::task::spawn_blocking(move || routes(&folder, texts)).await??;

    let status = mesh.nodes()[0].status().await?;
    let budget = mesh.budget(&model)?;
    let sizes = ModelSizes::of_folder(&ModelFolder::open(&model)?);
    let mut traces = BTreeMap::new();
    let mut candidates = Vec::new();
    for (index, node) in mesh.nodes().iter().enumerate() {
        let id = status.nodes.iter().find(|member| member.name == node.name()).map(|member| member.node_id);
        let id = id.with_context(|| format!("{} is not a member", node.name()))?;
        candidates.push(Candidate {
            node: id,
            expert_bytes_max: node.spec().memory_bytes.saturating_sub(budget.fixed_bytes),
            page_bytes_max: 0,
            accepts: Bounds::AUTO,
        });
        if let Some(trace) = routes.get(&index) {
            traces.insert(id, trace);
        }
    }
    let sampled = traces.iter().map(|(&node, trace)| (node, Traffic::of_trace(trace))).collect();
    // Popularity is counted over the traces of all homes, joined into one. The first supplies the model's shape.
    let experts = traces.values().flat_map(|trace| trace.experts.iter().copied()).collect();
    let first_trace = traces.values().next().copied().context("no requests were sent")?;
    let popularity = Popularity::of_trace(&RouteTrace { experts, ..first_trace.clone() });
    let evidence = Evidence {
        assumed: Traffic::assumed(&popularity, sizes.experts().keys().copied(), sizes.experts_per_token()),
        traffic: sampled,
        load: Load::default(),
        popularity: popularity.clone(),
        speeds: Speeds::default(),
    };
    let covered = plan(sizes.experts(), &candidates, &Current::new(), &ExpectedLoss::new(popularity, Vec::new()));
    let covered = covered.map_err(|shortfall| anyhow!("{shortfall}"))?;
    let best = arrange(covered, sizes.experts(), &candidates, &Current::new(), &evidence).replicas;

    let mean_rounds = |keeps: &dyn Fn(ExpertId, NodeId) -> bool| {
        let homes = traces.iter().map(|(&node, trace)| remote_rounds(trace, |expert| keeps(expert, node)));
        homes.sum::<f64>() / traces.len().max(1) as f64
    };
    let fewest = mean_rounds(&|expert, node| best.get(&expert).is_some_and(|hosts| hosts.contains_key(&node)));
    let begun = Instant::now();
    loop {
        let status = mesh.nodes()[0].status().await?;
        let placed = mean_rounds(&|expert, node| {
            let replicas = status.placement.get(&expert.to_string()).into_iter().flatten();
            replicas.filter(|replica| replica.ready).any(|replica| replica.node == node)
        });
        let rounds = RemoteRounds { placed, fewest };
        if rounds.over_fewest() <= wanted || begun.elapsed() > FOLLOW_LIMIT {
            return Ok(rounds);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The mean number of layers per token that need an expert which the home lacks.
fn remote_rounds(trace: &RouteTrace, keeps: impl Fn(ExpertId) -> bool) -> f64 {
    let chosen = trace.experts.chunks_exact(trace.num_experts_per_tok.max(1)).zip(trace.layers.iter().cycle());
    let is_remote =
        |&(experts, layer): &(&[u16], &u16)| experts.iter().any(|&index| !keeps(ExpertId { layer: *layer, index }));
    chosen.filter(is_remote).count() as f64 / trace.tokens().max(1) as f64
}

/// The routing trace of each home's reply tokens.
fn routes(model: &std::path::Path, texts: Vec<Exchange>) -> Result<BTreeMap<usize, RouteTrace>> {
    let local = load_on_cpu(model)?;
    let mut routes = BTreeMap::<usize, RouteTrace>::new();
    for Exchange { home, prompt, answer } in texts {
        let prompt_tokens = local.text.tokenizer.encode(&prompt, false)?.len();
        let tokens = local.text.tokenizer.encode(&(prompt + &answer), false)?;
        let mut trace = block_on(RouteTrace::record(&local.engine, &tokens))?;
        let experts_per_token = trace.layers.len() * trace.num_experts_per_tok;
        // Keep only the routing of the reply.
        let prompt_entries = (prompt_tokens * experts_per_token).min(trace.experts.len());
        trace.experts.drain(..prompt_entries);
        match routes.get_mut(&home) {
            Some(known) => known.experts.append(&mut trace.experts),
            None => drop(routes.insert(home, trace)),
        }
    }
    Ok(routes)
}
