//! The status of a model's layout: its stages, this node's route through them, and any pending layout.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use coel_pipeline::Route;
use coel_placement::budget::StageOffer;
use coel_store::{Deployment, MeshState, NodeId, Precision, Slot, Split, Stages, explicit_stages};
use serde::{Deserialize, Serialize};

use crate::deployment::hosting::Loaded;
use crate::deployment::stages;
use crate::mesh::ModelView;
use crate::monitor::role;

/// The deployment of the served model, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeploymentStatus {
    /// The setting of `--split`.
    pub split: Split,
    /// The model's layer count; 0 until this node knows the model.
    pub layers: usize,
    /// The stages in the order of their layers. Empty if the model is not split by layers.
    pub stages: Vec<StageStatus>,
    /// The members that take requests but run no layers.
    pub entry_only: Vec<NodeId>,
    /// The stages that a new request to this node would pass through. Empty while there is no route.
    pub route: Vec<HopStatus>,
    /// The smallest KV pool on that route, in tokens.
    pub kv_tokens: Option<u64>,
    /// The longest context of a request on any route, in tokens.
    pub context_tokens: Option<usize>,
    /// Advice on raising `context_tokens`; `None` if that is already the model's maximum.
    pub context_advice: Option<String>,
    /// The longest context that the model supports, in tokens.
    pub context_limit: Option<usize>,
    /// The next layout, which nodes are downloading while the current one serves.
    pub pending: Option<PendingStatus>,
    /// The nodes on other machines that slow this node's requests, because other programs keep their CPUs busy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub busy_nodes: Vec<String>,
}

/// A range of layers on one device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HopStatus {
    /// The node's id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The device's position in that node's `--device` list.
    pub device: u8,
    /// The device's name, such as `cuda:1`, if the node has announced it.
    pub device_name: Option<String>,
    /// The layer range: start inclusive, end exclusive.
    pub layers: [u16; 2],
}

impl HopStatus {
    /// The layers.
    pub fn range(&self) -> Range<u16> {
        self.layers[0]..self.layers[1]
    }

    /// The layers as text: `0-11`, or `7`.
    pub(crate) fn layers_text(&self) -> String {
        role::layers_text(&self.layers)
    }
}

/// An assigned stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageStatus {
    /// Its device and layers.
    #[serde(flatten)]
    pub hop: HopStatus,
    /// The precision of its loaded trunk, or the assigned precision if it is not loaded yet.
    pub trunk: Precision,
    /// The assigned precision.
    pub trunk_wanted: Precision,
    /// Whether a route can use it.
    pub state: StageState,
    /// The size of its KV pool, once it is loaded.
    pub kv_tokens: Option<u64>,
}

/// Whether a route can use a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StageState {
    /// Its node is fetching or loading it.
    Loading,
    /// It is loaded and serving.
    Running,
    /// Its node is down or no longer a member.
    Down,
}

impl StageState {
    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Loading => "loading",
            Self::Running => "running",
            Self::Down => "down",
        }
    }
}

/// A layout that is being downloaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingStatus {
    /// A revision number that distinguishes it from earlier pending layouts.
    pub revision: u64,
    /// Its stages. Empty if every node will run all layers.
    pub stages: Vec<HopStatus>,
    /// The nodes that have downloaded their part of it.
    pub fetched: Vec<NodeId>,
    /// The nodes that are still downloading their part.
    pub waiting: Vec<NodeId>,
}

/// The inputs of a [`DeploymentStatus`].
struct Facts<'a> {
    state: &'a MeshState,
    deployment: &'a Deployment,
    devices: &'a BTreeMap<NodeId, Arc<StageOffer>>,
    /// Members with too little memory for the whole trunk.
    too_small: BTreeSet<NodeId>,
    down: BTreeSet<NodeId>,
}

