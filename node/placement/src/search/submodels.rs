//! The CoEL paper's sub-models: a partition of the experts that keeps a token's path from layer to layer on one node.
//!
//! Owns [`partition`]. Two experts of adjacent layers are linked by the number of sampled tokens that chose both. Each
//! node gets a share of every layer in proportion to its memory. Experts of a layer are then swapped between nodes for
//! as long as that keeps more of those transitions within a node. A token's home counts as one more neighbor of each
//! expert that it chose, which puts a sub-model on the node that uses it.
//!
//! Invariants: every expert is in exactly one sub-model; each sub-model fits its node; the same input gives the same
//! result. The result is a local optimum. [`arrange`](super::arrange) adds replicas and predicts the speed.

use crate::plan::Kept;
use crate::usage::traffic::Traffic;

/// The maximum number of sweeps over all layers, after the first pass in each direction.
const SWEEPS_MAX: usize = 8;
/// A swap that gains less than this is rounding error. One token of one home counts about 1/256.
const GAIN_MIN: f64 = 1e-9;

/// A node: the memory for its sub-model, and the tokens that it decoded as a home.
pub(crate) struct SubmodelHost<'a> {
    /// 0 if it is to get no sub-model.
    pub room_bytes: u64,
    pub traffic: Option<&'a Traffic>,
    /// The weight of its tokens.
    pub weight: f64,
}

/// One sub-model for each of the `parts`, for experts of these `bytes`, `[layers][experts]`. `None` if they do not fit.
pub(crate) fn partition(parts: &[SubmodelHost<'_>], bytes: &[Vec<u64>]) -> Option<Kept> {
    let samples = parts.iter().enumerate().filter_map(|(home, part)| {
        let traffic = part.traffic?;
        let chosen = traffic.experts_per_token();
        let routes = traffic.routes().map(Vec::as_slice).collect();
        Some(Sample { home, weight: part.weight, chosen, routes })
    });
    let mut search = Partitioner { samples: samples.collect(), parts: parts.len(), bytes, owners: deal(parts, bytes)? };
    let layers = 0..bytes.len();
    let previous = |layer: usize| layer.checked_sub(1);
    let next = |layer: usize| Some(layer + 1).filter(|next| *next < bytes.len());
    // The first two passes consider only the neighboring layer that is already grouped. The other neighbor would bias
    // the result towards the arbitrary initial assignment.
    for layer in layers.clone() {
        search.regroup(layer, [previous(layer), None]);
    }
    for layer in layers.clone().rev().skip(1) {
        search.regroup(layer, [next(layer), None]);
    }
    for _ in 0..SWEEPS_MAX {
        let mut has_changed = false;
        for layer in layers.clone() {
            has_changed |= search.regroup(layer, [previous(layer), next(layer)]);
        }
        if !has_changed {
            break;
        }
    }
    let owned = |part| search.owners.iter().map(|layer| layer.iter().map(|owner| *owner == part).collect()).collect();
    Some((0..parts.len()).map(owned).collect())
}

/// Assigns the experts to parts in proportion to memory. Returns each expert's part, `[layers][experts]`.
fn deal(parts: &[SubmodelHost<'_>], bytes: &[Vec<u64>]) -> Option<Vec<Vec<usize>>> {
    let total: u64 = bytes.iter().flatten().sum();
    let rooms: Vec<u64> = parts.iter().map(|part| part.room_bytes.min(total)).collect();
    let mut used = vec![0; parts.len()];
    // Each expert goes to the part that is then the least full.
    let mut owner = |&bytes: &u64| {
        let fill = |part: usize| (used[part] + bytes) as f64 / rooms[part] as f64;
        let fitting = (0..parts.len()).filter(|&part| rooms[part] > 0 && used[part] + bytes <= rooms[part]);
        let part = fitting.min_by(|&a, &b| fill(a).total_cmp(&fill(b)))?;
        used[part] += bytes;
        Some(part)
    };
    bytes.iter().map(|layer| layer.iter().map(&mut owner).collect()).collect()
}

/// One home's sampled tokens.
struct Sample<'a> {
    home: usize,
    weight: f64,
    /// Experts that a token chooses in a layer.
    chosen: usize,
    /// `[layers]` of `[tokens, chosen]`.
    routes: Vec<&'a [u16]>,
}

struct Partitioner<'a> {
    samples: Vec<Sample<'a>>,
    parts: usize,
    bytes: &'a [Vec<u64>],
    /// The part of each expert, `[layers][experts]`.
    owners: Vec<Vec<usize>>,
}

