//! Measures weight transfers between nodes: `coel-testnet bench weights`.
//!
//! Real nodes on one machine fetch a synthetic model from one another. A fetch is timed until `coel weights fetch`
//! would return, when the data is verified and on disk. Baselines are measured in the same run, and each reader (the
//! fetching node) starts with empty folders.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coel_calls::wire::{Call, PROTOCOL, ReplyHeader, decode_reply, encode_call, model_tag};
use coel_common::codec::{RowFormat, SumFormat};
use coel_common::router::Route;
use coel_common::sums::SumStep;
use coel_gossip::{FrameStream, Multiaddr, PeerId};
use coel_model::nn::expert_call::ExpertCall;
use coel_node::catalog::inventory::parts::Selection;
use coel_node::control::ControlRequest;
use coel_node::mesh::membership::identity::load_or_create;
use coel_node::monitor::status::StatusDocument;
use coel_node::monitor::status::warnings::SENT_WRONG_WEIGHTS;
use coel_node::weights::{FetchFrom, Listing, Report, Task};
use coel_store::{ExpertId, Precision};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::ask::local_client;
use crate::checkpoint::budget::Budget;
use crate::checkpoint::synthetic;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start};
use crate::progress::Progress;

/// The hidden and intermediate size. Experts then have 6.3 MB, so that a blob has several chunks.
const HIDDEN: usize = 1024;
/// The upload limit of a rate-limited source: 100 Mbit/s.
const SHAPED_BYTES_S: f64 = 12.5e6;
/// The percentage of the experts that fits in a reader's memory. It is small, because readers fetch to disk.
const READER_PERCENT: u64 = 4;
/// Timed expert calls in an idle mesh, and the pause between them.
const CALLS: usize = 2000;
const CALL_PAUSE: Duration = Duration::from_millis(2);
/// Experts in one call.
const EXPERTS_CALLED: usize = 4;
const POLL: Duration = Duration::from_millis(100);
/// Timeout for a node to become ready.
const READY_LIMIT: Duration = Duration::from_secs(600);
const ROUNDS: usize = 2;
/// The number of times that the reader is killed, and the longest interval between kills as a fraction of a full fetch.
const KILLS: u32 = 50;
const KILL_SHARE: f64 = 0.4;
/// Multiples of the golden ratio spread any number of kill points evenly.
const GOLDEN: f64 = 0.618_034;

/// Node indices. Index 2 is the node that calls experts.
const HOLDER: usize = 0;
const READER: usize = 1;
const SECOND: usize = 3;
const THIRD: usize = 4;

/// Measures every figure and prints the table. `layers` sets the model's size, at 150 MB per layer.
///
/// # Errors
/// If a mesh operation fails.
pub async fn measure(mesh: &mut Mesh, layers: u16) -> Result<()> {
    let mut bench = Bench::assemble(mesh, layers).await?;
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header(["figure", "measured", "target", "from"]);
    for row in
        [bench.one_source().await?, bench.killed().await?, bench.upgrade().await?, bench.calls_while_serving().await?]
    {
        table.add_row(row);
    }
    bench.add_sources().await?;
    for row in [bench.derived().await?, bench.shaped().await?, bench.stalled_and_corrupt().await?] {
        table.add_row(row);
    }
    for column in table.column_iter_mut().skip(1).take(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    bench.progress.clear();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    writeln!(std::io::stdout(), "{table}")?;
    writeln!(
        std::io::stdout(),
        "{cores} cores, all processes on this machine, loopback; a model of {:.2} GB in {} experts; exact weights.",
        bench.bytes as f64 / 1e9,
        bench.budget.experts
    )?;
    Ok(())
}

/// A figure's name, its measured value, its target, and the measurements that it was computed from.
type Row = [String; 4];

/// Whether a restart keeps the weights on a node's disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredWeights {
    Keep,
    /// The node then fetches its assigned weights again.
    Delete,
}

struct Bench<'a> {
    mesh: &'a mut Mesh,
    progress: Progress,
    budget: Budget,
    checkpoint: PathBuf,
    /// The checkpoint's size.
    bytes: u64,
    model: String,
}

/// The size and duration of one fetch.
struct Fetched {
    bytes: u64,
    took: Duration,
}

impl Fetched {
    fn rate(&self) -> f64 {
        self.bytes as f64 / self.took.as_secs_f64()
    }
}

