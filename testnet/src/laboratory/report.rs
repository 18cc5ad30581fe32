//! Builds a scenario's report as JSON, tables and plots, and checks its expectations. Pure.
//!
//! Every report lists the conditions that were held equal in its comparison.

use std::fmt;
use std::time::Duration;

use coel_placement::size::Size;
use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::plot::{Plot, SERIES_MAX, Series};
use super::rounds::RemoteRounds;
use super::scenario::{Expect, Scenario};
use super::timeline::{Happened, Record, Sample};
use super::workload::Outcome;
use super::writes::Agreement;
use crate::network::link::Shape;

/// Maximum rows of the links table. The JSON document has all links.
const LINKS_SHOWN: usize = 12;
const MBIT_PER_BYTE: f64 = 8e-6;

/// The document of `--json`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Report {
    /// The scenario's description.
    pub about: String,
    pub seed: u64,
    /// The conditions that were held equal, and those that were not.
    pub equal: Vec<String>,
    /// Every direction between two nodes, as it was in the disturbed run.
    pub links: Vec<LinkReport>,
    /// The workload over links without limits, and without events.
    pub undisturbed: Summary,
    /// The workload over the scenario's links, with its events.
    pub disturbed: Summary,
    pub events: Vec<Happened>,
    /// Remote rounds per token for the second half of the requests.
    pub remote_rounds: Option<RemoteRounds>,
    /// The outcome of the log writes, if the workload has any.
    pub agreement: Option<Agreement>,
    /// The requests of the disturbed run.
    pub answers: Vec<Outcome>,
    /// Descriptions of the unmet expectations.
    pub failures: Vec<String>,
}

/// One direction between two nodes.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LinkReport {
    pub from: String,
    pub to: String,
    /// The initial rate limit; `null` for none.
    pub rate_bytes_s: Option<f64>,
    pub delay_s: f64,
    pub jitter_s: f64,
    pub loss: f64,
    /// Median connection round-trip time, before any request.
    pub round_trip_s: f64,
    /// Peak throughput over a quarter of a second.
    pub busiest_bytes_s: f64,
    pub bytes: u64,
    pub packets_lost: u64,
    /// Packets dropped because the queue was full.
    pub packets_dropped: u64,
}

/// The figures of a run.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Summary {
    pub asked: usize,
    pub answered: usize,
    pub first_token_s_median: Option<f64>,
    pub first_token_s_p95: Option<f64>,
    pub tokens_per_s_median: Option<f64>,
    /// The 5th percentile of decode speed.
    pub tokens_per_s_p5: Option<f64>,
    /// The longest stall within a reply.
    pub pause_s_max: Option<f64>,
}

/// The raw measurements of both runs.
#[derive(Debug)]
pub struct Measured {
    pub equal: Vec<String>,
    /// Each link's shape at the start of the disturbed run: by sender, then by receiver.
    pub shapes: Vec<Shape>,
    /// In the order of `shapes`.
    pub round_trips: Vec<Duration>,
    pub undisturbed: Vec<Outcome>,
    pub disturbed: Vec<Outcome>,
    pub remote_rounds: Option<RemoteRounds>,
    pub agreement: Option<Agreement>,
    pub record: Record,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.about)?;
        if !self.links.is_empty() {
            writeln!(f, "{}", self.links_table())?;
        }
        writeln!(f, "{}", self.answers_table())?;
        self.events.iter().try_for_each(|event| writeln!(f, "{:6.1} s  {}", event.at_s, event.what))?;
        self.remote_rounds.iter().try_for_each(|rounds| writeln!(f, "{rounds}"))?;
        self.agreement.iter().try_for_each(|agreement| writeln!(f, "{agreement}"))?;
        self.equal.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

