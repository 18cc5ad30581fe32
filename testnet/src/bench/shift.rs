//! Measures how expert precisions adapt to a domain shift: `coel-testnet bench shift`.
//!
//! Three nodes pull a model from a local hub that counts bytes, and calibrate it on the built-in text, which is mostly
//! prose. They then serve requests from the first half of another text. [`quality`] uses that text's second half to
//! score the placements before and after the shift.

pub(super) mod quality;

use std::io::Write;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coel_api::service::ModelInfo;
use coel_cloud::testing::Hub;
use coel_model::serve::scratch::executor_bytes;
use coel_node::catalog::cloud::standalone;
use coel_node::monitor::status::StatusDocument;
use coel_placement::Candidate;
use coel_placement::budget::ModelSizes;
use coel_placement::size::Size;
use coel_store::{Assignment, Bounds, NodeId, Precision};
use coel_weights::checkpoint::folder_of;
use coel_weights::{hub_cache, input};
use quality::Evaluator;
use serde_json::json;

use crate::ask;
use crate::checkpoint::{bundled, remote};
use crate::cluster::flags::ExecutorArg;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::NodeSpec;
use crate::cluster::requests;
use crate::progress::Progress;

const NODES: usize = 3;
const REPOSITORY: &str = "coel/shift";
const KV_TOKENS: usize = 1024;
pub(super) const PROMPT_TOKENS: usize = 256;
const COMPLETION_TOKENS: usize = 4;
/// Bits per weight at Q4, including the scales.
const Q4_BITS: f64 = 4.5;
/// A placement that is unchanged for this long counts as final. This exceeds the leader's interval between replans.
pub(super) const QUIET: Duration = Duration::from_secs(16);
const SETTLE_LIMIT: Duration = Duration::from_secs(1800);

/// `coel-testnet bench shift`.
#[derive(Debug, clap::Args)]
pub(crate) struct Shift {
    /// A checkpoint folder or a Hub name [default: the bundled model].
    #[arg(long, value_name = "MODEL")]
    model: Option<PathBuf>,
    /// Text of the new domain. Requests come from its first half, and the second is held out [default: the bundled Python code].
    #[arg(long, value_name = "FILE")]
    text: Option<PathBuf>,
    /// Mean bits per weight of the expert replicas, from 4.5 to 8.5.
    #[arg(long, value_name = "BITS", default_value_t = 5.5, value_parser = bits)]
    bits: f64,
    /// Number of requests, of 256 prompt tokens each.
    #[arg(long, value_name = "N", default_value = "48")]
    requests: NonZeroUsize,
    #[command(flatten)]
    pub executor: ExecutorArg,
}

fn bits(text: &str) -> Result<f64> {
    text.parse::<f64>().ok().filter(|bits| (4.5..=8.5).contains(bits)).context("must be from 4.5 to 8.5")
}

/// The settled mesh at one moment.
struct Snapshot {
    replicas: Assignment,
    /// Bytes that all nodes have fetched so far, from peers and from the cloud.
    fetched_bytes: u64,
    /// The part of those that came from the cloud.
    cloud_bytes: u64,
}

