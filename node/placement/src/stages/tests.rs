//! A simulated mesh: the real leader and the real log state, with nodes that carry out their assignments instantly.

mod choices;
mod context;
mod demand;
mod depth;
mod forecast;
mod ladders;
mod monotonic;
mod noise;
mod offload;
mod paging;
pub(crate) mod refusals;
mod rollout;
mod space;
mod takeover;
mod timed;
mod worlds;

use std::assert_matches;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{
    BlobEntry, Cause, ExpertId, Layout, MANIFEST_FORMAT as FORMAT, Manifest, Member, MeshState, Model, ModelId,
    ModelRecord, Move, Outcome, PartEntry, Peer, RunningStage, Slices, Update,
};
use coel_weights::config::ModelSpec;

use super::*;
use crate::budget::context::paging_kv_tokens;
use crate::budget::offer::AUTO_DISK_BYTES;
use crate::budget::space::trunk_in_space;
use crate::budget::speed_report::OffloadSpeeds;
use crate::budget::{DeviceOffer, Limits, Offer, StageOffer};
use crate::facts::inputs::PlanFacts;
use crate::tests::state::{record_mut, with_model};
use crate::{
    Decisions, Effect, HomeReport, Leader, LeaderReport, Liveness, MemberFacts, ModelFacts, PipelinePlan, Proposal,
    SpeedReport,
};

const MODEL: ModelId = ModelId([3; 32]);
const MIB: u64 = 1 << 20;
const GB: u64 = 1_000_000_000;
pub(crate) const KV_TOKENS: usize = 1024;

/// A plausible CPU core, measured on Granite's experts.
const CORE: SpeedReport =
    SpeedReport { bytes_s: 11_000_000_000, sliced_bytes_s: Some([10_000_000_000, 10_500_000_000]), rows_s: 22_000 };
const GPU_SPEEDUP: f64 = 12.0;

/// The shape of a model with BF16 weights.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub layers: u16,
    pub hidden: u64,
    /// Query heads, key and value heads, and values per head.
    pub heads: [u64; 3],
    /// Experts per layer and per token; zero in a dense model.
    pub experts: [u16; 2],
    pub width: u64,
    pub vocabulary: u64,
    pub is_tied: bool,
    pub context: usize,
}

const GRANITE: Shape = Shape {
    layers: 24,
    hidden: 1024,
    heads: [16, 8, 64],
    experts: [32, 8],
    width: 512,
    vocabulary: 49_155,
    is_tied: true,
    context: 131_072,
};
const QWEN3_30B: Shape = Shape {
    layers: 48,
    hidden: 2048,
    heads: [32, 4, 128],
    experts: [128, 8],
    width: 768,
    vocabulary: 151_936,
    is_tied: false,
    context: 4096,
};
pub(crate) const SMALL: Shape = Shape {
    layers: 8,
    hidden: 1024,
    heads: [16, 8, 64],
    experts: [8, 2],
    width: 2048,
    vocabulary: 4096,
    is_tied: false,
    context: 4096,
};
pub(crate) const DENSE: Shape = Shape { experts: [0, 0], width: 8192, ..SMALL };

