//! Divides the layers among nodes when the model is not split into stages. Pure.
//!
//! Training needs all experts of a layer on one disk. Stages run sequentially, so splitting the model over more nodes
//! does not speed training up.

use std::ops::Range;

use coel_store::NodeId;

use super::wire::Capacity;

pub(super) type Ranges = Vec<(NodeId, Range<u16>)>;

/// The constraints on the size of each node's range.
#[derive(Clone, Copy)]
struct Strategy {
    /// Size it in proportion to the bytes that the node already has, so that no disk fills with the whole model.
    in_proportion: bool,
    /// Limit it to the layers that fit the node's free disk space.
    within_free: bool,
}

/// Tried in order. The last one relies on nodes to discard weights that they were not assigned.
const STRATEGIES: [Strategy; 3] = [
    Strategy { in_proportion: true, within_free: true },
    Strategy { in_proportion: false, within_free: true },
    Strategy { in_proportion: true, within_free: false },
];

/// The layer range of each node. `nodes` must be non-empty, in order of preference, and each [`Capacity`] must cover
/// all `layers`. Ranges start only at layers that `can_start` accepts.
pub(super) fn divide(nodes: &[(NodeId, Capacity)], layers: u16, can_start: &dyn Fn(u16) -> bool) -> Ranges {
    if let Some((node, _)) = nodes.iter().find(|(_, disk)| disk.missing_bytes.iter().all(|bytes| *bytes == 0)) {
        return vec![(*node, 0..layers)];
    }
    let preferred: Vec<_> = nodes.iter().collect();
    let mut by_holdings = preferred.clone();
    by_holdings.sort_by(|(_, a), (_, b)| centre_of_missing(b).total_cmp(&centre_of_missing(a)));
    let cheapest = |strategy: Strategy| {
        let plans = [&preferred, &by_holdings].map(|order| assign(order, layers, can_start, strategy));
        plans.into_iter().flatten().min_by_key(|(_, fetched_bytes)| *fetched_bytes)
    };
    let (ranges, _) = STRATEGIES.into_iter().find_map(cheapest).unwrap_or_default();
    ranges
}

/// The mean layer index of the bytes that a node lacks. A node that lacks late layers is best given early ones.
fn centre_of_missing(disk: &Capacity) -> f64 {
    let bytes = || disk.missing_bytes.iter().map(|bytes| *bytes as f64);
    bytes().enumerate().map(|(layer, bytes)| layer as f64 * bytes).sum::<f64>() / bytes().sum::<f64>()
}

/// Consecutive ranges for `nodes` in this order, and the bytes that they would have to fetch. `None` if the ranges do
/// not cover all layers.
fn assign(
    nodes: &[&(NodeId, Capacity)],
    layers: u16,
    can_start: &dyn Fn(u16) -> bool,
    strategy: Strategy,
) -> Option<(Ranges, u128)> {
    let weight = |disk: &Capacity| u128::from(disk.held_bytes) + 1;
    let mut weight_left: u128 = nodes.iter().map(|(_, disk)| weight(disk)).sum();
    let mut ranges = Vec::new();
    let mut start = 0;
    let mut fetched_bytes = 0;
    for (node, disk) in nodes {
        let mut count = layers - start;
        if strategy.in_proportion {
            count = ((u128::from(count) * weight(disk) + weight_left / 2) / weight_left) as u16;
        }
        let missing = disk.missing_bytes.iter().skip(start.into());
        if strategy.within_free {
            let mut free_bytes = disk.free_bytes;
            let mut fitting = 0;
            for bytes in missing.clone().take(count.into()) {
                let Some(rest) = free_bytes.checked_sub(*bytes) else { break };
                free_bytes = rest;
                fitting += 1;
            }
            count = fitting;
        }
        // Shorten the range until it ends the model, or ends where the next one can start.
        count = (1..=count).rfind(|count| start + count == layers || can_start(start + count)).unwrap_or(0);
        if count > 0 {
            ranges.push((*node, start..start + count));
        }
        fetched_bytes += missing.take(count.into()).map(|bytes| u128::from(*bytes)).sum::<u128>();
        start += count;
        weight_left -= weight(disk);
    }
    (start == layers).then_some((ranges, fetched_bytes))
}

/// Merges adjacent ranges on the same node, such as those of its different devices.
pub(super) fn join(hops: impl IntoIterator<Item = (NodeId, Range<u16>)>) -> Ranges {
    let mut ranges = Ranges::new();
    for (node, layers) in hops {
        match ranges.last_mut() {
            Some((last, before)) if *last == node => before.end = layers.end,
            _ => ranges.push((node, layers)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Six layers of 12 bytes. Each node is given as its bytes held per layer and its free bytes.
    fn check(disks: &[(u64, u64)]) -> Vec<(u64, Range<u16>)> {
        let disk = |&(held, free_bytes): &(u64, u64)| Capacity {
            missing_bytes: vec![12 - held; 6],
            held_bytes: 6 * held,
            free_bytes,
        };
        let nodes: Vec<_> = (1..).map(NodeId).zip(disks.iter().map(disk)).collect();
        divide(&nodes, 6, &|_| true).into_iter().map(|(node, layers)| (node.0, layers)).collect()
    }

    #[test]
    fn the_first_node_with_every_layer_on_disk_trains_alone() {
        assert_eq!(check(&[(6, 99), (12, 0), (12, 0)]), [(2, 0..6)]);
    }

    #[test]
    fn layers_are_divided_by_stored_bytes_unless_a_disk_is_too_small() {
        assert_eq!(check(&[(8, 99), (4, 99)]), [(1, 0..4), (2, 4..6)]);
        assert_eq!(check(&[(8, 5), (4, 99)]), [(1, 0..1), (2, 1..6)]);
        assert_eq!(check(&[(8, 99), (4, 0)]), [(1, 0..6)]);
        assert_eq!(check(&[(8, 0), (4, 0)]), [(1, 0..4), (2, 4..6)], "they may be able to discard");
        assert_eq!(check(&[(0, 0)]), [(1, 0..6)]);
    }

    #[test]
    fn nodes_get_the_layers_that_they_already_store() {
        let disk = |missing: [u64; 4]| Capacity { missing_bytes: missing.into(), held_bytes: 20, free_bytes: 99 };
        let nodes = [(NodeId(1), disk([9, 9, 1, 1])), (NodeId(2), disk([1, 1, 9, 9]))];
        assert_eq!(divide(&nodes, 4, &|_| true), [(NodeId(2), 0..2), (NodeId(1), 2..4)]);
        assert_eq!(divide(&nodes, 4, &|layer| layer < 2), [(NodeId(2), 0..1), (NodeId(1), 1..4)]);
    }

    #[test]
    fn neighbouring_devices_of_a_node_become_one_stage() {
        let (a, b) = (NodeId(1), NodeId(2));
        assert_eq!(join([(a, 0..1), (a, 1..3), (b, 3..4), (a, 4..6)]), [(a, 0..3), (b, 3..4), (a, 4..6)]);
    }
}
