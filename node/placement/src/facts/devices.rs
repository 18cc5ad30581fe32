//! Builds the stage planner's input from the members' offers and reports, and the deployment in the log.

use std::collections::{BTreeMap, BTreeSet};

use coel_kernels::kv::KvPrecision;
use coel_store::{Bounds, Deployment, NodeId, Precision, Rounded, Slot, Split, Stages};

use super::inputs::{Liveness, MemberFacts, ModelFacts, PlanFacts};
use crate::budget::trunk_sources::best_trunk;
use crate::budget::{DeviceOffer, ExpertSizes, Limits, ModelSizes, Offer, StageOffer, StageTimes};
use crate::cost::device::{Depth, DeviceSpeed};
use crate::cost::home::HomeSpeed;
use crate::cost::report::HomeReport;
use crate::cost::speed::{Speeds, round_trip_s};
use crate::cost::timed;
use crate::experts::loss::ExpectedLoss;
use crate::stages::{Device, NoChain, Pressure, StageInput, replicas_of};

/// The CPU's name in a [`DeviceOffer`].
const CPU_NAME: &str = "cpu";

/// The constraints on a layout: budgets and obtainable weights. Excludes measurements.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Resources {
    pub devices: Vec<Device>,
    pub experts: ExpertSizes,
    pub trunk_max: Vec<Precision>,
}

/// A node's devices under the mesh's `precisions`. They share its disk in proportion to their memory. `has_all` means
/// that the node has every blob of the model.
pub(crate) fn devices_of(
    sizes: &ModelSizes,
    node: NodeId,
    offer: &Offer,
    stage_offer: &StageOffer,
    has_all: bool,
    precisions: Bounds,
) -> Vec<Device> {
    let devices = &stage_offer.devices[..stage_offer.devices.len().min(Slot::DEVICES_MAX)];
    let memory: u128 = devices.iter().map(|device| u128::from(device.memory_bytes)).sum();
    // `offered_disk` subtracts exchange headroom, so add it here to cancel that. `space_bytes` already has its own
    // margin, and on a full disk it is only just enough for the stored stage.
    let exchange_bytes = sizes.largest_expert_bytes(Precision::Exact);
    let space_bytes = stage_offer.space_bytes.map(|bytes| bytes.saturating_add(exchange_bytes));
    let quota_bytes = if has_all { None } else { offer.quota_bytes() };
    let disk_bytes = quota_bytes.into_iter().chain(space_bytes).min();
    let pages = offer.disk_bytes.is_some() && !sizes.is_dense();
    let has_table = sizes.table_bytes(Precision::Exact) > 0;
    // Space that no stage could fill counts as unlimited, so that its changes do not trigger replanning.
    let is_limit =
        |bytes: &u64| pages || u128::from(bytes.saturating_sub(sizes.disk_fixed_bytes(Precision::Exact))) < memory;
    let node_disk_bytes = sizes.offered_disk(&Offer { disk_bytes, ..Offer::default() }, false).filter(is_limit);
    let each = (0..).zip(devices).map(|(index, device)| Device {
        slot: Slot::new(node, index),
        memory_bytes: device.memory_bytes,
        fixed_bytes_max: device.fixed_bytes_max,
        disk_bytes: node_disk_bytes.map(|bytes| {
            let weights = u128::from(bytes.saturating_sub(sizes.files_bytes()));
            // An n-gram table may take all of the disk that the other devices' memory leaves.
            let others = memory - u128::from(device.memory_bytes);
            let rest = if has_table || !pages { weights.saturating_sub(others) } else { 0 };
            let proportional = weights * u128::from(device.memory_bytes) / memory.max(1);
            rest.max(proportional) as u64
        }),
        has_quota: quota_bytes.is_some() && quota_bytes == disk_bytes,
        pages,
        is_gpu: !device.name.is_empty() && device.name != CPU_NAME,
        kv_tokens: stage_offer.kv_tokens_min.map_or(offer.kv_tokens, u64::from) as usize,
        grows_kv: stage_offer.kv_tokens_min.is_some(),
        kv: offer.kv.unwrap_or(KvPrecision::F32),
        trunk: stage_offer.trunk,
        accepts: sizes.expert_bounds(offer.accepts, precisions),
        whole_trunk: offer.trunk.filter(|_| index == 0),
    });
    each.collect()
}

