//! Four nodes serve concurrent clients through one fault after another: `coel-testnet bench soak`.
//!
//! Every reply must equal that of a single reference node, and a request may fail only if its entry node is killed,
//! suspended or partitioned. The first node and one node on its route are never killed, so that a memory leak has time
//! to show. With `--memory`, it runs [`budget`] instead.

mod budget;
mod models;
mod series;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coel_node::cli::console::note;
use coel_placement::size::Size;
use coel_store::Split;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::oracle::{self, Case, Oracle};
use super::rig::{Link, Rig};
use super::samples::Samples;
use crate::checkpoint::bundled;
use crate::cluster::client::Client;
use crate::cluster::node::Start;
use crate::cluster::stages::{self, Goal};
use crate::laboratory::report::table;
use crate::network;
use crate::network::link::Shape;
use crate::progress::{Progress, print_report};
use crate::system::process::Launcher;

const NODES: usize = 4;
const CLIENTS: u64 = 4;
/// Distinct requests. Their total size is several times the KV cache, so the prefix cache sees both hits and evictions.
const CASES: usize = 48;
/// The mean time between a client's requests, which keeps the machine mostly idle.
const THINK_TIME: Duration = Duration::from_millis(1500);
/// The share of requests whose client disconnects during the reply.
const ABANDONED_SHARE: f64 = 0.05;
/// The maximum duration of a fault, as a fraction of `--period`.
const FAULT_SHARE: f64 = 0.4;
/// A run with at least this many faults fails if no request failed over, since failover then went untested.
const FAULTS_FOR_FAILOVER: usize = 6;
/// The limit on a node's memory growth from the second quarter of the run to the last. The first quarter fills caches.
const GROWTH_BYTES_MAX: f64 = (8 << 20) as f64;

#[derive(Debug, clap::Args)]
pub(crate) struct Soak {
    /// How long it runs.
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..))]
    minutes: u16,
    /// Seconds from one fault to the next.
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = clap::value_parser!(u8).range(1..=60))]
    period: u8,
    /// How the nodes divide the model: `layers`, `experts` or `auto`.
    #[arg(long, value_name = "SPLIT", default_value_t = Split::Layers)]
    split: Split,
    /// Instead of faults, run chats, images, indexing, imports and restarts on one node with this budget and
    /// eight models, a round per period.
    #[arg(long, value_name = "SIZE", conflicts_with = "split")]
    memory: Option<Size>,
    /// Chooses the requests and the faults.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    seed: u64,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Suspend,
    Partition,
    SlowLink,
}

/// The state shared by all clients.
struct Workload {
    cases: Vec<Case>,
    clients: Vec<Client>,
    /// A counter per node, incremented when a fault on that node starts and again when the mesh has recovered, so it is
    /// odd in between. A slow link is not counted, because requests must still succeed over it.
    disturbances: [AtomicU64; NODES],
    /// Wakes the clients just before a fault, so that requests are in flight when it is injected.
    before_fault: Notify,
    ends: Instant,
}

#[derive(Debug, Default, Serialize)]
struct Tally {
    faults: usize,
    replies: usize,
    failed_over: usize,
    abandoned: usize,
    /// Requests that failed because of a fault on their entry node. These failures are allowed.
    interrupted: usize,
    wrong_replies: usize,
    hangs: usize,
    errors: usize,
    memory: Vec<Memory>,
    failures: Vec<String>,
}

/// The resident memory of a node that was never killed: medians of the second and the last quarter of the run.
#[derive(Debug, PartialEq, Serialize)]
struct Memory {
    node: String,
    early_bytes: u64,
    late_bytes: u64,
}

impl Memory {
    fn of(node: &str, samples: &[f64]) -> Self {
        let quarter = |index: usize| {
            let part = &samples[index * samples.len() / 4..((index + 1) * samples.len()).div_ceil(4)];
            Samples(part.to_vec()).median().unwrap_or(0.0) as u64
        };
        Self { node: node.into(), early_bytes: quarter(1), late_bytes: quarter(3) }
    }

    fn is_flat(&self) -> bool {
        self.late_bytes as f64 <= self.early_bytes as f64 + GROWTH_BYTES_MAX
    }
}

impl Soak {
    pub fn shapes_links(&self) -> bool {
        self.memory.is_none()
    }

