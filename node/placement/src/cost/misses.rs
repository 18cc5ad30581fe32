//! Predicts the decode time that is lost because cache misses fall unevenly on the nodes that page.
//!
//! [`decode`](super::speed::decode) charges every expert its node's mean time, reads included. But a layer waits for
//! its slowest node, and the mean of a maximum exceeds the maximum of the means. That matters most for a slow disk that
//! seldom misses. Each expert is taken to miss independently, so a node's misses in a layer are binomially distributed.

use std::collections::BTreeMap;

use coel_store::NodeId;

use super::speed::{Decoding, Dispatch};

/// The cache misses of a node that pages.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Misses {
    /// The fraction of the uses of its experts that need a read.
    pub share: f64,
    /// Seconds per read.
    pub read_s: f64,
}

/// The dispatches of the homes' tokens, grouped by the number of experts on each node.
pub(super) struct UnevenMisses<'a> {
    decoding: &'a Decoding<'a>,
    misses: &'a BTreeMap<NodeId, Misses>,
    /// For a home and such numbers, the mean number of a token's layers that have them.
    layers: BTreeMap<(usize, Vec<u16>), f64>,
}

impl<'a> UnevenMisses<'a> {
    pub fn new(decoding: &'a Decoding<'a>, misses: &'a BTreeMap<NodeId, Misses>) -> Self {
        Self { decoding, misses, layers: BTreeMap::new() }
    }

    pub fn note(&mut self, dispatch: &Dispatch<'_>) {
        if !self.misses.is_empty() && dispatch.waits_for.is_some() {
            let experts = dispatch.experts.iter().map(|&count| count as u16).collect();
            *self.layers.entry((dispatch.home, experts)).or_default() += dispatch.share;
        }
    }

    /// The further seconds per token at each node.
    pub fn delays_s(&self) -> Vec<f64> {
        let mut delays_s = vec![0.0; self.decoding.nodes.len()];
        for ((home, experts), layers) in &self.layers {
            let involved = experts.iter().enumerate().filter(|&(host, &count)| host == *home || count > 0);
            let parts: Vec<Part> = involved.map(|(host, &count)| self.part(*home, host, count)).collect();
            delays_s[*home] += layers * delay_s(&parts);
        }
        delays_s
    }

    fn part(&self, home: usize, host: usize, experts: u16) -> Part {
        let &Decoding { speeds, nodes, bytes, .. } = self.decoding;
        let node = nodes[host];
        let fixed_s = if host == home { speeds.shared_s(node, bytes) } else { speeds.link_s(nodes[home], node) };
        let mean_s = fixed_s + f64::from(experts) * speeds.expert_s(node, bytes);
        Part::new(mean_s, experts, self.misses.get(&node).copied().unwrap_or_default())
    }
}

/// The time of one node's part of a layer.
struct Part {
    mean_s: f64,
    /// The seconds and the probability of each number of misses.
    outcomes: Vec<(f64, f64)>,
}

impl Part {
    fn new(mean_s: f64, experts: u16, misses: Misses) -> Self {
        let from_memory_s = mean_s - f64::from(experts) * misses.share * misses.read_s;
        let mut outcomes = Vec::new();
        let mut combinations = 1.0;
        for missed in 0..=experts {
            let hit = experts - missed;
            let probability = combinations * misses.share.powi(missed.into()) * (1.0 - misses.share).powi(hit.into());
            outcomes.push((from_memory_s + f64::from(missed) * misses.read_s, probability));
            combinations *= f64::from(hit) / (f64::from(missed) + 1.0);
        }
        Self { mean_s, outcomes }
    }

    /// The probability that it takes at most `limit_s`.
    fn done_within(&self, limit_s: f64) -> f64 {
        self.outcomes.iter().filter(|(seconds, _)| *seconds <= limit_s).map(|(_, probability)| probability).sum()
    }
}

/// The mean time of the slowest part, less the largest mean time.
fn delay_s(parts: &[Part]) -> f64 {
    let mut times_s: Vec<f64> = parts.iter().flat_map(|part| &part.outcomes).map(|(seconds, _)| *seconds).collect();
    times_s.sort_by(f64::total_cmp);
    let mut slowest_s = 0.0;
    let mut done_before = 0.0;
    for seconds in times_s {
        let done: f64 = parts.iter().map(|part| part.done_within(seconds)).product();
        slowest_s += seconds * (done - done_before);
        done_before = done;
    }
    let largest_mean_s = parts.iter().map(|part| part.mean_s).fold(0.0, f64::max);
    f64::max(slowest_s - largest_mean_s, 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::queueing::Queues;
    use crate::cost::speed::{Speeds, decode};

    const HALF: Misses = Misses { share: 0.5, read_s: 1.0 };

    #[test]
    fn only_parts_that_can_overtake_each_other_add_a_delay() {
        let paging = || Part::new(1.0, 2, HALF);
        let from_memory = |seconds| Part::new(seconds, 2, Misses::default());
        assert_eq!(delay_s(&[paging()]), 0.0);
        assert_eq!(delay_s(&[from_memory(1.0), from_memory(1.0)]), 0.0);
        assert_eq!(delay_s(&[paging(), from_memory(2.0)]), 0.0);
        // Both experts miss in a quarter of the layers, which then take one second longer.
        assert_eq!(delay_s(&[paging(), from_memory(1.0)]), 0.25);
    }

    #[test]
    fn a_layer_waits_for_a_read_unless_both_nodes_hit() {
        let nodes = [NodeId(1), NodeId(2)];
        let speeds = Speeds {
            held_expert_s: nodes.map(|node| (node, 0.5)).into(),
            round_trip_s: [((nodes[0], nodes[1]), 0.0)].into(),
            ..Speeds::default()
        };
        let kept = vec![vec![vec![true, false]], vec![vec![false, true]]];
        let layers = [vec![0, 1]];
        let routes = [&layers[..]; 2];
        let decoding = Decoding { speeds: &speeds, nodes: &nodes, kept: &kept, routes: &routes, chosen: 2, bytes: 1.0 };
        let misses = BTreeMap::from(nodes.map(|node| (node, HALF)));
        let mut uneven = UnevenMisses::new(&decoding, &misses);
        assert_eq!(decode(&decoding, &Queues::default(), |dispatch| uneven.note(dispatch)), [0.5; 2]);
        assert_eq!(uneven.delays_s(), [0.25; 2]);
    }
}
