//! A layer's request for expert outputs, as plain values.
//!
//! Slots number the (row, expert) pairs of an [`ExpertCall`] row by row, with each row's experts ascending. The local
//! engine or a remote host computes one f32 row per slot, and sums them per input row. Invariant: slots depend only on
//! the routes, so the outputs of a partial call can be matched to the full call.

use std::collections::BTreeMap;

use coel_common::{
    router::Route,
    sums::{ExpertSums, SumStep},
};

/// A request for the expert outputs of one layer's rows.
#[derive(Clone, Debug, PartialEq)]
pub struct ExpertCall {
    pub layer: u16,
    pub hidden: usize,
    /// `[n, hidden]`
    pub rows: Vec<f32>,
    /// For each row its routes, ascending by expert.
    pub routes: Vec<Vec<Route>>,
    /// The fixed-point unit that each row's outputs are rounded to before summing.
    pub steps: Vec<SumStep>,
}

/// One (row, expert) pair, with its output slot and gate weight.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pair {
    pub row: u32,
    pub slot: u32,
    pub weight: f32,
}

/// The pairs of each expert, ascending by row.
pub fn by_expert(routes: &[Vec<Route>]) -> BTreeMap<u16, Vec<Pair>> {
    BTreeMap::from_iter(pairs_by_expert(routes))
}

/// [`by_expert`] as a list, ascending by expert.
pub(crate) fn pairs_by_expert(routes: &[Vec<Route>]) -> Vec<(u16, Vec<Pair>)> {
    let mut experts = Vec::from_iter(row_counts(routes).map(|(expert, rows)| (expert, Vec::with_capacity(rows))));
    // This runs on one thread in every layer, so it uses a table instead of searching the list for each pair.
    let mut positions = vec![0u16; experts.last().map_or(0, |(last, _)| usize::from(*last) + 1)];
    for (position, (expert, _)) in experts.iter().enumerate() {
        positions[usize::from(*expert)] = position as u16;
    }
    let rows = routes.iter().zip(0..).flat_map(|(routes, row)| routes.iter().map(move |route| (row, route)));
    for ((row, route), slot) in rows.zip(0..) {
        let position = positions[usize::from(route.expert)];
        let (_, pairs) = &mut experts[usize::from(position)];
        pairs.push(Pair { row, slot, weight: route.weight });
    }
    experts
}

/// The number of pairs of each expert that has any, ascending by expert.
pub(crate) fn row_counts(routes: &[Vec<Route>]) -> impl Iterator<Item = (u16, usize)> + use<> {
    let indices = || routes.iter().flatten().map(|route| usize::from(route.expert));
    let mut counts = vec![0u32; indices().max().map_or(0, |last| last + 1)];
    indices().for_each(|index| counts[index] += 1);
    let used = counts.into_iter().enumerate().filter(|(_, count)| *count > 0);
    used.map(|(expert, count)| (expert as u16, count as usize))
}

impl ExpertCall {
    /// Number of (row, expert) pairs, hence of output rows.
    pub fn slots(&self) -> usize {
        self.routes.iter().map(Vec::len).sum()
    }

    /// Row `row`, `[hidden]`.
    pub fn row(&self, row: u32) -> &[f32] {
        &self.rows[row as usize * self.hidden..][..self.hidden]
    }

    /// The weighted sums of `outputs [slots, hidden]`.
    pub fn sums(&self, outputs: &[f32]) -> ExpertSums {
        let mut sums = ExpertSums::new(self.steps.clone(), self.hidden);
        let pairs =
            self.routes.iter().enumerate().flat_map(|(row, routes)| routes.iter().map(move |route| (row, route)));
        for ((row, route), output) in pairs.zip(outputs.chunks_exact(self.hidden)) {
            sums.add(row, route.weight, output);
        }
        sums
    }

    /// Keeps only the pairs whose expert is `wanted`; returns the slots they had.
    pub fn retain(&mut self, wanted: impl Fn(u16) -> bool) -> Vec<u32> {
        let mut slots = Vec::new();
        let mut slot = 0;
        for routes in &mut self.routes {
            routes.retain(|route| {
                let keep = wanted(route.expert);
                if keep {
                    slots.push(slot);
                }
                slot += 1;
                keep
            });
        }
        slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call() -> ExpertCall {
        let routes = |experts: [u16; 2]| experts.map(|expert| Route { expert, weight: 0.5 }).to_vec();
        let (rows, routes) = (vec![1.0, 2.0], vec![routes([0, 4]), routes([4, 7])]);
        ExpertCall { layer: 3, hidden: 1, steps: rows.chunks(1).map(SumStep::below).collect(), rows, routes }
    }

    #[test]
    fn slots_count_pairs_row_by_row() {
        let call = call();
        let pair = |row, slot| Pair { row, slot, weight: 0.5 };
        let expected =
            BTreeMap::from([(0, vec![pair(0, 0)]), (4, vec![pair(0, 1), pair(1, 2)]), (7, vec![pair(1, 3)])]);
        assert_eq!(by_expert(&call.routes), expected);
        assert_eq!((call.slots(), call.row(1)), (4, &[2.0][..]));
    }

    #[test]
    fn retain_returns_the_original_slots() {
        let mut part = call();
        assert_eq!(part.retain(|expert| expert != 4), [0, 3]);
        assert_eq!(part.routes.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1]);
        assert_eq!(part.retain(|expert| expert == 7), [1]);
        assert!(part.routes[0].is_empty());
        assert_eq!(part.retain(|_| false), [] as [u32; 0]);
        assert_eq!(part.slots(), 0);
    }
}
