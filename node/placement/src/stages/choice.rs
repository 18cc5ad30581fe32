//! Chooses among layouts: context and precision first, then independence from other nodes, then predicted time.
//!
//! The deployed layout is always a contender while it fits. Its replacement must have at least the same context and
//! precision, and may decode more slowly only if it has more of one of them, or if it moves a cut that the user forced.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use coel_store::internal::Rounded;
use coel_store::{NodeId, Precision, Preference, Split, Stages};

use super::StageInput;
use super::capacity::{EPSILON, Fitted, Level, Overflow, Planner};
use super::contenders::{Contender, Design, Merit};
use super::layout::StagedPlan;
use super::timing::OWN_TRAFFIC;
use crate::cost::tradeoffs::{LOWER_PRECISION_GAIN, Outlook, PRECISION_SLOWDOWN_MAX};

/// The minimum speedup for moving layers, and the minimum if only measurements have changed.
pub(crate) const GAIN_MIN: f64 = 1.1;
pub(crate) const SETTLED_GAIN: f64 = 1.15;
/// The minimum speedup for correcting a cut. Each misplaced layer of 24 costs the typical request about 2 %.
const RECUT_GAIN: f64 = 1.01;
/// The fraction of its decode speed that a node may lose for prefill speed or replicas.
pub(crate) const SLOWDOWN_MAX: f64 = 0.05;
/// The decode speedup required before a node that can serve alone depends on another, which may be switched off.
const DEPENDENCE_GAIN: f64 = 1.5;
/// Layers do not move if the expected loss changes by less than this factor. `CONTEXT_HYSTERESIS` does the same for
/// context.
pub(super) const LOSS_HYSTERESIS: f64 = 1.1;
const CONTEXT_HYSTERESIS: f64 = 1.25;

/// Whether and how the model is split.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Mode {
    /// Every node that holds the trunk runs all layers, and the listed nodes hold complete copies, or share one if
    /// they must page. The expert planner decides the rest.
    Whole(BTreeSet<NodeId>),
    Staged(StagedPlan),
}

/// The planner's result.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Decision {
    pub mode: Mode,
    /// Whether the layout is an incumbent, possibly with other replicas or precisions.
    pub is_incumbent: bool,
    /// `None` if nodes pool their experts because of `--split experts`, or because no chain fits.
    pub merit: Option<Merit>,
}

/// The devices cannot hold the model in either mode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoChain {
    #[error(
        "the model does not fit {devices} device(s), even split by layers: its weights and KV cache need {} at the lowest \
         accepted precision on one device, and the budgets hold at most {layers_held} of its {layers} layers in {}; \
         raise --memory on a node, add a node, accept a lower precision, lower --kv-tokens{}",
        Rounded::Up(*.needed_bytes), Rounded::Down(*.memory_bytes),
        if *.is_dense { "" } else { " or give a node --disk" }
    )]
    Budgets { devices: usize, needed_bytes: u64, memory_bytes: u64, layers_held: usize, layers: usize, is_dense: bool },
    #[error(
        "the nodes have too little free disk space: the model needs {}{}",
        Rounded::Up(*.needed_bytes), if *.has_table { ", and one node must hold its whole n-gram table" } else { "" }
    )]
    Space { needed_bytes: u64, has_table: bool },
}

