//! Predicts the prefill time of a placement.
//!
//! A prompt's rows pass the layers as a batch, so prefill is bound by compute and link bandwidth. A row is sent once to
//! each host that has some of its experts, and one sum is returned. As in decode, a layer takes as long as its slowest
//! node.

use coel_store::NodeId;

use super::speed::Speeds;
use crate::plan::Kept;

/// Mean seconds per prefill row at each of the `nodes`. `routes` has the expert selections of one prompt chunk per
/// node, `[layers]` of `[rows, chosen]`. `None` if some node's speed is unknown, or a needed expert has no replica.
pub(crate) fn prompt_row_s(
    speeds: &Speeds,
    nodes: &[NodeId],
    kept: &Kept,
    routes: &[&[Vec<u16>]],
    chosen: usize,
) -> Vec<Option<f64>> {
    let expert_s: Option<Vec<f64>> = nodes.iter().map(|node| Some(1.0 / speeds.rows_s.get(node)?)).collect();
    let Some(expert_s) = expert_s else { return vec![None; nodes.len()] };
    let mesh = Mesh { speeds, nodes, kept, expert_s, chosen };
    let row_s = |(home, routes): (usize, &&[Vec<u16>])| {
        let layers = routes.iter().enumerate().map(|(layer, routes)| mesh.layer_s(home, layer, routes));
        Some(layers.sum::<Option<f64>>()? + speeds.trunk_experts * mesh.expert_s[home])
    };
    routes.iter().enumerate().map(row_s).collect()
}

struct Mesh<'a> {
    speeds: &'a Speeds,
    nodes: &'a [NodeId],
    kept: &'a Kept,
    /// Seconds per (row, expert) pair on each node.
    expert_s: Vec<f64>,
    chosen: usize,
}

impl Mesh<'_> {
    /// Seconds per row of one layer at `home`. Experts are assigned to hosts greedily, the most used first.
    fn layer_s(&self, home: usize, layer: usize, routes: &[u16]) -> Option<f64> {
        let rows = (routes.len() / self.chosen).max(1) as f64;
        let mut uses = vec![0f64; self.kept[home][layer].len()];
        routes.iter().for_each(|&expert| uses[usize::from(expert)] += 1.0);
        let mut by_use: Vec<usize> = (0..uses.len()).filter(|&expert| uses[expert] > 0.0).collect();
        by_use.sort_by(|&a, &b| uses[b].total_cmp(&uses[a]));
        let mut pairs = vec![0f64; self.nodes.len()];
        for expert in by_use {
            let took_s = |host: usize| self.host_s(home, host, rows, pairs[host] + uses[expert]);
            let hosts = (0..pairs.len()).filter(|&host| self.kept[host][layer][expert]);
            let soonest = hosts.min_by(|&a, &b| took_s(a).total_cmp(&took_s(b)))?;
            let host = if self.kept[home][layer][expert] { home } else { soonest };
            pairs[host] += uses[expert];
        }
        let hosts = pairs.iter().enumerate().map(|(host, &pairs)| self.host_s(home, host, rows, pairs));
        Some(hosts.fold(0.0, f64::max) / rows)
    }

    /// Seconds until `home` has the outputs of `pairs` (row, expert) pairs from `host`.
    fn host_s(&self, home: usize, host: usize, rows: f64, pairs: f64) -> f64 {
        if host == home {
            return (pairs + rows * self.speeds.shared_experts) * self.expert_s[host];
        }
        if pairs == 0.0 {
            return 0.0;
        }
        let home_id = self.nodes[home];
        let host_id = self.nodes[host];
        let link_s = self.speeds.round_trip_s(home_id, host_id) + rows.min(pairs) * self.speeds.row_s(home_id, host_id);
        link_s + pairs * self.expert_s[host]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn prefill_time_includes_compute_and_transfer() {
        let [a, b] = [NodeId(1), NodeId(2)];
        let mut speeds = Speeds {
            rows_s: BTreeMap::from([(a, 10.0), (b, 20.0)]),
            round_trip_s: BTreeMap::from([((a, b), 1.0)]),
            link_bytes_s: BTreeMap::from([((a, b), 100.0)]),
            row_bytes: 20.0,
            trunk_experts: 3.0,
            ..Speeds::default()
        };
        // Four rows, each through both experts.
        let routes = [vec![0, 1, 0, 1, 0, 1, 0, 1]];
        let (whole, half) = (vec![vec![true; 2]], vec![vec![true, false]]);
        let took = |speeds: &Speeds, kept: [&Vec<Vec<bool>>; 2]| {
            prompt_row_s(speeds, &[a, b], &kept.map(Clone::clone).to_vec(), &[&routes, &routes], 2)
        };
        let seconds = |all: Vec<Option<f64>>| all.into_iter().map(|s| (s.unwrap() * 1e3).round()).collect::<Vec<_>>();
        assert_eq!(seconds(took(&speeds, [&whole, &whole])), [0.2 + 0.3, 0.1 + 0.15].map(|s: f64| s * 1e3));
        // Calling b takes 1 s for the round trip, 0.8 s to transfer 4 rows and 0.2 s to compute.
        assert_eq!(seconds(took(&speeds, [&half, &whole]))[0], (2.0 / 4.0 + 0.3) * 1e3);
        assert_eq!(took(&speeds, [&half, &half]), [None, None]);
        speeds.rows_s.remove(&b);
        assert_eq!(took(&speeds, [&whole, &whole]), [None, None]);
    }
}
