//! A synthetic load model: occasional requests, memory changes and measurement noise.

use std::time::Duration;

use coel_gossip::Status;
use rand::RngExt;
use rand::rngs::SmallRng;

/// Sampling interval.
pub const STEP: Duration = Duration::from_millis(250);
/// Mean time between requests to a member, and mean request duration.
const IDLE_S: f64 = 60.0;
const BUSY_S: f64 = 15.0;
/// Mean time between changes of a member's memory use.
const MEMORY_S: f64 = 300.0;
/// Maximum measurement error in either direction, in 255ths.
const NOISE: i16 = 2;

/// The true load of one member.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    memory: u8,
    compute: u8,
}

impl Load {
    pub fn new(rng: &mut SmallRng) -> Load {
        Load { memory: rng.random(), compute: 250 }
    }

    /// Advances by one step and returns a noisy sample.
    pub fn step(&mut self, rng: &mut SmallRng) -> Status {
        let happens = |every_s: f64, rng: &mut SmallRng| rng.random_bool(STEP.as_secs_f64() / every_s);
        if happens(MEMORY_S, rng) {
            self.memory = rng.random();
        }
        let is_busy = self.compute < 250;
        if happens(if is_busy { BUSY_S } else { IDLE_S }, rng) {
            self.compute = if is_busy { 250 } else { rng.random_range(0..200) };
        }
        let noise = rng.random_range(-NOISE..=NOISE);
        Status { memory: self.memory, compute: self.compute.saturating_add_signed(noise as i8) }
    }
}
