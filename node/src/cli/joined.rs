//! Tells the user of `coel join` whose mesh the node has joined, what it will fetch, and what it has brought.

use std::path::Path;
use std::time::{Duration, Instant};

use coel_base::text::single_line;
use coel_placement::size::Size;
use coel_store::{Log, MeshId, NodeId};

use super::console::note;
use super::detach::Role;
use crate::config::NodeConfig;
use crate::control::{ControlRequest, Scope};
use crate::mesh::membership::orphan;
use crate::monitor::status::{ModelSummary, StatusDocument};
use crate::runtime;

pub(super) const NOT_SYNCED: &str =
    "This node has joined, but has not received the mesh's list of models yet; see `coel status`.";
/// Time to wait for the models' manifests, which have their sizes.
const SIZES_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// The node and mesh that the data folder belongs to. Call it before the node starts, which reports any error.
pub(super) async fn membership(data: &Path) -> Option<(NodeId, MeshId)> {
    // An orphan's mesh has no record of it, so it joins anew even if it gets the same id.
    if !Log::exists(data) || orphan::is_marked(data) {
        return None;
    }
    let _lock = runtime::lock(data).ok()?;
    Log::membership(data).await.ok()
}

/// `inviter` is a peer id, and `former` the [`membership`] before the start. In the foreground, this waits for the
/// first sync however long it takes. Prints nothing if the node has stopped, since the caller reports that.
pub(super) async fn announce(config: &NodeConfig, inviter: &str, former: Option<(NodeId, MeshId)>, role: Role) {
    let Some(mut status) = status_with_sizes(&config.data).await else { return };
    let is_same_member = former.is_some_and(|(node, mesh)| node == status.node_id && mesh.to_string() == status.mesh);
    if status.has_joined() && is_same_member {
        return note("This node had joined the mesh before, and resumes as the same member.");
    }
    if !status.has_joined() {
        note(format_args!(
            "Joined mesh {} as node {}, invited by {inviter}. Its members and models are not known yet; see `coel status`.",
            status.mesh, status.node_id
        ));
        if role != Role::Foreground {
            return;
        }
    }
    while !status.has_joined() {
        tokio::time::sleep(POLL_PERIOD).await;
        let Some(later) = status_with_sizes(&config.data).await else { return };
        status = later;
    }
    let others = || status.nodes.iter().filter(|node| node.node_id != status.node_id);
    if let Some(host) = others().find(|node| node.peer_id == inviter).or_else(|| others().next()) {
        note(format_args!(
            "Joined the mesh of {}, which now has {} members.",
            single_line(&host.name),
            status.nodes.len()
        ));
    }
    let models = Vec::from_iter(status.model_list().iter().map(with_size)).join(", ");
    let is_client = config.limits.memory_bytes == 0;
    note(if models.is_empty() {
        "The mesh has no models yet, so there is nothing to fetch.".to_owned()
    } else if config.store_only || (is_client && config.limits.disk_bytes.is_some()) {
        format!("This node runs no model, and will fetch spare copies of {models}, as its disk allows.")
    } else if is_client {
        format!("This node is a client: it fetches no weights, and forwards requests for {models}.")
    } else {
        format!(
            "This node will fetch its share of {models}, and parts that need a spare copy; `coel status` shows the progress."
        )
    });
    let brought: Vec<String> =
        Scope::from(config.data.as_path()).ask(ControlRequest::ModelBrought).await.unwrap_or_default();
    if !brought.is_empty() {
        note(format_args!(
            "This node has brought models that the mesh does not list: {}. `coel model restore` adds them.",
            single_line(&brought.join(", "))
        ));
    }
}

async fn status_with_sizes(data: &Path) -> Option<StatusDocument> {
    let deadline = Instant::now() + SIZES_TIMEOUT;
    loop {
        let status = Scope::from(data).status().await.ok()?;
        if status.model_list().iter().all(|model| model.size_bytes.is_some()) || Instant::now() >= deadline {
            return Some(status.labelled());
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

fn with_size(model: &ModelSummary) -> String {
    let size = model.size_bytes.map(|bytes| format!(" ({} in all)", Size(bytes)));
    format!("{}{}", single_line(&model.name), size.unwrap_or_default())
}
