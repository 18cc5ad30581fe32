//! Summaries of the models, for `coel model ls`, status, the dashboard and the API.

use std::fmt;

use coel_api::service::encoders::ModelKind;
use coel_placement::budget::ModelSizes;
use coel_placement::{Counts, Residence};
use coel_store::{MeshState, ModelDetails, ModelId, NodeId, Precision};
use serde::{Deserialize, Serialize};

use super::LocalDeployments;
use crate::deployment::LocalDeployment;
use crate::deployment::encoders::model_kind;
use crate::deployment::generation::CacheHits;
use crate::mesh::view::progress::{WorkKind, WorkStatus};
use crate::util::rung_names::{RungNames, source_type};

/// Whether a registered model is in memory, as one node sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ModelState {
    /// It is not in memory. The next request loads it.
    #[default]
    Unloaded,
    /// It is being downloaded or read, or parts of it are missing.
    Loading,
    /// It serves requests.
    Loaded,
    /// Its running requests finish, and new ones wait for the next load.
    Unloading,
    /// Its running requests finish, and new ones are refused.
    Removing,
}

impl ModelState {
    /// Its name in JSON and in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Unloaded => "unloaded",
            Self::Loading => "loading",
            Self::Loaded => "loaded",
            Self::Unloading => "unloading",
            Self::Removing => "removing",
        }
    }
}

impl fmt::Display for ModelState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The part of a member's memory budget that a model may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelShare {
    /// The member.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The size of the share.
    pub bytes: u64,
}

/// A registered model, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelSummary {
    /// The manifest's hash, in hex.
    pub id: String,
    /// The name that it is registered under.
    pub name: String,
    /// Its input and output modalities.
    pub kind: ModelKind,
    /// Its other names.
    pub aliases: Vec<String>,
    /// Whether it serves requests without a `model`.
    pub default: bool,
    /// Whether it is never evicted.
    pub pinned: bool,
    /// Whether this node serves the model by itself, because the mesh has no quorum.
    pub local: bool,
    /// It was imported on this node without a quorum, and the mesh does not know it yet.
    pub unregistered: bool,
    /// Whether it is in memory.
    pub state: ModelState,
    /// The reason that a load has not finished yet.
    pub waiting_for: Option<String>,
    /// A fault that waiting does not fix, or the reason that the model cannot be loaded.
    pub problem: Option<String>,
    /// The type of a quantized source, such as `Q4_K_M`, or `Q2_K..Q8_0` for a ladder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_type: Option<String>,
    /// The rungs of a ladder.
    #[serde(skip_serializing_if = "RungNames::is_empty")]
    pub rungs: RungNames,
    /// The size of its weights as imported, once its manifest is on this node.
    pub size_bytes: Option<u64>,
    /// The size of its files in this node's data folder. Only `coel ls` measures it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// The memory that it uses on this node.
    pub memory_bytes: u64,
    /// Its share of this node; `None` if it has the whole budget or is unloaded.
    pub share_bytes: Option<u64>,
    /// The live members that have a share above zero.
    pub shares: Vec<ModelShare>,
    /// The live members that hold parts of it in memory.
    pub nodes: Vec<String>,
    /// The members that have its tower in memory, or the model itself if it is an embedding model.
    pub encoder_nodes: Vec<String>,
    /// Bytes of the blobs assigned to the live members.
    pub bytes_assigned: u64,
    /// The bytes of those blobs that the members hold.
    pub bytes_held: u64,
    /// Requests that use it.
    pub requests_running: u32,
    /// Requests that wait for it to be loaded.
    pub requests_waiting: u32,
    /// The number of times that this node has loaded the model since the node started.
    pub loads: u64,
    /// The prefix cache hits of the prompts that this node received.
    pub prefix_cache: CacheHits,
    /// Its running prefills in the whole mesh.
    pub prefills: Vec<WorkStatus>,
}

