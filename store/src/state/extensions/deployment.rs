//! A model's deployment: the layers on each device, the pending layout, and its adapters.

use crate::ids::{BlobId, NodeId};
use crate::precision::Precision;
use crate::state::Placement;
use crate::state::command::Assignment;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

/// The ways in which the planner may divide a model among nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Split {
    /// Whichever is predicted to be faster.
    #[default]
    Auto,
    /// Every node runs all layers, and calls the experts that it lacks.
    Experts,
    /// Nodes run ranges of layers, as the stages of a pipeline.
    Layers,
}

/// Text that names no [`Split`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a way to split a model; expected auto, experts or layers")]
pub struct UnknownSplit(String);

impl Split {
    /// The value of `--split`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Experts => "experts",
            Self::Layers => "layers",
        }
    }
}

impl fmt::Display for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Split {
    type Err = UnknownSplit;

    fn from_str(text: &str) -> Result<Self, UnknownSplit> {
        let found = [Self::Auto, Self::Experts, Self::Layers].into_iter().find(|split| split.name() == text);
        found.ok_or_else(|| UnknownSplit(text.to_owned()))
    }
}

/// One device of one node. It runs at most one stage of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot {
    /// The node.
    pub node: NodeId,
    /// The device's position in that node's `--device` list.
    pub device: u8,
}

impl Slot {
    /// Maximum devices of one node.
    pub const DEVICES_MAX: usize = 16;

    /// This device of this node.
    pub const fn new(node: NodeId, device: u8) -> Self {
        Self { node, device }
    }
}

/// A contiguous range of layers on one device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    /// The layers; never empty.
    pub layers: Range<u16>,
    /// The precision of their trunk.
    pub trunk: Precision,
    /// The KV pool size, in tokens, that the plan reserves memory for; 0 means the node's own minimum.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub reserved_tokens: u32,
}

impl Stage {
    /// These layers, with their trunk at this precision.
    pub const fn new(layers: Range<u16>, trunk: Precision) -> Self {
        Self { layers, trunk, reserved_tokens: 0 }
    }
}

/// The stages of a model. Any chain of them that covers every layer once is a route, so a stage's replicas are simply
/// other stages over the same layers. The stages of one node do not overlap.
pub type Stages = BTreeMap<Slot, Stage>;

/// A node's report that it has loaded a stage's trunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningStage {
    /// The loaded stage. Its trunk may still be at the precision of an earlier plan.
    pub stage: Stage,
    /// The size of its KV pool.
    pub kv_tokens: u64,
}

impl RunningStage {
    /// `stage` is loaded, with a KV pool of `kv_tokens`.
    pub const fn new(stage: Stage, kv_tokens: u64) -> Self {
        Self { stage, kv_tokens }
    }
}

/// Stages together with the expert replicas that go with them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Empty if every node runs all layers.
    pub stages: Stages,
    /// Which nodes hold each expert, and at which precision.
    pub replicas: Assignment,
}

impl Layout {
    /// These stages with these replicas.
    pub const fn new(stages: Stages, replicas: Assignment) -> Self {
        Self { stages, replicas }
    }
}

/// A layout that nodes download while the present one still serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// Distinguishes it from earlier pending layouts of the model.
    pub revision: u64,
    /// The layout to be deployed.
    pub layout: Layout,
    /// The nodes that have their part of it on disk, or as much as their disks allow, and have read ahead what fits
    /// in memory.
    pub fetched: BTreeSet<NodeId>,
}

/// One published version of an adapter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterVersion {
    /// The hash of its manifest, which lists its blobs by layer so that a stage fetches only its own.
    pub manifest: BlobId,
    /// The length of that manifest.
    pub manifest_bytes: u64,
    /// Its position in the order of publication, from 1.
    pub number: u32,
    /// When it was published, in milliseconds since 1970.
    pub published_ms: u64,
}

impl AdapterVersion {
    /// Maximum number of versions that the log keeps of one adapter.
    pub const KEPT_MAX: usize = 16;

    /// The version with this manifest.
    pub const fn new(manifest: BlobId, manifest_bytes: u64, number: u32, published_ms: u64) -> Self {
        Self { manifest, manifest_bytes, number, published_ms }
    }
}

/// The deployment of one model. The default has no stages: every node runs all layers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Deployment {
    /// The assigned stages. If there are any, a node without a stage loads no trunk, but still takes requests and may
    /// host experts.
    pub stages: Stages,
    /// The stages that their nodes have reported as loaded.
    pub running: BTreeMap<Slot, RunningStage>,
    /// The layout that will replace this one.
    pub pending: Option<Pending>,
    /// The revision of the latest pending layout.
    pub revisions: u64,
    /// The versions of each adapter by name, the current one last.
    pub adapters: BTreeMap<String, Vec<AdapterVersion>>,
    /// The bytes of memory that each member offered to the planner when the deployed plan was made.
    pub considered: BTreeMap<NodeId, u64>,
    /// The context length, in tokens, that plans reserve memory for before they raise precision or add replicas; 0 if
    /// unset.
    #[serde(skip_serializing_if = "is_zero")]
    pub context_floor: u32,
}

