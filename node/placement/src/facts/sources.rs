//! Chooses the rung of a ladder that a node can load now.
//!
//! Plans name target rungs. A node first loads the best rung up to its target that a live member has on disk, or else
//! the lowest one, so that serving never waits for a higher rung from the cloud.

use std::ops::Range;

use coel_store::{ExpertId, Holdings, Precision};

use super::inputs::{ModelFacts, PlanFacts};
use crate::budget::trunk_sources::needed_parts;
use crate::experts::downloads::{Downloads, blob_of};

/// The blobs that the live members advertise. Without a ladder, every method that takes a `target` returns it.
pub struct Sources<'a> {
    model: Option<&'a ModelFacts>,
    lists: Vec<&'a Holdings>,
    /// Some live member has not advertised its blobs.
    is_partial: bool,
    /// The lowest precisions that this node may hold.
    trunk_min: Precision,
    expert_min: Precision,
}

impl<'a> Sources<'a> {
    pub fn of(facts: &'a PlanFacts) -> Self {
        let model = facts.model.as_ref().filter(|model| model.sizes.is_ladder());
        let down = facts.down();
        let live = facts.members.keys().filter(|node| !down.contains(node));
        let lists = live.map(|node| {
            let holds = facts.offer(*node)?.holds.as_ref()?;
            (holds.model() == model?.id).then_some(holds)
        });
        let own_min = facts.offer(facts.node).map_or(Precision::Q4, |offer| offer.accepts.lowest());
        Self {
            model,
            is_partial: lists.clone().any(|list| list.is_none()),
            lists: lists.flatten().collect(),
            trunk_min: facts.stage_offers.get(&facts.node).map_or(Precision::Q4, |offer| offer.trunk.lowest()),
            expert_min: own_min.max(facts.state.precision().bounds.lowest()),
        }
    }

    /// Ignores the advertised blobs, so that loads start at the lowest rung. Used when those blobs turn out to be
    /// unreadable.
    #[must_use]
    pub fn lowest_only(self) -> Self {
        Self { lists: Vec::new(), ..self }
    }

    /// The planner's view of required downloads; `None` without a ladder.
    pub(crate) fn downloads(&self) -> Option<Downloads> {
        let sizes = self.model?.sizes.clone();
        Some(Downloads { sizes, lists: self.lists.iter().copied().cloned().collect(), is_stalled: false })
    }

    /// The rung at which to load an expert first.
    pub fn first_expert(&self, expert: ExpertId, target: Precision) -> Precision {
        let Some(index) = self.model.and_then(|model| model.sizes.expert_position(expert)) else { return target };
        self.best(self.expert_min, target, |at| self.lists.iter().any(|list| list.has(index, blob_of(at))))
    }

    /// The rung at which to load the trunk of `layers` first.
    pub fn first_trunk(&self, layers: &Range<usize>, target: Precision) -> Precision {
        self.best(self.trunk_min, target, |at| self.has_trunk(layers, at))
    }

    /// The best rung up to `target` at which the trunk of `layers` may be obtainable, including from the cloud.
    pub fn final_trunk(&self, layers: &Range<usize>, target: Precision) -> Precision {
        let is_in_cloud =
            |at| self.model.and_then(|model| model.sizes.rungs().get(at)).is_some_and(|it| it.is_in_cloud);
        self.best(self.trunk_min, target, |at| self.is_partial || is_in_cloud(at) || self.has_trunk(layers, at))
    }

    fn has_trunk(&self, layers: &Range<usize>, at: Precision) -> bool {
        let mut parts = self.model.iter().flat_map(|model| needed_parts(&model.manifest, model.sizes.spec(), layers));
        parts.all(|index| self.lists.iter().any(|list| list.has_trunk(index, blob_of(at))))
    }

    /// The highest rung in `least..=target` that `is_there`, or else the lowest one. `target` if the range has no rung.
    fn best(&self, least: Precision, target: Precision, is_there: impl Fn(Precision) -> bool) -> Precision {
        let rungs = self.model.iter().flat_map(|model| model.sizes.rungs().iter()).map(|(at, _)| at);
        let accepted = rungs.filter(|at| (least..=target).contains(at));
        accepted.reduce(|low, high| if is_there(high) { high } else { low }).unwrap_or(target)
    }
}
