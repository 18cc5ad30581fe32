//! What machines would make of a model, before any of them has joined a mesh.
//!
//! Owns [`Machine`] and [`Proposal::for_machines`]. It plans as the leader would once all of them had joined and the model was registered.

use std::collections::{BTreeMap, BTreeSet};

use coel_common::trace::RouteTrace;
use coel_store::{Bounds, Layout, NodeId, Precision, Preference, Split};

use super::pipeline::{PipelinePlan, describe};
use super::{JudgedBy, Proposal, traffic_of};
use crate::budget::{DeviceOffer, Limits, ModelSizes, Offer, StageOffer};
use crate::cost::device::DeviceSpeed;
use crate::cost::evidence::Evidence;
use crate::cost::queueing::Load;
use crate::cost::speed::{Speeds, round_trip_s};
use crate::cost::tradeoffs::Outlook;
use crate::experts::loss::ExpectedLoss;
use crate::experts::planner::REPLICAS_DEFAULT;
use crate::facts::devices::devices_of;
use crate::facts::inputs::candidate;
use crate::facts::trunks::{Choices, choose};
use crate::plan::Current;
use crate::search::outlook::PlannerInput;
use crate::stages::{GAIN_MIN, Mode, StageInput};
use crate::usage::popularity::Popularity;
use crate::usage::traffic::Traffic;

/// A machine as somebody describes it.
#[derive(Debug, Clone)]
pub struct Machine {
    /// Its name.
    pub name: String,
    /// What its node may take.
    pub limits: Limits,
    /// Bytes of experts that it reads in a second while decoding; an ordinary machine's where nothing is said.
    pub bytes_s: Option<f64>,
    /// Microseconds of a ping to machines that are no farther away; an ordinary LAN's where nothing is said.
    pub ping_us: Option<u32>,
    /// Bytes that its link carries in a second; a gigabit where nothing is said.
    pub link_bytes_s: Option<f64>,
}

impl Proposal {
    /// Plans the model called `model` for these machines, which write so many `answers` at a time. A trace says which experts are chosen, and
    /// which together.
    ///
    /// # Errors
    /// In words: the machines that do not even hold the trunk, with the missing bytes; a trace of another model.
    pub fn for_machines(
        model: &str,
        sizes: &ModelSizes,
        machines: &[Machine],
        trace: Option<&RouteTrace>,
        answers: f64,
    ) -> Result<Self, String> {
        let judged_by = if trace.is_some() { JudgedBy::Trace } else { JudgedBy::Chance };
        let name = |node: NodeId| machines[node.0 as usize - 1].name.clone();
        with_input(model, sizes, machines, trace, answers, |input| Self::from_input(input, name, |_| judged_by))
    }

    /// Like [`Self::for_machines`], in a mesh that may split the model by layers. Unless `split` forbids that, a machine that is
    /// too small for the whole trunk is no error.
    ///
    /// # Errors
    /// As for [`Self::for_machines`]; or why the model fits in neither way.
    pub fn for_machines_with_stages(
        model: &str,
        sizes: &ModelSizes,
        machines: &[Machine],
        trace: Option<&RouteTrace>,
        answers: f64,
        split: Split,
    ) -> Result<(Self, PipelinePlan), String> {
        let whole = |machines: &[Machine]| {
            Self::for_machines(model, sizes, machines, trace, answers).map(|whole| (whole, PipelinePlan::whole(split)))
        };
        if split == Split::Experts {
            return whole(machines);
        }
        trace.map(|trace| traffic_of(trace, sizes)).transpose()?;
        let popularity = trace.map_or_else(|| Popularity::new(Vec::new()), Popularity::of_trace);
        let loss = ExpectedLoss::new(popularity, Vec::new());
        let nodes: BTreeMap<NodeId, &Machine> = (1..).map(NodeId).zip(machines).collect();
        let has_trunk =
            |machine: &Machine| machine.check(model, sizes, sizes.trunk_bounds(&machine.limits).lowest()).is_ok();
        let homes: Vec<Machine> = machines.iter().filter(|machine| has_trunk(machine)).cloned().collect();
        let mut trunks = trunks(sizes, &loss, &homes).into_iter();
        let devices = nodes.iter().flat_map(|(&node, machine)| {
            let (limits, trunk) = (&machine.limits, has_trunk(machine).then(|| trunks.next()).flatten());
            let offer = Offer { trunk, ..sizes.offer(limits, trunk.unwrap_or(Precision::Exact)) };
            let device = DeviceOffer {
                memory_bytes: offer.memory_bytes,
                fixed_bytes_max: limits.fixed_budget().1,
                ..DeviceOffer::default()
            };
            let stage_offer = StageOffer { devices: vec![device], trunk: sizes.trunk_bounds(limits) };
            devices_of(sizes, node, (&offer, &stage_offer), false, Bounds::AUTO)
        });
        let input = StageInput {
            sizes,
            experts: sizes.experts(),
            loss: &loss,
            trunk_max: vec![Precision::Exact; sizes.spec().layers().len()],
            devices: devices.collect(),
            speeds: machines.iter().map(|machine| DeviceSpeed::assumed(machine.bytes_s)).collect(),
            links: speeds(&nodes),
            written: BTreeMap::new(),
            sources: BTreeSet::new(),
            split,
            preference: Preference::Exact,
            replicas: REPLICAS_DEFAULT,
            incumbents: Vec::new(),
            gain_min: GAIN_MIN,
            is_held: false,
        };
        match input.clone().levelled().decide().map(|decision| decision.mode) {
            Ok(Mode::Staged(plan)) => Ok(describe(&input, &plan, &Layout::default(), |node| nodes[&node].name.clone())),
            Err(no_chain) if homes.is_empty() => Err(no_chain.to_string() + &sizes.quantized_remedy()),
            _ => whole(&homes),
        }
    }
}

