//! Assigns whole layers to nodes when memory is short enough to require mixed precision.
//!
//! The precision planner spreads every layer over all nodes, so a token needs a remote call in each layer. This module
//! assigns whole layers in proportion to memory instead, and lets the planner choose their precisions. Layers are
//! assigned in order of expected loss, so that every node gets both sensitive and robust layers, and spare memory is
//! equally useful on all nodes.

use std::collections::BTreeMap;

use coel_store::{ExpertId, NodeId, Precision, Replica};

use super::arrange::{GAIN_MIN, is_reachable};
use super::outlook::PlannerInput;
use crate::cost::tradeoffs::{HORIZON_S, PAYBACK_FACTOR};
use crate::experts::planner::{exchange_bytes, plan_in_place};
use crate::plan::{Candidate, Current, Plan};

/// The largest relative increase in expected loss that is accepted for whole layers.
const LOSS_MAX: f64 = 0.1;

impl PlannerInput<'_> {
    /// Returns a plan in which nodes hold whole layers, if it has nearly the quality of `spread` and its speedup
    /// outweighs the cost of its moves. Otherwise returns `spread`.
    pub(crate) fn with_whole_layers(&self, spread: Plan, candidates: &[Candidate]) -> Plan {
        let hosts: Vec<&Candidate> = candidates.iter().filter(|candidate| candidate.expert_bytes_max > 0).collect();
        let highest = hosts.iter().map(|host| host.accepts.highest()).max();
        let is_ample = spread.uniform_precision().is_some_and(|precision| Some(precision) == highest);
        if hosts.len() < 2 || is_ample || !spread.paged_bytes.is_empty() {
            return spread;
        }
        let Some(layered) =
            plan_in_place(self.experts, candidates, &self.assign_layers(&hosts), self.loss, self.replicas)
        else {
            return spread;
        };
        if self.loss.saves(&spread, &layered, LOSS_MAX) {
            return spread;
        }
        let nodes: Vec<NodeId> = hosts.iter().map(|host| host.node).collect();
        let saved = 1.0 - self.outlook_of(&spread).tokens_s / self.outlook_of(&layered).tokens_s;
        let is_repaid =
            HORIZON_S * saved > PAYBACK_FACTOR * (self.fetch_s(&layered, &nodes) - self.fetch_s(&spread, &nodes));
        // If the layered plan needs no moves, prefer it for its fewer remote calls unless it is clearly slower.
        let is_free = self.current.values().all(BTreeMap::is_empty) || layered.replicas == self.placed();
        let is_worth_it = if is_free && whole_layers(&layered) > whole_layers(&spread) {
            saved > -GAIN_MIN
        } else {
            saved > GAIN_MIN && is_repaid
        };
        let is_better = is_worth_it && is_reachable(&layered, self.current, candidates, self.experts);
        if is_better { layered } else { spread }
    }

    /// Assigns one host to each expert. A layer stays with a node that holds all of it, if that node's quota allows.
    fn assign_layers(&self, hosts: &[&Candidate]) -> Current {
        let mut layers = BTreeMap::<u16, Vec<ExpertId>>::new();
        for &expert in self.experts.keys() {
            layers.entry(expert.layer).or_default().push(expert);
        }
        let loss =
            |experts: &[ExpertId]| experts.iter().map(|&expert| self.loss.of(expert, Precision::Q4)).sum::<f64>();
        let mut layers: Vec<_> = layers.into_values().map(|experts| (loss(&experts), experts)).collect();
        layers.sort_by(|(a_loss, _), (b_loss, _)| b_loss.total_cmp(a_loss));
        let reserve = exchange_bytes(self.experts);
        let rooms: Vec<f64> = hosts.iter().map(|host| host.expert_bytes_max.saturating_sub(reserve) as f64).collect();
        let experts_per_byte = self.experts.len() as f64 / rooms.iter().sum::<f64>().max(1.0);
        let quotas: Vec<f64> = rooms.iter().map(|room| (room * experts_per_byte).max(f64::MIN_POSITIVE)).collect();
        let mut left = quotas.clone();
        let mut assigned = Current::new();
        let mut give = |expert: ExpertId, host: usize, left: &mut [f64]| {
            left[host] -= 1.0;
            assigned.insert(expert, BTreeMap::from([(hosts[host].node, Replica::wanted(Precision::Q4))]));
        };
        let held = |experts: &[ExpertId], host: usize| {
            experts
                .iter()
                .filter(|expert| self.current.get(expert).is_some_and(|nodes| nodes.contains_key(&hosts[host].node)))
                .count()
        };
        // First assign the layers that can stay where they are, then the others. `layers` keeps the unassigned ones.
        for must_hold in [true, false] {
            layers.retain(|(_, experts)| {
                let roomy = (0..hosts.len()).rev().filter(|&host| left[host] >= experts.len() as f64);
                let roomy = roomy.filter(|&host| !must_hold || held(experts, host) == experts.len());
                let host = roomy.max_by(|&a, &b| (left[a] / quotas[a]).total_cmp(&(left[b] / quotas[b])));
                let Some(host) = host else { return true };
                for &expert in experts {
                    give(expert, host, &mut left);
                }
                false
            });
        }
        // Split the layers that fit no single node across the remaining quotas.
        let mut host = 0;
        for expert in layers.into_iter().flat_map(|(_, experts)| experts) {
            while left[host] < 0.5 && host + 1 < hosts.len() {
                host += 1;
            }
            give(expert, host, &mut left);
        }
        assigned
    }
}

/// The number of layers whose experts are all on one node.
fn whole_layers(plan: &Plan) -> usize {
    let mut holders = BTreeMap::<u16, Vec<NodeId>>::new();
    for (expert, hosts) in &plan.replicas {
        let all = holders.entry(expert.layer).or_insert_with(|| hosts.keys().copied().collect());
        all.retain(|node| hosts.contains_key(node));
    }
    holders.values().filter(|nodes| !nodes.is_empty()).count()
}
