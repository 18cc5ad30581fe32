//! The expert planner: covers every expert, then replicates by popularity, within byte budgets and with few moves.
//!
//! It lowers precisions if exact experts do not fit, and pages from disk if no precision fits in memory.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use coel_store::{Bounds, ExpertId, NodeId, Precision, Replica, Rounded};

use super::displace::{Exchanges, Spares};
use super::loss::ExpectedLoss;
use super::paging::paged;
use super::table::Table;
use super::upgrade::{rebalance, upgrade};
use crate::budget::ExpertSizes;
use crate::plan::{Candidate, Current, Plan};

/// Default replicas per expert: one to serve, one to survive a node's failure.
pub(crate) const REPLICAS_DEFAULT: usize = 2;
/// The number of replicas of a hot expert that take priority over precision. Further replicas get only memory that
/// upgrades cannot use.
const HOT_REPLICAS_MAX: usize = 2;
/// When budgets are levelled, an expert leaves its node if that node's free fraction is more than this far below the
/// emptiest node's. In millionths.
const LAG_MAX: u64 = 30_000;
/// The fraction of expected loss that moving experts for balance must save.
const GAIN_MIN: f64 = 0.02;
/// The maximum number of times that the planner replans from its own result, to see whether further moves pay off.
const REPLANS_MAX: usize = 4;
/// The maximum number of rebalancing rounds. Each improves the plan; one or two suffice in practice.
const REBALANCES_MAX: usize = 8;

/// The budgets cannot hold every expert once.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the budgets of {nodes} node(s) leave {} for experts, but the model's experts need {} at the lowest accepted \
     precision: {} is missing; raise --memory on the largest node by that much, add a node, accept a lower \
     precision or give a node --disk",
    Rounded::Down(*.available_bytes), Rounded::Up(*.needed_bytes), Rounded::Up(*.missing_bytes)
)]
pub struct Shortfall {
    /// The number of candidate nodes.
    pub nodes: usize,
    /// The size of all experts, once each, at the lowest precision that any node accepts. If no node has even the
    /// headroom for a precision change, what the largest lacks of it is included.
    pub needed_bytes: u64,
    /// The total bytes of the experts that fit the memory and disk budgets.
    pub available_bytes: u64,
    /// `needed_bytes - available_bytes`.
    pub missing_bytes: u64,
    /// The best possible table, in which some experts have no replica.
    pub partial: Plan,
}

/// Plans the placement of `experts` on `candidates`, starting from `current` replicas, with two replicas of each
/// where memory allows.
///
/// # Errors
/// [`Shortfall`] when not every expert can be held once; its `partial` plan still fits the budgets.
pub fn plan(
    experts: &ExpertSizes,
    candidates: &[Candidate],
    current: &Current,
    loss: &ExpectedLoss,
) -> Result<Plan, Box<Shortfall>> {
    plan_replicated(experts, candidates, current, loss, REPLICAS_DEFAULT)
}

/// Like [`plan`], with up to `replicas` replicas of each expert.
pub(crate) fn plan_replicated(
    experts: &ExpertSizes,
    candidates: &[Candidate],
    current: &Current,
    loss: &ExpectedLoss,
    replicas: usize,
) -> Result<Plan, Box<Shortfall>> {
    plan_until_stable(experts, candidates, current, loss, replicas.min(candidates.len()).max(1), REPLANS_MAX)
}

/// A plan with mixed precision that keeps each expert with its host in `seed` where it fits, and does not even out the
/// budgets. `None` if memory does not hold every expert.
pub(crate) fn plan_in_place(
    experts: &ExpertSizes,
    candidates: &[Candidate],
    seed: &Current,
    loss: &ExpectedLoss,
    replicas: usize,
) -> Option<Plan> {
    let ranked = loss.popularity().ranked(experts.keys().copied());
    let hot = loss.replicated_first(experts);
    let replicas = replicas.min(candidates.len()).max(1);
    let planner = ExpertPlanner { experts, candidates, current: seed, loss, replicas, ranked };
    let (table, missing) = planner.mixed(&hot, |_| 1);
    missing.is_empty().then(|| planner.refine(table))
}

