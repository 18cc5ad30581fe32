//! Plans a model for hypothetical machines that are not in a mesh.
//!
//! The result is the leader's plan once all the [`Machine`]s have joined and the model is registered.

use std::collections::{BTreeMap, BTreeSet};

use coel_common::trace::RouteTrace;
use coel_store::{Bounds, Layout, NodeId, Precision, Preference, Split, Stages};

use super::error::{DoesNotFit, ProposalError, SmallMachine};
use super::pipeline::{PipelinePlan, describe};
use super::quality::annotate;
use super::{JudgedBy, Proposal, traffic_of};
use crate::budget::disk_rate::DiskRates;
use crate::budget::offer::AUTO_DISK_BYTES;
use crate::budget::{Limits, ModelSizes, Offer};
use crate::cost::device::{Depth, DeviceSpeed};
use crate::cost::evidence::Evidence;
use crate::cost::home::HomeSpeed;
use crate::cost::queueing::Load;
use crate::cost::speed::{Speeds, round_trip_s};
use crate::cost::tradeoffs::Outlook;
use crate::experts::loss::ExpectedLoss;
use crate::experts::planner::REPLICAS_DEFAULT;
use crate::facts::devices::devices_with;
use crate::facts::inputs::candidate;
use crate::facts::trunks::{Choices, choose};
use crate::plan::Current;
use crate::search::outlook::PlannerInput;
use crate::search::shed::Loads;
use crate::stages::{Device, Mode, StageInput};
use crate::usage::popularity::Popularity;
use crate::usage::traffic::Traffic;

/// The number of machines, at the end of the list, whose joins are simulated one by one.
const JOINS_MAX: usize = 8;

/// A plan, or the reason why there is none.
pub(crate) type Planned = Result<(Proposal, PipelinePlan), ProposalError>;

/// The mesh settings for planning hypothetical machines.
#[derive(Debug, Clone, Default)]
pub struct MachineSettings {
    pub split: Split,
    pub context_floor: usize,
    /// For each machine, whether a plan may reserve a larger KV pool than its limits give.
    pub grows_kv: Vec<bool>,
    /// For each machine, whether it allows paging although it has no disk budget.
    pub auto_paging: Vec<bool>,
    /// Each machine's disk space for the model, where that is a limit.
    pub space_bytes: Vec<Option<u64>>,
    /// The read rate of each machine's disk in bytes per second, where it is known.
    pub disk_bytes_s: Vec<Option<u64>>,
    /// The bandwidth of each machine's GPU. Where it is set, [`Machine::bytes_s`] is that of the host.
    pub gpu_bytes_s: Vec<Option<u64>>,
    /// Each machine's GPUs after the first. [`Machine::limits`] are those of the first, and each further one has as
    /// much host memory.
    pub further_gpus: Vec<Vec<MachineGpu>>,
    /// The part of each machine's limits that is scratch memory. With a GPU, it is GPU memory.
    pub scratch_bytes: Vec<u64>,
    /// The context length of recent requests, if they were long.
    pub recent_context: Option<u32>,
}

/// A GPU of a hypothetical machine.
#[derive(Debug, Clone, Copy)]
pub struct MachineGpu {
    /// Its memory, scratch included.
    pub vram_bytes: u64,
    pub scratch_bytes: u64,
    /// Its memory bandwidth.
    pub bytes_s: u64,
}

impl MachineSettings {
    fn further_gpus(&self, node: NodeId) -> &[MachineGpu] {
        self.further_gpus.get(node.0 as usize - 1).map_or(&[], Vec::as_slice)
    }

    /// The limits of each device of the machine `node`, whose `first` has these.
    fn device_limits(&self, node: NodeId, first: &Limits) -> Vec<Limits> {
        let further = self.further_gpus(node).iter().map(|gpu| {
            let vram_bytes = gpu.vram_bytes.saturating_sub(gpu.scratch_bytes);
            let memory_bytes = vram_bytes.saturating_add(first.offload_bytes.unwrap_or(0));
            Limits { memory_bytes, vram_bytes: Some(vram_bytes), ..*first }
        });
        std::iter::once(*first).chain(further).collect()
    }

