//! Collects the samples of one benchmark part, and formats their medians as a table.

use std::fmt;

use coel_node::cli::console::note;
use comfy_table::{Table, presets};
use serde_json::{Value, json};

use crate::bench::samples::{Samples, cell};

pub(super) const COEL: &str = "coel";

struct Series {
    engine: &'static str,
    figure: String,
    samples: Samples,
}

/// Overrides the series that one of coel's figures is compared with.
struct Baseline {
    coel_figure: String,
    engine: &'static str,
    figure: String,
}

pub(super) struct Report {
    title: String,
    /// In the order of their first samples.
    series: Vec<Series>,
    baselines: Vec<Baseline>,
}

impl Report {
    pub fn new(title: String) -> Self {
        Self { title, series: Vec::new(), baselines: Vec::new() }
    }

    /// Adds a sample, and prints it on stderr, so that an interrupted run is not lost.
    pub fn add(&mut self, engine: &'static str, figure: &str, sample: f64) {
        note(format_args!("  {engine}: {figure}: {sample:.2}"));
        match self.series.iter_mut().find(|series| series.engine == engine && series.figure == figure) {
            Some(series) => series.samples.push(sample),
            None => self.series.push(Series { engine, figure: figure.into(), samples: Samples(vec![sample]) }),
        }
    }

    /// Makes the figure `other` of `engine` the baseline for coel's `figure`. The default baseline is the same figure
    /// of another engine.
    pub fn compare(&mut self, figure: &str, engine: &'static str, other: &str) {
        self.baselines.push(Baseline { coel_figure: figure.into(), engine, figure: other.into() });
    }

    pub fn is_empty(&self) -> bool {
        self.rows().next().is_none()
    }

    /// Each of coel's series, with its baseline.
    fn rows(&self) -> impl Iterator<Item = (&Series, Option<&Series>)> {
        self.series.iter().filter(|own| own.engine == COEL).map(|own| {
            let baseline = self.baselines.iter().find(|baseline| baseline.coel_figure == own.figure);
            let other = self.series.iter().find(|other| match baseline {
                Some(baseline) => other.engine == baseline.engine && other.figure == baseline.figure,
                None => other.engine != COEL && other.figure == own.figure,
            });
            (own, other)
        })
    }

    pub fn to_json(&self) -> Value {
        let rows = self.rows().map(|(own, other)| {
            let ratio = other.and_then(|other| own.samples.over(&other.samples));
            let against = other.map(|of| json!({"engine": of.engine, "figure": of.figure, "value": of.samples}));
            json!({"figure": own.figure, "value": own.samples, "against": against, "ratio": ratio})
        });
        json!({"title": self.title, "rows": rows.collect::<Vec<_>>()})
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED).set_header(["figure", COEL, "against", "value", "ratio"]);
        for (own, other) in self.rows() {
            let against = match other {
                Some(other) if other.figure == own.figure => other.engine.to_owned(),
                Some(other) => format!("{}: {}", other.engine, other.figure),
                None => "-".into(),
            };
            let value = cell(other.and_then(|other| other.samples.median()), 2);
            let ratio = cell(other.and_then(|other| own.samples.over(&other.samples)), 2);
            table.add_row([own.figure.clone(), cell(own.samples.median(), 2), against, value, ratio]);
        }
        write!(f, "{}\n{table}", self.title)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_divide_medians_of_the_right_series() {
        let mut report = Report::new("model".into());
        report.compare("restart", "other", "start");
        report.add("other", "start", 10.0);
        assert!(report.is_empty());
        for (figure, sample) in [("start", 90.0), ("restart", 5.0), ("start", 20.0), ("start", 10.0), ("idle", 1.0)] {
            report.add(COEL, figure, sample);
        }
        let rows = &report.to_json()["rows"];
        assert_eq!([0, 1, 2].map(|row| rows[row]["ratio"].as_f64()), [Some(2.0), Some(0.5), None]);
        assert!(report.to_string().contains("other: start"));
    }
}
