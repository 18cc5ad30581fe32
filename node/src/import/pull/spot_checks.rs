//! Chooses which of the helpers' parts are spot-checked, by comparing one chunk with the cloud. Does no I/O.
//!
//! Invariant: for any random outcome, a pull's checks read at most a fixed fraction of the checkpoint, or one chunk if
//! that is more.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use coel_store::CHUNK_BYTES;
use rand::{Rng, RngExt};

/// One in this many parts is checked. It also bounds the checked fraction of the bytes.
const SAMPLED: u32 = 32;
const CHUNK: u64 = CHUNK_BYTES as u64;

/// The bytes that the checks of one pull may still read.
pub(super) struct SpotChecks(AtomicU64);

impl SpotChecks {
    /// The budget for a checkpoint of this size.
    pub fn of(bytes: u64) -> Self {
        Self((bytes / u64::from(SAMPLED)).max(CHUNK).into())
    }

    /// Randomly decides whether to check a part of this size, and charges the budget if so.
    pub fn draw(&self, bytes: u64, rng: &mut impl Rng) -> bool {
        let spend = |left: u64| left.checked_sub(bytes.min(CHUNK));
        rng.random_ratio(1, SAMPLED) && self.0.try_update(Relaxed, Relaxed, spend).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    #[test]
    fn spot_checks_never_exceed_their_budget() {
        let mut rng = SmallRng::seed_from_u64(1);
        for (parts, most) in [(8, 1), (128, 4)] {
            let checked = (0..1000).map(|_| {
                let checks = SpotChecks::of(parts * CHUNK);
                (0..parts).filter(|_| checks.draw(CHUNK, &mut rng)).count()
            });
            assert_eq!(checked.max(), Some(most));
        }
    }
}
