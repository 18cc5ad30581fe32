//! A simulated mesh: the real planners and the real log state, with nodes that derive offers from their shares as
//! hosting does.

mod absence;
mod choices;
mod paging;
mod pressure;
mod queues;
mod worlds;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{
    Bounds, Command, Member, MeshState, Model, ModelDetails, ModelId, ModelSnapshot, NodeId, Peer, Precision, Resident,
    RunningStage, Slot, Split, Update, Wish,
};

use super::planner::Step;
use super::*;
use crate::budget::{DeviceOffer, Limits, ModelSizes, Offer, StageOffer};
use crate::facts::inputs::PlanFacts;
use crate::models::facts::ResidencyFacts;
use crate::stages::tests::{DENSE, KV_TOKENS, SMALL, Shape};
use crate::{Effect, Leader, Liveness, MemberFacts, ModelFacts};

const TINY: Shape = Shape { layers: 4, hidden: 256, heads: [4, 2, 64], width: 256, ..SMALL };
const A: ModelId = ModelId([1; 32]);
const B: ModelId = ModelId([2; 32]);
const C: ModelId = ModelId([3; 32]);

/// A model's memory on one node at this precision.
fn bytes(shape: Shape, precision: Precision) -> u64 {
    let sizes = shape.model().sizes;
    sizes.fixed_bytes(KV_TOKENS, precision) + sizes.experts_bytes(precision)
}

/// A node with `times` the memory of a model at this precision.
fn holding(times: f64, shape: Shape, precision: Precision) -> NodeBudget {
    let memory_bytes = (bytes(shape, precision) as f64 * times) as u64;
    NodeBudget { memory_bytes, devices: 1, kv_tokens: KV_TOKENS as u64, ..NodeBudget::default() }
}

/// A mesh as seen by node 1, which leads it and has every blob.
struct Mesh {
    facts: ResidencyFacts,
    models: BTreeMap<ModelId, ModelFacts>,
    planner: ModelPlanner,
    now: Instant,
    /// Nodes that do not report a drain.
    slow: BTreeSet<NodeId>,
    /// The reasons of the updates so far.
    log: Vec<String>,
}

impl Mesh {
    fn new(nodes: impl IntoIterator<Item = NodeBudget>) -> Self {
        let facts = ResidencyFacts { node: NodeId(1), leader: Some(NodeId(1)), ..ResidencyFacts::default() };
        let (models, planner, slow, log) = Default::default();
        let mut mesh = Self { facts, models, planner, now: Instant::now(), slow, log };
        (1..).zip(nodes).for_each(|(id, budget)| mesh.start(id, budget));
        mesh
    }

    /// With `shapes` registered as `a`, `b` and so on.
    fn with(nodes: impl IntoIterator<Item = NodeBudget>, shapes: &[Shape]) -> Self {
        let mut mesh = Self::new(nodes);
        for &shape in shapes {
            mesh.register(shape);
            mesh.settle();
        }
        mesh.log.clear();
        mesh
    }

    /// A node joins, or restarts with another budget.
    fn start(&mut self, id: u64, budget: NodeBudget) {
        let member = Member { peer: Peer(vec![id as u8]), name: format!("node-{id}"), ..Member::default() };
        self.state().members.insert(NodeId(id), member);
        let node = self.facts.nodes.entry(NodeId(id)).or_insert(NodeFacts::new(Liveness::Up, None));
        (node.liveness, node.budget) = (Liveness::Up, Some(budget));
    }

    fn register(&mut self, shape: Shape) {
        let index = self.models.len() as u8;
        let (id, name) = (ModelId([index + 1; 32]), char::from(b'a' + index).to_string());
        let popularity = vec![(1..=u32::from(shape.experts[0])).collect(); usize::from(shape.layers)];
        let model = Model { name, popularity, ..Model::default() };
        self.update(&Update::RegisterModel { id, model, details: ModelDetails::default() });
        self.models.insert(id, ModelFacts { id, ..shape.model() });
        self.facts.sizes.insert(id, self.models[&id].sizes.clone());
        self.facts.manifests.insert(id, self.models[&id].manifest.clone());
        self.node(1).complete.insert(id);
    }

    fn state(&mut self) -> &mut MeshState {
        Arc::make_mut(&mut self.facts.state)
    }

    fn node(&mut self, id: u64) -> &mut NodeFacts {
        self.facts.nodes.get_mut(&NodeId(id)).unwrap()
    }

