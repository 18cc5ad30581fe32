//! The replicated state: members, invites, models and the placement of their experts.
//!
//! | module | job |
//! |---|---|
//! | `mesh` | `MeshState`, the value that the log replicates, with a record for each model |
//! | this one, [`extensions`], `access` | the parts of that value |
//! | [`command`], [`extensions`] | encoded proposals and their outcomes |
//! | `change` | the common form into which every entry decodes |
//! | [`apply`] | the pure transition function, and authorization |
//! | `hash` | a hash for comparing the states of members |
//! | `legacy` | the meaning of entries and snapshots of earlier formats |
//!
//! The state contains only decisions, never liveness, load or disk contents. Equal logs give byte-identical states.
//!
//! Invariants, kept by [`apply`]: epochs only increase, node ids are never reused, every replica is on a member, only a
//! replica's own node can mark it `ready`, and only the leader changes assignments.

pub(crate) mod access;
pub mod apply;
pub(crate) mod attachments;
mod change;
pub mod command;
pub(crate) mod encoders;
pub mod extensions;
mod hash;
pub(crate) mod labels;
pub(crate) mod legacy;
pub(crate) mod mesh;
pub(crate) mod mirrors;
pub(crate) mod model_snapshot;
mod queries;
pub(crate) mod tombstones;

use self::attachments::{AttachedManifest, Preparation, Provenance};
use self::encoders::EncoderEntry;
use crate::ids::{Epoch, ExpertId, MeshId, ModelId, NodeId, Peer};
use crate::ladder::Ladder;
use crate::precision::Precision;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Identifies a prefix of the log. Two nodes with the same index and different digests have diverged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Applied {
    /// The index of its last entry.
    pub index: u64,
    /// A running hash of its entries.
    pub digest: [u8; 16],
}

impl Applied {
    /// Extends the digest by one entry, given its encoded leader id (`origin`) and body (`content`).
    pub(crate) fn then(self, index: u64, origin: &[u8], content: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        for bytes in [self.digest.as_slice(), &index.to_le_bytes(), origin, content] {
            hasher.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        }
        let mut digest = [0; 16];
        digest.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        Self { index, digest }
    }
}

/// A mesh that this one was recovered from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMesh {
    /// Its id.
    pub mesh: MeshId,
    /// Its members that have not rejoined yet.
    pub members: BTreeMap<NodeId, MemberInfo>,
}

/// A node's identity, name and addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Its network identity.
    pub peer: Peer,
    /// Its display name.
    pub name: String,
    /// Its last known addresses, in the transport's format.
    pub addresses: Vec<String>,
}

/// An admitted node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its network identity.
    pub peer: Peer,
    /// Its display name.
    pub name: String,
    /// Its last known addresses, in the transport's format.
    pub addresses: Vec<String>,
    /// Whether it is about to leave, so that nothing new is placed on it.
    pub leaving: bool,
    /// Whether it has authored no entry since its admission. Such a node may have stopped before it learned that it was
    /// admitted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaited: bool,
}

/// Permission to join, identified by a verifier of its token or by the token's hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    /// The number of nodes that it can still admit.
    pub uses_left: u32,
    /// Its expiry, in milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    /// Whether it was revoked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoked: bool,
}

/// A registered model's name and calibration. These are not in the manifest, because a calibration depends on the text
/// and the machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Model {
    /// Its name, unique among the models.
    pub name: String,
    /// Length of the encoded manifest in bytes, so that a fetch knows what to expect.
    pub manifest_bytes: u64,
    /// The number of rows routed to each expert during calibration, as `[layer][expert]`. Its shape also defines which
    /// experts the model has. Empty if nothing was counted.
    pub popularity: Vec<Vec<u32>>,
    /// The text that the popularity was counted on.
    pub popularity_text: String,
    /// `[layer][expert]`: each expert's squared output error at Q4 and Q8 on that text, relative to its layer's output.
    /// Shaped like `popularity`, or empty if not measured.
    pub sensitivity: Vec<Vec<Loss>>,
    /// The pinned cloud location of its checkpoint, if it was pulled. Any node can download from there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
}

