//! Measures a node's memory use while it pulls a model: `coel-testnet bench memory`.
//!
//! One node pulls synthetic models of two sizes from a local hub, and its memory is sampled until each model is
//! registered. The result is extrapolated to a large model, which therefore need not fit on the disk. Every node starts
//! with empty folders. Only anonymous memory (`RssAnon`) counts, since the OS can reclaim file pages.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use coel_api::service::ModelInfo;
use coel_cloud::testing::Hub;
use coel_model::tools::synth::SynthSpec;

use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec};
use crate::cluster::requests;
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
pub async fn measure(launcher: &Launcher, folder: &Path, layers: &[u16]) -> Result<()> {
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
    let [small, large] = &taken[..] else { bail!("expected measurements of exactly two model sizes") };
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
    let model_bytes = spec.weight_bytes();
    let out = checkpoint.clone();
    tokio::task::spawn_blocking(move || spec.write(&out, |_, _| ())).await??;
    let size = format!("{:.1} GB", model_bytes as f64 / 1e9);
    progress.done(&format!("a model of {size}"));
    progress.step("a node pulls it");
    let mut mesh = Mesh::new(launcher.clone())?;
    let hub = Hub::start(REPOSITORY, &checkpoint).await?;
    let budget = mesh.budget(&checkpoint)?;
    let node = mesh.create(NodeSpec {
        name: "puller".into(),
        memory_bytes: budget.bytes(100),
        kv_tokens: budget.kv_tokens,
        env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())],
        ..NodeSpec::default()
    });
    let before_bytes = anonymous_bytes(node.await?)?;
    let mut most_bytes = before_bytes;
    let request = requests::pull(REPOSITORY.parse()?);
    let pulled: Result<ModelInfo, _> = {
        let data = mesh.nodes()[0].data();
        let mut pulling = std::pin::pin!(requests::follow(&data, request, |what, done, total| {
            progress.detail(&format!("{what}: {done} of {total}"));
        }));
        loop {
            tokio::select! {
                biased;
                pulled = &mut pulling => break pulled,
                () = tokio::time::sleep(SAMPLE_INTERVAL) => most_bytes = most_bytes.max(anonymous_bytes(mesh.node(0))?),
            }
        }
    };
    mesh.node(0).check_alive()?;
    pulled.with_context(|| format!("the pull failed\n{}", mesh.nodes()[0].tail()))?;
    mesh.shut_down().await;
    progress.done(&format!("a node pulled {size}"));
    std::fs::remove_dir_all(&checkpoint)?;
    Ok(Taken { model_bytes, before_bytes, most_bytes })
}

/// The anonymous memory of a node. If it has exited, the error has its status and the end of its log.
fn anonymous_bytes(node: &mut Node) -> Result<u64> {
    let memory = node.pid().and_then(coel_os::process::memory);
    node.check_alive()?;
    Ok(memory.with_context(|| format!("cannot read the node's memory use\n{}", node.tail()))?.anonymous_bytes)
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sampling_a_node_that_has_exited_reports_its_status() {
        let mut mesh = Mesh::new(Launcher::of("false")).unwrap();
        mesh.create(NodeSpec { name: "a".into(), ..NodeSpec::default() }).await.unwrap_err();
        let error = anonymous_bytes(mesh.node(0)).unwrap_err().to_string();
        assert!(error.contains("a ended with exit code 1"), "{error}");
    }
}
