//! Step 5: the hosts raise their experts with weights from a peer's disk, and from the cloud once that peer is gone.
//!
//! All experts rise together, because a plan that mixes rungs depends on a calibration and on traffic. The step follows
//! one expert through each rise.

use anyhow::{Context, Result, ensure};
use coel_node::weights::{Listing, SliceRow};
use coel_placement::size::Size;

use super::cloud::{HIGH, LOW, LocalCloud, MIDDLE, Rung};
use super::failover::answer;
use super::nodes::{coel, coel_json, coel_shown, counter, eventually, until_served, view_of};
use super::{ENTRY, HOSTS, output};
use crate::cluster::mesh::Mesh;
use crate::cluster::node::Node;

/// The experts that the step follows.
const FROM_PEER: &str = "2.7";
const FROM_CLOUD: &str = "4.11";
const WEIGHTS_SENT: &str = "coel_weights_sent_bytes_total";

pub(super) async fn show(mesh: &mut Mesh, cloud: &LocalCloud) -> Result<()> {
    rise_from_peer(mesh, cloud).await?;
    lose_holder(mesh).await?;
    rise_from_cloud(&mesh.nodes()[..ENTRY], cloud).await
}

async fn rise_from_peer(mesh: &Mesh, cloud: &LocalCloud) -> Result<()> {
    let host = &mesh.nodes()[HOSTS[0]];
    let holder = &mesh.nodes()[ENTRY];
    output::action("laptop stores better weights on its disk.")?;
    coel_shown(holder, &format!("weights fetch --all --precision {}", MIDDLE.name)).await?;
    coel_shown(holder, &format!("weights fetch --expert {FROM_CLOUD} --precision {}", HIGH.name)).await?;
    output::command(&format!("weights ls --expert {FROM_PEER},{FROM_CLOUD}"))?;
    // A node advertises its whole disk at once, so a host that knows of the last download knows of all.
    for index in HOSTS {
        until_held_by(&mesh.nodes()[index], FROM_CLOUD, HIGH, &[holder.name()]).await?;
    }
    let weights = until_held_by(host, FROM_PEER, MIDDLE, &[holder.name()]).await?;
    output::observed(&format!(
        "Only laptop has expert {FROM_PEER} at {} and expert {FROM_CLOUD} at {}.",
        MIDDLE.name, HIGH.name
    ))?;

    let sent_before = counter(holder, WEIGHTS_SENT).await?;
    let from_cloud = raise(mesh.nodes(), cloud, MIDDLE).await?;
    let from_peer = counter(holder, WEIGHTS_SENT).await? - sent_before;
    ensure!(from_cloud == 0, "the cloud sent {from_cloud} bytes, although a peer has the weights");
    check_sent_all(holder.name(), from_peer, &weights, cloud)?;
    output::observed(&format!(
        "Expert {FROM_PEER} rose from {} to {}, like the rest. laptop sent {}, the cloud nothing.",
        LOW.name,
        MIDDLE.name,
        Size(from_peer)
    ))
}

/// Kills the holder and forgets it, because an idle mesh would otherwise wait half a minute for its return.
async fn lose_holder(mesh: &mut Mesh) -> Result<()> {
    output::action("laptop is killed, and does not return.")?;
    mesh.node(ENTRY).kill();
    let nodes = mesh.nodes();
    let forget = format!("forget {}", nodes[ENTRY].name());
    output::command(&forget)?;
    eventually(async || {
        for host in HOSTS.map(|index| &nodes[index]) {
            ensure!(view_of(host, &nodes[ENTRY]).await?.liveness == "down", "{} has not noticed the kill", host.name());
        }
        // The leader refuses while its own record of who is up lags behind.
        coel(&nodes[HOSTS[0]], &forget).await.map(drop)
    })
    .await
}

async fn rise_from_cloud(hosts: &[Node], cloud: &LocalCloud) -> Result<()> {
    let weights = until_held_by(&hosts[0], FROM_CLOUD, HIGH, &[]).await?;
    output::observed(&format!("No node has expert {FROM_CLOUD} at {} any more.", HIGH.name))?;
    let from_cloud = raise(hosts, cloud, HIGH).await?;
    check_sent_all("the cloud", from_cloud, &weights, cloud)?;
    output::observed(&format!(
        "Expert {FROM_CLOUD} rose from {} to {}, like the rest. The cloud sent {}.",
        MIDDLE.name,
        HIGH.name,
        Size(from_cloud)
    ))?;
    output::observed(&format!("With these weights, {} answers \"{}\"", hosts[0].name(), answer(&hosts[0]).await?))
}

/// Has every replica served at `rung`, and returns the bytes that the cloud sent meanwhile.
async fn raise(nodes: &[Node], cloud: &LocalCloud, rung: Rung) -> Result<u64> {
    let before = cloud.hub.bytes_sent();
    coel_shown(&nodes[0], &format!("model precision {}", rung.name)).await?;
    until_served(nodes, cloud, 2, rung).await?;
    Ok(cloud.hub.bytes_sent() - before)
}

/// Checks that `source` sent enough for every expert. Each is as large as `weights`.
fn check_sent_all(source: &str, sent_bytes: u64, weights: &SliceRow, cloud: &LocalCloud) -> Result<()> {
    let needed_bytes = weights.bytes * cloud.low.experts as u64;
    ensure!(sent_bytes >= needed_bytes, "{source} sent {sent_bytes} of the experts' {needed_bytes} bytes");
    Ok(())
}

/// Waits until `node` lists exactly these other nodes as the holders of an expert's weights.
async fn until_held_by(node: &Node, expert: &str, rung: Rung, holders: &[&str]) -> Result<SliceRow> {
    let what = format!("expert {expert} at {}", rung.name);
    eventually(async || {
        let listing: Listing = coel_json(node, &format!("weights ls --expert {expert}")).await?;
        let row = listing.slices.into_iter().find(|row| row.part == expert && row.slice == rung.slice);
        let row = row.with_context(|| format!("{} does not list {what}", node.name()))?;
        ensure!(!row.here, "{} already has {what}", node.name());
        ensure!(row.others == holders, "{what} is on {:?}, not on {holders:?}", row.others);
        Ok(row)
    })
    .await
}
