//! Step 2: the entry node reads a small and then a large change of its load, and only the second reaches its peers.

use anyhow::{Result, ensure};

use super::nodes::{counter, eventually, status_line, view_of};
use super::{ENTRY, HOSTS, output};
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{LOAD_FILE, Node};

const SENT: &str = "coel_gossip_updates_sent_total";
const SUPPRESSED: &str = "coel_gossip_updates_suppressed_total";
/// Free CPU time, in percent. The default threshold is about 3 points.
const IDLE: u8 = 100;
const LIGHT_LOAD: u8 = 98;
const HEAVY_LOAD: u8 = 60;

pub(super) async fn show(mesh: &Mesh) -> Result<()> {
    let node = &mesh.nodes()[ENTRY];
    eventually(async || check_peers_see(mesh, IDLE).await).await?;
    let sent = counter(node, SENT).await?;
    let suppressed = counter(node, SUPPRESSED).await?;
    output::action("The tour changes laptop's reading of its free CPU time, as other programs would.")?;
    output::command("status --verbose")?;
    report(node, &format!("At {IDLE} %, its peers see {IDLE} %")).await?;

    impose(node, LIGHT_LOAD)?;
    eventually(async || check_counts(node, sent, suppressed + 1).await).await?;
    check_peers_see(mesh, IDLE).await?;
    report(node, &format!("At {LIGHT_LOAD} %, they still see {IDLE} %")).await?;

    impose(node, HEAVY_LOAD)?;
    eventually(async || check_peers_see(mesh, HEAVY_LOAD).await).await?;
    check_counts(node, sent + 1, suppressed + 1).await?;
    report(node, &format!("At {HEAVY_LOAD} %, they see {HEAVY_LOAD} %")).await?;
    impose(node, IDLE)
}

fn impose(node: &Node, free_percent: u8) -> Result<()> {
    let load = serde_json::json!({"compute": f64::from(free_percent) / 100.0});
    Ok(std::fs::write(node.data().join(LOAD_FILE), load.to_string())?)
}

async fn check_peers_see(mesh: &Mesh, free_percent: u8) -> Result<()> {
    for peer in HOSTS.map(|index| &mesh.nodes()[index]) {
        let share = view_of(peer, &mesh.nodes()[ENTRY]).await?.compute_headroom;
        let seen = share.map(|share| (share * 100.0).round() as u8);
        ensure!(seen == Some(free_percent), "{} does not see {free_percent} % of laptop's CPU as free", peer.name());
    }
    Ok(())
}

async fn check_counts(node: &Node, sent: u64, suppressed: u64) -> Result<()> {
    for (name, expected) in [(SENT, sent), (SUPPRESSED, suppressed)] {
        let count = counter(node, name).await?;
        ensure!(count == expected, "{name} of {} is {count}, not {expected}", node.name());
    }
    Ok(())
}

async fn report(node: &Node, seen: &str) -> Result<()> {
    output::observed(&format!("{seen} ({}).", status_line(node, "gossip").await?))
}
