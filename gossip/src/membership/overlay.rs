//! Selects this node's neighbours: the members that it stays connected to, monitors and gossips with.
//!
//! A small mesh is fully connected. In a larger one the members form two rings, each ordered by a different hash of
//! their ids, and a node's neighbours are adjacent to it in a ring. Two such rings form an expander: an update reaches
//! 512 members in at most twelve hops, and most members would have to fail at once to isolate another (Law and Siu,
//! "Distributed construction of random expander networks"; Rapid monitors its members in the same way).
//!
//! Nodes that agree on the members and on which are down compute the same edges, so no negotiation is needed. A node
//! has up to four live neighbours at any mesh size. Connections and failure detection are handled elsewhere.

use std::collections::BTreeSet;

use libp2p::PeerId;

use super::hash::{mix, tag};

/// Largest mesh that is fully connected. Up to this size, every pair's RTT is known before experts are placed, and
/// every node monitors all others directly.
pub const FULL_MAX: usize = 16;
/// Number of rings in a larger mesh.
const RINGS: u64 = 2;

/// A member's presumed state, for neighbour selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stance {
    /// Alive, or not known to be otherwise.
    There,
    /// Reported alive by others, but unreachable from this node.
    Doubtful,
    Gone,
}

/// The rings as one member sees them.
#[derive(Debug, Default)]
pub struct Overlay {
    members: BTreeSet<PeerId>,
    /// Per ring, the other members in order, starting after this node. Empty in a small mesh.
    rings: Vec<Vec<PeerId>>,
}

impl Overlay {
    /// `members` must not include `me`.
    pub fn new(me: PeerId, members: BTreeSet<PeerId>) -> Overlay {
        let place = |ring: u64, peer: &PeerId| mix(mix(u64::from(tag(peer))) ^ ring);
        let ring = |ring: u64| {
            let own = place(ring, &me);
            let mut others: Vec<PeerId> = members.iter().copied().collect();
            others.sort_by_cached_key(|peer| (place(ring, peer).wrapping_sub(own), *peer));
            others
        };
        let rings = if members.len() < FULL_MAX { Vec::new() } else { (1..=RINGS).map(ring).collect() };
        Overlay { members, rings }
    }

    /// Whether the mesh is fully connected.
    pub(crate) fn is_full(&self) -> bool {
        self.rings.is_empty()
    }

    /// The nearest live member in each direction of each ring.
    ///
    /// The adjacent member is included even if it is down, so that its return or a healed partition is noticed. The
    /// first doubtful member before the live one is included too.
    pub fn neighbours(&self, stance: impl Fn(&PeerId) -> Stance) -> BTreeSet<PeerId> {
        if self.is_full() {
            return self.members.clone();
        }
        let mut neighbours = BTreeSet::new();
        let mut walk = |side: &mut dyn Iterator<Item = &PeerId>| {
            let mut has_doubtful = false;
            for (index, peer) in side.enumerate() {
                let is_adjacent = index == 0;
                match stance(peer) {
                    Stance::There => {
                        neighbours.insert(*peer);
                        break;
                    }
                    Stance::Doubtful if !has_doubtful => {
                        has_doubtful = true;
                        neighbours.insert(*peer);
                    }
                    Stance::Gone if is_adjacent => {
                        neighbours.insert(*peer);
                    }
                    Stance::Doubtful | Stance::Gone => {}
                }
            }
        };
        for ring in &self.rings {
            walk(&mut ring.iter());
            walk(&mut ring.iter().rev());
        }
        neighbours
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn peers(count: usize) -> BTreeSet<PeerId> {
        (0..count)
            .map(|nth| {
                crate::Identity::from_seed([nth as u8, (nth >> 8) as u8].repeat(16).try_into().expect("32")).peer_id()
            })
            .collect()
    }

    fn neighbours(all: &BTreeSet<PeerId>, dead: &BTreeSet<PeerId>) -> BTreeMap<PeerId, BTreeSet<PeerId>> {
        let of = |me: &PeerId| {
            let others = all.iter().copied().filter(|peer| peer != me).collect();
            let stance = |peer: &PeerId| if dead.contains(peer) { Stance::Gone } else { Stance::There };
            Overlay::new(*me, others).neighbours(stance)
        };
        all.difference(dead).map(|me| (*me, of(me))).collect()
    }

    /// Maximum number of hops from the first member. `None` if the graph is disconnected.
    fn depth(edges: &BTreeMap<PeerId, BTreeSet<PeerId>>) -> Option<usize> {
        let mut reached: BTreeSet<PeerId> = edges.keys().take(1).copied().collect();
        for steps in 0..edges.len() {
            let next: BTreeSet<PeerId> =
                reached.iter().flat_map(|peer| &edges[peer]).copied().filter(|peer| edges.contains_key(peer)).collect();
            if next.is_subset(&reached) {
                return (reached.len() == edges.len()).then_some(steps);
            }
            reached.extend(next);
        }
        None
    }

    #[test]
    fn a_small_mesh_is_fully_connected_and_a_large_one_has_degree_four() {
        let small = neighbours(&peers(FULL_MAX), &BTreeSet::new());
        assert!(small.values().all(|of| of.len() == FULL_MAX - 1));
        for size in [FULL_MAX + 1, 100, 512] {
            let edges = neighbours(&peers(size), &BTreeSet::new());
            assert!(edges.values().all(|of| (2..=4).contains(&of.len())));
            for (me, of) in &edges {
                assert!(of.iter().all(|other| edges[other].contains(me)), "neighbourhood is symmetric");
            }
            assert!(depth(&edges).expect("connected") <= 12);
        }
    }

    #[test]
    fn live_members_stay_connected_after_failures() {
        let all = peers(200);
        for dead in [1, 50, 100, 190] {
            let dead: BTreeSet<PeerId> = all.iter().copied().take(dead).collect();
            let edges = neighbours(&all, &dead);
            assert!(depth(&edges).is_some(), "{} dead", dead.len());
            assert!(edges.values().all(|of| of.len() <= 8));
        }
    }
}
