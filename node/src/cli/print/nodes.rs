//! The member table and member details of `coel status`.

use std::io::{self, Write};

use coel_placement::size::Size;

use super::{age, ago, line, narrow, table};
use crate::monitor::idle::IdleMember;
use crate::monitor::role::{Role, RoleKind};
use crate::monitor::status::{Counts, MemberStatus, ModelState, StatusDocument};
use crate::util::rung_names::RungNames;

/// A table of the members, with each one's part of the selected model.
pub fn list(out: &mut impl Write, status: &StatusDocument) -> io::Result<()> {
    let rows = status.nodes.iter().map(|node| {
        vec![node.name.clone(), state(node), part(status, node), memory(node).unwrap_or_else(|| "-".into())]
    });
    writeln!(out, "{}", narrow::fit(table(&["node", "state", "runs", "memory"], 3, rows)))
}

/// A line for each member that a layout leaves out, with the reason.
pub(crate) fn idle_members(out: &mut impl Write, members: &[IdleMember]) -> io::Result<()> {
    for IdleMember { name, reason, .. } in members {
        writeln!(out, "idle      {} is unused: {}", line(name), line(reason))?;
    }
    Ok(())
}

fn state(node: &MemberStatus) -> String {
    let liveness = if node.liveness == "self" { "this node" } else { &node.liveness };
    let relay = node.relay.as_ref().map(|relay| format!(" through {relay}")).unwrap_or_default();
    format!("{liveness}{relay}{}", if node.leaving { ", leaving" } else { "" })
}

/// The role of `node`, with the precisions of what it holds.
fn part(status: &StatusDocument, node: &MemberStatus) -> String {
    let is_unloaded = status.selected_summary().is_some_and(|model| model.state == ModelState::Unloaded);
    let rungs = &status.planning.rungs;
    let layers = match (&node.role, node.trunk) {
        (Some(role), _) if matches!(role.kind, RoleKind::Storage | RoleKind::Client) => return role.headline(),
        _ if status.model.is_none() || is_unloaded || node.liveness == "down" => return "-".into(),
        (Some(role), Some(trunk)) if role.runs_layers() => Some(format!("{} ({})", role.headline(), rungs.name(trunk))),
        (role, _) => role.as_ref().map(Role::headline),
    };
    let Counts { q4, q8, exact } = node.precisions;
    let experts = match (node.experts_ready, node.experts) {
        (_, 0) => None,
        (ready, all) if ready < all && !rungs.is_empty() && q4 + q8 + exact == all => {
            Some(format!("{} experts, {} changing rung", node.precisions.text(rungs), all - ready))
        }
        (ready, all) if ready < all => Some(format!("{ready} of {all} experts ready")),
        _ => Some(format!("{} experts", node.precisions.text(rungs))),
    };
    let paged = node.paged_bytes.filter(|bytes| *bytes > 0).map(|bytes| format!("pages {} from disk", Size(bytes)));
    [layers, experts, paged].into_iter().flatten().reduce(|all, one| format!("{all}; {one}")).unwrap_or("-".into())
}

fn memory(node: &MemberStatus) -> Option<String> {
    let all = node.memory_budget_bytes?;
    let gpu = node.vram_budget_bytes.map(|vram| format!(" (GPU {})", Size(vram.min(all))));
    Some(format!("{}{}", Size(all), gpu.unwrap_or_default()))
}

/// Prints a member's role, budgets and measurements, with the age of each.
pub fn details(out: &mut impl Write, node: &MemberStatus, rungs: &RungNames) -> io::Result<()> {
    let aged = |fact: Option<String>, seconds: Option<f64>| match (fact, seconds) {
        (Some(fact), Some(seconds)) => Some(format!("{fact} ({} ago)", age(seconds))),
        (fact, _) => fact,
    };
    let role = if node.voter { "voter" } else { "learner" };
    let disk = node.disk_budget_bytes.map(|bytes| format!(", disk {}", Size(bytes))).unwrap_or_default();
    let experts = node.expert_bytes.filter(|bytes| *bytes > 0);
    let load = node.memory_headroom.zip(node.compute_headroom);
    let load = load.map(|(memory, cpu)| format!("{:.0} % of memory, {:.0} % of compute", memory * 100.0, cpu * 100.0));
    let speed = node.read_bytes_s.zip(node.flop_s);
    let speed = speed.map(|(bytes, flop)| format!("{:.1} GB/s, {:.0} GFLOP/s", bytes as f64 / 1e9, flop / 1e9));
    let throughput = node.throughput_bytes_s.map(|bytes| format!("{:.1} MB/s", bytes / 1e6));
    let lines = [
        ("node", Some(format!("{}: id {}, {role}", node.name, node.node_id))),
        ("version", node.version.clone()),
        ("budgets", aged(memory(node).map(|memory| format!("memory {memory}{disk}")), node.ages.budgets_s)),
        ("experts", experts.map(|bytes| format!("{} ({})", node.precisions.text(rungs), Size(bytes)))),
        ("usable", aged(load, node.ages.load_s)),
        ("speed", aged(speed, node.ages.speed_s)),
        ("latency", aged(node.rtt_ms.map(|rtt| format!("{rtt:.1} ms round trip")), node.ages.rtt_s)),
        ("transfer", aged(throughput, node.ages.throughput_s)),
        ("last seen", node.heard_s.map(|seconds| ago(Some(seconds)))),
    ];
    for (label, value) in lines {
        let Some(value) = value else { continue };
        writeln!(out, "{label:<10}{}", line(&value))?;
    }
    Ok(())
}
