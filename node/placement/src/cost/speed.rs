//! Predicts the decode time per token of a placement, which is the planner's objective.
//!
//! Owns [`Speeds`] and [`decode`]. In each layer a home computes its local experts, including the shared one, while
//! hosts compute the rest, so the layer takes as long as the slower side. A row is sent to each host once and one sum
//! is returned, however many experts it needs there. The cost of moving to a placement is not modelled here.

use std::collections::{BTreeMap, BTreeSet};

use coel_common::rounding::WirePrecision;
use coel_store::{NodeId, Precision};

use super::queueing::Queues;
use super::report::HomeReport;
use crate::budget::ModelSizes;
use crate::budget::noise::level;
use crate::budget::speed_report::SpeedReport;
use crate::plan::Kept;

/// Defaults without measurements: a typical LAN round trip, and a typical memory bandwidth.
const ROUND_TRIP_S: f64 = 1e-3;
pub(crate) const BYTES_S: f64 = 17e9;
/// Payload throughput of gigabit Ethernet.
const LINK_BYTES_S: f64 = 117e6;
/// The default and the minimum overhead of a call, excluding network latency: encoding, thread wake-ups and decoding.
pub(crate) const CALL_S: f64 = 0.2e-3;
const CALL_S_MIN: f64 = 0.05e-3;

/// The speeds of nodes and of the links between them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Speeds {
    /// Decode bandwidth for exact experts, in bytes per second.
    pub bytes_s: BTreeMap<NodeId, f64>,
    /// Decode bandwidth for Q4 and for Q8 experts. Defaults to `bytes_s`.
    pub sliced_bytes_s: BTreeMap<NodeId, [f64; 2]>,
    /// Mean seconds per expert at the precisions that each node holds, if those are known.
    pub held_expert_s: BTreeMap<NodeId, f64>,
    /// Prefill rows per second through one expert.
    pub rows_s: BTreeMap<NodeId, f64>,
    /// Round-trip times in seconds. Keys have the lower id first.
    pub round_trip_s: BTreeMap<(NodeId, NodeId), f64>,
    /// Link throughput in bytes per second. Keys have the lower id first.
    pub link_bytes_s: BTreeMap<(NodeId, NodeId), f64>,
    /// Bytes transferred per token in a call: the row and the returned sum.
    pub row_bytes: f64,
    /// `row_bytes` for a host that has only sliced experts.
    pub sliced_row_bytes: f64,
    /// Hosts known to have only sliced experts.
    pub sliced_hosts: BTreeSet<NodeId>,
    /// The coarsest wire precision of each home's calls. Defaults to exact.
    pub wire: BTreeMap<NodeId, WirePrecision>,
    /// The size of a layer's shared expert, in units of one routed expert.
    pub shared_experts: f64,
    /// The prefill work of all layers excluding their experts, in units of one routed expert.
    pub trunk_experts: f64,
}

/// Totals of the experts that a node holds.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Held {
    /// Number of experts.
    pub experts: f64,
    /// Their bytes by precision.
    pub bytes: [f64; 3],
    /// The time to read them all from disk, times the share of uses that miss the cache.
    pub missed_s: f64,
}

