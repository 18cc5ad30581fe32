//! Compares a rise from Q4 to Q8 out of the cloud with the same rise from a peer.
//!
//! The cloud has only the checkpoint, which a node must slice. A peer sends just the slices that Q8 adds.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use coel_api::service::ModelInfo;
use coel_cloud::testing::Hub;
use coel_cloud::testing::controls::list_hashes;
use coel_node::catalog::inventory::parts::Selection;
use coel_node::control::{ControlRequest, Scope};
use coel_node::import::Until;
use coel_node::weights::{FetchFrom, Report, Task};
use coel_store::{Precision, Split};

use super::{CLOUD_BYTES_S, LAN, REPOSITORY};
use crate::checkpoint::budget::Budget;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec};
use crate::cluster::requests;
use crate::system::process::Launcher;

pub(super) struct Rise {
    /// From peers and from the cloud together.
    pub bytes: u64,
    pub cloud_bytes: u64,
    pub took: Duration,
}

/// The rise of a node whose peers lack Q8, and then that of a node which has the first as a peer.
pub(super) async fn measure(launcher: &Launcher, checkpoint: &Path) -> Result<[Rise; 2]> {
    let hub = Hub::start(REPOSITORY, checkpoint).await?;
    list_hashes(&hub)?;
    let budget = Budget::for_executor(checkpoint, launcher.executor())?;
    let spec = |name: &str, memory_bytes| NodeSpec {
        name: name.into(),
        memory_bytes,
        kv_tokens: budget.kv_tokens,
        flags: ["--upload-limit", LAN].map(Into::into).into(),
        env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())],
        ..NodeSpec::default()
    };
    let mut mesh = Mesh::new(launcher.clone())?;
    mesh.set_split(Split::Auto);
    let data = mesh.create(spec("origin", budget.bytes(100))).await?.data();
    Scope::from(data.as_path())
        .ask::<ModelInfo>(requests::command_pull(REPOSITORY.parse()?, None, Until::Exact))
        .await?;
    // Nodes without memory store only what they are told to fetch.
    mesh.admit(vec![spec("first", 0), spec("second", 0)]).await?;
    mesh.until_up().await?;
    for node in &mesh.nodes()[1..] {
        fetch(node, &hub, Precision::Q4).await?;
    }
    mesh.node(0).stop().await;
    hub.limit(CLOUD_BYTES_S);
    let from_cloud = fetch(&mesh.nodes()[1], &hub, Precision::Q8).await?;
    let from_peer = fetch(&mesh.nodes()[2], &hub, Precision::Q8).await?;
    mesh.shut_down().await;
    Ok([from_cloud, from_peer])
}

async fn fetch(node: &Node, hub: &Hub, precision: Precision) -> Result<Rise> {
    let bytes_before = node.status().await?.own.bytes_fetched;
    let cloud_bytes_before = hub.bytes_sent();
    let task = Task::Fetch { which: Selection::All, precision: Some(precision), from: FetchFrom::Anyone };
    let since = Instant::now();
    let report: Report = node.ask(ControlRequest::weights(task)).await?;
    let took = since.elapsed();
    if let Some(fault) = report.fault {
        bail!("{}: {fault}", node.name());
    }
    let bytes = node.status().await?.own.bytes_fetched - bytes_before;
    Ok(Rise { bytes, cloud_bytes: hub.bytes_sent() - cloud_bytes_before, took })
}