impl Report {
    pub fn new(scenario: &Scenario, measured: Measured) -> Self {
        let mut failures = failures(&scenario.expect, &measured.undisturbed, &measured.disturbed);
        if let (Some(expected), Some(found)) = (scenario.expect.remote_rounds, measured.remote_rounds)
            && found.over_fewest() > expected
        {
            let ratio = found.over_fewest();
            failures
                .push(format!("remote rounds are {ratio:.2} times the minimum, at most {expected} times are expected"));
        }
        failures.extend(measured.agreement.iter().flat_map(Agreement::failures));
        Self {
            about: scenario.about.clone(),
            seed: scenario.seed,
            links: links(scenario, &measured),
            equal: measured.equal,
            undisturbed: Summary::of(&measured.undisturbed),
            disturbed: Summary::of(&measured.disturbed),
            events: measured.record.events,
            remote_rounds: measured.remote_rounds,
            agreement: measured.agreement,
            answers: measured.disturbed,
            failures,
        }
    }

    /// The busiest links.
    fn links_table(&self) -> Table {
        let mut links: Vec<_> = self.links.iter().collect();
        links.sort_by_key(|link| std::cmp::Reverse(link.bytes));
        let rows = links.into_iter().take(LINKS_SHOWN).map(|link| {
            let rate = link.rate_bytes_s.map_or_else(|| "no limit".into(), mbit_s);
            vec![
                format!("{} → {}", link.from, link.to),
                rate,
                format!("{} + {}", ms(link.delay_s), ms(link.jitter_s)),
                format!("{:.2} %", link.loss * 100.0),
                ms(link.round_trip_s),
                mbit_s(link.busiest_bytes_s),
                Size(link.bytes).to_string(),
                format!("{} + {}", link.packets_lost, link.packets_dropped),
            ]
        });
        table(["link", "rate", "delay + jitter", "loss", "round trip", "peak", "transferred", "lost + dropped"], rows)
    }

    /// The summaries of both runs.
    fn answers_table(&self) -> Table {
        let rows = [("undisturbed", self.undisturbed), ("disturbed", self.disturbed)].map(|(run, summary)| {
            let figure = |value: Option<f64>, show: fn(f64) -> String| value.map_or_else(|| "-".into(), show);
            let rate = |value: f64| format!("{value:.1}");
            vec![
                run.into(),
                format!("{} of {}", summary.answered, summary.asked),
                figure(summary.first_token_s_median, ms),
                figure(summary.first_token_s_p95, ms),
                figure(summary.tokens_per_s_median, rate),
                figure(summary.tokens_per_s_p5, rate),
                figure(summary.pause_s_max, ms),
            ]
        });
        table(["run", "completed", "first token", "p95", "tokens/s", "p5", "longest pause"], rows)
    }
}

pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED).set_header(header).add_rows(rows);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn ms(seconds: f64) -> String {
    format!("{:.1} ms", seconds * 1e3)
}

fn mbit_s(bytes_per_s: f64) -> String {
    let rate = bytes_per_s * MBIT_PER_BYTE;
    let digits: usize = if rate < 100.0 { 1 } else { 0 };
    format!("{rate:.digits$} Mbit/s")
}

fn links(scenario: &Scenario, measured: &Measured) -> Vec<LinkReport> {
    let names: Vec<_> = scenario.nodes.iter().map(|node| &node.name).collect();
    let pairs = names.iter().flat_map(|from| names.iter().map(move |to| (from, to))).enumerate();
    // Links are indexed in a square matrix, whose diagonal is skipped.
    let links = pairs.filter(|(_, (from, to))| from != to).map(|(index, (from, to))| {
        let Shape { bytes_per_s, delay, jitter, loss, .. } = measured.shapes[index];
        let samples = &measured.record.samples;
        let carried = match (samples.first(), samples.last()) {
            (Some(first), Some(last)) => last.traffic[index].since(first.traffic[index]),
            _ => Default::default(),
        };
        LinkReport {
            from: (*from).clone(),
            to: (*to).clone(),
            rate_bytes_s: Some(bytes_per_s).filter(|rate| rate.is_finite()),
            delay_s: delay.as_secs_f64(),
            jitter_s: jitter.as_secs_f64(),
            loss,
            round_trip_s: measured.round_trips[index].as_secs_f64(),
            busiest_bytes_s: rates(samples, index).map(|(_, rate)| rate).fold(0.0, f64::max),
            bytes: carried.bytes,
            packets_lost: carried.lost,
            packets_dropped: carried.dropped,
        }
    });
    links.collect()
}