/// The optional parts of a registration, kept in [`ModelRecord::details`](mesh::ModelRecord::details).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelDetails {
    /// Tokenizer and chat template files that are not in the manifest, and so not part of the model's id, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
    /// The measured KL divergence of each wire precision in nats, by its name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub wire_kl: BTreeMap<String, f32>,
    /// The sum of the squared gate weights of each expert's rows in the calibration text, shaped like
    /// [`Model::popularity`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gate_energy: Vec<Vec<f32>>,
    /// A manifest that adds precisions to the model's original manifest. The model's id remains the hash of the
    /// original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached: Option<AttachedManifest>,
    /// Set if the model was registered before it was sliced or calibrated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Box<Preparation>>,
    /// The GGUF files that are the model's precisions, if there are several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ladder: Option<Arc<Ladder>>,
    /// The source that it was pulled or imported from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Box<Provenance>>,
    /// The multi-token prediction layer, which the model's id does not cover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtp: Option<Arc<crate::manifest::BlobEntry>>,
    /// The vision tower, which the model's id does not cover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tower: Option<Arc<EncoderEntry>>,
    /// Set if the model is an embedding model or a reranker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub embedder: Option<Arc<EncoderEntry>>,
    /// The bytes of the original files that the weights lack, for exports. No refusal may depend on it: builds with the
    /// same log protocol may ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frame: Option<Arc<crate::manifest::BlobEntry>>,
}

impl ModelDetails {
    /// Maximum total bytes of `files`, names included. A log entry has at most 4 MiB.
    pub const FILE_BYTES_MAX: usize = 1 << 20;
    /// Maximum size of the `mtp` blob. Its hashes take 512 KiB of the state.
    pub const MTP_BYTES_MAX: u64 = 16 << 30;

    /// Whether every part is empty.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Merges in the details of a repeated registration. Non-empty parts of `newer` win, except that an attached
    /// manifest, the id of the replaced model and the pending slice lengths are kept.
    fn update(&mut self, newer: &Self) {
        if !newer.files.is_empty() {
            self.files.clone_from(&newer.files);
        }
        if !newer.wire_kl.is_empty() {
            self.wire_kl.clone_from(&newer.wire_kl);
        }
        if !newer.gate_energy.is_empty() {
            self.gate_energy.clone_from(&newer.gate_energy);
        }
        self.attached = self.attached.or(newer.attached);
        self.mtp = newer.mtp.clone().or(self.mtp.take());
        self.frame = newer.frame.clone().or(self.frame.take());
        // A model keeps its kind: a chat model never gains an embedder, and an embedder never gains a tower.
        if self.embedder.is_none() {
            self.tower = newer.tower.clone().or(self.tower.take());
        } else if newer.embedder.is_some() {
            self.embedder.clone_from(&newer.embedder);
        }
        if let Some(newer) = newer.provenance.as_deref() {
            let was_alias = self.provenance.as_ref().is_some_and(|known| known.was_alias);
            self.provenance =
                Some(Provenance { replaces: self.replaces(), was_alias, takes_name_of: None, ..newer.clone() }.into());
        }
        match (&mut self.preparation, &newer.preparation) {
            (Some(known), Some(newer)) => {
                known.importer = newer.importer;
                known.problem = None;
            }
            (Some(known), None) if !newer.gate_energy.is_empty() => known.problem = None,
            (Some(_), None) => {}
            (known @ None, newer) => known.clone_from(newer),
        }
        self.drop_replaced_slices();
    }
}

/// The relative squared error of an expert's output at each quantized precision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Loss {
    /// At Q4.
    pub q4: f32,
    /// At Q8.
    pub q8: f32,
}

impl Model {
    /// Whether the model has this expert. Always `true` if the experts were not counted, because the model's shape is
    /// then unknown.
    pub fn has(&self, expert: ExpertId) -> bool {
        let layer = self.popularity.get(usize::from(expert.layer));
        self.popularity.is_empty() || layer.is_some_and(|layer| usize::from(expert.index) < layer.len())
    }

    /// Every expert that was counted at import, in order.
    pub fn experts(&self) -> impl Iterator<Item = ExpertId> + '_ {
        self.popularity
            .iter()
            .enumerate()
            .flat_map(|(layer, row)| (0..row.len()).map(move |index| ExpertId::new(layer as u16, index as u16)))
    }
}

/// One copy of an expert on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The assigned precision.
    pub precision: Precision,
    /// The precision that the node reported as verified and loaded. The replica serves at this precision until the
    /// assigned one is loaded.
    pub ready: Option<Precision>,
}