    fn demand(&mut self, node: u64, model: ModelId) -> &mut Demand {
        self.node(node).demand.entry(model).or_default()
    }

    #[track_caller]
    fn update(&mut self, update: &Update) {
        self.state().apply_update(update, None).unwrap();
    }

    fn wish(&mut self, model: ModelId, wish: Wish) {
        self.update(&Update::Wish { model, wish });
    }

    fn residency(&self) -> BTreeMap<ModelId, Resident> {
        self.facts.state.residency()
    }

    fn loaded(&self) -> Vec<ModelId> {
        self.residency().into_keys().collect()
    }

    /// The nodes on which `model` has a memory share.
    fn nodes_of(&self, model: ModelId) -> Vec<u64> {
        let members = self.facts.state.members.keys();
        members.filter(|node| self.residency()[&model].share(**node) != Some(0)).map(|node| node.0).collect()
    }

    /// Runs one step of the model planner, and returns whether it changed the log.
    fn step(&mut self) -> bool {
        let (Step { update, reason, .. }, before) = (self.planner.decide(&self.facts, self.now), self.residency());
        let Some(update) = update else { return false };
        self.update(&update);
        let after = self.residency();
        for (id, resident) in before.iter().filter(|(id, _)| !after.contains_key(id)) {
            let drained = &resident.drain.as_ref().expect("it was draining").drained;
            assert!(self.facts.live().all(|(node, _)| drained.contains(&node)), "{id} was not drained");
        }
        for (node, room) in
            self.facts.rooms().into_iter().filter(|_| reason.contains("loading") || reason.contains("shares"))
        {
            let given: u64 = after.values().map(|resident| resident.share(node).unwrap_or(room.memory_bytes)).sum();
            assert!(given <= room.memory_bytes, "{node}: {after:?}");
        }
        self.log.push(reason);
        true
    }

    /// Live nodes serve their waiting requests, and report drains once no request runs. Returns whether anything
    /// changed.
    fn work(&mut self) -> bool {
        let before = (self.facts.nodes.clone(), self.residency());
        let live: Vec<NodeId> = self.facts.live().map(|(node, _)| node).collect();
        for (model, resident) in self.residency() {
            for &node in &live {
                let demand = self.demand(node.0, model);
                let Some(drain) = &resident.drain else {
                    demand.ready = Some(resident.load);
                    if demand.waiting > 0 {
                        (demand.waiting, demand.waited_ms, demand.idle_ms) = (0, 0, Some(0));
                    }
                    continue;
                };
                if demand.running == 0 && !self.slow.contains(&node) {
                    self.update(&Update::Drained { model, node, drain: drain.number });
                }
            }
        }
        before != (self.facts.nodes.clone(), self.residency())
    }

    /// Runs until nothing changes, and returns the planner's reasons meanwhile.
    #[track_caller]
    fn settle(&mut self) -> Vec<String> {
        let before = self.log.len();
        while self.step() | self.work() {
            assert!(self.log.len() < before + 40, "the planner does not converge: {:?}", self.log);
        }
        self.log[before..].to_vec()
    }

    #[track_caller]
    fn after(&mut self, seconds: f64) -> Vec<String> {
        let time = Duration::from_secs_f64(seconds);
        self.now += time;
        for demand in self.facts.nodes.values_mut().flat_map(|node| node.demand.values_mut()) {
            *demand = demand.aged(time);
        }
        self.settle()
    }

    /// A second later, `node` gets a request that ends as soon as it is served.
    #[track_caller]
    fn request(&mut self, node: u64, model: ModelId) -> Vec<String> {
        let mut done = self.after(1.0);
        self.demand(node, model).waiting = 1;
        done.extend(self.settle());
        done
    }

    /// The limits of each device of `node` for `model`, less its scratch memory; `None` without a share.
    fn limits(&self, node: NodeId, model: ModelId) -> Option<Limits> {
        let facts = &self.facts.nodes[&node];
        let budget = facts.budget.filter(|_| facts.liveness != Liveness::Down)?;
        let share = self.residency()[&model].share(node).unwrap_or(budget.memory_bytes);
        let (limits, scratch) =
            (budget.limits(share), facts.demand.get(&model).map_or(0, |demand| demand.scratch_bytes));
        let (memory_bytes, vram_bytes) =
            (limits.memory_bytes.checked_sub(scratch)?, limits.vram_bytes.map(|vram| vram.saturating_sub(scratch)));
        (share > 0).then_some(Limits { memory_bytes, vram_bytes, ..limits })
    }

