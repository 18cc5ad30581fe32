//! Measures the cloud traffic and duration of a model pull: `coel-testnet bench pull`.
//!
//! A synthetic model is served by one local hub per node, each limited to 200 Mbit/s. One node pulls it alone, then
//! four cold nodes together. Every mesh starts with empty folders. The time runs until the model is registered,
//! including calibration. It also times a [rise] in precision. Given a GGUF file, it compares one node's pull with `curl`
//! instead.

mod rise;

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coel_api::service::ModelInfo;
use coel_cloud::testing::Hub;
use coel_cloud::testing::controls::{delay, list_hashes};
use coel_node::import::Until;
use coel_weights::input::fault;

use crate::bench::weights::synthesize;
use crate::checkpoint::budget::Budget;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::NodeSpec;
use crate::cluster::requests;
use crate::progress::Progress;
use crate::system::process::Launcher;

const NODES: usize = 4;
const REPOSITORY: &str = "coel/synthetic";
/// 200 Mbit/s from the cloud.
const CLOUD_BYTES_S: u64 = 25_000_000;
/// 1 Gbit/s between nodes.
const LAN: &str = "125MB/s";

/// The bandwidth (1 Gbit/s) and the response delay of the hub in the comparison with `curl`.
const LINE_BYTES_S: u64 = 125_000_000;
const LINE_DELAY: Duration = Duration::from_millis(100);

/// The cloud bytes and duration of one pull.
struct Pulled {
    bytes: u64,
    took: Duration,
}