impl ModelSummary {
    /// A summary from the log and the model's `sizes`. The other fields are those of a model that is not in memory.
    pub(crate) fn of_record(state: &MeshState, id: ModelId, sizes: Option<&ModelSizes>) -> Self {
        let record = state.record(id);
        let is_quantized = |name: &String| !["F32", "F16", "BF16"].contains(&name.as_str());
        let embedder = record.details.embedder.as_ref();
        let embedder_quantization = embedder.map(|it| it.weight_type.clone()).filter(is_quantized);
        Self {
            id: id.to_string(),
            name: record.registration.name.clone(),
            kind: model_kind(state, id),
            aliases: state.aliases.iter().filter(|(_, of)| **of == id).map(|(alias, _)| alias.clone()).collect(),
            default: state.default == Some(id),
            pinned: record.pinned,
            source_type: sizes.and_then(source_type).or(embedder_quantization),
            rungs: sizes.map(|sizes| RungNames::of(sizes.rungs())).unwrap_or_default(),
            size_bytes: size_bytes(&record.details, sizes),
            ..Self::default()
        }
    }

    /// The state as shown to users. A load that has a problem is `unavailable`.
    pub(crate) fn state_in_words(&self) -> &'static str {
        let is_stuck = self.state == ModelState::Loading && self.problem.is_some();
        if is_stuck { "unavailable" } else { self.state.name() }
    }
}

impl LocalDeployments {
    /// Every registered model, sorted by name.
    pub fn summaries(&self) -> Vec<ModelSummary> {
        let mut summaries: Vec<_> = self.all().iter().map(LocalDeployment::summary).collect();
        summaries.sort_by(|a, b| a.name.cmp(&b.name));
        summaries
    }
}

impl LocalDeployment {
    /// The model's name; empty after a removal.
    pub(crate) fn name(&self) -> String {
        self.view.snapshot().registered().map(|model| model.name.clone()).unwrap_or_default()
    }

    pub(crate) fn state(&self) -> ModelState {
        if let Some(id) = self.embedder() {
            return if !self.encoders.hosts(id).is_empty() {
                ModelState::Loaded
            } else if self.counts().running > 0 {
                ModelState::Loading
            } else {
                ModelState::Unloaded
            };
        }
        let (residence, is_ready, is_removing) =
            self.admitter.with(|state| (state.admission.residence(), state.is_ready(), state.is_removing));
        if is_removing {
            return ModelState::Removing;
        }
        match residence {
            Residence::Loaded { .. } if is_ready || self.admitter.check_ready() => ModelState::Loaded,
            Residence::Loaded { .. } => ModelState::Loading,
            Residence::Draining { .. } => ModelState::Unloading,
            _ => ModelState::Unloaded,
        }
    }

    /// The counts of this node's own requests and loads.
    pub(crate) fn counts(&self) -> Counts {
        let of_engines = || self.admitter.with(|state| state.admission.counts());
        self.embedder().map_or_else(of_engines, |id| self.encoders.counts(id))
    }

