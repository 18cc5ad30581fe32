//! The plot of a run with outside load: headroom, resident memory, experts per node and decode speed over time. Pure.

use std::collections::BTreeMap;

use super::trace::{Member, Trace};
use crate::laboratory::plot::{self, Plot, Series};
use crate::laboratory::report::quantile;
use crate::laboratory::scenario::Scenario;
use crate::laboratory::timeline::Happened;
use crate::laboratory::workload::Outcome;

/// The plot as SVG text.
pub fn chart(scenario: &Scenario, trace: &Trace, outcomes: &[Outcome], events: &[Happened]) -> String {
    let name = |node: usize| &scenario.nodes[node].name;
    let observed = |name: String, node: usize, value: fn(&Member) -> Option<f64>| {
        let points = trace.by(trace.witness).filter_map(|seen| {
            let member = seen.members.get(&node)?;
            Some((seen.at_s, value(member)?))
        });
        Series { name, points: points.collect(), is_line: true }
    };
    let load = trace.rss_bytes.keys().flat_map(|&node| {
        [
            observed(format!("{}: memory budget", name(node)), node, |seen| {
                Some(100.0 * (1.0 - seen.memory_headroom?))
            }),
            observed(format!("{}: CPU", name(node)), node, |seen| Some(100.0 * (1.0 - seen.compute_headroom?))),
        ]
    });
    let rss = trace.rss_bytes.iter().map(|(&node, samples)| Series {
        name: name(node).clone(),
        points: samples.iter().map(|&(at_s, bytes)| (at_s, bytes as f64 / f64::from(1 << 20))).collect(),
        is_line: true,
    });
    let experts =
        (0..scenario.nodes.len()).map(|node| observed(name(node).clone(), node, |seen| Some(seen.experts as f64)));
    let panel = |title: String, series| Plot {
        title,
        x: "s".into(),
        y: String::new(),
        series,
        marks: events.iter().map(|event| (event.at_s, event.what.clone())).collect(),
    };
    plot::stack(&[
        panel(format!("% taken by other programs, as gossiped to {}", name(trace.witness)), load.collect()),
        panel("resident memory, MiB".into(), rss.collect()),
        panel("experts served".into(), experts.collect()),
        panel("decode speed, tokens/s".into(), speeds(outcomes)),
    ])
}

/// The median speed of the requests sent in each second, and failed requests at zero.
fn speeds(outcomes: &[Outcome]) -> Vec<Series> {
    let mut by_second = BTreeMap::<u64, Vec<f64>>::new();
    for outcome in outcomes {
        by_second.entry(outcome.at_s as u64).or_default().extend(outcome.tokens_per_s);
    }
    let medians = by_second.iter().filter_map(|(&second, speeds)| Some((second as f64 + 0.5, quantile(speeds, 0.5)?)));
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).map(|outcome| (outcome.at_s, 0.0));
    let series = [("requests", medians.collect::<Vec<_>>()), ("failed", failed.collect())];
    let series = series.into_iter().filter(|(_, points)| !points.is_empty());
    series.map(|(name, points)| Series { name: name.into(), points, is_line: false }).collect()
}
