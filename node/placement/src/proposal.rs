//! A dry run of the planner, which compares its plan with the current placement for display.
//!
//! A [`Proposal`] is planned from the same facts as the leader's plan, and changes nothing.

pub(crate) mod alternatives;
pub(crate) mod error;
mod helpers;
pub(crate) mod machines;
pub(crate) mod pipeline;
mod prefill;
mod quality;

use std::collections::{BTreeMap, BTreeSet};

use coel_common::trace::RouteTrace;
use coel_store::{Assignment, ExpertId, Layout, NodeId, Precision, Split};
use serde::{Deserialize, Serialize};

use self::alternatives::Alternative;
use self::error::ProposalError;
use self::pipeline::PipelinePlan;
use self::prefill::Prefill;
use crate::budget::ModelSizes;
use crate::cost::predict::Prediction;
use crate::cost::tradeoffs::Outlook;
use crate::facts::inputs::{PlanFacts, evidence, why_unobtainable};
use crate::plan::{Current, assignment, fetch_bytes};
use crate::search::outlook::PlannerInput;
use crate::search::shed::Loads;
use crate::stages::{Mode, SETTLED_GAIN};
use crate::usage::concurrency::Concurrency;
use crate::usage::traffic::Traffic;

/// A node whose response time exceeds this multiple of the others' is reported as slow.
const SLOW_RATIO: f64 = 1.5;

/// The placement that the planner would aim at.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// Layers that have experts.
    pub layers: usize,
    /// The number of concurrent requests, on different nodes, that the predictions assume.
    pub answers: f64,
    /// The error message if some experts cannot be placed.
    pub problem: Option<String>,
    /// The nodes that would hold experts, or hold some now.
    pub homes: Vec<HomeProposal>,
    /// The planned hosts and precisions of each expert.
    pub replicas: Assignment,
    /// The predicted speed and precision.
    pub outlook: Outlook,
    /// The predicted effects of changing the mesh.
    pub alternatives: Vec<Alternative>,
}

/// One node's part of a proposal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HomeProposal {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The traffic that its predictions are based on.
    pub judged_by: JudgedBy,
    /// Its experts and speed under the current placement.
    pub now: Share,
    /// Its experts and speed under the plan.
    pub planned: Share,
    /// Bytes that it would download.
    pub fetch_bytes: u64,
    /// Bytes of its expert memory that would remain free.
    pub free_bytes: u64,
    /// Its mean response time for a call of one expert, in seconds.
    pub answer_s: f64,
    /// Whether other nodes would call it.
    pub is_asked: bool,
    /// The node that it would wait for longest (`NAME#ID` if the name is not unique), and that wait's fraction of the
    /// time per token.
    pub waits_for: Option<(String, f64)>,
}

/// The source of the traffic on which a placement is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JudgedBy {
    /// The home's recent tokens.
    OwnTokens,
    /// Synthetic tokens, drawn by the popularity measured at import.
    ImportedText,
    /// The tokens of a trace.
    Trace,
    /// Synthetic tokens that select experts uniformly, for lack of other data.
    Chance,
}

/// The number of experts on a node, and the predicted speed of its own requests.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Share {
    /// The number of experts that it holds.
    pub experts: usize,
    /// Mean remote rounds per token.
    pub remote_rounds: f64,
    /// Decode speed of one request, in tokens per second. `None` if an expert has no replica.
    pub tokens_s: Option<f64>,
    /// Prefill speed in tokens per second. `None` if an expert has no replica or a node's speed is unknown.
    pub prompt_tokens_s: Option<f64>,
}

impl Proposal {
    /// The nodes that would serve only their own requests, because they respond much more slowly than the hosts that
    /// are called.
    pub fn left_out(&self) -> impl Iterator<Item = &HomeProposal> {
        let others_s = self.others_answer_s();
        self.homes.iter().filter(move |home| !home.is_asked && home.answer_s > SLOW_RATIO * others_s)
    }