/// A link's throughput between consecutive samples, as (time of the later sample in seconds, bytes per second).
fn rates(samples: &[Sample], link: usize) -> impl Iterator<Item = (f64, f64)> {
    samples.array_windows().map(move |[earlier, later]| {
        let seconds = (later.at - earlier.at).as_secs_f64();
        let bytes = later.traffic[link].since(earlier.traffic[link]).bytes;
        (later.at.as_secs_f64(), bytes as f64 / seconds.max(f64::MIN_POSITIVE))
    })
}

/// Throughput over time of the busiest links. Idle links are left out.
pub fn links_plot(scenario: &Scenario, record: &Record) -> Plot {
    let names: Vec<_> = scenario.nodes.iter().map(|node| &node.name).collect();
    let series = (0..names.len() * names.len()).map(|link| Series {
        name: format!("{} → {}", names[link / names.len()], names[link % names.len()]),
        points: rates(&record.samples, link).map(|(at, rate)| (at, rate * MBIT_PER_BYTE)).collect(),
        is_line: true,
    });
    let mut series: Vec<_> = series.collect();
    series.sort_by(|a, b| b.sum().total_cmp(&a.sum()));
    series.truncate(SERIES_MAX);
    series.retain(|series| series.sum() > 0.0);
    Plot { title: "link throughput".into(), x: "s".into(), y: "Mbit/s".into(), series, marks: marks(record) }
}

/// Each request's decode speed, by the time it was sent.
pub fn answers_plot(undisturbed: &[Outcome], disturbed: &[Outcome], record: &Record) -> Plot {
    let series = [("undisturbed", undisturbed), ("disturbed", disturbed)].map(|(name, outcomes)| Series {
        name: name.into(),
        points: outcomes.iter().filter_map(|outcome| Some((outcome.at_s, outcome.tokens_per_s?))).collect(),
        is_line: false,
    });
    Plot {
        title: "requests".into(),
        x: "sent at, s".into(),
        y: "tokens/s".into(),
        series: series.into(),
        marks: marks(record),
    }
}

fn marks(record: &Record) -> Vec<(f64, String)> {
    record.events.iter().map(|event| (event.at_s, event.what.clone())).collect()
}

impl Summary {
    fn of(outcomes: &[Outcome]) -> Self {
        let completed = || outcomes.iter().filter(|outcome| outcome.error.is_none());
        let first_token_s: Vec<_> = completed().filter_map(|outcome| outcome.first_token_s).collect();
        let tokens_per_s: Vec<_> = completed().filter_map(|outcome| outcome.tokens_per_s).collect();
        Self {
            asked: outcomes.len(),
            answered: completed().count(),
            first_token_s_median: quantile(&first_token_s, 0.5),
            first_token_s_p95: quantile(&first_token_s, 0.95),
            tokens_per_s_median: quantile(&tokens_per_s, 0.5),
            tokens_per_s_p5: quantile(&tokens_per_s, 0.05),
            pause_s_max: outcomes.iter().filter_map(|outcome| outcome.pause_s).reduce(f64::max),
        }
    }
}

/// The nearest-rank quantile at `share`.
pub(crate) fn quantile(values: &[f64], share: f64) -> Option<f64> {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    let rank = (values.len() as f64 * share).ceil() as usize;
    values.get(rank.saturating_sub(1)).copied()
}

