//! Generates the candidate layouts, and predicts the quality and speed of each.
//!
//! A chain holds exactly the precisions of its grade, even if a stage has memory for more. Otherwise a faster cut or a
//! longer context could lower the precision of some layers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::{NodeId, Precision, Preference, Split, Stages};

use super::capacity::{EPSILON, Fitted, Level, Overflow, Planner};
use super::chain::Search;
use super::context::reserved_tokens;
use super::further::FurtherRoutes;
use super::levels::FILL_MAX;
use super::quality::{Grade, highest};
use super::replicas::Spill;
use super::timing::{SITE_S, Timing, Work};
use crate::cost::tradeoffs::{HORIZON_S, PAYBACK_FACTOR};

/// The relative time penalty for a chain in which no layer has its wanted replicas. Spare devices therefore replicate
/// stages before they lengthen the chain.
const UNREPLICATED_PENALTY: f64 = 1.0;
/// The maximum number of routes through the deployed stages that are considered as the chain to keep.
const ROUTES_MAX: usize = 16;

/// A layout's predicted quality and speed.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Merit {
    pub pages: bool,
    pub loss: f64,
    /// The context in tokens that it reserves or lends.
    pub context: usize,
    /// The fraction of the experts that are exact.
    pub exact: f64,
    /// The decode speed of each entry node, and the node at which its route starts.
    pub tokens_s: BTreeMap<NodeId, f64>,
    pub first_hops: BTreeMap<NodeId, NodeId>,
    /// The timing of each entry node's route.
    pub timings: BTreeMap<NodeId, Timing>,
    /// Seconds per token, per typical request, and per request under contention, averaged over the entry nodes by
    /// traffic.
    pub token_s: f64,
    pub request_s: f64,
    pub contended_s: f64,
    /// The number of stages with their replicas, and the tokens per second that they decode together without batching.
    pub stage_count: usize,
    pub throughput: f64,
}

impl Merit {
    /// Adds the route of the `share` of requests that arrive at `entry`.
    pub(super) fn add_route(&mut self, entry: NodeId, first_hop: NodeId, share: f64, timing: Timing) {
        self.first_hops.insert(entry, first_hop);
        self.tokens_s.insert(entry, 1.0 / timing.token_s());
        self.timings.insert(entry, timing);
        self.token_s += share * timing.token_s();
        self.request_s += share * timing.request_s();
        self.contended_s += share * timing.contended_s();
    }
}

/// A chain with its replicas, or with the peers that hold its excess experts.
#[derive(Debug, Clone)]
pub(super) struct Chain {
    /// The `len` stages of the chain, followed by their replicas.
    pub stages: Vec<Fitted>,
    pub len: usize,
    pub further: FurtherRoutes,
    pub spill: Spill,
    /// The context that fits beside the experts in memory.
    pub pool_tokens: usize,
}

#[derive(Debug, Clone)]
pub(super) enum Design {
    /// No stages: each of these nodes holds a complete copy of the model.
    Copies(BTreeSet<NodeId>),
    /// No stages: these nodes share one copy of the experts. An empty set means all nodes.
    Pooled(BTreeSet<NodeId>),
    Chain(Chain),
}

/// A layout under consideration.
#[derive(Debug, Clone)]
pub(super) struct Contender {
    pub design: Design,
    pub merit: Merit,
    /// The context that clients see, which may exceed the reserved one.
    pub offered_tokens: usize,
    /// The predicted time in seconds by which it is ranked against contenders of the same mode.
    pub cost_s: f64,
    /// The time penalty factor for its downloads.
    pub fetching: f64,
    /// Whether it continues the deployed layout. `is_incumbent` is also true if it continues the pending layout.
    pub is_deployed: bool,
    pub is_incumbent: bool,
}

