//! Two nodes serve the ladder, a third joins, traffic shifts to code, and the third leaves.

use std::cell::Cell;
use std::io::Write;
use std::time::Duration;

use anyhow::Result;
use coel_kernels::kv::KvPrecision;
use coel_node::config::KV_TOKENS;
use coel_node::control::ControlRequest;
use coel_placement::size::Size;
use serde_json::{Value, json};

use super::cloud::{judge, judge_rungs, repeated_bytes};
use super::files::Files;
use super::observer::{Observer, Sample};
use super::quality::Reference;
use crate::ask;
use crate::bench::shift::{PROMPT_TOKENS, prompt};
use crate::cluster::mesh::Mesh;
use crate::laboratory::plot::{self, Plot, Series};
use crate::progress::Progress;

/// The default context, which a node reserves if its KV cache takes at most a quarter of the memory.
const CONTEXT_TOKENS: usize = 32_768;
const HELD_OUT_TOKENS: usize = 1024;
/// The number of long requests that are sent to shift the routing counts.
const SHIFT_REQUESTS: usize = 24;
/// The length of a completion, and of the prompts that are sent during a join or a leave.
const SHORT_TOKENS: usize = 8;
/// Pause between requests, which leaves some CPU time for transfers.
const PAUSE: Duration = Duration::from_millis(200);

/// Sends requests to the two nodes that stay in the mesh throughout.
struct Traffic {
    apis: [String; 2],
    model: String,
    sent: usize,
    failures: Vec<String>,
}

impl Traffic {
    async fn send(&mut self, text: &[u32], prompt_tokens: usize) {
        let url = format!("{}/v1/completions", self.apis[self.sent % 2]);
        let prompt = prompt(text, self.sent);
        let body = json!({"model": self.model, "prompt": prompt[..prompt_tokens], "max_tokens": SHORT_TOKENS, "temperature": 0});
        self.sent += 1;
        if let Err(error) = ask::stream(&url, body, |_| ()).await {
            self.failures.push(error.to_string());
        }
    }

    /// Sends short requests until `work` is done, and lets the last one finish.
    async fn during<T>(&mut self, text: &[u32], work: impl Future<Output = T>) -> T {
        let is_done = Cell::new(false);
        let requests = async {
            while !is_done.get() {
                self.send(text, SHORT_TOKENS).await;
                tokio::time::sleep(PAUSE).await;
            }
        };
        let work = async {
            let outcome = work.await;
            is_done.set(true);
            outcome
        };
        let ((), outcome) = tokio::join!(requests, work);
        outcome
    }
}

/// A per-node budget with which two nodes fit their default KV caches, plus weights whose size is halfway between the
/// two smallest files.
fn memory_bytes(files: &Files) -> u64 {
    let lowest = &files.rungs[0];
    let lowest_weight_bytes = files.bytes(&files.only(0));
    let next_weight_bytes = files.bytes(&files.only(1));
    // Each of the two nodes holds half of the weights and half of the KV cache, and pays the whole overhead.
    let weight_bytes = lowest_weight_bytes.midpoint(next_weight_bytes) / 2;
    let overhead_bytes = lowest.memory_bytes(0).saturating_sub(lowest_weight_bytes);
    let bytes_without_kv = weight_bytes + overhead_bytes;
    let half_kv_bytes = |tokens| lowest.sizes.kv_bytes(tokens, KvPrecision::default()) / 2;
    // A default KV cache takes up to a quarter of the budget, which is a third of the rest.
    let kv_bytes = (bytes_without_kv / 3).clamp(half_kv_bytes(KV_TOKENS), half_kv_bytes(CONTEXT_TOKENS));
    bytes_without_kv + kv_bytes
}