    /// The mean response time of the nodes that would be called, in seconds.
    pub fn others_answer_s(&self) -> f64 {
        let asked = self.homes.iter().filter(|home| home.is_asked);
        asked.clone().map(|home| home.answer_s).sum::<f64>() / asked.count() as f64
    }

    /// Plans with the members that are up. Placements are evaluated on the tokens of `trace` and at a concurrency of
    /// `answers` requests. Both default to recent traffic. `split` overrides the mesh's setting.
    pub fn plan(
        facts: &PlanFacts,
        trace: Option<&RouteTrace>,
        answers: Option<f64>,
        split: Option<Split>,
    ) -> Result<(Self, PipelinePlan), ProposalError> {
        let (_, model) = facts.served().ok_or(ProposalError::NoModel)?;
        let (mut proposal, pipeline) = Self::plan_layout(facts, trace, answers, split)?;
        // The downloads were derived from what each node has loaded, but its disk may have more.
        for home in &mut proposal.homes {
            if facts.offer(home.node).is_some_and(|offer| offer.has_all_of(model.id)) {
                home.fetch_bytes = 0;
            }
        }
        Ok((proposal, pipeline))
    }

    fn plan_layout(
        facts: &PlanFacts,
        trace: Option<&RouteTrace>,
        answers: Option<f64>,
        split: Option<Split>,
    ) -> Result<(Self, PipelinePlan), ProposalError> {
        let (_, model) = facts.served().ok_or(ProposalError::NoModel)?;
        let split = split.unwrap_or(facts.state.settings.split);
        let plan_whole = |copies: &BTreeSet<NodeId>| Self::without_stages(facts, trace, answers, copies);
        // Without complete copies, the nodes pool their experts.
        let no_copies = BTreeSet::new();
        if !facts.has_stages() {
            return Ok((plan_whole(&no_copies)?, PipelinePlan::whole(split)));
        }
        // Reject the trace of another model, even if the plan will have stages and not use it.
        if let Some(trace) = trace {
            traffic_of(trace, &model.sizes)?;
        }
        let resources =
            facts.resources(model, &facts.down(), facts.state.precision().bounds).ok_or(ProposalError::NoBudgets)?;
        let loss = facts.expected_loss();
        let mut input = facts.stage_input(model, &resources, &loss, &facts.reports);
        input.split = split;
        input.gain_min = SETTLED_GAIN;
        match answers {
            Some(answers) => input.assume_requests(answers),
            None => {
                let keeps_deployed = facts.has_extra_replicas();
                input.concurrency = Concurrency { keeps_deployed, ..Concurrency::lasting(&facts.running) };
            }
        }
        let decision = match input.decide_under(&facts.pressure(&resources.devices)) {
            Ok(decision) => decision,
            Err(no_chain) => {
                let whole = plan_whole(&no_copies)?;
                // The expert planner's shortfall is meaningful only if there is a home.
                let shortfall = if whole.homes.is_empty() { None } else { whole.problem };
                let problem = shortfall.or_else(|| Some(facts.explain(model, no_chain.to_string())));
                return Ok((Self { problem, ..whole }, PipelinePlan::whole(split)));
            }
        };
        let name = |node| facts.state.members.get(&node).map(|member| member.name.clone()).unwrap_or_default();
        let (proposal, pipeline) = match &decision.mode {
            Mode::Whole(copies) => (plan_whole(copies)?, PipelinePlan::whole(split)),
            Mode::Staged(plan) => {
                let stages = facts.state.deployment(model.id).stages.clone();
                let replicas = facts.state.placement_of(model.id).map(|placed| assignment(&placed.replicas));
                let deployed = Layout::new(stages, replicas.unwrap_or_default());
                let (mut staged, pipeline) = pipeline::describe(&input, plan, &deployed, name);
                // The mesh has no stages yet, so its present speeds come from the prediction without stages.
                if deployed.stages.is_empty() {
                    for unstaged in plan_whole(&input.complete)?.homes {
                        for home in staged.homes.iter_mut().filter(|home| home.node == unstaged.node) {
                            home.now = unstaged.now;
                        }
                    }
                }
                (staged, pipeline)
            }
        };
        let labels = facts.state.labels();
        Ok(quality::annotate(proposal, pipeline, &input, &decision, |node| labels.of(node).to_string()))
    }