impl DeploymentStatus {
    /// The deployment as this node sees it now.
    pub(crate) fn of(view: &ModelView, loaded: &Loaded) -> Self {
        let state = view.snapshot();
        let plan = view.plan_facts();
        let split = plan.state.settings.split;
        let Some(model) = state.registered_id() else { return Self { split, ..Self::default() } };
        let limit = view.model_meta(model).map(|meta| meta.spec().max_position_embeddings());
        let context_tokens = stages::kv_tokens_max(view, loaded).min(limit);
        let context_advice = context_tokens.and_then(|tokens| plan.context_advice(tokens));
        let facts = Facts {
            state: &state,
            deployment: plan.state.deployment(model),
            devices: &plan.stage_offers,
            too_small: view.too_small_for_trunk(),
            down: view.down(),
        };
        let layers = view.model_meta(model).map_or(0, |meta| meta.spec().num_hidden_layers());
        let status = facts.status(stages::route(view, loaded).ok().as_ref());
        let busy_nodes = view.busy_nodes(&Vec::from_iter(status.route.iter().map(|hop| hop.node)));
        Self { split, layers, context_tokens, context_advice, context_limit: limit, busy_nodes, ..status }
    }

    /// The stages of one node.
    pub(crate) fn stages_of(&self, node: NodeId) -> impl Iterator<Item = &StageStatus> {
        self.stages.iter().filter(move |stage| stage.hop.node == node)
    }

    /// Every hop in the stages, the route and the pending layout.
    pub(crate) fn hops_mut(&mut self) -> impl Iterator<Item = &mut HopStatus> {
        let pending = self.pending.iter_mut().flat_map(|pending| &mut pending.stages);
        self.stages.iter_mut().map(|stage| &mut stage.hop).chain(&mut self.route).chain(pending)
    }
}

