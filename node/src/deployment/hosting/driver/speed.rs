//! Runs the benchmarks of a model's devices.

use std::time::{Duration, Instant};

use coel_model::internal::benchmark_wait_share;
use coel_model::serve::engine::EngineError;
use tokio::sync::Mutex;

use super::super::benchmark::Benchmark;
use super::{Driver, Hosted};
use crate::base::beat;
use crate::base::system::cpu_time;
use crate::budget::DeviceOffer;

/// Batches after which an engine that started with a remembered speed measures its own. Only then does it track its speed at work.
const BATCHES_UNMEASURED_MAX: u64 = 4096;
/// A benchmark is disturbed if it waits for a CPU for more than this share of its time.
const WAIT_SHARE_MAX: f64 = 0.25;
/// A node is idle once it has used less than this share of a CPU for this long.
const IDLE_SHARE: f64 = 0.1;
const IDLE_PERIOD: Duration = Duration::from_secs(2);

/// Keeps the repeats of different models from disturbing each other.
static REPEATING: Mutex<()> = Mutex::const_new(());

impl Driver {
    pub(super) async fn measure(
        &self,
        Hosted { device, engine, .. }: &Hosted,
        earlier: Option<Benchmark>,
    ) -> Result<DeviceOffer, EngineError> {
        let mut offer = DeviceOffer::default();
        offer.speed = Some(engine.measure_speed().await?.into());
        offer.set_prefill_speedup(engine.prefill_speedup());
        let is_disturbed = self.has_outside_load() || benchmark_wait_share(engine) > WAIT_SHARE_MAX;
        tracing::debug!(device, speed = ?offer.speed, is_disturbed, "benchmark");
        let mut run = Benchmark::new(engine.device(), offer.clone(), is_disturbed);
        if let Some(earlier) = earlier {
            run = earlier.merged(run);
        }
        self.node.loaded.remember(|known| drop(known.speeds.insert(*device, run)));
        Ok(offer)
    }

    fn has_outside_load(&self) -> bool {
        self.node.view.gossip().status().is_some_and(|status| status.compute < u8::MAX)
    }

    fn next_benchmark(&self) -> Option<(Hosted, Benchmark)> {
        let mut known = self.node.loaded.remembered().speeds;
        self.node.loaded.hosted().into_iter().find_map(|model| {
            let earlier = known.remove(&model.device)?;
            let is_unmeasured =
                model.engine.speed().is_none() && model.engine.activity().batches > BATCHES_UNMEASURED_MAX;
            (is_unmeasured || earlier.needs_repeat()).then_some((model, earlier))
        })
    }

    /// Runs the benchmarks that are due once the node is idle. Never returns.
    pub(super) async fn measure_when_idle(&self) {
        while let Some((model, earlier)) = self.next_benchmark() {
            let (since, used) = (Instant::now(), cpu_time());
            beat::sleep(IDLE_PERIOD).await;
            let is_idle = cpu_time().saturating_sub(used) < since.elapsed().mul_f64(IDLE_SHARE);
            let _turn = REPEATING.lock().await;
            if is_idle && model.engine.activity().pages_used == 0 && !model.engine.is_busy() && !self.has_outside_load()
            {
                // The machine is told of a stopped engine.
                let _ = self.measure(&model, Some(earlier)).await;
                self.node.loaded.note_profile_changed();
            }
        }
        std::future::pending().await
    }
}