impl Replica {
    /// A replica that its node has not reported yet.
    pub fn wanted(precision: Precision) -> Self {
        Self { precision, ready: None }
    }

    /// Whether the replica is loaded at its assigned precision.
    pub fn is_settled(&self) -> bool {
        self.ready == Some(self.precision)
    }
}

/// The nodes that hold each expert of a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    /// The version, which only increases.
    pub epoch: Epoch,
    /// The model that is placed.
    pub model: ModelId,
    /// The replicas of each expert. An expert that has lost its last replica keeps an empty entry.
    pub replicas: BTreeMap<ExpertId, BTreeMap<NodeId, Replica>>,
    /// The nodes that reported a verified trunk.
    pub trunk_ready: BTreeSet<NodeId>,
}

impl Placement {
    /// The share of experts that have a ready replica, 0 to 1.
    pub fn coverage(&self) -> f64 {
        if self.replicas.is_empty() {
            return 1.0;
        }
        let ready = self.replicas.len() - self.missing().len();
        ready as f64 / self.replicas.len() as f64
    }

    /// The smallest number of ready replicas of any expert.
    pub fn replicas_min(&self) -> usize {
        let ready = |hosts: &BTreeMap<NodeId, Replica>| hosts.values().filter(|r| r.ready.is_some()).count();
        self.replicas.values().map(ready).min().unwrap_or(0)
    }

