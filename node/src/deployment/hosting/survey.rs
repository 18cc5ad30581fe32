//! Selects the node's devices, settles their [budgets](super::budget) and offers them to the mesh, before any weights are fetched.
//!
//! Budgets and offers are the same in every role. Otherwise each deployment would change the inputs of the next plan.

use std::time::Instant;

use coel_model::budget::gpu::GpuMemory;
use coel_model::serve::device::{self, Device, DeviceError};
use coel_model::serve::scratch::gpu_memory;
use coel_store::{Precision, Split, State};
use tracing::{info, warn};

use super::budget::{Budget, Request};
use super::start::{Setback, Start};
use super::{Hosting, is_gpu};
use crate::base::system::run_blocking;
use crate::budget::{DeviceOffer, StageOffer};
use crate::catalog::registry::ModelMeta;
use crate::config::{Limits, Size};

/// What the node has found out about its devices. Their budgets are in [`Loaded`](super::Loaded).
#[derive(Clone)]
pub(super) struct Survey {
    /// As selected, so never [`Device::Auto`].
    pub devices: Vec<Device>,
    /// The precision at which the first device would hold the whole trunk, or why it cannot.
    pub whole: Result<Precision, String>,
    /// The speeds that were first measured of each device, and when they were offered.
    pub offered: Option<(Vec<DeviceOffer>, Instant)>,
}

impl Hosting {
    /// `--split` of this node, or else of the mesh.
    pub(super) fn split(&self) -> Split {
        self.settings.split.unwrap_or_else(|| self.node.view.extensions().split)
    }

    /// The disk budget, unless the disk holds the whole model already.
    fn disk_bytes(&self, meta: &ModelMeta) -> Option<u64> {
        self.node.limits.disk_bytes.filter(|_| !self.node.offer.get().has_all_of(meta.id))
    }

    /// Selects each device and settles its budget.
    pub(super) async fn survey(
        &self,
        start: &Start,
        state: &State,
        meta: &ModelMeta,
        name: &str,
    ) -> Result<Survey, Setback> {
        if let Err(unmet) = meta.sizes.check_precisions(&self.node.limits) {
            warn!("ignoring {unmet}");
        }
        let (mut devices, mut whole) = (Vec::new(), Err(String::new()));
        for (index, mut request) in (0..).zip(self.settings.requests()) {
            if index > 0 {
                // The offer has one minimum for the KV pools of all devices.
                request.limits.kv_tokens = self.budget(0).granted.kv_tokens;
            }
            let (device, gpu) = select(start, index, request, meta).await?;
            let mut budget = request.budget(&meta.sizes, gpu);
            let shortage = gpu.and_then(|gpu| request.shortage(&meta.sizes, &budget, gpu));
            let shortage = shortage.map(|missing| DeviceError::Missing { device, missing });
            if index == 0 {
                whole = match shortage {
                    Some(error) if request.gives_up_gpu(&meta.sizes, self.split()) => {
                        return Err(Setback::Unusable(error));
                    }
                    Some(error) => Err(error.to_string()),
                    None => self.whole_trunk(state, meta, name, &budget).await,
                };
            }
            if whole.is_err() {
                // A shorter context did not make the whole trunk fit, and a stage needs less.
                budget = Request { kv_tokens_is_default: false, ..request }.budget(&meta.sizes, gpu);
            }
            let trunk = whole.clone().unwrap_or(Precision::Q4);
            let offload = meta.sizes.check_offload(&budget.net(), trunk);
            offload.map_err(|short| Setback::Fatal(short.to_string()))?;
            log(device, gpu, &request.limits, &budget);
            self.node.loaded.set_budget(index, budget);
            devices.push(device);
        }
        Ok(Survey { devices, whole, offered: None })
    }