impl Shape {
    pub fn model(self) -> ModelFacts {
        let Self {
            layers,
            hidden,
            heads: [heads, kv_heads, head_dim],
            experts: [count, top_k],
            width,
            vocabulary,
            is_tied,
            context,
        } = self;
        let family = match count {
            0 => r#""model_type": "llama""#.to_owned(),
            _ => format!(
                r#""model_type": "qwen3_moe", "num_experts": {count}, "num_experts_per_tok": {top_k}, "moe_intermediate_size": {width}"#
            ),
        };
        let config = format!(
            r#"{{{family}, "hidden_size": {hidden}, "intermediate_size": {width}, "num_hidden_layers": {layers},
            "num_attention_heads": {heads}, "num_key_value_heads": {kv_heads}, "head_dim": {head_dim}, "vocab_size": {vocabulary},
            "max_position_embeddings": {context}, "tie_word_embeddings": {is_tied}, "dtype": "bfloat16"}}"#
        );
        let blob = |bytes| BlobEntry { bytes, ..BlobEntry::default() };
        let slices = |weights: u64| Slices {
            exact: blob(2 * weights),
            base: Some(blob(weights * 9 / 16)),
            refine: Some(blob(weights / 2)),
        };
        let part = |name: String, weights| PartEntry { name, slices: slices(weights) };
        let block = 3 * hidden * width;
        let layer =
            2 * hidden * (heads + kv_heads) * head_dim + if count == 0 { block } else { hidden * u64::from(count) };
        let ends = [
            part("embeddings".into(), vocabulary * hidden),
            part("head".into(), if is_tied { hidden } else { vocabulary * hidden }),
        ];
        let ids = (0..layers).flat_map(|layer| (0..count).map(move |index| ExpertId::new(layer, index)));
        let manifest = Manifest {
            format: FORMAT,
            architecture: "Test".into(),
            files: Vec::new(),
            trunk: (0..layers).map(|index| part(format!("layer.{index}"), layer)).chain(ends).collect(),
            experts: ids.map(|id| (id, slices(block))).collect(),
        };
        let sizes = ModelSizes::of(&manifest, 1000, &ModelSpec::parse(&config).unwrap());
        ModelFacts { id: MODEL, manifest: Arc::new(manifest), sizes: Arc::new(sizes) }
    }
}

/// A simulated node.
#[derive(Debug, Clone)]
struct Node {
    /// The memory of each device.
    devices: Vec<u64>,
    disk_bytes: Option<u64>,
    space_bytes: Option<u64>,
    /// The accepted precisions of experts and trunk.
    accepts: Bounds,
    /// Its speed, as a multiple of [`CORE`].
    speed: f64,
    /// The ping of a link is the larger `ping_us` of its two nodes.
    ping_us: u32,
    /// Its KV pool is not fixed by `--kv-tokens`.
    grows_kv: bool,
    /// The part of its first device's memory that is on a GPU, which is [`GPU_SPEEDUP`] times as fast.
    vram_bytes: Option<u64>,
}

impl Node {
    fn limits(&self) -> Limits {
        Limits {
            memory_bytes: self.devices[0],
            vram_bytes: self.vram_bytes,
            offload_bytes: self.vram_bytes.map(|bytes| self.devices[0] - bytes),
            disk_bytes: self.disk_bytes,
            kv_tokens: KV_TOKENS,
            kv: KvPrecision::default(),
            experts: self.accepts,
            trunk: self.accepts,
        }
    }
}

fn node(memory_bytes: u64) -> Node {
    Node {
        devices: vec![memory_bytes],
        disk_bytes: None,
        space_bytes: None,
        accepts: Bounds::AUTO,
        speed: 1.0,
        ping_us: 300,
        grows_kv: false,
        vram_bytes: None,
    }
}

/// A node with memory for this fraction of the exact model.
fn holding(shape: Shape, share: f64) -> Node {
    let sizes = shape.model().sizes;
    let buffers = sizes.of_range(0..0).fixed_bytes(KV_TOKENS, Precision::Exact);
    let all = sizes.fixed_bytes(KV_TOKENS, Precision::Exact) - buffers + sizes.experts_bytes(Precision::Exact);
    node(buffers + (all as f64 * share) as u64)
}

/// A mesh as seen by node 1, which leads it and has every blob.
struct Mesh {
    facts: PlanFacts,
    nodes: BTreeMap<NodeId, Node>,
    leader: Leader,
    now: Instant,
    report: LeaderReport,
    /// The kind of each entry that the log has accepted.
    log: Vec<&'static str>,
    moves: Vec<Move>,
    /// Nodes whose downloads never finish.
    stuck: BTreeSet<NodeId>,
    recent_context: Option<u32>,
    /// The site of each node that is not at the first one.
    sites: BTreeMap<NodeId, u64>,
    running: BTreeMap<NodeId, u32>,
    /// Whether users or queues may raise the number of replicas.
    has_demand: bool,
}

