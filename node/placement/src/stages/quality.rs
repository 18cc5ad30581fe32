//! The quality scale: one sequence of grades along which neither precision nor context ever falls.
//!
//! Precision follows the model's [levels](super::levels). Before precision rises to the next level, the KV cache grows
//! to a quarter of the memory that this level needs. The scale depends on the model and not on the budgets, so more
//! memory never gives a lower grade.

use std::ops::Range;

use coel_common::PAGE_TOKENS;
use coel_store::Precision;

use super::capacity::{Level, Planner};
use crate::budget::KV_TOKENS_STEP;

/// Precisions, and the context that is reserved with them.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Grade {
    pub level: Level,
    pub tokens: usize,
}

/// Bisects for the last index in `range` at which `found` returns a value.
pub(super) fn highest<T>(mut range: Range<usize>, mut found: impl FnMut(usize) -> Option<T>) -> Option<(usize, T)> {
    // Memory is usually ample, so the search starts at the top.
    let mut best = None;
    let mut index = range.end.checked_sub(1)?;
    while !range.is_empty() {
        match found(index) {
            Some(value) => {
                best = Some((index, value));
                range.start = index + 1;
            }
            None => range.end = index,
        }
        index = range.start.midpoint(range.end);
    }
    best
}

impl Planner<'_> {
    /// The precision levels, the lowest first.
    pub fn levels(&self) -> impl DoubleEndedIterator<Item = Level> {
        self.levels.order.iter().map(|&(trunk, fill)| Level::new(trunk, fill))
    }

    /// The first grade of each level, up to the best level that `devices` accept. `devices` must not be empty.
    fn steps(&self, devices: Range<usize>) -> Vec<Grade> {
        let input = self.input;
        let all = self.all();
        let kv = self.input.devices[devices.start].kv;
        let held = |device, at: Level| (self.trunk(device, &all, at.trunk), self.mix(device, &all, at.fill).bytes);
        let mut steps = Vec::<Grade>::new();
        for level in self.levels() {
            let bytes = self.layers.trunk_bytes(&all, level.trunk) + self.levels.expert_bytes(level.fill);
            let tokens = input.sizes.context_beside(bytes, kv, input.context_floor);
            let tokens = steps.last().map_or(0, |below| tokens.max(below.tokens));
            if devices.clone().all(|device| held(device, level) == held(device, Level::BEST)) {
                steps.push(Grade { level: Level::BEST, tokens });
                break;
            }
            steps.push(Grade { level, tokens });
        }
        steps
    }

    /// The grades for chains, the lowest first. At the best precision, context grows to a quarter of the mesh's memory.
    pub fn grades(&self) -> Vec<Grade> {
        let input = self.input;
        let floor = self.input.context_floor;
        let Some(first) = input.devices.first() else { return Vec::new() };
        let memory_bytes = input.devices.iter().map(|device| device.memory_bytes).fold(0, u64::saturating_add);
        let steps = self.steps(self.devices());
        let wanted = input.sizes.context_wanted(floor);
        let mut lengths: Vec<usize> = (0..wanted).step_by(KV_TOKENS_STEP).chain([floor.min(wanted), wanted]).collect();
        lengths.retain(|tokens| input.devices.iter().any(|device| device.grows_kv && device.kv_tokens < *tokens));
        lengths.sort_unstable();
        lengths.dedup();
        // Within a level, context grows up to the first context of the next level.
        let ends = steps[1..].iter().map(|next| next.tokens);
        let ends = ends.chain([input.sizes.context_in(memory_bytes, first.kv, floor)]);
        let grades = steps.iter().zip(ends).flat_map(|(&step, end)| {
            let longer = lengths.iter().filter(move |tokens| (step.tokens + 1..=end).contains(tokens));
            [step].into_iter().chain(longer.map(move |&tokens| Grade { tokens, ..step }))
        });
        grades.collect()
    }

    /// Reserves the context of a device that serves alone. The context grows one page at a time, because the experts
    /// take whatever memory it leaves.
    pub fn reserve_alone(&mut self, device: usize) {
        let input = self.input;
        let all = self.all();
        let wanted = input.sizes.context_wanted(input.context_floor);
        if !input.devices[device].grows_kv || wanted <= input.devices[device].kv_tokens {
            return;
        }
        self.promise(device, self.paging_context(device));
        let steps = self.steps(device..device + 1);
        let spare = input.sizes.largest_expert_bytes(Precision::Exact);
        let mut fits = |Grade { level, tokens }: Grade| {
            self.reserve(device, tokens);
            let room = self.room(device, &all, self.fit(device, all.clone(), level)?.trunk)?;
            (self.mix(device, &all, level.fill).total_bytes() as u64 + spare <= room.memory_bytes).then_some(tokens)
        };
        // Find the highest level that fits, then the longest context at that level.
        let longest = highest(0..steps.len(), |index| fits(steps[index])).and_then(|(index, _)| {
            let pages = steps.get(index + 1).map_or(wanted, |next| next.tokens).div_ceil(PAGE_TOKENS);
            highest(0..pages + 1, |pages| fits(Grade { tokens: pages * PAGE_TOKENS, ..steps[index] }))
        });
        self.reserve(device, longest.map_or(0, |(_, tokens)| tokens));
    }
}
