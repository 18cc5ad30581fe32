//! Summarizes the mesh's reaction to each outside load, and checks the scenario's expectations. Pure.

use std::fmt;

use coel_placement::size::Size;
use serde::Serialize;

use super::plan::{Episode, Load};
use super::trace::{Observation, POLL, Trace};
use crate::laboratory::report::{quantile, table};
use crate::laboratory::scenario::Scenario;
use crate::laboratory::workload::Outcome;

/// A peer has noticed a load once the headroom that it reports has fallen by this much.
const HEADROOM_DROP_MIN: f64 = 0.1;

/// The figures of all episodes.
#[derive(Debug)]
pub struct LoadReport {
    pub episodes: Vec<EpisodeReport>,
    /// The emulated machines, by node name.
    machine_bytes: Vec<(String, u64)>,
}

/// The figures of one episode. A time is `None` if its event did not happen.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct EpisodeReport {
    pub node: String,
    /// `cpu` or `memory`.
    pub load: &'static str,
    pub from_s: f64,
    pub until_s: f64,
    /// Time from the load's start until every peer reported less headroom on the node.
    pub visible_s: Option<f64>,
    /// The node's RSS at the load's start, and its minimum during the load.
    pub rss_before_bytes: Option<u64>,
    pub rss_min_bytes: Option<u64>,
    /// Time from the load's start until the node had freed enough memory for both to fit the machine.
    pub memory_returned_s: Option<f64>,
    /// Time from the load's end until precision and replicas were back at the run's initial levels.
    pub restored_s: Option<f64>,
    /// Requests sent from this load's start until the next one's.
    pub requests: usize,
    pub failed_requests: usize,
    /// Median decode speed of the requests sent during the load.
    pub tokens_per_s_median: Option<f64>,
}

impl LoadReport {
    pub fn new(scenario: &Scenario, trace: &Trace, outcomes: &[Outcome]) -> Self {
        let plan = &scenario.load;
        let name = |node: usize| scenario.nodes[node].name.clone();
        let episodes = plan.episodes.iter().enumerate().map(|(index, episode)| {
            let from_s = episode.from.as_secs_f64();
            let until_s = episode.until.as_secs_f64();
            let next = plan.episodes.iter().find(|next| next.from >= episode.until);
            let next_s = next.map_or(f64::INFINITY, |next| next.from.as_secs_f64());
            let rss_samples = trace.rss_bytes.get(&episode.node).into_iter().flatten();
            let rss = rss_samples.filter(|(at_s, _)| (from_s..until_s).contains(at_s));
            let rss_target = trace.rss_targets.get(&index);
            let returned = rss_target.and_then(|target| rss.clone().find(|(_, bytes)| bytes <= target));
            // The requests from this load's start until `end_s`.
            let sent_until = |end_s| outcomes.iter().filter(move |outcome| (from_s..end_s).contains(&outcome.at_s));
            let speeds: Vec<_> = sent_until(until_s).filter_map(|outcome| outcome.tokens_per_s).collect();
            let peers = scenario.permanent_nodes().filter(|peer| *peer != episode.node);
            // `None` if any peer never noticed.
            let noticed: Option<Vec<_>> = peers.map(|peer| noticed_s(trace, peer, episode)).collect();
            EpisodeReport {
                node: name(episode.node),
                load: episode.load.name(),
                from_s,
                until_s,
                visible_s: noticed.and_then(|times| times.into_iter().reduce(f64::max)),
                rss_before_bytes: rss.clone().next().map(|(_, bytes)| *bytes),
                rss_min_bytes: rss.clone().map(|(_, bytes)| *bytes).min(),
                memory_returned_s: returned.map(|(at_s, _)| at_s - from_s),
                restored_s: trace.restored_s(until_s, next_s),
                requests: sent_until(next_s).count(),
                failed_requests: sent_until(next_s).filter(|outcome| outcome.error.is_some()).count(),
                tokens_per_s_median: quantile(&speeds, 0.5),
            }
        });
        let machine_bytes = trace.machine_bytes.iter().map(|(&node, &bytes)| (name(node), bytes));
        Self { episodes: episodes.collect(), machine_bytes: machine_bytes.collect() }
    }

    /// The expectations that do not hold.
    pub fn failures(&self, scenario: &Scenario) -> Vec<String> {
        let mut failures = Vec::new();
        for (report, episode) in self.episodes.iter().zip(&scenario.load.episodes) {
            let return_limit = scenario.expect.memory_returned.filter(|_| matches!(episode.load, Load::Memory(_)));
            for (limit, found, what) in [
                (return_limit, report.memory_returned_s, "memory was not returned"),
                (scenario.expect.restored, report.restored_s, "precision and replicas were not restored"),
            ] {
                let Some(limit) = limit.map(|limit| limit.0) else { continue };
                if found.is_none_or(|seconds| seconds > limit.as_secs_f64()) {
                    let took = found.map(|seconds| format!("; it took {seconds:.1} s")).unwrap_or_default();
                    failures.push(format!("{} load on {}: {what} within {limit:?}{took}", report.load, report.node));
                }
            }
        }
        failures
    }
}

