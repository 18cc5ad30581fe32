//! Connects engines to the node's record of [failed GPUs](super::super::gpu_faults).

use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_kernels::fault::DeviceFault;
use coel_model::serve::device::select_except;
use coel_model::serve::device_name::{Device, DeviceError};
use coel_model::serve::drivers::memory;
use coel_model::serve::engine::Engine;
use coel_model::serve::error::EngineError;
use coel_model::serve::scratch::gpu_memory;
use coel_store::ModelId;
use tracing::warn;

use super::super::gpu_faults::{GpuFault, Rejection};
use super::super::is_gpu;
use super::{Action, Driver, Fault, HostingError, Stop};

/// The total time that a reload may spend waiting for the leader's plans. A request waits as long for an expert.
const PLAN_WAIT_MAX: Duration = Duration::from_secs(120);

/// Tracks a *reload*: the loads that follow a change of device, or a restart that interrupts replies. Entry nodes keep
/// their requests waiting for this node during those loads, but not during later ones. The default is a reload that is
/// over.
///
/// A reload may resume after a wait, because the leader plans with the new budget. The old plan may also stand, which
/// nothing announces. So a reload ends by its time spent waiting, while its loads may take any time.
#[derive(Debug, Default)]
pub(super) struct Reload {
    wait_left: Duration,
    waiting_since: Option<Instant>,
}

impl Reload {
    pub(super) fn begin() -> Self {
        Self { wait_left: PLAN_WAIT_MAX, waiting_since: None }
    }

    /// Takes the action that starts `now`. Returns whether to advertise a reload, or `None` for no change.
    fn advance(&mut self, action: &Action, now: Instant) -> Option<bool> {
        if let Some(since) = self.waiting_since.take() {
            self.wait_left = self.wait_left.saturating_sub(now.saturating_duration_since(since));
        }
        match action {
            Action::Wait(_) => {
                self.waiting_since = Some(now);
                Some(false)
            }
            Action::AwaitRequests { resumable_tokens: 1.., .. } => {
                *self = Self::begin();
                None
            }
            Action::Start(_) | Action::LoadTrunk(..) | Action::Load(..) if !self.wait_left.is_zero() => Some(true),
            _ => None,
        }
    }
}

/// The fault that has ended `engine`.
pub(super) fn cause_of_stop(engine: &Engine) -> (GpuFault, String) {
    let fault = match engine.health() {
        health if health.is_lost() => GpuFault::Lost,
        health if health.has_non_finite() => GpuFault::NonFinite,
        _ => GpuFault::Kernels,
    };
    (fault, engine.fault().unwrap_or_else(|| "it has stopped, see the log".into()))
}

impl Driver {
    /// Separates GPU faults, which a retry would hit again, from other errors in loading `what`.
    pub(super) fn load_fault(&self, device: Device, what: &str, error: EngineError) -> Stop {
        use EngineError::{Failed, Panicked, Start, Stopped};
        let why = match error {
            EngineError::Fault(DeviceFault::Full { .. }) => {
                return Stop::Device(Fault::DeviceFull, HostingError::load(what, error).to_string());
            }
            _ if !is_gpu(device) => return HostingError::load(what, error).into(),
            EngineError::Device(DeviceError::Missing { missing: why, .. })
            | EngineError::Fault(DeviceFault::Failed(why))
            | Failed(why) => why,
            Start(_) | Panicked(_) | Stopped => error.to_string(),
            _ => return HostingError::load(what, error).into(),
        };
        if self.settings.request.falls_back_from(device) {
            Stop::Device(Fault::Device, why)
        } else {
            Stop::Device(Fault::Device, DeviceError::Missing { device, missing: why }.to_string())
        }
    }

