//! Measures a node's memory use while it pulls a model: `coel-testnet bench memory`.
//!
//! One node pulls synthetic models of two sizes from a local hub, and its memory is sampled until each model is
//! registered. The result is extrapolated to a large model, which therefore need not fit on the disk. Every node starts
//! with empty folders. Only anonymous memory (`RssAnon`) counts, since the OS can reclaim file pages.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use coel_cloud::testing::Hub;
use coel_model::tools::synth::SynthSpec;
use coel_node::control::Request;
use coel_node::service::ModelInfo;

use crate::cluster::mesh::Mesh;
use crate::cluster::node::NodeSpec;
pub use crate::compat::measure;
use crate::progress::Progress;
use crate::system::process::Launcher;

const SHAPE: &str = "qwen1.5-moe-a2.7b";
const REPOSITORY: &str = "coel/synthetic";
/// The model size that the result is extrapolated to.
const LARGE_BYTES: f64 = 60e9;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The node's memory use during one pull.
struct Taken {
    model_bytes: u64,
    before_bytes: u64,
    most_bytes: u64,
}

/// Measures models with these numbers of layers, at 1.1 GB per layer, and prints the result.
///
/// # Errors
/// If a mesh operation fails or the disk is too small. A model needs three times its size.
pub(crate) async fn measure_with(launcher: &Launcher, folder: &Path, layers: &[u16]) -> Result<()> {
    let mut taken = Vec::new();
    for &layers in layers {
        taken.push(pull(launcher, folder, layers).await?);
    }
    for Taken { model_bytes, before_bytes, most_bytes } in &taken {
        writeln!(
            std::io::stdout(),
            "a node that pulls and imports {:.1} GB: at most {} MB of anonymous memory, {} MB when idle",
            *model_bytes as f64 / 1e9,
            most_bytes / 1_000_000,
            before_bytes / 1_000_000
        )?;
    }
    let [small, large] = &taken[..] else { bail!("two sizes are measured") };
    let grown = large.most_bytes as f64 - small.most_bytes as f64;
    let slope = grown.max(0.0) / (large.model_bytes as f64 - small.model_bytes as f64).max(1.0);
    let expected = large.most_bytes.max(small.most_bytes) as f64 + slope * (LARGE_BYTES - large.model_bytes as f64);
    writeln!(
        std::io::stdout(),
        "{:.1} MB more for each GB: {:.0} MB for a model of 60 GB",
        slope * 1e3,
        expected / 1e6
    )?;
    Ok(())
}

async fn pull(launcher: &Launcher, folder: &Path, layers: u16) -> Result<Taken> {
    let mut progress = Progress::new();
    progress.step("generating a model");
    let checkpoint = folder.join(format!("model-{layers}"));
    let spec = SynthSpec::new(SHAPE, Some(usize::from(layers)), 0)?;
    let (model_bytes, out) = (spec.weight_bytes(), checkpoint.clone());
    tokio::task::spawn_blocking(move || spec.write(&out, |_, _| ())).await??;
    let size = format!("{:.1} GB", model_bytes as f64 / 1e9);
    progress.done(&format!("a model of {size}"));
    progress.step("a node pulls it");
    let mut mesh = Mesh::new(launcher.clone())?;
    let (hub, budget) = (Hub::start(REPOSITORY, &checkpoint).await?, mesh.budget(&checkpoint)?);
    let node = mesh.create(NodeSpec {
        name: "puller".into(),
        memory_bytes: budget.bytes(100),
        kv_tokens: budget.kv_tokens,
        env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())],
        ..NodeSpec::default()
    });
    let pid = node.await?.pid().context("the node has exited")?;
    let before_bytes = anonymous_bytes(pid)?;
    let mut most_bytes = before_bytes;
    let request = Request::Pull { location: REPOSITORY.parse()?, name: None };
    {
        let mut pulling = std::pin::pin!(mesh.nodes()[0].ask::<ModelInfo>(&request, |what, done, total| {
            progress.detail(&format!("{what}: {done} of {total}"));
        }));
        loop {
            tokio::select! {
                biased;
                pulled = &mut pulling => break drop(pulled?),
                () = tokio::time::sleep(SAMPLE_INTERVAL) => most_bytes = most_bytes.max(anonymous_bytes(pid)?),
            }
        }
    }
    mesh.shut_down().await;
    progress.done(&format!("a node pulled {size}"));
    std::fs::remove_dir_all(&checkpoint)?;
    Ok(Taken { model_bytes, before_bytes, most_bytes })
}

/// The anonymous memory of a process.
fn anonymous_bytes(pid: u32) -> Result<u64> {
    Ok(coel_os::process::memory(pid).context("the node has exited")?.anonymous_bytes)
}