impl<'a> Bench<'a> {
    /// Starts a node that has imported the model, and a reader.
    async fn assemble(mesh: &'a mut Mesh, layers: u16) -> Result<Self> {
        let mut progress = Progress::new();
        progress.step("generating a model");
        let (checkpoint, bytes) = synthesize(mesh.folder(), layers).await?;
        let budget = mesh.budget(&checkpoint)?;
        progress.done(&format!("a model of {:.2} GB", bytes as f64 / 1e9));
        progress.step("importing it");
        let data = mesh.create(node("holder", &budget, 100)).await?.data();
        // Disable disk replication, which would prefetch the data whose transfer is timed.
        let set = mesh.launcher().coel(["model", "replicas", "1", "--data"]).arg(data).output()?;
        ensure!(set.status.success(), "cannot set the replicas: {}", String::from_utf8_lossy(&set.stderr));
        let model = mesh.nodes()[HOLDER].import(checkpoint.clone(), None).await?;
        let mut bench = Self { mesh, progress, budget, checkpoint, bytes, model: model.id };
        bench.ready(HOLDER).await?;
        bench.join("reader", READER_PERCENT).await?;
        bench.progress.done("one node holds the model and another fetches it");
        Ok(bench)
    }

    async fn join(&mut self, name: &str, percent: u64) -> Result<()> {
        self.mesh.admit(vec![node(name, &self.budget, percent)]).await?;
        self.ready(self.mesh.nodes().len() - 1).await
    }

