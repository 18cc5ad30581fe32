//! Chooses among layouts: quality first, then predicted time, with hysteresis.
//!
//! Paging is the last resort, and a lossless layout beats any other. Below that, fewer bits must buy much speed. An incumbent
//! counts as faster than it is, and one of equal quality is replaced only for [`StageInput::gain_min`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use coel_store::{Precision, Preference, Split, Stages};

use super::StageInput;
use super::capacity::{EPSILON, Fitted, Level, Mix, Overflow, Planner};
use super::chain::Search;
use super::layout::StagedPlan;
use super::replicas::Spill;
use super::timing::Work;
use crate::cost::tradeoffs::{HORIZON_S, Outlook, REPAID, WORTH, WORTH_BITS};
use crate::size::Size;

/// The least gain in speed for which layers move.
pub(crate) const GAIN_MIN: f64 = 1.1;
/// Layouts whose expected loss is within this factor are of equal quality.
pub(super) const LOSS_ALIKE: f64 = 1.1;
/// How much slower a chain counts if none of its layers has the wanted replicas. Spare devices therefore replicate stages
/// before they lengthen the chain.
const UNREPLICATED: f64 = 1.0;
/// Routes through the deployed stages that are considered as the chain to keep.
const ROUTES_MAX: usize = 16;

/// How well a layout would serve.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Merit {
    pub pages: bool,
    pub loss: f64,
    /// Seconds of the typical request, and decode speed, both weighted by where requests arrive.
    pub request_s: f64,
    pub tokens_s: f64,
    /// The share of the experts that are exact.
    pub exact: f64,
}

/// A chain with its replicas, or with the peers that hold what it has no memory for.
#[derive(Debug, Clone)]
pub(super) struct Design {
    /// The chain, then the replicas.
    pub stages: Vec<Fitted>,
    pub chain_len: usize,
    pub spill: Spill,
}

/// A layout under consideration. Without a design it is the whole mode.
#[derive(Clone)]
pub(super) struct Contender<'a> {
    pub planner: &'a Planner<'a>,
    pub design: Option<Design>,
    pub merit: Merit,
    /// The time by which it is compared with others of its mode.
    cost_s: f64,
    /// The factor by which its downloads make it count as slower.
    fetching: f64,
    is_incumbent: bool,
    /// It would have been found whatever is deployed. Only these set the standard of quality: if that changed with each move,
    /// moves could go in a circle.
    is_independent: bool,
}

/// Whether and how the model is split.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Mode {
    /// Every node that holds the trunk runs all layers. The expert planner decides the rest.
    Whole,
    Staged(StagedPlan),
}

/// The planner's result.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Decision {
    pub mode: Mode,
    /// It is an incumbent, possibly with other replicas or precisions.
    pub is_incumbent: bool,
}

/// The devices cannot hold the model in either mode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the model does not fit {devices} device(s), even split by layers: its weights and KV cache need {} at the lowest accepted \
     precision, and the budgets hold at most {layers_held} of its {layers} layers in {}; raise --memory on a node, add a node, \
     accept a lower precision, lower --kv-tokens{}",
    Size(*.needed_bytes), Size(*.memory_bytes), if *.is_dense { "" } else { " or give a node --disk" }
)]
pub(crate) struct NoChain {
    devices: usize,
    needed_bytes: u64,
    memory_bytes: u64,
    layers_held: usize,
    layers: usize,
    is_dense: bool,
}

