//! Step 1: the entry node joins with an invite that names one host, and finds the other.

use anyhow::{Context, Result, ensure};

use super::cloud::{LOW, LocalCloud};
use super::nodes::{coel_shown, eventually, view_of};
use super::{ENTRY, HOSTS, output};
use crate::cluster::mesh::Mesh;
use crate::cluster::node::NodeSpec;

/// A host's memory, as a percentage of the experts at the highest rung. The surplus lets it swap rungs while it serves.
const HOST_PERCENT: u64 = 150;

pub(super) async fn show(mesh: &mut Mesh, cloud: &LocalCloud) -> Result<()> {
    let spec = |name: &str, memory_bytes| NodeSpec {
        name: name.into(),
        memory_bytes,
        kv_tokens: cloud.low.kv_tokens,
        // With the trunk at one rung, the bytes that step 5 counts are all those of experts.
        flags: vec!["--trunk".into(), LOW.slot.name().into()],
        env: cloud.variables(),
        ..NodeSpec::default()
    };
    output::action("desk creates a mesh and an invite, which has only its own address. attic joins, then laptop.")?;
    mesh.create(spec("desk", cloud.high.bytes(HOST_PERCENT))).await?;
    // A later invite would list attic as a fallback, and leave nothing to discover.
    let invite = coel_shown(&mesh.nodes()[HOSTS[0]], "invite").await?;
    output::command("join INVITE")?;
    mesh.join(vec![spec("attic", cloud.high.bytes(HOST_PERCENT))], invite.trim()).await?;
    mesh.join(vec![spec("laptop", cloud.low.bytes(0))], invite.trim()).await?;

    output::command("status --verbose")?;
    let joiner = &mesh.nodes()[ENTRY];
    for host in HOSTS.map(|index| &mesh.nodes()[index]) {
        let name = host.name();
        let rtt_ms = eventually(async || {
            let seen = view_of(joiner, host).await?;
            ensure!(seen.liveness == "up", "laptop sees {name} as {}", seen.liveness);
            ensure!(view_of(host, joiner).await?.liveness == "up", "{name} does not see laptop as up");
            seen.rtt_ms.with_context(|| format!("laptop has measured no round trip to {name}"))
        })
        .await?;
        output::observed(&format!("laptop and {name} see each other as up, with a round trip of {rtt_ms:.1} ms."))?;
    }
    Ok(())
}
