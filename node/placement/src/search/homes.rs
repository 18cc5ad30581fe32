//! Which experts each home keeps, so that its tokens need few others.
//!
//! Owns [`spread`]. The KV cache is at the home, so a layer costs a round trip as soon as one chosen expert is elsewhere, and little more
//! if all are. So it pays to keep some layers whole, and different homes different ones. Homes choose in turn: each gives up what its own
//! tokens miss least. What too few others keep has a price, which rises from turn to turn until every expert is held often enough.
//! Where each expert may be held only once, a duplicate costs that price instead, so the home that needs it least gives it up.
//!
//! Invariants: no home keeps more bytes than it has room for; the same input gives the same result. It is a heuristic; how close it comes is
//! in docs/design/placement.md. It does not know what a move costs beyond a preference for what a home has already, nor at which
//! precision an expert is held: it sees bytes.

use std::cmp::Reverse;

use super::layer_order::{LayerOrder, LayerUse, choose};
use crate::plan::Kept;

/// A node whose own tokens need experts, and what it has room for.
#[derive(Debug)]
pub(crate) struct Home<'a> {
    /// Bytes of experts.
    pub room_bytes: u64,
    /// For each layer the experts that some tokens chose, `[tokens, experts per token]`.
    pub routes: &'a [Vec<u16>],
    /// Seconds that a layer takes by how many of a token's experts are elsewhere, `[experts per token + 1]`.
    pub layer_s: Vec<f64>,
    /// What it has now, `[layers][experts]`.
    pub has: Vec<Vec<bool>>,
    /// What it must keep, `[layers][experts]`. It has to fit.
    pub pinned: Option<&'a [Vec<bool>]>,
    /// Whether others are to ask it. What another one keeps is there in case a host dies.
    pub is_host: bool,
}

/// The first price of an expert that too few keep, over the seconds of a remote layer; by how much it rises, and how often.
const PRICE_FIRST: f64 = 0.0005;
const PRICE_RISES: f64 = 2.0;
const PRICES: usize = 18;
/// Share of a remote layer's time that a layer must save to be fetched in the place of one that the home has.
const STAYS: f64 = 0.1;
/// The cost of giving up a pinned expert, in remote layers. It exceeds the highest price.
const PINNED: f64 = 1e5;

/// Chooses what each home keeps. `bytes` are those of every expert, `copies` how many homes shall keep it, a host among them, both
/// `[layers][experts]`; `cost` judges a whole choice, and the least is taken. `None` where no choice is found in which every expert is kept as
/// often as wanted. If `exclusive`, no expert is kept twice.
pub(crate) fn spread(
    homes: &[Home<'_>],
    bytes: &[Vec<u64>],
    copies: &[Vec<usize>],
    exclusive: bool,
    cost: impl Fn(&Kept) -> f64,
) -> Option<Kept> {
    let mut turns: Vec<usize> = (0..homes.len()).collect();
    turns.sort_by_key(|&home| (Reverse(homes[home].room_bytes), home));
    let slowest = homes.iter().flat_map(|home| home.layer_s.iter().copied()).fold(0.0, f64::max);
    let mut layers: Vec<Vec<Layer<'_>>> = homes.iter().map(|home| Layer::all(home, bytes, slowest)).collect();
    let mut best: Option<(f64, Kept)> = None;
    let mut price = PRICE_FIRST * slowest;
    let nothing = bytes.iter().map(|layer| vec![false; layer.len()]).collect::<Vec<_>>();
    let mut kept: Kept = vec![nothing; homes.len()];
    let mut held: Vec<Vec<usize>> = bytes.iter().map(|layer| vec![0; layer.len()]).collect();
    let mut hosted = held.clone();
    for _ in 0..PRICES {
        for &home in &turns {
            let is_host = homes[home].is_host;
            count(&mut held, &kept[home], |held| *held -= 1);
            if is_host {
                count(&mut hosted, &kept[home], |hosted| *hosted -= 1);
            }
            for (at, layer) in layers[home].iter_mut().enumerate() {
                let missing = held[at].iter().zip(&hosted[at]).zip(&copies[at]).map(|((&held, &hosted), &copies)| {
                    if exclusive && (hosted > 0 || !is_host) {
                        return -price;
                    }
                    // A host has to be among those that keep it.
                    let missing = if is_host {
                        copies.saturating_sub(held).max(usize::from(hosted == 0))
                    } else {
                        copies.saturating_sub(held.max(1))
                    };
                    price * missing as f64
                });
                layer.put_in_order(&bytes[at], missing.collect());
            }
            kept[home] = choose(layers[home].iter().map(|layer| &layer.order), homes[home].room_bytes);
            count(&mut held, &kept[home], |held| *held += 1);
            if is_host {
                count(&mut hosted, &kept[home], |hosted| *hosted += 1);
            }
        }
        let mut each = held.iter().flatten().zip(hosted.iter().flatten()).zip(copies.iter().flatten());
        let is_enough =
            each.all(|((held, hosted), wanted)| held >= wanted && *hosted > 0 && (*held == 1 || !exclusive));
        if is_enough {
            // A higher price serves coverage, which is there.
            if best.as_ref().is_some_and(|(_, best)| *best == kept) {
                break;
            }
            let cost = cost(&kept);
            if best.as_ref().is_some_and(|(least, _)| cost >= *least) {
                break;
            }
            best = Some((cost, kept.clone()));
        }
        price *= PRICE_RISES;
    }
    best.map(|(_, kept)| kept)
}

fn count(held: &mut [Vec<usize>], kept: &[Vec<bool>], change: impl Fn(&mut usize)) {
    let each = held.iter_mut().flatten().zip(kept.iter().flatten());
    each.filter(|(_, kept)| **kept).for_each(|(held, _)| change(held));
}

/// A layer at one home, in the order that was found last.
struct Layer<'a> {
    used: LayerUse<'a>,
    /// What giving up each expert costs because it is here already, or pinned.
    stays: Vec<f64>,
    /// What each expert cost beyond that when the order was made.
    missing: Vec<f64>,
    order: LayerOrder,
}

impl<'a> Layer<'a> {
    fn all(home: &Home<'a>, bytes: &[Vec<u64>], slowest: f64) -> Vec<Self> {
        let each = home.routes.iter().zip(bytes).zip(&home.has);
        let layer = |((routes, bytes), has): ((&'a Vec<u16>, &Vec<u64>), &Vec<bool>)| {
            let used = LayerUse::new(routes, &home.layer_s, bytes.len());
            let stays = STAYS * slowest / bytes.len() as f64;
            let stays = has.iter().map(|has| if *has { stays } else { 0.0 }).collect();
            Self { used, stays, missing: Vec::new(), order: LayerOrder::default() }
        };
        let mut layers: Vec<Self> = each.map(layer).collect();
        let stays = layers.iter_mut().flat_map(|layer| &mut layer.stays);
        let pinned = stays.zip(home.pinned.into_iter().flatten().flatten()).filter(|(_, pinned)| **pinned);
        pinned.for_each(|(stays, _)| *stays = PINNED * slowest);
        layers
    }

    /// Makes the order anew where what others keep has changed.
    fn put_in_order(&mut self, bytes: &[u64], missing: Vec<f64>) {
        if missing != self.missing {
            let harm = missing.iter().zip(&self.stays).map(|(missing, stays)| missing + stays).collect();
            (self.order, self.missing) = (LayerOrder::new(&self.used, bytes, harm), missing);
        }
    }
}