    pub async fn run(&self, launcher: &Launcher, scratch: &Path) -> Result<()> {
        if let Some(Size(budget_bytes)) = self.memory {
            return budget::run(self, budget_bytes, launcher, scratch).await;
        }
        let mut rng = SmallRng::seed_from_u64(self.seed);
        let progress = &mut Progress::new();
        let (_links, mut hosts) = network::hosts(1, 0, scratch).await?;
        let mut oracle = Oracle::start(launcher, hosts.pop()).await?;
        let mut cases = Vec::new();
        for _ in 0..CASES {
            let prompt_tokens = rng.random_range(4..400);
            let max_tokens = rng.random_range(16..96);
            cases.push(oracle.case(prompt_tokens, max_tokens, &mut rng).await?);
        }
        drop(oracle);
        let mut rig = Rig::new(launcher.clone().with_split(self.split), NODES as u8).await?;
        let shares = oracle::shares()?;
        let is_staged = self.split == Split::Layers;
        for number in 1..=NODES {
            let memory_bytes = if is_staged { shares.stage(2) } else { shares.percent(70) };
            rig.add(stages::spec(&format!("node-{number}"), memory_bytes, &shares))?;
        }
        let goal = if is_staged { Goal::REPLICATED } else { Goal::SERVING };
        let layouts = stages::assemble(&mut rig.mesh, &bundled::model()?, goal, progress).await?;
        // Another node on the first node's route.
        let partner =
            layouts[0].route.0.iter().filter_map(|hop| rig.mesh.index_of(&hop.node).ok()).find(|node| *node != 0);
        rig.connect(Link::GIGABIT);

        let workload = Arc::new(Workload {
            cases,
            clients: rig.mesh.nodes().iter().map(Client::of).collect::<Result<_>>()?,
            disturbances: Default::default(),
            before_fault: Notify::new(),
            ends: Instant::now() + Duration::from_secs(60 * u64::from(self.minutes)),
        });
        let clients = (0..CLIENTS).map(|_| workload.clone().ask(SmallRng::from_rng(&mut rng)));
        let clients: JoinSet<_> = clients.collect();
        let mut tally = Tally::default();
        // These nodes are never killed, so that a leak has time to show.
        let spared = [0, partner.unwrap_or(1)];
        if let Err(error) = self.disturb(&mut rig, &workload, goal.at_once(), spared, &mut rng, &mut tally).await {
            tally.failures.push(format!("{error:#}"));
        } else {
            for client in clients.join_all().await {
                tally.add(client?);
            }
            if is_staged && tally.faults >= FAULTS_FOR_FAILOVER && tally.failed_over == 0 {
                tally.failures.push(format!("no request failed over in {} faults", tally.faults));
            }
            tally.failures.extend(stages::leaks(&mut rig.mesh).await?);
        }
        let text = if self.json { serde_json::to_string(&tally)? } else { tally.text() };
        print_report(&text, self.json)?;
        if !tally.failures.is_empty() {
            rig.mesh.keep();
            tally.failures.push(format!("the nodes' logs are in {}", rig.mesh.folder().display()));
        }
        ensure!(tally.failures.is_empty(), "the soak failed with --seed {}:\n{}", self.seed, tally.failures.join("\n"));
        Ok(())
    }

    /// Injects faults in turn until the workload ends, and checks the memory of the `spared` nodes.
    async fn disturb(
        &self,
        rig: &mut Rig,
        workload: &Workload,
        goal: Goal,
        spared: [usize; 2],
        rng: &mut SmallRng,
        tally: &mut Tally,
    ) -> Result<()> {
        let period = Duration::from_secs(self.period.into());
        let mut resident = [Vec::new(), Vec::new()];
        for fault in [Fault::Kill, Fault::Suspend, Fault::Partition, Fault::SlowLink].into_iter().cycle() {
            let begun = Instant::now();
            if begun >= workload.ends {
                break;
            }
            let eligible: Vec<_> = (0..NODES).filter(|node| fault != Fault::Kill || !spared.contains(node)).collect();
            let node = *eligible.choose(rng).context("no node is left to kill")?;
            let lasts = period.mul_f64(FAULT_SHARE * rng.random::<f64>());
            workload.before_fault.notify_waiters();
            tokio::time::sleep(Duration::from_millis(rng.random_range(10..100))).await;
            let may_fail_requests = fault != Fault::SlowLink;
            if may_fail_requests {
                workload.disturbances[node].fetch_add(1, Ordering::SeqCst);
            }
            inject(rig, fault, node, lasts).await?;
            stages::wait_for(&mut rig.mesh, goal).await?;
            if may_fail_requests {
                workload.disturbances[node].fetch_add(1, Ordering::SeqCst);
            }
            tally.faults += 1;
            let name = rig.mesh.nodes()[node].name();
            let recovered = begun.elapsed();
            note(format_args!(
                "fault {}: {fault:?} on {name} for {lasts:.1?}, recovered at {recovered:.1?}",
                tally.faults
            ));
            tokio::time::sleep_until((begun + period).into()).await;
            for (samples, node) in resident.iter_mut().zip(spared) {
                samples.extend(rig.mesh.nodes()[node].rss_bytes().map(|bytes| bytes as f64));
            }
        }
        let memory =
            spared.iter().zip(&resident).map(|(node, samples)| Memory::of(rig.mesh.nodes()[*node].name(), samples));
        tally.memory = memory.collect();
        let grown = tally.memory.iter().filter(|memory| !memory.is_flat());
        tally.failures.extend(grown.map(|memory| format!("the memory of {} grows", memory.node)));
        Ok(())
    }
}

