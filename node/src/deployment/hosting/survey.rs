//! Selects the node's devices, settles their [budgets](super::budget) and offers them to the mesh, before any weights are fetched.
//!
//! Budgets and offers are the same in every role. Otherwise each deployment would change the inputs of the next plan. They
//! change with the model's [allotment](super::allotment).

use std::time::Instant;

use coel_model::budget::gpu::GpuMemory;
use coel_model::serve::device::{self, Device, DeviceError};
use coel_model::serve::scratch::gpu_memory;
use coel_store::{Precision, Split, State};
use futures::future::join_all;
use tracing::{info, warn};

use super::allotment::Allotment;
use super::budget::{Budget, Portion, Request};
use super::roles::Role;
use super::start::{Setback, Start};
use super::{Hosting, is_gpu, trunk};
use crate::base::system::run_blocking;
use crate::budget::{DeviceOffer, StageOffer};
use crate::catalog::registry::ModelMeta;
use crate::config::{Limits, Size};

/// What the node has found out about its devices. Their budgets are in [`Loaded`](super::Loaded).
#[derive(Clone)]
pub(super) struct Survey {
    /// What the budgets were settled for.
    pub allotment: Allotment,
    /// As selected, so never [`Device::Auto`].
    pub devices: Vec<Device>,
    /// The precision at which the first device would hold the whole trunk, or why it cannot.
    pub whole: Result<Precision, String>,
    /// Whether the disk has that trunk, or the exact one to make it from.
    pub has_trunk: bool,
    /// The speeds that were first measured of each device, and when they were offered.
    pub offered: Option<(Vec<DeviceOffer>, Instant)>,
}

impl Hosting {
    /// `--split` of this node, or else of the mesh.
    pub(super) fn split(&self) -> Split {
        self.settings.split.unwrap_or_else(|| self.node.view.extensions().split)
    }

    /// The disk budget, unless the disk holds the whole model already.
    async fn disk_bytes(&self, meta: &ModelMeta) -> Option<u64> {
        self.node.disk_to_offer(meta).await.filter(|_| !self.node.offer.get().has_all_of(meta.id))
    }

    /// The model's part of a device. `None` if it has the node to itself and may take whatever is free.
    fn portion(&self, index: u8) -> Option<Portion> {
        let broker = &self.settings.broker;
        // What running engines have taken is only estimated, so their budgets must not grow beyond the first measurement.
        let is_bounded = self.allotment.share.is_some() || self.node.loaded.model().is_some();
        let (share_bytes, node_bytes) = (self.allotment.bytes, broker.limits().memory_bytes);
        Some(Portion { device: broker.device(index).filter(|_| is_bounded)?, share_bytes, node_bytes })
    }

    /// What the model's running engine has taken of a device.
    fn taken_bytes(&self, index: u8) -> u64 {
        let model = self.node.loaded.hosted().into_iter().find(|model| model.device == index);
        model.map_or(0, |model| match self.budget(index) {
            Budget { granted: Limits { vram_bytes: Some(vram), offload_bytes: Some(_), .. }, .. } => vram,
            budget => self.node.loaded.peak_bytes(model.device) + budget.scratch_bytes,
        })
    }

