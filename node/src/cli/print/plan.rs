//! Text output of `coel plan`.

use std::collections::BTreeMap;
use std::io::Write;

use coel_base::shell::shell_word;
use coel_base::text::single_line;
use coel_placement::size::Size;
use coel_placement::{Alternative, Change, JudgedBy, Machine, PipelinePlan, Proposal, Share, StagePlan};
use coel_store::{NodeId, NodeLabels, Precision};

use super::{narrow, stdout, wide_table};
use crate::cli::Failure;
use crate::monitor::status::Counts;
use crate::util::rung_names::RungNames;

/// The title of a column that only some plans have.
const PREFILL: &str = "prefill tokens/s";
/// A smaller change of speed is within the error of a prediction.
const SPEED_CHANGE_MIN: f64 = 0.01;
/// The smallest share that does not print as 0 %.
const SHARE_SHOWN_MIN: f64 = 0.005;
/// The smallest load that does not round to one request.
const SEVERAL_REQUESTS_MIN: f64 = 1.05;

/// Replaces the names in a mesh's plan with the labels of its members.
pub(crate) fn relabel_plan(proposal: &mut Proposal, pipeline: &mut PipelinePlan, labels: &NodeLabels) {
    let names: Vec<_> = proposal.homes.iter().map(|home| (home.node, home.name.clone())).collect();
    for home in &mut proposal.homes {
        labels.relabel(home.node, &mut home.name);
        if let Some((host, _)) = &mut home.waits_for
            && let Some((node, _)) = names.iter().find(|(node, name)| NodeLabels::matches(host, *node, name))
        {
            labels.relabel(*node, host);
        }
    }
    pipeline.stages.iter_mut().for_each(|stage| labels.relabel(stage.node, &mut stage.name));
    pipeline.routes.iter_mut().for_each(|route| labels.relabel(route.entry, &mut route.name));
}

/// Replaces the names of the machines in a `--nodes` file with unambiguous display labels. Machines get node ids from
/// 1, in file order.
pub(crate) fn label_machines(machines: &mut [Machine]) {
    let labels = NodeLabels::new((1..).map(NodeId).zip(machines.iter().map(|machine| machine.name.as_str())));
    for (node, machine) in (1..).map(NodeId).zip(machines) {
        machine.name = single_line(&labels.of(node)).into_owned();
    }
}

/// Prints the plan of a model that is not split by layers.
pub fn proposal(proposal: &Proposal, rungs: &RungNames) -> Result<(), Failure> {
    if proposal.homes.is_empty() {
        return conclusions(&mut stdout(), proposal, rungs);
    }
    if is_dense(proposal) {
        return dense_proposal(proposal, rungs);
    }
    let header =
        ["node", "experts", "to fetch", "free memory", "remote rounds", "decode tokens/s", PREFILL, "bottleneck"];
    // Compute speed is unknown for machines from a `--nodes` file.
    let knows_prefill = proposal.homes.iter().any(|home| home.planned.prompt_tokens_s.is_some());
    let is_first_plan = proposal.homes.iter().all(|home| home.now.experts == 0);
    let change = |now: String, planned: String| {
        if now == planned || is_first_plan { planned } else { format!("{now} → {planned}") }
    };
    let rows = proposal.homes.iter().map(|home| {
        let cell = |text_of: &dyn Fn(&Share) -> String| change(text_of(&home.now), text_of(&home.planned));
        let waits_for = home.waits_for.as_ref().filter(|(_, share)| *share >= SHARE_SHOWN_MIN);
        let tokens_s = |tokens_s: Option<f64>| tokens_s.map_or("none".into(), |tokens_s| format!("{tokens_s:.1}"));
        vec![
            home.name.clone(),
            cell(&|share| share.experts.to_string()),
            Size(home.fetch_bytes).to_string(),
            Size(home.free_bytes).to_string(),
            cell(&|share| format!("{:.1}", share.remote_rounds)),
            cell(&|share| tokens_s(share.tokens_s)),
            cell(&|share| tokens_s(share.prompt_tokens_s)),
            waits_for.map_or("-".into(), |(host, share)| format!("{host}, {:.0} %", share * 100.0)),
        ]
    });
    let mut out = stdout();
    writeln!(out, "{}", narrow_table(&header, 1, rows, (!knows_prefill).then_some(PREFILL)))?;
    writeln!(out, "{}", routing_sources(proposal))?;
    let load = match proposal.answers {
        ..SEVERAL_REQUESTS_MIN => "one request".to_owned(),
        answers => format!("{} requests", (answers * 10.0).round() / 10.0),
    };
    let prefill =
        if knows_prefill && proposal.answers >= SEVERAL_REQUESTS_MIN { ", prefill for a single request" } else { "" };
    writeln!(
        out,
        "Remote rounds are the layers, of {}, in which a token needs another node. Speeds are predicted for {load} at a time{prefill}.",
        proposal.layers
    )?;
    for left_out in proposal.left_out() {
        writeln!(
            out,
            "{} serves only its own requests: an expert call takes {:.1} ms there, network included, and {:.1} ms on other nodes.",
            left_out.name,
            left_out.answer_s * 1e3,
            proposal.others_answer_s() * 1e3
        )?;
    }
    conclusions(&mut out, proposal, rungs)
}

