//! Kills nodes of a pipeline at random points of requests: `coel-testnet bench kills`.
//!
//! Two meshes run side by side, one with a second replica of each stage and one without. Each has an entry-only node.
//! After every kill the reply must equal that of a single reference node, log-probabilities included, and every KV page
//! and session must be freed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coel_node::cli::console::note;
use coel_store::Split;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde_json::json;
use tokio::sync::Mutex;

use super::oracle::{self, Case, Oracle};
use super::samples::{Samples, cell};
use crate::ask::Transcript;
use crate::checkpoint::bundled;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::Start;
use crate::cluster::stages::{self, Goal};
use crate::laboratory::report::table;
use crate::progress::{Progress, print_report};
use crate::system::process::Launcher;

/// Prompt lengths, from one prefill chunk to several. The longer ones exceed the threshold for a warm standby.
const PROMPT_TOKENS: std::ops::Range<usize> = 32..640;
const OUTPUT_TOKENS: usize = 64;
/// A kill during decode happens by this token at the latest, so that the reply is still being generated.
const LAST_KILL_TOKEN: usize = 40;
/// The fraction of kills that target the entry node.
const ENTRY_SHARE: f64 = 0.1;
/// The run fails after this many consecutive kills that do not interrupt their request.
const MISSES_MAX: usize = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Kills {
    /// How many. Only kills that interrupt a request count.
    #[arg(value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u16).range(2..))]
    kills: u16,
    /// Chooses the requests, the nodes and the points.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    seed: u64,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

/// The results of one mesh.
#[derive(Debug, Default, Serialize)]
struct Tally {
    replicated: bool,
    /// Kills that interrupted their request. The next three counts are subsets of these.
    kills: usize,
    in_prefill: usize,
    /// Kills during a request that samples with a seed.
    seeded: usize,
    /// Kills of the request's entry node.
    of_entry: usize,
    /// Kills that did not interrupt their request. Not included in `kills`.
    missed: usize,
    wrong_replies: usize,
    hangs: usize,
    errors: usize,
    leaks: usize,
    /// Time from each kill of a stage to the end of the reply.
    recovery_s: Samples,
    failures: Vec<String>,
}

impl Kills {
    pub async fn run(&self, launcher: &Launcher) -> Result<()> {
        let launcher = launcher.clone().with_split(Split::Layers);
        let (oracle, mut single, mut replicated) = tokio::try_join!(
            Oracle::start(&launcher, None),
            Arena::start(&launcher, false, self.seed),
            Arena::start(&launcher, true, self.seed)
        )?;
        let oracle = Mutex::new(oracle);
        let half = usize::from(self.kills) / 2;
        let (single_outcome, replicated_outcome) =
            tokio::join!(single.run(half, &oracle), replicated.run(usize::from(self.kills) - half, &oracle));
        let tallies = [&single.tally, &replicated.tally];
        let text = if self.json { json!({"seed": self.seed, "meshes": tallies}).to_string() } else { text(tallies) };
        print_report(&text, self.json)?;
        let mut failures = Vec::new();
        for (arena, outcome) in [(&mut single, single_outcome), (&mut replicated, replicated_outcome)] {
            arena.tally.failures.extend(outcome.err().map(|error| format!("{error:#}")));
            if !arena.tally.failures.is_empty() {
                arena.mesh.keep();
                failures.append(&mut arena.tally.failures);
                failures.push(format!("the nodes' logs are in {}", arena.mesh.folder().display()));
            }
        }
        ensure!(failures.is_empty(), "the kill test failed with --seed {}:\n{}", self.seed, failures.join("\n"));
        Ok(())
    }
}

fn text(tallies: [&Tally; 2]) -> String {
    let rows = tallies.map(|tally| {
        let Tally { kills, in_prefill, seeded, of_entry, missed, wrong_replies, hangs, errors, leaks, .. } = tally;
        let counts = [kills, in_prefill, seeded, of_entry, missed, wrong_replies, hangs, errors, leaks];
        let name = if tally.replicated { "with a replica" } else { "without" };
        let recovery = cell(tally.recovery_s.median(), 2);
        [name.into()].into_iter().chain(counts.map(usize::to_string)).chain([recovery]).collect()
    });
    let header = [
        "",
        "kills",
        "in prefill",
        "seeded",
        "of the entry",
        "missed",
        "wrong",
        "hangs",
        "errors",
        "leaks",
        "recovery, s",
    ];
    table(header, rows).to_string()
}

/// A mesh whose nodes are killed.
struct Arena {
    mesh: Mesh,
    goal: Goal,
    rng: SmallRng,
    tally: Tally,
}

impl Arena {
    async fn start(launcher: &Launcher, replicated: bool, seed: u64) -> Result<Self> {
        let mut mesh = Mesh::new(launcher.clone())?;
        let shares = oracle::shares()?;
        let stage_nodes = if replicated { 4 } else { 2 };
        for number in 1..=stage_nodes {
            let mut spec = stages::spec(&format!("stage-{number}"), shares.stage(2), &shares);
            let uses_standby = number % 2 == 0;
            spec.flags.extend(["--standby".into(), uses_standby.to_string().into()]);
            mesh.add(spec)?;
        }
        mesh.add(stages::spec("entry", shares.entry(), &shares))?;
        let goal = if replicated { Goal::REPLICATED } else { Goal::STAGED };
        stages::assemble(&mut mesh, &bundled::model()?, goal, &mut Progress::new()).await?;
        // The two meshes get different random streams.
        let rng = SmallRng::seed_from_u64(seed.wrapping_mul(2).wrapping_add(replicated.into()));
        // A restarted node withdraws its replicas through the log. That entry may still be uncommitted, which no status
        // shows, so require the layout to be stable for a while.
        let goal = Goal { stable_for: Duration::from_millis(500), ..goal };
        Ok(Self { mesh, goal, rng, tally: Tally { replicated, ..Tally::default() } })
    }

    async fn run(&mut self, kills: usize, oracle: &Mutex<Oracle>) -> Result<()> {
        let mut misses = 0;
        // Stop after a hang or a leak, since every later kill would run into the same timeout.
        while self.tally.kills < kills && self.tally.hangs + self.tally.leaks == 0 {
            let prompt_tokens = self.rng.random_range(PROMPT_TOKENS);
            let case = oracle.lock().await.case(prompt_tokens, OUTPUT_TOKENS, &mut self.rng).await?;
            let is_hit = self.kill_during(&case).await?;
            misses = if is_hit { 0 } else { misses + 1 };
            ensure!(misses < MISSES_MAX, "{misses} kills in a row did not interrupt their request");
            if is_hit && self.tally.kills.is_multiple_of(10) {
                let mesh = if self.tally.replicated { "with" } else { "without" };
                note(format_args!("{} of {kills} kills {mesh} a replica", self.tally.kills));
            }
        }
        ensure!(self.tally.kills > self.tally.of_entry, "no kill interrupted a stage other than the entry node");
        Ok(())
    }

    /// Sends the request to a random node, and kills a node that serves it. Returns whether the request was
    /// interrupted.
    async fn kill_during(&mut self, case: &Case) -> Result<bool> {
        let layouts = stages::wait_for(&mut self.mesh, self.goal).await?;
        let entry = self.rng.random_range(0..layouts.len());
        let hops = layouts[entry].route.0.iter().map(|hop| self.mesh.index_of(&hop.node));
        let mut others = hops.collect::<Result<Vec<_>>>()?;
        others.retain(|node| *node != entry);
        let stage = *others.choose(&mut self.rng).context("the route has no remote stage")?;
        // The entry node is not killed until a stage has been, so that even a short run tests failover.
        let has_hit_stage = self.tally.kills > self.tally.of_entry;
        let victim = if self.rng.random_bool(ENTRY_SHARE) && has_hit_stage { entry } else { stage };
        let in_prefill = self.rng.random::<bool>();
        // How far into prefill or decode the kill happens.
        let fraction = self.rng.random::<f64>();

        let client = Client::of(&self.mesh.nodes()[entry])?;
        let requests_before = client.metrics().await?.get("coel_requests_total")?;
        let mut reply = client.start(case.body.clone());
        if in_prefill {
            // Wait until the request is admitted. Until then, a node without a route may refuse it.
            while client.metrics().await?.get("coel_requests_total")? == requests_before && !reply.has_ended() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let delay = Duration::from_secs_f64(case.expected.first_token_s() * fraction);
            // Stop waiting at the first token, which ends prefill.
            let _ = tokio::time::timeout(delay, reply.receives(1)).await;
        } else {
            reply.receives(1 + (fraction * LAST_KILL_TOKEN as f64) as usize).await;
        }
        let received = reply.received();
        let killed_at = Instant::now();
        let entry_name = self.mesh.nodes()[entry].name();
        let victim_name = self.mesh.nodes()[victim].name();
        let what = format!("{victim_name} killed after {received} tokens of a request to {entry_name}");
        if reply.has_ended() {
            self.judge(case, &reply.finish().await?, &format!("a request to {entry_name}, before any kill"), false);
            return Ok(false);
        }
        self.mesh.node(victim).kill();

        // Keep the victim down to check that a replica takes over, and that stages free a dead entry node's sessions
        // without waiting for its restart.
        let stays_down = self.tally.replicated || victim == entry;
        if !stays_down {
            self.mesh.node(victim).start(&Start::Again).await?;
        }
        let reply = reply.finish().await?;
        // A kill misses if the node had already finished its work, or if the request used the other replica.
        let is_hit = reply.failovers() > 0 || reply.error.is_some();
        if is_hit {
            self.tally.kills += 1;
            self.tally.in_prefill += usize::from(received == 0);
            self.tally.seeded += usize::from(case.is_seeded());
            self.tally.of_entry += usize::from(victim == entry);
            if victim != entry {
                self.tally.recovery_s.0.push(killed_at.elapsed().as_secs_f64());
            }
        } else {
            self.tally.missed += 1;
        }
        self.judge(case, &reply, &what, victim == entry);
        let leaks = stages::leaks(&mut self.mesh).await?;
        if !leaks.is_empty() {
            self.tally.leaks += 1;
            self.tally.failures.push(format!("{what}: {}", leaks.join(", ")));
        }
        if stays_down {
            self.mesh.node(victim).start(&Start::Again).await?;
        }
        if victim == entry {
            // The client retries on another node, whose stages may have cached part of the sequence.
            stages::wait_for(&mut self.mesh, self.goal).await?;
            let retry = Client::of(&self.mesh.nodes()[stage])?.start(case.body.clone()).finish().await?;
            self.judge(case, &retry, &format!("{what}, then a retry"), false);
        }
        Ok(is_hit)
    }

    /// Records a wrong reply, a hang or an error. With `may_fail`, errors other than timeouts are allowed.
    fn judge(&mut self, case: &Case, reply: &Transcript, what: &str, may_fail: bool) {
        let tally = &mut self.tally;
        if let Some(mistake) = case.mistake(reply) {
            tally.wrong_replies += 1;
            tally.failures.push(format!("{what}: {mistake}"));
        }
        if let Some(error) = &reply.error
            && (reply.timed_out || !may_fail)
        {
            if reply.timed_out {
                tally.hangs += 1;
            } else {
                tally.errors += 1;
            }
            tally.failures.push(format!("{what}: {error}"));
        }
    }
}