impl Speeds {
    /// Combines the startup benchmarks in `offered` with the homes' later `reports`, which take precedence.
    pub(crate) fn measured(
        offered: impl IntoIterator<Item = (NodeId, SpeedReport)>,
        reports: &BTreeMap<NodeId, HomeReport>,
    ) -> Self {
        let mut round_trips = BTreeMap::new();
        let mut calls = BTreeMap::new();
        let mut links = BTreeMap::new();
        for (&home, report) in reports {
            let pair = |node: NodeId| (home.min(node), home.max(node));
            for (&node, &ping_us) in &report.round_trip_us {
                keep_better(&mut round_trips, pair(node), round_trip_s(ping_us), f64::min);
            }
            for (&node, way) in &report.ways {
                keep_better(&mut calls, pair(node), call_s(way.call_us), f64::min);
                if let Some(bytes_s) = way.bytes_s {
                    keep_better(&mut links, pair(node), bytes_s.max(1) as f64, f64::max);
                }
            }
        }
        // `round_trip_s` added the default call overhead to each ping. Replace it with the measured one, if any.
        for (pair, round_trip_s) in &mut round_trips {
            *round_trip_s += calls.get(pair).map_or(0.0, |call_s| call_s - CALL_S);
        }
        let reported = reports.iter().filter_map(|(&home, report)| Some((home, report.speed?)));
        let nodes = offered.into_iter().chain(reported).filter(|(_, speed)| speed.is_plausible());
        let nodes: BTreeMap<NodeId, SpeedReport> = nodes.collect();
        let wire = reports.iter().map(|(&home, report)| (home, report.wire.coarsest()));
        Self {
            bytes_s: nodes.iter().map(|(&node, speed)| (node, speed.bytes_s as f64)).collect(),
            sliced_bytes_s: nodes
                .iter()
                .filter_map(|(&node, speed)| Some((node, speed.sliced_bytes_s?.map(|bytes_s| bytes_s as f64))))
                .collect(),
            rows_s: nodes.iter().map(|(&node, speed)| (node, speed.rows_s as f64)).collect(),
            round_trip_s: round_trips,
            link_bytes_s: links,
            wire: wire.filter(|(_, precision)| *precision != WirePrecision::Exact).collect(),
            ..Self::default()
        }
    }

    /// Fills in the model's row sizes and trunk work.
    pub(crate) fn of_model(self, sizes: &ModelSizes) -> Self {
        Self {
            row_bytes: sizes.row_bytes(Precision::Exact) as f64,
            sliced_row_bytes: sizes.row_bytes(Precision::Q8) as f64,
            shared_experts: sizes.shared_experts(),
            trunk_experts: sizes.trunk_experts(),
            ..self
        }
    }

    /// Uses each node's bandwidth at its trunk's precision, for a dense model.
    pub(crate) fn of_dense(mut self, trunk: impl Fn(NodeId) -> Option<Precision>) -> Self {
        for (&node, &[q4, q8]) in &self.sliced_bytes_s {
            match trunk(node) {
                Some(Precision::Q4) => self.bytes_s.insert(node, q4),
                Some(Precision::Q8) => self.bytes_s.insert(node, q8),
                Some(Precision::Exact) | None => None,
            };
        }
        self
    }

    /// Fills in the time per expert and the sliced hosts for these holdings.
    pub(crate) fn of_held(&self, held: &BTreeMap<NodeId, Held>) -> Self {
        let seconds = |(&node, held): (&NodeId, &Held)| {
            let exact = self.bytes_s(node);
            let [q4, q8] = self.sliced_bytes_s.get(&node).copied().unwrap_or([exact; 2]);
            let read_s: f64 = held.bytes.iter().zip([q4, q8, exact]).map(|(bytes, bytes_s)| bytes / bytes_s).sum();
            (node, (read_s + held.missed_s) / held.experts)
        };
        let is_sliced = |held: &Held| held.bytes[Precision::Exact as usize] == 0.0;
        let sliced_hosts = held.iter().filter(|(_, held)| is_sliced(held)).map(|(&node, _)| node).collect();
        Self { held_expert_s: held.iter().map(seconds).collect(), sliced_hosts, ..self.clone() }
    }

    /// Adds a hypothetical node with the speeds and links of `like`.
    pub(crate) fn add_like(&mut self, node: NodeId, like: NodeId) {
        for speeds in [&mut self.bytes_s, &mut self.rows_s] {
            if let Some(&speed) = speeds.get(&like) {
                speeds.insert(node, speed);
            }
        }
        if let Some(&speed) = self.sliced_bytes_s.get(&like) {
            self.sliced_bytes_s.insert(node, speed);
        }
        add_links_like(&mut self.round_trip_s, node, like, f64::min);
        add_links_like(&mut self.link_bytes_s, node, like, f64::max);
    }

