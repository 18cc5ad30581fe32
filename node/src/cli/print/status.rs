//! Formats `coel status`: the served model, problems and members. `--verbose` appends the internals.

use std::io::{self, Write};

use coel_api::service::encoders::ModelKind;
use coel_base::shell::shell_flag;
use coel_common::rounding::WireMode;
use coel_kernels::is_batch_invariant;
use coel_model::nn::wire_costs::WireCosts;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::size::Size;
use coel_store::{Bounds, NodeId, Precision, Preference};

use super::narrow::wrapped;
use super::{line, models, nodes, stages};
use crate::deployment::generation::CacheHits;
use crate::mesh::now_ms;
use crate::mesh::view::progress::without_progress;
use crate::mesh::weights::single_copies::SingleCopy;
use crate::monitor::status::{GossipStatus, LadderStatus, ModelState, ModelSummary, StatusDocument};

/// A smaller excess over `--memory` is shown only with `--verbose`.
const EXCESS_SHOWN_BYTES: u64 = 32 << 20;

/// The text output of `coel status`.
pub fn status(status: StatusDocument, verbose: bool) -> io::Result<String> {
    let status = &status.labelled();
    let mut out = Vec::new();
    let all = status.model_list();
    let model = main_model(status, &all);
    wrapped(&mut out, |out| {
        served(out, status, model)?;
        writeln!(out, "next      {}", line(&next_step(status, model)))?;
        attention(out, status, model)?;
        if let Some(model) = model {
            cache_hits(out, &model.prefix_cache)?;
        }
        let memory = &status.own.memory;
        if memory.excess_bytes >= EXCESS_SHOWN_BYTES || (verbose && memory.excess_bytes > 0) {
            writeln!(out, "memory    {}", line(&memory.describe_excess()))?;
        }
        if verbose && memory.total_bytes > 0 {
            writeln!(out, "memory    {}", line(&memory.to_string()))?;
        }
        settings(out, status)
    })?;
    let has_other_models = all.len() > usize::from(model.is_some());
    if has_other_models {
        models::brief(&mut out, &all, status)?;
    }
    nodes::list(&mut out, status)?;
    if verbose {
        let rungs = &status.planning.rungs;
        wrapped(&mut out, |out| internals(out, status))?;
        stages::list(&mut out, &status.deployment, rungs)?;
        for node in &status.nodes {
            writeln!(out)?;
            wrapped(&mut out, |out| nodes::details(out, node, rungs))?;
        }
    }
    Ok(String::from_utf8_lossy(&out).into_owned())
}

/// The model that the status is about.
fn main_model<'a>(status: &StatusDocument, all: &'a [ModelSummary]) -> Option<&'a ModelSummary> {
    let selected = all.iter().find(|model| status.selected_model().is_some_and(|selected| selected.id == model.id));
    // A mesh with only embedding models or rerankers has no default model.
    let first_encoder = all.first().filter(|first| !first.kind.generates() && status.any_import().is_none());
    selected.or(first_encoder)
}

/// The `next` line of the status, unless the node is still waiting for something.
pub fn next_step_when_settled(status: &StatusDocument) -> Option<String> {
    let all = status.model_list();
    let model = main_model(status, &all);
    let is_settled = match model {
        Some(model) => status.readiness.ready || !model.kind.generates(),
        None => status.leader.is_some() && status.importing.is_none() && status.any_import().is_none(),
    };
    is_settled.then(|| next_step(status, model))
}

/// Names the lowest precision that this node's requests may meet, unless all weights are exact.
pub fn lowered_precision(status: &StatusDocument) -> Option<String> {
    let on_route =
        status.nodes.iter().filter(|node| status.deployment.route.iter().any(|hop| hop.node == node.node_id));
    let experts = status.placement.values().flatten().filter_map(|replica| replica.serves);
    let lowest = on_route.filter_map(|node| node.trunk).chain(experts).min().filter(|it| *it != Precision::Exact)?;
    let name = status.planning.rungs.name(lowest);
    Some(format!("The precision of some or all weights is lowered to {name}; see `coel status -v`."))
}

