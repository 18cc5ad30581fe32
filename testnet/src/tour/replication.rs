//! Step 3: the leader plans a second replica of each expert, and every node lists the same entry for it.

use anyhow::{Context, Result, ensure};
use coel_node::monitor::history::replicas::REPLICATES;
use serde::Deserialize;

use super::cloud::{HIGH, LOW, LocalCloud, MIDDLE, REPOSITORY};
use super::nodes::{coel, coel_json, coel_shown, until_served};
use super::{ENTRY, HOSTS, MODEL, output};
use crate::cluster::mesh::Mesh;

/// An entry of `coel history --json`.
#[derive(PartialEq, Deserialize)]
pub(super) struct Entry {
    pub index: u64,
    term: u64,
    author: Option<String>,
    outcome: String,
    pub effect: String,
    digest: Option<String>,
}

pub(super) async fn show(mesh: &Mesh, cloud: &LocalCloud) -> Result<()> {
    let nodes = mesh.nodes();
    let first = &nodes[HOSTS[0]];
    let experts = cloud.low.experts;
    output::action("The mesh pulls the bundled model from the cloud, which here is a server on this machine.")?;
    coel(first, "model replicas 1").await?;
    coel(first, &format!("model precision {}", LOW.slot)).await?;
    coel(first, &format!("pull {REPOSITORY}:{}..{}..{} --name {MODEL}", LOW.name, MIDDLE.name, HIGH.name)).await?;
    let single = until_served(nodes, cloud, 1, LOW).await?;
    output::observed(&format!("Each of its {experts} experts is served by one node, at {}.", LOW.name))?;

    coel_shown(&nodes[ENTRY], "model replicas 2").await?;
    until_served(nodes, cloud, 2, LOW).await?;
    output::observed("Each expert is served by two nodes.")?;

    output::command("history")?;
    let is_replication = |entry: &Entry| {
        let replicates = entry.effect.split(' ').any(|word| word == REPLICATES);
        entry.index > single.applied && entry.outcome == "applied" && replicates
    };
    let history: Vec<Entry> = coel_json(first, "history").await?;
    let entry = history.into_iter().find(is_replication).context("the log has no entry that replicates experts")?;
    let Entry { index, term, effect, .. } = &entry;
    let author = entry.author.as_ref().context("the replication has no author")?;
    let digest = entry.digest.as_ref().context("the replication has no digest")?;
    output::observed(&format!("Entry {index} of term {term}, by {author}, is \"{effect}\"."))?;
    for node in &nodes[1..] {
        let history: Vec<Entry> = coel_json(node, "history").await?;
        ensure!(history.contains(&entry), "entry {index} of {} differs from that of {}", node.name(), first.name());
    }
    output::observed(&format!("All three nodes have this entry, and the same log up to it (digest {digest:.12})."))
}