impl StageInput<'_> {
    /// Whether nodes could obtain their whole trunks. That is in doubt only once there are stages and no complete copy.
    pub fn can_be_whole(&self) -> bool {
        let wanted = self.devices.iter().filter_map(|device| device.whole_trunk).max();
        self.incumbents.first().is_none_or(Stages::is_empty) || self.trunk_max.iter().all(|max| wanted <= Some(*max))
    }

    /// Whether the model stays whole whatever the speeds are.
    pub fn is_plainly_whole(&self) -> bool {
        match self.devices.as_slice() {
            _ if self.split == Split::Experts => true,
            [] => false,
            [only] => only.whole_trunk.is_some() && self.incumbents.iter().all(Stages::is_empty),
            _ => {
                let planner = Planner::new(self, Precision::Exact);
                self.split == Split::Auto
                    && self.can_be_whole()
                    && planner.devices().all(|device| planner.holds_everything(device))
            }
        }
    }

    /// Chooses the layout.
    ///
    /// # Errors
    /// [`NoChain`].
    pub fn decide(&self) -> Result<Decision, NoChain> {
        if self.is_plainly_whole() {
            return Ok(Decision { mode: Mode::Whole, is_incumbent: self.incumbents.iter().any(Stages::is_empty) });
        }
        let planners = self.planners();
        self.choose(&planners).and_then(|chosen| chosen.decision()).ok_or_else(|| planners[0].no_chain())
    }

    /// Whether the model can be served in either mode, if need be from disk.
    pub fn is_servable(&self) -> bool {
        if !self.is_plainly_whole() {
            return self.decide().is_ok();
        }
        let planner = Planner::new(self, Precision::Exact);
        planner.whole().is_some() && planner.is_whole_feasible()
    }

    /// How well the layout that [`Self::decide`] chooses would serve; all zero if there is none.
    pub fn outlook(&self) -> Outlook {
        let merit = self.choose(&self.planners()).map(|chosen| chosen.merit);
        merit.map(|Merit { tokens_s, exact, .. }| Outlook { tokens_s, exact }).unwrap_or_default()
    }

    /// One planner, and if speed is preferred another for each lower ceiling on the experts' precision.
    pub(super) fn planners(&self) -> Vec<Planner<'_>> {
        let highest = self.devices.iter().filter_map(|device| Some(device.accepts?.highest())).max();
        let is_tried = |ceiling: &Precision| {
            self.preference == Preference::Speed && !self.experts.is_empty() && Some(*ceiling) < highest
        };
        let lower = [Precision::Q8, Precision::Q4].into_iter().filter(is_tried);
        [Precision::Exact].into_iter().chain(lower).map(|ceiling| Planner::new(self, ceiling)).collect()
    }

    pub(super) fn choose<'a>(&self, planners: &'a [Planner<'a>]) -> Option<Contender<'a>> {
        let staged = self.choose_stages(planners);
        // The whole mode uses only the first device of a node, and one stage on the only device is the whole mode.
        let design = staged.as_ref().and_then(|staged| staged.design.as_ref());
        let needs_stages = design.is_some_and(|design| {
            (self.split == Split::Layers && design.chain_len > 1)
                || design.stages.iter().any(|stage| self.devices[stage.device].slot.device > 0)
        });
        let whole = planners
            .iter()
            .filter(|_| !needs_stages && self.can_be_whole())
            .filter_map(Planner::whole_contender)
            .collect();
        let Some(mut whole) = self.pick(whole, &planners[0]) else { return staged };
        let Some(staged) = staged else { return Some(whole).filter(|whole| whole.planner.is_whole_feasible()) };
        // Nodes that hold everything survive one another's loss, so only a smaller node that helps much is a reason to split.
        if planners[0].are_homes_complete() {
            let mut stages = staged.design.iter().flat_map(|design| &design.stages);
            if stages.all(|stage| planners[0].holds_everything(stage.device))
                && whole.merit.loss <= staged.merit.loss + EPSILON
            {
                return Some(whole);
            }
            whole.cost_s /= GAIN_MIN;
        }
        let both =
            vec![whole.clone(), Contender { cost_s: staged.merit.request_s, is_independent: true, ..staged.clone() }];
        let chosen = if self.devices.len() == 1 { whole } else { self.pick(both, &planners[0])? };
        Some(if chosen.design.is_some() || chosen.planner.is_whole_feasible() { chosen } else { staged })
    }

    /// The best layout with stages.
    pub(super) fn choose_stages<'a>(&self, planners: &'a [Planner<'a>]) -> Option<Contender<'a>> {
        let least: &[usize] = if self.split == Split::Layers { &[2, 1] } else { &[1] };
        least.iter().find_map(|&stages_min| {
            let kept = self
                .incumbents
                .iter()
                .flat_map(|stages| planners.iter().flat_map(move |planner| planner.kept(stages, stages_min)));
            let fresh = planners.iter().flat_map(|planner| planner.fresh(stages_min));
            self.pick(kept.chain(fresh).collect(), &planners[0])
        })
    }

    /// The best contender; the first of equals. `reference` has no ceiling on precision.
    fn pick<'a>(&self, mut all: Vec<Contender<'a>>, reference: &Planner<'_>) -> Option<Contender<'a>> {
        let is_exacting = self.preference == Preference::Exact;
        let tier = |merit: &Merit| (merit.pages, is_exacting && !reference.is_best(merit.loss));
        let best_tier = |all: &[Contender<'_>]| all.iter().map(|one| tier(&one.merit)).min();
        let top = best_tier(&all)?;
        let least = |must_be_independent: bool| {
            let standard =
                all.iter().filter(|one| tier(&one.merit) == top && (one.is_independent || !must_be_independent));
            standard.map(|one| one.merit.loss).reduce(f64::min)
        };
        let least_loss = least(true).or_else(|| least(false))?;
        if self.is_held && all.iter().any(|one| one.is_incumbent) {
            all.retain(|one| one.is_incumbent);
        }
        let top = best_tier(&all)?;
        all.retain(|one| tier(&one.merit) == top);
        let is_lossy =
            |one: &Contender<'_>| one.merit.loss > least_loss * LOSS_ALIKE && !reference.is_best(one.merit.loss);
        let cost_s = |one: &Contender<'_>| {
            let bits = if !is_lossy(one) {
                1.0
            } else if is_exacting {
                WORTH_BITS
            } else {
                WORTH
            };
            one.cost_s * bits * if one.is_incumbent { 1.0 / GAIN_MIN } else { one.fetching }
        };
        let cheapest = |a: &&Contender<'a>, b: &&Contender<'a>| cost_s(a).total_cmp(&cost_s(b));
        let best = all.iter().min_by(cheapest)?;
        let incumbent =
            all.iter().filter(|one| one.is_incumbent && (is_lossy(best) || !is_lossy(one))).min_by(cheapest);
        Some(incumbent.filter(|one| cost_s(one) * GAIN_MIN <= cost_s(best) * self.gain_min).unwrap_or(best).clone())
    }
}

impl Contender<'_> {
    pub fn decision(&self) -> Option<Decision> {
        let mode = match &self.design {
            Some(design) => Mode::Staged(self.planner.realize(design)?),
            None => Mode::Whole,
        };
        Some(Decision { mode, is_incumbent: self.is_incumbent })
    }
}

