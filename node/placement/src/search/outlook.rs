//! Runs the planning passes, and predicts a plan's speed and precision.
//!
//! [`PlannerInput`] holds all inputs of a plan. Proposals, alternatives and hypothetical meshes are all planned and
//! evaluated through it.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{Assignment, Bounds, NodeId, Precision, Preference};

use super::arrange::{arrange_replicated, is_reachable};
use crate::budget::ExpertSizes;
use crate::cost::evidence::Evidence;
use crate::cost::misses::Misses;
use crate::cost::predict::{Prediction, predict};
use crate::cost::speed::{Held, Speeds};
use crate::cost::tradeoffs::{LOWER_PRECISION_GAIN, Outlook};
use crate::experts::loss::ExpectedLoss;
use crate::experts::planner::{Shortfall, held_as, plan_replicated};
use crate::plan::{Candidate, Current, Plan, assignment};

/// The maximum number of passes for one plan. Two or three are typical.
const PASSES_MAX: usize = 12;

/// The inputs of the planner for a mesh in which every node runs all layers.
pub(crate) struct PlannerInput<'a> {
    pub experts: &'a ExpertSizes,
    pub candidates: &'a [Candidate],
    pub current: &'a Current,
    pub loss: &'a ExpectedLoss,
    pub evidence: &'a Evidence,
    /// A token's work outside the routed experts at each home, [in bytes](crate::cost::home).
    pub homes: &'a BTreeMap<NodeId, u64>,
    pub preference: Preference,
    /// The mesh's replication setting. 1 means exactly one replica; a higher number is a minimum where memory allows.
    pub replicas: usize,
    /// The nodes with complete copies, which hold every expert.
    pub copies: &'a BTreeSet<NodeId>,
}

