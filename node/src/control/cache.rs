//! Handles the requests of `coel cache`.

use std::collections::BTreeMap;

use coel_model::serve::disk::StoredModel;
use coel_store::{ModelId, NodeId};
use serde::{Deserialize, Serialize};

use crate::mesh::prompt_cache::{Caches, Report};

/// The prompt caches on all members' disks.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CacheListing {
    pub nodes: Vec<NodeCache>,
    /// The members that did not reply.
    pub absent: Vec<String>,
    /// An error for each member that could not carry out a clear.
    pub problems: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeCache {
    pub node_id: NodeId,
    pub name: String,
    pub bytes: u64,
    pub budget_bytes: u64,
    pub written_today_bytes: u64,
    pub daily_cap_bytes: u64,
    pub models: Vec<ModelEntries>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ModelEntries {
    pub id: String,
    /// Absent if the model is no longer registered.
    pub name: Option<String>,
    pub entries: u64,
    pub tokens: u64,
    pub bytes: u64,
    pub idle_seconds: u64,
}

pub(super) async fn list(caches: Caches) -> CacheListing {
    CacheListing::of(&caches, caches.list().await)
}

pub(super) async fn clear(caches: Caches) -> CacheListing {
    CacheListing::of(&caches, caches.clear().await)
}

impl CacheListing {
    fn of(caches: &Caches, reports: BTreeMap<NodeId, Report>) -> Self {
        let state = caches.view.mesh();
        let labels = state.labels();
        let absent = state.members.keys().filter(|node| !reports.contains_key(node));
        let mut listing = CacheListing { absent: absent.map(|node| labels.of(*node)).collect(), ..Default::default() };
        let describe = |&StoredModel { model, entries, tokens, bytes, idle_seconds }: &StoredModel| {
            let name = state.registration(ModelId(model)).map(|model| model.name.clone());
            ModelEntries { id: ModelId(model).to_string(), name, entries, tokens, bytes, idle_seconds }
        };
        for (node_id, report) in reports {
            let name = labels.of(node_id);
            match report {
                Ok(stored) => listing.nodes.push(NodeCache {
                    node_id,
                    name,
                    bytes: stored.models.iter().map(|model| model.bytes).fold(0, u64::saturating_add),
                    budget_bytes: stored.budget_bytes,
                    written_today_bytes: stored.written_today_bytes,
                    daily_cap_bytes: stored.daily_cap_bytes,
                    models: stored.models.iter().map(describe).collect(),
                }),
                Err(why) => listing.problems.push(format!("{name}: {why}")),
            }
        }
        listing
    }
}