impl StageInput<'_> {
    /// Whether the nodes could obtain the whole trunk. This can be false only if there are stages and no member has a
    /// complete copy.
    pub fn can_be_whole(&self) -> bool {
        let wanted = self.devices.iter().filter_map(|device| device.whole_trunk).max();
        self.incumbents.first().is_none_or(Stages::is_empty) || self.trunk_max.iter().all(|max| wanted <= Some(*max))
    }

    /// Whether [`Mode::Whole`] is chosen regardless of the measured speeds.
    pub fn is_plainly_whole(&self) -> bool {
        match self.devices.as_slice() {
            _ if self.split == Split::Experts => true,
            [] => false,
            [only] => only.whole_trunk.is_some() && self.incumbents.iter().all(Stages::is_empty),
            devices => {
                let planner = Planner::new(self).reserving(self.sizes.context_wanted(self.context_floor));
                self.split == Split::Auto
                    && self.can_be_whole()
                    && self.incumbents.iter().all(Stages::is_empty)
                    && devices.iter().all(|device| device.whole_trunk.is_some())
                    && planner.devices().all(|device| planner.fit(device, planner.all(), Level::BEST).is_some())
            }
        }
    }

    /// Chooses the layout.
    ///
    /// # Errors
    /// [`NoChain`].
    pub fn decide(&self) -> Result<Decision, NoChain> {
        let planner = Planner::new(self);
        if let Some(decision) = planner.choose().and_then(|chosen| planner.decision(chosen)) {
            return Ok(decision);
        }
        if self.is_plainly_whole() || (self.can_be_whole() && planner.is_whole_feasible()) {
            let is_incumbent = self.incumbents.iter().any(Stages::is_empty);
            return Ok(Decision { mode: Mode::Whole(BTreeSet::new()), is_incumbent, merit: None });
        }
        Err(self.lack_of_space().unwrap_or_else(|| planner.no_chain()))
    }

    /// The error to give if the model would fit with more free disk space.
    fn lack_of_space(&self) -> Option<NoChain> {
        let mut ample = self.clone();
        // Lift the disk limits. A device that pages keeps its limit, which may be a quota.
        let mut was_limited = false;
        for device in ample.devices.iter_mut().filter(|device| !device.pages) {
            was_limited |= device.disk_bytes.take().is_some();
        }
        if !was_limited {
            return None;
        }
        ample.decide().is_ok().then(|| NoChain::Space {
            needed_bytes: self.sizes.stored_trunk_bytes(Precision::Q4) + self.sizes.experts_bytes(Precision::Q4),
            has_table: self.sizes.table_bytes(Precision::Q4) > 0,
        })
    }

    /// Whether the model can be served in either mode, with paging if necessary.
    pub fn is_servable(&self) -> bool {
        if self.is_plainly_whole() {
            return Planner::new(self).is_whole_feasible();
        }
        let may_page = self.can_be_whole() && self.devices.iter().any(|device| device.pages);
        (may_page && Planner::new(self).can_page_alone()) || self.decide().is_ok()
    }

    /// The merit of the layout that [`Self::decide`] chooses.
    pub fn merit(&self) -> Option<Merit> {
        Planner::new(self).choose().map(|chosen| chosen.merit)
    }

    /// A summary of [`Self::merit`]; all zero if no layout fits.
    pub fn outlook(&self) -> Outlook {
        self.merit().map(|merit| Outlook { tokens_s: 1.0 / merit.token_s, exact: merit.exact }).unwrap_or_default()
    }

    /// The merits of the layouts with the lowest precision and the shortest context.
    pub fn lowest_merits(&self) -> impl Iterator<Item = Merit> + use<> {
        let planner = Planner::new(self);
        let levels =
            [Overflow::Nowhere, Overflow::Peers, Overflow::Disk].map(|overflow| Level { overflow, ..Level::LOWEST });
        levels.map(|level| planner.fresh(level, 1)).into_iter().flatten().map(|it| it.merit)
    }
}

impl Merit {
    pub fn is_more_precise_than(&self, other: &Self) -> bool {
        self.loss + EPSILON < other.loss
    }
}

