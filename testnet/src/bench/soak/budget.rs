//! One node serves eight models within its budget: `coel-testnet bench soak --memory SIZE`.
//!
//! Memory is the operating system's reading of the process, without the pages of its executable. The node restarts
//! only in the first quarter of the run and at its end, so that a leak has time to show.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coel_image::test_png;
use coel_node::cli::console::note;
use coel_node::control::ControlRequest;
use coel_os::process::{data_bytes, memory};
use coel_placement::size::Size;
use data_encoding::BASE64;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::series::{self, Reading};
use super::{Soak, models};
use crate::ask::local_client;
use crate::bench::samples::Samples;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec, Start};
use crate::laboratory::report::table;
use crate::main_job::usage::PEAK_SLACK_BYTES;
use crate::progress::print_report;
use crate::system::process::Launcher;

/// The chat models' vocabulary sizes, the largest first. The last model is removed and imported in every round.
const VOCABULARIES: [usize; 7] = [262_144, 151_936, 248_320, 201_088, 163_840, 129_280, 128_256];
const EMBEDDER_VOCABULARY: usize = 250_002;
const EMBEDDER: &str = "embedder";
/// The number of registered models in the restart that is compared with that of the largest alone.
const RESTART_MODELS: usize = 4;

const UNREPORTED_BYTES_MAX: u64 = 100 << 20;
const RESTART_RATIO_MAX: f64 = 1.2;
/// The growth of the rounds' peaks that counts as a trend.
const GROWTH_BYTES_MAX: u64 = 32 << 20;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The time after the last request at which the node counts as at rest.
const REST: Duration = Duration::from_secs(5);
/// A guard against hangs, for a request with all its retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);

/// Samples the memory of the node's current process on a thread, until it is dropped.
#[derive(Default)]
struct Meter {
    pid: AtomicU32,
    peak_bytes: AtomicU64,
}

