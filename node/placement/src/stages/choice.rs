//! The ordering of layouts. [`Planner::pick`] applies it step by step.
//!
//! 1. The baseline is the deployed layout while it fits, or else the best complete copy or chain within one site.
//! 2. A layout must keep the baseline's context, precision and decode speed. A clear gain in context or precision may
//!    cost half of the speed.
//! 3. Paging must be clearly faster than memory, or have a longer context.
//! 4. If any layout gains quality, the longest context wins, and then the highest precision.
//! 5. A layout that spares users a distant link or a long queue goes before the rest.
//! 6. Several nodes must be much faster than one.
//! 7. The fastest of the rest wins, unless an incumbent is nearly as fast and lacks no failover that it has. Among
//!    equals, the one that [moves least](super::movement) wins.

use std::collections::BTreeSet;

use coel_store::{NodeId, Preference, Split, Stages};

use super::capacity::{EPSILON, Fitted, Planner};
use super::contenders::{Contender, Merit};
use crate::cost::device::OUTPUT_TOKENS;
use crate::cost::timed::is_too_small_to_time;
use crate::cost::tradeoffs::{LOWER_PRECISION_GAIN, PRECISION_SLOWDOWN_MAX};

/// The minimum speedup for moving layers, and the minimum if only measurements have changed.
pub(crate) const GAIN_MIN: f64 = 1.1;
pub(crate) const SETTLED_GAIN: f64 = 1.15;
/// The minimum speedup for correcting a cut. Each misplaced layer of 24 costs the typical request about 2 %.
const RECUT_GAIN: f64 = 1.01;
/// The fraction of its decode speed that a node may lose for prefill speed or replicas.
pub(crate) const SLOWDOWN_MAX: f64 = 0.05;
/// The decode speedup required before a node that can serve alone depends on another, which may be switched off.
const DEPENDENCE_GAIN: f64 = 1.5;
/// Layers move for a queue once there are this many requests for each stage, and if throughput rises by `QUEUE_GAIN`.
const QUEUE_PER_STAGE: f64 = 2.0;
const QUEUE_GAIN: f64 = 1.5;
/// Layers do not move if the expected loss changes by less than this factor. `CONTEXT_HYSTERESIS` does the same for
/// context.
pub(super) const LOSS_HYSTERESIS: f64 = 1.1;
const CONTEXT_HYSTERESIS: f64 = 1.25;
/// For a model that is too small to be timed, predictions are mostly pings. Up to this time per token they count as
/// equal, where speed is weighed against quality or memory.
const UNTIMED_TOKEN_S: f64 = 0.025;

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
        if let Some(forced) = self.forced_stages() {
            return Some(forced);
        }
        let mut all = self.contenders();
        let chosen = self.pick(all.clone())?;
        // Only the expert planner can confirm a split by experts, and it is too slow to ask about every contender.
        if chosen.is_pooled() && !self.is_whole_feasible() {
            all.retain(|one| !one.is_pooled());
            return self.pick(all);
        }
        Some(chosen)
    }

    /// Every layout that the nodes can obtain the weights for.
    fn contenders(&self) -> Vec<Contender> {
        let input = self.input;
        let mut all = if input.can_be_whole() { self.wholes() } else { Vec::new() };
        let has_copies = !all.is_empty();
        if input.rules_out_chains() || (input.devices.len() == 1 && has_copies) {
            return all;
        }
        let duplicates_a_copy = |chain: &Contender| !chain.is_incumbent && has_copies && self.is_copy(chain);
        all.extend(self.chains(1).into_iter().filter(|chain| !duplicates_a_copy(chain)));
        if input.split == Split::Auto && input.can_be_whole() {
            all.extend(self.pooled());
        }
        all
    }

    /// The best layout with stages.
    pub fn choose_stages(&self) -> Option<Contender> {
        self.forced_stages().or_else(|| self.pick(self.chains(1)))
    }

    fn forced_stages(&self) -> Option<Contender> {
        if self.input.split == Split::Layers { self.pick(self.chains(2)) } else { None }
    }

    /// The best contender. Remaining ties go to the first.
    pub fn pick(&self, mut all: Vec<Contender>) -> Option<Contender> {
        prefer(&mut all, |one| self.input.is_held && one.is_incumbent);
        let baseline = self.baseline(&all);
        let gains = |new: &Contender| baseline.as_ref().is_none_or(|old| self.gains_quality(old, new));
        let spares_a_wait = |new: &Contender| {
            baseline.as_ref().is_some_and(|old| self.spares_a_wait(old, new) && self.keeps_speed(old, new))
        };
        // A chain that no user's requests would take must not win by the speed of its further routes.
        prefer(&mut all, |new| new.is_incumbent || !new.further_routes().replace_chain || spares_a_wait(new));
        if let Some(old) = &baseline {
            let is_fast = |new: &Contender| !old.is_deployed || self.keeps_speed(old, new);
            all.retain(|new| self.keeps_quality(old, new) && (gains(new) || is_fast(new)));
        }
        self.keep_resident_or_better(&mut all);
        if all.iter().any(gains) {
            all.retain(gains);
            self.keep_best_quality(&mut all);
        }
        prefer(&mut all, spares_a_wait);
        if self.input.split == Split::Auto {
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
    /// context come first, ranked by precision, then memory before paging, then context, then speed. If none continues
    /// it, the complete copies are the baseline, or else the chains that need no link between sites for the best
    /// precision.
    fn baseline(&self, all: &[Contender]) -> Option<Contender> {
        let mut deployed: Vec<Contender> = all.iter().filter(|one| one.is_deployed).cloned().collect();
        if deployed.is_empty() {
            deployed.extend(all.iter().filter(|one| one.chain().is_none() && !one.is_pooled()).cloned());
        }
        if deployed.is_empty() && all.iter().any(|one| self.spans_sites(one)) {
            let least_loss = all.iter().map(|one| one.merit.loss).fold(f64::MAX, f64::min);
            let is_local = |one: &&Contender| !one.merit.pages && !self.spans_sites(one);
            deployed.extend(all.iter().filter(is_local).filter(|one| one.merit.loss <= least_loss + EPSILON).cloned());
        }
        let stages = self.input.incumbents.first().into_iter().flat_map(Stages::values);
        let reserved = stages.map(|stage| stage.reserved_tokens as usize).max().unwrap_or(0);
        prefer(&mut deployed, |one| one.merit.context >= reserved);
        self.keep_most_precise(&mut deployed);
        prefer(&mut deployed, |one| !one.merit.pages);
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

    /// Whether `new` gains enough context or precision to justify a move, and what it costs in speed.
    fn gains_quality(&self, old: &Contender, new: &Contender) -> bool {
        let floor = self.input.context_floor;
        let old_context = if self.has_hysteresis() { old.offered_tokens } else { old.merit.context };
        let new_context = new.merit.context;
        let is_longer = new_context > old_context;
        let is_more_precise = !self.prefers_speed() && new.merit.is_more_precise_than(&old.merit);
        let restores_precision = self.input.unloaded_loss.is_some_and(|loss| new.merit.loss <= loss * LOSS_HYSTERESIS);
        if (is_longer && old_context < floor) || (is_more_precise && restores_precision) {
            return true;
        }
        let request_s = |one: &Contender| self.judged_s(one.merit.request_s / OUTPUT_TOKENS as f64);
        let is_affordable = request_s(new) < PRECISION_SLOWDOWN_MAX * request_s(old);
        let is_much_more_precise =
            is_more_precise && (new.merit.loss * LOSS_HYSTERESIS < old.merit.loss || self.is_best(new.merit.loss));
        let is_much_longer = new_context as f64 >= CONTEXT_HYSTERESIS * old_context as f64;
        let decodes_at = |share: f64| self.decodes_at(share, old, new, |token_s| self.judged_s(token_s));
        if is_affordable && (is_much_more_precise || (is_much_longer && decodes_at(1.0 / PRECISION_SLOWDOWN_MAX))) {
            return true;
        }
        // A small gain must be free, and is worth a move only if it reaches the wanted context.
        let reaches_wanted = is_longer && new_context >= self.input.sizes.context_wanted(floor);
        let counts = reaches_wanted || (!self.has_hysteresis() && (is_longer || is_more_precise));
        counts && decodes_at(1.0 - SLOWDOWN_MAX)
    }

    /// Whether `new` spares some node with users a link to another site, or ends much of a long queue.
    fn spares_a_wait(&self, old: &Contender, new: &Contender) -> bool {
        let input = self.input;
        let mut users = old.merit.timings.iter().filter(|(node, _)| input.has_users(**node));
        let is_nearer = users.any(|(node, before)| new.merit.timings[node].is_local_beside(*before));
        let load = &input.concurrency;
        let is_crowded = load.is_heavy() && load.total > QUEUE_PER_STAGE * old.merit.stage_count as f64;
        let has_queue = !input.is_replication_fixed && is_crowded;
        is_nearer || (has_queue && outputs_more(new, old, QUEUE_GAIN))
    }

    /// The time per token that is weighed against quality or memory.
    fn judged_s(&self, token_s: f64) -> f64 {
        if is_too_small_to_time(self.input.sizes) { token_s.max(UNTIMED_TOKEN_S) } else { token_s }
    }

    /// Whether each entry node keeps `share` of its decode speed, with its time per token passed through `judged_s`.
    /// If any node has users, only such nodes count.
    fn decodes_at(&self, share: f64, old: &Contender, new: &Contender, judged_s: impl Fn(f64) -> f64) -> bool {
        let mut entries: Vec<NodeId> = old.merit.tokens_s.keys().copied().collect();
        prefer(&mut entries, |node| self.input.has_users(*node));
        let token_s = |one: &Contender, node: &NodeId| judged_s(1.0 / one.merit.tokens_s[node]);
        entries.iter().all(|node| share * token_s(new, node) <= token_s(old, node))
    }

    /// Whether no entry node decodes noticeably more slowly, alone or under the present load.
    fn keeps_speed(&self, old: &Contender, new: &Contender) -> bool {
        if self.input.needs_more_than(new.merit.stage_count) && outputs_more(old, new, GAIN_MIN) {
            return false;
        }
        // A forced split is cut for the whole request. Decode alone is fastest with a single layer on the slower
        // device, so this check would make such a cut permanent.
        if self.input.split == Split::Layers && moves_only_boundaries(old, new) {
            return true;
        }
        let is_new = !new.is_incumbent && !self.is_recut(old, new);
        // A replan that only measurements have triggered may not lose any speed, because repeated losses would
        // accumulate.
        let is_refinement = self.input.split == Split::Auto && self.input.gain_min > GAIN_MIN && is_new;
        let tolerated_loss = if is_refinement { EPSILON } else { SLOWDOWN_MAX };
        let ends_paging = old.merit.pages && !new.merit.pages;
        let judged_s = |token_s| if ends_paging { self.judged_s(token_s) } else { token_s };
        self.decodes_at(1.0 - tolerated_loss, old, new, judged_s)
    }

    /// Drops the layouts that page, unless they decode clearly faster than all that have their context in memory.
    fn keep_resident_or_better(&self, all: &mut Vec<Contender>) {
        let resident = Vec::from_iter(all.iter().filter(|one| !one.merit.pages).map(|one| one.merit.clone()));
        let outdoes = |resident: &Merit, paging: &Merit| {
            resident.context >= paging.context
                && self.judged_s(resident.token_s) < GAIN_MIN * self.judged_s(paging.token_s)
        };
        all.retain(|one| !one.merit.pages || !resident.iter().any(|resident| outdoes(resident, &one.merit)));
    }

    /// Drops the multi-node layouts whose decode speedup over the best single-node one is too small, and the new ones
    /// that are noticeably slower than the fastest layout. Faster prefill or more replicas do not justify either.
    /// A node that must page does not count as able to serve alone. An incumbent stays while sites or queues use its
    /// further routes.
    fn keep_independent_or_fast(&self, all: &mut Vec<Contender>) {
        // Once an incumbent serves from one node of several, a new single-node layout must earn its place by speed too.
        let is_independent = |one: &Contender| !one.merit.pages && self.is_on_one_node(one);
        let has_alone_incumbent =
            self.entries.len() > 1 && all.iter().any(|one| one.is_incumbent && is_independent(one));
        let is_alone = |one: &Contender| {
            is_independent(one) && (!has_alone_incumbent || one.is_incumbent || self.replaces_a_copy(all, one))
        };
        let alone_s = all.iter().filter(|one| is_alone(one)).map(|one| one.merit.token_s).fold(f64::MAX, f64::min);
        let fastest_s = all.iter().map(|one| one.merit.token_s).fold(f64::MAX, f64::min);
        let stays = |one: &&Contender| {
            let token_s = one.merit.token_s;
            if is_alone(one) || (one.is_incumbent && !one.further_routes().is_empty()) {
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
            nodes.len() == 1 && chain.spill.hosts.is_empty() && !chain.further.is_any_split
        })
    }

    /// Whether `one` is a single stage that its node could also run as a complete copy, without stages.
    fn is_copy(&self, one: &Contender) -> bool {
        let has_trunk = |device: usize| self.input.devices[device].whole_trunk.is_some();
        self.is_on_one_node(one) && one.chain().is_some_and(|it| it.len == 1 && has_trunk(it.stages[0].device))
    }

    /// The fastest contender, or an incumbent that is within [`Self::gain_needed`] of it.
    fn cheapest(&self, all: &[Contender], least_loss: f64) -> Option<Contender> {
        let cost_s = |one: &Contender| {
            let is_less_precise = one.merit.loss > least_loss + EPSILON;
            let precision_penalty = if self.prefers_speed() && is_less_precise { LOWER_PRECISION_GAIN } else { 1.0 };
            let fetch_penalty = if one.is_incumbent { 1.0 } else { one.fetching };
            one.cost_s * precision_penalty * fetch_penalty
        };
        let moved = |one: &Contender| one.chain().map_or(0, |chain| self.moved_layers(&chain.stages));
        let cheaper =
            |a: &&Contender, b: &&Contender| cost_s(a).total_cmp(&cost_s(b)).then_with(|| moved(a).cmp(&moved(b)));
        let best = all.iter().min_by(cheaper)?;
        let incumbent = all.iter().filter(|it| it.is_incumbent).min_by(cheaper);
        let stays = |incumbent: &&Contender| cost_s(incumbent) <= cost_s(best) * self.gain_needed(incumbent, best);
        Some(incumbent.filter(stays).unwrap_or(best).clone())
    }

    /// The factor by which `new` must be cheaper than `incumbent`. The hysteresis guards against noise in speeds, so it
    /// does not protect a chain that depends on one node from a chain that does not. A hold still does.
    fn gain_needed(&self, incumbent: &Contender, new: &Contender) -> f64 {
        let has_failover = |one: &Contender| one.chain().map(|chain| self.has_failover(&chain.stages));
        let adds_failover = has_failover(incumbent) == Some(false) && has_failover(new) == Some(true);
        if adds_failover && self.input.gain_min.is_finite() { 1.0 } else { self.input.gain_min }
    }
}

/// Whether `one` has over `times` the throughput of `other`. That of a layout which pages is not predicted.
fn outputs_more(one: &Contender, other: &Contender, times: f64) -> bool {
    !one.merit.pages && !other.merit.pages && one.merit.throughput > times * other.merit.throughput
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