impl Mesh {
    fn new(shape: Shape, nodes: impl IntoIterator<Item = Node>) -> Self {
        let popularity = vec![(1..=u32::from(shape.experts[0])).collect(); usize::from(shape.layers)];
        let state = with_model(MODEL, Model { name: "test".into(), popularity, ..Model::default() });
        let (node, model) = (NodeId(1), Some(shape.model()));
        let facts = PlanFacts { node, leader: Some(node), state, model, ..PlanFacts::default() };
        let mut mesh = Self {
            facts,
            nodes: BTreeMap::new(),
            leader: Leader::default(),
            now: Instant::now(),
            report: LeaderReport::default(),
            log: Vec::new(),
            moves: Vec::new(),
            stuck: BTreeSet::new(),
            recent_context: None,
            sites: BTreeMap::new(),
            running: BTreeMap::new(),
            has_demand: false,
        };
        (1..).zip(nodes).for_each(|(id, node)| mesh.start(id, node));
        mesh
    }

    fn settled(shape: Shape, nodes: impl IntoIterator<Item = Node>) -> Self {
        let mut mesh = Self::new(shape, nodes);
        mesh.settle();
        mesh
    }

    /// Adds a node, or restarts it with other settings.
    fn start(&mut self, id: u64, node: Node) {
        let (id, sizes) = (NodeId(id), self.sizes());
        let member = Member { peer: Peer(vec![id.0 as u8]), name: format!("node-{id}"), ..Member::default() };
        self.state().members.insert(id, member);
        let mut limits = node.limits();
        let complete_models = if id.0 == 1 { vec![MODEL] } else { Vec::new() };
        let first = Offer { complete_models: complete_models.clone(), ..sizes.offer(&limits, Precision::Exact) };
        self.facts.members.insert(id, MemberFacts { liveness: Liveness::Up, offer: Some(Arc::new(first)) });
        let view = PlanFacts { node: id, ..self.facts.clone() };
        if node.grows_kv {
            limits.kv_tokens = view.reserved_kv_tokens(&limits, view.state.settings.split, &BTreeSet::new());
        }
        let trunk = view.own_trunk(&limits, Split::Auto, &BTreeSet::new()).unwrap();
        let trunk = node.space_bytes.map_or(trunk, |bytes| trunk.min(trunk_in_space(&sizes, &limits, bytes)));
        let fits = sizes.check_memory("test", &limits).is_ok()
            && node.space_bytes.is_none_or(|bytes| sizes.check_space(bytes, &limits, trunk, Split::Auto).is_ok())
            && node.disk_bytes.is_none_or(|bytes| id.0 == 1 || sizes.check_disk("test", bytes, trunk).is_ok());
        let rows_s = CORE.rows_s * 3 * GRANITE.hidden * GRANITE.width / sizes.block_weights();
        let report = |times: f64| {
            let scaled = |rate: u64| (rate as f64 * times) as u64;
            let sliced_bytes_s = CORE.sliced_bytes_s.map(|rates| rates.map(scaled));
            SpeedReport { bytes_s: scaled(CORE.bytes_s), sliced_bytes_s, rows_s: scaled(rows_s) }
        };
        let speed = Some(report(node.speed));
        let offer = Offer { trunk: fits.then_some(trunk), speed, complete_models, ..sizes.offer(&limits, trunk) };
        self.facts.members.insert(id, MemberFacts { liveness: Liveness::Up, offer: Some(Arc::new(offer)) });
        let device = |&memory_bytes: &u64| DeviceOffer {
            name: "cpu".into(),
            memory_bytes,
            fixed_bytes_max: memory_bytes,
            speed,
            prefill_percent: Some([220, 150]),
            offload: None,
            is_disturbed: false,
            times: None,
        };
        let kv_tokens_min = node.grows_kv.then_some(KV_TOKENS as u32);
        let mut devices: Vec<DeviceOffer> = node.devices.iter().map(device).collect();
        if let Some(fixed_bytes_max) = node.vram_bytes {
            let gpu = report(GPU_SPEEDUP * node.speed);
            let offload = Some(OffloadSpeeds { gpu, host: report(node.speed), host_prefill_percent: [220, 150] });
            let memory_bytes = sizes.memory_bytes(&limits, Precision::Exact);
            devices[0] =
                DeviceOffer { name: "cuda:0".into(), memory_bytes, fixed_bytes_max, offload, ..devices[0].clone() };
        }
        let stage_offer = StageOffer {
            devices,
            trunk: node.accepts,
            kv_tokens_min,
            space_bytes: node.space_bytes,
            disk_bytes_s: None,
        };
        self.facts.stage_offers.insert(id, Arc::new(stage_offer));
        self.nodes.insert(id, node);
        self.measure();
    }