impl<'a> Planner<'a> {
    /// The share of all experts that are exact in `mix`.
    pub fn exact_share(&self, mix: &Mix) -> f64 {
        mix.count[Precision::Exact as usize] / self.input.experts.len().max(1) as f64
    }

    fn whole_contender(&'a self) -> Option<Contender<'a>> {
        let (merit, is_incumbent) = (self.whole()?, self.input.incumbents.iter().any(Stages::is_empty));
        let homes = self.devices().filter_map(|device| {
            let trunk = self.input.devices[device].whole_trunk?;
            Some(Fitted { device, layers: self.all(), trunk, fill: 0.0, excess: 0.0 })
        });
        let fetching = self.fetching(&homes.collect::<Vec<_>>());
        Some(Contender {
            planner: self,
            design: None,
            merit,
            cost_s: merit.request_s,
            fetching,
            is_incumbent,
            is_independent: true,
        })
    }

    /// New chains: at the best quality that fits, and at lower ones where speed may justify them.
    fn fresh(&'a self, stages_min: usize) -> Vec<Contender<'a>> {
        let at = |level: Level| -> Vec<Contender<'a>> {
            let (search, complete) =
                (Search::new(self, level), |chain: &Vec<Fitted>| self.complete(chain, level, &Stages::new()));
            let repaired = search.repaired().filter(|chain| chain.len() >= stages_min).as_ref().and_then(complete);
            let repaired = repaired.map(|repaired| Contender { is_independent: false, ..repaired });
            search.chains(stages_min).iter().filter_map(complete).chain(repaired).collect()
        };
        let (mut level, mut found) = (Level::LOWEST, Vec::new());
        for step in Level::ladder() {
            found.extend(at(step));
            if found.iter().any(|one| one.is_independent) {
                level = step;
                break;
            }
        }
        if level != Level::BEST {
            found.extend(at(Level::BEST.spilling(Overflow::Peers)));
        }
        if level != Level::BEST || self.input.preference == Preference::Speed {
            let lower = [Level::new(Precision::Q8, 0.0), Level::LOWEST].into_iter();
            found.extend(lower.filter(|lower| (lower.trunk, lower.fill) < (level.trunk, level.fill)).flat_map(at));
        }
        for overflow in [Overflow::Peers, Overflow::Disk] {
            if found.is_empty() {
                found = at(Level::LOWEST.spilling(overflow));
            }
        }
        found
    }

    /// The ways to go on with a route of `stages`, at most one for each kind of overflow.
    fn kept(&'a self, stages: &Stages, stages_min: usize) -> Vec<Contender<'a>> {
        let ranges = self.devices().filter_map(|device| {
            let layers = &stages.get(&self.input.devices[device].slot)?.layers;
            Some((device, usize::from(layers.start)..usize::from(layers.end)))
        });
        let ranges: BTreeMap<usize, _> = ranges.filter(|(_, layers)| layers.end <= self.layers.count()).collect();
        let spilling = [Level::BEST, Level::LOWEST].map(|level| level.spilling(Overflow::Peers));
        let levels = [Level::LOWEST].into_iter().chain(spilling).chain([Level::LOWEST.spilling(Overflow::Disk)]);
        let at = |level: Level| {
            let admitted = ranges.iter().filter(|(device, _)| self.admits(**device, level));
            let fitting: Vec<_> =
                admitted.filter_map(|(&device, layers)| self.fit(device, layers.clone(), level)).collect();
            let routes = routes(&fitting, self.layers.count()).into_iter().filter(|route| route.len() >= stages_min);
            let routes = routes
                .filter(|route| level.overflow == Overflow::Nowhere || route.iter().any(|stage| stage.excess > 0.0));
            // Speed plays no part here, so that noise cannot turn a replica into the stage that the others must copy.
            let retained = |one: &Contender<'_>| {
                let all = one.design.iter().flat_map(|design| &design.stages);
                Reverse(all.filter(|stage| ranges.get(&stage.device) == Some(&stage.layers)).count())
            };
            let complete = routes.filter_map(|route| self.complete(&route, level, stages));
            complete.min_by(|a, b| retained(a).cmp(&retained(b)).then(a.merit.loss.total_cmp(&b.merit.loss)))
        };
        levels.filter_map(at).map(|kept| Contender { is_incumbent: true, is_independent: false, ..kept }).collect()
    }

    /// Completes a chain that fits at `level`, and judges it.
    fn complete(&'a self, chain: &[Fitted], level: Level, kept: &Stages) -> Option<Contender<'a>> {
        let settled = |stage: &Fitted| match stage.excess > 0.0 {
            true => Some(stage.clone()),
            false => self.settle(stage.device, stage.layers.clone()),
        };
        let mut stages = chain.iter().map(settled).collect::<Option<Vec<_>>>()?;
        let loss = stages.iter().map(|stage| self.loss(stage)).sum();
        let exact =
            stages.iter().map(|stage| self.exact_share(&self.mix(stage.device, &stage.layers, stage.fill))).sum();
        let mut spill = Spill::default();
        if chain.iter().any(|stage| stage.excess > 0.0) {
            spill = self.spill(chain, level)?;
        } else {
            stages.extend(self.replicas(&stages, kept));
        }
        let peers = |index: usize| spill.shares.get(index).map_or(&[][..], Vec::as_slice);
        let works: Vec<Work> = stages.iter().enumerate().map(|(index, stage)| self.work(stage, peers(index))).collect();
        let mut merit = Merit { pages: spill.pages, loss, request_s: 0.0, tokens_s: 0.0, exact };
        let mut contended_s = 0.0;
        for &(entry, share) in &self.entries {
            let (_, timing) = self.route(&stages, &works, entry)?;
            merit.request_s += share * timing.request_s();
            merit.tokens_s += share / timing.token_s();
            contended_s += share * timing.contended_s();
        }
        let (cost_s, fetching) =
            (contended_s * (1.0 + UNREPLICATED * self.unreplicated(&stages)), self.fetching(&stages));
        let design = Some(Design { stages, chain_len: chain.len(), spill });
        Some(Contender { planner: self, design, merit, cost_s, fetching, is_incumbent: false, is_independent: true })
    }

    /// How much slower `stages` count for the longest download that they need, which an hour of requests must repay.
    fn fetching(&self, stages: &[Fitted]) -> f64 {
        let input = self.input;
        let nodes: Vec<_> = self.entries.iter().map(|(device, _)| self.node(*device)).collect();
        let seconds = stages.iter().filter(|stage| !input.sources.contains(&self.node(stage.device))).map(|stage| {
            let (node, layers) = (self.node(stage.device), &stage.layers);
            let own: Vec<_> = input.incumbents.iter().flatten().filter(|(slot, _)| slot.node == node).collect();
            let new =
                layers.clone().filter(|&layer| !own.iter().any(|(_, held)| held.layers.contains(&(layer as u16))));
            let bytes = self.layers.trunk_bytes(layers, stage.trunk) as f64
                + self.mix(stage.device, layers, stage.fill).total_bytes();
            let bytes = bytes.min(input.devices[stage.device].memory_bytes as f64);
            bytes * new.count() as f64 / layers.len() as f64 / input.links.fetch_bytes_s(node, &nodes)
        });
        1.0 + REPAID * seconds.fold(0.0, f64::max) / HORIZON_S
    }

    pub fn no_chain(&self) -> NoChain {
        let (all, devices) = (self.all(), &self.input.devices);
        let needed = |device| {
            let experts = self.mix(device, &all, 0.0).total_bytes() as u64;
            self.fixed_bytes(device, &all, self.trunk(device, &all, Precision::Q4)).saturating_add(experts)
        };
        let mut by_size: Vec<usize> = self.devices().collect();
        by_size.sort_by_key(|&device| Reverse(devices[device].memory_bytes));
        let level = Level::LOWEST.spilling(Overflow::Disk);
        NoChain {
            devices: devices.len(),
            needed_bytes: self
                .devices()
                .map(needed)
                .min()
                .unwrap_or_else(|| self.input.sizes.trunk_bytes(Precision::Q4)),
            memory_bytes: devices.iter().map(|device| device.memory_bytes).fold(0, u64::saturating_add),
            layers_held: by_size.into_iter().fold(0, |start, device| self.reach(device, start, level)),
            layers: all.end,
            is_dense: self.input.experts.is_empty(),
        }
    }
}

/// Up to [`ROUTES_MAX`] chains of `stages` that tile all `layers`.
fn routes(stages: &[Fitted], layers: usize) -> Vec<Vec<Fitted>> {
    let mut ending_at = BTreeMap::from([(0, vec![Vec::new()])]);
    let mut sorted: Vec<&Fitted> = stages.iter().collect();
    sorted.sort_by_key(|stage| stage.layers.start);
    for stage in sorted {
        let before = ending_at.get(&stage.layers.start).cloned().unwrap_or_default();
        let routes = ending_at.entry(stage.layers.end).or_default();
        routes.extend(before.into_iter().map(|route| [route, vec![stage.clone()]].concat()));
        routes.truncate(ROUTES_MAX);
    }
    ending_at.remove(&layers).unwrap_or_default()
}
