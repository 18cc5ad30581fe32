//! Models contention at hosts that serve several homes.
//!
//! [`token_s`] predicts the time per token under a [`Load`]. A device computes one job at a time: a layer of its own
//! requests, or a call from another home. This is a closed queueing network whose stations are the devices, with one
//! customer per home: its batch of requests. It is solved by mean value analysis (Reiser and Lavenberg, 1980) with
//! Schweitzer's approximation (1979), in which an arriving customer sees the others' mean queue lengths. An arrival
//! waits for every job present, including queued ones. A home's call rate depends on its time per token, so the
//! solution is iterated. Invariant: at convergence, no device's utilization exceeds 1.
//!
//! The model does not predict future load. It treats the concurrent requests of one home as a single request, without
//! modelling their shared weight reads.

use std::collections::BTreeMap;

use coel_store::NodeId;

use super::speed::{Decoding, Dispatch, decode};

/// The iteration limit, and the relative change in time per token below which the iteration has converged.
const PASSES: usize = 12;
const TOLERANCE: f64 = 0.01;

/// The request load that homes put on the mesh.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Load {
    /// Tokens that each home has decoded recently.
    pub written: BTreeMap<NodeId, f64>,
    /// The fraction of time in which each home has running requests.
    pub busy: BTreeMap<NodeId, f64>,
    /// Bytes of trunk that a token reads at each home.
    pub trunk_bytes: BTreeMap<NodeId, u64>,
}

impl Load {
    /// Sets the load to `answers` concurrent requests, spread over as many of the `nodes` as possible in proportion to
    /// their recent tokens.
    #[must_use]
    pub(crate) fn with_answers(mut self, answers: f64, nodes: &[NodeId]) -> Self {
        let others = (answers - 1.0).max(0.0) / (nodes.len().max(2) - 1) as f64;
        let weights = crate::usage::written::weights(nodes, &self.written);
        self.busy = nodes.iter().zip(weights).map(|(&node, weight)| (node, (others * weight).min(1.0))).collect();
        self
    }

    /// The mean number of concurrent requests, given that one of the `nodes` is decoding.
    pub(crate) fn answers(&self, nodes: &[NodeId]) -> f64 {
        let busy: f64 = nodes.iter().filter_map(|node| self.busy.get(node)).sum();
        1.0 + busy * (nodes.len().max(1) - 1) as f64 / nodes.len().max(1) as f64
    }
}

/// Queueing delays of calls, and the slowdown of each node's own work.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// Seconds that a call waits, `[homes][hosts]`. The diagonal is the wait of a home's own layer. Empty without
    /// contention.
    pub call_s: Vec<Vec<f64>>,
    /// The slowdown factor of each node's own work. Empty without contention.
    pub own: Vec<f64>,
}

/// Mean seconds per token at each node under `load`. `tell` sees each dispatch of the final pass.
pub(crate) fn token_s(decoding: &Decoding<'_>, load: &Load, mut tell: impl FnMut(&Dispatch<'_>)) -> Vec<f64> {
    let Decoding { speeds, nodes, .. } = decoding;
    // Shared experts belong to the trunk, but `decode` counts them, because they overlap with remote calls.
    let shared_bytes = decoding.layers() as f64 * speeds.shared_experts * decoding.bytes;
    let trunk_bytes = |node: &NodeId| load.trunk_bytes.get(node).map_or(0.0, |bytes| *bytes as f64 - shared_bytes);
    let trunk_s = nodes.iter().map(|node| speeds.trunk_s(*node, trunk_bytes(node).max(0.0)));
    let trunk_s: Vec<f64> = trunk_s.collect();
    let mut queues = Queues::default();
    let with_trunk = |queues: &Queues, experts_s: Vec<f64>| -> Vec<f64> {
        let own = |node: usize| queues.own.get(node).copied().unwrap_or(1.0);
        experts_s.into_iter().enumerate().map(|(node, experts_s)| experts_s + trunk_s[node] * own(node)).collect()
    };
    let busy: Vec<f64> = nodes.iter().map(|node| load.busy.get(node).copied().unwrap_or(0.0)).collect();
    if nodes.len() > 1 && busy.iter().any(|busy| *busy > 0.0) {
        let mut before: Vec<f64> = Vec::new();
        for _ in 0..PASSES {
            let mut work = Work::new(decoding, &trunk_s);
            let experts_s = decode(decoding, &queues, |dispatch| work.note(dispatch));
            let token_s = with_trunk(&queues, experts_s);
            let mut changes = token_s.iter().zip(&before).map(|(now, before)| (now / before - 1.0).abs());
            let has_converged = !before.is_empty() && !changes.any(|change| change > TOLERANCE);
            if has_converged {
                break;
            }
            queues = work.queues(&busy, &token_s, &queues);
            before = token_s;
        }
    }
    let experts_s = decode(decoding, &queues, |dispatch| tell(dispatch));
    with_trunk(&queues, experts_s)
}

/// The service demand of one token of each home on each node.
struct Work {
    /// Compute time, `[homes][hosts]`.
    seconds: Vec<Vec<f64>>,
    /// The number of jobs, `[homes][hosts]`. At the home itself, each layer is one.
    calls: Vec<Vec<f64>>,
    /// Seconds per expert on each node.
    expert_s: Vec<f64>,
}