    /// Refreshes every node's report of round-trip times.
    fn measure(&mut self) {
        let report = |(&id, node): (&NodeId, &Node)| {
            let others = self.nodes.iter().filter(|(other, _)| **other != id);
            let ping_us = |other, far: &Node| far.ping_us.max(node.ping_us).max(self.distance_us(id, other));
            let round_trip_us = others.map(|(&other, far)| (other, ping_us(other, far))).collect();
            let written = self.facts.reports.get(&id).filter(|_| self.has_demand).map_or(0, |report| report.written);
            (id, HomeReport { round_trip_us, written, ..HomeReport::default() })
        };
        self.facts.reports = Arc::new(self.nodes.iter().map(report).collect());
    }

    fn report_of(&mut self, id: u64) -> &mut HomeReport {
        Arc::make_mut(&mut self.facts.reports).get_mut(&NodeId(id)).unwrap()
    }

    fn plan_facts(&self) -> PlanFacts {
        PlanFacts { recent_context: self.recent_context, running: self.running.clone(), ..self.facts.clone() }
    }

    fn device(&mut self, id: u64) -> &mut DeviceOffer {
        &mut Arc::make_mut(self.facts.stage_offers.get_mut(&NodeId(id)).unwrap()).devices[0]
    }

    fn sizes(&self) -> Arc<ModelSizes> {
        self.facts.model.as_ref().unwrap().sizes.clone()
    }

    fn state(&mut self) -> &mut MeshState {
        Arc::make_mut(&mut self.facts.state.whole)
    }

    fn record(&mut self) -> &mut ModelRecord {
        record_mut(&mut self.facts.state)
    }

    fn with(mut self, split: Split, replicas: u8) -> Self {
        (self.state().settings.split, self.state().settings.replicas) = (split, Some(replicas));
        self.settle();
        self
    }

    fn set(&mut self, id: u64, liveness: Liveness) {
        self.facts.members.get_mut(&NodeId(id)).unwrap().liveness = liveness;
    }

    fn update(&mut self, update: &Update) {
        self.state().apply_update(update, None).unwrap();
    }

    /// Runs one step of the leader, and returns whether it changed the log.
    fn step(&mut self) -> bool {
        let (Decisions { effects, moves, update }, before) =
            (self.leader.decide(&self.plan_facts(), self.now), self.log.len());
        self.moves.extend(moves);
        if let Some(update) = update {
            self.update(&update);
            self.log.extend(match update {
                Update::Considered { .. } => None,
                Update::Deploy { .. } => Some("deploy"),
                Update::Prepare { layout: Some(_), .. } => Some("prepare"),
                _ => Some("withdraw"),
            });
        }
        for effect in effects {
            match effect {
                Effect::Propose { command, .. } => {
                    assert_matches!(self.state().apply_command(&command, None), Ok(Outcome::Epoch(_)));
                    self.log.push("place");
                }
                Effect::Report(report) => self.report = report,
                _ => {}
            }
        }
        self.log.len() > before
    }