/// The device of a single-device node with these limits. `trunk` is the precision at which it holds the whole trunk.
pub(crate) fn sole_device(
    sizes: &ModelSizes,
    node: NodeId,
    limits: &Limits,
    trunk: Option<Precision>,
    has_all: bool,
    space_bytes: Option<u64>,
    precisions: Bounds,
) -> Device {
    devices_with(sizes, node, &[*limits], trunk, has_all, space_bytes, precisions).remove(0)
}

/// Like [`sole_device`], for a node whose devices have these `limits`. There must be at least one.
pub(crate) fn devices_with(
    sizes: &ModelSizes,
    node: NodeId,
    limits: &[Limits],
    trunk: Option<Precision>,
    has_all: bool,
    space_bytes: Option<u64>,
    precisions: Bounds,
) -> Vec<Device> {
    let first = &limits[0];
    let offer = Offer { trunk, ..sizes.offer(first, Precision::Exact) };
    let device = |limits: &Limits| {
        let memory_bytes = sizes.offer(limits, Precision::Exact).memory_bytes;
        let (_, fixed_bytes_max) = limits.fixed_budget();
        DeviceOffer { memory_bytes, fixed_bytes_max, ..DeviceOffer::default() }
    };
    let devices = limits.iter().map(device).collect();
    let stage_offer = StageOffer { devices, trunk: sizes.trunk_bounds(first), space_bytes, ..StageOffer::default() };
    let devices = devices_of(sizes, node, &offer, &stage_offer, has_all, precisions).into_iter().zip(limits);
    devices.map(|(device, limits)| Device { is_gpu: limits.vram_bytes.is_some(), ..device }).collect()
}

impl PlanFacts {
    /// Whether members can run stages. False for simulated nodes that make no stage offers.
    pub(crate) fn has_stages(&self) -> bool {
        self.expects_stage_offers || !self.stage_offers.is_empty()
    }

    /// Members that are up but have made no offer, although there is a model to serve.
    pub(crate) fn mute(&self) -> BTreeSet<NodeId> {
        if !self.state.is_chat_model() {
            return BTreeSet::new();
        }
        let offered = self.stage_offers.keys().copied().chain(self.without_share()).collect();
        if !self.has_stages() {
            let is_mute = |node: &NodeId| self.members.get(node).is_some_and(|member| !member.has_known_capacity());
            return (&self.up() - &offered).into_iter().filter(is_mute).collect();
        }
        let computes = |node: &NodeId| self.offer(*node).is_none_or(|offer| !offer.store_only);
        (&self.up() - &offered).into_iter().filter(computes).collect()
    }

    /// An error message if the model has no placement because disk space is short. Works on any member, not only the
    /// leader.
    pub fn lack_of_space(&self) -> Option<String> {
        let (_, model) = self.served()?;
        let is_placed = self.state.placement_of(model.id).is_some();
        let has_space_limit = self.stage_offers.values().any(|offer| offer.space_bytes.is_some());
        if is_placed || !has_space_limit {
            return None;
        }
        let resources = self.resources(model, &self.down(), self.state.precision().bounds)?;
        let why = self.stage_input(model, &resources, &self.expected_loss(), &self.reports).decide().err()?;
        matches!(why, NoChain::Space { .. }).then(|| self.explain(model, why.to_string()))
    }