impl Shift {
    /// Runs the shift on `mesh`, which is empty, and prints the figures.
    ///
    /// # Errors
    /// Unreadable inputs, a failed request, or a mesh that does not settle.
    pub(crate) async fn measure(&self, mesh: &mut Mesh) -> Result<()> {
        let mut progress = Progress::new();
        let file = match &self.text {
            Some(file) => file.clone(),
            None => bundled::model()?.join("golden/code.txt"),
        };
        let text = input::text::read(&file)?;
        let checkpoint = checkpoint(&self.model.clone().map_or_else(bundled::model, Ok)?).await?;
        progress.step("sizing the nodes");
        let mut evaluator = tokio::task::block_in_place(|| Evaluator::open(&checkpoint))?;
        let sizes = evaluator.sizes();
        let tokens = evaluator.encode(&text)?;
        ensure!(!sizes.is_dense(), "this benchmark moves experts, and the model has none");
        let (traffic, held_out) = tokens.split_at(tokens.len() / 2);
        ensure!(
            traffic.len() > PROMPT_TOKENS,
            "{} must have more than {} tokens",
            file.display(),
            2 * PROMPT_TOKENS + 1
        );
        let hot_experts = tokio::task::block_in_place(|| evaluator.hot_experts())?;
        let expert_bytes = self.expert_bytes(&sizes, hot_experts);
        progress.done("sized the nodes");

        progress.step("pulling the model");
        let hub = Hub::start(REPOSITORY, &checkpoint).await?;
        let scratch_bytes = executor_bytes(self.executor.executor, sizes.spec(), KV_TOKENS);
        let memory_bytes = sizes.fixed_bytes(KV_TOKENS, Precision::Exact) + scratch_bytes + expert_bytes;
        let model = start(mesh, &hub, memory_bytes).await?;
        let before = settled(mesh, &hub).await?;
        progress.done("placed by the built-in calibration text");
        progress.step("serving the new domain");
        self.send(mesh, &model, traffic, &mut progress).await?;
        let after = settled(mesh, &hub).await?;
        progress.done("placed by live routing counts");
        let nodes: Vec<NodeId> = mesh.nodes()[0].status().await?.nodes.iter().map(|node| node.node_id).collect();
        // The scoring runs in this process and needs no nodes.
        for index in 0..NODES {
            mesh.node(index).stop().await;
        }
        print_transfers(&before, &after, self.requests.get())?;

        progress.step("calibrating on the new domain and scoring held-out text");
        let candidate =
            |&node| Candidate { node, expert_bytes_max: expert_bytes, page_bytes_max: 0, accepts: Bounds::AUTO };
        let candidates: Vec<_> = nodes.iter().map(candidate).collect();
        let (placements, scores) = tokio::task::block_in_place(|| {
            let placements = [before.replicas, after.replicas, evaluator.calibrated(traffic, &candidates)?];
            let scores = evaluator.score(&placements, nodes[0], held_out)?;
            anyhow::Ok((placements, scores))
        })?;
        progress.done(&format!("scored {} held-out tokens", held_out.len()));
        progress.clear();
        let mut out = std::io::stdout();
        writeln!(out, "{:<30} {:>8} {:>12} {:>6} {:>9}", "placement", "replicas", "size", "bits", "KL")?;
        let names = ["calibrated at import", "after the shift", "calibrated on the new domain"];
        for ((name, replicas), kl) in names.iter().zip(&placements).zip(scores.kl) {
            let held =
                replicas.iter().flat_map(|(&expert, nodes)| nodes.values().map(move |&precision| (expert, precision)));
            let bytes: u64 = held.clone().map(|(expert, precision)| sizes.expert_bytes(expert, precision)).sum();
            let q4_bytes: u64 = held.clone().map(|(expert, _)| sizes.expert_bytes(expert, Precision::Q4)).sum();
            let bits = Q4_BITS * bytes as f64 / q4_bytes as f64;
            writeln!(out, "{name:<30} {:>8} {:>12} {bits:>6.2} {kl:>9.3e}", held.count(), Size(bytes).to_string())?;
        }
        match scores.gap_closed {
            Some((share, error)) => {
                writeln!(out, "KL gap closed: {:.0} % (standard error {:.0} %)", 100.0 * share, 100.0 * error)?;
            }
            None => writeln!(out, "there is no KL gap: calibrating on the new domain does not help")?,
        }
        Ok(())
    }

    /// A node's memory for experts: its share of all replicas, with `hot` experts held twice, plus headroom for one
    /// swap.
    fn expert_bytes(&self, sizes: &ModelSizes, hot: usize) -> u64 {
        let replicas_per_expert = 1.0 + hot as f64 / sizes.experts().len() as f64;
        let bytes = sizes.experts_bytes(Precision::Q4) as f64 * self.bits / Q4_BITS * replicas_per_expert;
        bytes as u64 / NODES as u64 + sizes.largest_expert_bytes(Precision::Q8)
    }

    /// Sends prompts to each node in turn.
    async fn send(&self, mesh: &Mesh, model: &str, tokens: &[u32], progress: &mut Progress) -> Result<()> {
        for request in 0..self.requests.get() {
            progress.count("requests", request as u64, self.requests.get() as u64);
            let prompt = prompt(tokens, request);
            let body = json!({"model": model, "prompt": prompt, "max_tokens": COMPLETION_TOKENS, "temperature": 0});
            ask::stream(&format!("{}/v1/completions", mesh.nodes()[request % NODES].api()?), body, |_| ()).await?;
        }
        Ok(())
    }
}