impl Partitioner<'_> {
    /// Swaps equally large experts of `layer` between parts until no swap improves affinity. Returns whether any were
    /// swapped.
    fn regroup(&mut self, layer: usize, neighbors: [Option<usize>; 2]) -> bool {
        let affinity = self.affinity(layer, neighbors);
        let owners = &mut self.owners[layer];
        let bytes = &self.bytes[layer];
        let mut changed = false;
        loop {
            let mut swapped = false;
            for a in 0..owners.len() {
                for b in a + 1..owners.len() {
                    let gain = |expert: usize, other: usize| {
                        affinity[expert][owners[other]] - affinity[expert][owners[expert]]
                    };
                    if bytes[a] == bytes[b] && gain(a, b) + gain(b, a) > GAIN_MIN {
                        owners.swap(a, b);
                        swapped = true;
                    }
                }
            }
            if !swapped {
                return changed;
            }
            changed = true;
        }
    }

    /// Transitions between each expert of `layer` and each part's experts in the `neighbors` layers,
    /// `[experts][parts]`.
    fn affinity(&self, layer: usize, neighbors: [Option<usize>; 2]) -> Vec<Vec<f64>> {
        let mut affinity = vec![vec![0.0; self.parts]; self.owners[layer].len()];
        // The weight of one token's links to each part.
        let mut links = vec![0.0; self.parts];
        for Sample { home, weight, chosen, routes } in &self.samples {
            let tokens = routes[layer].chunks_exact(*chosen);
            let weight = weight / tokens.len() as f64;
            for (token, experts) in tokens.enumerate() {
                links.fill(0.0);
                links[*home] = weight;
                for other in neighbors.into_iter().flatten() {
                    // A peer's sample may have fewer tokens in one layer than in another.
                    let linked = routes[other].get(token * chosen..(token + 1) * chosen).unwrap_or_default();
                    linked.iter().for_each(|&expert| links[self.owners[other][usize::from(expert)]] += weight);
                }
                for &expert in experts {
                    affinity[usize::from(expert)].iter_mut().zip(&links).for_each(|(sum, link)| *sum += link);
                }
            }
        }
        affinity
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::seq::{IndexedRandom, SliceRandom};
    use rand::{RngExt, SeedableRng};

    use super::*;

    const LAYERS: usize = 8;
    const EXPERTS: usize = 24;
    const GROUPS: usize = 3;

    /// Random groups, `[layers]` of `[groups, experts]`, and tokens that choose within their own group in nine layers
    /// out of ten.
    fn planted(seed: u64) -> (Vec<Vec<u16>>, Traffic) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut groups = vec![(0..EXPERTS as u16).collect::<Vec<_>>(); LAYERS];
        groups.iter_mut().for_each(|layer| layer.shuffle(&mut random));
        let mut routes = vec![Vec::new(); LAYERS];
        for token in 0..256 {
            for (routes, layer) in routes.iter_mut().zip(&groups) {
                let own = &layer[token % GROUPS * (EXPERTS / GROUPS)..][..EXPERTS / GROUPS];
                let among = if random.random_bool(0.9) { own } else { layer };
                routes.extend(among.sample(&mut random, 2));
            }
        }
        (groups, Traffic::seen(2, (0..).zip(routes).collect()))
    }

    fn parts<'a>(rooms: &[u64], traffic: &'a Traffic) -> Vec<SubmodelHost<'a>> {
        rooms.iter().map(|&room_bytes| SubmodelHost { room_bytes, traffic: Some(traffic), weight: 1.0 }).collect()
    }

    /// All homes have the same tokens and all experts are equally popular, so only transitions reveal the groups.
    #[test]
    fn planted_groups_are_recovered() {
        for seed in crate::tests::seeds(20) {
            let (groups, traffic) = planted(seed);
            let found = partition(&parts(&[64; GROUPS], &traffic), &vec![vec![1; EXPERTS]; LAYERS]).unwrap();
            let members = |group: usize| -> Vec<Vec<bool>> {
                let each = groups.iter().map(|layer| &layer[group * (EXPERTS / GROUPS)..][..EXPERTS / GROUPS]);
                each.map(|own| (0..EXPERTS as u16).map(|expert| own.contains(&expert)).collect()).collect()
            };
            let planted: BTreeSet<_> = (0..GROUPS).map(members).collect();
            assert!(planted == found.into_iter().collect(), "seed {seed}");
        }
    }

    #[test]
    fn submodels_are_disjoint_and_fit_their_nodes() {
        let (_, traffic) = planted(0);
        let bytes = vec![(0..EXPERTS as u64).map(|expert| 1 + expert % 2).collect::<Vec<_>>(); LAYERS];
        let rooms = [50, 0, 100, 150];
        let found = partition(&parts(&rooms, &traffic), &bytes).unwrap();
        for (submodel, room) in found.iter().zip(rooms) {
            let held = submodel.iter().flatten().zip(bytes.iter().flatten()).filter(|(held, _)| **held);
            assert!(held.map(|(_, bytes)| bytes).sum::<u64>() <= room);
        }
        let owners = |at: usize| found.iter().filter(|submodel| submodel[at / EXPERTS][at % EXPERTS]).count();
        assert!((0..LAYERS * EXPERTS).all(|at| owners(at) == 1));
        assert_eq!(partition(&parts(&[100, 187], &traffic), &bytes), None, "the experts take 288 bytes");
    }

    #[test]
    fn layers_of_a_sample_may_differ_in_length() {
        let traffic = Traffic::seen(1, [(0, vec![0, 0, 0, 1]), (1, vec![1])].into());
        let found = partition(&parts(&[2, 2], &traffic), &[vec![1; 2], vec![1; 2]]).unwrap();
        assert_eq!(found[0][0][0], found[0][1][1], "the one known transition stays within a node");
    }
}