    /// Names the live members that can store less of the model than their budgets allow, with the remedy.
    pub fn small_disks(&self) -> Option<String> {
        let (registered, model) = self.served()?;
        let labels = self.state.labels();
        // Space for paging is missed only if the model has no layout in memory.
        let is_resident = self.state.placement_of(model.id).is_some() && !self.is_paging(model);
        let limits = self.up().into_iter().filter_map(|node| {
            let offer = self.stage_offers.get(&node)?;
            let space = offer.space_bytes?;
            let memory = offer.devices.iter().map(|device| device.memory_bytes);
            let unpaged = memory.fold(model.sizes.table_bytes(Precision::Exact), u64::saturating_add);
            let own = self.offer(node)?;
            let budget = if is_resident { own.quota_bytes() } else { own.disk_bytes }.unwrap_or(unpaged);
            (space < budget).then(|| format!("{} on {}", Rounded::Down(space), labels.of(node)))
        });
        let name = &registered.name;
        let limits = limits.reduce(|all, next| format!("{all}, {next}"))?;
        Some(format!(
            "free disk space limits model '{name}' to {limits}; free some space, or use --data on a larger disk"
        ))
    }

    /// Members that are too small for the whole trunk, or have no memory share for the model.
    pub(crate) fn trunkless(&self) -> BTreeSet<NodeId> {
        let lacks_trunk = |node: &NodeId| self.offer(*node).is_some_and(|offer| offer.trunk.is_none());
        self.stage_offers.keys().copied().filter(lacks_trunk).chain(self.without_share()).collect()
    }

    /// The resources of the members other than `gone`. `None` until every member that is up, or is part of the layout,
    /// has made an offer.
    pub(crate) fn resources(
        &self,
        model: &ModelFacts,
        gone: &BTreeSet<NodeId>,
        precisions: Bounds,
    ) -> Option<Resources> {
        let deployment = self.state.deployment(model.id);
        let has_part = |node: NodeId| {
            deployment.stages_of(node).next().is_some()
                || self.state.placement_of(model.id).is_some_and(|placed| placed.of(node).next().is_some())
        };
        let excluded = gone | &self.without_share();
        let mut devices = Vec::new();
        for (&node, member) in &self.state.members {
            if member.leaving || excluded.contains(&node) {
                continue;
            }
            match (self.members.get(&node), self.stage_offers.get(&node)) {
                (Some(MemberFacts { offer: Some(offer), .. }), _) if offer.store_only => {}
                (Some(MemberFacts { offer: Some(offer), .. }), Some(stage_offer)) => {
                    let has_all = offer.has_all_of(model.id);
                    devices.extend(devices_of(&model.sizes, node, offer, stage_offer, has_all, precisions));
                }
                (Some(MemberFacts { offer: Some(_), .. }), None) if !self.has_stages() => {}
                // An offer is missing. Wait for it if the member is up or the layout relies on it.
                (Some(MemberFacts { liveness: Liveness::Up, .. }), _) => return None,
                _ if has_part(node) => return None,
                _ => {}
            }
        }
        let experts = self.plannable(self.experts(model, gone));
        Some(Resources { devices, experts, trunk_max: trunk_max(self, model, deployment, gone) })
    }

