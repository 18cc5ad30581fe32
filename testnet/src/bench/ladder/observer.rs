//! Samples the rungs that a mesh serves and the bytes that it fetches, and waits until they stop changing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use coel_api::service::ModelInfo;
use coel_cloud::testing::Hub;
use coel_model::nn::wire_costs::WireCosts;
use coel_node::monitor::status::{StageState, StatusDocument, expert_key};
use coel_placement::ids::to_store;
use coel_store::{NodeId, Precision};
use coel_weights::parts::PartKind;

use super::files::{Files, Mix};
use crate::bench::shift::QUIET;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::NodeSpec;

pub(super) const REPOSITORY: &str = "coel/ladder-GGUF";
const PERIOD: Duration = Duration::from_millis(500);
/// A mesh that has not settled counts as stuck after this long without progress.
const STALL_LIMIT: Duration = Duration::from_secs(300);

/// The mesh at one moment.
#[derive(Clone)]
pub(super) struct Sample {
    pub at_s: f64,
    /// The rungs that a request to the first node would use; `None` while it would have to wait.
    pub mix: Option<Mix>,
    /// Totals since the start.
    pub cloud_bytes: u64,
    pub peer_bytes: u64,
    /// Bytes of parts above the lowest rung that some node has loaded now. The next field also counts those loaded
    /// earlier.
    pub used_bytes: u64,
    pub ever_used_bytes: u64,
}

pub(super) struct Observer<'a> {
    pub files: &'a Files,
    pub hub: &'a Hub,
    pub samples: Vec<Sample>,
    start: Instant,
    /// Bytes that each node has sent to peers. A node that has left keeps its last figure.
    peer_bytes: BTreeMap<usize, u64>,
    /// Every `(part, rung)` above the lowest rung that some node has loaded so far.
    ever_used: BTreeSet<(usize, usize)>,
}

impl<'a> Observer<'a> {
    pub fn new(files: &'a Files, hub: &'a Hub) -> Self {
        Self {
            files,
            hub,
            samples: Vec::new(),
            start: Instant::now(),
            peer_bytes: BTreeMap::new(),
            ever_used: BTreeSet::new(),
        }
    }

