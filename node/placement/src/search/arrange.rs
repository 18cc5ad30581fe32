//! Rebalances experts to lower decode latency.
//!
//! [`arrange`] applies once every replica is at its highest accepted precision, so that only speed can improve. Slow
//! nodes may be excluded as hosts: the others then cover every expert, and the slow ones keep replicas for their own
//! requests and for redundancy. Two searches supply candidates, [home coverage](super::homes) and
//! [sub-models](super::submodels), and the one predicted to be faster wins.
//!
//! Invariants: every expert keeps its precision and its required replicas; no node exceeds its budget; nothing moves
//! unless some home gains [`GAIN_MIN`] and [safe steps](next_safe_step) reach the result.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::{Epoch, ExpertId, ModelId, NodeId, Placement, Precision, Replica};

use super::homes::{Home, spread};
use super::region::limits;
use super::submodels::{SubmodelHost, partition};
use crate::budget::ExpertSizes;
use crate::cost::evidence::Evidence;
use crate::cost::queueing::token_s;
use crate::cost::speed::{Decoding, Held, Speeds};
use crate::cost::tradeoffs::{HORIZON_S, PAYBACK_FACTOR};
use crate::experts::planner::{REPLICAS_DEFAULT, exchange_bytes};
use crate::experts::safe_step::next_safe_step;
use crate::plan::{Candidate, Current, Kept, Plan};
use crate::usage::written::weights;

/// The fraction of its time per token that some home must save.
pub(super) const GAIN_MIN: f64 = 0.05;
/// The mesh-wide speedup required if the gain depends on differences between measurements that are within noise.
const SPEED_GAIN: f64 = 1.2;
/// A plan must be reachable within this many safe steps. Each step frees memory for the next.
const STEPS_MAX: usize = 16;
/// When a complete placement is replaced, the homes that get slower may lose at most this fraction of the time that the
/// others gain. Moving layers from one home to another hardly changes the total, so without this limit any new
/// measurement could trigger such a move.
const LOSS_MAX: f64 = 0.5;

/// Moves the plan's experts between nodes at the same precision, if that makes some home faster and the mesh no slower.
pub fn arrange(
    plan: Plan,
    experts: &ExpertSizes,
    candidates: &[Candidate],
    current: &Current,
    evidence: &Evidence,
) -> Plan {
    arrange_replicated(plan, experts, candidates, current, evidence, REPLICAS_DEFAULT)
}

/// Like [`arrange`], for a mesh that wants this many `replicas`. With 1, no expert is held twice. With more, homes may
/// keep additional copies in free memory.
pub(crate) fn arrange_replicated(
    plan: Plan,
    experts: &ExpertSizes,
    candidates: &[Candidate],
    current: &Current,
    evidence: &Evidence,
    replicas: usize,
) -> Plan {
    let Some(space) = SearchSpace::of(&plan, experts, candidates, current, evidence, replicas) else { return plan };
    let copies = space.copies();
    let held = current.iter().flat_map(|(&expert, nodes)| {
        let at_precision = nodes.iter().filter(|(_, replica)| replica.precision == space.precision);
        at_precision.map(move |(&node, _)| (expert, node))
    });
    let now = space.kept(held);
    let planned = plan.replicas.iter().flat_map(|(&expert, nodes)| nodes.keys().map(move |&node| (expert, node)));
    let planned = space.kept(planned);
    // Keep the current placement if it has enough replicas. `plan` may have fewer, since it lacks the extra replicas
    // that were added for speed.
    let stay = if space.fits(&now) && space.is_enough(&now, &copies) { now } else { planned };
    let alternatives = space.alternatives(&copies);
    if alternatives.is_empty() {
        return plan;
    }
    // Compare placements with their spare replicas, since a home computes every expert that it holds, even if a host
    // would be faster.
    let stay = space.replicated(stay);
    let mut moves = space.worth_moving_to(alternatives, &stay).map(|moved| space.plan(&moved));
    moves.find(|moved| is_reachable(moved, current, candidates, experts)).unwrap_or_else(|| space.plan(&stay))
}