    /// The limits of every device that can hold weights. Only stages use a machine's further GPUs.
    pub(crate) fn usable_limits(&self, machines: &[Machine]) -> Vec<Limits> {
        let devices_max = if self.split == Split::Experts { 1 } else { usize::MAX };
        let each = (1..).map(NodeId).zip(machines).map(|(node, machine)| self.device_limits(node, &machine.limits));
        each.flat_map(|limits| limits.into_iter().take(devices_max)).collect()
    }

    /// The speed of each device of a machine.
    fn device_speeds(&self, node: NodeId, machine: &Machine) -> Vec<DeviceSpeed> {
        let host = DeviceSpeed::assumed(machine.bytes_s);
        let speed = |gpu: &MachineGpu| DeviceSpeed::assumed(Some(gpu.bytes_s as f64)).offloading_to(host);
        std::iter::once(self.speed(node, machine)).chain(self.further_gpus(node).iter().map(speed)).collect()
    }

    /// The machines with their scratch memory subtracted.
    pub(crate) fn without_scratch(&self, machines: &[Machine]) -> Vec<Machine> {
        let mut machines = machines.to_vec();
        for (Machine { limits, .. }, &scratch_bytes) in machines.iter_mut().zip(&self.scratch_bytes) {
            let (_, fixed_bytes_max) = limits.fixed_budget();
            let scratch_bytes = scratch_bytes.min(fixed_bytes_max);
            limits.memory_bytes = limits.memory_bytes.saturating_sub(scratch_bytes);
            limits.vram_bytes = limits.vram_bytes.map(|bytes| bytes.saturating_sub(scratch_bytes));
        }
        machines
    }

    fn speed(&self, node: NodeId, machine: &Machine) -> DeviceSpeed {
        let host = DeviceSpeed::assumed(machine.bytes_s);
        match self.gpu_bytes_s.get(node.0 as usize - 1).copied().flatten() {
            Some(bytes_s) => DeviceSpeed::assumed(Some(bytes_s as f64)).offloading_to(host),
            None => host,
        }
    }

    fn disk_rates(&self) -> DiskRates {
        let each = (1..).map(NodeId).zip(&self.disk_bytes_s);
        DiskRates::new(each.filter_map(|(node, &bytes_s)| Some((node, bytes_s?))))
    }
}

/// A hypothetical machine, as described by the user.
#[derive(Debug, Clone)]
pub struct Machine {
    /// Its name.
    pub name: String,
    /// Its node's budgets.
    pub limits: Limits,
    /// Its decode bandwidth in bytes per second. Defaults to a typical machine's.
    pub bytes_s: Option<f64>,
    /// Its ping time in microseconds. A link uses the larger value of its two machines. Defaults to a typical LAN's.
    pub ping_us: Option<u32>,
    /// Its link's throughput in bytes per second. Defaults to 1 Gbit/s.
    pub link_bytes_s: Option<f64>,
}

impl Proposal {
    /// Plans the model called `model` for these machines, at a concurrency of `answers` requests. A trace supplies the
    /// experts' popularity and co-activation.
    ///
    /// # Errors
    /// Some machines are too small for the trunk, or the trace belongs to another model.
    pub fn for_machines(
        model: &str,
        sizes: &ModelSizes,
        machines: &[Machine],
        trace: Option<&RouteTrace>,
        answers: f64,
    ) -> Result<Self, ProposalError> {
        whole(model, sizes, &numbered(machines), &BTreeSet::new(), trace, answers, &MachineSettings::default())
    }
}

/// Plans for machines that lack `missing_bytes` of memory, and may page automatically.
pub(crate) fn plan_with_paging(
    model: &str,
    sizes: &ModelSizes,
    machines: &[Machine],
    trace: Option<&RouteTrace>,
    answers: f64,
    settings: &MachineSettings,
    missing_bytes: Option<u64>,
) -> Planned {
    let mut machines = machines.to_vec();
    for (index, Machine { limits, .. }) in machines.iter_mut().enumerate() {
        if settings.auto_paging.get(index) == Some(&true) {
            limits.disk_bytes.get_or_insert(AUTO_DISK_BYTES);
        }
    }
    let (proposal, mut pipeline) = plan_joins(model, sizes, &machines, trace, answers, settings)?;
    pipeline.missing_bytes = missing_bytes.filter(|_| proposal.problem.is_none());
    Ok((proposal, pipeline))
}