/// The time from an episode's start until `peer` reported reduced headroom on the loaded node.
fn noticed_s(trace: &Trace, peer: usize, episode: &Episode) -> Option<f64> {
    let from_s = episode.from.as_secs_f64();
    let until_s = episode.until.as_secs_f64();
    let headroom = |seen: &Observation| {
        let member = seen.members.get(&episode.node)?;
        match episode.load {
            Load::Cpu(_) => member.compute_headroom,
            Load::Memory(_) => member.memory_headroom,
        }
    };
    let before = trace.by(peer).rfind(|seen| seen.at_s < from_s).and_then(headroom).unwrap_or(1.0);
    let mut during = trace.by(peer).filter(|seen| (from_s..until_s).contains(&seen.at_s));
    during
        .find(|seen| headroom(seen).is_some_and(|now| now <= before - HEADROOM_DROP_MIN))
        .map(|seen| seen.at_s - from_s)
}

impl fmt::Display for LoadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let time = |seconds: Option<f64>| or_dash(seconds.map(|seconds| format!("{seconds:.1} s")));
        let rows = self.episodes.iter().map(|episode| {
            let rss = episode.rss_before_bytes.zip(episode.rss_min_bytes);
            vec![
                format!("{} on {}", episode.load, episode.node),
                time(episode.visible_s),
                format!("{} of {}", episode.failed_requests, episode.requests),
                or_dash(episode.tokens_per_s_median.map(|speed| format!("{speed:.1}"))),
                or_dash(rss.map(|(before, least)| format!("{} → {}", Size(before), Size(least)))),
                match (episode.load, episode.memory_returned_s) {
                    ("memory", None) => "not all".into(),
                    (_, seconds) => time(seconds),
                },
                time(episode.restored_s),
            ]
        });
        let header = ["load", "seen by peers", "failed", "tokens/s", "RSS", "memory returned", "restored"];
        writeln!(f, "{}", table(header, rows))?;
        for (name, bytes) in &self.machine_bytes {
            writeln!(f, "The memory size of {name}'s machine, {}, is emulated; RSS is measured.", Size(*bytes))?;
        }
        write!(f, "Nodes are polled every {POLL:?}. The disturbed run repeats its requests until the scenario ends.")
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_node::monitor::status::Counts;

    use super::super::trace::{Holdings, Member};
    use super::*;

    const FULL: Holdings = Holdings { best: Counts { q4: 0, q8: 0, exact: 10 }, replicas: 20, replicas_min: 2 };

    /// Node 2 is loaded from 10 s to 20 s. Its peers notice at 11 s and 12 s, and precision is lower until `back_s`.
    fn report(back_s: u32) -> (LoadReport, Scenario) {
        let text = "nodes = [{ name = 'a' }, { name = 'b' }, { name = 'c' }]
            events = [{ at = '10s', memory_load = { node = 'c', size = '50%' } }, { at = '20s', end_load = 'c' }]
            expect = { memory_returned = '5s', restored = '15s' }";
        let scenario = Scenario::parse(text, Path::new("")).unwrap();
        let observe = |(second, observer): (u32, u32)| {
            let headroom = if (11 + observer..20).contains(&second) { 0.5 } else { 1.0 };
            let lowered = Holdings { best: Counts { q4: 0, q8: 1, exact: 9 }, ..FULL };
            Observation {
                at_s: second.into(),
                observer: observer as usize,
                members: [(2, Member { memory_headroom: Some(headroom), ..Member::default() })].into(),
                holdings: if (13..back_s).contains(&second) { lowered } else { FULL },
            }
        };
        let trace = Trace {
            observations: (0..60).flat_map(|second| [(second, 0), (second, 1)]).map(observe).collect(),
            baseline: FULL,
            rss_bytes: [(2, vec![(9.0, 5), (10.0, 100), (12.0, 70), (14.0, 60), (16.0, 55), (30.0, 9)])].into(),
            rss_targets: [(0, 60)].into(),
            ..Trace::default()
        };
        let failed = |at_s| Outcome { at_s, error: Some("lost".into()), ..Outcome::default() };
        let outcomes =
            [failed(5.0), Outcome { at_s: 11.0, tokens_per_s: Some(7.0), ..Outcome::default() }, failed(25.0)];
        (LoadReport::new(&scenario, &trace, &outcomes), scenario)
    }

    #[test]
    fn reaction_times_are_relative_to_the_start_or_end_of_the_load() {
        let (report, scenario) = report(32);
        let episode = &report.episodes[0];
        assert_eq!([episode.visible_s, episode.memory_returned_s, episode.restored_s], [2.0, 4.0, 12.0].map(Some));
        assert_eq!((episode.rss_before_bytes, episode.rss_min_bytes), (Some(100), Some(55)));
        assert_eq!((episode.requests, episode.failed_requests, episode.tokens_per_s_median), (2, 1, Some(7.0)));
        assert_eq!(report.failures(&scenario), [""; 0]);
    }

    #[test]
    fn a_late_or_missing_recovery_fails_the_run() {
        let missed = "memory load on c: precision and replicas were not restored within 15s";
        for (back_s, expected) in [(40, format!("{missed}; it took 20.0 s")), (99, missed.to_owned())] {
            let (report, scenario) = report(back_s);
            assert_eq!(report.failures(&scenario), [expected]);
        }
    }
}
