//! The context that a node reserves while it runs all layers.
//!
//! Like the trunk's precision, it is derived from budgets and settings, so it needs no log entry. The node advertises
//! it in its offer.

use std::collections::BTreeSet;

use coel_store::{NodeId, Precision, Split};

use super::devices::{devices_of, sole_device};
use super::inputs::PlanFacts;
use crate::budget::{Limits, Offer};
use crate::stages::{Device, StageInput};

impl PlanFacts {
    /// The minimum context in tokens that was set with `coel model context`, or 0.
    pub fn context_floor(&self) -> usize {
        self.state.record().deployment.context_floor as usize
    }

    /// The KV pool that this node reserves, in tokens. It is at least `limits.kv_tokens`.
    pub fn reserved_kv_tokens(&self, limits: &Limits, split: Split, gone: &BTreeSet<NodeId>) -> usize {
        let context_floor = self.context_floor();
        let bounds = self.state.precision().bounds;
        let model = self.model.as_ref().filter(|it| it.sizes.context_wanted(context_floor) > limits.kv_tokens);
        let Some(model) = model else { return limits.kv_tokens };
        let has_all = |node| self.offer(node).is_some_and(|offer| offer.has_all_of(model.id));
        let own =
            sole_device(&model.sizes, self.node, limits, Some(Precision::Exact), has_all(self.node), None, bounds);
        let peers = self.members_with_trunks(&(gone | &self.without_share())).into_iter();
        let peers = peers.filter(|node| split == Split::Experts && *node != self.node).filter_map(|node| {
            let offer = self.offer(node)?;
            let stage_offer = self.stage_offers.get(&node)?.as_ref();
            Some(devices_of(&model.sizes, node, offer, stage_offer, has_all(node), bounds))
        });
        let devices = [Device { grows_kv: true, ..own }].into_iter().chain(peers.flatten()).collect();
        let experts = self.plannable(self.experts(model, gone));
        let loss = self.expected_loss();
        let input = StageInput { split, context_floor, ..StageInput::new(&model.sizes, &experts, &loss, devices) };
        // This node's device is the first.
        input.home_kv_tokens(0)
    }

    /// The precision of this node's whole trunk. A node that can serve the model alone ignores the other members,
    /// unless `split` is `Split::Experts`.
    pub fn own_trunk(&self, limits: &Limits, split: Split, gone: &BTreeSet<NodeId>) -> Option<Precision> {
        let others = self.state.members.keys().copied().filter(|node| *node != self.node).collect();
        self.trunk_precision(limits, if split == Split::Experts { gone } else { &others })
    }

    /// The smallest KV pool that `node` accepts, in tokens. `offer` is that node's offer.
    pub fn kv_tokens_min(&self, node: NodeId, offer: &Offer) -> u64 {
        self.stage_offers.get(&node).and_then(|it| it.kv_tokens_min).map_or(offer.kv_tokens, u64::from)
    }

    /// Advice on raising a context of `tokens`; `None` at the model's limit.
    pub fn context_advice(&self, tokens: usize) -> Option<String> {
        let sizes = &self.model.as_ref()?.sizes;
        let down = self.down();
        let fixed_pools =
            self.stage_offers.iter().filter(|(node, it)| it.kv_tokens_min.is_none() && !down.contains(node));
        let mut offers = fixed_pools.filter_map(|(node, _)| self.offer(*node));
        let is_set = offers.any(|offer| sizes.kv_tokens(offer.kv_tokens as usize) == tokens);
        let kv = self.offer(self.node).and_then(|offer| offer.kv).unwrap_or_default();
        sizes.context_advice(tokens, kv, self.context_floor(), is_set)
    }
}