/// The sub-model candidate that [`arrange`] considers for `plan` on empty nodes, whether or not it is the fastest. For
/// benchmarks.
///
/// `None` if `arrange` would leave `plan` as it is because of mixed precision or paging, if no home has sampled tokens,
/// or if the partition cannot be completed with enough replicas.
pub fn submodel_plan(
    plan: &Plan,
    experts: &ExpertSizes,
    candidates: &[Candidate],
    evidence: &Evidence,
) -> Option<Plan> {
    let space = SearchSpace::of(plan, experts, candidates, &Current::new(), evidence, REPLICAS_DEFAULT)?;
    let kept = space.submodels(&space.copies(), &vec![true; space.nodes.len()])?;
    Some(space.plan(&space.replicated(kept)))
}

/// Whether safe steps lead from the current replicas to the plan, assuming that every step completes.
pub(crate) fn is_reachable(plan: &Plan, current: &Current, candidates: &[Candidate], experts: &ExpertSizes) -> bool {
    let replicas = experts.keys().map(|expert| (*expert, current.get(expert).cloned().unwrap_or_default())).collect();
    let mut placed = Placement { epoch: Epoch(0), model: ModelId([0; 32]), replicas, trunk_ready: BTreeSet::new() };
    for _ in 0..STEPS_MAX {
        let next = next_safe_step(plan.clone(), &placed, candidates, &BTreeSet::new(), experts);
        if next.replicas == plan.replicas {
            return true;
        }
        let ready = |(&node, &precision): (&NodeId, &Precision)| (node, Replica { precision, ready: Some(precision) });
        placed.replicas =
            next.replicas.iter().map(|(&expert, nodes)| (expert, nodes.iter().map(ready).collect())).collect();
    }
    false
}

/// Whether some home saves more than [`GAIN_MIN`] of its time per token.
fn some_home_gains(stay_s: &[f64], moved_s: &[f64]) -> bool {
    stay_s.iter().zip(moved_s).any(|(stay, moved)| *moved < stay * (1.0 - GAIN_MIN))
}

/// The search's input, with experts and nodes as array indices.
struct SearchSpace<'a> {
    /// The precision of every replica.
    precision: Precision,
    /// The replication setting, from 1 to the number of nodes.
    replicas: usize,
    nodes: Vec<NodeId>,
    room_bytes: Vec<u64>,
    /// `[layers][experts]`.
    experts: Vec<Vec<ExpertId>>,
    bytes: Vec<Vec<u64>>,
    /// The current replicas, at any precision.
    has: Kept,
    /// `[nodes][layers]` of `[tokens, experts per token]`.
    routes: Vec<Vec<Vec<u16>>>,
    /// The traffic weight of each node's own requests.
    weights: Vec<f64>,
    evidence: &'a Evidence,
    speeds: Speeds,
}

impl<'a> SearchSpace<'a> {
    /// `None` if the experts of this plan cannot be moved for speed.
    fn of(
        plan: &Plan,
        sizes: &ExpertSizes,
        candidates: &[Candidate],
        current: &Current,
        evidence: &'a Evidence,
        replicas: usize,
    ) -> Option<Self> {
        let hosts: Vec<&Candidate> = candidates.iter().filter(|candidate| candidate.expert_bytes_max > 0).collect();
        // With mixed precision, an expert's location affects its precision, and optimizing both does not always
        // converge.
        let precision = plan.uniform_precision()?;
        if hosts.len() < 2
            || !plan.paged_bytes.is_empty()
            || hosts.iter().any(|host| host.accepts.highest() != precision)
        {
            return None;
        }
        let space = Self::new(sizes, precision, replicas.clamp(1, hosts.len()), &hosts, current, evidence);
        // The search uses an expert's index as its position in the layer.
        let has_no_gaps = space
            .experts
            .iter()
            .all(|layer| layer.iter().enumerate().all(|(position, expert)| position == usize::from(expert.index)));
        has_no_gaps.then_some(space)
    }

