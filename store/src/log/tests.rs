//! Single-node tests of the log: openraft's storage suite, encodings, power cuts, corruption, replay and status.

mod damage;
mod encodings;
mod follow;
mod power_cut;
mod reader;
mod replay;
mod suite;

/// `base` plus `COEL_SEED`, which varies the injected faults.
fn seed(base: u64) -> u64 {
    base + std::env::var("COEL_SEED").map_or(0, |seed| seed.parse::<u64>().expect("COEL_SEED is a number"))
}