impl PlannerInput<'_> {
    /// The most precise plan, or the fastest one if the mesh prefers speed.
    ///
    /// A pass starts from the current placement, so another pass may improve on its result. Passes repeat until a
    /// placement recurs; otherwise the next leader would move experts although nothing changed. They stop earlier only
    /// if safe steps cannot reach the next result from the current placement, or after [`PASSES_MAX`].
    ///
    /// # Errors
    /// [`Shortfall`] if some experts cannot be placed.
    pub fn plan(&self) -> Result<Plan, Box<Shortfall>> {
        let mut seen = vec![self.placed()];
        let mut plan = self.pass()?;
        while !seen.contains(&plan.replicas) && seen.len() < PASSES_MAX {
            let Ok(next) = PlannerInput { current: &held_as(&plan), ..*self }.pass() else { break };
            if next != plan && !is_reachable(&next, self.current, self.candidates, self.experts) {
                break;
            }
            seen.push(plan.replicas);
            plan = next;
        }
        Ok(plan)
    }

    fn pass(&self) -> Result<Plan, Box<Shortfall>> {
        let most_exact = self.plan_for(self.candidates);
        match self.preference {
            Preference::Exact => most_exact,
            Preference::Speed => most_exact.map(|plan| self.faster(plan)),
        }
    }

    fn plan_for(&self, candidates: &[Candidate]) -> Result<Plan, Box<Shortfall>> {
        if let Some(plan) = self.with_shared_copy(candidates).or_else(|| self.with_copies(candidates)) {
            return Ok(plan);
        }
        let covered = plan_replicated(self.experts, candidates, self.current, self.loss, self.replicas)?;
        let arranged =
            arrange_replicated(covered, self.experts, candidates, self.current, self.evidence, self.replicas);
        Ok(self.without_slow(self.with_whole_layers(arranged, candidates), candidates))
    }

    /// Divides one copy among the nodes of [`Self::copies`]. `None` unless they must page even together.
    fn with_shared_copy(&self, candidates: &[Candidate]) -> Option<Plan> {
        let hosts: Vec<Candidate> = candidates.iter().filter(|it| self.copies.contains(&it.node)).cloned().collect();
        if hosts.iter().filter(|host| host.page_bytes_max > 0).count() < 2 {
            return None;
        }
        let plan = plan_replicated(self.experts, &hosts, self.current, self.loss, 1).ok()?;
        (!plan.paged_bytes.is_empty()).then_some(plan)
    }

    /// Plans each complete copy as if its node were alone, with spare replicas on the other nodes. `None` if no copy
    /// fits.
    fn with_copies(&self, candidates: &[Candidate]) -> Option<Plan> {
        let mut plan = Plan::default();
        let mut others = Vec::new();
        for host in candidates {
            let own = if self.copies.contains(&host.node) {
                plan_replicated(self.experts, std::slice::from_ref(host), self.current, self.loss, 1).ok()
            } else {
                None
            };
            let Some(own) = own else {
                others.push(host);
                continue;
            };
            for (expert, held) in own.replicas {
                plan.replicas.entry(expert).or_default().extend(held);
            }
            plan.paged_bytes.extend(own.paged_bytes);
        }
        let has_copy = others.len() < candidates.len();
        has_copy.then(|| self.with_spares(plan, others.into_iter()))
    }

    /// `plan`, or a clearly faster one at a lower precision. The current precision gets a bonus, so that small changes
    /// do not replace every expert.
    fn faster(&self, plan: Plan) -> Plan {
        let replicas = self.current.values().flat_map(BTreeMap::values);
        let current_precision = replicas.map(|replica| replica.precision).max();
        let tokens_s = |plan: &Plan| {
            let precision = plan.replicas.values().flat_map(BTreeMap::values).copied().max();
            let bonus = if precision == current_precision { LOWER_PRECISION_GAIN } else { 1.0 };
            self.outlook_of(plan).tokens_s * bonus
        };
        let fewer_bits = self.with_lower_precisions().filter_map(|(_, candidates)| self.plan_for(&candidates).ok());
        let mut best_tokens_s = tokens_s(&plan);
        let mut best = plan;
        for lower in fewer_bits {
            let lower_tokens_s = tokens_s(&lower);
            if lower_tokens_s > LOWER_PRECISION_GAIN * best_tokens_s {
                best_tokens_s = lower_tokens_s;
                best = lower;
            }
        }
        best
    }

    /// The candidates capped at Q8, and at Q4, for each cap that is below their current maximum.
    pub(crate) fn with_lower_precisions(&self) -> impl Iterator<Item = (Bounds, Vec<Candidate>)> {
        let highest = self.candidates.iter().map(|candidate| candidate.accepts.highest()).max();
        let fewer =
            [Precision::Q8, Precision::Q4].into_iter().filter(move |most| highest.is_some_and(|now| now > *most));
        fewer.filter_map(|most| {
            let precisions = Bounds::new(Precision::Q4, most)?;
            let mut candidates = self.candidates.to_vec();
            for candidate in &mut candidates {
                candidate.accepts = candidate.accepts.and(precisions)?;
            }
            Some((precisions, candidates))
        })
    }

    /// The nodes' speeds with these replicas. Bandwidth depends on precision, and experts beyond a node's memory are
    /// read from disk.
    pub(crate) fn speeds_with(&self, replicas: &Assignment) -> Speeds {
        self.speeds_with_misses(replicas, &self.misses(replicas))
    }

    fn speeds_with_misses(&self, replicas: &Assignment, misses: &BTreeMap<NodeId, Misses>) -> Speeds {
        let mut held = BTreeMap::<NodeId, Held>::new();
        for (expert, nodes) in replicas {
            for (&node, &precision) in nodes {
                let Some(bytes) = self.experts.get(expert).and_then(|sizes| sizes.bytes(precision)) else { continue };
                let held = held.entry(node).or_default();
                held.experts += 1.0;
                held.bytes[precision as usize] += bytes as f64;
            }
        }
        for (node, held) in &mut held {
            held.missed_s = misses.get(node).map_or(0.0, |misses| held.experts * misses.share * misses.read_s);
        }
        self.evidence.speeds.of_held(&held)
    }

    /// The misses of each node that holds more experts than fit its memory.
    fn misses(&self, replicas: &Assignment) -> BTreeMap<NodeId, Misses> {
        let pagers = self.candidates.iter().filter(|candidate| candidate.page_bytes_max > candidate.expert_bytes_max);
        pagers.filter_map(|pager| Some((pager.node, self.misses_of(pager, replicas)?))).collect()
    }

    /// Assumes that the cache of `pager` holds its most popular experts. `None` if all of them fit.
    fn misses_of(&self, pager: &Candidate, replicas: &Assignment) -> Option<Misses> {
        let each = replicas.iter().filter_map(|(expert, nodes)| {
            let bytes = self.experts.get(expert)?.bytes(*nodes.get(&pager.node)?)?;
            Some((self.evidence.popularity.of(*expert) + 1, bytes))
        });
        // The use count and the bytes of each expert on the pager, the most popular first.
        let mut each: Vec<(u32, u64)> = each.collect();
        each.sort_by(|a, b| b.cmp(a));
        let mut uses = 0.0;
        let mut missed = 0.0;
        let mut room = pager.expert_bytes_max;
        for &(count, bytes) in &each {
            uses += f64::from(count);
            match room.checked_sub(bytes) {
                Some(left) => room = left,
                None => missed += f64::from(count),
            }
        }
        let mean_bytes = each.iter().map(|(_, bytes)| *bytes as f64).sum::<f64>() / each.len() as f64;
        let read_s = mean_bytes / self.loss.disks().bytes_s(pager.node);
        (missed > 0.0).then_some(Misses { share: missed / uses, read_s })
    }

    /// The predicted speed and precision after planning. One pass is close enough for an estimate.
    pub fn outlook(&self) -> Outlook {
        self.outlook_of(&self.pass().unwrap_or_else(|shortfall| shortfall.partial))
    }

    /// The predicted speed and precision of this plan.
    pub fn outlook_of(&self, planned: &Plan) -> Outlook {
        let exact = planned.replicas.values().filter(|nodes| nodes.values().any(|held| *held == Precision::Exact));
        let predicted = self.predict(&planned.replicas);
        let tokens_s = predicted.values().map(|home| 1.0 / home.token_s).sum::<f64>() / predicted.len().max(1) as f64;
        Outlook { tokens_s, exact: exact.count() as f64 / self.experts.len().max(1) as f64 }
    }

    /// The predicted latency at each home with these replicas.
    pub(crate) fn predict(&self, replicas: &Assignment) -> BTreeMap<NodeId, Prediction> {
        let misses = self.misses(replicas);
        let speeds = self.speeds_with_misses(replicas, &misses);
        predict(replicas, self.experts, self.homes, self.evidence, &speeds, &misses)
    }

    /// The current replicas at their target precisions.
    pub(crate) fn placed(&self) -> Assignment {
        assignment(self.current)
    }
}