    /// The leader's facts for `model` once every node has made an offer for its share. Each node has chosen its trunk
    /// before receiving the others' offers, as a node with a GPU or a disk quota does.
    fn scoped(&self, model: ModelId) -> PlanFacts {
        let state = ModelSnapshot::new(model, self.facts.state.clone());
        let sizes = &self.models[&model].sizes;
        let member =
            |(&node, facts): (&NodeId, &NodeFacts)| (node, MemberFacts { liveness: facts.liveness, offer: None });
        let mut facts = PlanFacts {
            node: NodeId(1),
            leader: Some(NodeId(1)),
            state,
            members: self.facts.nodes.iter().map(member).collect(),
            model: Some(self.models[&model].clone()),
            expects_stage_offers: true,
            ..PlanFacts::default()
        };
        for (&node, own) in &self.facts.nodes {
            // Until it has measured its devices, a node offers its whole budget.
            let Some(budget) = own.budget else { continue };
            let complete_models = own.complete.iter().copied().collect();
            let whole = sizes.offer(&budget.limits(budget.memory_bytes), Precision::Exact);
            facts.members.get_mut(&node).unwrap().offer =
                Some(Arc::new(Offer { trunk: None, complete_models, ..whole }));
        }
        let unsurveyed = facts.clone();
        for (&node, own) in &self.facts.nodes {
            let Some(limits) = self.limits(node, model) else { continue };
            let view = PlanFacts { node, ..unsurveyed.clone() };
            let trunk = view.own_trunk(&limits, view.state.settings.split, &view.down()).filter(|trunk| {
                let quota = limits.disk_bytes.filter(|_| !own.complete.contains(&model));
                sizes.check_memory("", &limits).is_ok()
                    && quota.is_none_or(|bytes| sizes.check_disk("", bytes, *trunk).is_ok())
            });
            let offer = Arc::make_mut(facts.members.get_mut(&node).unwrap().offer.as_mut().unwrap());
            (offer.memory_bytes, offer.trunk) = (sizes.memory_bytes(&limits, trunk.unwrap_or(Precision::Exact)), trunk);
            let memory_bytes = sizes.memory_bytes(&limits, Precision::Exact);
            let fixed_bytes_max = limits.fixed_budget().1.min(memory_bytes);
            let devices = vec![
                DeviceOffer { memory_bytes, fixed_bytes_max, ..DeviceOffer::default() };
                own.budget.unwrap().device_count()
            ];
            facts.stage_offers.insert(
                node,
                Arc::new(StageOffer { devices, trunk: sizes.trunk_bounds(&limits), ..StageOffer::default() }),
            );
            facts.round_trips_us.insert(node, 100 + 900 * (node.0 as u32 % 3));
        }
        facts
    }

    /// Lets a new leader of `model` place it, before any node has reported measurements, and checks that it serves
    /// within its shares. Returns the precisions of its weights, and whether any are paged.
    #[track_caller]
    fn place(&mut self, model: ModelId) -> (BTreeSet<Precision>, bool) {
        eprintln!("placing {}", self.facts.name(model));
        let mut leader = Leader::default();
        leader.decide(&PlanFacts { leader: None, ..self.scoped(model) }, self.now);
        let later = self.now + Duration::from_secs(60);
        for round in 0.. {
            assert!(round < 40, "the leader does not converge");
            let facts = self.scoped(model);
            let decisions = leader.decide(&facts, later);
            let commands = decisions.effects.into_iter().filter_map(|effect| match effect {
                Effect::Propose { command, .. } => Some(Update::Command { model, command }),
                _ => None,
            });
            let updates: Vec<_> = decisions.update.into_iter().chain(commands).collect();
            updates.iter().for_each(|update| self.update(update));
            if !self.load_weights(model) && updates.is_empty() {
                break;
            }
        }
        for (node, member) in self.scoped(model).members {
            self.node(node.0).offers.extend(member.offer.map(|offer| (model, offer)));
        }
        self.check(model)
    }

