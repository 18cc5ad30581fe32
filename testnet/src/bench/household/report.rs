//! The figures and the plot of a household's day. Pure.

use std::fmt;

use serde::Serialize;

use super::day::{self, DESKTOP, EVENTS, HOURS, MACHINES};
use crate::ask::Transcript;
use crate::cluster::layout::Route;
use crate::laboratory::plot::{self, Plot, Series};
use crate::laboratory::report::{quantile, table};

/// The name of the baseline: a copy of the desktop that never has peers.
pub(super) const ALONE: &str = "desktop alone";

/// One request.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Sample {
    pub hour: u8,
    /// The entry node's machine.
    pub machine: &'static str,
    pub model: String,
    /// Whether the hour's event happened during the reply. Such requests are excluded from the ratios.
    pub spans_event: bool,
    pub route: Route,
    pub first_token_s: Option<f64>,
    pub longest_pause_s: Option<f64>,
    pub tokens_per_s: Option<f64>,
    pub error: Option<String>,
}

impl Sample {
    pub fn new(hour: u8, machine: &'static str, model: &str, reply: &Transcript) -> Self {
        let decode_s = reply.last_token_s() - reply.first_token_s();
        // A reply that arrived all at once has no decode speed.
        let timed_tokens = reply.usage["completion_tokens"].as_f64().filter(|_| decode_s > 0.0);
        let pauses = reply.arrivals.array_windows().map(|&[earlier, later]| later.saturating_sub(earlier));
        Self {
            hour,
            machine,
            model: model.into(),
            spans_event: false,
            route: Route::of_usage(&reply.usage),
            first_token_s: reply.arrivals.first().map(|at| at.as_secs_f64()),
            longest_pause_s: pauses.max().map(|pause| pause.as_secs_f64()),
            tokens_per_s: timed_tokens.map(|tokens| (tokens - 1.0) / decode_s),
            error: reply.error.as_ref().map(ToString::to_string),
        }
    }
}

/// Summary of one machine's hourly decode speeds, each divided by the speed of `baseline` in the same hour.
#[derive(Debug, Serialize)]
struct Ratio {
    model: String,
    machine: &'static str,
    baseline: &'static str,
    desktop_is_on: bool,
    hours: usize,
    median: f64,
    lowest: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    models: Vec<String>,
    ratios: Vec<Ratio>,
    pub failures: Vec<String>,
    samples: Vec<Sample>,
}

impl Report {
    pub fn new(models: Vec<String>, samples: Vec<Sample>) -> Self {
        let [desktop, laptop, old_laptop] = MACHINES.map(|(name, _)| name);
        // (machine, baseline, whether the desktop is on)
        let comparisons =
            [(desktop, ALONE, true), (laptop, desktop, true), (old_laptop, desktop, true), (laptop, ALONE, false)];
        let mut ratios = Vec::new();
        for model in &models {
            let speed = |hour: u8, machine: &str| {
                let mut steady = samples.iter().filter(|one| !one.spans_event && one.model == *model);
                steady.find(|one| one.hour == hour && one.machine == machine)?.tokens_per_s
            };
            for (machine, baseline, desktop_is_on) in comparisons {
                let is_desktop_on_at = |hour: u8| day::awake(hour).any(|awake| awake == DESKTOP);
                let hours = HOURS.filter(|&hour| is_desktop_on_at(hour) == desktop_is_on);
                let hourly: Vec<_> =
                    hours.filter_map(|hour| Some(speed(hour, machine)? / speed(hour, baseline)?)).collect();
                let Some(median) = quantile(&hourly, 0.5) else { continue };
                let Some(lowest) = quantile(&hourly, 0.0) else { continue };
                ratios.push(Ratio {
                    model: model.clone(),
                    machine,
                    baseline,
                    desktop_is_on,
                    hours: hourly.len(),
                    median,
                    lowest,
                });
            }
        }
        let failure = |sample: &Sample| {
            let error = sample.error.as_ref()?;
            Some(format!("{}:00, {} on {}: {error}", sample.hour, sample.model, sample.machine))
        };
        Self { models, ratios, failures: samples.iter().filter_map(failure).collect(), samples }
    }

