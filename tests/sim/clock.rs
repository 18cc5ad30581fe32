//! A machine's wall clock, which can be wrong and can jump at any time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use coel_store::simulation::Simulation;

/// The true time at the start of a simulation, in milliseconds since the Unix epoch.
const BEGINNING_MS: i64 = 1_700_000_000_000;

/// A clock; cloning the handle is cheap.
#[derive(Clone)]
pub struct WallClock {
    simulation: Simulation,
    wrong_by_ms: Arc<AtomicI64>,
}

impl WallClock {
    pub fn new(simulation: &Simulation) -> Self {
        Self { simulation: simulation.clone(), wrong_by_ms: Arc::default() }
    }

    /// The clock's reading, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        let elapsed = self.simulation.elapsed().as_millis() as i64;
        (BEGINNING_MS + elapsed + self.wrong_by_ms.load(Ordering::Relaxed)) as u64
    }

    /// Sets its offset from the true time.
    pub fn set(&self, wrong_by_ms: i64) {
        self.wrong_by_ms.store(wrong_by_ms, Ordering::Relaxed);
    }
}