    /// The replicas assigned to `node`.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = (ExpertId, Replica)> + '_ {
        self.replicas.iter().filter_map(move |(expert, hosts)| hosts.get(&node).map(|r| (*expert, *r)))
    }

    /// The nodes with a ready replica of `expert`, in ascending order, with its loaded precision.
    pub fn hosts(&self, expert: ExpertId) -> impl Iterator<Item = (NodeId, Precision)> + '_ {
        self.replicas.get(&expert).into_iter().flatten().filter_map(|(node, replica)| Some((*node, replica.ready?)))
    }

    /// The experts without a ready replica.
    pub fn missing(&self) -> Vec<ExpertId> {
        let none_ready = |hosts: &BTreeMap<NodeId, Replica>| hosts.values().all(|r| r.ready.is_none());
        self.replicas.iter().filter(|(_, hosts)| none_ready(hosts)).map(|(expert, _)| *expert).collect()
    }

    /// Drops the nodes for which `stays` is false. Advances the epoch if any of them had a replica.
    fn retain_nodes(&mut self, stays: impl Fn(&NodeId) -> bool) {
        self.trunk_ready.retain(&stays);
        if self.replicas.values().flat_map(BTreeMap::keys).all(&stays) {
            return;
        }
        self.replicas.values_mut().for_each(|hosts| hosts.retain(|node, _| stays(node)));
        self.epoch = self.epoch.next();
    }

    /// The placement after a recovery: only the replicas on `node`, which must be reported again.
    fn recovered(&self, node: NodeId) -> Self {
        let own = |replicas: &BTreeMap<NodeId, Replica>| {
            let kept = replicas.get(&node).map(|replica| Replica { ready: None, ..*replica });
            kept.map(|replica| (node, replica)).into_iter().collect()
        };
        Self {
            epoch: self.epoch.next(),
            model: self.model,
            replicas: self.replicas.iter().map(|(expert, replicas)| (*expert, own(replicas))).collect(),
            trunk_ready: BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::mesh::{FORMER_MAX, MeshState, ModelRecord};
    use super::*;
    use crate::ids::TokenHash;

    fn placement(rows: &[(u16, &[(u64, bool)])]) -> Placement {
        let replica = |(node, ready): &(u64, bool)| {
            (NodeId(*node), Replica { precision: Precision::Exact, ready: ready.then_some(Precision::Q8) })
        };
        let expert =
            |(index, hosts): &(u16, &[(u64, bool)])| (ExpertId::new(0, *index), hosts.iter().map(replica).collect());
        Placement {
            epoch: Epoch(1),
            model: ModelId([1; 32]),
            replicas: rows.iter().map(expert).collect(),
            trunk_ready: BTreeSet::new(),
        }
    }

    #[test]
    fn coverage_counts_ready_replicas_only() {
        let all = placement(&[(0, &[(1, true), (2, true)]), (1, &[(2, true), (3, true)])]);
        assert_eq!((all.coverage(), all.replicas_min(), all.missing()), (1.0, 2, vec![]));
        let half = placement(&[(0, &[(1, true), (2, false)]), (1, &[(2, false)])]);
        assert_eq!((half.coverage(), half.replicas_min()), (0.5, 0));
        assert_eq!(half.missing(), [ExpertId::new(0, 1)]);
        assert_eq!(half.of(NodeId(2)).map(|(e, _)| e.index).collect::<Vec<_>>(), [0, 1]);
        assert_eq!(half.hosts(ExpertId::new(0, 0)).collect::<Vec<_>>(), [(NodeId(1), Precision::Q8)]);
        assert!(!half.of(NodeId(1)).any(|(_, replica)| replica.is_settled()));
        assert_eq!(half.hosts(ExpertId::new(9, 9)).count(), 0);
        let lost = placement(&[(0, &[])]);
        assert_eq!((lost.coverage(), lost.replicas_min()), (0.0, 0));
    }

    #[test]
    fn recovery_keeps_the_models_and_the_survivors_replicas() {
        let member = |name: &str| Member {
            peer: Peer(name.as_bytes().to_vec()),
            name: name.into(),
            addresses: vec![format!("/memory/{name}")],
            leaving: true,
            awaited: false,
        };
        let id = ModelId([1; 32]);
        let record = ModelRecord {
            registration: Arc::new(Model { name: "tiny".into(), ..Model::default() }),
            placement: Some(placement(&[(0, &[(1, true), (3, true)]), (1, &[(1, true)])])),
            ..ModelRecord::default()
        };
        let recovered = |mut state: MeshState, node, mesh| {
            state.recover(NodeId(node), Peer(vec![9]), MeshId([mesh; 16]));
            state
        };
        let state = MeshState {
            mesh: MeshId([1; 16]),
            members: [(NodeId(1), member("a")), (NodeId(3), member("c"))].into(),
            next_node_id: 4,
            invites: [(TokenHash([7; 32]), Invite { uses_left: 1, expires_at_ms: 9, revoked: false })].into(),
            default: Some(id),
            models: [(id, Arc::new(record))].into(),
            ..MeshState::default()
        };
        let next = recovered(state.clone(), 3, 2);
        assert_eq!((next.mesh, next.next_node_id), (MeshId([2; 16]), 4));
        assert!(next.registrations().eq(state.registrations()));
        assert_eq!(next.members, [(NodeId(3), Member { peer: Peer(vec![9]), leaving: false, ..member("c") })].into());
        assert!(next.invites.is_empty(), "they were for the former mesh");
        let placed = next.placement_of(id).unwrap();
        assert_eq!((placed.epoch, placed.of(NodeId(3)).count(), placed.missing().len()), (Epoch(2), 1, 2));
        assert!(placed.of(NodeId(1)).next().is_none() && placed.trunk_ready.is_empty());
        assert!(next.follows(state.mesh) && !next.follows(next.mesh));
        assert_eq!(next.former[0].members[&NodeId(1)].name, "a");
        let left = recovered(state.clone(), 2, 2);
        assert_eq!(
            (left.members.len(), left.members[&NodeId(2)].name.as_str()),
            (1, "node-2"),
            "the survivor may be a node that has left"
        );
        let mut again = next;
        for generation in 0..20 {
            again = recovered(again, 3, generation);
        }
        assert_eq!(again.former.len(), FORMER_MAX);
    }

    #[test]
    fn a_model_is_found_by_name_and_by_id() {
        let id = ModelId([3; 32]);
        let model = Model {
            name: "tiny".into(),
            manifest_bytes: 1,
            popularity: vec![vec![1, 2], vec![3]],
            popularity_text: "none".into(),
            sensitivity: Vec::new(),
            ..Model::default()
        };
        assert!(model.has(ExpertId::new(1, 0)) && !model.has(ExpertId::new(1, 1)));
        assert_eq!(model.experts().map(|e| e.to_string()).collect::<Vec<_>>(), ["0.0", "0.1", "1.0"]);
        let record = ModelRecord { registration: Arc::new(model), ..ModelRecord::default() };
        let state = MeshState { models: [(id, Arc::new(record))].into(), ..MeshState::default() };
        assert_eq!(state.find("tiny"), Some(id));
        assert_eq!(state.find(&id.to_string()), Some(id));
        assert_eq!(state.find("other"), None);
    }
}
