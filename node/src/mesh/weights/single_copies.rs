//! Finds the weights that exist on one disk only, for `status`, `doctor` and `weights ls`.

use coel_placement::size::Size;
use serde::{Deserialize, Serialize};

use crate::catalog::encoders::{census_id, owner};
use crate::catalog::inventory::parts::ModelPart;
use crate::catalog::inventory::replicas::MemberDisk;
use crate::mesh::MeshView;

/// The most parts that a message lists.
const NAMED_MAX: usize = 3;

/// A model that would lose weights if one disk failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SingleCopy {
    /// Its id, in hex.
    pub id: String,
    pub name: String,
    /// The number of parts with a single copy, and their size.
    pub parts: usize,
    pub bytes: u64,
    /// The labels of the members that hold those parts, and of the members that will receive a copy.
    pub held_by: Vec<String>,
    pub copying_to: Vec<String>,
    /// Whether the mesh wants another copy and cannot make it.
    pub stalled: bool,
    /// Whether the weights can be pulled again. Users are then not shown the message.
    #[serde(default)]
    pub has_source: bool,
    pub message: String,
}

impl SingleCopy {
    /// The entries of `all` that a disk failure would lose permanently. Stalled ones are reported as status warnings.
    pub(crate) fn at_risk(all: &[Self]) -> impl Iterator<Item = &Self> {
        all.iter().filter(|single| !single.has_source)
    }

    /// Finds every model that has parts with a single copy. A copy on an offline member counts as a copy.
    pub(crate) fn all(view: &MeshView) -> Vec<Self> {
        let census = view.census();
        let state = view.mesh();
        let facts = &census.facts;
        let labels = state.labels();
        let mut all = Vec::new();
        for model in &facts.models {
            let Some(plan) = census.plan.models.get(&model.id).filter(|plan| !plan.single.is_empty()) else { continue };
            let (id, name) = owner(&state, model.id);
            let record = state.record(id);
            let encoder = record.details.encoder().filter(|entry| census_id(entry) == model.id);
            let has_source = encoder.map_or(&record.registration.source, |entry| &entry.source).is_some();
            let parts = plan.single.len();
            let bytes = plan.single.iter().map(|(_, bytes)| bytes).sum::<u64>();
            let held_by: Vec<String> = plan.sole_holders.iter().map(|node| labels.of(*node)).collect();
            let copying_to: Vec<String> = plan.receivers.iter().map(|node| labels.of(*node)).collect();
            let total = ModelPart::weights(&model.manifest).len();
            let what = if parts == total {
                format!("model '{name}' ({})", Size(bytes))
            } else {
                let named: Vec<_> = plan.single.iter().take(NAMED_MAX).map(|(part, _)| part.to_string()).collect();
                let more = if parts > NAMED_MAX { ", ..." } else { "" };
                format!(
                    "some of model '{name}' ({parts} of {total} parts, {}: {}{more})",
                    Size(bytes),
                    named.join(", ")
                )
            };
            let down: Vec<_> = facts.disks.iter().filter(|(_, disk)| !disk.is_up).map(|(node, _)| *node).collect();
            let down_holders: Vec<_> = down.iter().copied().filter(|node| plan.sole_holders.contains(node)).collect();
            let awaits_inventory = |disk: &MemberDisk| disk.is_up && !disk.models.contains_key(&model.id);
            let (stalled, remedy) = if state.members.len() == 1 {
                (false, "The mesh has no other node".to_owned())
            } else if facts.replicas == 1 {
                (false, "`coel model replicas 2` keeps a second copy".to_owned())
            } else if !down_holders.is_empty() {
                (true, format!("Start {} so that it can be copied", labels.list(down_holders)))
            } else if !copying_to.is_empty() {
                (false, format!("A copy to {} is pending", copying_to.join(", ")))
            } else if facts.disks.values().any(awaits_inventory) {
                (false, "Not every node has listed its weights yet".to_owned())
            } else if !down.is_empty() {
                (true, format!("No running node can take a copy; start {}", labels.list(down)))
            } else {
                let limits = "copies stay within --disk and leave 20 % of a disk free (at most 20 GiB), and a client takes none without --disk";
                (true, format!("No other node has room: {limits}"))
            };
            let rungs = view.model_meta(model.id).map(|meta| meta.sizes.rungs().clone()).unwrap_or_default();
            let lower =
                plan.survives_at.map(|at| format!(", apart from a copy at {}", rungs.name(at))).unwrap_or_default();
            let message = format!("{what} exists only once, on {}{lower}. {remedy}", held_by.join(" or "));
            all.push(Self {
                id: id.to_string(),
                name,
                parts,
                bytes,
                held_by,
                copying_to,
                stalled,
                has_source,
                message,
            });
        }
        all
    }
}