    pub(crate) fn summary(&self) -> ModelSummary {
        let id = self.model;
        let view = &self.view;
        let own = self.view.node();
        let agreed = view.mesh();
        let labels = agreed.labels();
        let resident = agreed.resident(id);
        let meta = view.model_meta(id);
        // Called for its effect: it refreshes the readiness that `state` reads.
        self.admitter.check_ready();
        let state = self.state();
        let counts = self.counts();
        let progress = self.loaded.progress();
        let mut peers = view.members_of(id);
        peers.remove(&own);

        let down = view.down();
        let live = agreed.members.iter().filter(|(node, _)| !down.contains(node));
        let shares = live.clone().filter_map(|(&node, member)| {
            let bytes = resident.as_ref()?.share(node).or_else(|| view.budget_of(node))?;
            (bytes > 0).then(|| ModelShare { node, name: member.name.clone(), bytes })
        });
        let placement = agreed.placement_of(id);
        let encoder_hosts = self.encoders.hosts(id);
        let embedder = agreed.record(id).details.embedder.as_ref();
        let is_in_placement = |node: NodeId| {
            placement.is_some_and(|placement| {
                agreed.deployment(id).has_loaded(placement, node)
                    || placement.of(node).any(|(_, replica)| replica.ready.is_some())
            })
        };
        let holds_parts = |node: NodeId| encoder_hosts.contains(&node) || is_in_placement(node);
        let peer_problem =
            || peers.iter().find_map(|(&node, it)| Some(format!("{}: {}", labels.of(node), it.problem.as_ref()?)));
        let (local, is_unregistered_in_fork) = view.fork(|fork| (fork.is_local(id), fork.unregistered(id).is_some()));
        let unregistered = is_unregistered_in_fork && !view.agreed().models.contains_key(&id);
        let no_quorum = || view.quorum_lost().filter(|_| !view.fork(|fork| fork.can_load(id)));
        let problem = match state {
            _ if embedder.is_some() => view.why_encoder_is_lost(id),
            ModelState::Unloaded => view.why_not_loadable().or_else(|| view.why_encoder_is_lost(id)),
            ModelState::Loading => {
                view.why_not_loadable().or(progress.problem).or_else(peer_problem).or_else(no_quorum)
            }
            _ => progress.problem.or_else(peer_problem).or_else(|| view.why_encoder_is_lost(id)),
        };
        let problem = problem.or_else(|| self.loaded.adapters().why_lost().filter(|_| state != ModelState::Loading));
        // The log keeps a node's parts for a while after it has gone down.
        let holders = live.map(|(&node, _)| node).filter(|&node| holds_parts(node) && (!local || node == own));
        ModelSummary {
            name: self.name(),
            local,
            unregistered,
            state,
            waiting_for: if state == ModelState::Loading { self.readiness.of_loaded().waiting_for } else { None },
            problem,
            memory_bytes: self.loaded.ledger_bytes() + self.encoders.memory_bytes(id),
            share_bytes: resident.as_ref().and_then(|resident| resident.share(own)),
            shares: shares.collect(),
            nodes: holders.map(|node| labels.of(node)).collect(),
            encoder_nodes: encoder_hosts.iter().map(|node| labels.of(*node)).collect(),
            bytes_assigned: peers
                .values()
                .fold(progress.bytes_assigned, |sum, it| sum.saturating_add(it.bytes_assigned)),
            bytes_held: peers.values().fold(progress.bytes_held, |sum, it| sum.saturating_add(it.bytes_held)),
            requests_running: peers.values().fold(counts.running, |sum, it| sum.saturating_add(it.requests_running)),
            requests_waiting: peers.values().fold(counts.waiting, |sum, it| sum.saturating_add(it.requests_waiting)),
            loads: counts.loads_total,
            prefix_cache: self.requests.cache_hits(),
            prefills: view.work().into_iter().filter(|work| work.is_for(WorkKind::Prefill, &id.to_string())).collect(),
            ..ModelSummary::of_record(&agreed, id, meta.as_ref().map(|meta| &*meta.sizes))
        }
    }

    pub(crate) fn size_bytes(&self) -> Option<u64> {
        let meta = self.view.model_meta(self.model);
        size_bytes(&self.view.mesh().record(self.model).details, meta.as_ref().map(|meta| &*meta.sizes))
    }
}

/// The size of a model's weights as imported, or of a ladder's highest rung.
fn size_bytes(details: &ModelDetails, sizes: Option<&ModelSizes>) -> Option<u64> {
    match &details.embedder {
        Some(embedder) => Some(embedder.weights.bytes),
        None => sizes.map(|sizes| sizes.stored_trunk_bytes(Precision::Exact) + sizes.experts_bytes(Precision::Exact)),
    }
}