/// A table in 80 columns, without the column whose title is `omitted`.
fn narrow_table(
    header: &[&str],
    first_numeric: usize,
    rows: impl Iterator<Item = Vec<String>>,
    omitted: Option<&str>,
) -> String {
    let is_shown = |title: &str| Some(title) != omitted;
    let shown_cells = |row: Vec<String>| {
        row.into_iter().zip(header).filter(|(_, title)| is_shown(title)).map(|(cell, _)| cell).collect()
    };
    let titles = Vec::from_iter(header.iter().copied().filter(|title| is_shown(title)));
    narrow::fit(wide_table(&titles, first_numeric, rows.map(shown_cells)))
}

/// Says which tokens each home's predictions are based on.
fn routing_sources(proposal: &Proposal) -> String {
    let mut homes = BTreeMap::<&str, Vec<&str>>::new();
    for home in &proposal.homes {
        let source = match home.judged_by {
            JudgedBy::OwnTokens => "from its own tokens",
            JudgedBy::ImportedText => "from the import's text",
            JudgedBy::Trace => "from the trace",
            JudgedBy::Chance => "as uniform",
        };
        homes.entry(source).or_default().push(&home.name);
    }
    let each = homes.iter().map(|(source, names)| format!("{source} for {}", names.join(", ")));
    format!("Routing is estimated {}.", Vec::from_iter(each).join("; "))
}

/// Whether the model has no experts. [`Proposal::layers`] counts only the layers that have some.
fn is_dense(proposal: &Proposal) -> bool {
    proposal.layers == 0
}

/// The lines below the tables: a ladder's rungs and any problem.
fn conclusions(out: &mut impl Write, proposal: &Proposal, rungs: &RungNames) -> Result<(), Failure> {
    if !rungs.is_empty() && !proposal.replicas.is_empty() {
        let best = proposal.replicas.values().filter_map(|hosts| hosts.values().copied().max());
        writeln!(out, "The experts would be {}.", Counts::of(best).text(rungs))?;
    }
    if let Some(problem) = &proposal.problem {
        writeln!(out, "problem   {problem}")?;
    }
    Ok(())
}

/// Prints the plan of a model that is split by layers: each node's assignment, then its route.
pub(crate) fn staged_proposal(proposal: &Proposal, pipeline: &PipelinePlan, rungs: &RungNames) -> Result<(), Failure> {
    let layers = |stage: &StagePlan| format!("{}-{}", stage.layers[0], stage.layers[1].saturating_sub(1));
    let device = |stage: &StagePlan| {
        let has_several_devices = pipeline.stages.iter().any(|other| other.node == stage.node && other.device > 0);
        if has_several_devices { format!("{}/{}", stage.name, stage.device) } else { stage.name.clone() }
    };
    let holding_rows = proposal.homes.iter().map(|home| {
        let per_stage = |text_of: &dyn Fn(&StagePlan) -> String| {
            let each: Vec<_> = pipeline.stages.iter().filter(|stage| stage.node == home.node).map(text_of).collect();
            if each.is_empty() { "-".to_owned() } else { each.join(", ") }
        };
        vec![
            home.name.clone(),
            per_stage(&layers),
            per_stage(&|stage| rungs.name(stage.trunk).to_owned()),
            home.planned.experts.to_string(),
            Size(home.fetch_bytes).to_string(),
            Size(home.free_bytes).to_string(),
        ]
    });
    let mut out = stdout();
    let header = ["node", "layers", "trunk", "experts", "to fetch", "free memory"];
    writeln!(out, "{}", narrow_table(&header, 1, holding_rows, is_dense(proposal).then_some("experts")))?;
    let routes = pipeline.routes.iter().map(|route| {
        let hops = route.stages.iter().filter_map(|&index| pipeline.stages.get(index));
        let hops: Vec<_> = hops.map(|stage| format!("{} {}", device(stage), layers(stage))).collect();
        let now = proposal.homes.iter().find(|home| home.node == route.entry).map(|home| home.now);
        vec![
            route.name.clone(),
            hops.join(" → "),
            rate_change(now.and_then(|now| now.tokens_s), Some(route.tokens_s)),
            rate_change(now.and_then(|now| now.prompt_tokens_s), route.prompt_tokens_s),
        ]
    });
    // Compute speed is unknown for machines from a `--nodes` file, and the prompt's length matters only to prefill.
    let knows_prefill = pipeline.routes.iter().any(|route| route.prompt_tokens_s.is_some());
    let header = ["entry", "route", "decode tokens/s", PREFILL];
    writeln!(out, "{}", narrow_table(&header, 2, routes, (!knows_prefill).then_some(PREFILL)))?;
    let load = if knows_prefill {
        format!("with a prompt of {} tokens", pipeline.prompt_tokens)
    } else {
        "at a time".to_owned()
    };
    writeln!(
        out,
        "The model is split by layers (--split {}). Speeds are predicted for one request {load}.",
        pipeline.split
    )?;
    conclusions(&mut out, proposal, rungs)
}

