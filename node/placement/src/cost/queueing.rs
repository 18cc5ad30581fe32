//! How long homes wait for one another at hosts that serve several.
//!
//! Owns [`Load`], and [`token_s`], which is what a token takes under it. A device computes one thing at a time: a layer of its own answers, or
//! a call of another home. This is a closed network of queues in which each home has one customer, its batch of answers, and its stations are
//! the devices: mean value analysis (Reiser and Lavenberg, 1980), in Schweitzer's approximation (1979) that a customer finds the others as they
//! are on average. Who comes waits for all that are there, those that wait already among them. How long a token takes decides how often a home
//! asks, so the figures are found in passes. The invariant: once they have settled, no device works more than all of its time.
//!
//! It does not know who will ask next, nor that answers of one home share what is read: it counts them as one.

use std::collections::BTreeMap;

use coel_store::NodeId;

use super::speed::{Asked, Decoding, decode};

/// Most passes in which queues are found, and by how much tokens may still change after the last.
const PASSES: usize = 12;
const SETTLED: f64 = 0.01;

/// What homes ask of the mesh.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Load {
    /// How many tokens each home has written lately.
    pub written: BTreeMap<NodeId, f64>,
    /// The share of the time in which each home has answers under way.
    pub busy: BTreeMap<NodeId, f64>,
    /// Bytes of trunk that a token reads at each home.
    pub trunk_bytes: BTreeMap<NodeId, u64>,
}

impl Load {
    /// The same with so many answers under way at a time at the `nodes`, on as many of them as can be, shared out as these write.
    #[must_use]
    pub fn with_answers(mut self, answers: f64, nodes: &[NodeId]) -> Self {
        let others = (answers - 1.0).max(0.0) / (nodes.len().max(2) - 1) as f64;
        let weights = crate::usage::written::weights(nodes, &self.written);
        self.busy = nodes.iter().zip(weights).map(|(&node, weight)| (node, (others * weight).min(1.0))).collect();
        self
    }

    /// How many answers are under way at a time, on average, while one of the `nodes` writes.
    pub fn answers(&self, nodes: &[NodeId]) -> f64 {
        let busy: f64 = nodes.iter().filter_map(|node| self.busy.get(node)).sum();
        1.0 + busy * (nodes.len().max(1) - 1) as f64 / nodes.len().max(1) as f64
    }
}

/// What calls wait for, and how much longer each node takes for its own work.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// Seconds that a call waits, `[homes][hosts]`, and a layer at the home itself; empty where nobody waits.
    pub call_s: Vec<Vec<f64>>,
    /// Times as long as if nobody else asked; empty as well.
    pub own: Vec<f64>,
}

/// Seconds that a token takes on average at each node, while others ask as they do.
pub(crate) fn token_s(decoding: &Decoding<'_>, load: &Load, mut tell: impl FnMut(&Asked<'_>)) -> Vec<f64> {
    let Decoding { speeds, nodes, .. } = decoding;
    // They are a part of the trunk, and are counted with the experts that others compute meanwhile.
    let shared_bytes = decoding.layers() as f64 * speeds.shared_experts * decoding.bytes;
    let trunk_bytes = |node: &NodeId| load.trunk_bytes.get(node).map_or(0.0, |bytes| *bytes as f64 - shared_bytes);
    let trunk_s = nodes.iter().map(|node| speeds.trunk_s(*node, trunk_bytes(node).max(0.0)));
    let (trunk_s, mut queues): (Vec<f64>, _) = (trunk_s.collect(), Queues::default());
    let in_all = |queues: &Queues, experts_s: Vec<f64>| -> Vec<f64> {
        let own = |node: usize| queues.own.get(node).copied().unwrap_or(1.0);
        experts_s.into_iter().enumerate().map(|(node, experts_s)| experts_s + trunk_s[node] * own(node)).collect()
    };
    let busy: Vec<f64> = nodes.iter().map(|node| load.busy.get(node).copied().unwrap_or(0.0)).collect();
    if nodes.len() > 1 && busy.iter().any(|busy| *busy > 0.0) {
        let mut before: Vec<f64> = Vec::new();
        for _ in 0..PASSES {
            let mut work = Work::new(decoding, &trunk_s);
            let experts_s = decode(decoding, &queues, |asked| work.note(asked));
            let token_s = in_all(&queues, experts_s);
            let mut changes = token_s.iter().zip(&before).map(|(now, before)| (now / before - 1.0).abs());
            if !before.is_empty() && !changes.any(|change| change > SETTLED) {
                break;
            }
            queues = work.queues(&busy, &token_s, &queues);
            before = token_s;
        }
    }
    let experts_s = decode(decoding, &queues, |asked| tell(asked));
    in_all(&queues, experts_s)
}