impl Work {
    /// Starts with the trunk's demand alone.
    fn new(decoding: &Decoding<'_>, trunk_s: &[f64]) -> Self {
        let count = trunk_s.len();
        let mut work = Self {
            seconds: vec![vec![0.0; count]; count],
            calls: vec![vec![0.0; count]; count],
            expert_s: decoding.nodes.iter().map(|&node| decoding.speeds.expert_s(node, decoding.bytes)).collect(),
        };
        for (home, &trunk_s) in trunk_s.iter().enumerate() {
            let shared_s = decoding.speeds.shared_s(decoding.nodes[home], decoding.bytes);
            work.seconds[home][home] = trunk_s + decoding.layers() as f64 * shared_s;
            work.calls[home][home] = decoding.layers() as f64;
        }
        work
    }

    fn note(&mut self, dispatch: &Dispatch<'_>) {
        for (host, &experts) in dispatch.experts.iter().enumerate().filter(|(_, experts)| **experts > 0.0) {
            self.seconds[dispatch.home][host] += dispatch.share * experts * self.expert_s[host];
            if host != dispatch.home {
                self.calls[dispatch.home][host] += dispatch.share;
            }
        }
    }

    /// The next iterate of the queueing delays for these times per token, damped by averaging with `before`.
    fn queues(&self, busy: &[f64], token_s: &[f64], before: &Queues) -> Queues {
        let nodes = 0..busy.len();
        let waited_s = |home: usize, host: usize| before.call_s.get(home).map(|hosts| hosts[host]);
        // The fraction of time in which `home` has a job queued or running at `host`.
        let present = |home: usize, host: usize| {
            let there_s = self.seconds[home][host] + self.calls[home][host] * waited_s(home, host).unwrap_or(0.0);
            let present = busy[home] * there_s / token_s[home];
            if present.is_finite() { present.min(1.0) } else { 0.0 }
        };
        let per_call_s =
            |home: usize, host: usize| self.seconds[home][host] / self.calls[home][host].max(f64::MIN_POSITIVE);
        let wait_s = |home: usize, host: usize| -> f64 {
            let others = nodes.clone().filter(|other| *other != home);
            let undamped_s = others.map(|other| present(other, host) * per_call_s(other, host)).sum();
            waited_s(home, host).map_or(undamped_s, |before_s| (before_s + undamped_s) / 2.0)
        };
        let call_s: Vec<Vec<f64>> =
            nodes.clone().map(|home| nodes.clone().map(|host| wait_s(home, host)).collect()).collect();
        let own = |node: usize| match per_call_s(node, node) {
            0.0 => 1.0,
            layer_s => 1.0 + call_s[node][node] / layer_s,
        };
        Queues { own: nodes.clone().map(own).collect(), call_s }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Speeds;

    #[test]
    fn calls_queue_at_a_shared_host_and_utilization_is_at_most_one() {
        let [a, b, c] = [NodeId(1), NodeId(2), NodeId(3)];
        let nodes = [a, b, c];
        let speeds = Speeds {
            bytes_s: nodes.map(|node| (node, 10.0)).into(),
            round_trip_s: [((a, b), 1.0), ((b, c), 1.0), ((a, c), 1.0)].into(),
            ..Speeds::default()
        };
        // Only b holds the two experts.
        let kept = [false, true, false].map(|keeps| vec![vec![keeps; 2]]).to_vec();
        let routes = [vec![0, 1]];
        let routes = [&routes[..]; 3];
        let decoding =
            Decoding { speeds: &speeds, nodes: &nodes, kept: &kept, routes: &routes, chosen: 2, bytes: 10.0 };
        let taking = |busy: [f64; 3]| {
            let load = Load { busy: nodes.into_iter().zip(busy).collect(), ..Load::default() };
            token_s(&decoding, &load, |_| ())
        };
        assert_eq!(taking([0.0; 3]), [3.0, 2.0, 3.0]);
        // c keeps the host busy for 2 of every 3 seconds, which delays a's calls.
        let [first, second, third] = taking([0.0, 0.0, 1.0])[..] else { panic!("three nodes") };
        assert!((first - (3.0 + 4.0 / 3.0)).abs() < 1e-9 && third == 3.0, "{first} {third}");
        assert!((second - (2.0 + 4.0 / 3.0)).abs() < 1e-9, "{second}");
        let all = taking([1.0; 3]);
        assert!(all[0] > first && all[1] > second, "{all:?}");
        // Each token takes 2 seconds of the host's time.
        let used: f64 = all.iter().map(|token_s| 2.0 / token_s).sum();
        assert!((0.9..=1.0).contains(&used), "{used} of the host's time: {all:?}");
    }

    #[test]
    fn concurrency_is_spread_by_recent_tokens() {
        let nodes = [NodeId(1), NodeId(2), NodeId(3)];
        let load = Load::default().with_answers(3.0, &nodes);
        assert_eq!((load.busy.values().sum::<f64>(), load.answers(&nodes)), (3.0, 3.0));
        let one = Load::default().with_answers(1.0, &nodes);
        assert_eq!((one.busy.values().sum::<f64>(), one.answers(&nodes)), (0.0, 1.0));
        let written = [(NodeId(1), 9000.0)].into();
        let load = Load { written, ..Load::default() }.with_answers(2.0, &nodes);
        assert!(load.busy[&NodeId(1)] > 3.0 * load.busy[&NodeId(2)], "{load:?}");
    }
}