/// Tries exact experts, then mixed precision, then paging. If moving experts pays off, it plans again from the result,
/// at most `replans_left` times.
fn plan_until_stable(
    experts: &ExpertSizes,
    candidates: &[Candidate],
    current: &Current,
    loss: &ExpectedLoss,
    replicas: usize,
    replans_left: usize,
) -> Result<Plan, Box<Shortfall>> {
    let ranked = loss.popularity().ranked(experts.keys().copied());
    let planner = ExpertPlanner { experts, candidates, current, loss, replicas, ranked };
    if let Some(exact) = planner.exact() {
        return Ok(exact.into_plan());
    }
    // Prefer the fewest moves, if every replica then reaches its highest accepted precision.
    let hot = loss.replicated_first(experts);
    let (mut table, missing) = planner.mixed(&hot, |_| planner.hot_replicas());
    if !missing.is_empty() {
        if candidates.iter().all(|candidate| candidate.page_bytes_max == 0) {
            return Err(Box::new(planner.shortfall(table, &missing)));
        }
        let (table, missing) = paged(experts, candidates, current, loss, exchange_bytes(experts), replicas);
        return if missing.is_empty() {
            Ok(table.into_plan().with_paging(experts, candidates))
        } else {
            Err(Box::new(planner.shortfall(table, &missing)))
        };
    }
    upgrade(&mut table, loss);
    if table.is_saturated() {
        planner.fill(&mut table);
        return Ok(table.into_plan());
    }
    // Otherwise the memory of a cold expert's second replica is better spent on precision.
    let kept = |expert| if hot.contains(&expert) { planner.hot_replicas() } else { 1 };
    let (unmoved, _) = planner.mixed(&hot, kept);
    let in_place = planner.refine(unmoved);
    // Spreading the lowest precision in proportion to the budgets leaves every node memory for upgrades, and gives late
    // joiners their share.
    let levelled = planner.levelled(&hot, kept).or_else(|| planner.levelled(&hot, |_| 1));
    let moved = levelled.map(|table| planner.refine(table));
    match moved.filter(|moved| loss.saves(moved, &in_place, GAIN_MIN)) {
        None => Ok(in_place),
        // Replan from the result, so that the plan is stable once its transfers have finished.
        Some(moved) if replans_left > 0 => {
            plan_until_stable(experts, candidates, &held_as(&moved), loss, replicas, replans_left - 1)
        }
        Some(moved) => Ok(moved),
    }
}

/// The plan's replicas, all marked ready.
pub(crate) fn held_as(plan: &Plan) -> Current {
    let replica = |precision| Replica { precision, ready: Some(precision) };
    let each = plan.replicas.iter();
    each.map(|(&expert, nodes)| (expert, nodes.iter().map(|(&node, &p)| (node, replica(p))).collect())).collect()
}

/// The headroom that each node keeps for changing a replica's precision, during which both versions are in memory.
pub(crate) fn exchange_bytes(experts: &ExpertSizes) -> u64 {
    experts.values().filter_map(|choices| choices.exchange_bytes()).max().unwrap_or(0)
}

/// The bytes by which the largest of the `candidates` misses [`exchange_bytes`]. A [`Shortfall`] includes them.
pub(crate) fn missing_exchange_bytes(experts: &ExpertSizes, candidates: &[Candidate]) -> u64 {
    let largest_budget = candidates.iter().map(|candidate| candidate.expert_bytes_max).max();
    largest_budget.map_or(0, |budget| exchange_bytes(experts).saturating_sub(budget))
}

struct ExpertPlanner<'a> {
    experts: &'a ExpertSizes,
    candidates: &'a [Candidate],
    current: &'a Current,
    loss: &'a ExpectedLoss,
    /// The target number of replicas per expert; at least 1.
    replicas: usize,
    /// All experts, the most popular first.
    ranked: Vec<ExpertId>,
}