fn is_zero(tokens: &u32) -> bool {
    *tokens == 0
}

impl Deployment {
    /// Whether the model is split by layers.
    pub fn is_staged(&self) -> bool {
        !self.stages.is_empty()
    }

    /// The stages of `node`, by device.
    pub fn stages_of(&self, node: NodeId) -> impl Iterator<Item = (u8, &Stage)> {
        stages_of(&self.stages, node)
    }

    /// The layers that each device has loaded, in a model of `layers` layers. Without stages, the log records readiness
    /// in `placed`, and a node with the whole trunk counts as one stage over all layers.
    pub fn loaded(&self, placed: &Placement, layers: u16) -> impl Iterator<Item = (Slot, Range<u16>)> {
        let stages = self.running.iter().map(|(slot, running)| (*slot, running.stage.layers.clone()));
        let whole = placed.trunk_ready.iter().filter(move |_| !self.is_staged());
        stages.chain(whole.map(move |node| (Slot::new(*node, 0), 0..layers)))
    }

    /// Whether `node` has loaded any layer.
    pub fn has_loaded(&self, placed: &Placement, node: NodeId) -> bool {
        self.loaded(placed, u16::MAX).any(|(slot, _)| slot.node == node)
    }

    /// The fewest devices that have loaded any one layer, on the nodes that are not `absent`.
    pub fn replicas_min(&self, placed: &Placement, absent: &BTreeSet<NodeId>) -> usize {
        // Without stages, all layers have the same hosts, so it is enough to count one.
        let layers = self.stages.values().map(|stage| stage.layers.end).max().unwrap_or(1);
        let live = || self.loaded(placed, layers).filter(|(slot, _)| !absent.contains(&slot.node));
        (0..layers).map(|layer| live().filter(|(_, range)| range.contains(&layer)).count()).min().unwrap_or(0)
    }

    /// Whether the nodes that are not `absent` have loaded a route through all `layers`, and every expert.
    pub fn is_serving(&self, placed: &Placement, layers: u16, absent: &BTreeSet<NodeId>) -> bool {
        let live = self.loaded(placed, layers).filter(|(slot, _)| !absent.contains(&slot.node));
        let ranges: BTreeSet<(u16, u16)> = live.map(|(_, range)| (range.start, range.end)).collect();
        // The layer boundaries that a chain of these ranges reaches from layer 0.
        let mut reached = BTreeSet::from([0]);
        for (start, end) in ranges {
            if reached.contains(&start) {
                reached.insert(end);
            }
        }
        reached.contains(&layers)
            && placed.replicas.keys().all(|&expert| placed.hosts(expert).any(|(node, _)| !absent.contains(&node)))
    }

    /// Whether a change to `stages` restarts the engines of `node`, which then loses what it had loaded. Going from no
    /// stages to stages, or back, restarts every node.
    pub fn restarts(&self, stages: &Stages, node: NodeId) -> bool {
        let before = self.stages_of(node).map(|(device, stage)| (device, &stage.layers));
        let after = stages_of(stages, node).map(|(device, stage)| (device, &stage.layers));
        self.stages.is_empty() != stages.is_empty() || !before.eq(after)
    }

    /// Drops the reports and memory offers of former members, and a pending layout that uses a former member. Their
    /// stages stay until the leader replaces them, because a deployment without stages would make every node load the
    /// whole trunk.
    pub(crate) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.running.retain(|slot, _| is_member(&slot.node));
        self.considered.retain(|node, _| is_member(node));
        self.pending.take_if(|pending| !pending.layout.nodes().all(|node| is_member(&node)));
    }
}

impl Layout {
    /// Every node that has a stage or a replica, possibly several times.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let hosts = self.replicas.values().flat_map(|hosts| hosts.keys().copied());
        self.stages.keys().map(|slot| slot.node).chain(hosts)
    }
}

/// The stages that a layout's `stages` stand for, in a model of `layers` layers. The log records none if every node
/// runs all layers. Each node in `trunks` then has one such stage on its first device, at the given precision.
pub fn explicit_stages(stages: &Stages, layers: u16, trunks: impl IntoIterator<Item = (NodeId, Precision)>) -> Stages {
    if !stages.is_empty() {
        return stages.clone();
    }
    trunks.into_iter().map(|(node, trunk)| (Slot::new(node, 0), Stage::new(0..layers, trunk))).collect()
}

pub(crate) fn stages_of(stages: &Stages, node: NodeId) -> impl Iterator<Item = (u8, &Stage)> {
    stages.range(Slot::new(node, 0)..=Slot::new(node, u8::MAX)).map(|(slot, stage)| (slot.device, stage))
}