    /// Equalizes speeds that differ only by noise, so that such differences do not justify a move.
    pub(crate) fn levelled(&self) -> Self {
        Self {
            bytes_s: level(self.bytes_s.clone()),
            sliced_bytes_s: level_each(&self.sliced_bytes_s),
            held_expert_s: level(self.held_expert_s.clone()),
            round_trip_s: level(self.round_trip_s.clone()),
            link_bytes_s: level(self.link_bytes_s.clone()),
            ..self.clone()
        }
    }

    /// Seconds for one row through one expert on `node`. Assumes an exact expert of `bytes` if its holdings are
    /// unknown.
    pub(crate) fn expert_s(&self, node: NodeId, bytes: f64) -> f64 {
        self.held_expert_s.get(&node).copied().unwrap_or_else(|| self.trunk_s(node, bytes))
    }

    /// Seconds for `node` to read `bytes` of trunk.
    pub(crate) fn trunk_s(&self, node: NodeId, bytes: f64) -> f64 {
        bytes / self.bytes_s(node)
    }

    /// Seconds for a layer's shared expert, which is read as trunk. `bytes` is the size of a routed expert.
    pub(crate) fn shared_s(&self, node: NodeId, bytes: f64) -> f64 {
        self.shared_experts * self.trunk_s(node, bytes)
    }

    pub(crate) fn bytes_s(&self, node: NodeId) -> f64 {
        self.bytes_s.get(&node).copied().unwrap_or(BYTES_S)
    }

    /// Seconds to send a row to `host` and receive its sum, excluding compute.
    pub(super) fn link_s(&self, home: NodeId, host: NodeId) -> f64 {
        self.round_trip_s(home, host) + self.row_s(home, host)
    }

    /// Seconds of a call without rows.
    pub(crate) fn round_trip_s(&self, a: NodeId, b: NodeId) -> f64 {
        self.round_trip_s.get(&(a.min(b), a.max(b))).copied().unwrap_or(ROUND_TRIP_S)
    }

    /// Transmission time of a row and its sum in seconds, excluding latency.
    pub(crate) fn row_s(&self, home: NodeId, host: NodeId) -> f64 {
        // A quantized checkpoint's exact experts take the same rows as slices.
        let is_sliced = self.sliced_hosts.contains(&host) || self.row_bytes <= self.sliced_row_bytes;
        let size_vs_exact = |wire: &WirePrecision| wire.bytes(is_sliced) / WirePrecision::Exact.bytes(is_sliced);
        let exact = if is_sliced { self.sliced_row_bytes } else { self.row_bytes };
        let bytes = exact * self.wire.get(&home).map_or(1.0, size_vs_exact);
        bytes / self.link_bytes_s(home, host)
    }

    /// Throughput between two nodes, in bytes per second.
    pub(crate) fn link_bytes_s(&self, a: NodeId, b: NodeId) -> f64 {
        self.link_bytes_s.get(&(a.min(b), a.max(b))).copied().unwrap_or(LINK_BYTES_S)
    }

    /// A node's download rate over its best link, in bytes per second.
    pub(crate) fn fetch_bytes_s(&self, node: NodeId, nodes: &[NodeId]) -> f64 {
        let others = nodes.iter().filter(|other| **other != node);
        others.map(|&other| self.link_bytes_s(node, other)).reduce(f64::max).unwrap_or(LINK_BYTES_S)
    }

    /// Mean response time of `node`, in seconds, when another of the `nodes` calls one expert of `bytes`.
    pub(crate) fn answer_s(&self, node: NodeId, nodes: &[NodeId], bytes: f64) -> f64 {
        let others = nodes.iter().filter(|other| **other != node);
        let total_link_s = others.clone().map(|&other| self.link_s(other, node)).sum::<f64>();
        self.expert_s(node, bytes) + total_link_s / others.count().max(1) as f64
    }