    fn without_stages(
        facts: &PlanFacts,
        trace: Option<&RouteTrace>,
        answers: Option<f64>,
        copies: &BTreeSet<NodeId>,
    ) -> Result<Self, ProposalError> {
        let (registered, model) = facts.served().ok_or(ProposalError::NoModel)?;
        let gone = facts.down();
        let candidates =
            facts.candidates(model, &gone, facts.state.precision().bounds).ok_or(ProposalError::NoBudgets)?;
        let experts = facts.plannable(facts.experts(model, &gone));
        let nothing = Current::new();
        let placement = facts.state.placement_of(model.id);
        let current = placement.map_or(&nothing, |placement| &placement.replicas);
        let holders = current.values().flat_map(BTreeMap::keys).copied();
        let nodes = holders.chain(candidates.iter().map(|candidate| candidate.node));
        let mut evidence = evidence(registered, model, facts, &facts.reports, nodes);
        let homes = evidence.load.trunk_bytes.clone();
        if let Some(answers) = answers {
            evidence.load = evidence.load.with_answers(answers, &homes.keys().copied().collect::<Vec<_>>());
        }
        if let Some(trace) = trace {
            let traffic = traffic_of(trace, &model.sizes)?;
            evidence.traffic = homes.keys().map(|node| (*node, traffic.clone())).collect();
        }
        let judged_by = |node| match trace {
            Some(_) => JudgedBy::Trace,
            None if evidence.traffic.contains_key(&node) => JudgedBy::OwnTokens,
            None => JudgedBy::ImportedText,
        };
        let name = |node: NodeId| facts.state.members.get(&node).map(|member| member.name.clone()).unwrap_or_default();
        let loss = facts.expected_loss();
        let input = PlannerInput {
            experts: &experts,
            candidates: &candidates,
            current,
            loss: &loss,
            evidence: &evidence,
            homes: &homes,
            preference: facts.state.precision().preference,
            replicas: facts.state.settings.replicas(),
            copies,
        };
        let offered = |node| {
            let offer = facts.offer(node)?;
            let allowed_bytes = facts.allowances.get(&node).and_then(|allowance| allowance.memory_bytes);
            let withheld_bytes = allowed_bytes.map_or(0, |bytes| offer.memory_bytes.saturating_sub(bytes));
            Some((node, model.sizes.offered_memory(offer)?.saturating_sub(withheld_bytes)))
        };
        let memory = candidates.iter().filter_map(|candidate| offered(candidate.node)).collect();
        let mut proposal = Self::from_input(&input, &memory, &facts.loads(model, &candidates), name, judged_by);
        let speeds = homes.keys().map(|&node| (node, facts.home_speed(model, node, &facts.reports)));
        let measured = speeds.filter(|(_, speed)| speed.device.is_measured);
        let prefill = Prefill { sizes: &model.sizes, depth: facts.depth(), nodes: measured.collect() };
        let now = prefill.tokens_s(&input, &input.placed());
        let planned = prefill.tokens_s(&input, &proposal.replicas);
        for home in &mut proposal.homes {
            home.now.prompt_tokens_s = now.get(&home.node).copied();
            home.planned.prompt_tokens_s = planned.get(&home.node).copied();
        }
        if proposal.problem.is_some() {
            proposal.problem = why_unobtainable(model, &experts, &candidates)
                .or(proposal.problem)
                .map(|why| facts.explain(model, why));
        }
        Ok(proposal)
    }