    /// The precision of the whole trunk within `budget`, or why it does not fit.
    async fn whole_trunk(
        &self,
        state: &State,
        meta: &ModelMeta,
        name: &str,
        budget: &Budget,
    ) -> Result<Precision, String> {
        let (node, sizes, limits) = (&self.node, &meta.sizes, &budget.net());
        let explain = |short| if self.split() == Split::Experts { sizes.explain(&short) } else { short.to_string() };
        sizes.check_memory(name, limits).map_err(|short| {
            let (why, (flag, _)) = (explain(short), limits.fixed_budget());
            match budget.scratch_bytes {
                0 => why,
                bytes => format!("{why}. Another {} of {flag} is set aside for scratch memory", Size(bytes)),
            }
        })?;
        let (disk_bytes, gone) = (self.disk_bytes(meta), self.gone().await);
        let fits =
            |trunk: &Precision| sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, *trunk) <= limits.fixed_budget().1;
        let decided = node.offer.trunk().filter(fits);
        let decided = decided.or_else(|| node.view.facts().trunk_precision_in(&node.view.context(), limits, &gone));
        let trunk = decided.unwrap_or_else(|| sizes.trunk_precision(limits, disk_bytes, state.members.len()));
        disk_bytes.map_or(Ok(()), |bytes| sizes.check_disk(name, bytes, trunk)).map_err(explain)?;
        Ok(trunk)
    }

    /// Publishes the first offer of a survey, with the `speeds` of its devices.
    pub(super) fn offer(&self, meta: &ModelMeta, survey: &mut Survey, speeds: Vec<DeviceOffer>) {
        let (offer, budget) = (&self.node.offer, self.budget(0));
        let trunk = survey.whole.clone().unwrap_or(Precision::Exact);
        offer.set_limits(&budget.granted, meta.sizes.memory_bytes(&budget.net(), trunk));
        if let Some(speed) = speeds[0].speed {
            offer.set_speed(speed);
        }
        match &survey.whole {
            // A disk budget has no room for a second trunk, and a GPU's memory is divided once.
            Ok(_) if is_gpu(survey.devices[0]) || self.disk_bytes(meta).is_some() => offer.fix_trunk(trunk),
            Ok(_) => offer.set_trunk(trunk),
            Err(why) => {
                offer.clear_trunk();
                warn!(reason = why, "this node cannot run all layers; it takes requests, and runs a stage if one fits");
            }
        }
        survey.offered = Some((speeds, Instant::now()));
        self.offer_stages(meta, survey);
    }

    /// Publishes what each device can give a stage.
    pub(super) fn offer_stages(&self, meta: &ModelMeta, survey: &Survey) {
        let Some((speeds, _)) = &survey.offered else { return };
        let devices = (0..).zip(&survey.devices).zip(speeds).map(|((index, device), speed)| {
            let (limits, mut offer) = (self.budget(index).net(), speed.clone());
            offer.name = device.to_string();
            offer.memory_bytes = meta.sizes.memory_bytes(&limits, Precision::Exact);
            offer.fixed_bytes_max = limits.fixed_budget().1.min(offer.memory_bytes);
            offer
        });
        let mut offer = StageOffer::default();
        (offer.devices, offer.trunk) = (devices.collect(), meta.sizes.trunk_bounds(&self.node.limits));
        self.node.offer.set_stage_offer(offer);
    }
}

/// The device that `request` names, and its memory if it is a GPU.
async fn select(
    start: &Start,
    index: u8,
    request: Request,
    meta: &ModelMeta,
) -> Result<(Device, Option<GpuMemory>), Setback> {
    let (wanted, spec) = (if start.on_cpu { Device::Cpu } else { request.device }, meta.sizes.spec().clone());
    let measured = run_blocking(move || {
        let device = device::select(wanted, request.executor)?.device;
        Ok((device, gpu_memory(device, request.executor, Some(&spec))))
    });
    let (device, mut gpu) = measured.await.map_err(Setback::Unusable)?;
    if let Some((gpu, &most)) =
        gpu.as_mut().zip(start.gpu_bytes_max.get(&index)).filter(|(gpu, most)| **most < gpu.free)
    {
        // This is a budget already, and a total of 0 takes no more headroom off it.
        (gpu.free, gpu.total) = (most, 0);
    }
    Ok((device, gpu))
}

fn log(device: Device, gpu: Option<GpuMemory>, asked: &Limits, budget: &Budget) {
    let Limits { vram_bytes: Some(vram), offload_bytes, kv_tokens, .. } = budget.granted else { return };
    let (scratch, offload) = (Size(budget.scratch_bytes), Size(offload_bytes.unwrap_or(0)));
    info!(%device, vram = %Size(vram), %scratch, %offload, "GPU budget");
    if let Some(asked) = asked.vram_bytes.filter(|bytes| gpu.is_some_and(|gpu| *bytes > gpu.free)) {
        warn!("--vram {} is more than the GPU has free; using {}", Size(asked), Size(vram));
    }
    if kv_tokens < asked.kv_tokens {
        warn!("the KV cache is shortened from {} to {kv_tokens} tokens to fit the memory of {device}", asked.kv_tokens);
    }
}