/// Plans as if the machines joined in list order, so that adding one never makes the plan worse.
pub(crate) fn plan_joins(
    model: &str,
    sizes: &ModelSizes,
    machines: &[Machine],
    trace: Option<&RouteTrace>,
    answers: f64,
    settings: &MachineSettings,
) -> Planned {
    // Reject the trace of another model before using its popularity.
    if let Some(trace) = trace {
        traffic_of(trace, sizes)?;
    }
    let nodes = numbered(machines);
    let split = settings.split;
    let loss = expected_loss(sizes, trace).with_disks(settings.disk_rates());
    let space = |node: NodeId| settings.space_bytes.get(node.0 as usize - 1).copied().flatten();
    let devices = nodes.iter().enumerate().flat_map(|(index, (&node, machine))| {
        let lowest = sizes.trunk_bounds(&machine.limits).lowest();
        let has_space = |bytes| sizes.check_space(bytes, &machine.limits, lowest, split).is_ok();
        let holds_trunk = machine.check(model, sizes, lowest).is_ok() && space(node).is_none_or(has_space);
        let trunk = holds_trunk.then_some(lowest);
        let limits = settings.device_limits(node, &machine.limits);
        let grows_kv = settings.grows_kv.get(index) == Some(&true);
        let devices = devices_with(sizes, node, &limits, trunk, false, space(node), Bounds::AUTO);
        devices.into_iter().map(move |device| Device { grows_kv, ..device })
    });
    let mut input = StageInput {
        speeds: nodes.iter().flat_map(|(&node, machine)| settings.device_speeds(node, machine)).collect(),
        depth: Depth::of(sizes, settings.recent_context),
        links: speeds(&nodes),
        sources: nodes.keys().copied().collect(),
        split,
        context_floor: settings.context_floor,
        gain_min: 1.0,
        ..StageInput::new(sizes, sizes.experts(), &loss, devices.collect())
    };
    let joined_at_once = machines.len().saturating_sub(JOINS_MAX);
    for &next in nodes.keys().skip(joined_at_once) {
        assume_deployed_before(&mut input, next);
    }
    // The load arrives once all machines have joined.
    if answers > 1.0 {
        assume_deployed_before(&mut input, NodeId(u64::MAX));
        input.assume_requests(answers);
    }
    let first_device = |node: NodeId| input.devices.partition_point(|device| device.slot.node < node);
    let without_stages = |copies: &BTreeSet<NodeId>| {
        let mut homes = nodes.clone();
        for (&node, home) in &mut homes {
            home.limits.kv_tokens = input.home_kv_tokens(first_device(node));
        }
        // Treat disk space below the budget as a quota. Ignore larger values, since a quota would enable paging.
        homes.retain(|&node, Machine { limits, .. }| {
            let tight_space = space(node).filter(|bytes| *bytes < limits.disk_bytes.unwrap_or(limits.memory_bytes));
            limits.disk_bytes = tight_space.or(limits.disk_bytes);
            tight_space.is_none_or(|bytes| sizes.check_disk(model, bytes, sizes.trunk_bounds(limits).lowest()).is_ok())
        });
        homes.retain(|node, _| split == Split::Experts || input.devices[first_device(*node)].whole_trunk.is_some());
        let trunks = trunks(sizes, &loss, &homes, copies);
        let pipeline = PipelinePlan { trunks, ..PipelinePlan::whole(split) };
        whole(model, sizes, &homes, copies, trace, answers, settings).map(|whole| (whole, pipeline))
    };
    let decision = match input.decide() {
        Ok(decision) => decision,
        // If some machine holds the trunk, the expert planner reports the shortfall.
        Err(_) if input.devices.iter().any(|it| it.whole_trunk.is_some()) => return without_stages(&BTreeSet::new()),
        Err(cause) => return Err(ProposalError::DoesNotFit(DoesNotFit { cause, remedy: sizes.quantized_remedy() })),
    };
    let name = |node| nodes[&node].name.clone();
    let (proposal, pipeline) = match &decision.mode {
        Mode::Staged(plan) => describe(&input, plan, &Layout::default(), name),
        Mode::Whole(copies) => without_stages(copies)?,
    };
    Ok(annotate(proposal, pipeline, &input, &decision, name))
}