fn served(out: &mut impl Write, status: &StatusDocument, model: Option<&ModelSummary>) -> io::Result<()> {
    let what = match model {
        Some(model) => name_and_state(status, model),
        None if status.any_import().is_some() => "importing".to_owned(),
        None => "none".to_owned(),
    };
    writeln!(out, "model     {}", line(&what))?;
    let api = local_api(status);
    let others = if api == status.api { "" } else { ", and this machine's other addresses" };
    writeln!(out, "API       {}/v1{others}", line(&api))?;
    let Some(model) = model else { return Ok(()) };
    if model.kind == ModelKind::Vision {
        let nodes = model.encoder_nodes.join(", ");
        if nodes.is_empty() {
            writeln!(out, "images    the vision tower loads on first use")?;
        } else {
            writeln!(out, "images    the vision tower is loaded on {}", line(&nodes))?;
        }
    }
    let Some(tokens) = status.context_tokens.get(&model.id) else { return Ok(()) };
    // The advice is about the present layout, and the user may just have followed it.
    let advice = status.deployment.context_advice.as_ref().filter(|_| status.deployment.pending.is_none());
    let advice = advice.map_or(String::new(), |advice| format!(". {advice}"));
    writeln!(out, "context   {tokens} tokens{}", line(&advice))
}

/// Describes a model, as in `NAME (WEIGHT TYPE), ready`. The type is left out if the name contains it.
fn name_and_state(status: &StatusDocument, model: &ModelSummary) -> String {
    let weights = model.source_type.as_ref().filter(|name| !model.name.contains(*name));
    let weights = weights.map(|name| format!(" ({name})")).unwrap_or_default();
    let state = match model.state {
        ModelState::Loaded if status.readiness.ready || !model.kind.generates() => "ready".into(),
        ModelState::Loaded => "unavailable".into(),
        _ => models::state(model),
    };
    format!("{}{weights}, {state}", model.name)
}

/// An address of the API that a client on this machine can open.
fn local_api(status: &StatusDocument) -> String {
    status.api.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
}