    /// The planner's input for `resources`, with the measurements of `reports`.
    pub(crate) fn stage_input<'a>(
        &self,
        model: &'a ModelFacts,
        resources: &'a Resources,
        loss: &'a ExpectedLoss,
        reports: &BTreeMap<NodeId, HomeReport>,
    ) -> StageInput<'a> {
        let mut links = Speeds::measured([], reports);
        // If two nodes have not reported the round trip between them, use the larger of this node's ping times to them.
        let ping_us = |node: &NodeId| if *node == self.node { Some(0) } else { self.round_trips_us.get(node).copied() };
        let nodes: BTreeSet<NodeId> = resources.devices.iter().map(|device| device.slot.node).collect();
        for (a, b) in nodes.iter().flat_map(|a| nodes.range(a..).skip(1).map(move |b| (a, b))) {
            if let Some((one, other)) = ping_us(a).zip(ping_us(b)) {
                links.round_trip_s.entry((*a, *b)).or_insert(round_trip_s(one.max(other)));
            }
        }
        let speeds_with = |reports: &BTreeMap<NodeId, HomeReport>| -> Vec<_> {
            resources.devices.iter().map(|device| self.speed(model, device.slot, reports)).collect()
        };
        let mut speeds = speeds_with(reports);
        let at_start = speeds_with(&BTreeMap::new());
        let times_by_slot = self.stage_times();
        let times = Vec::from_iter(resources.devices.iter().map(|device| times_by_slot.get(&device.slot)));
        let deployment = self.state.deployment(model.id);
        let gpu_room = |index: usize, timed: &StageTimes| {
            let device = &resources.devices[index];
            let reserved = deployment.stages.get(&device.slot).map_or(0, |stage| stage.reserved_tokens as usize);
            let sizes = model.sizes.of_range(timed.engine.layers.clone());
            let fixed_bytes = sizes.fixed_bytes_with(device.kv_tokens.max(reserved), device.kv, timed.trunk);
            device.fixed_bytes_max.saturating_sub(fixed_bytes)
        };
        timed::correct(&model.sizes, &mut speeds, &at_start, &times, gpu_room);
        let has_all = |node: &NodeId| self.offer(*node).is_some_and(|offer| offer.has_all_of(model.id));
        let placed = self.state.placement_of(model.id);
        let is_helper = |node: &NodeId| {
            deployment.stages_of(*node).next().is_none() && placed.is_some_and(|it| it.of(*node).next().is_some())
        };
        let unstaged = placed.filter(|_| !deployment.is_staged());
        let is_complete =
            |node: &NodeId| unstaged.is_some_and(|it| it.of(*node).count() == model.sizes.experts().len());
        StageInput {
            disturbed: self.disturbed_devices(),
            measured: times_by_slot.keys().copied().collect(),
            trunk_max: resources.trunk_max.clone(),
            speeds,
            depth: self.depth(),
            links,
            written: reports.iter().map(|(&node, report)| (node, f64::from(report.written))).collect(),
            complete: nodes.iter().copied().filter(is_complete).collect(),
            helpers: nodes.iter().copied().filter(is_helper).collect(),
            context_floor: deployment.context_floor as usize,
            prefetched: if placed.is_none() { self.prefetched(model, &nodes) } else { BTreeMap::new() },
            sources: nodes.into_iter().filter(has_all).collect(),
            split: if self.has_stages() { self.state.settings.split } else { Split::Experts },
            preference: self.state.precision().preference,
            replicas: self.state.settings.replicas(),
            is_replication_fixed: self.state.settings.replicas.is_some(),
            incumbents: self.incumbents(model),
            ..StageInput::new(&model.sizes, &resources.experts, loss, resources.devices.clone())
        }
    }

    /// See [`StageInput::disturbed`].
    pub(crate) fn disturbed_devices(&self) -> BTreeSet<Slot> {
        let each = self.stage_offers.iter().flat_map(|(&node, offer)| {
            let disturbed = (0..=u8::MAX).zip(&offer.devices).filter(|(_, device)| device.is_disturbed);
            disturbed.map(move |(index, _)| Slot::new(node, index))
        });
        each.collect()
    }

    /// The timings that devices advertise. Without stages nothing renews them, so they are ignored.
    pub(crate) fn stage_times(&self) -> BTreeMap<Slot, StageTimes> {
        let is_staged = self.served().is_some_and(|(_, model)| self.state.deployment(model.id).is_staged());
        if !is_staged {
            return BTreeMap::new();
        }
        let each = self.stage_offers.iter().flat_map(|(&node, offer)| {
            let devices = (0..=u8::MAX).zip(&offer.devices);
            devices.filter_map(move |(index, device)| Some((Slot::new(node, index), device.times.clone()?)))
        });
        each.collect()
    }

    /// See [`StageInput::prefetched`]. A layer counts as fetched once its trunk is, since trunks are sent first.
    fn prefetched(&self, model: &ModelFacts, nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, usize> {
        let has_all = |node: &NodeId| self.offer(*node).is_some_and(|offer| offer.has_all_of(model.id));
        let (sources, others): (Vec<_>, Vec<_>) = nodes.iter().copied().partition(has_all);
        let spec = model.sizes.spec();
        if sources.is_empty() {
            return BTreeMap::new();
        }
        let mut layers = 0..spec.layers().len();
        let has_trunk = |node: NodeId, layer: usize| {
            let offer = self.offer(node).filter(|offer| offer.holds.is_some());
            offer.is_some() && best_trunk(model.id, &model.manifest, spec, &(layer..layer + 1), &[offer]).is_some()
        };
        let mut starts = BTreeMap::new();
        for node in others {
            if let Some(first) = layers.clone().find(|layer| has_trunk(node, *layer)) {
                starts.insert(node, first);
            }
        }
        if starts.is_empty() {
            return starts;
        }
        // The sources start at the first layer that no other node has fetched.
        if let Some(unfetched) = layers.find(|layer| !starts.keys().any(|node| has_trunk(*node, *layer))) {
            starts.extend(sources.iter().map(|node| (*node, unfetched)));
        }
        starts
    }

    /// Whether every layer has more deployed stages than the mesh's setting asks for.
    pub(crate) fn has_extra_replicas(&self) -> bool {
        replicas_of(&self.state.record().deployment.stages) > self.state.settings.replicas()
    }

    /// The depth of the typical request.
    pub(crate) fn depth(&self) -> Depth {
        self.model.as_ref().map(|model| Depth::of(&model.sizes, self.recent_context)).unwrap_or_default()
    }

    /// The speeds of a node that runs all layers on its first device.
    pub(crate) fn home_speed(
        &self,
        model: &ModelFacts,
        node: NodeId,
        reports: &BTreeMap<NodeId, HomeReport>,
    ) -> HomeSpeed {
        let first = self.stage_offers.get(&node).and_then(|offer| offer.devices.first());
        let gpu_bytes = first.map_or(0, |device| device.fixed_bytes_max);
        let speed = self.speed(model, Slot::new(node, 0), reports);
        HomeSpeed::new(&model.sizes, self.offer(node).unwrap_or(&Offer::default()), speed, gpu_bytes)
    }

    /// The speed of a device. A home's report takes precedence over its offer, but covers only its first device. It is
    /// ignored for a GPU with offload, because it mixes two speeds in a ratio that holds only for the present layers.
    pub(crate) fn speed(
        &self,
        model: &ModelFacts,
        Slot { node, device, .. }: Slot,
        reports: &BTreeMap<NodeId, HomeReport>,
    ) -> DeviceSpeed {
        let offered = self.stage_offers.get(&node).and_then(|offer| offer.devices.get(usize::from(device)));
        let is_first = device == 0;
        let reported = if is_first { reports.get(&node).and_then(|report| report.speed) } else { None };
        let at_start = if is_first { self.offer(node).and_then(|offer| offer.speed) } else { None };
        let by_precedence = [reported, offered.and_then(|device| device.speed), at_start];
        let measured = |speed| {
            DeviceSpeed::measured(speed, offered.and_then(|device| device.prefill_percent), model.sizes.block_weights())
        };
        // Memory beyond `fixed_bytes_max` is the host memory to which a GPU offloads experts.
        if let Some(gpu) = offered.filter(|device| device.fixed_bytes_max < device.memory_bytes) {
            if let Some(both) = gpu.offload.filter(|both| both.gpu.is_plausible() && both.host.is_plausible()) {
                let host =
                    DeviceSpeed::measured(both.host, Some(both.host_prefill_percent), model.sizes.block_weights());
                return measured(both.gpu).offloading_to(host);
            }
            // The benchmark ran under an earlier budget, without offload.
            if let Some(alone) = gpu.speed.filter(|speed| speed.is_plausible() && !model.sizes.is_dense()) {
                return measured(alone).offloading_to(DeviceSpeed::assumed(None));
            }
        }
        by_precedence
            .into_iter()
            .flatten()
            .find(|speed| speed.is_plausible())
            .map_or(DeviceSpeed::assumed(None), measured)
    }

    /// Whether a placement exists that covers every expert on live nodes and fits alongside the whole trunks.
    pub(crate) fn is_whole_sound(&self, model: &ModelFacts) -> bool {
        let Some(placed) = self.state.placement_of(model.id) else { return false };
        let fits = |(&node, offer): (&NodeId, &Offer)| {
            let candidate = self.candidate(model, node, offer, Bounds::AUTO);
            let held = placed.of(node).map(|(expert, replica)| model.sizes.expert_bytes(expert, replica.precision));
            held.sum::<u64>() <= candidate.expert_bytes_max.max(candidate.page_bytes_max)
        };
        let without_share = self.without_share();
        let members = self.members.iter().filter(|(node, _)| !without_share.contains(node));
        let mut offers = members.filter_map(|(node, member)| Some((node, member.offer.as_deref()?)));
        let unusable = &self.down() | &without_share;
        let covers_experts = placed.replicas.values().all(|hosts| hosts.keys().any(|node| !unusable.contains(node)));
        let has_live_trunk = offers.clone().any(|(node, offer)| offer.trunk.is_some() && !unusable.contains(node));
        covers_experts && has_live_trunk && offers.all(fits)
    }

    /// The deployed and the pending stages.
    fn incumbents(&self, model: &ModelFacts) -> Vec<Stages> {
        let Deployment { stages, pending, .. } = self.state.deployment(model.id);
        [stages].into_iter().chain(pending.iter().map(|pending| &pending.layout.stages)).cloned().collect()
    }

    /// The outside load on these devices.
    pub(crate) fn pressure(&self, devices: &[Device]) -> Pressure {
        let loaded =
            || self.allowances.iter().filter(|(node, _)| devices.iter().any(|device| device.slot.node == **node));
        Pressure {
            memory_bytes: loaded().filter_map(|(&node, allowance)| Some((node, allowance.memory_bytes?))).collect(),
            busy: loaded().filter(|(_, allowance)| allowance.busy).map(|(&node, _)| node).collect(),
        }
    }
}