/// Plans for the nodes that joined before `next`, and makes the result the deployed layout of `input`.
fn assume_deployed_before(input: &mut StageInput<'_>, next: NodeId) {
    let mode = input.only(|node| node < next).decide().map(|decision| decision.mode);
    input.incumbents.clear();
    input.helpers.clear();
    input.complete.clear();
    match mode {
        Ok(Mode::Staged(plan)) => {
            let is_helper = |node: &NodeId| plan.stages.keys().all(|slot| slot.node != *node);
            input.helpers = plan.layout().nodes().filter(is_helper).collect();
            input.incumbents.push(plan.stages);
        }
        Ok(Mode::Whole(copies)) => {
            input.incumbents.push(Stages::new());
            input.complete = copies;
        }
        Err(_) => {}
    }
}

fn expected_loss(sizes: &ModelSizes, trace: Option<&RouteTrace>) -> ExpectedLoss {
    let popularity = trace.map_or_else(|| Popularity::new(Vec::new()), Popularity::of_trace);
    ExpectedLoss::new(popularity, Vec::new()).with_rungs(sizes.rungs())
}

/// Gives the machines ids from 1, so a machine's index in a list of [`MachineSettings`] is its id minus 1.
fn numbered(machines: &[Machine]) -> BTreeMap<NodeId, Machine> {
    (1..).map(NodeId).zip(machines.iter().cloned()).collect()
}

/// The proposal in which every machine runs all layers.
fn whole(
    model: &str,
    sizes: &ModelSizes,
    nodes: &BTreeMap<NodeId, Machine>,
    copies: &BTreeSet<NodeId>,
    trace: Option<&RouteTrace>,
    answers: f64,
    settings: &MachineSettings,
) -> Result<Proposal, ProposalError> {
    let judged_by = if trace.is_some() { JudgedBy::Trace } else { JudgedBy::Chance };
    let name = |node: NodeId| nodes[&node].name.clone();
    with_input(model, sizes, nodes, copies, trace, answers, |input| {
        let loss = input.loss.clone().with_disks(settings.disk_rates());
        let depth = Depth::of(sizes, settings.recent_context);
        let mut evidence = input.evidence.clone();
        let mut memory = BTreeMap::new();
        for ((&node, machine), trunk) in nodes.iter().zip(trunks(sizes, input.loss, nodes, copies)) {
            let offer = sizes.offer(&machine.limits, trunk);
            memory.insert(node, sizes.offered_memory(&offer).unwrap_or(0));
            let (_, fixed_bytes_max) = machine.limits.fixed_budget();
            let home = HomeSpeed::new(sizes, &offer, settings.speed(node, machine), fixed_bytes_max);
            home.set_bandwidth(node, &mut evidence.speeds);
            evidence.load.trunk_bytes.insert(node, home.trunk_bytes(sizes, depth, evidence.speeds.bytes_s(node)));
        }
        let homes = &evidence.load.trunk_bytes;
        let input = PlannerInput { loss: &loss, evidence: &evidence, homes, ..*input };
        Proposal::from_input(&input, &memory, &Loads::default(), name, |_| judged_by)
    })
}

impl Outlook {
    /// The predicted speed and precision of the model called `model` on these machines.
    ///
    /// # Errors
    /// As [`Proposal::for_machines`].
    pub fn for_machines(model: &str, sizes: &ModelSizes, machines: &[Machine]) -> Result<Self, ProposalError> {
        with_input(model, sizes, &numbered(machines), &BTreeSet::new(), None, 1.0, |input| input.outlook())
    }
}

