//! Adds a proposal's context length, and the speed that it trades for context or precision.

use std::collections::BTreeSet;

use coel_common::PAGED_CHUNK_ROWS_MAX;
use coel_store::NodeId;

use super::helpers::helped_tokens_s;
use super::pipeline::{PipelinePlan, alternatives};
use super::{Proposal, Share};
use crate::cost::device::Depth;
use crate::stages::{Decision, Merit, Mode, SLOWDOWN_MAX, StageInput};

/// Up to this many of the newest nodes are each excluded in turn, to measure the slowdown that they cause.
const LEFT_OUT_MAX: usize = 6;

/// The approximate slowdown up to which requests are forwarded to a more precise copy.
const FORWARDING_SLOWDOWN_MAX: f64 = 1.5;

/// Adds the context length, forwarding speeds and speed trade-off of `decision` to its proposal.
pub(super) fn annotate(
    mut proposal: Proposal,
    mut pipeline: PipelinePlan,
    input: &StageInput<'_>,
    decision: &Decision,
    name: impl Fn(NodeId) -> String,
) -> (Proposal, PipelinePlan) {
    let sizes = input.sizes;
    let devices = &input.devices;
    let homes = (0..devices.len()).filter(|&device| devices[device].whole_trunk.is_some());
    let pooled = || homes.map(|home| input.home_context(home)).max();
    let tokens = decision.merit.as_ref().map(|merit| merit.context).or_else(pooled);
    pipeline.context_tokens = tokens.filter(|_| proposal.problem.is_none());
    pipeline.recent_context_tokens = (input.depth != Depth::default()).then(|| input.depth.decode_context());
    pipeline.context_advice = pipeline.context_tokens.and_then(|tokens| {
        let is_set = devices.iter().any(|it| !it.grows_kv && sizes.kv_tokens(it.kv_tokens) == tokens);
        sizes.context_advice(tokens, devices[0].kv, input.context_floor, is_set)
    });
    if let Some(mut merit) = decision.merit.clone() {
        if merit.pages {
            pipeline.prompt_tokens = PAGED_CHUNK_ROWS_MAX;
        }
        if matches!(decision.mode, Mode::Whole(_)) && merit.tokens_s.len() > 1 {
            forward(&mut proposal, input, &mut merit);
        } else if matches!(decision.mode, Mode::Whole(_)) && merit.pages {
            proposal.alternatives = alternatives(input, proposal.outlook);
        }
        if matches!(decision.mode, Mode::Whole(_)) && !merit.pages && !input.concurrency.is_several() {
            pipeline.helped_tokens_s = helped_tokens_s(&proposal, &pipeline.trunks, input);
        }
        pipeline.tradeoff = tradeoff(input, &merit, name);
    }
    (proposal, pipeline)
}

/// Gives each home the speed of the copy that its requests are forwarded to. A home whose own, less precise copy is
/// much faster does not forward, and is removed from `merit`.
fn forward(proposal: &mut Proposal, input: &StageInput<'_>, merit: &mut Merit) {
    let own = proposal.homes.clone();
    for home in &mut proposal.homes {
        let Some(&first_hop) = merit.first_hops.get(&home.node) else { continue };
        if first_hop == home.node {
            continue;
        }
        let Some(host) = own.iter().find(|other| other.node == first_hop) else { continue };
        let round_trip_s = input.links.round_trip_s(home.node, host.node);
        let forwarded = |there: Share| there.tokens_s.map(|tokens_s| 1.0 / (1.0 / tokens_s + round_trip_s));
        let is_much_faster = home.planned.tokens_s > forwarded(host.planned).map(|it| it * FORWARDING_SLOWDOWN_MAX);
        if is_much_faster && home.planned.experts == input.experts.len() {
            merit.tokens_s.remove(&home.node);
            continue;
        }
        for (share, there) in [(&mut home.now, host.now), (&mut home.planned, host.planned)] {
            if there.experts == input.experts.len() {
                share.tokens_s = forwarded(there);
                share.prompt_tokens_s = there.prompt_tokens_s;
                share.remote_rounds = 0.0;
            }
        }
        let is_unique = own.iter().filter(|other| other.name == host.name).count() == 1;
        let name = if is_unique { host.name.clone() } else { format!("{}#{}", host.name, host.node) };
        home.waits_for = Some((name, 1.0));
    }
    let speeds = proposal.homes.iter().filter_map(|home| home.planned.tokens_s);
    proposal.outlook.tokens_s = speeds.sum::<f64>() / own.len().max(1) as f64;
    proposal.alternatives = alternatives(input, proposal.outlook);
}

/// A message that names a layout which would decode noticeably faster than the `planned` one, and what the plan gains
/// instead.
fn tradeoff(input: &StageInput<'_>, planned: &Merit, name: impl Fn(NodeId) -> String) -> Option<String> {
    // The message up to "slower", if `other` is noticeably faster and the plan gains something over it.
    let compare = |other: Merit| {
        let gains = [
            planned.is_more_precise_than(&other).then(|| "higher precision".to_owned()),
            (planned.context > other.context)
                .then(|| format!("a context of {} tokens instead of {}", planned.context, other.context)),
        ];
        let gains = gains.into_iter().flatten().reduce(|one, other| format!("{one} and {other}"))?;
        let slowdowns = other
            .tokens_s
            .iter()
            .filter_map(|(node, faster)| Some((*node, 1.0 - planned.tokens_s.get(node)? / faster)));
        let (node, lost) =
            slowdowns.max_by(|(_, a), (_, b)| a.total_cmp(b)).filter(|(_, lost)| *lost > SLOWDOWN_MAX)?;
        Some(format!(
            "This plan has {gains}. In return, requests to {} decode {:.0} % slower",
            name(node),
            100.0 * lost
        ))
    };
    let nodes: BTreeSet<NodeId> = input.devices.iter().map(|device| device.slot.node).collect();
    let without = |left_out: NodeId| {
        let opening = compare(input.only(|node| node != left_out).merit()?)?;
        Some(format!("{opening} than without {}.", name(left_out)))
    };
    let compare_lowest = |lowest: Merit| {
        let settings = settings_of_lowest(planned, &lowest, input.sizes.is_dense());
        let opening = compare(lowest)?;
        Some(format!("{opening}. For the higher speed, {settings} on each node."))
    };
    let at_lowest = || input.lowest_merits().find_map(compare_lowest);
    nodes.into_iter().rev().take(LEFT_OUT_MAX).find_map(without).or_else(at_lowest)
}

/// The change of settings that selects the `lowest` layout instead of the `planned` one.
fn settings_of_lowest(planned: &Merit, lowest: &Merit, is_dense: bool) -> String {
    let flags = if is_dense { "`--trunk`" } else { "`--trunk` and `--precision`" };
    let precision = format!("set {flags} to the lowest precision");
    let tokens = lowest.context;
    if !planned.is_more_precise_than(lowest) {
        format!("set `--kv-tokens` to {tokens}")
    } else if planned.context > tokens {
        format!("{precision} and `--kv-tokens` to {tokens}")
    } else {
        precision
    }
}