/// What a token of each home has each node do, `[homes][hosts]`.
struct Work {
    seconds: Vec<Vec<f64>>,
    calls: Vec<Vec<f64>>,
    expert_s: Vec<f64>,
}

impl Work {
    /// That of the trunk alone.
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

    fn note(&mut self, asked: &Asked<'_>) {
        for (host, &experts) in asked.experts.iter().enumerate().filter(|(_, experts)| **experts > 0.0) {
            self.seconds[asked.home][host] += asked.share * experts * self.expert_s[host];
            if host != asked.home {
                self.calls[asked.home][host] += asked.share;
            }
        }
    }

    /// What homes find where tokens take so long, halfway from what they found before.
    fn queues(&self, busy: &[f64], token_s: &[f64], before: &Queues) -> Queues {
        let nodes = 0..busy.len();
        let waited_s = |home: usize, host: usize| before.call_s.get(home).map(|hosts| hosts[host]);
        // The share of the time in which this home has a call at the host, or a layer of its own.
        let present = |home: usize, host: usize| {
            let there_s = self.seconds[home][host] + self.calls[home][host] * waited_s(home, host).unwrap_or(0.0);
            let present = busy[home] * there_s / token_s[home];
            if present.is_finite() { present.min(1.0) } else { 0.0 }
        };
        let one_s = |home: usize, host: usize| self.seconds[home][host] / self.calls[home][host].max(f64::MIN_POSITIVE);
        let wait_s = |home: usize, host: usize| -> f64 {
            let others = nodes.clone().filter(|other| *other != home);
            let found_s = others.map(|other| present(other, host) * one_s(other, host)).sum();
            waited_s(home, host).map_or(found_s, |waited_s| (waited_s + found_s) / 2.0)
        };
        let call_s: Vec<Vec<f64>> =
            nodes.clone().map(|home| nodes.clone().map(|host| wait_s(home, host)).collect()).collect();
        let own = |node: usize| match one_s(node, node) {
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
    fn who_asks_waits_for_all_that_are_there_and_no_host_works_more_than_all_of_its_time() {
        let [a, b, c] = [NodeId(1), NodeId(2), NodeId(3)];
        let nodes = [a, b, c];
        let speeds = Speeds {
            bytes_s: nodes.map(|node| (node, 10.0)).into(),
            round_trip_s: [((a, b), 1.0), ((b, c), 1.0), ((a, c), 1.0)].into(),
            ..Speeds::default()
        };
        // The second one has both experts, the others none.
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
        // The third one has the host compute for 2 of its 3 seconds, whenever the first one asks.
        let [first, second, third] = taking([0.0, 0.0, 1.0])[..] else { panic!("three nodes") };
        assert!((first - (3.0 + 4.0 / 3.0)).abs() < 1e-9 && third == 3.0, "{first} {third}");
        assert!((second - (2.0 + 4.0 / 3.0)).abs() < 1e-9, "{second}");
        let all = taking([1.0; 3]);
        assert!(all[0] > first && all[1] > second, "{all:?}");
        // Each token has the host compute for 2 seconds.
        let used: f64 = all.iter().map(|token_s| 2.0 / token_s).sum();
        assert!((0.9..=1.0).contains(&used), "{used} of the host's time: {all:?}");
    }

    #[test]
    fn answers_are_shared_out_as_homes_write() {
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