    pub fn now_s(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    /// The spec of a node that downloads from the mock hub.
    pub fn node(&self, number: usize, memory_bytes: u64) -> NodeSpec {
        let env = vec![("HF_ENDPOINT".into(), self.hub.endpoint().into())];
        NodeSpec { name: format!("node-{number}"), memory_bytes, env, ..NodeSpec::default() }
    }

    /// Pulls the ladder through the CLI, and returns the model id. [`pull`](crate::cluster::requests::pull) would wait for the
    /// calibration.
    pub async fn pull(&mut self, mesh: &Mesh) -> Result<String> {
        let tags: Vec<_> = self.files.rungs.iter().map(|rung| rung.tag.as_str()).collect();
        let ladder = format!("{REPOSITORY}:{}", tags.join(".."));
        let mut pull =
            tokio::process::Command::from(mesh.launcher().coel(["model", "pull", &ladder, "--json", "--data"]));
        pull.arg(mesh.nodes()[0].data()).kill_on_drop(true);
        let output = self.during(mesh, async { Ok(pull.output().await?) }).await?;
        ensure!(output.status.success(), "the pull failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(serde_json::from_slice::<ModelInfo>(&output.stdout)?.id)
    }

    /// Samples until `work` is done.
    pub async fn during<T>(&mut self, mesh: &Mesh, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            self.sample(mesh).await?;
            if let Ok(outcome) = tokio::time::timeout(PERIOD, &mut work).await {
                return outcome;
            }
        }
    }

    /// Samples until mixed rungs are calibrated, everything is loaded as planned, and nothing has changed for a while.
    pub async fn settle(&mut self, mesh: &Mesh) -> Result<Sample> {
        let mut last = None;
        let mut since = Instant::now();
        loop {
            let (sample, status) = self.sample(mesh).await?;
            let waits_for = waits_for(&status).or_else(|| sample.mix.is_none().then(|| "a route".into()));
            let state = Some((sample.mix.clone(), sample.cloud_bytes, sample.peer_bytes, waits_for.is_some()));
            if state != last {
                last = state;
                since = Instant::now();
            }
            match waits_for {
                None if since.elapsed() > QUIET => return Ok(sample),
                Some(what) if since.elapsed() > STALL_LIMIT => bail!("the mesh is stuck waiting for {what}"),
                _ => tokio::time::sleep(PERIOD).await,
            }
        }
    }

    async fn sample(&mut self, mesh: &Mesh) -> Result<(Sample, StatusDocument)> {
        let status = mesh.nodes()[0].status().await?;
        let files = self.files;
        for (index, node) in mesh.nodes().iter().enumerate() {
            if let Ok(client) = Client::of(node)
                && let Ok(metrics) = client.metrics().await
            {
                self.peer_bytes.insert(index, metrics.get("coel_weights_sent_bytes_total")? as u64);
            }
        }
        let parts: Vec<_> = files.parts.iter().map(|kind| self.holders(&status, kind)).collect();
        let mut used = BTreeSet::new();
        for (part, (_, holders)) in parts.iter().enumerate() {
            let rungs = holders.values().map(|precision| files.rung_at(*precision));
            used.extend(rungs.filter(|rung| *rung > 0).map(|rung| (part, rung)));
        }
        self.ever_used.extend(&used);
        // A stage uses its own replica of a part if it has one, and otherwise the most precise replica.
        let served = parts.iter().map(|(layer, holders)| {
            let hop = status.deployment.route.iter().find(|hop| hop.range().contains(layer))?;
            let precision = holders.get(&hop.node).or(holders.values().max())?;
            Some(files.rung_at(*precision))
        });
        let sample = Sample {
            at_s: self.now_s(),
            mix: served.collect(),
            cloud_bytes: self.hub.bytes_sent(),
            peer_bytes: self.peer_bytes.values().sum(),
            used_bytes: files.range_bytes(used),
            ever_used_bytes: files.range_bytes(self.ever_used.iter().copied()),
        };
        self.samples.push(sample.clone());
        Ok((sample, status))
    }

    /// Returns the layer that a part belongs to, and the nodes that have the part loaded.
    fn holders(&self, status: &StatusDocument, kind: &PartKind) -> (u16, BTreeMap<NodeId, Precision>) {
        let spec = self.files.rungs[0].sizes.spec();
        let last_layer = spec.num_hidden_layers() as u16 - 1;
        // The layer that the part counts for, and another layer whose stage loads it too.
        let (layer, other_layer) = match kind {
            PartKind::Expert(id) => {
                let replicas = status.placement.get(&expert_key(to_store(*id))).into_iter().flatten();
                return (id.layer, replicas.filter_map(|replica| Some((replica.node, replica.serves?))).collect());
            }
            // Tied embeddings are loaded by both the first and the last stage. They count as the output head, where
            // precision matters most.
            PartKind::Trunk { name } if name == "embeddings" => {
                (if spec.tie_word_embeddings() { last_layer } else { 0 }, 0)
            }
            PartKind::Trunk { name } => {
                // A part without a layer number counts for the last layer.
                let layer = name.strip_prefix("layer.").and_then(|number| number.parse().ok()).unwrap_or(last_layer);
                (layer, layer)
            }
        };
        let stages = &status.deployment.stages;
        // Without stages, any node that has a trunk has all of it.
        if stages.is_empty() {
            return (layer, status.nodes.iter().filter_map(|node| Some((node.node_id, node.trunk?))).collect());
        }
        let running = stages.iter().filter(|stage| stage.state == StageState::Running);
        let holding =
            running.filter(|stage| stage.hop.range().contains(&layer) || stage.hop.range().contains(&other_layer));
        (layer, holding.map(|stage| (stage.hop.node, stage.trunk)).collect())
    }
}

/// The first thing that the mesh has yet to finish.
fn waits_for(status: &StatusDocument) -> Option<String> {
    let deployment = &status.deployment;
    let unready = status.placement.values().flatten().filter(|replica| !replica.ready).count();
    let loading = deployment.stages.iter().filter(|it| it.state != StageState::Running || it.trunk != it.trunk_wanted);
    let rungs: BTreeSet<_> = status.placement.values().flatten().map(|replica| replica.precision).collect();
    // Mixed rungs need a calibration, which has not arrived while the wire costs are still the assumed ones.
    let lacks_calibration = rungs.len() > 1 && status.own.wire.costs == WireCosts::assumed().to_map();
    let conditions = [
        (!status.readiness.ready, format!("readiness ({})", status.readiness)),
        (lacks_calibration, "the calibration".into()),
        (deployment.pending.is_some(), "a pending layout".into()),
        (loading.count() > 0, "the trunk of a stage".into()),
        (unready > 0, format!("{unready} replica(s)")),
    ];
    conditions.into_iter().find_map(|(is_pending, what)| is_pending.then_some(what))
}
