//! Finds one more route for an entry node, on the devices that no other route has.

use std::ops::Range;

use coel_store::Stages;

use crate::stages::capacity::{Fitted, Planner};
use crate::stages::choice::GAIN_MIN;
use crate::stages::timing::{Timing, Work};

/// Stages that tile all layers.
pub(super) struct Route {
    pub stages: Vec<Fitted>,
    /// Its context, if that is shorter than the chain's.
    pub short_context: Option<usize>,
    /// Its timing without the links from and to an entry node.
    pub inner: Timing,
}

impl Route {
    pub fn new(planner: &Planner<'_>, stages: Vec<Fitted>) -> Self {
        Self { inner: planner.inner_timing(&stages), stages, short_context: None }
    }

    /// Its timing for requests that arrive at the device `entry`.
    pub fn timing(&self, planner: &Planner<'_>, entry: usize) -> Timing {
        let there_s = planner.hop_s(entry, self.stages[0].device);
        let back_s = planner.hop_s(self.stages[self.stages.len() - 1].device, entry);
        self.inner.delayed(there_s + back_s)
    }
}

/// The search at one context length.
pub(super) struct Search<'a> {
    pub planner: &'a Planner<'a>,
    /// The stages whose precisions a route copies.
    pub chain: &'a [Fitted],
    /// The deployed or pending stages.
    pub kept: &'a Stages,
    pub taken: &'a [Fitted],
}

impl Search<'_> {
    /// The fastest route for `entry` through the deployed stages.
    pub fn deployed(&self, entry: usize) -> Option<Route> {
        let planner = self.planner;
        let stages = Vec::from_iter(planner.devices().filter_map(|device| self.deployed_stage(device, self.taken)));
        let works: Vec<Work> = stages.iter().map(|stage| planner.work(stage, &[])).collect();
        let (indices, _) = planner.route(&stages, &works, entry)?;
        Some(Route::new(planner, indices.into_iter().map(|index| stages[index].clone()).collect()))
    }

    /// A new route for `entry`. It has the chain's boundaries unless others are clearly faster, because routes with
    /// equal boundaries can replace each other's stages.
    pub fn fresh(&self, entry: usize) -> Option<Route> {
        let aligned = self.tile(entry, Self::aligned_stage);
        let longest = self.tile(entry, Self::longest_stage);
        let token_s = |route: &Route| route.timing(self.planner, entry).token_s();
        match (aligned, longest) {
            (Some(aligned), Some(longest)) if GAIN_MIN * token_s(&longest) < token_s(&aligned) => Some(longest),
            (aligned, longest) => aligned.or(longest),
        }
    }

    /// Covers the layers greedily. `stage_from` offers a stage for a device, a first layer and the stages taken so far.
    /// The next stage is the one that adds the least time per layer to the round trip from `entry`.
    fn tile(&self, entry: usize, stage_from: fn(&Self, usize, usize, &[Fitted]) -> Option<Fitted>) -> Option<Route> {
        let planner = self.planner;
        let mut taken = self.taken.to_vec();
        let mut previous = entry;
        let mut start = 0;
        while start < planner.layers.count() {
            let layer_s = |stage: &Fitted| {
                let via_s = planner.hop_s(previous, stage.device) + planner.hop_s(stage.device, entry);
                let detour_s = (via_s - planner.hop_s(previous, entry)).max(0.0);
                (planner.work(stage, &[]).token_s + detour_s) / stage.layers.len() as f64
            };
            let free = planner.devices().filter(|device| taken.iter().all(|stage| stage.device != *device));
            let offers = free.filter_map(|device| stage_from(self, device, start, &taken));
            let (_, stage) = offers.map(|stage| (layer_s(&stage), stage)).min_by(|(a, _), (b, _)| a.total_cmp(b))?;
            previous = stage.device;
            start = stage.layers.end;
            taken.push(stage);
        }
        Some(Route::new(planner, taken.split_off(self.taken.len())))
    }

    fn deployed_stage(&self, device: usize, taken: &[Fitted]) -> Option<Fitted> {
        let planner = self.planner;
        let stage = self.kept.get(&planner.input.devices[device].slot)?;
        let layers = usize::from(stage.layers.start)..usize::from(stage.layers.end);
        if layers.end <= planner.layers.count() { planner.copy(device, layers, self.chain, taken) } else { None }
    }

    /// The device's deployed stage if that begins at `start`, or else the longest that ends at one of the chain's
    /// boundaries.
    fn aligned_stage(&self, device: usize, start: usize, taken: &[Fitted]) -> Option<Fitted> {
        let mut ends = self.chain.iter().rev().map(|stage| stage.layers.end).filter(|end| *end > start);
        let deployed = self.deployed_stage(device, taken).filter(|stage| stage.layers.start == start);
        deployed.or_else(|| ends.find_map(|end| self.planner.copy(device, start..end, self.chain, taken)))
    }

    fn longest_stage(&self, device: usize, start: usize, taken: &[Fitted]) -> Option<Fitted> {
        let planner = self.planner;
        let copy = |layers: Range<usize>| planner.copy(device, layers, self.chain, taken);
        let end = planner.layers.longest_stage(start, planner.layers.count(), |layers| copy(layers).is_some());
        if end > start { copy(start..end) } else { None }
    }
}