    /// Tells a new engine how to treat faults.
    pub(super) fn supervise(&self, engine: &Engine, model: ModelId) {
        let health = engine.health();
        let broker = self.settings.broker.clone();
        let faults = broker.devices().faults;
        if faults.has_bad_weights(model) {
            health.excuse_non_finite();
        }
        if self.settings.request.falls_back_from(engine.device()) {
            health.set_fallback();
        } else if is_gpu(engine.device()) {
            // The engine continues, and earlier chunks of the prompt may have cached such values.
            let cache = self.node.view.prompt_cache().clone();
            health.on_non_finite(Box::new(move || {
                if let Err(error) = cache.clear(Some(model.0)) {
                    warn!(%error, "cannot clear the prompt cache");
                }
            }));
        } else if faults.doubts_weights(model) {
            health.on_non_finite(Box::new(move || {
                if broker.blame_weights(model) {
                    warn!("the CPU computes non-finite values too, so the GPU is not at fault; returning to it");
                }
            }));
        }
    }

    /// Tells the entry nodes whether their requests should keep waiting for this node.
    pub(super) fn advertise_reload(&self, reload: &mut Reload, action: &Action) {
        if let Some(is_reloading) = reload.advance(action, Instant::now()) {
            self.node.offer.set_changing_device(is_reloading);
        }
    }

    /// Deletes the model's entries on all members.
    pub(super) async fn clear_prompt_caches(&self) {
        if let Err(why) = self.settings.caches.begin_clear(self.node.view.id()).await {
            warn!(why, "cannot clear the prompt cache");
        }
    }

    /// Records the rejection, which restarts the hosting of every model that it applies to. Never returns, because that
    /// restart cancels it.
    pub(super) async fn reject(&self, rejection: Rejection) {
        let request = self.settings.request;
        let broker = &self.settings.broker;
        let failed = rejection.device;
        self.node.offer.set_changing_device(true);
        let next_limits = if rejection.fault == GpuFault::Lost {
            let mut lost = broker.devices().faults.avoided(None);
            let why = rejection.why.clone();
            run_blocking(move || {
                let select = |lost: &[_]| {
                    select_except(request.device, request.executor, None, lost).map_or(Device::Cpu, |it| it.device)
                };
                // The node's budget is that of its first choice of device, so it changes only if that one has failed.
                (select(&lost) == failed).then(|| {
                    lost.push((failed, why));
                    let next = select(&lost);
                    request.resolved(next).limits_on(gpu_memory(next, request.executor, None))
                })
            })
            .await
        } else {
            // The query returns the stopped engine's memory to the driver.
            run_blocking(move || memory(failed)).await;
            None
        };
        broker.reject(rejection, next_limits);
        self.node.offer.set_node_limits(broker.limits());
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use coel_store::Precision;

    use super::*;

    #[test]
    fn only_the_loads_that_follow_a_change_of_device_are_advertised() {
        let (load, wait) = (Action::LoadTrunk(0, Precision::Exact), Action::Wait(PLAN_WAIT_MAX));
        let (mut reload, mut now) = (Reload::begin(), Instant::now());
        assert_eq!(Reload::default().advance(&load, now), None);
        for advertised in [Some(true), Some(true), None, None] {
            assert_eq!(reload.advance(&load, now), advertised);
            // A slow load does not end the reload, and frequent ones do not prolong it.
            now += PLAN_WAIT_MAX * 10;
            assert_eq!(reload.advance(&wait, now), Some(false));
            now += PLAN_WAIT_MAX / 2;
            assert_eq!(reload.advance(&Action::Recheck, now), None);
        }
    }

    #[test]
    fn a_restart_is_advertised_if_replies_have_to_outlast_it() {
        for (resumable_tokens, advertised) in [(0, None), (4096, Some(true))] {
            let mut reload = Reload::default();
            let now = Instant::now();
            reload.advance(&Action::AwaitRequests { ceiling_tokens: 1024, resumable_tokens }, now);
            assert_eq!(reload.advance(&Action::LoadTrunk(0, Precision::Exact), now), advertised);
        }
    }
}