fn next_step(status: &StatusDocument, model: Option<&ModelSummary>) -> String {
    if status.nodes.iter().any(|node| node.node_id == status.node_id && node.store_only) {
        return "send requests to another node".into();
    }
    let is_ready = status.readiness.ready;
    let names_with = |liveness| {
        let nodes = status.nodes.iter().filter(|node| node.liveness == liveness);
        nodes.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let down = names_with("down");
    let incompatible = names_with("incompatible");
    // Not ready, for a reason other than that the mesh has no model.
    let is_blocked = !is_ready && (model.is_some() || status.leader.is_none());
    match model {
        Some(model) if !model.kind.generates() => {
            let route = if model.kind == ModelKind::Reranker { "rerank" } else { "embeddings" };
            format!("send requests to {}/v1/{route}", local_api(status))
        }
        _ if is_blocked && !down.is_empty() => format!("run `coel up` on {down}, or `coel doctor` here"),
        _ if is_blocked && !incompatible.is_empty() => format!("run the same release here and on {incompatible}"),
        None if status.importing.is_none() && status.any_import().is_none() => {
            "add a model with `coel pull ORG/NAME` or `coel model import PATH`".into()
        }
        Some(model) if is_ready => {
            let flag = if model.default { String::new() } else { format!(" {}", shell_flag("--model", &model.name)) };
            let load = if model.state == ModelState::Unloaded { "; a request loads it" } else { "" };
            format!("run `coel chat{flag}` or open {} in a browser{load}", local_api(status))
        }
        _ if problem(status, model).is_some() || status.planner.is_some() => {
            "see below; `coel doctor` checks this machine and its peers".into()
        }
        _ => "wait; `coel status --watch` shows the progress".into(),
    }
}

fn problem<'a>(status: &'a StatusDocument, model: Option<&'a ModelSummary>) -> Option<&'a String> {
    status.readiness.problem.as_ref().or_else(|| model?.problem.as_ref())
}

/// Prints problems and work in progress. A cause that several sources report is shown once.
fn attention(out: &mut impl Write, status: &StatusDocument, model: Option<&ModelSummary>) -> io::Result<()> {
    let own = &status.own;
    // Fall back to `importing` for a node of an older release, whose status has no `progress` list.
    let importing = match &status.importing {
        Some(import) if status.any_import().is_none() => Some(import.to_string()),
        _ => None,
    };
    let waiting = match &status.readiness.waiting_for {
        Some(reason) if model.is_some() || status.leader.is_none() => Some(without_progress(reason).to_owned()),
        _ => None,
    };
    let causes = [
        ("problem", problem(status, model)),
        ("not ready", waiting.as_ref()),
        ("planner", status.planner.as_ref()),
        ("import", importing.as_ref()),
    ];
    let mut shown = Vec::<&str>::new();
    let warnings = status.warnings.iter().map(|text| ("warning", Some(text)));
    for (label, text) in causes.into_iter().chain(warnings) {
        let Some(text) = text else { continue };
        let cause = text.split_once(": ").map_or(text.as_str(), |(_, cause)| cause);
        if !shown.iter().any(|other| other.contains(cause)) {
            writeln!(out, "{label:<10}{}", line(text))?;
            // A warning may repeat an earlier cause, but never hides another warning.
            if label != "warning" {
                shown.push(text.as_str());
            }
        }
    }
    stages::pending(out, &status.deployment, |node| name_of(status, node))?;
    models::progress(out, &status.progress)?;
    if !status.awaited.is_empty() {
        let names: Vec<_> = status.awaited.iter().map(|&node| name_of(status, node)).collect();
        writeln!(out, "waiting   for {} to return, before other nodes take over", line(&names.join(", ")))?;
    }
    if own.pressure_paged_experts > 0 && status.own.paged > 0 {
        let why = match (own.adapter_bytes, own.encoder_bytes) {
            (0, 0) => "after memory pressure",
            (0, _) => "to make room for an encoder",
            _ => "to make room for adapters",
        };
        writeln!(out, "disk      {} expert(s) are served from disk {why}", status.own.paged)?;
    }
    if let Some(paging) = &status.paging {
        writeln!(out, "disk      {}", line(paging))?;
    }
    for single in SingleCopy::at_risk(&status.single_copies).filter(|single| !single.stalled) {
        writeln!(out, "disk      {}", line(&single.message))?;
    }
    super::measured_speeds(out, &status.planning)?;
    if !status.helpers.is_empty() {
        let names = Vec::from_iter(status.helpers.iter().map(|&helper| name_of(status, helper)));
        writeln!(out, "helpers   {} computed part of this node's recent replies", line(&names.join(", ")))?;
    }
    nodes::idle_members(out, &status.idle_members)?;
    super::busy_machines(out, &status.planning, &status.deployment.busy_nodes)?;
    models::removals(out, &status.removals)
}

/// Prints the prefix cache's hits by tier and its last long miss, once this node has received a prompt.
fn cache_hits(out: &mut impl Write, hits: &CacheHits) -> io::Result<()> {
    let CacheHits { prompts, memory_tokens: memory, disk_tokens: disk, computed_tokens: computed, last_miss } = hits;
    if *prompts > 0 {
        writeln!(out, "cache     prompt tokens: {memory} from memory, {disk} from disk, {computed} computed")?;
    }
    let Some(miss) = last_miss else { return Ok(()) };
    let total = miss.prompt_tokens;
    let why = line(&miss.message);
    writeln!(out, "last miss a prompt computed {} of {total} tokens: {why}", total.saturating_sub(miss.cached_tokens))
}

fn name_of(status: &StatusDocument, id: NodeId) -> &str {
    status.nodes.iter().find(|node| node.node_id == id).map_or("a former member", |node| node.name.as_str())
}

/// Prints the adapters, and the settings that change the model's output.
fn settings(out: &mut impl Write, status: &StatusDocument) -> io::Result<()> {
    let StatusDocument { own, planning, adapters, .. } = status;
    for adapter in adapters {
        let loaded: u64 = adapter.versions.iter().map(|version| version.loaded_bytes).sum();
        let loaded = if loaded > 0 { format!(", {} loaded here", Size(loaded)) } else { String::new() };
        writeln!(out, "adapter   {}, version {}{loaded}", line(&adapter.model), adapter.version)?;
    }
    for sentence in &status.unused_settings {
        writeln!(out, "unused    {}", line(sentence))?;
    }
    if own.wire.mode != WireMode::EXACT && has_experts(status) {
        let is_calibrated = || own.wire.costs != WireCosts::assumed().to_map();
        let measured = own.wire.kl_nats.filter(|_| is_calibrated());
        let cost = measured.map(|kl| format!("KL {kl:.1e} nats on this model if every expert is remote"));
        writeln!(out, "wire      {}: {}", own.wire.mode, cost.as_deref().unwrap_or("not calibrated for this model"))?;
    }
    if let Some(LadderStatus { experts, bits_per_weight }) = status.ladder {
        let experts = line(&experts.text(&planning.rungs));
        writeln!(out, "ladder    experts at {bits_per_weight:.2} bits per weight: {experts}")?;
    }
    let is_default_precision = status.precisions == Bounds::AUTO && status.preference == Preference::Exact;
    if planning.precision_frozen || !is_default_precision {
        let set = super::precisions(status.precisions, status.preference, &planning.rungs);
        writeln!(out, "precision {set}{}", if planning.precision_frozen { ", frozen" } else { "" })?;
    }
    for sentence in &status.unmet_precisions {
        writeln!(out, "precision {}", line(sentence))?;
    }
    Ok(())
}

/// False for a dense model, and for any model that is not placed.
fn has_experts(status: &StatusDocument) -> bool {
    !status.placement.is_empty()
}

fn internals(out: &mut impl Write, status: &StatusDocument) -> io::Result<()> {
    let StatusDocument { planning, deployment, .. } = status;
    writeln!(out, "mesh      {}", line(&status.mesh))?;
    let leader = status.leader.map_or("no leader".into(), |node| format!("leader {}", line(&name_of(status, node))));
    writeln!(out, "log       {leader}, term {}, entry {}, epoch {}", status.term, status.applied, status.epoch)?;
    if let Some(GossipStatus { updates_sent, updates_suppressed }) = status.own.gossip {
        writeln!(out, "gossip    load updates: {updates_sent} sent, {updates_suppressed} suppressed")?;
    }
    for device in &status.own.devices {
        let executor = if is_batch_invariant(&device.class) { ExecutorKind::Tuned } else { ExecutorKind::Burn };
        writeln!(out, "device    {}, {executor} executor", line(&device.class))?;
    }
    for note in &status.notes {
        writeln!(out, "note      {}", line(note))?;
    }
    super::source_type(out, planning.source_type.as_deref(), &planning.rungs)?;
    stages::summary(out, deployment, status.node_id, |node| name_of(status, node))?;
    let replicas = status.replicas_min;
    let flips = status.flips_last_hour;
    if has_experts(status) {
        let ready = status.coverage * 100.0;
        let wanted = planning.replicas_wanted;
        writeln!(out, "experts   {ready:.1} % ready, at least {replicas} replica(s) of each ({wanted} wanted)")?;
        if flips > 0 {
            writeln!(out, "moves     {flips} expert(s) moved back to a previous host in the last hour")?;
        }
    } else if status.is_dense() {
        writeln!(out, "replicas  at least {replicas} of each layer")?;
    }
    memory(out, status)?;
    super::moves(out, planning, now_ms())
}

/// Prints this node's memory use, summed over all models.
fn memory(out: &mut impl Write, status: &StatusDocument) -> io::Result<()> {
    let Some(ledger) = &status.own.ledger else { return Ok(()) };
    let own = &status.own;
    let experts = ledger.expert_bytes + ledger.disk_cache_bytes_reserved + ledger.disk_cache_bytes_promoted;
    let weights = if has_experts(status) {
        format!("trunk {}, experts {}", Size(ledger.trunk_bytes), Size(experts))
    } else {
        format!("weights {}", Size(ledger.trunk_bytes + experts))
    };
    let tokens = own.kv_tokens.filter(|_| status.models.len() <= 1).map(|tokens| format!(" ({tokens} tokens)"));
    writeln!(
        out,
        "memory    {} of {}: {weights}, KV cache {}{}, buffers {}{}{}",
        Size(ledger.total() + own.adapter_bytes + own.encoder_bytes),
        Size(status.own.memory_budget_bytes),
        Size(ledger.kv_bytes_reserved),
        tokens.unwrap_or_default(),
        Size(ledger.buffer_bytes),
        if own.adapter_bytes > 0 { format!(", adapters {}", Size(own.adapter_bytes)) } else { String::new() },
        if own.encoder_bytes > 0 { format!(", encoders {}", Size(own.encoder_bytes)) } else { String::new() },
    )
}

#[cfg(test)]
mod tests;