    /// Seconds of a layer at `home`, indexed by how many of a token's `chosen` experts are remote: `[chosen + 1]`.
    /// Assumes that each of the `others` holds every expert.
    pub(crate) fn layer_s(&self, home: NodeId, others: &[NodeId], chosen: usize, bytes: f64) -> Vec<f64> {
        let mean = |of: &dyn Fn(NodeId) -> f64| {
            others.iter().map(|&other| of(other)).sum::<f64>() / others.len().max(1) as f64
        };
        let link_s = mean(&|other| self.link_s(home, other));
        let here_s = self.expert_s(home, bytes);
        let there_s = mean(&|other| self.expert_s(other, bytes));
        let shared_s = self.shared_s(home, bytes);
        let layer = |elsewhere: usize| {
            let here = shared_s + (chosen - elsewhere) as f64 * here_s;
            let there = link_s + elsewhere.div_ceil(others.len().max(1)) as f64 * there_s;
            if elsewhere == 0 { here } else { here.max(there) }
        };
        (0..=chosen).map(layer).collect()
    }
}

/// Seconds of an empty call: the ping time plus the default overhead.
pub(crate) fn round_trip_s(ping_us: u32) -> f64 {
    CALL_S + f64::from(ping_us) * 1e-6
}

/// A reported call overhead in seconds, clamped to at least `CALL_S_MIN`.
pub(crate) fn call_s(call_us: u32) -> f64 {
    (f64::from(call_us) * 1e-6).max(CALL_S_MIN)
}

/// Keeps the better of the measurements from the two ends of a link.
fn keep_better(
    figures: &mut BTreeMap<(NodeId, NodeId), f64>,
    pair: (NodeId, NodeId),
    found: f64,
    better: fn(f64, f64) -> f64,
) {
    figures.entry(pair).and_modify(|known| *known = better(*known, found)).or_insert(found);
}

/// Copies the link measurements of `like` to `node`. The link between those two nodes gets the best of these values.
fn add_links_like(
    links: &mut BTreeMap<(NodeId, NodeId), f64>,
    node: NodeId,
    like: NodeId,
    better: fn(f64, f64) -> f64,
) {
    let mut of_like = Vec::new();
    for (&(a, b), &found) in links.iter() {
        if a == like {
            of_like.push((b, found));
        } else if b == like {
            of_like.push((a, found));
        }
    }
    if let Some(best) = of_like.iter().map(|(_, found)| *found).reduce(better) {
        links.insert((like.min(node), like.max(node)), best);
    }
    links.extend(of_like.into_iter().map(|(other, found)| ((other.min(node), other.max(node)), found)));
}

/// Applies [`level`] to Q4 and Q8 separately.
fn level_each(figures: &BTreeMap<NodeId, [f64; 2]>) -> BTreeMap<NodeId, [f64; 2]> {
    let q4 = level(figures.iter().map(|(&node, &[q4, _])| (node, q4)).collect());
    let q8 = level(figures.iter().map(|(&node, &[_, q8])| (node, q8)).collect());
    q4.into_iter().zip(q8.into_values()).map(|((node, q4), q8)| (node, [q4, q8])).collect()
}

/// The inputs of a decode prediction.
#[derive(Clone, Copy)]
pub(crate) struct Decoding<'a> {
    pub speeds: &'a Speeds,
    pub nodes: &'a [NodeId],
    /// The experts that each node holds.
    pub kept: &'a Kept,
    /// Each node's sampled expert selections, `[layers]` of `[tokens, chosen]`.
    pub routes: &'a [&'a [Vec<u16>]],
    /// Experts per token (top-k).
    pub chosen: usize,
    /// Mean size of an expert.
    pub bytes: f64,
}

impl Decoding<'_> {
    /// The number of layers with experts.
    pub fn layers(&self) -> usize {
        self.kept.first().map_or(0, Vec::len)
    }
}

