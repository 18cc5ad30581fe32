//! Read-only queries on a [`MeshState`].

use super::command::Origin;
use super::extensions::{Deployment, ResidencyChange, Resident, Update, UpdateRefusal, Wish};
use super::labels::NodeLabels;
use super::mesh::{MeshState, ModelRecord};
use super::{Model, ModelDetails, Placement};
use crate::ids::{MeshId, ModelId, NodeId, Peer};
use std::collections::BTreeMap;

impl MeshState {
    /// The node id of a peer, if it is a member.
    pub fn node_of(&self, peer: &Peer) -> Option<NodeId> {
        self.members.iter().find(|(_, member)| member.peer == *peer).map(|(node, _)| *node)
    }

    /// The model that is registered under this name.
    pub fn named(&self, name: &str) -> Option<ModelId> {
        self.models.iter().find(|(_, record)| record.registration.name == name).map(|(id, _)| *id)
    }

    /// The default model's record, or the settings for the first model if there is none.
    pub fn default_record(&self) -> &ModelRecord {
        self.default.and_then(|id| self.models.get(&id)).unwrap_or(&self.template)
    }

    /// The record of `model`, or the one that it would start with if it is not registered.
    pub fn record(&self, model: ModelId) -> &ModelRecord {
        self.models.get(&model).unwrap_or(&self.template)
    }

    pub fn registration(&self, model: ModelId) -> Option<&Model> {
        Some(&self.models.get(&model)?.registration)
    }

    pub fn registrations(&self) -> impl Iterator<Item = (ModelId, &Model)> {
        self.models.iter().map(|(id, record)| (*id, &*record.registration))
    }

    pub fn placement_of(&self, model: ModelId) -> Option<&Placement> {
        self.record(model).placement.as_ref().filter(|placement| placement.model == model)
    }

    pub fn deployment(&self, model: ModelId) -> &Deployment {
        &self.record(model).deployment
    }

    pub fn deployments(&self) -> impl Iterator<Item = &Deployment> {
        self.models.values().map(|record| &record.deployment)
    }

    pub fn resident(&self, model: ModelId) -> Option<Resident> {
        self.record(model).resident.clone()
    }

    /// The loaded models.
    pub fn residency(&self) -> BTreeMap<ModelId, Resident> {
        self.models.iter().filter_map(|(id, record)| Some((*id, record.resident.clone()?))).collect()
    }

    /// A [`ResidencyChange`] that leaves the current residency unchanged.
    pub fn unchanged_residency(&self) -> ResidencyChange {
        let residency = self.residency();
        ResidencyChange {
            expect: self.revision,
            draining: residency.iter().filter(|(_, resident)| resident.drain.is_some()).map(|(id, _)| *id).collect(),
            loaded: residency.into_iter().map(|(id, resident)| (id, resident.shares)).collect(),
            ..ResidencyChange::default()
        }
    }

    /// Every id that selects a model, paired with that model. The models' own ids come first, then those of attached
    /// manifests.
    pub fn ids(&self) -> impl Iterator<Item = (ModelId, ModelId)> {
        let attached = self.models.iter().filter_map(|(id, record)| Some((record.details.attached?.id, *id)));
        self.models.keys().map(|id| (*id, *id)).chain(attached.filter(|(id, _)| !self.models.contains_key(id)))
    }

    /// The model with this id, name or alias.
    pub fn find(&self, text: &str) -> Option<ModelId> {
        if let Ok(asked) = text.parse::<ModelId>()
            && let Some((_, model)) = self.ids().find(|(id, _)| *id == asked)
        {
            return Some(model);
        }
        self.named(text).or_else(|| self.aliases.get(text).copied())
    }

    /// The model that has replaced `old`, unless `old` has been registered again.
    pub fn successor(&self, old: ModelId) -> Option<ModelId> {
        let stays = |record: &ModelRecord| record.wish != Some(Wish::Remove);
        let (id, _) = self.models.iter().find(|(_, record)| record.details.replaces() == Some(old) && stays(record))?;
        let is_registered_again = self.models.get(&old).is_some_and(|record| stays(record));
        if is_registered_again { None } else { Some(*id) }
    }

    /// The labels of the members.
    pub fn labels(&self) -> NodeLabels {
        NodeLabels::new(self.members.iter().map(|(&node, member)| (node, member.name.as_str())))
    }

    /// Whether this mesh was recovered from `mesh`.
    pub fn follows(&self, mesh: MeshId) -> bool {
        self.former.iter().any(|former| former.mesh == mesh)
    }

    /// Checks before an import that the name is free and valid, and that the mesh can take another model.
    pub fn check_registration(&self, id: ModelId, name: &str) -> Result<(), UpdateRefusal> {
        let model = Model { name: name.into(), ..Model::default() };
        let update = Update::RegisterModel { id, model, details: ModelDetails::default() };
        // The limit on models applies only to entries with an author.
        let origin = self.members.keys().next().map(|node| Origin { author: *node, leader: *node });
        self.clone().apply_update(&update, origin).map(drop)
    }
}