/// The local path of a model, which is downloaded if necessary.
pub(super) async fn checkpoint(model: &Path) -> Result<PathBuf> {
    match remote::location(model)? {
        Some(location) => Ok(standalone::download(&location, |_, _| ()).await?),
        None => Ok(hub_cache::checkpoint(folder_of(model))),
    }
}

/// The prompt for request number `request`. Each starts at a different offset, so that it misses the prefix cache.
pub(super) fn prompt(tokens: &[u32], request: usize) -> &[u32] {
    // Multiples of the golden ratio spread any number of offsets evenly over the text.
    let start = (request as f64 * 0.618_034).fract() * (tokens.len() - PROMPT_TOKENS) as f64;
    &tokens[start as usize..][..PROMPT_TOKENS]
}

/// Starts the nodes and has them pull the model together. Returns the model's name.
async fn start(mesh: &mut Mesh, hub: &Hub, memory_bytes: u64) -> Result<String> {
    let spec = |number| NodeSpec {
        name: format!("node-{number}"),
        memory_bytes,
        kv_tokens: KV_TOKENS,
        flags: ["--trunk", "exact"].map(Into::into).into(),
        env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())],
        ..NodeSpec::default()
    };
    mesh.create(spec(1)).await?;
    mesh.admit((2..=NODES).map(spec).collect()).await?;
    mesh.until_up().await?;
    let request = requests::pull(REPOSITORY.parse()?);
    let model: ModelInfo = mesh.nodes()[0].ask(request).await?;
    Ok(model.name)
}

/// Waits until every replica is ready and the placement has stopped changing.
async fn settled(mesh: &mut Mesh, hub: &Hub) -> Result<Snapshot> {
    let start = Instant::now();
    // The epoch at which the mesh is ready, and the time when that was first seen.
    let mut ready_since: Option<(u64, Instant)> = None;
    while start.elapsed() < SETTLE_LIMIT {
        let statuses: Vec<StatusDocument> = mesh.statuses().await.into_iter().collect::<Result<_>>()?;
        let is_ready =
            |status: &StatusDocument| status.readiness.ready && status.placement.values().flatten().all(|r| r.ready);
        // Also wait for disk replication, whose bytes would otherwise count as transfers of the shift.
        let is_copying = statuses[0].single_copies.first().is_some_and(|copy| !copy.copying_to.is_empty());
        let epoch = statuses[0].epoch;
        if is_copying || !statuses.iter().all(is_ready) {
            ready_since = None;
        } else if ready_since.is_none_or(|(ready_epoch, _)| ready_epoch != epoch) {
            ready_since = Some((epoch, Instant::now()));
        }
        if ready_since.is_some_and(|(_, since)| since.elapsed() > QUIET) {
            let replicas = statuses[0].placement.iter().map(|(expert, replicas)| {
                Ok((expert.parse()?, replicas.iter().map(|replica| (replica.node, replica.precision)).collect()))
            });
            return Ok(Snapshot {
                replicas: replicas.collect::<Result<_>>()?,
                fetched_bytes: statuses.iter().map(|status| status.own.bytes_fetched).sum(),
                cloud_bytes: hub.bytes_sent(),
            });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    bail!("the placement did not settle within {} s\n{}", SETTLE_LIMIT.as_secs(), mesh.last_words().await)
}

fn print_transfers(before: &Snapshot, after: &Snapshot, requests: usize) -> Result<()> {
    let mut raised = 0;
    let mut lowered = 0;
    let mut moved = 0;
    for (expert, nodes) in &after.replicas {
        for (node, now) in nodes {
            match before.replicas.get(expert).and_then(|nodes| nodes.get(node)) {
                Some(was) if was < now => raised += 1,
                Some(was) if was > now => lowered += 1,
                Some(_) => {}
                None => moved += 1,
            }
        }
    }
    let mut out = std::io::stdout();
    writeln!(out, "{requests} requests served; replicas: {raised} raised, {lowered} lowered, {moved} moved")?;
    let fetched = after.fetched_bytes - before.fetched_bytes;
    let cloud = after.cloud_bytes - before.cloud_bytes;
    writeln!(
        out,
        "during the shift: {} from peers, {} from the cloud",
        Size(fetched.saturating_sub(cloud)),
        Size(cloud)
    )?;
    Ok(writeln!(out, "from the cloud for the pull: {}", Size(before.cloud_bytes))?)
}