impl Planner<'_> {
    /// The incumbents and new chains of at least `stages_min` stages, each at the highest grade that it reaches.
    pub fn chains(&self, stages_min: usize) -> Vec<Contender> {
        let mut all = Vec::new();
        let grades = self.grades();
        for (index, stages) in self.input.incumbents.iter().enumerate().filter(|(_, stages)| !stages.is_empty()) {
            let climb = |planner: &Self| {
                planner.climb(&grades, &|at, level| Vec::from_iter(at.kept(stages, level, stages_min)))
            };
            let tokens = reserved_tokens(stages);
            let mut kept = self.with_promises(&climb);
            // A joiner may raise the promise beyond what these stages can keep at their precision.
            let paging_tokens = self.mesh_paging_context();
            let promised = tokens.min(paging_tokens);
            if paging_tokens > 0 && kept.iter().all(|it| it.merit.context != promised) {
                kept.extend(climb(&self.promising(promised)));
            }
            // Always try the deployed stages with their helpers. `climb` may skip them once a node that accepts higher
            // precisions has joined, because that raises the lossless level.
            let has_fixed_pool = self.input.devices.iter().any(|it| !it.grows_kv && stages.contains_key(&it.slot));
            if !self.input.helpers.is_empty() && (has_fixed_pool || tokens >= self.input.context_floor.max(1)) {
                let level = Level { overflow: Overflow::Peers, ..Level::BEST };
                kept.extend(self.reserving(tokens).kept(stages, level, stages_min));
            }
            all.extend(kept.into_iter().map(|it| Contender { is_deployed: index == 0, is_incumbent: true, ..it }));
        }
        let fresh_at = |site: Option<usize>| {
            let fresh = |at: &Self, level| at.fresh(Level { site, ..level }, stages_min);
            self.with_promises(&|planner| planner.climb(&grades, &fresh))
        };
        all.extend(fresh_at(None));
        // The highest grade may span sites only for its context. Without an incumbent, the ordering then needs the
        // chains within one site to weigh that against.
        if all.iter().all(|one| !one.is_incumbent) && all.iter().any(|one| self.spans_sites(one)) {
            let least_loss = all.iter().map(|one| one.merit.loss).fold(f64::MAX, f64::min);
            let mut sites = self.one_per_site(&Vec::from_iter(self.devices()));
            sites.retain(|&anchor| self.devices().any(|other| other != anchor && !self.are_apart(anchor, other)));
            let local = sites.into_iter().flat_map(|anchor| fresh_at(Some(anchor)));
            all.extend(local.filter(|one| !one.merit.pages && one.merit.loss <= least_loss + EPSILON));
        }
        all
    }

    /// Whether the chain of `one` has a link between sites.
    pub fn spans_sites(&self, one: &Contender) -> bool {
        one.chain().is_some_and(|chain| self.crossings(&chain.stages[..chain.len]) > 0)
    }

    fn crossings(&self, route: &[Fitted]) -> usize {
        route.array_windows().filter(|[from, to]| self.are_apart(from.device, to.device)).count()
    }

    /// The upper limits on `fill` to try. Lower ones are tried only if the mesh prefers speed.
    pub fn fill_ceilings(&self) -> impl Iterator<Item = f64> + use<> {
        let prefers_speed = self.input.preference == Preference::Speed && !self.input.experts.is_empty();
        [FILL_MAX, 1.0, 0.0].into_iter().take(if prefers_speed { 3 } else { 1 })
    }

    /// The results of `search` at the highest grade for which it finds any. The search runs with all devices, and again
    /// without those whose settings would lower precision or context. Experts overflow from their stage only to keep
    /// the model lossless, or at the lowest precision.
    fn climb(&self, grades: &[Grade], search: &dyn Fn(&Self, Level) -> Vec<Contender>) -> Vec<Contender> {
        let Some(lossless) = grades.iter().position(|grade| grade.level == Level::BEST) else { return Vec::new() };
        let longest = self.reserving(grades[grades.len() - 1].tokens);
        // For each of these contexts, one search excludes the devices that have at most that many tokens. The longest
        // context is left out, since it would exclude every device.
        let mut short_contexts: BTreeSet<usize> = self.devices().map(|device| longest.context(device)).collect();
        short_contexts.pop_last();
        let strict = Level { is_strict: true, ..Level::BEST };
        let is_mixed = self.devices().any(|device| !self.admits(device, strict));
        let strictness: &[bool] = if is_mixed { &[false, true] } else { &[false] };
        let may_page = self.input.devices.iter().any(|device| device.pages) && !self.input.experts.is_empty();
        let mut all = Vec::new();
        for tokens_min in [0].into_iter().chain(short_contexts.into_iter().map(|tokens| tokens + 1)) {
            for &is_strict in strictness {
                let at_grade = |index: usize, overflow, fill_max: f64| {
                    let Grade { level: Level { trunk, fill, .. }, tokens } = grades[index];
                    let level = Level { trunk, fill: fill.min(fill_max), overflow, is_strict, tokens_min, site: None };
                    search(&self.reserving(tokens), level)
                };
                let top_under = |fill_max: f64| {
                    let fitting = |index| {
                        let found = at_grade(index, Overflow::Nowhere, fill_max);
                        (!found.is_empty()).then_some(found)
                    };
                    highest(0..grades.len(), fitting)
                };
                // For each fill ceiling, the index of the highest grade that fits in memory, and its contenders.
                let (tops, found): (Vec<_>, Vec<_>) = self.fill_ceilings().map_while(top_under).unzip();
                let top = tops.first().copied();
                all.extend(found.into_iter().flatten());
                if top.is_none() {
                    all.extend(at_grade(0, Overflow::Peers, FILL_MAX));
                }
                // Paging has the lowest precision, so it can win only where memory gives no higher one.
                if may_page && top.is_none_or(|top| grades[top].level == grades[0].level) {
                    all.extend(at_grade(0, Overflow::Disk, FILL_MAX));
                }
                let is_strictest = strictness.last() == Some(&is_strict);
                if top.unwrap_or(0) < lossless && is_strictest {
                    all.extend(at_grade(lossless, Overflow::Peers, FILL_MAX));
                }
            }
        }
        all
    }

    /// New chains, with layer boundaries optimized for the typical request and, under `--split auto`, also for decode
    /// alone.
    pub fn fresh(&self, level: Level, stages_min: usize) -> Vec<Contender> {
        let mut search = Search::new(self, level);
        let mut chains = search.chains(stages_min);
        chains.extend(search.repaired().filter(|chain| chain.len() >= stages_min));
        if self.input.split == Split::Auto && !chains.is_empty() {
            search.objective = Timing::token_s;
            chains.extend(search.chains(stages_min));
        }
        chains.iter().filter_map(|chain| self.complete(chain, level, &Stages::new())).collect()
    }

    /// The best contender that keeps a route of `stages`.
    fn kept(&self, stages: &Stages, level: Level, stages_min: usize) -> Option<Contender> {
        let ranges = self.devices().filter_map(|device| {
            let layers = &stages.get(&self.input.devices[device].slot)?.layers;
            Some((device, usize::from(layers.start)..usize::from(layers.end)))
        });
        let ranges: BTreeMap<usize, _> = ranges.filter(|(_, layers)| layers.end <= self.layers.count()).collect();
        let admitted = ranges.iter().filter(|(device, _)| self.admits(**device, level));
        let fitting: Vec<_> =
            admitted.filter_map(|(&device, layers)| self.fit(device, layers.clone(), level)).collect();
        let routes = self.routes(&fitting).into_iter().filter(|route| route.len() >= stages_min);
        // Of the speed, only the distance between sites counts here. Otherwise noise could swap the roles of a stage
        // and its replica.
        let ranked = routes.filter_map(|route| {
            let one = self.complete(&route, level, stages)?;
            let retained = one.chain()?.stages.iter().filter(|it| ranges.get(&it.device) == Some(&it.layers));
            let layers: usize = retained.clone().map(|stage| stage.layers.len()).sum();
            let distance = (self.chain_timing(&route).latency_s() / SITE_S) as usize;
            let rank = (Reverse(layers), distance, Reverse(retained.count()));
            Some((rank, one))
        });
        let best = ranked.min_by(|(a, one), (b, other)| a.cmp(b).then(one.merit.loss.total_cmp(&other.merit.loss)));
        best.map(|(_, one)| one)
    }

    /// Up to [`ROUTES_MAX`] chains of `stages` that tile all layers. Those with the fewest links between sites are
    /// preferred.
    fn routes(&self, stages: &[Fitted]) -> Vec<Vec<Fitted>> {
        let mut ending_at = BTreeMap::from([(0, vec![Vec::new()])]);
        let mut sorted: Vec<&Fitted> = stages.iter().collect();
        sorted.sort_by_key(|stage| stage.layers.start);
        for stage in sorted {
            let before = ending_at.get(&stage.layers.start).cloned().unwrap_or_default();
            let routes = ending_at.entry(stage.layers.end).or_default();
            routes.extend(before.into_iter().map(|route| [route, vec![stage.clone()]].concat()));
            if routes.len() > ROUTES_MAX {
                routes.sort_by_cached_key(|route| self.crossings(route));
                routes.truncate(ROUTES_MAX);
            }
        }
        ending_at.remove(&self.layers.count()).unwrap_or_default()
    }

    /// Adds replicas or spilled experts to a chain that fits at `level`, and evaluates it.
    fn complete(&self, chain: &[Fitted], level: Level, kept: &Stages) -> Option<Contender> {
        let mut stages = chain.to_vec();
        let mut spill = Spill::default();
        let pool_tokens = chain.iter().map(|stage| self.pool_tokens(stage.device)).min()?;
        let (replicas, further) = if chain.iter().any(|stage| stage.excess > 0.0) {
            let is_deployed = !kept.is_empty() && self.input.incumbents.first() == Some(kept);
            spill = self.spill(chain, level, is_deployed)?;
            Default::default()
        } else if chain.iter().all(|stage| self.input.devices[stage.device].grows_kv) {
            self.replicas(chain, kept)
        } else {
            // Replicas reserve the chain's context, which may differ from the grade's because of `--kv-tokens`.
            self.reserving(pool_tokens).replicas(chain, kept)
        };
        stages.extend(replicas);
        let merit = self.merit(chain, &stages, &spill)?;
        Some(Contender {
            cost_s: merit.contended_s * (1.0 + UNREPLICATED_PENALTY * self.unreplicated(&stages)),
            fetching: self.fetching(&stages),
            is_deployed: false,
            is_incumbent: false,
            offered_tokens: merit.context,
            merit,
            design: Design::Chain(Chain { stages, len: chain.len(), further, spill, pool_tokens }),
        })
    }

    /// The quality of `chain`, and the speed of the best routes through `stages`.
    pub fn merit(&self, chain: &[Fitted], stages: &[Fitted], spill: &Spill) -> Option<Merit> {
        let peers = |index: usize| spill.shares.get(index).map_or(&[][..], Vec::as_slice);
        let works: Vec<Work> = stages.iter().enumerate().map(|(index, stage)| self.work(stage, peers(index))).collect();
        let context = chain.iter().map(|stage| self.context(stage.device)).min()?;
        let throughput = throughput(stages, &works);
        let mut merit =
            Merit { pages: spill.pages, context, stage_count: stages.len(), throughput, ..Merit::default() };
        for (index, stage) in chain.iter().enumerate() {
            merit.loss += self.trunk_loss(&stage.layers, stage.trunk);
            let own = 1.0 - peers(index).iter().map(|(_, share)| share).sum::<f64>();
            for &(host, share) in peers(index).iter().chain([&(stage.device, own)]) {
                let mix = self.mix(host, &stage.layers, stage.fill);
                merit.loss += share * self.hosted_loss(host, stage);
                merit.exact += share * mix.count[Precision::Exact as usize] / self.input.experts.len().max(1) as f64;
            }
        }
        for &(entry, share) in &self.entries {
            let (route, timing) = self.route(stages, &works, entry)?;
            merit.add_route(self.node(entry), self.node(stages[route[0]].device), share, timing);
        }
        Some(merit)
    }

    /// The penalty factor on request time for the longest download that `stages` need, amortized over an hour of
    /// requests.
    pub fn fetching(&self, stages: &[Fitted]) -> f64 {
        let input = self.input;
        let nodes: Vec<_> = self.entries.iter().map(|(device, _)| self.node(*device)).collect();
        let seconds = stages.iter().filter(|stage| !input.sources.contains(&self.node(stage.device))).map(|stage| {
            let node = self.node(stage.device);
            let layers = &stage.layers;
            let own: Vec<_> = input.incumbents.iter().flatten().filter(|(slot, _)| slot.node == node).collect();
            let new_layers =
                layers.clone().filter(|&layer| !own.iter().any(|(_, held)| held.layers.contains(&(layer as u16))));
            let bytes = self.layers.trunk_bytes(layers, stage.trunk) as f64
                + self.mix(stage.device, layers, stage.fill).total_bytes();
            let device = &input.devices[stage.device];
            let pages_alone = device.pages && *layers == self.all();
            let stored_bytes = if pages_alone { bytes } else { bytes.min(device.memory_bytes as f64) };
            let tables: u64 =
                new_layers.clone().map(|layer| self.layers.table_bytes(&(layer..layer + 1), stage.trunk)).sum();
            let missing_bytes = stored_bytes * new_layers.count() as f64 / layers.len() as f64 + tables as f64;
            missing_bytes / input.links.fetch_bytes_s(node, &nodes)
        });
        1.0 + PAYBACK_FACTOR * seconds.fold(0.0, f64::max) / HORIZON_S
    }
}

impl Contender {
    /// Whether a single device computes all of every request.
    pub fn is_one_device(&self) -> bool {
        match &self.design {
            Design::Copies(nodes) => nodes.len() == 1,
            Design::Pooled(_) => false,
            Design::Chain(chain) => chain.stages.len() == 1 && chain.spill.hosts.is_empty(),
        }
    }

    pub fn further_routes(&self) -> FurtherRoutes {
        self.chain().map(|chain| chain.further.clone()).unwrap_or_default()
    }

    pub fn is_pooled(&self) -> bool {
        matches!(self.design, Design::Pooled(_))
    }

    pub fn chain(&self) -> Option<&Chain> {
        if let Design::Chain(chain) = &self.design { Some(chain) } else { None }
    }
}

/// The decode steps per second of the layer whose `stages` together manage the fewest.
fn throughput(stages: &[Fitted], works: &[Work]) -> f64 {
    let steps_s = |layer: usize| {
        let running = stages.iter().zip(works).filter(|(stage, _)| stage.layers.contains(&layer));
        running.map(|(_, work)| 1.0 / work.token_s).sum::<f64>()
    };
    stages.iter().map(|stage| steps_s(stage.layers.start)).fold(f64::MAX, f64::min)
}