impl Outlook {
    /// How well these machines would serve the model called `model`.
    ///
    /// # Errors
    /// As [`Proposal::for_machines`].
    pub fn for_machines(model: &str, sizes: &ModelSizes, machines: &[Machine]) -> Result<Self, String> {
        with_input(model, sizes, machines, None, 1.0, |input| input.outlook())
    }
}

/// Plans from what there would be with these machines; they are numbered from 1.
fn with_input<T>(
    model: &str,
    sizes: &ModelSizes,
    machines: &[Machine],
    trace: Option<&RouteTrace>,
    answers: f64,
    plan: impl FnOnce(&PlannerInput<'_>) -> T,
) -> Result<T, String> {
    let traffic = trace.map(|trace| traffic_of(trace, sizes)).transpose()?;
    let nodes: BTreeMap<NodeId, &Machine> = (1..).map(NodeId).zip(machines).collect();
    let popularity = trace.map_or_else(|| Popularity::new(Vec::new()), Popularity::of_trace);
    let loss = ExpectedLoss::new(popularity.clone(), Vec::new());
    let trunks = trunks(sizes, &loss, machines);
    let too_small = machines.iter().zip(&trunks).filter_map(|(machine, trunk)| {
        let error = machine.check(model, sizes, *trunk).err()?;
        Some(format!("{}: {}", machine.name, sizes.explain(&error)))
    });
    let too_small: Vec<String> = too_small.collect();
    if !too_small.is_empty() {
        return Err(too_small.join("\n"));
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
        speeds: speeds(&nodes).of_model(sizes),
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
    }))
}

/// The precision at which each machine would hold the whole trunk.
fn trunks(sizes: &ModelSizes, loss: &ExpectedLoss, machines: &[Machine]) -> Vec<Precision> {
    let choices =
        |Machine { limits, .. }: &Machine| Choices::new(sizes, limits, limits.disk_bytes, machines.len(), Bounds::AUTO);
    choose(sizes, loss, &machines.iter().map(choices).collect::<Vec<_>>())
}

impl Machine {
    fn check(&self, model: &str, sizes: &ModelSizes, trunk: Precision) -> Result<(), crate::budget::TooSmall> {
        sizes.check_memory(model, &self.limits)?;
        self.limits.disk_bytes.map_or(Ok(()), |disk_bytes| sizes.check_disk(model, disk_bytes, trunk))
    }
}

/// Between two machines, the one that is farther away counts, and the slower link.
fn speeds(nodes: &BTreeMap<NodeId, &Machine>) -> Speeds {
    let bytes_s = nodes.iter().filter_map(|(&node, machine)| Some((node, machine.bytes_s?)));
    let (mut round_trips_s, mut link_bytes_s) = (BTreeMap::new(), BTreeMap::new());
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