    /// The nodes with a share download and load their assignments. Returns whether anything changed.
    fn load_weights(&mut self, model: ModelId) -> bool {
        let (facts, before) = (self.scoped(model), self.facts.state.models[&model].clone());
        let (Some(placed), deployment) = (facts.state.placement(), facts.state.deployment(model)) else {
            return false;
        };
        for &node in facts.stage_offers.keys() {
            if let Some(pending) = &deployment.pending {
                self.update(&Update::Fetched { model, node, revision: pending.revision });
            }
            let stages =
                deployment.stages_of(node).map(|(device, stage)| (device, RunningStage::new(stage.clone(), 1024)));
            if deployment.is_staged() {
                self.update(&Update::Running { model, node, stages: stages.collect() });
            }
            let experts = placed.of(node).map(|(expert, replica)| (expert, replica.precision)).collect();
            let trunk = !deployment.is_staged() && facts.offer(node).is_some_and(|offer| offer.trunk.is_some());
            self.update(&Update::Command {
                model,
                command: Command::Ready { node, epoch: placed.epoch, trunk, experts },
            });
        }
        let after = self.facts.state.models[&model].clone();
        before != after
    }

    #[track_caller]
    fn check(&self, model: ModelId) -> (BTreeSet<Precision>, bool) {
        let (facts, sizes) = (self.scoped(model), &self.models[&model].sizes);
        let (placed, deployment) = (facts.state.placement().expect("it is placed"), facts.state.deployment(model));
        let (mut precisions, mut pages, mut reached) = (BTreeSet::new(), false, BTreeSet::from([0]));
        let mut ranges = Vec::new();
        for (&node, offer) in &facts.stage_offers {
            let limits = self.limits(node, model).unwrap();
            let device_of = |layer| {
                deployment.stages_of(node).find(|(_, stage)| stage.layers.contains(&layer)).map_or(0, |(at, _)| at)
            };
            for device in 0..offer.devices.len() as u8 {
                let whole = facts.offer(node).unwrap().trunk.filter(|_| device == 0 && !deployment.is_staged());
                let stage = deployment.stages.get(&Slot::new(node, device));
                let layers = stage.map(|stage| stage.layers.start.into()..stage.layers.end.into());
                let layers = layers.or(whole.map(|_| 0..sizes.spec().layers().len())).unwrap_or(0..0);
                let trunk = stage.map(|stage| stage.trunk).or(whole);
                let held: Vec<_> = placed.of(node).filter(|(expert, _)| device_of(expert.layer) == device).collect();
                if trunk.is_none() && held.is_empty() {
                    continue;
                }
                let (own, at): (ModelSizes, _) = (sizes.of_host(layers.clone()), trunk.unwrap_or(Precision::Exact));
                assert!(own.fixed_bytes(KV_TOKENS, at) <= limits.fixed_budget().1, "{node} cannot hold {layers:?}");
                let bytes: u64 =
                    held.iter().map(|(expert, replica)| sizes.expert_bytes(*expert, replica.precision)).sum();
                pages |= bytes > own.expert_room(&limits, at);
                assert!(
                    bytes <= own.expert_room(&limits, at) || limits.disk_bytes.is_some(),
                    "{node} is over its share"
                );
                precisions.extend(held.iter().map(|(_, replica)| replica.precision).chain(trunk));
                ranges.push(layers);
            }
        }
        ranges.sort_by_key(|layers| layers.start);
        for layers in ranges {
            reached.extend(reached.contains(&layers.start).then_some(layers.end));
        }
        assert!(reached.contains(&sizes.spec().layers().len()), "no route: {:?}", deployment.stages);
        let is_served = |expert| placed.hosts(expert).any(|(node, _)| facts.stage_offers.contains_key(&node));
        assert!(sizes.experts().keys().copied().all(is_served), "experts are missing");
        (precisions, pages)
    }
}

/// Prints the mesh when a test fails.
impl Drop for Mesh {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--split {}, after {:?}", self.facts.state.settings.split, self.log.last());
            for (node, NodeFacts { liveness, budget, .. }) in &self.facts.nodes {
                let NodeBudget { memory_bytes, vram_bytes, devices, disk_bytes, experts, .. } =
                    budget.unwrap_or_default();
                eprintln!(
                    "{node} {liveness:?}: {memory_bytes} on {devices}, vram {vram_bytes:?}, disk {disk_bytes:?}, {experts}"
                );
            }
            for (id, resident) in self.residency() {
                let (sizes, stages) = (&self.models[&id].sizes, &self.facts.state.deployment(id).stages);
                let shape =
                    (sizes.spec().layers().len(), sizes.trunk_bytes(Precision::Q4), sizes.experts_bytes(Precision::Q4));
                eprintln!("{} {shape:?}: {:?} {stages:?}", self.facts.name(id), resident.shares);
            }
        }
    }
}