/// The highest precision at which each layer's trunk can be obtained. Without a complete copy or a cloud source, it is
/// the best precision that a member stores or runs. If no member has the layer, it is the precision assigned to the
/// absent or restarting node. A ladder has no such limit, because a stage serves from a lower rung until it can obtain
/// the planned one.
fn trunk_max(
    facts: &PlanFacts,
    model: &ModelFacts,
    deployment: &Deployment,
    gone: &BTreeSet<NodeId>,
) -> Vec<Precision> {
    let present = || facts.state.members.keys().filter(|node| !gone.contains(node));
    let is_complete = |node: &&NodeId| {
        !facts.state.members[node].leaving && facts.offer(**node).is_some_and(|offer| offer.has_all_of(model.id))
    };
    let has_source = present().any(|node| is_complete(&node))
        || facts.state.registration(model.id).is_some_and(|registered| registered.source.is_some());
    let spec = model.sizes.spec();
    let layers = model.sizes.spec().layers().len();
    if has_source || model.sizes.is_ladder() {
        return vec![Precision::Exact; layers];
    }
    let staying = present().filter(|node| !facts.state.members[node].leaving).map(|node| facts.offer(*node));
    let listed: Vec<_> = staying.filter(|offer| offer.is_some_and(|offer| offer.holds.is_some())).collect();
    let placed = facts.state.placement_of(model.id);
    let has_loaded = |node: &&NodeId| placed.is_some_and(|placed| deployment.has_loaded(placed, **node));
    let offered = present().filter(has_loaded).filter_map(|node| facts.offer(*node)?.trunk).max();
    let best = |layer: u16| {
        let running = deployment.running.iter().filter(|(_, running)| running.stage.layers.contains(&layer));
        let loaded =
            running.filter(|(slot, _)| !gone.contains(&slot.node)).map(|(_, running)| running.stage.trunk).max();
        let assigned = deployment.stages.values().filter(|stage| stage.layers.contains(&layer));
        let stored = best_trunk(model.id, &model.manifest, spec, &(layer.into()..usize::from(layer) + 1), &listed);
        loaded.max(stored).or_else(|| assigned.map(|stage| stage.trunk).min()).or(offered)
    };
    (0..layers as u16).map(|layer| best(layer).unwrap_or(Precision::Exact)).collect()
}
