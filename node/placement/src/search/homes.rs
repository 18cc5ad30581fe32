//! Chooses the experts that each home keeps, to minimize its remote calls.
//!
//! The KV cache is at the home, so a layer costs a round trip if one selected expert is remote, and little more if all
//! are. It therefore pays to keep whole layers, and different ones on different homes. In [`spread`], homes choose in
//! turn, each dropping the experts that its own tokens need least. Dropping an under-replicated expert has a price,
//! which rises each round until every expert has enough replicas. If only one replica is allowed, keeping a duplicate
//! has that price too, so the home that needs the expert least drops it.
//!
//! Invariants: no home exceeds its budget; the result is deterministic. It is a heuristic; see docs/design/placement.md
//! for results. It sees only bytes, not precisions, and models the cost of a move only as a preference for the current
//! replicas.

use std::cmp::Reverse;

use super::layer_order::{LayerOrder, LayerUse, choose};
use crate::plan::Kept;

/// A home's traffic and budget.
#[derive(Debug)]
pub(crate) struct Home<'a> {
    /// Its memory for experts.
    pub room_bytes: u64,
    /// Its sampled selections in each layer, `[tokens, experts per token]`.
    pub routes: &'a [Vec<u16>],
    /// Seconds per layer, indexed by the number of remote experts, `[experts per token + 1]`.
    pub layer_s: Vec<f64>,
    /// The experts that it holds now, `[layers][experts]`.
    pub has: Vec<Vec<bool>>,
    /// The experts that it must keep, `[layers][experts]`. They must fit.
    pub pinned: Option<&'a [Vec<bool>]>,
    /// Whether other homes call it. If not, its replicas serve other homes only after a host fails.
    pub is_host: bool,
}

/// The initial price of an under-replicated expert as a fraction of a remote layer's time, its growth factor, and the
/// number of rounds.
const PRICE_INITIAL: f64 = 0.0005;
const PRICE_GROWTH: f64 = 2.0;
const PRICE_ROUNDS: usize = 18;
/// The bonus for keeping a layer that the home already holds, as a fraction of a remote layer's time.
const KEEP_BONUS: f64 = 0.1;
/// The cost of dropping a pinned expert, as a multiple of a remote layer's time. It exceeds the highest price.
const PINNED_COST: f64 = 1e5;