/// Prints the figures. Returns their plot, and whether the run meets the requirements.
pub(super) async fn run(
    mesh: &mut Mesh,
    mut observer: Observer<'_>,
    reference: &Reference<'_>,
) -> Result<(String, Result<()>)> {
    let files = observer.files;
    let mut progress = Progress::new();
    let (prose, _) = reference.text("encyclopedia", 0)?;
    let (code, held_out) = reference.text("code", HELD_OUT_TOKENS)?;
    let memory_bytes = memory_bytes(files);
    let mut marks = Vec::new();
    let describe = |sample: &Sample| files.describe(sample.mix.as_deref().unwrap_or_default());

    progress.step(format!("two nodes of {} pull the ladder", Size(memory_bytes)));
    mesh.create(observer.node(1, memory_bytes)).await?;
    let invite = mesh.invite(2).await?;
    mesh.join(vec![observer.node(2, memory_bytes)], &invite).await?;
    mesh.until_up().await?;
    let model = observer.pull(mesh).await?;
    let initial_pull_requests = observer.hub.requests().len();
    let two_nodes = observer.settle(mesh).await?;
    progress.done(&describe(&two_nodes));
    let apis = [mesh.nodes()[0].api()?, mesh.nodes()[1].api()?];
    let mut traffic = Traffic { apis, model, sent: 0, failures: Vec::new() };

    progress.step("a third node joins");
    marks.push((observer.now_s(), "a third node joins".into()));
    let join = async {
        mesh.join(vec![observer.node(3, memory_bytes)], &invite).await?;
        observer.settle(mesh).await
    };
    let three_nodes = traffic.during(&prose, join).await?;
    progress.done(&describe(&three_nodes));

    progress.step("traffic shifts to code");
    marks.push((observer.now_s(), "traffic shifts to code".into()));
    let shift = async {
        for _ in 0..SHIFT_REQUESTS {
            traffic.send(&code, PROMPT_TOKENS).await;
        }
        Ok(())
    };
    observer.during(mesh, shift).await?;
    let after_shift = observer.settle(mesh).await?;
    progress.done(&describe(&after_shift));

    progress.step("the third node leaves");
    marks.push((observer.now_s(), "the third node leaves".into()));
    let leave = async {
        observer.during(mesh, mesh.nodes()[2].ask::<Value>(ControlRequest::Leave)).await?;
        observer.settle(mesh).await
    };
    let two_nodes_again = traffic.during(&code, leave).await?;
    progress.done(&describe(&two_nodes_again));

    progress.step("scoring held-out code");
    let first_served = observer.samples.iter().find(|sample| sample.mix.is_some()).expect("a settled mesh serves");
    let states = [
        ("first served", first_served),
        ("two nodes", &two_nodes),
        ("three nodes", &three_nodes),
        ("after the shift", &after_shift),
        ("two nodes again", &two_nodes_again),
    ];
    let mixes: Vec<_> = states.iter().filter_map(|(_, sample)| sample.mix.clone()).collect();
    let kl = tokio::task::block_in_place(|| reference.score(&mixes, &held_out))?;
    progress.done(&format!("scored {} tokens", held_out.len()));

    print(files, &states, &kl)?;
    let mut out = std::io::stdout();
    let requests = observer.hub.requests();
    let refetched_bytes = repeated_bytes(files, &requests[initial_pull_requests..]);
    // Weights come from the hub's CDN. Only the other requests count against its rate limit.
    let rate_limited = requests.iter().filter(|request| !request.is_for_weights).count();
    writeln!(out, "cloud bytes for ranges that a node had fetched before: {refetched_bytes}")?;
    writeln!(
        out,
        "requests to the hub: {rate_limited} rate-limited, and {} to its CDN",
        requests.len() - rate_limited
    )?;
    writeln!(out, "failed requests: {} of {}", traffic.failures.len(), traffic.sent)?;
    let plot = chart(&observer, states.iter().map(|(_, sample)| sample.at_s).zip(kl).collect(), &marks);
    let bits = [first_served, &two_nodes, &three_nodes, &two_nodes_again].map(|sample| served_bits(files, sample));
    let overhead_before = CloudRatios::of(files, &two_nodes).over_in_use;
    // After the rungs have changed, compare with the ranges ever used, since earlier downloads are no longer in use.
    let overhead_after = CloudRatios::of(files, &two_nodes_again).over_ever_used;
    let overhead = overhead_before.max(overhead_after);
    Ok((plot, judge(&traffic.failures, refetched_bytes, rate_limited).and(judge_rungs(bits, overhead))))
}

/// The bits per weight that are served at this moment.
fn served_bits(files: &Files, sample: &Sample) -> f64 {
    files.bits_per_weight(sample.mix.as_deref().unwrap_or_default())
}

/// Ratios of downloaded to used bytes. Both count the whole lowest rung as used.
struct CloudRatios {
    /// Also counts the higher ranges that are in use now.
    over_in_use: f64,
    /// Also counts the higher ranges that were ever used.
    over_ever_used: f64,
}

impl CloudRatios {
    fn of(files: &Files, sample: &Sample) -> Self {
        let ratio = |higher_bytes: u64| sample.cloud_bytes as f64 / (files.rungs[0].file_bytes + higher_bytes) as f64;
        Self { over_in_use: ratio(sample.used_bytes), over_ever_used: ratio(sample.ever_used_bytes) }
    }
}

fn print(files: &Files, states: &[(&str, &Sample)], kl: &[f64]) -> Result<()> {
    let mut out = std::io::stdout();
    writeln!(out, "state                 s   bits        KL  peers, MB  cloud, MB  over in use  over ever used")?;
    for ((name, sample), kl) in states.iter().zip(kl) {
        let at_s = sample.at_s;
        let bits = served_bits(files, sample);
        let peers = sample.peer_bytes as f64 / 1e6;
        let cloud = sample.cloud_bytes as f64 / 1e6;
        let CloudRatios { over_in_use, over_ever_used } = CloudRatios::of(files, sample);
        writeln!(
            out,
            "{name:<16} {at_s:>6.0} {bits:>6.2} {kl:>9.5} {peers:>10.1} {cloud:>10.1} \
             {over_in_use:>12.3} {over_ever_used:>15.3}"
        )?;
    }
    Ok(writeln!(out, "The ratios are cloud bytes over the lowest rung plus the higher ranges in use, or ever used.")?)
}

fn chart(observer: &Observer<'_>, kl: Vec<(f64, f64)>, marks: &[(f64, String)]) -> String {
    let line = |name: &str, value: &dyn Fn(&Sample) -> Option<f64>| {
        let points = observer.samples.iter().filter_map(|sample| Some((sample.at_s, value(sample)?)));
        Series { name: name.into(), points: points.collect(), is_line: true }
    };
    let bits = line("trunk and experts, as served", &|it| Some(observer.files.bits_per_weight(it.mix.as_ref()?)));
    let kl = Series { name: "when first served, and once settled".into(), points: kl, is_line: false };
    let peers = line("from peers", &|it| Some(it.peer_bytes as f64 / 1e6));
    let cloud = line("from the cloud", &|it| Some(it.cloud_bytes as f64 / 1e6));
    let panel = |title: &str, series| Plot {
        title: title.into(),
        x: "s".into(),
        y: String::new(),
        series,
        marks: marks.into(),
    };
    plot::stack(&[
        panel("bits per weight", vec![bits]),
        panel("KL on held-out code, nats", vec![kl]),
        panel("weights fetched, MB", vec![peers, cloud]),
    ])
}