/// Calls `plan` with the planner's input for these machines, of which `copies` hold complete copies.
fn with_input<T>(
    model: &str,
    sizes: &ModelSizes,
    nodes: &BTreeMap<NodeId, Machine>,
    copies: &BTreeSet<NodeId>,
    trace: Option<&RouteTrace>,
    answers: f64,
    plan: impl FnOnce(&PlannerInput<'_>) -> T,
) -> Result<T, ProposalError> {
    let traffic = trace.map(|trace| traffic_of(trace, sizes)).transpose()?;
    let loss = expected_loss(sizes, trace);
    let popularity = loss.popularity().clone();
    let trunks = trunks(sizes, &loss, nodes, copies);
    let too_small = nodes.values().zip(&trunks).filter_map(|(machine, trunk)| {
        let error = machine.check(model, sizes, *trunk).err()?;
        Some(SmallMachine { name: machine.name.clone(), explanation: sizes.explain(&error) })
    });
    let too_small: Vec<SmallMachine> = too_small.collect();
    if !too_small.is_empty() {
        return Err(ProposalError::TooSmall(too_small));
    }
    let offers: BTreeMap<NodeId, Offer> =
        nodes.iter().zip(trunks).map(|((&node, machine), trunk)| (node, sizes.offer(&machine.limits, trunk))).collect();
    let candidates: Vec<_> =
        offers.iter().map(|(&node, offer)| candidate(sizes, node, offer, false, Bounds::AUTO)).collect();
    let trunk_bytes = |offer: &Offer| offer.trunk.map_or(0, |trunk| sizes.trunk_bytes_read(trunk));
    let homes: BTreeMap<NodeId, u64> = offers.iter().map(|(&node, offer)| (node, trunk_bytes(offer))).collect();
    let evidence = Evidence {
        assumed: Traffic::assumed(&popularity, sizes.experts().keys().copied(), sizes.experts_per_token()),
        traffic: traffic.iter().flat_map(|traffic| nodes.keys().map(|&node| (node, traffic.clone()))).collect(),
        load: Load { trunk_bytes: homes.clone(), ..Load::default() }
            .with_answers(answers, &nodes.keys().copied().collect::<Vec<_>>()),
        popularity,
        speeds: speeds(nodes).of_model(sizes),
    };
    Ok(plan(&PlannerInput {
        experts: sizes.experts(),
        candidates: &candidates,
        current: &Current::new(),
        loss: &loss,
        evidence: &evidence,
        homes: &homes,
        preference: Preference::Exact,
        replicas: REPLICAS_DEFAULT,
        copies,
    }))
}

/// The precision at which each machine would hold the whole trunk.
fn trunks(
    sizes: &ModelSizes,
    loss: &ExpectedLoss,
    nodes: &BTreeMap<NodeId, Machine>,
    copies: &BTreeSet<NodeId>,
) -> Vec<Precision> {
    let choices = |limits: &Limits, count| Choices::new(sizes, limits, limits.disk_bytes, count, Bounds::AUTO);
    let pooled = choose(sizes, loss, &Vec::from_iter(nodes.values().map(|it| choices(&it.limits, nodes.len()))));
    let alone = |node| copies.contains(node).then(|| choose(sizes, loss, &[choices(&nodes[node].limits, 1)])[0]);
    nodes.keys().zip(pooled).map(|(node, pooled)| alone(node).unwrap_or(pooled)).collect()
}

impl Machine {
    fn check(&self, model: &str, sizes: &ModelSizes, trunk: Precision) -> Result<(), crate::budget::TooSmall> {
        sizes.check_memory(model, &self.limits)?;
        self.limits.disk_bytes.map_or(Ok(()), |disk_bytes| sizes.check_disk(model, disk_bytes, trunk))
    }
}

/// Each link has the higher latency and the lower throughput of its two machines.
fn speeds(nodes: &BTreeMap<NodeId, Machine>) -> Speeds {
    let bytes_s = nodes.iter().filter_map(|(&node, machine)| Some((node, machine.bytes_s?)));
    let mut round_trips_s = BTreeMap::new();
    let mut link_bytes_s = BTreeMap::new();
    for (&a, one) in nodes {
        for (&b, other) in nodes.range(a..).skip(1) {
            if let Some(farther) = one.ping_us.max(other.ping_us) {
                round_trips_s.insert((a, b), round_trip_s(farther));
            }
            let links = [one, other].into_iter().filter_map(|machine| machine.link_bytes_s);
            if let Some(slower) = links.reduce(f64::min) {
                link_bytes_s.insert((a, b), slower);
            }
        }
    }
    Speeds { bytes_s: bytes_s.collect(), round_trip_s: round_trips_s, link_bytes_s, ..Speeds::default() }
}