/// The unmet expectations.
fn failures(expect: &Expect, undisturbed: &[Outcome], disturbed: &[Outcome]) -> Vec<String> {
    let mut failures = Vec::new();
    let errors: Vec<_> = undisturbed.iter().chain(disturbed).filter_map(|outcome| outcome.error.as_deref()).collect();
    if errors.len() > expect.errors {
        let first = errors.first().unwrap_or(&"");
        failures.push(format!(
            "{} replies are incomplete, at most {} may be; the first: {first}",
            errors.len(),
            expect.errors
        ));
    }
    // The disturbed run may repeat the requests, so the undisturbed replies are cycled to match.
    let differs = |(before, after): &(&Outcome, &Outcome)| before.differs_from(after);
    if expect.same_answers
        && let Some((before, after)) = undisturbed.iter().cycle().zip(disturbed).find(differs)
    {
        failures.push(format!(
            "a reply differs from that of the undisturbed run: {:?} instead of {:?}",
            after.text, before.text
        ));
    }
    let summary = Summary::of(disturbed);
    if let (Some(expected), Some(found)) = (expect.first_token, summary.first_token_s_p95)
        && found > expected.0.as_secs_f64()
    {
        failures.push(format!(
            "95 % of the replies begin within {}, not within {}",
            ms(found),
            ms(expected.0.as_secs_f64())
        ));
    }
    if let (Some(expected), Some(found)) = (expect.tokens_per_s, summary.tokens_per_s_median)
        && found < expected
    {
        failures.push(format!(
            "half of the replies are decoded at less than {found:.1} tokens/s; {expected:.1} are expected"
        ));
    }
    if let (Some(expected), Some(found)) = (expect.pause, summary.pause_s_max)
        && found > expected.0.as_secs_f64()
    {
        let expected = ms(expected.0.as_secs_f64());
        failures.push(format!("a reply stalled for {}; at most {expected} are expected", ms(found)));
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::laboratory::values::Time;
    use crate::network::switch::Traffic;

    fn outcome(text: &str, first_token_s: f64, tokens_per_s: f64) -> Outcome {
        let (first_token_s, tokens_per_s) = (Some(first_token_s), Some(tokens_per_s));
        Outcome { first_token_s, tokens_per_s, pause_s: Some(0.05), text: text.into(), ..Outcome::default() }
    }

    #[test]
    fn unmet_expectations_are_reported() {
        let broken = Outcome { error: Some("it broke".into()), ..Outcome::default() };
        let good = [outcome("a", 0.1, 20.0), outcome("b", 0.2, 10.0)];
        let strict = Expect {
            first_token: Some(Time(Duration::from_millis(300))),
            tokens_per_s: Some(10.0),
            pause: Some(Time(Duration::from_millis(100))),
            ..Expect::default()
        };
        assert_eq!(failures(&strict, &good, &good), Vec::<String>::new());
        for (second, named) in [
            (broken, "it broke"),
            (outcome("c", 0.2, 10.0), "\"c\" instead of \"b\""),
            (outcome("b", 0.4, 10.0), "within 400.0 ms"),
            (outcome("b", 0.2, 9.0), "9.0 tokens/s"),
            (Outcome { pause_s: Some(0.2), ..outcome("b", 0.2, 10.0) }, "stalled for 200.0 ms"),
        ] {
            let failures = failures(&strict, &good, &[good[0].clone(), second]);
            assert!(failures.len() == 1 && failures[0].contains(named), "{named}: {failures:?}");
        }
    }

    #[test]
    fn quantiles_use_the_nearest_rank() {
        let values: Vec<_> = (1..=100).rev().map(f64::from).collect();
        assert_eq!(
            [0.05, 0.5, 0.95, 1.0].map(|share| quantile(&values, share)),
            [Some(5.0), Some(50.0), Some(95.0), Some(100.0)]
        );
        assert_eq!((quantile(&[7.0], 0.05), quantile(&[], 0.5)), (Some(7.0), None));
    }

    #[test]
    fn link_rates_are_differences_between_samples() {
        let sample = |at, bytes| Sample {
            at: Duration::from_millis(at),
            traffic: vec![Traffic { bytes, ..Traffic::default() }; 4],
        };
        let samples = [sample(0, 1000), sample(500, 2000), sample(1000, 2500)];
        assert_eq!(rates(&samples, 1).collect::<Vec<_>>(), [(0.5, 2000.0), (1.0, 1000.0)]);
    }
}
