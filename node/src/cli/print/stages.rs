//! The stages and the route shown by `coel status`.

use std::io::{self, Write};

use coel_base::text::single_line;
use coel_store::NodeId;

use super::narrow;
use crate::monitor::status::{DeploymentStatus, HopStatus, PendingStatus, StageStatus};
use crate::util::rung_names::RungNames;

/// Prints one line each for the split, the route and the entry-only nodes, where they apply.
pub(super) fn summary<'a>(
    out: &mut impl Write,
    deployment: &DeploymentStatus,
    own: NodeId,
    name_of: impl Fn(NodeId) -> &'a str,
) -> io::Result<()> {
    let DeploymentStatus { split, layers, stages, entry_only, route, .. } = deployment;
    let mut line = |label: &str, text: String| writeln!(out, "{label:<10}{}", single_line(&text));
    match stages.len() {
        0 if route.is_empty() => line("split", split.to_string())?,
        0 if entry_only.is_empty() => line("split", format!("{split}: every node runs all {layers} layers"))?,
        0 => line("split", format!("{split}: nodes with enough memory and disk run all {layers} layers"))?,
        count => line("split", format!("{split}: {layers} layers in {count} stage(s)"))?,
    }
    if !stages.is_empty() || route.iter().any(|hop| hop.node != own) {
        line("route", if route.is_empty() { "none".into() } else { hops(route, " → ") })?;
    }
    if !entry_only.is_empty() {
        line("entry", format!("no layers on {}; requests there go to other nodes", names(entry_only, name_of)))?;
    }
    Ok(())
}

/// Prints the layout that nodes are downloading, if there is one.
pub(super) fn pending<'a>(
    out: &mut impl Write,
    deployment: &DeploymentStatus,
    name_of: impl Fn(NodeId) -> &'a str,
) -> io::Result<()> {
    let Some(PendingStatus { stages, fetched, waiting, .. }) = &deployment.pending else { return Ok(()) };
    let layout =
        if stages.is_empty() { "all layers on each node".into() } else { format!("layers {}", hops(stages, ", ")) };
    let done = fetched.len();
    let all = done + waiting.len();
    let waiting = if done < all { format!(", waiting for {}", names(waiting, name_of)) } else { String::new() };
    writeln!(out, "pending   {}", single_line(&format!("{layout}: downloaded by {done} of {all} node(s){waiting}")))
}

fn names<'a>(nodes: &[NodeId], name_of: impl Fn(NodeId) -> &'a str) -> String {
    nodes.iter().map(|node| name_of(*node)).collect::<Vec<_>>().join(", ")
}

/// The table of stages, if there are any.
pub(super) fn list(out: &mut impl Write, deployment: &DeploymentStatus, rungs: &RungNames) -> io::Result<()> {
    if deployment.stages.is_empty() {
        return Ok(());
    }
    let rows = deployment.stages.iter().map(|StageStatus { hop, trunk, trunk_wanted, state, kv_tokens }| {
        let trunk = rungs.name(*trunk);
        let trunk_wanted = rungs.name(*trunk_wanted);
        vec![
            hop.layers_text(),
            hop.name.clone(),
            device(hop),
            if trunk == trunk_wanted { trunk.to_string() } else { format!("{trunk} → {trunk_wanted}") },
            format!("{}{}", state.name(), if deployment.route.contains(hop) { ", on the route" } else { "" }),
            kv_tokens.map_or("-".into(), |tokens| tokens.to_string()),
        ]
    });
    writeln!(
        out,
        "{}",
        narrow::fit(super::table(&["layers", "node", "device", "trunk", "state", "KV tokens"], 5, rows))
    )
}

fn device(hop: &HopStatus) -> String {
    hop.device_name.clone().unwrap_or_else(|| format!("device {}", hop.device))
}

/// Formats hops as in `desk 0-11 → rack/cuda:0 12-17 → rack/cuda:1 18-23`. The device is shown only for nodes that have
/// several.
fn hops(hops: &[HopStatus], separator: &str) -> String {
    let each = hops.iter().map(|hop| {
        let shows_device = hops.iter().any(|other| other.node == hop.node && other.device > 0);
        if shows_device {
            format!("{}/{} {}", hop.name, device(hop), hop.layers_text())
        } else {
            format!("{} {}", hop.name, hop.layers_text())
        }
    });
    each.collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const NAMES: [&str; 3] = ["lap\x1b[2J\ntop", "desk", "rack"];

    fn hop(node: usize, device: u8, layers: [u16; 2]) -> Value {
        json!({"node": node, "name": NAMES[node], "device": device, "device_name": format!("cuda:{device}"),
               "layers": layers, "trunk": "q4", "trunk_wanted": "q4", "state": "running"})
    }

    fn lines(deployment: Value) -> Vec<String> {
        let (mut text, deployment) = (Vec::new(), serde_json::from_value(deployment).unwrap());
        summary(&mut text, &deployment, NodeId(1), |node| NAMES[node.0 as usize]).unwrap();
        pending(&mut text, &deployment, |node| NAMES[node.0 as usize]).unwrap();
        String::from_utf8(text).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn route_and_pending_layout_are_listed_with_escaped_names() {
        let route = [hop(1, 0, [0, 4]), hop(2, 0, [4, 7]), hop(2, 1, [7, 8])];
        let pending =
            json!({"revision": 1, "stages": [hop(0, 0, [0, 2]), hop(1, 0, [2, 8])], "fetched": [1], "waiting": [0]});
        assert_eq!(
            lines(json!({"layers": 8, "stages": route, "route": route, "entry_only": [0], "pending": pending})),
            [
                "split     auto: 8 layers in 3 stage(s)",
                "route     desk 0-3 → rack/cuda:0 4-6 → rack/cuda:1 7",
                "entry     no layers on lap␛[2J␊top; requests there go to other nodes",
                "pending   layers lap␛[2J␊top 0-1, desk 2-7: downloaded by 1 of 2 node(s), waiting for lap␛[2J␊top",
            ]
        );
    }

    #[test]
    fn a_route_is_left_out_where_this_node_runs_all_layers() {
        let whole = |node| lines(json!({"split": "experts", "layers": 8, "route": [hop(node, 0, [0, 8])]}));
        assert_eq!(whole(1), ["split     experts: every node runs all 8 layers"]);
        assert_eq!(whole(2)[1], "route     rack 0-7");
    }
}