/// Applies a fault to a node, and undoes it after `lasts`.
async fn inject(rig: &mut Rig, fault: Fault, node: usize, lasts: Duration) -> Result<()> {
    match fault {
        Fault::Kill => rig.mesh.node(node).kill(),
        Fault::Suspend => rig.mesh.node(node).suspend(),
        Fault::Partition => rig.links.lock().cut_off(&[node]),
        Fault::SlowLink => rig.reshape(node, Shape { loss: 0.02, ..Link { rtt_ms: 80.0, mbit_s: 4.0 }.shape() }),
    }
    tokio::time::sleep(lasts).await;
    match fault {
        Fault::Kill => rig.mesh.node(node).start(&Start::Again).await?,
        Fault::Suspend => rig.mesh.node(node).resume(),
        Fault::Partition => rig.links.lock().cut_off(&[]),
        Fault::SlowLink => rig.connect(Link::GIGABIT),
    }
    Ok(())
}

impl Workload {
    /// Runs one client, which sends random requests to random nodes until the workload ends.
    async fn ask(self: Arc<Self>, mut rng: SmallRng) -> Result<Tally> {
        let mut tally = Tally::default();
        while Instant::now() < self.ends {
            let think_time = THINK_TIME.mul_f64(2.0 * rng.random::<f64>());
            // An imminent fault cuts the think time short.
            let _ = tokio::time::timeout(think_time, self.before_fault.notified()).await;
            let node = rng.random_range(0..NODES);
            let case = &self.cases[rng.random_range(0..CASES)];
            let counter_before = self.disturbances[node].load(Ordering::SeqCst);
            let mut reply = self.clients[node].start(case.body.clone());
            if rng.random_bool(ABANDONED_SHARE) && reply.receives(1).await {
                // Dropping `reply` disconnects.
                tally.abandoned += 1;
                continue;
            }
            let reply = reply.finish().await?;
            let began_in_fault = counter_before % 2 == 1;
            let is_disturbed = began_in_fault || counter_before != self.disturbances[node].load(Ordering::SeqCst);
            tally.failed_over += usize::from(reply.failovers() > 0);
            let mistake = case.mistake(&reply);
            tally.wrong_replies += usize::from(mistake.is_some());
            let mut unexpected_error = None;
            match &reply.error {
                None => tally.replies += 1,
                Some(error) if reply.timed_out => {
                    tally.hangs += 1;
                    unexpected_error = Some(error.to_string());
                }
                Some(_) if is_disturbed => tally.interrupted += 1,
                Some(error) => {
                    tally.errors += 1;
                    unexpected_error = Some(error.to_string());
                }
            }
            for failure in mistake.into_iter().chain(unexpected_error) {
                let failure = format!("a request to node-{}: {failure}", node + 1);
                note(&failure);
                tally.failures.push(failure);
            }
        }
        Ok(tally)
    }
}

impl Tally {
    fn add(&mut self, client: Self) {
        self.replies += client.replies;
        self.failed_over += client.failed_over;
        self.abandoned += client.abandoned;
        self.interrupted += client.interrupted;
        self.wrong_replies += client.wrong_replies;
        self.hangs += client.hangs;
        self.errors += client.errors;
        self.failures.extend(client.failures);
    }

    fn text(&self) -> String {
        let Self { faults, replies, failed_over, abandoned, interrupted, wrong_replies, hangs, errors, .. } = self;
        let counts = [faults, replies, failed_over, abandoned, interrupted, wrong_replies, hangs, errors];
        let header = ["faults", "replies", "failed over", "abandoned", "entry was hit", "wrong", "hangs", "errors"];
        let memory = self.memory.iter().map(|memory| {
            vec![memory.node.clone(), Size(memory.early_bytes).to_string(), Size(memory.late_bytes).to_string()]
        });
        let memory = table(["resident memory", "second quarter", "last quarter"], memory);
        format!("{}\n{memory}", table(header, [counts.map(usize::to_string).into()]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leak_check_ignores_warm_up_and_spikes_but_flags_steady_growth() {
        let is_flat = |mib: fn(u32) -> u32| {
            let samples: Vec<_> = (0..40).map(|index| f64::from(mib(index) << 20)).collect();
            Memory::of("a", &samples).is_flat()
        };
        assert!(is_flat(|index| 10 * index.min(9)) && is_flat(|index| if index == 38 { 500 } else { 50 }));
        assert!(!is_flat(|index| 50 + index));
        assert_eq!(Memory::of("a", &[7.0]), Memory { node: "a".into(), early_bytes: 7, late_bytes: 7 });
    }
}