    fn new(
        sizes: &ExpertSizes,
        precision: Precision,
        replicas: usize,
        hosts: &[&Candidate],
        current: &Current,
        evidence: &'a Evidence,
    ) -> Self {
        let mut layers = BTreeMap::<u16, Vec<ExpertId>>::new();
        for &expert in sizes.keys() {
            layers.entry(expert.layer).or_default().push(expert);
        }
        let experts: Vec<_> = layers.into_values().collect();
        let bytes = |expert: &ExpertId| sizes[expert].bytes(precision).unwrap_or(0);
        // Quantized replicas may replace other versions, which needs exchange headroom.
        let exchange_bytes = if precision == Precision::Exact { 0 } else { exchange_bytes(sizes) };
        let mut space = Self {
            precision,
            replicas,
            nodes: hosts.iter().map(|candidate| candidate.node).collect(),
            room_bytes: hosts.iter().map(|host| host.expert_bytes_max.saturating_sub(exchange_bytes)).collect(),
            bytes: experts.iter().map(|layer| layer.iter().map(bytes).collect()).collect(),
            experts,
            has: Kept::new(),
            routes: hosts.iter().map(|candidate| evidence.routes_of(candidate.node)).collect(),
            weights: weights(&hosts.iter().map(|candidate| candidate.node).collect::<Vec<_>>(), &evidence.load.written),
            evidence,
            speeds: Speeds::default(),
        };
        let has = current.iter().flat_map(|(&expert, nodes)| nodes.keys().map(move |&node| (expert, node)));
        space.has = space.kept(has);
        // The speeds are those for one expert of the mean size at this precision.
        let mut mean_expert = Held { experts: 1.0, ..Held::default() };
        mean_expert.bytes[precision as usize] = space.mean_bytes();
        let held = space.nodes.iter().map(|&node| (node, mean_expert)).collect();
        space.speeds = evidence.speeds.of_held(&held);
        space
    }

    /// These replicas as flags, `[nodes][layers][experts]`. Unknown nodes and experts are skipped.
    fn kept(&self, replicas: impl Iterator<Item = (ExpertId, NodeId)>) -> Kept {
        let nothing: Vec<_> = self.experts.iter().map(|layer| vec![false; layer.len()]).collect();
        let mut kept = vec![nothing; self.nodes.len()];
        let homes: BTreeMap<NodeId, usize> = self.nodes.iter().copied().zip(0..).collect();
        let layers: BTreeMap<u16, usize> = self.experts.iter().map(|layer| layer[0].layer).zip(0..).collect();
        for (expert, node) in replicas {
            let Some(&home) = homes.get(&node) else { continue };
            let Some(&layer) = layers.get(&expert.layer) else { continue };
            if let Some(is_kept) = kept[home][layer].get_mut(usize::from(expert.index)) {
                *is_kept = true;
            }
        }
        kept
    }

    fn used_bytes(&self, home: &[Vec<bool>]) -> u64 {
        let each = home.iter().flatten().zip(self.bytes.iter().flatten());
        each.filter(|(kept, _)| **kept).map(|(_, bytes)| bytes).sum()
    }

    fn fits(&self, kept: &Kept) -> bool {
        kept.iter().zip(&self.room_bytes).all(|(home, room)| self.used_bytes(home) <= *room)
    }

    /// Whether each expert is held at least `copies` times, and no more than once if the mesh wants no spare replicas.
    fn is_enough(&self, kept: &Kept, copies: &[Vec<usize>]) -> bool {
        let most = if self.replicas == 1 { 1 } else { usize::MAX };
        let held = |layer: usize, expert: usize| kept.iter().filter(|home| home[layer][expert]).count();
        let mut layers = copies.iter().enumerate();
        layers.all(|(layer, copies)| {
            copies.iter().enumerate().all(|(expert, &least)| (least..=most).contains(&held(layer, expert)))
        })
    }