/// Formats a planned rate, preceded by the current one if that differs.
fn rate_change(now: Option<f64>, planned: Option<f64>) -> String {
    let text = |rate: f64| format!("{rate:.1}");
    match (now.map(text), planned.map(text)) {
        (Some(now), Some(planned)) if now != planned => format!("{now} → {planned}"),
        (_, planned) => planned.unwrap_or_else(|| "-".to_owned()),
    }
}

/// Prints the plan of a dense model, which has no experts to place.
fn dense_proposal(proposal: &Proposal, rungs: &RungNames) -> Result<(), Failure> {
    let rate = |tokens_s: Option<f64>| tokens_s.map_or("-".into(), |tokens_s| format!("{tokens_s:.1}"));
    let rows = proposal.homes.iter().map(|home| {
        let Share { tokens_s, prompt_tokens_s, .. } = home.planned;
        vec![home.name.clone(), Size(home.free_bytes).to_string(), rate(tokens_s), rate(prompt_tokens_s)]
    });
    let mut out = stdout();
    writeln!(out, "{}", narrow_table(&["node", "free memory", "decode tokens/s", PREFILL], 1, rows, None))?;
    writeln!(
        out,
        "The model is dense: each node holds all of it, and requests go to the best copy. Speeds are predicted for one request per node."
    )?;
    conclusions(&mut out, proposal, rungs)
}

/// Names the homes that decode faster while their peers are idle, if there are any.
pub(crate) fn helped_speeds(proposal: &Proposal, pipeline: &PipelinePlan) -> Option<String> {
    let speeds = proposal.homes.iter().filter_map(|home| {
        let tokens_s = pipeline.helped_tokens_s.get(&home.node)?;
        Some(format!("{tokens_s:.1} tokens/s on {}", home.name))
    });
    let speeds = speeds.reduce(|list, next| format!("{list}, {next}"))?;
    Some(format!("Idle peers can compute part of each token (--share-matmuls), for {speeds}."))
}

/// Describes the alternative that gains the most speed and precision, if any gains some.
pub(crate) fn best_alternative(proposal: &Proposal, rungs: &RungNames) -> Option<String> {
    let now = proposal.outlook;
    let gain = |alternative: &&Alternative| {
        let then = alternative.outlook;
        (then.tokens_s - now.tokens_s) / now.tokens_s.max(then.tokens_s).max(f64::MIN_POSITIVE) + then.exact - now.exact
    };
    // Only a lower precision is meant as a trade. The planner offers it only where it is clearly faster.
    let helps = |it: &&Alternative| gain(it) > 0.0 || matches!(it.change, Change::Precision(_));
    let mut helpful = Vec::from_iter(proposal.alternatives.iter().filter(helps));
    helpful.sort_by(|a, b| gain(b).total_cmp(&gain(a)));
    helpful.into_iter().find_map(|alternative| describe_alternative(alternative, proposal, rungs))
}

/// Describes an alternative's effect on speed and precision. `None` if it has none worth naming.
fn describe_alternative(alternative: &Alternative, proposal: &Proposal, rungs: &RungNames) -> Option<String> {
    let name = |node| proposal.homes.iter().find(|home| home.node == node).map_or("a node", |home| home.name.as_str());
    let what = match alternative.change {
        Change::Memory(node) => format!("1 GiB more on {}", name(node)),
        Change::Node(like) => format!("Another node like {}", name(like)),
        Change::Precision(bounds) => {
            let bounds = rungs.bounds_text(bounds);
            format!("Experts at {bounds} (`coel model precision {}`)", shell_word(&bounds))
        }
    };
    let now = proposal.outlook;
    let then = alternative.outlook;
    let mut effects = Vec::new();
    if (then.tokens_s - now.tokens_s).abs() > now.tokens_s * SPEED_CHANGE_MIN {
        let now = if now.tokens_s > 0.0 { format!("{:.1}", now.tokens_s) } else { "none".into() };
        effects.push(format!("{:.1} tokens/s on average instead of {now}", then.tokens_s));
    }
    if (then.exact - now.exact).abs() >= SHARE_SHOWN_MIN {
        let best = if rungs.is_empty() { "exact".into() } else { format!("at {}", rungs.name(Precision::Exact)) };
        effects.push(format!(
            "{:.0} % of the experts {best} instead of {:.0} %",
            then.exact * 100.0,
            now.exact * 100.0
        ));
    }
    (!effects.is_empty()).then(|| format!("{what} would give {}.", effects.join(", and ")))
}