/// Chooses the experts that each home keeps, minimizing `cost`. `bytes` has each expert's size and `copies` its
/// required replicas, of which one must be on a host; both are `[layers][experts]`. If `exclusive`, no expert is kept
/// twice. `None` if no choice with enough replicas is found.
pub(crate) fn spread(
    homes: &[Home<'_>],
    bytes: &[Vec<u64>],
    copies: &[Vec<usize>],
    exclusive: bool,
    cost: impl Fn(&Kept) -> f64,
) -> Option<Kept> {
    let mut turns: Vec<usize> = (0..homes.len()).collect();
    turns.sort_by_key(|&home| (Reverse(homes[home].room_bytes), home));
    let remote_layer_s = homes.iter().flat_map(|home| home.layer_s.iter().copied()).fold(0.0, f64::max);
    let mut layers: Vec<Vec<Layer<'_>>> = homes.iter().map(|home| Layer::all(home, bytes, remote_layer_s)).collect();
    let mut best: Option<(f64, Kept)> = None;
    let mut price = PRICE_INITIAL * remote_layer_s;
    let nothing = bytes.iter().map(|layer| vec![false; layer.len()]).collect::<Vec<_>>();
    let mut kept: Kept = vec![nothing; homes.len()];
    // The number of replicas of each expert: on all homes, and on hosts.
    let mut held: Vec<Vec<usize>> = bytes.iter().map(|layer| vec![0; layer.len()]).collect();
    let mut hosted = held.clone();
    for _ in 0..PRICE_ROUNDS {
        for &home in &turns {
            let is_host = homes[home].is_host;
            // Take this home's replicas out of the counts while it chooses again.
            count(&mut held, &kept[home], |held| *held -= 1);
            if is_host {
                count(&mut hosted, &kept[home], |hosted| *hosted -= 1);
            }
            for (at, layer) in layers[home].iter_mut().enumerate() {
                let prices = held[at].iter().zip(&hosted[at]).zip(&copies[at]).map(|((&held, &hosted), &copies)| {
                    // The only replica belongs on one host. A negative price rewards dropping any other.
                    let is_surplus = exclusive && (hosted > 0 || !is_host);
                    if is_surplus {
                        return -price;
                    }
                    // At least one replica must be on a host.
                    let missing = if is_host {
                        copies.saturating_sub(held).max(usize::from(hosted == 0))
                    } else {
                        copies.saturating_sub(held.max(1))
                    };
                    price * missing as f64
                });
                layer.reorder(&bytes[at], prices.collect());
            }
            kept[home] = choose(layers[home].iter().map(|layer| &layer.order), homes[home].room_bytes);
            count(&mut held, &kept[home], |held| *held += 1);
            if is_host {
                count(&mut hosted, &kept[home], |hosted| *hosted += 1);
            }
        }
        let mut counts = held.iter().flatten().zip(hosted.iter().flatten()).zip(copies.iter().flatten());
        let is_enough = counts.all(|((held, hosted), wanted)| {
            let is_forbidden_duplicate = exclusive && *held > 1;
            held >= wanted && *hosted > 0 && !is_forbidden_duplicate
        });
        if is_enough {
            // Coverage is reached, so continue only while the cost falls.
            if best.as_ref().is_some_and(|(_, best)| *best == kept) {
                break;
            }
            let cost = cost(&kept);
            if best.as_ref().is_some_and(|(least, _)| cost >= *least) {
                break;
            }
            best = Some((cost, kept.clone()));
        }
        price *= PRICE_GROWTH;
    }
    best.map(|(_, kept)| kept)
}

/// Applies `change` to the replica count of each expert that is `kept`.
fn count(held: &mut [Vec<usize>], kept: &[Vec<bool>], change: impl Fn(&mut usize)) {
    for (replicas, is_kept) in held.iter_mut().flatten().zip(kept.iter().flatten()) {
        if *is_kept {
            change(replicas);
        }
    }
}

/// One layer at one home, with its cached eviction order.
struct Layer<'a> {
    used: LayerUse<'a>,
    /// The extra cost of dropping each expert that the home already holds, or that is pinned to it.
    drop_costs: Vec<f64>,
    /// The coverage prices from which `order` was computed.
    prices: Vec<f64>,
    order: LayerOrder,
}

impl<'a> Layer<'a> {
    fn all(home: &Home<'a>, bytes: &[Vec<u64>], remote_layer_s: f64) -> Vec<Self> {
        let each = home.routes.iter().zip(bytes).zip(&home.has);
        let layer = |((routes, bytes), has): ((&'a Vec<u16>, &Vec<u64>), &Vec<bool>)| {
            let used = LayerUse::new(routes, &home.layer_s, bytes.len());
            let bonus = KEEP_BONUS * remote_layer_s / bytes.len() as f64;
            let drop_costs = has.iter().map(|has| if *has { bonus } else { 0.0 }).collect();
            Self { used, drop_costs, prices: Vec::new(), order: LayerOrder::default() }
        };
        let mut layers: Vec<Self> = each.map(layer).collect();
        if let Some(pinned) = home.pinned {
            let drop_costs = layers.iter_mut().flat_map(|layer| &mut layer.drop_costs);
            for (cost, is_pinned) in drop_costs.zip(pinned.iter().flatten()) {
                if *is_pinned {
                    *cost = PINNED_COST * remote_layer_s;
                }
            }
        }
        layers
    }

    /// Recomputes the order if the coverage prices have changed.
    fn reorder(&mut self, bytes: &[u64], prices: Vec<f64>) {
        if prices != self.prices {
            let harm = prices.iter().zip(&self.drop_costs).map(|(price, cost)| price + cost).collect();
            self.order = LayerOrder::new(&self.used, bytes, harm);
            self.prices = prices;
        }
    }
}