    /// Plans, and compares the plan with the current placement. `memory` has each node's bytes of memory for experts,
    /// which exceed its capacity if its disk limits that.
    fn from_input(
        input: &PlannerInput<'_>,
        memory: &BTreeMap<NodeId, u64>,
        loads: &Loads,
        name: impl Fn(NodeId) -> String,
        judged_by: impl Fn(NodeId) -> JudgedBy,
    ) -> Self {
        let &PlannerInput { experts, evidence, homes, .. } = input;
        let (planned, problem) = match input.plan() {
            Ok(plan) => (loads.shed(&plan, input), None),
            Err(shortfall) => {
                let why = shortfall.to_string();
                (loads.shed(&shortfall.partial, input), Some(why))
            }
        };
        let now = input.placed();
        let predicted_now = input.predict(&now);
        let predicted_planned = input.predict(&planned.replicas);
        let expert_bytes = experts.values().map(|bytes| bytes.nearest(Precision::Exact)).max().unwrap_or(0) as f64;
        let ids: Vec<NodeId> = homes.keys().copied().collect();
        let distinct_name = |node| {
            let is_ambiguous = ids.iter().any(|&other| other != node && name(other) == name(node));
            if is_ambiguous { format!("{}#{node}", name(node)) } else { name(node) }
        };
        let home = |node: NodeId| {
            let traffic = evidence.traffic_of(node);
            let share = |replicas: &Assignment, predicted: &BTreeMap<NodeId, Prediction>| {
                let keeps = |expert| replicas.get(&expert).is_some_and(|nodes| nodes.contains_key(&node));
                Share {
                    experts: replicas.values().filter(|nodes| nodes.contains_key(&node)).count(),
                    remote_rounds: traffic.remote_rounds(keeps),
                    tokens_s: Some(1.0 / predicted[&node].token_s).filter(|tokens_s| *tokens_s > 0.0),
                    prompt_tokens_s: None,
                }
            };
            let Prediction { token_s, waits_s, .. } = &predicted_planned[&node];
            let longest = waits_s.iter().max_by(|(_, a), (_, b)| a.total_cmp(b));
            let room_bytes = loads.rooms.get(&node).or(memory.get(&node)).copied().unwrap_or(0);
            HomeProposal {
                node,
                name: name(node),
                judged_by: judged_by(node),
                now: share(&now, &predicted_now),
                planned: share(&planned.replicas, &predicted_planned),
                fetch_bytes: fetch_bytes(experts, node, &now, &planned.replicas),
                free_bytes: room_bytes.saturating_sub(planned.bytes_on(experts, node)),
                answer_s: evidence.speeds.answer_s(node, &ids, expert_bytes),
                is_asked: predicted_planned.values().any(|prediction| prediction.waits_s.contains_key(&node)),
                waits_for: longest
                    .filter(|_| token_s.is_finite())
                    .map(|(&host, wait_s)| (distinct_name(host), wait_s / token_s)),
            }
        };
        let layers: BTreeSet<u16> = experts.keys().map(|expert| expert.layer).collect();
        let outlook = input.outlook_of(&planned);
        let alternatives = input.alternatives(&outlook);
        let homes = ids.iter().copied().map(home).collect();
        let answers = evidence.load.answers(&ids);
        let replicas = planned.replicas;
        Self { layers: layers.len(), answers, problem, homes, replicas, outlook, alternatives }
    }
}

/// Samples the traffic of a trace.
///
/// # Errors
/// [`ProposalError::ForeignTrace`] if the trace belongs to another model.
pub(super) fn traffic_of(trace: &RouteTrace, sizes: &ModelSizes) -> Result<Traffic, ProposalError> {
    let all = |layer: u16| (0..trace.num_experts).map(move |index| ExpertId::new(layer, index as u16));
    let experts = trace.layers.iter().flat_map(|&layer| all(layer));
    if experts.eq(sizes.experts().keys().copied()) && trace.num_experts_per_tok == sizes.experts_per_token() {
        return Ok(Traffic::of_trace(trace));
    }
    Err(ProposalError::ForeignTrace)
}
