//! The second part of step 3: requests queue on a mesh that is split by layers, and the leader adds a replica.
//!
//! That takes six nodes, so it runs on a mesh of its own.

use std::convert::Infallible;

use anyhow::{Context, Result, bail, ensure};
use coel_store::{Cause, Split};
use serde_json::{Value, json};

use super::cloud::LocalCloud;
use super::nodes::{coel, coel_json, eventually};
use super::replication::Entry;
use super::{MODEL, output};
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec};
use crate::cluster::stages::{Goal, view, wait_for_new};

/// Two stages with two replicas each, and two idle nodes.
const STAGES: usize = 2;
const BUSY_NODES: usize = 2 * STAGES;
const NODES: usize = 3 * STAGES;
const CLIENTS: usize = 12;
/// Equal machines that sleep instead of computing. They are so slow that a busy host does not change the plan.
const DEVICE: &str = "emulated:20:2000";
/// The leader's window for averaging the load. Its default is 30 s.
const WINDOW_MS: &str = "250";

/// Starts the second mesh. It prints nothing, so it can run beside another step.
pub(super) async fn prepare(tour: &Mesh, cloud: &LocalCloud) -> Result<Mesh> {
    let mut mesh = Mesh::new(tour.launcher().clone().with_split(Split::Layers))?;
    assemble(&mut mesh, cloud).await.context("the second mesh did not start")?;
    Ok(mesh)
}

pub(super) async fn show(mut mesh: Mesh) -> Result<()> {
    match steps(&mesh).await {
        Err(error) if !error.is::<std::io::Error>() => bail!("{error:#}\n{}", mesh.last_words().await),
        outcome => outcome,
    }
}

async fn steps(mesh: &Mesh) -> Result<()> {
    output::action(&format!("A second mesh of {NODES} emulated machines splits the model by layers."))?;
    let first = &mesh.nodes()[0];
    check_stages(first, BUSY_NODES).await?;
    output::observed(&format!("Each of {STAGES} stages has two replicas, and {STAGES} nodes are idle."))?;

    let args = format!("plan --answers {CLIENTS}");
    output::command(&args)?;
    let prediction = eventually(async || {
        let plan: Value = coel_json(first, &args).await?;
        let planned = plan["pipeline"]["stages"].as_array().map_or(0, Vec::len);
        ensure!(planned == NODES, "the plan for {CLIENTS} requests has {planned} stages instead of {NODES}");
        Ok(plan["pipeline"]["replication"].as_str().context("the plan does not mention replicas")?.to_owned())
    })
    .await?;
    output::observed(&prediction)?;

    output::action(&format!("{CLIENTS} clients keep asking. The leader waits a second here, and not two minutes."))?;
    let replicated = eventually(async || {
        check_stages(first, NODES).await?;
        queueing_entry(first).await
    });
    let Entry { index, effect, .. } = tokio::select! {
        entry = replicated => entry?,
        Err(error) = keep_asking(first) => return Err(error),
    };
    output::command("history")?;
    output::observed(&format!("All {NODES} nodes have a stage, and entry {index} is \"{effect}\"."))
}

async fn assemble(mesh: &mut Mesh, cloud: &LocalCloud) -> Result<()> {
    let spec = |number: usize| NodeSpec {
        name: format!("edge-{number}"),
        memory_bytes: cloud.high.bytes(100),
        kv_tokens: cloud.low.kv_tokens,
        flags: vec!["--device".into(), DEVICE.into()],
        env: vec![("COEL_TEST_WINDOW_MS".into(), WINDOW_MS.into())],
        ..NodeSpec::default()
    };
    mesh.create(spec(1)).await?;
    mesh.admit((2..=BUSY_NODES).map(spec).collect()).await?;
    let first = &mesh.nodes()[0];
    let file = cloud.low_file.to_str().context("the temporary folder's path is not UTF-8")?;
    first.output(&["model", "import", file, "--name", MODEL]).await?;
    coel(first, &format!("model load {MODEL}")).await?;
    wait_for_new(mesh, Goal::REPLICATED.at_once()).await?;
    // Had these joined before the first plan, they could have lengthened the chain.
    mesh.admit((BUSY_NODES + 1..=NODES).map(spec).collect()).await
}

async fn check_stages(node: &Node, expected: usize) -> Result<()> {
    let (_, layout) = view(node).await?;
    ensure!(layout.stages.len() == expected, "there are {} stages instead of {expected}", layout.stages.len());
    ensure!(!layout.is_changing, "stages are loading");
    Ok(())
}

async fn queueing_entry(node: &Node) -> Result<Entry> {
    let history: Vec<Entry> = coel_json(node, "history").await?;
    let cause = format!(": {},", Cause::Queueing);
    let moves = Vec::from_iter(history.into_iter().filter(|entry| entry.effect.contains("records moves")));
    let listed = Vec::from_iter(moves.iter().map(|entry| entry.effect.as_str())).join("\n");
    let found = moves.into_iter().find(|entry| entry.effect.contains(&cause));
    found.with_context(|| format!("no move has queueing as its cause:\n{listed}"))
}

/// Keeps [`CLIENTS`] requests running until one fails.
async fn keep_asking(node: &Node) -> Result<Infallible> {
    let client = Client::of(node)?;
    let body = json!({"model": MODEL, "prompt": "Once upon a time", "max_tokens": 32, "ignore_eos": true});
    loop {
        client.complete_all(vec![body.clone(); CLIENTS]).await.context("a request failed")?;
    }
}