impl<'a> ExpertPlanner<'a> {
    /// An all-exact table, with spare replicas where they fit; `None` if not every expert fits.
    fn exact(&self) -> Option<Table<'a>> {
        let (accepting, others): (Vec<_>, Vec<_>) =
            self.candidates.iter().cloned().partition(|candidate| candidate.accepts.has(Precision::Exact));
        let exact: Vec<_> =
            accepting.into_iter().map(|c| Candidate { accepts: Bounds::only(Precision::Exact), ..c }).collect();
        let needed: u64 = self.experts.values().filter_map(|sizes| sizes.bytes(Precision::Exact)).sum();
        if needed > exact.iter().map(|candidate| candidate.expert_bytes_max).fold(0, u64::saturating_add) {
            return None;
        }
        let mut table = Table::new(self.experts, &exact, self.current);
        self.keep(&mut table, |_| self.replicas.min(2));
        if !self.cover(&mut table).is_empty() {
            return None;
        }
        self.by_level(&mut table, |table, level| {
            // Existing third replicas are added only now, so that missing second ones take priority.
            if level > 2 {
                self.keep(table, |_| level);
            }
            self.replicate(table, level, |_| true);
        });
        // Nodes that do not accept exact weights hold spare replicas only.
        table.admit(&others);
        self.by_level(&mut table, |table, level| {
            self.keep(table, |_| level);
            for &expert in &self.ranked {
                if table.count(expert) < level {
                    place(table, expert);
                }
            }
        });
        upgrade(&mut table, self.loss);
        Some(table)
    }

    /// Calls `add` for second replicas, then for third ones, and so on. Stops after the first level that some expert
    /// does not reach.
    fn by_level(&self, table: &mut Table<'_>, add: impl Fn(&mut Table<'_>, usize)) {
        for level in 2..=self.replicas {
            add(table, level);
            if self.ranked.iter().any(|&expert| table.count(expert) < level) {
                break;
            }
        }
    }

    /// Replicas of a hot expert under mixed precision.
    fn hot_replicas(&self) -> usize {
        self.replicas.min(HOT_REPLICAS_MAX)
    }

    /// An empty table whose budgets exclude the exchange headroom.
    fn empty(&self) -> Table<'a> {
        let exchange_bytes = exchange_bytes(self.experts);
        let budget = |c: &Candidate| c.expert_bytes_max.saturating_sub(exchange_bytes);
        let candidates = self.candidates.iter().map(|c| Candidate { expert_bytes_max: budget(c), ..c.clone() });
        Table::new(self.experts, &candidates.collect::<Vec<_>>(), self.current)
    }

    /// A table at the lowest accepted precision, with hot experts replicated and up to `kept` existing replicas of each
    /// expert. Also returns the experts that fit nowhere.
    fn mixed(&self, hot: &BTreeSet<ExpertId>, kept: impl Fn(ExpertId) -> usize) -> (Table<'a>, Vec<ExpertId>) {
        let mut table = self.empty();
        self.keep(&mut table, kept);
        let missing = self.cover(&mut table);
        if missing.is_empty() {
            self.replicate(&mut table, self.hot_replicas(), |expert| hot.contains(&expert));
        }
        (table, missing)
    }

    /// Like [`Self::mixed`], but fills the budgets evenly: an expert stays only if its node's free fraction is close to
    /// the emptiest node's. The decision is made per expert, so that those that move are on average as popular as those
    /// that stay. Levelling the result again changes nothing. `None` if some expert fits nowhere.
    fn levelled(&self, hot: &BTreeSet<ExpertId>, kept: impl Fn(ExpertId) -> usize) -> Option<Table<'a>> {
        let mut table = self.empty();
        for &expert in &self.by_size() {
            for _ in 0..kept(expert) {
                let Some(emptiest) = table.emptiest_for(expert) else { break };
                let is_level = |node: &NodeId| table.room_share(emptiest) - table.room_share(*node) <= LAG_MAX;
                let node = self.holder(&table, expert).filter(is_level).unwrap_or(emptiest);
                table.put_floor(expert, node);
            }
            if table.count(expert) == 0 {
                return None;
            }
        }
        self.replicate(&mut table, self.hot_replicas(), |expert| hot.contains(&expert));
        Some(table)
    }

    /// Spends the table's free memory on precision, moving high-loss experts to nodes that can upgrade them.
    fn refine(&self, mut table: Table<'_>) -> Plan {
        for _ in 0..REBALANCES_MAX {
            table.lower_all();
            upgrade(&mut table, self.loss);
            if !rebalance(&mut table, self.loss) {
                break;
            }
        }
        table.lower_all();
        upgrade(&mut table, self.loss);
        if table.is_saturated() {
            self.fill(&mut table);
        }
        table.into_plan()
    }

    /// The emptiest current holder that can keep the expert. Ready replicas are preferred to those being fetched.
    fn holder(&self, table: &Table<'_>, expert: ExpertId) -> Option<NodeId> {
        let holders = self.current.get(&expert).into_iter().flatten();
        let (ready, coming): (Vec<_>, Vec<_>) = holders
            .filter(|&(&node, _)| table.may_hold_floor(expert, node))
            .partition(|(_, replica)| replica.ready.is_some());
        let nodes = if ready.is_empty() { coming } else { ready };
        table.emptiest(nodes.into_iter().map(|(&node, _)| node))
    }

    /// Adds up to `kept` existing replicas of each expert to the table. A budget may have shrunk, so experts with a
    /// single holder come first, then the most popular.
    fn keep(&self, table: &mut Table<'_>, kept: impl Fn(ExpertId) -> usize) {
        let has_several_holders = |expert: &ExpertId| self.current.get(expert).is_some_and(|nodes| nodes.len() > 1);
        let mut ranked = self.ranked.clone();
        ranked.sort_by_cached_key(has_several_holders);
        // Each round adds at most one replica per expert, so that first replicas are placed before any second one.
        for round in 0..self.replicas {
            for &expert in &ranked {
                if table.count(expert) > round || round >= kept(expert) {
                    continue;
                }
                if let Some(node) = self.holder(table, expert) {
                    table.put_floor(expert, node);
                }
            }
        }
    }

    /// Places one replica of each expert, largest first so that the smallest fill the last gaps. Returns the experts
    /// that fit nowhere.
    fn cover(&self, table: &mut Table<'_>) -> Vec<ExpertId> {
        let mut missing = Vec::new();
        let mut spares = None;
        for expert in self.by_size() {
            if table.count(expert) > 0 || place(table, expert) {
                continue;
            }
            // No node has room, so try to evict spare replicas of other experts.
            let spares = spares.get_or_insert_with(|| Spares::new(table, &self.ranked));
            if !spares.evict_for(table, expert) {
                missing.push(expert);
            }
        }
        missing
    }

    /// The experts by descending size, then by descending popularity.
    fn by_size(&self) -> Vec<ExpertId> {
        let mut by_size = self.ranked.clone();
        by_size.sort_by_cached_key(|expert| Reverse(self.experts[expert].bytes(Precision::Exact)));
        by_size
    }

    /// Adds a replica of each `wanted` expert that has fewer than `level` replicas, the most popular first.
    fn replicate(&self, table: &mut Table<'_>, level: usize, wanted: impl Fn(ExpertId) -> bool) {
        let mut exchanges = Exchanges::default();
        for &expert in &self.ranked {
            if wanted(expert) && table.count(expert) < level {
                if place(table, expert) { exchanges.note(table, expert) } else { exchanges.exchange_for(table, expert) }
            }
        }
    }

    /// Adds the remaining replicas where they fit at the highest precision.
    fn fill(&self, table: &mut Table<'_>) {
        let holds = |expert, node| self.current.get(&expert).is_some_and(|nodes| nodes.contains_key(&node));
        self.by_level(table, |table, level| {
            // Existing replicas up to `HOT_REPLICAS_MAX` were already considered before precisions were chosen.
            if level > HOT_REPLICAS_MAX {
                self.fill_on(table, level, holds);
            }
            self.fill_on(table, level, |_, _| true);
        });
    }

    /// Adds a replica of each expert that has fewer than `level` replicas, at the highest precision, on an `allowed`
    /// node.
    fn fill_on(&self, table: &mut Table<'_>, level: usize, allowed: impl Fn(ExpertId, NodeId) -> bool) {
        for &expert in &self.ranked {
            if table.count(expert) < level {
                let highest = |node| table.choices(expert, node).last();
                let fits = |node| highest(node).is_some_and(|to| table.may_hold(expert, node, to));
                if let Some(node) = table.emptiest(table.nodes().filter(|&node| allowed(expert, node) && fits(node))) {
                    let precision = highest(node).expect("the node was chosen for this precision");
                    table.put(expert, node, precision);
                }
            }
        }
    }

    fn shortfall(&self, table: Table<'_>, missing: &[ExpertId]) -> Shortfall {
        let lowest = self.candidates.iter().map(|candidate| candidate.accepts.lowest()).min().unwrap_or(Precision::Q4);
        let bytes = |expert: &ExpertId| {
            let mut choices = self.experts[expert].sensible().filter(|precision| *precision >= lowest);
            let least = choices.next().unwrap_or(Precision::Exact);
            self.experts[expert].bytes(least).unwrap_or(0)
        };
        let missing_headroom = missing_exchange_bytes(self.experts, self.candidates);
        let needed_bytes = missing_headroom + self.experts.keys().map(bytes).sum::<u64>();
        let missing_bytes = missing_headroom + missing.iter().map(bytes).sum::<u64>();
        Shortfall {
            nodes: self.candidates.len(),
            needed_bytes,
            available_bytes: needed_bytes - missing_bytes,
            missing_bytes,
            partial: table.into_plan().with_paging(self.experts, self.candidates),
        }
    }
}

/// Adds a replica on the emptiest node (by fraction of its budget) that has enough free memory and does not hold the
/// expert. Returns whether there was such a node.
fn place(table: &mut Table<'_>, expert: ExpertId) -> bool {
    let Some(node) = table.emptiest_for(expert) else { return false };
    table.put_floor(expert, node);
    true
}