    /// Selects each device and works out its budget. The whole trunk keeps a precision that was `decided`, if that fits.
    pub(super) async fn survey(
        &self,
        start: &Start,
        state: &State,
        meta: &ModelMeta,
        name: &str,
        decided: Option<Precision>,
    ) -> Result<(Survey, Vec<Budget>), Setback> {
        let (mut devices, mut budgets, mut whole) = (Vec::new(), Vec::<Budget>::new(), Err(String::new()));
        for (index, mut request) in (0..).zip(self.settings.requests()) {
            if let Some(first) = budgets.first() {
                // The offer has one minimum for the KV pools of all devices.
                request.limits.kv_tokens = first.granted.kv_tokens;
            }
            let (device, gpu) = select(start, index, request, meta, self.taken_bytes(index)).await?;
            let portion = self.portion(index);
            let mut budget = request.budget_within(&meta.sizes, gpu, portion);
            let shortage = gpu.and_then(|gpu| request.shortage(&meta.sizes, &budget, gpu));
            let shortage = shortage.map(|missing| DeviceError::Missing { device, missing });
            if index == 0 {
                whole = match shortage {
                    Some(error) if request.gives_up_gpu(&meta.sizes, self.split()) => {
                        return Err(Setback::Unusable(error));
                    }
                    Some(error) => Err(error.to_string()),
                    None => self.whole_trunk(state, meta, name, &budget, decided).await,
                };
            }
            if whole.is_err() {
                // A shorter context did not make the whole trunk fit, and a stage needs less.
                budget = Request { kv_tokens_is_default: false, ..request }.budget_within(&meta.sizes, gpu, portion);
            }
            let trunk = whole.clone().unwrap_or(Precision::Q4);
            let offload = meta.sizes.check_offload(&budget.net(), trunk);
            offload.map_err(|short| Setback::Fatal(short.to_string()))?;
            log(device, gpu, &request.limits, &budget, portion.is_none());
            budgets.push(budget);
            devices.push(device);
        }
        if let (Err(why), Some(share)) = (&mut whole, self.allotment.share) {
            *why = format!("beside other models it has {} of this node: {why}", Size(share));
        }
        let has_trunk = match &whole {
            Ok(trunk) if !self.is_sole_model() => self.has_trunk(meta, *trunk).await,
            _ => false,
        };
        Ok((Survey { allotment: self.allotment.clone(), devices, whole, has_trunk, offered: None }, budgets))
    }

    /// Whether each part of the trunk is on the disk, at `precision` or exact.
    async fn has_trunk(&self, meta: &ModelMeta, precision: Precision) -> bool {
        for part in trunk::parts(meta, &Role::Whole, precision) {
            let mut is_here = false;
            for blobs in [part.blobs(), part.at(Precision::Exact).blobs()].into_iter().flatten() {
                let each = join_all(blobs.iter().map(|(_, blob)| self.node.parts.has(blob))).await;
                is_here |= each.into_iter().all(|has| has);
            }
            if !is_here {
                return false;
            }
        }
        true
    }