    /// The result of each search on its fastest set of hosts (region), with spare replicas added.
    fn alternatives(&self, copies: &[Vec<usize>]) -> Vec<Kept> {
        let regions = self.regions();
        let fastest = |search: &dyn Fn(&[bool]) -> Option<Kept>| {
            let found = regions.iter().filter_map(|region| search(region));
            let found = found.map(|kept| (self.total_s(&self.token_s(&kept)), kept));
            found.min_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, kept)| self.replicated(kept))
        };
        let by_homes = fastest(&|region| self.spread(copies, region, None));
        by_homes.into_iter().chain(fastest(&|region| self.submodels(copies, region))).collect()
    }

    /// The `alternatives` whose gain over `stay` justifies the move, the fastest first.
    fn worth_moving_to(&self, alternatives: Vec<Kept>, stay: &Kept) -> impl Iterator<Item = Kept> + use<> {
        let stay_s = self.token_s(stay);
        let stay_total_s = self.total_s(&stay_s);
        let stay_fetch_s = self.fetch_s(stay);
        let is_stay_complete = stay_fetch_s == 0.0;
        let worthwhile = alternatives.into_iter().filter_map(|moved| {
            let moved_s = self.token_s(&moved);
            let total_s = self.total_s(&moved_s);
            let is_faster = some_home_gains(&stay_s, &moved_s) && total_s < stay_total_s;
            let saved_s = HORIZON_S * (1.0 - total_s / stay_total_s);
            let is_repaid = saved_s > PAYBACK_FACTOR * (self.fetch_s(&moved) - stay_fetch_s);
            let losses_s: Vec<f64> = stay_s.iter().zip(&moved_s).map(|(stay, moved)| (moved - stay).max(0.0)).collect();
            let lost_s = self.total_s(&losses_s);
            let gained_s = stay_total_s - total_s + lost_s;
            let shifts_cost_between_homes = is_stay_complete && lost_s > LOSS_MAX * gained_s;
            let is_noise = || {
                let is_sure = self.is_faster_without_noise(&moved, stay);
                let is_small_gain = total_s * SPEED_GAIN > stay_total_s;
                is_stay_complete && is_small_gain && !is_sure
            };
            (is_faster && is_repaid && !shifts_cost_between_homes && !is_noise()).then_some((total_s, moved))
        });
        let mut worthwhile: Vec<_> = worthwhile.collect();
        worthwhile.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        worthwhile.into_iter().map(|(_, moved)| moved)
    }

    /// Whether `moved` beats `stay` at [levelled](Speeds::levelled) speeds.
    fn is_faster_without_noise(&self, moved: &Kept, stay: &Kept) -> bool {
        let levelled = self.speeds.levelled();
        let stay_s = self.token_s_at(&levelled, stay);
        let moved_s = self.token_s_at(&levelled, moved);
        some_home_gains(&stay_s, &moved_s) && self.total_s(&moved_s) < self.total_s(&stay_s)
    }

    /// Adds the wanted replicas where they fit: second ones before third ones, the most popular first. They are for
    /// fault tolerance, not speed.
    fn replicated(&self, mut kept: Kept) -> Kept {
        let mut free: Vec<u64> =
            kept.iter().zip(&self.room_bytes).map(|(home, room)| room.saturating_sub(self.used_bytes(home))).collect();
        let layers = self.experts.iter().enumerate();
        let layer_of: BTreeMap<_, _> =
            layers.flat_map(|(layer, experts)| experts.iter().map(move |expert| (*expert, layer))).collect();
        let ranked = self.evidence.popularity.ranked(layer_of.keys().copied());
        let passes = (2..=self.replicas).flat_map(|wanted| ranked.iter().map(move |expert| (wanted, expert)));
        for (wanted, &expert) in passes {
            let layer = layer_of[&expert];
            let index = usize::from(expert.index);
            let bytes = self.bytes[layer][index];
            if kept.iter().filter(|home| home[layer][index]).count() >= wanted {
                continue;
            }
            let roomy = (0..kept.len()).filter(|&home| !kept[home][layer][index] && free[home] >= bytes);
            if let Some(home) = roomy.max_by_key(|&home| (free[home], Reverse(home))) {
                kept[home][layer][index] = true;
                free[home] -= bytes;
            }
        }
        kept
    }

    /// Candidate sets of hosts, `[regions][nodes]`: all nodes, or all but those that respond much more slowly.
    fn regions(&self) -> Vec<Vec<bool>> {
        let bytes = self.mean_bytes();
        let answers_s = self.nodes.iter().map(|&node| self.speeds.answer_s(node, &self.nodes, bytes));
        let answers_s: Vec<f64> = answers_s.collect();
        let limits = [f64::INFINITY].into_iter().chain(limits(&answers_s));
        let total: u64 = self.bytes.iter().flatten().sum();
        let holds_all = |region: &Vec<bool>| {
            let room = self.room_bytes.iter().zip(region).filter(|(_, inside)| **inside);
            room.map(|(bytes, _)| bytes).sum::<u64>() >= total
        };
        limits.map(|limit| answers_s.iter().map(|seconds| *seconds <= limit).collect()).filter(holds_all).collect()
    }

    /// The required replicas of each expert: the number of complete copies of all experts that fit the budgets, plus
    /// one for hot experts if they fit too, capped at the mesh's setting.
    fn copies(&self) -> Vec<Vec<usize>> {
        let total: u64 = self.bytes.iter().flatten().sum();
        let room: u64 = self.room_bytes.iter().map(|bytes| bytes.min(&total)).sum();
        let hot = self.evidence.popularity.hot(self.experts.iter().flatten().copied());
        let hot_bytes: u64 = self
            .experts
            .iter()
            .flatten()
            .zip(self.bytes.iter().flatten())
            .filter(|(expert, _)| hot.contains(expert))
            .map(|(_, bytes)| bytes)
            .sum();
        let complete_copies = (room / total.max(1)).max(1);
        let hot_fit = room >= complete_copies * total + hot_bytes;
        let copies = |expert: &ExpertId| {
            (complete_copies as usize + usize::from(hot_fit && hot.contains(expert))).min(self.replicas)
        };
        self.experts.iter().map(|layer| layer.iter().map(copies).collect()).collect()
    }

    /// One sub-model on each node of the region, completed with replicas. `None` without sampled tokens: synthetic ones
    /// select each layer independently, so they have no transitions to group by.
    fn submodels(&self, copies: &[Vec<usize>], region: &[bool]) -> Option<Kept> {
        let parts = self.nodes.iter().enumerate().map(|(index, node)| SubmodelHost {
            room_bytes: if region[index] { self.room_bytes[index] } else { 0 },
            traffic: self.evidence.traffic.get(node),
            weight: self.weights[index],
        });
        let parts: Vec<_> = parts.collect();
        if parts.iter().all(|part| part.traffic.is_none()) {
            return None;
        }
        let submodels = partition(&parts, &self.bytes)?;
        if self.replicas == 1 { Some(submodels) } else { self.spread(copies, region, Some(&submodels)) }
    }

    /// Runs the home coverage search: each home keeps the experts that its tokens need most, in addition to those
    /// `pinned` to it.
    fn spread(&self, copies: &[Vec<usize>], region: &[bool], pinned: Option<&Kept>) -> Option<Kept> {
        let homes = self.nodes.iter().enumerate().map(|(index, &node)| {
            let others = self.nodes.iter().zip(region).filter(|(other, inside)| **other != node && **inside);
            let others: Vec<_> = others.map(|(&other, _)| other).collect();
            Home {
                room_bytes: self.room_bytes[index],
                routes: &self.routes[index],
                layer_s: self.layer_s(index, &others),
                has: self.has[index].clone(),
                pinned: pinned.map(|pinned| pinned[index].as_slice()),
                is_host: region[index],
            }
        });
        spread(&homes.collect::<Vec<_>>(), &self.bytes, copies, self.replicas == 1, |kept| {
            self.total_s(&self.token_s(kept))
        })
    }

    /// The traffic-weighted sum of the homes' times.
    fn total_s(&self, seconds: &[f64]) -> f64 {
        seconds.iter().zip(&self.weights).map(|(seconds, weight)| seconds * weight).sum()
    }

    /// A home's traffic-weighted seconds per layer, indexed by the number of remote experts.
    fn layer_s(&self, home: usize, others: &[NodeId]) -> Vec<f64> {
        let chosen = self.evidence.assumed.experts_per_token();
        let mut seconds = self.speeds.layer_s(self.nodes[home], others, chosen, self.mean_bytes());
        seconds.iter_mut().for_each(|seconds| *seconds *= self.weights[home]);
        seconds
    }

    /// Seconds until every node has fetched its missing replicas.
    fn fetch_s(&self, kept: &Kept) -> f64 {
        let missing = kept.iter().zip(&self.has).map(|(kept, has)| {
            let each = kept.iter().flatten().zip(has.iter().flatten()).zip(self.bytes.iter().flatten());
            each.filter(|((kept, has), _)| **kept && !**has).map(|(_, bytes)| *bytes as f64).sum::<f64>()
        });
        let seconds =
            missing.zip(&self.nodes).map(|(bytes, &node)| bytes / self.speeds.fetch_bytes_s(node, &self.nodes));
        seconds.fold(0.0, f64::max)
    }

    fn mean_bytes(&self) -> f64 {
        let count = self.bytes.iter().flatten().count();
        self.bytes.iter().flatten().sum::<u64>() as f64 / count.max(1) as f64
    }

    /// Seconds per token at each home.
    fn token_s(&self, kept: &Kept) -> Vec<f64> {
        self.token_s_at(&self.speeds, kept)
    }

    fn token_s_at(&self, speeds: &Speeds, kept: &Kept) -> Vec<f64> {
        let routes: Vec<_> = self.routes.iter().map(Vec::as_slice).collect();
        let chosen = self.evidence.assumed.experts_per_token();
        let nodes = &self.nodes;
        let bytes = self.mean_bytes();
        let decoding = Decoding { speeds, nodes, kept, routes: &routes, chosen, bytes };
        token_s(&decoding, &self.evidence.load, |_| ())
    }

    fn plan(&self, kept: &Kept) -> Plan {
        let experts = self.experts.iter().enumerate();
        let experts = experts.flat_map(|(layer, experts)| experts.iter().map(move |&expert| (expert, layer)));
        let replicas = experts.map(|(expert, layer)| {
            let hosts = self.nodes.iter().zip(kept).filter(|(_, home)| home[layer][usize::from(expert.index)]);
            (expert, hosts.map(|(&node, _)| (node, self.precision)).collect())
        });
        Plan { replicas: replicas.collect(), paged_bytes: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::SizeByPrecision;
    use crate::experts::planner::{held_as, plan};
    use crate::tests::replicas::random_mesh;
    use crate::{ExpectedLoss, Load, Popularity, Traffic};

    #[test]
    fn the_candidate_that_is_predicted_faster_is_chosen() {
        // The number of meshes in which home coverage wins, and in which sub-models win.
        let mut wins = [0, 0];
        for seed in crate::tests::seeds(40) {
            let (experts, nodes, evidence) = random_mesh(seed);
            let (loss, nothing) = (ExpectedLoss::new(evidence.popularity.clone(), Vec::new()), Current::new());
            let covered = plan(&experts, &nodes, &nothing, &loss).unwrap();
            let Some(space) = SearchSpace::of(&covered, &experts, &nodes, &nothing, &evidence, 2) else { continue };
            let Ok(both) = <[Kept; 2]>::try_from(space.alternatives(&space.copies())) else { continue };
            let seconds = both.each_ref().map(|kept| space.total_s(&space.token_s(kept)));
            let faster = usize::from(seconds[1] < seconds[0]);
            if seconds[1 - faster] > seconds[faster] * 1.01 {
                let chosen = arrange(covered, &experts, &nodes, &nothing, &evidence);
                assert!(chosen != space.plan(&both[1 - faster]), "seed {seed}");
                wins[faster] += usize::from(chosen == space.plan(&both[faster]));
            }
        }
        assert!(wins[0] > 0 && wins[1] > 0, "{wins:?}");
    }

    #[test]
    fn layers_move_between_homes_only_for_a_clear_net_gain() {
        let sizes = SizeByPrecision::new([None, None, Some(16)]);
        let experts: ExpertSizes = (0..32).map(|index| (ExpertId::new(index / 8, index % 8), sizes)).collect();
        let [a, b] = [NodeId(1), NodeId(2)];
        let accepts = coel_store::Bounds::AUTO;
        let nodes = [a, b].map(|node| Candidate { node, expert_bytes_max: 24 * 16, page_bytes_max: 0, accepts });
        // Each node has room for three of the four layers, and `a` has one.
        let holder = |expert: &ExpertId| (*expert, [(if expert.layer == 0 { a } else { b }, Precision::Exact)].into());
        let placed = Plan { replicas: experts.keys().map(holder).collect(), ..Plan::default() };
        let held_by_a = |tokens: f64| {
            let popularity = Popularity::new(Vec::new());
            let evidence = Evidence {
                assumed: Traffic::assumed(&popularity, experts.keys().copied(), 4),
                popularity,
                traffic: BTreeMap::new(),
                load: Load { written: [(a, tokens)].into(), ..Load::default() },
                speeds: Speeds::default(),
            };
            let plan = arrange_replicated(placed.clone(), &experts, &nodes, &held_as(&placed), &evidence, 1);
            plan.replicas.values().filter(|nodes| nodes.contains_key(&a)).count()
        };
        assert_eq!([0.0, 500.0, 8000.0].map(held_by_a), [8, 8, 24]);
    }
}
