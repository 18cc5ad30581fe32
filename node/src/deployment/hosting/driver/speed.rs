//! Runs the benchmarks of a model's devices.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_model::serve::error::EngineError;
use coel_model::serve::pace::benchmark_bytes;
use coel_model::system::resident_bytes;
use coel_os::clock::process_cpu_time as cpu_time;
use coel_placement::budget::{DeviceOffer, StageOffer};
use tokio::sync::Mutex;

use super::super::benchmark::{self, Benchmark};
use super::super::machine::Role;
use super::{Driver, Hosted};
use crate::util::beat;

/// A benchmark is disturbed if it waits for a CPU for more than this share of its time.
const WAIT_SHARE_MAX: f64 = 0.25;
/// A node is idle once it has used less than `IDLE_SHARE` of a CPU for `IDLE_PERIOD`. The period is shorter than
/// hosting's retry interval.
const IDLE_SHARE: f64 = 0.1;
const IDLE_PERIOD: Duration = Duration::from_millis(750);

/// Keeps the repeated benchmarks of different models from disturbing each other.
static REPEATING: Mutex<()> = Mutex::const_new(());

impl Driver {
    /// The speed of a new engine. Later engines of a device reuse its benchmark, unless either `offloads` experts.
    pub(super) async fn first_speed(&self, model: &Hosted, offloads: bool) -> Result<DeviceOffer, EngineError> {
        if let Some(known) = self.node.loaded.remembered().speeds.remove(&model.device)
            && known.device == model.engine.device()
            && !offloads
            && let Some(baseline) = known.baseline
        {
            model.engine.set_baseline(baseline);
            return Ok(known.offer);
        }
        let _weights = self.charge_benchmark(model);
        self.measure(model, None).await
    }

    async fn measure(
        &self,
        Hosted { device, engine, .. }: &Hosted,
        earlier: Option<Benchmark>,
    ) -> Result<DeviceOffer, EngineError> {
        let mut offer = DeviceOffer { speed: Some(engine.measure_speed().await?.into()), ..DeviceOffer::default() };
        offer.set_prefill_speedup(engine.prefill_speedup());
        offer.offload = engine.offload_benchmark().map(benchmark::offload_speeds);
        let has_outside_load = self.has_outside_load();
        offer.is_disturbed = has_outside_load || engine.benchmark_wait_share() > WAIT_SHARE_MAX;
        tracing::debug!(device, speed = ?offer.speed, is_disturbed = offer.is_disturbed, "benchmark");
        let mut run = Benchmark::new(engine.device(), offer.clone(), has_outside_load, Instant::now());
        run.baseline = engine.baseline();
        if let Some(earlier) = earlier {
            run = earlier.merged(run);
        }
        self.node.loaded.remember(|known| drop(known.speeds.insert(*device, run)));
        Ok(offer)
    }

    /// Replaces the disturbed benchmarks in `stages` with later ones, and advertises the first device's speed.
    pub(super) fn offer_speeds(&self, stages: &mut StageOffer) {
        for (index, benchmark) in &self.node.loaded.remembered().speeds {
            if let Some(offered) = stages.devices.get_mut(usize::from(*index)) {
                benchmark.correct(offered);
            }
        }
        if let Some(speed) = stages.devices.first().and_then(|device| device.speed) {
            self.node.offer.set_speed(speed);
        }
    }

    fn has_outside_load(&self) -> bool {
        self.node.view.gossip().status().is_some_and(|status| status.compute < u8::MAX)
    }

    /// Only an unused node is measured again under outside load. No work corrects its speed, and the benchmark holds up
    /// no request or load. It needs memory, so it waits while other programs are short of that.
    fn is_due_under_load(&self, model: &Hosted) -> bool {
        let allowance = *self.node.offer.allowance().borrow();
        let is_short_of_memory = allowance.critical || allowance.memory_bytes.is_some();
        let known = self.node.loaded.remembered().speeds;
        let is_due = known.get(&model.device).is_some_and(|it| it.is_due_under_load(Instant::now()));
        is_due && !is_short_of_memory && model.role == Role::NoLayers && self.is_unused()
    }

    /// Whether the model is placed, and neither its layout nor a pending one gives this node a stage or an expert.
    fn is_unused(&self) -> bool {
        let node = self.node.view.node();
        let state = self.node.view.snapshot();
        let deployment = &state.record().deployment;
        let is_in_next_layout =
            deployment.pending.as_ref().is_some_and(|next| next.layout.nodes().any(|it| it == node));
        let has_no_experts = state.placement().is_some_and(|placement| placement.of(node).next().is_none());
        has_no_experts && !is_in_next_layout && deployment.stages_of(node).next().is_none()
    }

    fn next_benchmark(&self) -> Option<Hosted> {
        let known = self.node.loaded.remembered().speeds;
        self.node.loaded.hosted().into_iter().find(|Hosted { device, engine, .. }| {
            let needs_repeat = known.get(device).is_some_and(Benchmark::needs_repeat);
            let fits = || {
                let cache_bytes = engine.offload_stats().budget_bytes;
                let budget_bytes = self.node.limits.memory_bytes;
                benchmark::fits(resident_bytes(), budget_bytes, cache_bytes, benchmark_bytes(engine.spec()))
            };
            needs_repeat && fits()
        })
    }

    /// Waits until the node is idle, and returns an engine whose benchmark is due. Returns `None` immediately if none
    /// is due.
    pub(super) async fn until_benchmark(&self) -> Option<Hosted> {
        loop {
            let model = self.next_benchmark()?;
            let since = Instant::now();
            let used = cpu_time();
            beat::sleep(IDLE_PERIOD).await;
            if cpu_time().saturating_sub(used) < since.elapsed().mul_f64(IDLE_SHARE)
                && model.engine.activity().pages_used == 0
                && !model.engine.is_busy()
                && (!self.has_outside_load() || self.is_due_under_load(&model))
            {
                return Some(model);
            }
        }
    }

    pub(super) async fn measure_again(&self, model: &Hosted) {
        let Ok(_turn) = REPEATING.try_lock() else { return };
        let earlier = self.node.loaded.remembered().speeds.remove(&model.device);
        let _weights = self.charge_benchmark(model);
        // Ignore the error: the hosting state machine learns of a stopped engine separately.
        let _ = self.measure(model, earlier.filter(Benchmark::needs_repeat)).await;
        if let Some(mut stages) = self.node.offer.stage_offer().map(Arc::unwrap_or_clone) {
            self.offer_speeds(&mut stages);
            self.node.offer.set_stage_offer(stages);
        }
        self.node.loaded.note_profile_changed();
    }
}