impl Meter {
    fn start() -> Arc<Self> {
        let meter = Arc::new(Self::default());
        let watched = Arc::downgrade(&meter);
        std::thread::spawn(move || {
            while let Some(meter) = watched.upgrade() {
                let bytes = data_bytes(meter.pid.load(Ordering::Relaxed)).unwrap_or(0);
                meter.peak_bytes.fetch_max(bytes, Ordering::Relaxed);
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        meter
    }

    fn follow(&self, node: &Node) {
        self.pid.store(node.pid().unwrap_or(0), Ordering::Relaxed);
    }
}

#[derive(Debug, Default, Serialize)]
struct Report {
    budget_bytes: u64,
    rounds: usize,
    /// The most memory at rest beyond the total in the node's status.
    unreported_bytes: u64,
    /// The peak of a restart with only the largest model registered.
    restart_alone_bytes: u64,
    /// The same with [`RESTART_MODELS`] registered, of which the largest is loaded.
    restart_together_bytes: u64,
    /// The same with all of those loaded. It includes their weights, so only the budget limits it.
    restart_loaded_bytes: u64,
    peak_bytes: u64,
    /// The peak of each round of the longest-lived process.
    round_peaks_bytes: Vec<u64>,
    /// The readings after those rounds.
    series: Vec<Reading>,
}

/// A line of the report.
struct Figure {
    name: &'static str,
    measured: String,
    limit: String,
    holds: bool,
}

impl Figure {
    fn bytes(name: &'static str, measured: Option<u64>, limit: u64) -> Self {
        Self {
            name,
            measured: measured
                .map_or_else(|| "too few rounds; raise --minutes".into(), |bytes| Size(bytes).to_string()),
            limit: Size(limit).to_string(),
            holds: measured.is_some_and(|bytes| bytes <= limit),
        }
    }
}

impl Report {
    /// The growth of the median peak from the second third of the rounds to the last. The first third fills caches.
    fn growth_bytes(&self) -> Option<u64> {
        let third = self.round_peaks_bytes.len() / 3;
        if third < 2 {
            return None;
        }
        let median = |peaks: &[u64]| Samples(peaks.iter().map(|bytes| *bytes as f64).collect()).median();
        let mut medians = self.round_peaks_bytes.rchunks(third).filter_map(median);
        let late = medians.next()? as u64;
        let middle = medians.next()? as u64;
        Some(late.saturating_sub(middle))
    }

    fn figures(&self) -> [Figure; 4] {
        let ratio = self.restart_together_bytes as f64 / self.restart_alone_bytes as f64;
        let excess_bytes = self.peak_bytes.saturating_sub(self.budget_bytes);
        [
            Figure::bytes("memory above status, at rest", Some(self.unreported_bytes), UNREPORTED_BYTES_MAX),
            Figure {
                name: "peak of a restart with four registered models, over the largest alone",
                measured: format!("{ratio:.2}"),
                limit: RESTART_RATIO_MAX.to_string(),
                holds: ratio <= RESTART_RATIO_MAX,
            },
            Figure::bytes("peak above --memory", Some(excess_bytes), PEAK_SLACK_BYTES),
            Figure::bytes("growth of the peak", self.growth_bytes(), GROWTH_BYTES_MAX),
        ]
    }

    /// The figures that are over their limit or were not measured.
    fn missed(&self) -> Vec<String> {
        let missed = self.figures().into_iter().filter(|figure| !figure.holds);
        missed.map(|figure| format!("{}: {} (limit {})", figure.name, figure.measured, figure.limit)).collect()
    }

    fn text(&self) -> String {
        let rows = self.figures().map(|figure| vec![figure.name.to_owned(), figure.measured, figure.limit]);
        let figures = table(["figure", "measured", "limit"], rows);
        let ratio = self.restart_loaded_bytes as f64 / self.restart_alone_bytes as f64;
        let series = series::text(&self.series);
        format!(
            "{series}\n{figures}\n{} rounds, with a peak of {}. The ratio is {ratio:.2} if all four models are loaded.",
            self.rounds,
            Size(self.peak_bytes)
        )
    }
}

pub(super) async fn run(soak: &Soak, budget_bytes: u64, launcher: &Launcher, scratch: &Path) -> Result<()> {
    note("writing eight models");
    for vocabulary in VOCABULARIES {
        models::write(models::CHAT, vocabulary, &scratch.join(chat_name(vocabulary)))?;
    }
    models::write(models::EMBEDDER, EMBEDDER_VOCABULARY, &scratch.join(EMBEDDER))?;
    let mut mesh = Mesh::new(launcher.clone().with_node_defaults())?;
    let mut run = Run {
        node: mesh.create(NodeSpec { name: "desk".into(), memory_bytes: budget_bytes, ..NodeSpec::default() }).await?,
        scratch,
        http: local_client().timeout(REQUEST_TIMEOUT).build()?,
        meter: Meter::start(),
        report: Report { budget_bytes, ..Report::default() },
    };
    run.measure(soak).await.with_context(|| format!("the soak failed\n{}", run.node.tail()))?;
    let report = run.report;
    let text = if soak.json { serde_json::to_string(&report)? } else { report.text() };
    print_report(&text, soak.json)?;
    let missed = report.missed();
    ensure!(missed.is_empty(), "the soak failed with --seed {}: {}", soak.seed, missed.join("; "));
    Ok(())
}

fn chat_name(vocabulary: usize) -> String {
    format!("chat-{vocabulary}")
}

fn prose(letters: usize, rng: &mut SmallRng) -> String {
    (0..letters).map(|_| if rng.random_bool(0.2) { ' ' } else { rng.random_range('a'..='z') }).collect()
}

struct Run<'a> {
    node: &'a mut Node,
    /// The parent of the checkpoints, which are named after their models.
    scratch: &'a Path,
    http: reqwest::Client,
    meter: Arc<Meter>,
    report: Report,
}

impl Run<'_> {
    async fn measure(&mut self, soak: &Soak) -> Result<()> {
        self.meter.follow(self.node);
        for (index, vocabulary) in VOCABULARIES.into_iter().enumerate() {
            self.import(&chat_name(vocabulary)).await?;
            let registered = index + 1;
            match registered {
                1 => self.report.restart_alone_bytes = self.restart().await?,
                RESTART_MODELS => {
                    // An import loads its model if it fits, and a restart loads it again.
                    self.report.restart_loaded_bytes = self.restart().await?;
                    for &unused in &VOCABULARIES[1..RESTART_MODELS] {
                        self.node.run(&["model", "unload", &chat_name(unused)]).await?;
                    }
                    self.report.restart_together_bytes = self.restart().await?;
                }
                _ => {}
            }
        }
        self.import(EMBEDDER).await?;

        let mut rng = SmallRng::seed_from_u64(soak.seed);
        let duration = Duration::from_secs(60 * u64::from(soak.minutes));
        let began = Instant::now();
        while began.elapsed() < duration {
            let next_round = Instant::now() + Duration::from_secs(soak.period.into());
            self.round(&mut rng).await?;
            let peak_bytes = self.take_peak();
            self.report.rounds += 1;
            self.report.round_peaks_bytes.push(peak_bytes);
            self.record(peak_bytes).await?;
            note(format_args!("round {}: a peak of {}", self.report.rounds, Size(peak_bytes)));
            if began.elapsed() < duration / 4 {
                self.restart().await?;
                // A trend is meaningful only within one process.
                self.report.round_peaks_bytes.clear();
                self.report.series.clear();
            }
            tokio::time::sleep_until(next_round.into()).await;
        }
        self.rest().await?;
        self.restart().await.map(drop)
    }

    /// Adds the reading after a round to the series.
    async fn record(&mut self, peak_bytes: u64) -> Result<()> {
        let status: Value = self.node.ask(ControlRequest::Status).await?;
        let measured = self.node.pid().and_then(memory).context("cannot read the node's memory use")?;
        self.report.series.push(Reading::new(self.report.rounds, peak_bytes, measured, &status)?);
        Ok(())
    }

    /// The peak since the last call, which also updates the report's overall peak.
    fn take_peak(&mut self) -> u64 {
        let bytes = self.meter.peak_bytes.swap(0, Ordering::Relaxed);
        self.report.peak_bytes = self.report.peak_bytes.max(bytes);
        bytes
    }

    /// Restarts the node and uses its first model. Returns the new process's peak.
    async fn restart(&mut self) -> Result<u64> {
        ensure!(self.node.stop().await, "the node did not stop");
        // The old process's peak counts for the run, but not for this restart.
        self.take_peak();
        self.node.spawn(&Start::Again)?;
        self.meter.follow(self.node);
        self.node.wait_up().await?;
        self.chat(VOCABULARIES[0], json!("Hello")).await?;
        self.rest().await?;
        let peak_bytes = self.take_peak();
        note(format_args!("restart: a peak of {}", Size(peak_bytes)));
        Ok(peak_bytes)
    }

    /// Lets the node come to rest, and compares its memory with its status.
    async fn rest(&mut self) -> Result<()> {
        sleep(REST).await;
        let status: Value = self.node.ask(ControlRequest::Status).await?;
        let shown = status["own"]["memory_total_bytes"].as_u64().context("the status has no total of memory")?;
        let measured = self.node.pid().and_then(data_bytes).context("cannot read the node's memory use")?;
        note(format_args!("at rest: {} measured, {} in status", Size(measured), Size(shown)));
        self.report.unreported_bytes = self.report.unreported_bytes.max(measured.saturating_sub(shown));
        Ok(())
    }

    /// Runs a chat with each model, a photo, an indexing run and an import, all at once.
    async fn round(&self, rng: &mut SmallRng) -> Result<()> {
        let [kept @ .., replaced] = VOCABULARIES;
        let prompt = prose(600, rng);
        let url = format!("data:image/png;base64,{}", BASE64.encode(&test_png(1600, 1200, rng.random())));
        let photo = json!([{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "What is it?"}]);
        let passages: Vec<String> = (0..256).map(|_| prose(400, rng)).collect();
        let indexing = self.post("/api/embed", json!({"model": EMBEDDER, "input": passages, "truncate": true}));
        let chats = async {
            for vocabulary in kept {
                let stored = json!({"model": chat_name(vocabulary), "input": prompt, "max_output_tokens": 16});
                self.post("/v1/responses", stored).await?;
            }
            anyhow::Ok(())
        };
        let import = async {
            self.node.run(&["model", "rm", &chat_name(replaced)]).await?;
            self.import(&chat_name(replaced)).await?;
            self.chat(replaced, json!(prompt)).await
        };
        tokio::try_join!(chats, self.chat(kept[0], photo), indexing, import).map(drop)
    }

    async fn import(&self, name: &str) -> Result<()> {
        self.node.run(&["model", "import", &self.scratch.join(name).to_string_lossy(), "--name", name]).await
    }

    async fn chat(&self, vocabulary: usize, content: Value) -> Result<()> {
        let messages = json!([{"role": "user", "content": content}]);
        self.post(
            "/v1/chat/completions",
            json!({"model": chat_name(vocabulary), "messages": messages, "max_tokens": 8}),
        )
        .await
    }

    /// Sends a request, and repeats it while the node asks for that.
    async fn post(&self, path: &str, body: Value) -> Result<()> {
        let began = Instant::now();
        loop {
            let response = self.http.post(format!("{}{path}", self.node.api()?)).json(&body).send().await?;
            let status = response.status();
            let may_retry = response.headers().contains_key("retry-after") && began.elapsed() < REQUEST_TIMEOUT;
            let text = response.text().await?;
            if status.is_success() {
                return Ok(());
            }
            ensure!(may_retry, "{path} for {}: {status}: {text}", body["model"]);
            sleep(Duration::from_secs(1)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_up_and_a_spike_are_no_trend_but_steady_growth_is() {
        let growth_mib = |peaks_mib: &[u64]| {
            let round_peaks_bytes = peaks_mib.iter().map(|mib| mib << 20).collect();
            Report { round_peaks_bytes, ..Report::default() }.growth_bytes().map(|bytes| bytes >> 20)
        };
        assert_eq!(growth_mib(&[1, 2, 3, 50, 50, 50, 50, 900, 50]), Some(0));
        assert_eq!(growth_mib(&[20, 40, 60, 80, 100, 120, 140, 160, 180]), Some(60));
        assert_eq!(growth_mib(&[20, 40, 60]), None);
    }

    #[test]
    fn a_run_that_is_too_short_to_show_a_trend_fails() {
        let missed = |rounds: usize| {
            Report { restart_alone_bytes: 1, round_peaks_bytes: vec![1; rounds], ..Report::default() }.missed()
        };
        assert!(missed(5).concat().contains("too few rounds"));
        assert!(missed(6).is_empty());
    }
}