    /// The precision of the whole trunk within `budget`, or why it does not fit.
    async fn whole_trunk(
        &self,
        state: &State,
        meta: &ModelMeta,
        name: &str,
        budget: &Budget,
        decided: Option<Precision>,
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
        let (disk_bytes, gone) = (self.disk_bytes(meta).await, self.gone().await);
        let fits =
            |trunk: &Precision| sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, *trunk) <= limits.fixed_budget().1;
        // Beside other models the trunk must leave room for experts in what is offered now, which an earlier load may not have.
        let is_disk_shared = disk_bytes.is_some() && disk_bytes != limits.disk_bytes;
        let decided = decided.filter(fits).filter(|_| !is_disk_shared || node.offer.trunk().is_some());
        let limits = &Limits { disk_bytes: disk_bytes.or(limits.disk_bytes), ..*limits };
        let decided = decided.or_else(|| node.view.facts().trunk_precision_in(&node.view.context(), limits, &gone));
        let hosts = self.allotment.hosts(state.members.len());
        let trunk = decided.unwrap_or_else(|| sizes.trunk_precision(limits, disk_bytes, hosts));
        disk_bytes.map_or(Ok(()), |bytes| sizes.check_disk(name, bytes, trunk)).map_err(explain)?;
        Ok(trunk)
    }

    /// Publishes the first offer of a survey, with the `speeds` of its devices.
    pub(super) async fn offer(&self, meta: &ModelMeta, survey: &mut Survey, speeds: Vec<DeviceOffer>) {
        let has_disk_bound = self.disk_bytes(meta).await.is_some();
        let (offer, budget) = (&self.node.offer, self.budget(0));
        let trunk = survey.whole.clone().unwrap_or(Precision::Exact);
        offer.set_limits(&budget.granted, meta.sizes.memory_bytes(&budget.net(), trunk));
        if let Some(speed) = speeds[0].speed {
            offer.set_speed(speed);
        }
        match &survey.whole {
            // A disk budget has no room for a second trunk, and a GPU's memory is divided once.
            Ok(_) if is_gpu(survey.devices[0]) || has_disk_bound => offer.fix_trunk(trunk),
            Ok(_) => offer.set_trunk(trunk),
            Err(why) => {
                offer.clear_trunk();
                warn!(reason = why, "this node cannot run all layers; it takes requests, and runs a stage if one fits");
            }
        }
        survey.offered = Some((speeds, Instant::now()));
        self.offer_stages(meta, survey);
        offer.set_basis(survey.allotment.load, survey.allotment.share);
    }

    /// Offers no memory. The node still takes the model's requests, and sends them to its hosts.
    pub(super) fn offer_nothing(&self, meta: &ModelMeta) {
        let (offer, whole) = (&self.node.offer, self.node.limits);
        let limits = Limits { memory_bytes: 0, vram_bytes: None, offload_bytes: None, ..whole };
        self.node.loaded.set_budgets(vec![limits.into()]);
        offer.set_limits(&limits, 0);
        offer.clear_trunk();
        let devices = self.settings.devices.iter().map(|device| {
            let mut offer = DeviceOffer::default();
            offer.name = device.to_string();
            offer
        });
        let mut stages = StageOffer::default();
        (stages.devices, stages.trunk) = (devices.collect(), meta.sizes.trunk_bounds(&whole));
        offer.set_stage_offer(stages);
        offer.set_basis(self.allotment.load, self.allotment.share);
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

/// The device that `request` names, and its memory if it is a GPU. What the model has `taken_bytes` there counts as free.
async fn select(
    start: &Start,
    index: u8,
    request: Request,
    meta: &ModelMeta,
    taken_bytes: u64,
) -> Result<(Device, Option<GpuMemory>), Setback> {
    let (wanted, spec) = (if start.on_cpu { Device::Cpu } else { request.device }, meta.sizes.spec().clone());
    let measured = run_blocking(move || {
        let device = device::select(wanted, request.executor)?.device;
        Ok((device, gpu_memory(device, request.executor, Some(&spec))))
    });
    let (device, mut gpu) = measured.await.map_err(Setback::Unusable)?;
    if let Some(gpu) = &mut gpu {
        gpu.free = gpu.free.saturating_add(taken_bytes);
    }
    if let Some((gpu, &most)) =
        gpu.as_mut().zip(start.gpu_bytes_max.get(&index)).filter(|(gpu, most)| **most < gpu.free)
    {
        // This is a budget already, and a total of 0 takes no more headroom off it.
        (gpu.free, gpu.total) = (most, 0);
    }
    Ok((device, gpu))
}

fn log(device: Device, gpu: Option<GpuMemory>, asked: &Limits, budget: &Budget, is_whole: bool) {
    let Limits { vram_bytes: Some(vram), offload_bytes, kv_tokens, .. } = budget.granted else { return };
    let (scratch, offload) = (Size(budget.scratch_bytes), Size(offload_bytes.unwrap_or(0)));
    info!(%device, vram = %Size(vram), %scratch, %offload, "GPU budget");
    if let Some(asked) = asked.vram_bytes.filter(|bytes| is_whole && gpu.is_some_and(|gpu| *bytes > gpu.free)) {
        warn!("--vram {} is more than the GPU has free; using {}", Size(asked), Size(vram));
    }
    if kv_tokens < asked.kv_tokens {
        warn!("the KV cache is shortened from {} to {kv_tokens} tokens to fit the memory of {device}", asked.kv_tokens);
    }
}