/// Measures the figures and prints them. `layers` sets the model's size, at 150 MB per layer.
///
/// # Errors
/// If a mesh operation fails.
pub async fn measure(mesh: &Mesh, layers: u16) -> Result<()> {
    let mut progress = Progress::new();
    progress.step("generating a model");
    let (checkpoint, bytes) = synthesize(mesh.folder(), layers).await?;
    progress.done(&format!("a model of {:.2} GB", bytes as f64 / 1e9));
    progress.step("one node pulls it alone");
    let alone = pull(mesh.launcher(), &checkpoint, 1).await?;
    progress.done("one node pulled it alone");
    progress.step("four cold nodes pull it together");
    let together = pull(mesh.launcher(), &checkpoint, NODES).await?;
    progress.done("four nodes pulled it together");
    progress.step("nodes rise from Q4 to Q8");
    let rises = rise::measure(mesh.launcher(), &checkpoint).await?;
    progress.clear();
    for (source, rise) in ["the cloud", "a peer"].into_iter().zip(rises) {
        writeln!(
            std::io::stdout(),
            "Q4 to Q8 from {source}: {:.1} s for {:.0} MB, of which {:.0} from the cloud",
            rise.took.as_secs_f64(),
            rise.bytes as f64 / 1e6,
            rise.cloud_bytes as f64 / 1e6,
        )?;
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    writeln!(
        std::io::stdout(),
        "bytes from the cloud when {NODES} cold nodes pull, relative to one copy: {:.3}",
        together.bytes as f64 / bytes as f64
    )?;
    writeln!(
        std::io::stdout(),
        "time relative to one node: {:.2}x ({:.1} and {:.1} s)",
        together.took.as_secs_f64() / alone.took.as_secs_f64(),
        together.took.as_secs_f64(),
        alone.took.as_secs_f64(),
    )?;
    writeln!(
        std::io::stdout(),
        "{cores} cores for all nodes; a model of {:.2} GB; each node has 200 Mbit/s from the cloud and 1 Gbit/s to the others",
        bytes as f64 / 1e9
    )?;
    Ok(())
}

/// Times one `curl` of `file`, and then a pull until the file is checked and the model is registered.
pub(crate) async fn against_curl(mesh: &Mesh, file: &Path) -> Result<()> {
    let file = coel_os::path::canonicalize(file).map_err(fault::at(file))?;
    ensure!(file.is_file(), "{} is not a GGUF file", file.display());
    let bytes = file.metadata()?.len();
    let served = mesh.folder().join("hub");
    let curl_output = mesh.folder().join("download");
    std::fs::create_dir_all(&served)?;
    coel_os::file::link_file(file, served.join("model.gguf"))?;
    let hub = Hub::start(REPOSITORY, served).await?;
    list_hashes(&hub)?;
    hub.limit(LINE_BYTES_S);
    delay(&hub, LINE_DELAY);

    let mut curl = tokio::process::Command::new("curl");
    let since = Instant::now();
    curl.args(["--silent", "--fail", "--location", "--noproxy", "*", "--output"]).arg(&curl_output).kill_on_drop(true);
    curl.arg(format!("{}/{REPOSITORY}/resolve/main/model.gguf", hub.endpoint()));
    ensure!(curl.status().await.context("curl cannot be started")?.success(), "curl failed");
    let curl_s = since.elapsed().as_secs_f64();
    let curl_requests = hub.requests().len();
    std::fs::remove_file(curl_output)?;

    let mut mesh = Mesh::new(mesh.launcher().clone())?;
    let env = vec![("HF_ENDPOINT".into(), hub.endpoint().into())];
    let spec = NodeSpec {
        name: "node-1".into(),
        memory_bytes: bytes + (1 << 30),
        kv_tokens: 4096,
        env,
        ..NodeSpec::default()
    };
    let data = mesh.create(spec).await?.data();
    let request = requests::command_pull(REPOSITORY.parse()?, None, Until::Exact);
    let since = Instant::now();
    // The download of the weights begins with the first progress report that is incomplete, and ends with the first
    // that is complete. `f64::MAX` means that there was no such report.
    let mut weights_begun_s = f64::MAX;
    let mut weights_ended_s = f64::MAX;
    requests::follow::<ModelInfo>(&data, request, |_, done, total| {
        if total > 0 {
            let mark = if done < total { &mut weights_begun_s } else { &mut weights_ended_s };
            *mark = mark.min(since.elapsed().as_secs_f64());
        }
    })
    .await?;
    let pull_s = since.elapsed().as_secs_f64();
    mesh.shut_down().await;
    // `curl` has downloaded one of the copies.
    let pulled_copies = hub.bytes_sent() as f64 / bytes as f64 - 1.0;
    writeln!(
        std::io::stdout(),
        "{:.2} GB at 100 ms and 1 Gbit/s: curl {curl_s:.1} s, pull {pull_s:.1} s (weights from {:.1} to {:.1} s), \
         {} requests, {:.3} copies\nrate of the pull over that of curl: {:.2}",
        bytes as f64 / 1e9,
        weights_begun_s.min(pull_s),
        weights_ended_s.min(pull_s),
        hub.requests().len() - curl_requests,
        pulled_copies,
        curl_s / pull_s
    )?;
    Ok(())
}

async fn pull(launcher: &Launcher, checkpoint: &Path, nodes: usize) -> Result<Pulled> {
    let mut hubs = Vec::new();
    let mut specs = Vec::new();
    let budget = Budget::for_executor(checkpoint, launcher.executor())?;
    for number in 1..=nodes {
        let hub = Hub::start(REPOSITORY, checkpoint).await?;
        list_hashes(&hub)?;
        hub.limit(CLOUD_BYTES_S);
        specs.push(NodeSpec {
            name: format!("node-{number}"),
            memory_bytes: budget.bytes(100),
            kv_tokens: budget.kv_tokens,
            flags: ["--upload-limit", LAN].map(Into::into).into(),
            env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())],
            ..NodeSpec::default()
        });
        hubs.push(hub);
    }
    let mut mesh = Mesh::new(launcher.clone())?;
    mesh.create(specs.remove(0)).await?;
    if !specs.is_empty() {
        mesh.admit(specs).await?;
        mesh.until_up().await?;
    }
    let since = Instant::now();
    let request = requests::pull(REPOSITORY.parse()?);
    let _: ModelInfo = mesh.nodes()[0].ask(request).await?;
    let took = since.elapsed();
    mesh.shut_down().await;
    Ok(Pulled { bytes: hubs.iter().map(Hub::bytes_sent).sum(), took })
}