/// The dispatch of one token in one layer.
pub(crate) struct Dispatch<'a> {
    pub home: usize,
    /// The number of experts computed on each node.
    pub experts: &'a [f64],
    /// The slowest host, and the seconds by which it outlasts the home's own work.
    pub waits_for: Option<(usize, f64)>,
    /// This token's weight in the home's sample.
    pub share: f64,
}

/// Mean seconds per token in routed and shared experts, at each node. Infinite if a needed expert has no replica. Calls
/// `tell` for each token in each layer.
pub(crate) fn decode(decoding: &Decoding<'_>, queues: &Queues, mut tell: impl FnMut(&Dispatch<'_>)) -> Vec<f64> {
    let &Decoding { speeds, nodes, kept, routes, chosen, bytes } = decoding;
    let remote_expert_s: Vec<f64> = nodes.iter().map(|&node| speeds.expert_s(node, bytes)).collect();
    // A home's own work is slowed down by queueing. For a call, queueing is a wait that is added to the link time.
    let mut own_expert_s = remote_expert_s.clone();
    let mut shared_s: Vec<f64> = nodes.iter().map(|&node| speeds.shared_s(node, bytes)).collect();
    for seconds in [&mut own_expert_s, &mut shared_s] {
        seconds.iter_mut().zip(&queues.own).for_each(|(seconds, slowdown)| *seconds *= slowdown);
    }
    let link_s_from = |&home: &NodeId| nodes.iter().map(|&host| speeds.link_s(home, host)).collect();
    let mut link_s: Vec<Vec<f64>> = nodes.iter().map(link_s_from).collect();
    let waits_s = queues.call_s.iter().flatten();
    link_s.iter_mut().flatten().zip(waits_s).for_each(|(link_s, wait_s)| *link_s += wait_s);
    let mut total_s = vec![0.0; nodes.len()];
    // The number of the current token's experts that each node computes.
    let mut asked = vec![0.0; nodes.len()];
    for layer in 0..decoding.layers() {
        let hosts = hosts_of(kept, layer);
        for (home, total_s) in total_s.iter_mut().enumerate() {
            let routes = &routes[home][layer];
            let mut layer_s = 0.0;
            let tokens = (routes.len() / chosen).max(1) as f64;
            for experts in routes.chunks_exact(chosen) {
                asked.fill(0.0);
                let mut slowest_s = 0.0;
                let mut slowest_host = home;
                for &expert in experts {
                    if kept[home][layer][usize::from(expert)] {
                        asked[home] += 1.0;
                        continue;
                    }
                    // Ask the host that would answer first, given the experts that it was already asked for.
                    let mut soonest_s = f64::INFINITY;
                    let mut soonest_host = home;
                    for &host in &hosts[usize::from(expert)] {
                        let answer_s = link_s[home][host] + (asked[host] + 1.0) * remote_expert_s[host];
                        if answer_s < soonest_s {
                            soonest_s = answer_s;
                            soonest_host = host;
                        }
                    }
                    asked[soonest_host] += 1.0;
                    if soonest_s > slowest_s {
                        slowest_s = soonest_s;
                        slowest_host = soonest_host;
                    }
                }
                let own_s = shared_s[home] + asked[home] * own_expert_s[home];
                let waits_for = (slowest_s > 0.0).then(|| (slowest_host, (slowest_s - own_s).max(0.0)));
                tell(&Dispatch { home, experts: &asked, waits_for, share: 1.0 / tokens });
                layer_s += slowest_s.max(own_s);
            }
            *total_s += layer_s / tokens;
        }
    }
    total_s
}

