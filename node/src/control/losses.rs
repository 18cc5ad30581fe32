//! Names the weights and API keys that the mesh loses with a member that is forgotten or kicked.

use std::collections::BTreeSet;

use coel_base::system::run_blocking;
use coel_store::{BlobId, Blobs, MeshState, NodeId, Refusal};
use serde::{Deserialize, Serialize};

use super::commands::{check_quorum, peer_of};
use super::keys::issued_by;
use crate::catalog::blob_users::adapter_layers;
use crate::catalog::encoders::owner;
use crate::catalog::inventory::leaving::Loss;
use crate::catalog::inventory::replicas::DiskFacts;
use crate::import::Importer;
use crate::mesh::MeshView;
use crate::mesh::membership::names::{find_member, to_forget};
use crate::mesh::weights::quota::Disk;

/// What the mesh would lose with a member.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RemovalPreview {
    pub node: NodeId,
    /// One sentence for each loss.
    pub losses: Vec<String>,
    /// The names of the API keys that it added.
    #[serde(default)]
    pub keys: Vec<String>,
}

impl RemovalPreview {
    fn of_keys(state: &MeshState, node: NodeId) -> Result<Self, Refusal> {
        Ok(Self { node, losses: Vec::new(), keys: issued_by(&state.access, Some(&peer_of(state, node)?)) })
    }
}

pub(super) async fn preview(importer: &Importer, name: &str) -> anyhow::Result<RemovalPreview> {
    let view = &importer.view;
    check_quorum(view)?;
    let state = view.mesh();
    let node = find_member(&state, name)?;
    // The kick itself refuses this node.
    if node == view.node() {
        return Ok(RemovalPreview { node, losses: Vec::new(), keys: Vec::new() });
    }
    let census = view.take_census().await;
    let losses = find(importer, &census.facts, node).await;
    Ok(RemovalPreview { losses, ..RemovalPreview::of_keys(&state, node)? })
}

pub(super) fn preview_forget(view: &MeshView, name: &str) -> anyhow::Result<RemovalPreview> {
    check_quorum(view)?;
    let state = view.mesh();
    Ok(RemovalPreview::of_keys(&state, to_forget(&state, view.node(), &view.unreachable(), name)?)?)
}

/// One sentence for each loss, and then the remedy. `before` describes the disks while `gone` was still a member.
pub(super) async fn describe(node: &Importer, before: &DiskFacts, gone: NodeId) -> Vec<String> {
    let mut sentences = find(node, before, gone).await;
    if !sentences.is_empty() {
        sentences
            .push("to get weights back, let the node rejoin with a new invite, or pull or import them again.".into());
    }
    sentences
}

/// One sentence for each loss, whether or not `gone` has been removed yet.
async fn find(node: &Importer, before: &DiskFacts, gone: NodeId) -> Vec<String> {
    let state = node.view.mesh();
    let blobs = node.blobs.clone();
    let listed = state.clone();
    let unadvertised = run_blocking(move || unadvertised(&listed, &blobs)).await;
    let mut asked = BTreeSet::new();
    for model in &before.models {
        asked.extend(model.manifest.blobs().map(|blob| blob.id));
    }
    for (_, ids) in &unadvertised {
        asked.extend(ids.iter().copied());
    }
    let disk = Disk::of(&node.view, node.blobs.clone(), node.fetcher.clone());
    let live = disk.on_live_members_except(Some(gone), asked).await;
    let mut sentences = Vec::new();
    for model in &before.models {
        let (_, name) = owner(&state, model.id);
        sentences.extend(Loss::of(before, model, gone, &live).describe(&name));
    }
    let lost = unadvertised.into_iter().filter(|(_, ids)| !ids.is_subset(&live));
    sentences.extend(lost.map(|(what, _)| format!("no live member has {what}.")));
    sentences
}

/// The names and blobs of the parts that members do not advertise. Reads from the disk.
fn unadvertised(state: &MeshState, blobs: &Blobs) -> Vec<(String, BTreeSet<BlobId>)> {
    let mut parts = Vec::new();
    for id in state.chat_models() {
        let record = state.record(id);
        let model = &record.registration.name;
        parts.push((format!("the model '{model}'"), BTreeSet::from([BlobId(id.0)])));
        if let Some(mtp) = &record.details.mtp {
            parts.push((format!("the MTP layer of '{model}'"), BTreeSet::from([mtp.id])));
        }
        for (name, versions) in &record.deployment.adapters {
            for version in versions {
                let layers = adapter_layers(version.manifest, blobs).unwrap_or_default();
                let ids = layers.into_iter().chain([version.manifest]).collect();
                parts.push((format!("the adapter {name}@{} of '{model}'", version.number), ids));
            }
        }
    }
    for record in state.models.values() {
        if let Some(frame) = &record.details.frame {
            let what = format!("the headers for exporting the original files of '{}'", record.registration.name);
            parts.push((what, BTreeSet::from([frame.id])));
        }
    }
    parts
}