    /// Decode speed and time to the first token for each model. A value that a failed request lacks is drawn at zero.
    /// Requests that span an event are left out.
    pub fn svg(&self) -> String {
        let x_of = |hour: u8| f64::from(hour - HOURS.start);
        let marks =
            EVENTS.map(|(hour, machine, action)| (x_of(hour), format!("{} {}", MACHINES[machine].0, action.verb())));
        let panel = |model: &str, what: &str, value: fn(&Sample) -> Option<f64>| {
            let names = [ALONE].into_iter().chain(MACHINES.map(|(name, _)| name));
            // Each series is shifted within its hour, so that the points do not overlap.
            let series = names.zip(1..).map(|(name, position)| {
                let own =
                    self.samples.iter().filter(|one| one.machine == name && one.model == model && !one.spans_event);
                let points = own.map(|one| (x_of(one.hour) + 0.2 * f64::from(position), value(one).unwrap_or(0.0)));
                Series { name: name.into(), points: points.collect(), is_line: name == ALONE }
            });
            Plot {
                title: format!("{model}: {what}"),
                x: format!("hours since {}:00", HOURS.start),
                y: String::new(),
                series: series.collect(),
                marks: marks.to_vec(),
            }
        };
        let speeds = self.models.iter().map(|model| panel(model, "decode, tokens/s", |one| one.tokens_per_s));
        let waits = self.models.iter().map(|model| panel(model, "first token, s", |one| one.first_token_s));
        plot::stack(&speeds.chain(waits).collect::<Vec<_>>())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.ratios.iter().map(|ratio| {
            vec![
                ratio.model.clone(),
                format!("{}{}", ratio.machine, if ratio.desktop_is_on { "" } else { " (desktop off)" }),
                ratio.baseline.into(),
                ratio.hours.to_string(),
                format!("{:.2}", ratio.median),
                format!("{:.2}", ratio.lowest),
            ]
        });
        writeln!(f, "{}", table(["decode speed", "asked on", "relative to", "hours", "median", "lowest"], rows))?;
        let in_mesh = || self.samples.iter().filter(|one| one.machine != ALONE);
        write!(
            f,
            "{} of {} requests failed. The longest wait was {:.1} s for a first token, and {:.1} s within a reply.",
            in_mesh().filter(|one| one.error.is_some()).count(),
            in_mesh().count(),
            in_mesh().filter_map(|one| one.first_token_s).fold(0.0, f64::max),
            in_mesh().filter_map(|one| one.longest_pause_s).fold(0.0, f64::max),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(hour: u8, machine: &'static str, tokens_per_s: f64) -> Sample {
        Sample { hour, machine, model: "m".into(), tokens_per_s: Some(tokens_per_s), ..Sample::default() }
    }

    #[test]
    fn speeds_are_compared_within_an_hour_and_every_failure_counts() {
        let samples = vec![
            Sample { spans_event: true, error: Some("reset".into()), ..sample(7, "desktop", 1.0) },
            sample(7, ALONE, 20.0),
            sample(7, "desktop", 10.0),
            sample(7, "laptop", 9.0),
            sample(20, ALONE, 16.0),
            sample(20, "laptop", 4.0),
        ];
        let report = Report::new(vec!["m".into()], samples);
        let ratios: Vec<_> = report.ratios.iter().map(|one| (one.machine, one.desktop_is_on, one.median)).collect();
        assert_eq!(ratios, [("desktop", true, 0.5), ("laptop", true, 0.9), ("laptop", false, 0.25)]);
        assert_eq!(report.failures, ["7:00, m on desktop: reset"]);
        assert!(report.to_string().contains("1 of 4 requests failed"), "{report}");
        assert!(report.svg().contains(ALONE));
    }
}
