//! Spends the remaining memory on precision.
//!
//! The algorithm is greedy per node: the upgrade that saves the most expected loss per byte comes first. Invariant:
//! with the same holders, more memory never gives more loss. This holds because any upgrade that a smaller budget takes
//! in place of a skipped one is smaller and saves less per byte.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::ops::RangeInclusive;

use coel_store::{ExpertId, NodeId, Precision};

use super::loss::ExpectedLoss;
use super::table::Table;
use crate::budget::ExpertSizes;

/// An upgrade of one replica.
#[derive(Debug, Clone, Copy)]
struct UpgradeStep {
    /// Expected loss saved per byte.
    density: f64,
    expert: ExpertId,
    node: NodeId,
    to: Precision,
}

impl Ord for UpgradeStep {
    fn cmp(&self, other: &Self) -> Ordering {
        // Reversed, so that among equal densities the lowest expert, node and precision is the greatest step.
        let by_place = || (other.expert, other.node, other.to).cmp(&(self.expert, self.node, self.to));
        self.density.total_cmp(&other.density).then_with(by_place)
    }
}

impl PartialOrd for UpgradeStep {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for UpgradeStep {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for UpgradeStep {}

/// The best step up from `from`, to a precision below `below` if that is given.
fn step(
    table: &Table<'_>,
    loss: &ExpectedLoss,
    expert: ExpertId,
    node: NodeId,
    from: Precision,
    below: Option<Precision>,
) -> Option<UpgradeStep> {
    // One replica saves only its share of the expert's loss.
    let replicas = table.count(expert).max(1) as f64;
    let choices = table.choices(expert, node);
    let higher = choices.filter(|&to| to > from && below.is_none_or(|below| to < below));
    let steps = higher.map(|to| {
        let bytes = table.bytes(expert, to) - table.bytes(expert, from);
        let saved = loss.gain(expert, from, to) / replicas;
        UpgradeStep { density: saved / bytes as f64, expert, node, to }
    });
    steps.filter(|step| step.density > 0.0).max()
}

/// Every upgrade between adjacent `precisions`, best first, as (bytes over all `replicas`, loss saved per byte).
pub(crate) fn ranked_steps(
    experts: &ExpertSizes,
    loss: &ExpectedLoss,
    precisions: RangeInclusive<Precision>,
    replicas: impl Fn(ExpertId) -> u64,
) -> Vec<(u64, f64)> {
    let mut steps: Vec<(u64, f64)> = Vec::new();
    for (&expert, bytes) in experts {
        let forms = || bytes.sensible().filter(|form| precisions.contains(form));
        for (from, to) in forms().zip(forms().skip(1)) {
            let more = (bytes.nearest(to) - bytes.nearest(from)) * replicas(expert);
            steps.push((more, (loss.of(expert, from) - loss.of(expert, to)) / more as f64));
        }
    }
    steps.sort_by(|(_, a_density), (_, b_density)| b_density.total_cmp(a_density));
    steps
}

/// Upgrades replicas until no further step fits.
pub(crate) fn upgrade(table: &mut Table<'_>, loss: &ExpectedLoss) {
    let mut steps: BinaryHeap<_> =
        table.all().filter_map(|(expert, node, held)| step(table, loss, expert, node, held, None)).collect();
    while let Some(best) = steps.pop() {
        let UpgradeStep { expert, node, to, .. } = best;
        let from = table.held(expert, node).expect("every step belongs to a replica");
        // A step that does not fit now never will, but a smaller one may.
        let next = if table.change(expert, node, to) {
            step(table, loss, expert, node, to, None)
        } else {
            step(table, loss, expert, node, from, Some(to))
        };
        steps.extend(next);
    }
}

/// Moves experts to nodes that can hold them at a higher precision, highest loss first. Experts with several replicas
/// stay. Returns whether anything moved.
pub(crate) fn rebalance(table: &mut Table<'_>, loss: &ExpectedLoss) -> bool {
    let mut worst: Vec<_> = table
        .all()
        .filter(|&(expert, _, _)| table.count(expert) == 1)
        .map(|(expert, node, precision)| (loss.of(expert, precision), expert, node, precision))
        .collect();
    worst.sort_by(|(a_loss, a, ..), (b_loss, b, ..)| b_loss.total_cmp(a_loss).then_with(|| a.cmp(b)));
    let mut moved = false;
    for (held_loss, expert, from, precision) in worst {
        let choices = |node: NodeId| table.choices(expert, node).map(move |to| (to, node));
        let better =
            table.nodes().flat_map(choices).filter(|&(to, node)| to > precision && table.may_hold(expert, node, to));
        let step = |(to, node)| {
            let density = (held_loss - loss.of(expert, to)) / table.bytes(expert, to) as f64;
            UpgradeStep { density, expert, node, to }
        };
        let best = better.map(step).filter(|step| step.density > 0.0).max();
        if let Some(UpgradeStep { node, to, .. }) = best {
            table.take(expert, from);
            table.put(expert, node, to);
            moved = true;
        }
    }
    moved
}