    /// Lets the live nodes download and load their assignments.
    fn work(&mut self) {
        let deployment = self.facts.state.deployment(MODEL).clone();
        for node in &self.facts.up() - &self.stuck {
            if let Some(pending) = &deployment.pending {
                self.update(&Update::Fetched { model: MODEL, node, revision: pending.revision });
            }
            let stages =
                deployment.stages_of(node).map(|(device, stage)| (device, RunningStage::new(stage.clone(), 1024)));
            self.update(&Update::Running { model: MODEL, node, stages: stages.collect() });
            let is_whole = !deployment.is_staged()
                && self.facts.members[&node].offer.as_ref().is_some_and(|offer| offer.trunk.is_some());
            let Some(placed) = &mut self.record().placement else { continue };
            placed.trunk_ready.extend(is_whole.then_some(node));
            let own = placed.replicas.values_mut().filter_map(|hosts| hosts.get_mut(&node));
            own.for_each(|replica| replica.ready = Some(replica.precision));
        }
    }

    /// Runs until nothing changes, and returns the entries accepted meanwhile.
    fn settle(&mut self) -> Vec<&'static str> {
        let before = self.log.len();
        while self.step() {
            self.work();
            assert!(self.log.len() < before + 40, "the leader does not converge: {:?}", self.log);
        }
        assert_eq!(self.leader.decide(&self.plan_facts(), self.now).update, None);
        self.log[before..].to_vec()
    }

    fn after(&mut self, seconds: u64) -> Vec<&'static str> {
        self.now += Duration::from_secs(seconds);
        self.settle()
    }

    fn layout(&self) -> Layout {
        let replicas = self.facts.state.placement().map(|placed| crate::plan::assignment(&placed.replicas));
        Layout::new(self.facts.state.deployment(MODEL).stages.clone(), replicas.unwrap_or_default())
    }

    /// The node and the layers of each stage, by first layer.
    fn stages(&self) -> Vec<(u64, Range<u16>)> {
        let mut stages: Vec<_> =
            self.layout().stages.into_iter().map(|(slot, stage)| (slot.node.0, stage.layers)).collect();
        stages.sort_by_key(|(node, layers)| (layers.start, *node));
        stages
    }

    fn staged_nodes(&self) -> BTreeSet<u64> {
        self.stages().into_iter().map(|(node, _)| node).collect()
    }

    fn precisions(&self) -> BTreeSet<Precision> {
        let Layout { stages, replicas, .. } = self.layout();
        stages.values().map(|stage| stage.trunk).chain(replicas.values().flat_map(BTreeMap::values).copied()).collect()
    }

    /// The largest context that a deployed route offers, in tokens.
    fn context_tokens(&self) -> usize {
        let (layout, mut reached) = (self.layout(), BTreeMap::from([(0, usize::MAX)]));
        let mut stages: Vec<_> = layout.stages.values().collect();
        stages.sort_by_key(|stage| stage.layers.start);
        for stage in stages {
            let tokens = reached[&stage.layers.start].min(KV_TOKENS.max(stage.reserved_tokens as usize));
            reached.entry(stage.layers.end).and_modify(|most| *most = tokens.max(*most)).or_insert(tokens);
        }
        let floor = self.facts.state.deployment(MODEL).context_floor as usize;
        let lent = |node: &Node| {
            let lends = node.grows_kv && node.disk_bytes.is_some();
            if lends { paging_kv_tokens(&self.sizes(), &node.limits(), floor) } else { 0 }
        };
        let copies = self.copies().map(|(id, offer)| lent(&self.nodes[&id]).max(offer.kv_tokens as usize));
        let whole = copies.max().unwrap_or(KV_TOKENS);
        reached.into_values().skip(1).next_back().unwrap_or(whole)
    }

    /// The nodes that hold the whole trunk and every expert, without stages.
    fn copies(&self) -> impl Iterator<Item = (NodeId, &Offer)> {
        let Layout { stages, replicas, .. } = self.layout();
        let live = self.facts.members.iter().filter(|(_, member)| member.liveness != Liveness::Down);
        let offers = live.filter_map(|(node, member)| Some((*node, member.offer.as_deref()?)));
        offers.filter(move |(node, offer)| {
            stages.is_empty() && offer.trunk.is_some() && replicas.values().all(|hosts| hosts.contains_key(node))
        })
    }

    fn causes(&mut self) -> BTreeSet<Cause> {
        self.moves.drain(..).map(|record| record.cause).collect()
    }

    fn plan(&self, split: Option<Split>) -> (Proposal, PipelinePlan) {
        Proposal::plan(&self.facts, None, None, split).unwrap()
    }

    /// Checks that the deployed stages fit each node's budgets and cover the whole model.
    #[track_caller]
    fn check(&self) {
        let (layout, sizes) = (self.layout(), self.sizes());
        for (&id, node) in &self.nodes {
            let own = |layer: u16| {
                layout.stages.iter().find(|(slot, stage)| slot.node == id && stage.layers.contains(&layer))
            };
            let held = layout.replicas.iter().filter_map(|(&expert, hosts)| Some((expert, *hosts.get(&id)?)));
            assert!(held.clone().all(|(_, precision)| node.accepts.has(precision)));
            let mut disk_bytes = sizes.files_bytes() + sizes.largest_expert_bytes(Precision::Exact);
            for (device, &memory_bytes) in (0..).zip(&node.devices) {
                let stage = layout.stages.get(&Slot::new(id, device));
                let here =
                    held.clone().filter(|(expert, _)| own(expert.layer).map_or(0, |(slot, _)| slot.device) == device);
                let bytes: u64 = here.map(|(expert, precision)| sizes.expert_bytes(expert, precision)).sum();
                if stage.is_none() && bytes == 0 {
                    continue;
                }
                let range =
                    sizes.of_range(stage.map_or(0..0, |stage| stage.layers.start.into()..stage.layers.end.into()));
                let trunk = stage.map_or(node.accepts.lowest(), |stage| stage.trunk);
                let tokens = stage.map_or(0, |stage| stage.reserved_tokens as usize).max(KV_TOKENS);
                let room = memory_bytes.checked_sub(range.fixed_bytes(tokens, trunk)).expect("the trunk fits");
                let pages = node.disk_bytes.is_some() && room >= sizes.paging_bytes_min(node.accepts.lowest());
                assert!(
                    node.accepts.has(trunk) && (bytes <= room || pages),
                    "node {id}: {bytes} of {room}, {:?}",
                    layout.stages
                );
                disk_bytes += range.trunk_bytes(trunk) + bytes;
            }
            let takes_part = layout.nodes().any(|other| other == id);
            assert!(
                id.0 == 1 || !takes_part || node.disk_bytes.is_none_or(|most| disk_bytes <= most),
                "node {id}: disk"
            );
        }
        let ends = |layer: u16| layout.stages.values().any(|stage| stage.layers.end == layer);
        assert!(ends(sizes.spec().layers().len() as u16), "{:?}", layout.stages);
        assert!(
            layout.stages.values().all(|stage| stage.layers.start == 0 || ends(stage.layers.start)),
            "{:?}",
            layout.stages
        );
        for (expert, hosts) in &layout.replicas {
            let stages = layout.stages.values().filter(|stage| stage.layers.contains(&expert.layer));
            assert_eq!(
                stages.clone().map(|stage| stage.trunk).collect::<BTreeSet<_>>().len(),
                1,
                "{:?}",
                layout.stages
            );
            assert_eq!(hosts.values().collect::<BTreeSet<_>>().len(), 1, "{expert}: {hosts:?}");
            assert_eq!(hosts.len(), stages.count(), "{expert}: {hosts:?}");
            assert!(self.has_demand || hosts.len() <= self.facts.state.settings.replicas(), "{expert}: {hosts:?}");
        }
        assert_eq!(layout.replicas.len(), sizes.experts().len());
    }
}

/// Two nodes with room for 63 % of Granite's Q4 experts beside the whole trunk.
fn benchmark_pair(ping_us: u32) -> Mesh {
    let node = Node { accepts: Bounds::only(Precision::Q4), ping_us, ..node(580 * MIB) };
    Mesh::new(GRANITE, [node.clone(), node])
}
