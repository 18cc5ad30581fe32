//! Which parts that members pulled have a chunk compared with the cloud.
//!
//! Owns [`SpotChecks`]. The invariant: however the draws fall, the checks of a pull read no more than a fixed share of the checkpoint, or one
//! chunk. It reads nothing itself.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use coel_store::CHUNK_BYTES;
use rand::Rng;

/// One of so many parts is checked, and at most one of so many bytes.
const SAMPLED: u32 = 32;
const CHUNK: u64 = CHUNK_BYTES as u64;

/// The bytes that the checks of one pull may still read.
pub(super) struct SpotChecks(AtomicU64);

impl SpotChecks {
    /// For a checkpoint of so many bytes.
    pub fn of(bytes: u64) -> Self {
        Self((bytes / u64::from(SAMPLED)).max(CHUNK).into())
    }

    /// Whether a part of so many bytes is checked.
    pub fn draw(&self, bytes: u64, rng: &mut impl Rng) -> bool {
        let spend = |left: u64| left.checked_sub(bytes.min(CHUNK));
        rng.random_ratio(1, SAMPLED) && self.0.fetch_update(Relaxed, Relaxed, spend).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    #[test]
    fn no_luck_makes_the_checks_read_more_than_their_share() {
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
