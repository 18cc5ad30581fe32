//! The log without a network: openraft's own suite for the store under it, power cuts, and what it tells of itself.

mod damage;
mod follow;
mod power_cut;
mod replay;
mod suite;

/// `base` plus `COEL_SEED`, which selects other faults.
fn seed(base: u64) -> u64 {
    base + std::env::var("COEL_SEED").map_or(0, |seed| seed.parse::<u64>().expect("COEL_SEED is a number"))
}
