//! `coel-testnet tour`: shows each mechanism of a mesh on three real nodes, one module per step.
//!
//! Two hosts each have memory for every expert. The entry node has memory only for the trunk, so its replies depend on
//! them. A step acts through `coel` commands, waits for their result, and prints only what it then observed.

mod cloud;
mod demand;
mod failover;
mod gossip;
mod joining;
mod nodes;
mod output;
mod precision;
mod replication;

use std::time::Instant;

use anyhow::{Result, bail};

use crate::cluster::mesh::Mesh;
use cloud::LocalCloud;

/// The nodes' indices in the mesh.
const HOSTS: [usize; 2] = [0, 1];
const ENTRY: usize = 2;
/// The name under which the bundled model is served.
const MODEL: &str = "coel-tiny";

/// Runs the tour on an empty mesh. It fails at the first thing that does not happen.
pub(crate) async fn run(mesh: &mut Mesh) -> Result<()> {
    let start = Instant::now();
    output::paragraph(
        "A tour of coel on three node processes, offline. Lines with $ are the commands that do or show the same on \
         your own mesh, and lines with ✓ are what the tour observed.",
    )?;
    let cloud = LocalCloud::publish(&mesh.folder().join("cloud")).await?;
    match steps(mesh, &cloud).await {
        Ok(()) => output::paragraph(&format!("\nAll five steps passed in {} s.", start.elapsed().as_secs())),
        // A closed stdout must keep its type, so that the process ends quietly.
        Err(error) if error.is::<std::io::Error>() => Err(error),
        Err(error) => bail!("the tour failed: {error:#}\n{}", mesh.last_words().await),
    }
}

async fn steps(mesh: &mut Mesh, cloud: &LocalCloud) -> Result<()> {
    output::heading("1. A node joins by invite and discovers the others (libp2p)")?;
    joining::show(mesh, cloud).await?;
    output::heading("2. Only a large change of a node's resources is gossiped")?;
    gossip::show(mesh).await?;
    output::heading("3. The mesh agrees to replicate experts (Raft, stored in sled)")?;
    let ((), second_mesh) = tokio::try_join!(replication::show(mesh, cloud), demand::prepare(mesh, cloud))?;
    demand::show(second_mesh).await?;
    output::heading("4. The experts compute, and a reply survives a killed host")?;
    failover::show(mesh, cloud).await?;
    output::heading("5. Experts rise in precision: from a peer if one has the weights, or else from the cloud")?;
    precision::show(mesh, cloud).await
}