    /// Waits until a node is ready and has loaded all replicas assigned to it.
    async fn ready(&mut self, index: usize) -> Result<()> {
        let is_ready = |status: &StatusDocument| {
            let replicas = status.placement.values().flatten();
            let mut own = replicas.filter(|replica| replica.node == status.node_id);
            status.readiness.ready && !status.placement.is_empty() && own.all(|replica| replica.ready)
        };
        let since = Instant::now();
        // Require several polls in a row, since the placement may be about to change.
        let mut ready_polls = 0;
        while ready_polls < 10 {
            self.mesh.node(index).check_alive()?;
            let status = self.mesh.nodes()[index].status().await;
            ready_polls = if status.is_ok_and(|status| is_ready(&status)) { ready_polls + 1 } else { 0 };
            if since.elapsed() > READY_LIMIT {
                let words = self.mesh.last_words().await;
                bail!("{} is not ready\n{words}", self.mesh.nodes()[index].name());
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Makes a node fetch the whole model to its disk.
    async fn fetch(&self, index: usize) -> Result<Fetched> {
        self.fetch_at(index, Selection::All, Precision::Exact, FetchFrom::Anyone).await
    }

    async fn fetch_at(&self, index: usize, which: Selection, precision: Precision, from: FetchFrom) -> Result<Fetched> {
        let node = &self.mesh.nodes()[index];
        let before = node.status().await?.own.bytes_fetched;
        let task = Task::Fetch { which, precision: Some(precision), from };
        let since = Instant::now();
        let report: Report = node.ask(ControlRequest::weights(task)).await?;
        let took = since.elapsed();
        if let Some(fault) = report.fault {
            bail!("{}: {fault}\n{}", node.name(), node.tail());
        }
        Ok(Fetched { bytes: node.status().await?.own.bytes_fetched - before, took })
    }

    /// Restarts a node with these flags, and waits until it is ready.
    async fn restart(&mut self, index: usize, flags: &[&str], weights: StoredWeights) -> Result<()> {
        let node = self.mesh.node(index);
        ensure!(node.stop().await, "{} did not stop", node.name());
        if weights == StoredWeights::Delete {
            for folder in ["blobs", "partial", "index"] {
                std::fs::remove_dir_all(node.data().join(folder))?;
            }
        }
        node.set_flags(flags.iter().map(Into::into).collect());
        node.start(&Start::Again).await?;
        self.ready(index).await
    }

    /// Compares a fetch from one source with `curl`, BLAKE3 and `sync` of the same bytes.
    async fn one_source(&mut self) -> Result<Row> {
        self.progress.step("one source");
        let mut fetches = Vec::new();
        let mut downloads = Vec::new();
        for _ in 0..ROUNDS {
            downloads.push(self.download().await?);
            self.restart(READER, &[], StoredWeights::Delete).await?;
            fetches.push(self.fetch(READER).await?.rate());
        }
        let fetched = mean(&fetches);
        let downloaded = mean(&downloads);
        let fetched_mb_s = fetched / 1e6;
        let downloaded_mb_s = downloaded / 1e6;
        self.progress.done(&format!("one source: {fetched_mb_s:.0} MB/s, and {downloaded_mb_s:.0} by curl"));
        Ok([
            "one source, relative to curl + BLAKE3 + fsync".into(),
            format!("{:.2}x", fetched / downloaded),
            "at least 0.70x".into(),
            format!("{fetched_mb_s:.0} and {downloaded_mb_s:.0} MB/s, mean of {ROUNDS} rounds"),
        ])
    }

    /// Bytes sent twice when the reader is killed during fetches. The holder counts every chunk that it starts to send.
    async fn killed(&mut self) -> Result<Row> {
        self.progress.step("killing a fetch");
        let mut kills = 0;
        let mut needed = 0;
        let mut sent = 0;
        let mut full_fetch = None;
        while kills < KILLS {
            self.restart(READER, &[], StoredWeights::Delete).await?;
            let missing = self.missing(READER).await?;
            let before = self.sent(HOLDER).await?;
            needed += missing;
            let Some(uninterrupted) = full_fetch else {
                // The first fetch is not killed, and gives the baseline duration.
                full_fetch = Some(self.fetch(READER).await?.took);
                sent += self.sent(HOLDER).await? - before;
                continue;
            };
            // Kill and restart the reader until its fetch completes.
            loop {
                let pause = uninterrupted.mul_f64((f64::from(kills) * GOLDEN).fract() * KILL_SHARE);
                tokio::select! {
                    fetched = self.fetch(READER) => {
                        fetched?;
                        break;
                    }
                    () = tokio::time::sleep(pause) => {}
                }
                let reader = self.mesh.node(READER);
                reader.kill();
                kills += 1;
                reader.start(&Start::Again).await?;
            }
            sent += self.sent(HOLDER).await? - before;
        }
        let twice = sent.saturating_sub(needed) as f64 / f64::from(kills);
        self.progress.done("killing a fetch");
        Ok([
            "killed fetch, bytes transferred twice".into(),
            format!("{:.2} %", twice / self.bytes as f64 * 100.0),
            "at most 1 %".into(),
            format!("{:.2} MB per kill, mean of {kills}", twice / 1e6),
        ])
    }

    /// Bytes of exact weights that a node lacks.
    async fn missing(&self, index: usize) -> Result<u64> {
        let task = Task::Ls { which: Selection::All, missing: false, node: None };
        let listing: Listing = self.mesh.nodes()[index].ask(ControlRequest::weights(task)).await?;
        let missing = listing.slices.iter().filter(|row| row.slice == "exact" && !row.here);
        Ok(missing.map(|row| (row.blob, row.bytes)).collect::<BTreeMap<_, _>>().into_values().sum())
    }

    /// Bytes of weights that a node has sent.
    async fn sent(&self, index: usize) -> Result<u64> {
        let url = format!("{}/metrics", self.mesh.nodes()[index].api()?);
        let text = local_client().build()?.get(url).send().await?.text().await?;
        let value = text.lines().find_map(|line| line.strip_prefix("coel_weights_sent_bytes_total "));
        Ok(value.context("the node does not report its sent bytes")?.trim().parse()?)
    }

    /// Bytes per second of a download from a local web server, including hashing and fsync.
    async fn download(&self) -> Result<f64> {
        let file = std::fs::read_dir(&self.checkpoint)?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .find(|path| path.extension().is_some_and(|extension| extension == "safetensors"))
            .context("a checkpoint without weights")?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/model", listener.local_addr()?);
        let server = tokio::spawn(serve_file(listener, file.clone()));
        let out = self.mesh.folder().join("download");
        let since = Instant::now();
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["--silent", "--fail", "--noproxy", "*", "--output"]).arg(&out).arg(&url).stdin(Stdio::null());
        curl.kill_on_drop(true);
        ensure!(curl.status().await.context("curl cannot be started")?.success(), "curl failed");
        let hashed = out.clone();
        tokio::task::spawn_blocking(move || {
            let file = std::fs::File::open(&hashed)?;
            blake3::Hasher::new().update_reader(&file)?;
            file.sync_all()
        })
        .await??;
        let took = since.elapsed();
        server.abort();
        std::fs::remove_file(&out)?;
        Ok(std::fs::metadata(&file)?.len() as f64 / took.as_secs_f64())
    }

    /// Bytes fetched for an upgrade from Q4 to Q8, relative to a fresh Q8 fetch.
    async fn upgrade(&mut self) -> Result<Row> {
        self.progress.step("from 4 to 8 bits");
        let mut bytes_per_expert = Vec::new();
        for begins_at in [Some(Precision::Q4), None] {
            self.restart(READER, &[], StoredWeights::Delete).await?;
            // Exclude the experts assigned to the reader, since it already has some of their slices.
            let status = self.mesh.nodes()[READER].status().await?;
            let others = status.placement.iter().filter(|(_, held)| held.iter().all(|one| one.node != status.node_id));
            let experts: Vec<ExpertId> = others.filter_map(|(expert, _)| expert.parse().ok()).collect();
            let which = || Selection::These { experts: experts.clone(), layers: Vec::new() };
            if let Some(precision) = begins_at {
                self.fetch_at(READER, which(), precision, FetchFrom::Anyone).await?;
            }
            let fetched = self.fetch_at(READER, which(), Precision::Q8, FetchFrom::Anyone).await?;
            bytes_per_expert.push(fetched.bytes as f64 / experts.len() as f64);
        }
        let upgrade_bytes = bytes_per_expert[0];
        let fresh_bytes = bytes_per_expert[1];
        self.progress.done("from 4 to 8 bits");
        Ok([
            "from 4 to 8 bits, bytes relative to a full 8-bit fetch".into(),
            format!("{:.3}", upgrade_bytes / fresh_bytes),
            "at most 0.50".into(),
            format!("{:.2} and {:.2} MB per expert", upgrade_bytes / 1e6, fresh_bytes / 1e6),
        ])
    }

    /// Compares fetching slices from a node that must quantize them on demand with fetching from one that stores them.
    async fn derived(&mut self) -> Result<Row> {
        self.progress.step("slices from exact weights");
        let mut rates = Vec::new();
        // `second` has fetched only exact weights, so it must quantize them.
        for name in ["second", "holder"] {
            self.restart(READER, &[], StoredWeights::Delete).await?;
            let from = FetchFrom::Node(name.into());
            rates.push(self.fetch_at(READER, Selection::All, Precision::Q8, from).await?.rate());
        }
        let on_demand = rates[0];
        let stored = rates[1];
        self.progress.done("slices from exact weights");
        Ok([
            "slices quantized on demand, relative to stored slices".into(),
            format!("{:.2}x", on_demand / stored),
            "-".into(),
            format!("{:.0} and {:.0} MB/s", on_demand / 1e6, stored / 1e6),
        ])
    }

    /// The p99 latency of expert calls to a node that is uploading weights, relative to an idle one.
    async fn calls_while_serving(&mut self) -> Result<Row> {
        self.progress.step("expert calls while serving");
        self.restart(READER, &[], StoredWeights::Delete).await?;
        let mut caller = Caller::new(self.mesh, &self.model, node("caller", &self.budget, READER_PERCENT)).await?;
        let mut idle = Vec::new();
        while idle.len() < CALLS {
            idle.push(caller.call().await?);
        }
        // The reader represents another machine, so it must not compete for CPU.
        self.mesh.node(READER).give_way();
        let mut busy = Vec::new();
        let fetched = {
            let mut fetching = std::pin::pin!(self.fetch(READER));
            loop {
                tokio::select! {
                    biased;
                    fetched = &mut fetching => break fetched?,
                    took = caller.call() => busy.push(took?),
                }
            }
        };
        let idle_s = p99(&mut idle);
        let busy_s = p99(&mut busy);
        let calls = busy.len();
        self.progress.done("expert calls while serving");
        Ok([
            "p99 of expert calls while serving, relative to idle".into(),
            format!("{:.2}x", busy_s / idle_s),
            "at most 2.00x".into(),
            format!(
                "{:.2} and {:.2} ms, {calls} calls, at {:.0} MB/s; the reader at idle priority",
                busy_s * 1e3,
                idle_s * 1e3,
                fetched.rate() / 1e6
            ),
        ])
    }

    /// Adds two more nodes that have all weights.
    async fn add_sources(&mut self) -> Result<()> {
        self.progress.step("two more nodes fetch everything");
        for (index, name) in [(SECOND, "second"), (THIRD, "third")] {
            self.join(name, READER_PERCENT).await?;
            self.fetch(index).await?;
        }
        self.progress.done("three nodes have everything");
        Ok(())
    }

    /// Measures a fetch from three sources that are limited to 100 Mbit/s each.
    async fn shaped(&mut self) -> Result<Row> {
        self.progress.step("three sources of 100 Mbit/s");
        for index in [HOLDER, SECOND, THIRD] {
            self.restart(index, &["--upload-limit", "12.5MB/s"], StoredWeights::Keep).await?;
        }
        self.restart(READER, &[], StoredWeights::Delete).await?;
        let fetched = self.fetch(READER).await?;
        for index in [HOLDER, SECOND, THIRD] {
            self.restart(index, &[], StoredWeights::Keep).await?;
        }
        self.progress.done("three sources of 100 Mbit/s");
        Ok([
            "three sources of 100 Mbit/s, relative to their sum".into(),
            format!("{:.0} %", fetched.rate() / SHAPED_BYTES_S / 3.0 * 100.0),
            "at least 90 %".into(),
            format!("{:.1} MB/s", fetched.rate() / 1e6),
        ])
    }

    /// Measures a fetch from three sources, of which one is suspended and one has a flipped bit in every large blob.
    async fn stalled_and_corrupt(&mut self) -> Result<Row> {
        self.progress.step("three healthy sources, then one stalled and one corrupt");
        self.restart(READER, &[], StoredWeights::Delete).await?;
        let healthy = self.fetch(READER).await?;
        self.mesh.node(THIRD).stop().await;
        corrupt_blobs(&self.mesh.nodes()[THIRD].data().join("blobs"))?;
        self.mesh.node(THIRD).start(&Start::Again).await?;
        self.ready(THIRD).await?;
        self.restart(READER, &[], StoredWeights::Delete).await?;
        self.mesh.node(SECOND).suspend();
        let fetched = self.fetch(READER).await;
        self.mesh.node(SECOND).resume();
        let fetched = fetched?;
        let warnings = self.mesh.nodes()[READER].status().await?.warnings;
        let expected = format!("{} {SENT_WRONG_WEIGHTS}", self.mesh.nodes()[THIRD].name());
        ensure!(
            warnings.iter().any(|warning| warning.contains(&expected)),
            "the corrupt source was not reported: {warnings:?}"
        );
        self.progress.done("one source stalled and one sent corrupt data");
        Ok([
            "one stalled and one corrupt source, time relative to three healthy ones".into(),
            format!("{:.2}x", healthy.rate() / fetched.rate()),
            "at most 1.50x".into(),
            format!("{:.0} and {:.0} MB/s, not shaped", fetched.rate() / 1e6, healthy.rate() / 1e6),
        ])
    }
}

fn node(name: &str, budget: &Budget, percent: u64) -> NodeSpec {
    let memory_bytes = budget.bytes(percent);
    let kv_tokens = budget.kv_tokens;
    NodeSpec { name: name.into(), memory_bytes, kv_tokens, ..NodeSpec::default() }
}

/// Writes a random checkpoint with 6.3 MB experts to `folder`. Returns its path and size.
pub(crate) async fn synthesize(folder: &Path, layers: u16) -> Result<(PathBuf, u64)> {
    let shape = [("hidden_size", json!(HIDDEN)), ("moe_intermediate_size", json!(HIDDEN))];
    synthetic::checkpoint(folder, layers, &shape).await
}

/// Flips a bit in the middle of every large blob.
fn corrupt_blobs(blobs: &Path) -> Result<()> {
    use coel_os::file::FileExt;
    for folder in std::fs::read_dir(blobs)? {
        for blob in std::fs::read_dir(folder?.path())? {
            let file = std::fs::File::options().read(true).write(true).open(blob?.path())?;
            let bytes = file.metadata()?.len();
            if bytes > 1 << 20 {
                let mut byte = [0];
                file.read_exact_at(&mut byte, bytes / 2)?;
                file.write_all_at(&[byte[0] ^ 1], bytes / 2)?;
            }
        }
    }
    Ok(())
}

/// A minimal web server that returns one file for every request.
async fn serve_file(listener: TcpListener, path: PathBuf) -> Result<()> {
    loop {
        let (mut client, _) = listener.accept().await?;
        // The request is shorter than the buffer and comes in one piece.
        let _ = client.read(&mut [0; 4096]).await?;
        let mut file = tokio::fs::File::open(&path).await?;
        let head =
            format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", file.metadata().await?.len());
        client.write_all(head.as_bytes()).await?;
        let mut buffer = vec![0; 1 << 20];
        loop {
            match file.read(&mut buffer).await? {
                0 => break,
                read => client.write_all(&buffer[..read]).await?,
            }
        }
        client.shutdown().await?;
    }
}

/// Calls experts as a home does, one row at a time, using the identity of a stopped member.
struct Caller {
    /// Keeps the stream open.
    _gossip: coel_gossip::Handle,
    stream: FrameStream,
    call: Call,
    /// The experts that the host may have, by layer.
    experts: BTreeMap<u16, Vec<u16>>,
}

impl Caller {
    async fn new(mesh: &mut Mesh, model: &str, spec: NodeSpec) -> Result<Self> {
        let invite = mesh.invite(1).await?;
        let holder = &mesh.nodes()[HOLDER];
        let peer: PeerId = holder.peer_id()?.parse()?;
        let port: u16 = holder.port();
        let member = mesh.add(spec)?;
        member.start(&Start::Join(invite)).await?;
        ensure!(member.stop().await, "the caller did not stop");
        let identity = load_or_create(&member.data().join("identity.key"))?;
        let mut config = coel_gossip::Config::new(identity);
        config.mdns = false;
        config.listen = vec!["/ip4/127.0.0.1/tcp/0".parse()?];
        let gossip = coel_gossip::start(config).await?;
        let address: Multiaddr = format!("/ip4/127.0.0.1/tcp/{port}").parse()?;
        gossip.set_members([(peer, vec![address])].into());
        let stream = gossip.open(peer, PROTOCOL).await?;
        let status = mesh.nodes()[HOLDER].status().await?;
        let mut experts: BTreeMap<u16, Vec<u16>> = BTreeMap::new();
        for expert in status.placement.keys().filter_map(|expert| expert.parse::<ExpertId>().ok()) {
            experts.entry(expert.layer).or_default().push(expert.index);
        }
        let rows = vec![0.5; HIDDEN];
        let steps = vec![SumStep::below(&rows)];
        let call = Call {
            model: model_tag(model.parse()?),
            sums: SumFormat::Whole,
            format: RowFormat::F32,
            experts: ExpertCall { layer: 0, hidden: HIDDEN, rows, routes: Vec::new(), steps },
        };
        Ok(Self { _gossip: gossip, stream, call, experts })
    }

    /// Calls experts of the next layer. Returns the latency in seconds.
    async fn call(&mut self) -> Result<f64> {
        let next = self.experts.range(self.call.experts.layer + 1..).next().or_else(|| self.experts.first_key_value());
        let (&layer, _) = next.context("the host has no experts")?;
        self.call.experts.layer = layer;
        loop {
            tokio::time::sleep(CALL_PAUSE).await;
            let experts = self.experts.entry(layer).or_default();
            ensure!(experts.len() >= EXPERTS_CALLED, "the host has too few experts of layer {layer}");
            let called = experts.iter().take(EXPERTS_CALLED);
            self.call.experts.routes = vec![called.map(|&expert| Route { expert, weight: 0.5 }).collect()];
            let frame = encode_call(&self.call);
            let since = Instant::now();
            self.stream.send(&frame).await?;
            let reply = self.stream.recv().await?.context("the host hung up")?;
            let took = since.elapsed().as_secs_f64();
            match decode_reply(&reply, &self.call)?.0 {
                ReplyHeader::Done { .. } => return Ok(took),
                // The placement has moved these experts to another node.
                ReplyHeader::NotHeld(gone) => experts.retain(|expert| gone.iter().all(|gone| gone.index != *expert)),
                other => bail!("the host replied {other:?}"),
            }
        }
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// The 99th percentile.
fn p99(seconds: &mut [f64]) -> f64 {
    seconds.sort_by(f64::total_cmp);
    seconds.get(seconds.len() * 99 / 100).copied().unwrap_or(f64::NAN)
}