impl Facts<'_> {
    fn status(&self, route: Option<&Route>) -> DeploymentStatus {
        let deployment = self.deployment;
        let stage = |hop: HopStatus| {
            let slot = Slot::new(hop.node, hop.device);
            let trunk_wanted = deployment.stages[&slot].trunk;
            let running = deployment.running.get(&slot);
            let state = if self.down.contains(&hop.node) || !self.state.members.contains_key(&hop.node) {
                StageState::Down
            } else if running.is_some() {
                StageState::Running
            } else {
                StageState::Loading
            };
            let trunk = running.map_or(trunk_wanted, |running| running.stage.trunk);
            StageStatus { hop, trunk, trunk_wanted, state, kv_tokens: running.map(|running| running.kv_tokens) }
        };
        let live = || self.devices.keys().copied().filter(|node| !self.down.contains(node));
        let hosts = |stages: &Stages| -> BTreeSet<NodeId> {
            // Only the nodes matter here, and not their layers or precisions.
            let trunks = live().filter(|node| !self.too_small.contains(node)).map(|node| (node, Precision::Exact));
            explicit_stages(stages, u16::MAX, trunks).keys().map(|slot| slot.node).collect()
        };
        let deployed = hosts(&deployment.stages);
        let pending = deployment.pending.as_ref().map(|pending| {
            let nodes: BTreeSet<_> = pending.layout.nodes().chain(hosts(&pending.layout.stages)).collect();
            let (fetched, waiting) = nodes.into_iter().partition(|node| pending.fetched.contains(node));
            PendingStatus { revision: pending.revision, stages: self.hops(&pending.layout.stages), fetched, waiting }
        });
        DeploymentStatus {
            stages: self.hops(&deployment.stages).into_iter().map(stage).collect(),
            entry_only: live().filter(|node| !deployed.contains(node)).collect(),
            route: route.iter().flat_map(|route| &route.hops).map(|hop| self.hop(hop.slot, &hop.layers)).collect(),
            kv_tokens: route.map(|route| route.kv_tokens as u64),
            pending,
            ..DeploymentStatus::default()
        }
    }

    fn hops(&self, stages: &Stages) -> Vec<HopStatus> {
        let mut hops: Vec<_> = stages.iter().map(|(slot, stage)| self.hop(*slot, &stage.layers)).collect();
        hops.sort_by_key(|hop| hop.layers);
        hops
    }

    fn hop(&self, Slot { node, device, .. }: Slot, layers: &Range<u16>) -> HopStatus {
        let offer = self.devices.get(&node).and_then(|offer| offer.devices.get(usize::from(device)));
        HopStatus {
            node,
            name: self.state.members.get(&node).map_or_else(|| format!("node {node}"), |member| member.name.clone()),
            device,
            device_name: offer.map(|offer| offer.name.clone()),
            layers: [layers.start, layers.end],
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Epoch, Member, ModelId, Placement, RunningStage, Stage};
    use serde_json::json;

    use super::*;

    /// The status of a mesh of nodes 1 to 5. Node 3 is down, node 4 is small, and node 5 only stores weights.
    fn status(deployment: &Deployment) -> DeploymentStatus {
        let member = |id| (NodeId(id), Member { name: format!("n{id}"), ..Member::default() });
        let state = MeshState { members: (1..=5).map(member).collect(), ..MeshState::default() };
        let devices = (1..=4).map(|id| (NodeId(id), Arc::default())).collect();
        let (too_small, down) = ([NodeId(4)].into(), [NodeId(3)].into());
        Facts { state: &state, deployment, devices: &devices, too_small, down }.status(None)
    }

    #[test]
    fn stages_are_listed_by_layer_with_their_state() {
        let mut deployment = Deployment::default();
        assert_eq!(status(&deployment).entry_only, [NodeId(4)]);
        for (node, layers, runs) in [(1, 4..8, true), (3, 0..4, true), (4, 0..4, false), (9, 4..8, false)] {
            let slot = Slot::new(NodeId(node), 0);
            deployment.stages.insert(slot, Stage::new(layers.clone(), Precision::Q8));
            deployment.running.extend(runs.then(|| (slot, RunningStage::new(Stage::new(layers, Precision::Q4), 64))));
        }
        let placed =
            Placement { epoch: Epoch(1), model: ModelId([0; 32]), replicas: [].into(), trunk_ready: [].into() };
        let down = BTreeSet::from([NodeId(3)]);
        let found = status(&deployment);
        let stages = found.stages.iter().map(|one| format!("{} {} {}", one.hop.name, one.state.name(), one.trunk));
        assert_eq!(stages.collect::<Vec<_>>(), ["n3 down q4", "n4 loading q8", "n1 running q4", "node 9 down q8"]);
        assert_eq!((&found.entry_only[..], deployment.replicas_min(&placed, &down)), (&[NodeId(2)][..], 0));
        let expected = json!({"node": 1, "name": "n1", "device": 0, "device_name": null, "layers": [4, 8], "trunk": "q4",
                              "trunk_wanted": "q8", "state": "running", "kv_tokens": 64});
        assert_eq!(serde_json::to_value(&found.stages[2]).unwrap(), expected);
        assert_eq!(serde_json::from_value::<DeploymentStatus>(json!(found)).unwrap(), found);

        let loaded = RunningStage::new(Stage::new(0..4, Precision::Q8), 64);
        deployment.running.insert(Slot::new(NodeId(4), 0), loaded);
        assert_eq!(deployment.replicas_min(&placed, &down), 1);
    }

    #[test]
    fn a_node_that_is_down_takes_no_requests() {
        let mut deployment = Deployment::default();
        for (node, layers) in [(1, 0..4), (2, 4..8)] {
            deployment.stages.insert(Slot::new(NodeId(node), 0), Stage::new(layers, Precision::Q8));
        }
        assert_eq!(status(&deployment).entry_only, [NodeId(4)]);
    }

    #[test]
    fn a_pending_layout_names_the_nodes_that_it_waits_for() {
        let pending = json!({"revision": 3, "layout": {"stages": {}, "replicas": {}}, "fetched": [1, 4]});
        let deployment = serde_json::from_value(json!({ "pending": pending })).unwrap();
        let PendingStatus { fetched, waiting, .. } = status(&deployment).pending.unwrap();
        assert_eq!((fetched, waiting), (vec![NodeId(1)], vec![NodeId(2)]));
    }
}