impl Planner<'_> {
    /// The best layout at the input's speeds. `None` under `--split experts`, or if no contender fits.
    pub fn choose_as_measured(&self) -> Option<Contender> {
        let input = self.input;
        if input.split == Split::Experts {
            return None;
        }
        let mut all = if input.can_be_whole() { self.wholes() } else { Vec::new() };
        if input.is_plainly_whole() || (input.devices.len() == 1 && !all.is_empty()) {
            return self.pick(all);
        }
        if let Some(forced) = self.forced_stages() {
            return Some(forced);
        }
        let has_copies = !all.is_empty();
        let duplicates_a_copy = |chain: &Contender| !chain.is_incumbent && has_copies && self.is_copy(chain);
        all.extend(self.chains(1).into_iter().filter(|chain| !duplicates_a_copy(chain)));
        self.pick(all).map(|chosen| self.or_pooled(chosen))
    }

    /// The best layout with stages.
    pub fn choose_stages(&self) -> Option<Contender> {
        self.forced_stages().or_else(|| self.pick(self.chains(1)))
    }

    fn forced_stages(&self) -> Option<Contender> {
        if self.input.split == Split::Layers { self.pick(self.chains(2)) } else { None }
    }

    pub fn decision(&self, Contender { design, merit, is_incumbent, .. }: Contender) -> Option<Decision> {
        let mode = match design {
            Design::Copies(nodes) => Mode::Whole(nodes),
            Design::Chain(chain) => Mode::Staged(self.reserving(merit.context).realize(&chain)?),
        };
        Some(Decision { mode, is_incumbent, merit: Some(merit) })
    }

    /// The best contender. Ties go to the first.
    fn pick(&self, mut all: Vec<Contender>) -> Option<Contender> {
        prefer(&mut all, |one| self.input.is_held && one.is_incumbent);
        let baseline = self.baseline(&all);
        let gains = |new: &Contender| baseline.as_ref().is_none_or(|old| self.gains_quality(old, &new.merit));
        if let Some(old) = &baseline {
            let is_fast = |new: &Contender| !old.is_deployed || self.keeps_speed(old, new);
            all.retain(|new| self.keeps_quality(old, new) && (gains(new) || is_fast(new)));
        }
        prefer(&mut all, |one| !one.merit.pages);
        if all.iter().any(gains) {
            all.retain(gains);
            self.keep_best_quality(&mut all);
        }
        // A node that must page does not count as able to serve alone, so time alone decides among layouts that page.
        if self.input.split == Split::Auto && all.iter().any(|one| !one.merit.pages) {
            self.keep_independent_or_fast(&mut all);
        }
        self.pick_by_time(all)
    }

    /// The cheapest contender. The best chain competes with the layouts without stages by its request time. If the
    /// deployed chain wins, a cheaper cut of the same devices may still replace it.
    fn pick_by_time(&self, all: Vec<Contender>) -> Option<Contender> {
        let least_loss = all.iter().map(|one| one.merit.loss).fold(f64::MAX, f64::min);
        let (mut chains, mut finalists): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.chain().is_some());
        if !finalists.is_empty() {
            chains.retain(|one| !self.is_copy(one));
        }
        if let Some(best_chain) = self.cheapest(&chains, least_loss) {
            finalists.push(Contender { cost_s: best_chain.merit.request_s, ..best_chain });
        }
        let chosen = self.cheapest(&finalists, least_loss)?;
        let deployed = match self.cheapest(&chains, least_loss) {
            Some(best_chain) if best_chain.is_deployed && chosen.chain().is_some() => best_chain,
            _ => return Some(chosen),
        };
        chains.retain(|new| self.is_recut(&deployed, new) && new.cost_s * new.fetching * RECUT_GAIN < deployed.cost_s);
        self.cheapest(&chains, least_loss).or(Some(chosen))
    }

    /// Whether `new` only moves the boundaries between the [timed](StageInput::timed) stages of `old`.
    fn is_recut(&self, old: &Contender, new: &Contender) -> bool {
        let is_timed = |stage: &Fitted| self.input.timed.contains(&self.input.devices[stage.device].slot);
        moves_only_boundaries(old, new) && old.chain().is_some_and(|it| it.stages[..it.len].iter().all(is_timed))
    }

    /// The contender that others must beat: the best one that continues the deployed layout. Those that keep its
    /// context come first, ranked by precision, then context, then speed. If none continues it, the complete copies are
    /// the baseline.
    fn baseline(&self, all: &[Contender]) -> Option<Contender> {
        let mut deployed: Vec<Contender> = all.iter().filter(|one| one.is_deployed).cloned().collect();
        if deployed.is_empty() && self.has_hysteresis() {
            deployed.extend(all.iter().filter(|one| one.chain().is_none() && !one.merit.pages).cloned());
        }
        let stages = self.input.incumbents.first().into_iter().flat_map(Stages::values);
        let reserved = stages.map(|stage| stage.reserved_tokens as usize).max().unwrap_or(0);
        prefer(&mut deployed, |one| one.merit.context >= reserved);
        self.keep_most_precise(&mut deployed);
        self.keep_best_quality(&mut deployed);
        deployed.into_iter().min_by(|a, b| a.merit.token_s.total_cmp(&b.merit.token_s))
    }

    fn prefers_speed(&self) -> bool {
        self.input.preference == Preference::Speed
    }

    fn has_hysteresis(&self) -> bool {
        self.input.gain_min > 1.0
    }

    fn keep_best_quality(&self, all: &mut Vec<Contender>) {
        let longest = all.iter().map(|one| one.merit.context).max();
        all.retain(|one| Some(one.merit.context) == longest);
        self.keep_most_precise(all);
    }

    fn keep_most_precise(&self, all: &mut Vec<Contender>) {
        let least_loss = all.iter().map(|one| one.merit.loss).fold(f64::MAX, f64::min);
        all.retain(|one| self.prefers_speed() || one.merit.loss <= least_loss + EPSILON);
    }

    fn keeps_quality(&self, old: &Contender, new: &Contender) -> bool {
        new.merit.context >= old.merit.context
            && (new.offered_tokens >= old.offered_tokens || !self.has_hysteresis())
            && (self.prefers_speed() || !old.merit.is_more_precise_than(&new.merit))
    }

    /// Whether `new` gains enough context or precision to justify a move and slower decode.
    fn gains_quality(&self, old: &Contender, new: &Merit) -> bool {
        let floor = self.input.context_floor;
        let any_gain_counts = !self.has_hysteresis();
        let context = if any_gain_counts { old.merit.context } else { old.offered_tokens };
        let old = &old.merit;
        let is_needed = context < floor || new.context >= self.input.sizes.context_wanted(floor);
        let is_much_longer = new.context as f64 >= CONTEXT_HYSTERESIS * context as f64;
        let is_worth_slowdown =
            new.loss * LOSS_HYSTERESIS < old.loss && new.request_s < PRECISION_SLOWDOWN_MAX * old.request_s;
        let is_more_precise = !self.prefers_speed() && new.is_more_precise_than(old);
        let gains_context = new.context > context && (any_gain_counts || is_needed || is_much_longer);
        gains_context || (is_more_precise && (any_gain_counts || self.is_best(new.loss) || is_worth_slowdown))
    }

    /// Whether no entry node decodes noticeably more slowly. If any node has its own traffic, only such nodes count.
    fn keeps_speed(&self, old: &Contender, new: &Contender) -> bool {
        // A forced split is cut for the whole request. Decode alone is fastest with a single layer on the slower
        // device, so this check would make such a cut permanent.
        if self.input.split == Split::Layers && moves_only_boundaries(old, new) {
            return true;
        }
        let is_new = !new.is_incumbent && !self.is_recut(old, new);
        let old = &old.merit;
        let mut entries: Vec<NodeId> = old.tokens_s.keys().copied().collect();
        prefer(&mut entries, |node| self.input.written.get(node) >= Some(&OWN_TRAFFIC));
        // A replan that only measurements have triggered may not lose any speed, because repeated losses would
        // accumulate.
        let is_refinement = self.input.split == Split::Auto && self.input.gain_min > GAIN_MIN && is_new;
        let new = &new.merit;
        let tolerated_loss = if is_refinement { EPSILON } else { SLOWDOWN_MAX };
        entries.iter().all(|node| new.tokens_s[node] >= (1.0 - tolerated_loss) * old.tokens_s[node])
    }

    /// Drops the multi-node layouts whose decode speedup over the best single-node one is too small, and the new ones
    /// that are noticeably slower than the fastest layout. Faster prefill or more replicas do not justify either.
    fn keep_independent_or_fast(&self, all: &mut Vec<Contender>) {
        // Once an incumbent serves from one node of several, a new single-node layout must earn its place by speed too.
        let has_alone_incumbent =
            self.entries.len() > 1 && all.iter().any(|one| one.is_incumbent && self.is_on_one_node(one));
        let is_alone = |one: &Contender| {
            self.is_on_one_node(one) && (!has_alone_incumbent || one.is_incumbent || self.replaces_a_copy(all, one))
        };
        let alone_s = all.iter().filter(|one| is_alone(one)).map(|one| one.merit.token_s).fold(f64::MAX, f64::min);
        let fastest_s = all.iter().map(|one| one.merit.token_s).fold(f64::MAX, f64::min);
        let stays = |one: &&Contender| {
            let token_s = one.merit.token_s;
            if is_alone(one) {
                true
            } else if one.is_incumbent {
                token_s * GAIN_MIN <= alone_s
            } else {
                token_s * DEPENDENCE_GAIN <= alone_s && token_s * (1.0 - SLOWDOWN_MAX) <= fastest_s
            }
        };
        *all = all.iter().filter(stays).cloned().collect();
    }

    /// Whether `one` has no stages, and an incumbent is a single stage that could run as a complete copy instead.
    fn replaces_a_copy(&self, all: &[Contender], one: &Contender) -> bool {
        one.chain().is_none() && all.iter().any(|other| other.is_incumbent && self.is_copy(other))
    }

    /// Whether a request needs only one node.
    fn is_on_one_node(&self, one: &Contender) -> bool {
        one.chain().is_none_or(|chain| {
            let nodes: BTreeSet<_> = chain.stages[..chain.len].iter().map(|stage| self.node(stage.device)).collect();
            nodes.len() == 1 && chain.spill.hosts.is_empty()
        })
    }

    /// Whether `one` is a single stage that its node could also run as a complete copy, without stages.
    fn is_copy(&self, one: &Contender) -> bool {
        let has_trunk = |device: usize| self.input.devices[device].whole_trunk.is_some();
        self.is_on_one_node(one) && one.chain().is_some_and(|it| it.len == 1 && has_trunk(it.stages[0].device))
    }

    /// The fastest contender, or an incumbent that is within [`StageInput::gain_min`] of it.
    fn cheapest(&self, all: &[Contender], least_loss: f64) -> Option<Contender> {
        let cost_s = |one: &Contender| {
            let is_less_precise = one.merit.loss > least_loss + EPSILON;
            let precision_penalty = if self.prefers_speed() && is_less_precise { LOWER_PRECISION_GAIN } else { 1.0 };
            let fetch_penalty = if one.is_incumbent { 1.0 } else { one.fetching };
            one.cost_s * precision_penalty * fetch_penalty
        };
        let cheaper = |a: &&Contender, b: &&Contender| cost_s(a).total_cmp(&cost_s(b));
        let best = all.iter().min_by(cheaper)?;
        let incumbent = all.iter().filter(|it| it.is_incumbent).min_by(cheaper);
        match incumbent {
            Some(incumbent) if cost_s(incumbent) <= cost_s(best) * self.input.gain_min => Some(incumbent.clone()),
            _ => Some(best.clone()),
        }
    }

    fn no_chain(&self) -> NoChain {
        let all = self.all();
        let devices = &self.input.devices;
        let needed = |device| {
            let mix = self.mix(device, &all, 0.0);
            let experts = mix.total_bytes() as u64 + self.reserve_bytes(&mix);
            self.fixed_bytes(device, &all, self.trunk(device, &all, Precision::Q4)).saturating_add(experts)
        };
        let mut by_size: Vec<usize> = self.devices().collect();
        by_size.sort_by_key(|&device| Reverse(devices[device].memory_bytes));
        let level = Level { overflow: Overflow::Disk, ..Level::LOWEST };
        NoChain::Budgets {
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

/// Whether `new` is another cut of the devices of `old`, in the same order and at least as precise.
fn moves_only_boundaries(old: &Contender, new: &Contender) -> bool {
    let Some((before, after)) = old.chain().zip(new.chain()) else { return false };
    let pairs = || before.stages[..before.len].iter().zip(&after.stages);
    before.len == after.len
        && !old.merit.is_more_precise_than(&new.merit)
        && pairs().all(|(a, b)| a.device == b.device)
        && pairs().any(|(a, b)| a.layers != b.layers)
}

/// Keeps only the items for which `wanted` is true, unless there are none.
fn prefer<T>(all: &mut Vec<T>, wanted: impl Fn(&T) -> bool) {
    if all.iter().any(&wanted) {
        all.retain(wanted);
    }
}