/// The nodes that keep each expert of a layer.
fn hosts_of(kept: &Kept, layer: usize) -> Vec<Vec<usize>> {
    let experts = kept.first().map_or(0, |home| home[layer].len());
    let hosts = |expert: usize| (0..kept.len()).filter(|&host| kept[host][layer][expert]).collect();
    (0..experts).map(hosts).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WayReport;

    #[test]
    fn a_layer_takes_as_long_as_the_slower_of_home_and_hosts() {
        let [a, b] = [NodeId(1), NodeId(2)];
        let speeds = Speeds {
            bytes_s: [(a, 10.0), (b, 20.0)].into(),
            round_trip_s: [((a, b), 0.25)].into(),
            ..Speeds::default()
        };
        assert_eq!(speeds.layer_s(a, &[b], 2, 10.0), [2.0, 1.0, 1.25]);
        let (whole, half) = (vec![vec![true; 2]], vec![vec![true, false]]);
        let routes = [vec![0, 1]];
        let took = |kept: [&Vec<Vec<bool>>; 2]| {
            let mut waited = 0.0;
            let kept = kept.map(Clone::clone).to_vec();
            let routes = [&routes[..]; 2];
            let decoding =
                Decoding { speeds: &speeds, nodes: &[a, b], kept: &kept, routes: &routes, chosen: 2, bytes: 10.0 };
            let waits = |asked: &Dispatch<'_>| waited += asked.waits_for.map_or(0.0, |(_, wait_s)| wait_s);
            (decode(&decoding, &Queues::default(), waits), waited)
        };
        assert_eq!(took([&whole, &whole]), (vec![2.0, 1.0], 0.0));
        assert_eq!(took([&half, &whole]), (vec![1.0, 1.0], 0.0), "b answers in 0.75 s, while a computes");
        assert_eq!(took([&half, &half]), (vec![f64::INFINITY; 2], f64::INFINITY));
        let speeds = Speeds { shared_experts: 2.0, ..speeds };
        assert_eq!(speeds.layer_s(a, &[b], 2, 10.0), [4.0, 3.0, 2.0], "the home is busy meanwhile");
    }

    #[test]
    fn held_precisions_and_paging_change_expert_time_but_not_trunk_time() {
        let [a, b, c] = [NodeId(1), NodeId(2), NodeId(3)];
        let speeds = Speeds {
            bytes_s: [(a, 100.0), (b, 100.0)].into(),
            sliced_bytes_s: [(a, [50.0, 80.0])].into(),
            ..Speeds::default()
        };
        let held = |bytes, missed_s| Held { experts: 2.0, bytes, missed_s };
        let of = [(a, held([100.0, 0.0, 200.0], 0.0)), (b, held([0.0, 0.0, 400.0], 2.0))];
        let speeds = speeds.of_held(&of.into());
        assert_eq!([a, b, c].map(|node| speeds.expert_s(node, BYTES_S)), [2.0, 3.0, 1.0]);
        assert_eq!([a, b].map(|node| speeds.trunk_s(node, 100.0)), [1.0, 1.0]);
    }

    #[test]
    fn a_row_is_sent_once_per_host_and_is_smaller_for_sliced_experts() {
        let [a, b] = [NodeId(1), NodeId(2)];
        let speeds = Speeds {
            bytes_s: [(a, 10.0), (b, 10.0)].into(),
            round_trip_s: [((a, b), 1.0)].into(),
            link_bytes_s: [((a, b), 4.0)].into(),
            row_bytes: 8.0,
            sliced_row_bytes: 4.0,
            ..Speeds::default()
        };
        assert_eq!(speeds.layer_s(a, &[b], 3, 10.0), [3.0, 4.0, 5.0, 6.0]);
        assert_eq!(speeds.answer_s(b, &[a, b], 10.0), 4.0);
        let held = |bytes| [(b, Held { experts: 1.0, bytes, missed_s: 0.0 })].into();
        assert_eq!(speeds.of_held(&held([5.0, 0.0, 5.0])).layer_s(a, &[b], 1, 10.0), [1.0, 4.0]);
        assert_eq!(speeds.of_held(&held([5.0, 5.0, 0.0])).layer_s(a, &[b], 1, 10.0), [1.0, 3.0]);
    }

    #[test]
    fn implausible_speeds_are_ignored() {
        let speed = SpeedReport { bytes_s: 9_000_000_000, sliced_bytes_s: Some([5_000_000_000; 2]), rows_s: 3 };
        let said = [
            speed,
            SpeedReport { bytes_s: 1, ..speed },
            SpeedReport { bytes_s: u64::MAX, ..speed },
            SpeedReport { sliced_bytes_s: Some([0, 5_000_000_000]), ..speed },
            SpeedReport { rows_s: 0, ..speed },
        ];
        let speeds = Speeds::measured((1..).map(NodeId).zip(said), &BTreeMap::new());
        assert_eq!(speeds.bytes_s, [(NodeId(1), 9e9)].into());
        assert_eq!(speeds.sliced_bytes_s, [(NodeId(1), [5e9; 2])].into());
    }

    #[test]
    fn measurements_within_noise_count_as_equal() {
        let nodes = |values: [f64; 4]| (1..).map(NodeId).zip(values).collect::<BTreeMap<_, _>>();
        let us = |values: [u32; 3]| (2..).map(NodeId).zip(values).collect::<BTreeMap<_, _>>();
        let report = |round_trip_us| HomeReport { round_trip_us, ..HomeReport::default() };
        let mut reports = BTreeMap::from([(NodeId(1), report(us([100, 300, 20_000])))]);
        let offered = nodes([9e9, 15e9, 12e9, 1e9]).into_iter();
        let offered = offered
            .map(|(node, bytes_s)| (node, SpeedReport { bytes_s: bytes_s as u64, sliced_bytes_s: None, rows_s: 7 }));
        let speeds = Speeds::measured(offered, &reports);
        assert_eq!(speeds.bytes_s, nodes([9e9, 15e9, 12e9, 1e9]));
        let speeds = speeds.levelled();
        assert_eq!(speeds.bytes_s, nodes([12e9, 12e9, 12e9, 1e9]));
        assert_eq!(level(nodes([12e9, 900e9, 19e9, 700e9])), nodes([19e9, 700e9, 19e9, 700e9]), "two kinds of machine");
        let round_trip = |speeds: &Speeds, node| speeds.link_s(NodeId(node), NodeId(1));
        assert_eq!(round_trip(&speeds, 2), round_trip(&speeds, 3));
        assert!(round_trip(&speeds, 4) > 0.02);
        let before = reports[&NodeId(1)].clone();
        assert!(!report(us([200, 200, 30_000])).is_news_after(&before));
        assert!(report(us([200, 2000, 30_000])).is_news_after(&before));
        reports.insert(NodeId(4), report([(NodeId(1), 100)].into()));
        assert_eq!(round_trip(&Speeds::measured([], &reports), 4), round_trip_s(100), "both ends measure");
        let way = WayReport { call_us: 900, bytes_s: Some(5000) };
        reports.insert(NodeId(4), HomeReport { ways: [(NodeId(1), way)].into(), ..reports[&NodeId(4)].clone() });
        let speeds = Speeds::measured([], &reports);
        assert!((round_trip(&speeds, 4) - 1e-3).abs() < 1e-9, "a ping plus the call overhead");
        assert_eq!(speeds.link_bytes_s, [((NodeId(1), NodeId(4)), 5e3)].into());
    }

    #[test]
    fn lower_wire_precision_shortens_transfer_time() {
        let [a, b] = [NodeId(1), NodeId(2)];
        for (wire, seconds) in [("bf16", 4.0), ("high", 1.75), ("auto:high", 1.75)] {
            let report = HomeReport { wire: wire.parse().unwrap(), ..HomeReport::default() };
            assert!(report.is_news_after(&HomeReport::default()));
            let measured = Speeds::measured([], &[(a, report), (b, HomeReport::default())].into());
            let speeds = Speeds { row_bytes: 7.0, link_bytes_s: [((a, b), 1.0)].into(), ..measured }.levelled();
            assert_eq!([speeds.row_s(a, b), speeds.row_s(b, a)], [seconds, 7.0], "{wire}");
        }
    }
}
