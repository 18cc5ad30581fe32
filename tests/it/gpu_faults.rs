//! A node's reaction to faults that are planted in its GPU, on software Vulkan and on the mock CUDA driver.

use std::path::{Path, PathBuf};
use std::process::Command;

use coel_store::Split;
use coel_testnet::cluster::layout::Route;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::stages::{self, Goal};
use coel_testnet::cluster::steps::import;
use coel_testnet::progress::Progress;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::several_gpus::lavapipe;
use crate::support::{Copy, MODEL, coel_at, fixture, last_words, launcher, post, report_skip, run, turn, until};

/// More than a page of the KV cache.
const PROMPT: &str = "Once upon a time there was a little girl who lived in a small house near the big green forest. Every day she \
     went to the river with her dog, and every night she came home. One morning she";
const MEMORY_BYTES: u64 = 256 << 20;
/// Enough to take requests, but not to run a layer.
const ENTRY_BYTES: u64 = 6 << 20;
const EXACT: [&str; 4] = ["--precision", "exact", "--trunk", "exact"];

/// A machine with two GPUs.
struct Gpus {
    api: &'static str,
    environment: Vec<(String, String)>,
    folder: TempDir,
}

impl Gpus {
    fn vulkan() -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        let mut environment = lavapipe::twice(folder.path())?;
        environment.push(("CUDA_VISIBLE_DEVICES".into(), String::new()));
        Some(Self { api: "vulkan", environment, folder })
    }

    async fn cuda() -> Option<Self> {
        if !cfg!(all(target_os = "linux", target_arch = "x86_64")) || Command::new("g++").output().is_err() {
            report_skip("the mock CUDA driver needs Linux, x86-64 and g++");
            return None;
        }
        let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("cuda/with-mock"));
        let names = ["MOCK_CUDA_HOME", "CUDA_PATH", "LD_LIBRARY_PATH"];
        command.arg("printenv").args(names);
        let values = run(command).await;
        let fixed =
            [("MOCK_CUDA_DEVICES", "2"), ("VK_DRIVER_FILES", "/nonexistent"), ("VK_ICD_FILENAMES", "/nonexistent")];
        let environment = names.into_iter().zip(values.printed().lines()).chain(fixed);
        let environment = environment.map(|(name, value)| (name.into(), value.into())).collect();
        Some(Self { api: "cuda", environment, folder: tempfile::tempdir().unwrap() })
    }

    async fn all() -> impl Iterator<Item = Self> {
        Self::vulkan().into_iter().chain(Self::cuda().await)
    }

    fn name(&self, number: u8) -> String {
        format!("{}:{number}", self.api)
    }

    /// Starts a node whose `fault` is dormant until [`strike`].
    async fn start(&self, fault: &str, flags: &[&str]) -> Mesh {
        let mut mesh = Mesh::new(launcher()).unwrap();
        let spec = self.spec(&mesh, fault, flags);
        mesh.create(spec).await.unwrap();
        mesh
    }

    fn spec(&self, mesh: &Mesh, fault: &str, flags: &[&str]) -> NodeSpec {
        let own = [
            ("COEL_TEST_GPU_FAULT".into(), format!("{fault}:{}", trigger(mesh).display())),
            ("COEL_TEST_GPU_SPEEDUP".into(), "1e9".into()),
            ("XDG_CACHE_HOME".into(), self.folder.path().display().to_string()),
        ];
        let env = self.environment.iter().chain(&own).map(|(name, value)| (name.into(), value.into())).collect();
        // The testnet's nodes default to the CPU.
        let device = if flags.contains(&"--device") { &[][..] } else { &["--device", "auto"] };
        let flags = flags.iter().chain(device).chain(&EXACT).map(Into::into).collect();
        NodeSpec { name: "gpu".into(), memory_bytes: MEMORY_BYTES, flags, env, ..NodeSpec::default() }
    }
}

fn trigger(mesh: &Mesh) -> PathBuf {
    mesh.folder().join("fault")
}

fn strike(mesh: &Mesh) {
    std::fs::write(trigger(mesh), "").unwrap();
}

/// Imports a model, and returns the kernel class that serves it.
async fn load(mesh: &mut Mesh, model: PathBuf) -> String {
    import(mesh, model, MODEL, &mut Progress::new()).await.unwrap();
    until(mesh, 0, "ready", |status| status.readiness.ready && status.device.is_some()).await.device.unwrap()
}

fn request() -> String {
    json!({ "model": MODEL, "prompt": PROMPT, "max_tokens": 3, "temperature": 0 }).to_string()
}

async fn complete(mesh: &mut Mesh, code: u16) -> Value {
    let (found, reply) = post(&format!("{}/v1/completions", mesh.nodes()[0].api().unwrap()), request()).await;
    assert_eq!(found, code, "{reply}\n{}", mesh.last_words().await);
    reply
}

async fn fallbacks(mesh: &Mesh) -> Vec<Value> {
    let status = coel_at(&mesh.nodes()[0].data(), ["status", "--json"]).await;
    status.json::<Value>()["own"]["gpu_fallbacks"].as_array().unwrap().clone()
}

/// Checks that `status` and `doctor` say that the node has left the `failed` GPU for `next`.
async fn check_reports(mesh: &Mesh, failed: &str, next: &str, reason: &str) {
    let first = fallbacks(mesh).await.remove(0);
    assert_eq!([&first["device"], &first["uses"]], [failed, next], "{first}");
    check_printed(mesh, &[&format!("runs on {next} instead of {failed}"), reason], 1).await;
}

/// Checks that `status` and `doctor` both print all `phrases`.
async fn check_printed(mesh: &Mesh, phrases: &[&str], doctor_code: i32) {
    for (command, code) in [("status", 0), ("doctor", doctor_code)] {
        let ended = coel_at(&mesh.nodes()[0].data(), [command]).await;
        let text = Vec::from_iter(ended.stdout.split_whitespace()).join(" ");
        assert!(phrases.iter().all(|phrase| text.contains(phrase)), "{text}");
        assert_eq!(ended.code, Some(code), "{text}");
    }
}

/// Checks that a request survives the fault, and that only a GPU that `may_corrupt` pages clears its model's cache.
async fn check_failover(gpus: &Gpus, mesh: &mut Mesh, may_corrupt: bool) {
    assert!(load(mesh, fixture()).await.starts_with(gpus.api));
    let cached = |reply: &Value| reply["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap();
    let before = complete(mesh, 200).await;
    assert!(cached(&complete(mesh, 200).await) > 0);
    strike(mesh);
    let after = complete(mesh, 200).await;
    assert_eq!(after["choices"], before["choices"]);
    assert!(!may_corrupt || cached(&after) == 0, "{after}");
    let cleared = ["cache-cleared", "cache-cleared-models"].map(|file| mesh.nodes()[0].data().join(file).exists());
    assert_eq!(cleared, [false, may_corrupt]);
    assert!(after["usage"]["coel"]["failovers"].as_u64() > Some(0), "{after}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_request_continues_on_the_next_gpu() {
    let _turn = turn().await;
    for gpus in Gpus::all().await {
        for (fault, reason) in [
            ("lost:*", "is lost"),
            ("drop:attention", "is lost"),
            ("fail:attention", "3 times"),
            ("nan:attention", "non-finite"),
        ] {
            let mut mesh = gpus.start(&format!("{}={fault}", gpus.name(0)), &[]).await;
            check_failover(&gpus, &mut mesh, reason != "is lost").await;
            check_reports(&mesh, &gpus.name(0), &gpus.name(1), reason).await;
        }
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_node_that_loses_its_gpus_keeps_to_the_cpu_and_its_memory() {
    let _turn = turn().await;
    for gpus in Gpus::all().await {
        let mut mesh = gpus.start("lost:*", &["--vram", "2GiB"]).await;
        check_failover(&gpus, &mut mesh, false).await;
        std::fs::remove_file(trigger(&mesh)).unwrap();
        coel_at(&mesh.nodes()[0].data(), ["model", "unload", MODEL]).await.printed();
        let status = until(&mut mesh, 0, "unloaded", |status| status.device.is_none()).await;
        let advertised = (status.nodes[0].memory_budget_bytes, status.nodes[0].vram_budget_bytes);
        assert_eq!((status.own.memory_budget_bytes, advertised), (MEMORY_BYTES, (Some(MEMORY_BYTES), None)));
        complete(&mut mesh, 200).await;
        check_reports(&mesh, &gpus.name(0), "cpu", "is lost").await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_request_survives_the_loss_of_a_peers_gpu() {
    let _turn = turn().await;
    let Some(gpus) = Gpus::vulkan() else { return };
    let kv_tokens = 512;
    let cpu = |name: &str, memory_bytes| {
        let flags = EXACT.map(Into::into).into();
        NodeSpec { name: name.into(), memory_bytes, kv_tokens, flags, ..NodeSpec::default() }
    };
    // The stage moves to the peer's CPU if it fits there, and otherwise to another node.
    for (memory_bytes, next) in [(MEMORY_BYTES, "gpu"), (ENTRY_BYTES, "spare")] {
        let mut mesh = Mesh::new(launcher().with_split(Split::Layers)).unwrap();
        mesh.create(cpu("entry", ENTRY_BYTES)).await.unwrap();
        let invite = mesh.invite(2).await.unwrap();
        let peer = NodeSpec { memory_bytes, kv_tokens, ..gpus.spec(&mesh, "lost:*", &["--vram", "2GiB"]) };
        mesh.join(vec![peer], &invite).await.unwrap();
        import(&mesh, fixture(), MODEL, &mut Progress::new()).await.unwrap();
        stages::wait_for(&mut mesh, Goal::SERVING.at_once()).await.unwrap();
        let before = complete(&mut mesh, 200).await;
        assert!(before["usage"]["coel"]["other_classes"].to_string().contains("vulkan"), "{before}");

        strike(&mesh);
        let url = format!("{}/v1/completions", mesh.nodes()[0].api().unwrap());
        let recovery = async {
            until(&mut mesh, 1, "off the GPU", |status| status.own.memory_budget_bytes <= memory_bytes).await;
            // A spare that joined earlier could take the stage before the fault, depending on measured speeds.
            if next == "spare" {
                mesh.join(vec![cpu(next, MEMORY_BYTES)], &invite).await.unwrap();
            }
        };
        let ((code, after), ()) = tokio::join!(post(&url, request()), recovery);
        assert_eq!(code, 200, "{after}\n{}", mesh.last_words().await);
        assert_eq!(after["choices"], before["choices"]);
        assert!(Route::of_usage(&after["usage"]).uses(next), "{after}");
        assert!(after["usage"]["coel"]["failovers"].as_u64() > Some(0), "{after}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn status_and_doctor_name_the_simpler_kernels() {
    let _turn = turn().await;
    let Some(gpus) = Gpus::cuda().await else { return };
    let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/quantized/gpt-oss-mxfp4");
    for (fault, feature) in [("wrong:mma", "tensor cores"), ("wrong:subgroups", "subgroups")] {
        let mut mesh = gpus.start(fault, &[]).await;
        strike(&mesh);
        assert!(load(&mut mesh, model.clone()).await.starts_with(gpus.api));
        check_printed(&mesh, &[&format!("{MODEL} runs on cuda:0 without {feature}, because")], 0).await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_gpu_that_is_wrong_on_the_model_never_serves_it() {
    let _turn = turn().await;
    for gpus in Gpus::all().await {
        let mut mesh = gpus.start("wrong:attention", &[]).await;
        strike(&mesh);
        assert!(load(&mut mesh, fixture()).await.starts_with("cpu"));
        complete(&mut mesh, 200).await;
        check_reports(&mesh, &gpus.name(0), "cpu", "differs from the CPU").await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_named_gpu_never_falls_back() {
    let _turn = turn().await;
    let Some(gpus) = Gpus::vulkan() else { return };
    let mut mesh = gpus.start("nan:attention", &["--device", "vulkan:0"]).await;
    load(&mut mesh, fixture()).await;
    strike(&mesh);
    let error = complete(&mut mesh, 500).await.to_string();
    assert!(error.contains("vulkan:0 computed non-finite values") && !error.contains("weights"), "{error}");
    assert!(fallbacks(&mesh).await.is_empty());

    let mut mesh = gpus.start("lost:*", &["--device", "vulkan:0"]).await;
    load(&mut mesh, fixture()).await;
    strike(&mesh);
    let body = json!({ "model": MODEL, "prompt": PROMPT }).to_string();
    let (code, reply) = post(&format!("{}/v1/completions", mesh.nodes()[0].api().unwrap()), body).await;
    assert!(code >= 500, "{reply}");
    assert!(last_words(&mut mesh, 0).await.contains("the device is lost"));
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn weights_that_overflow_are_not_blamed_on_the_gpu() {
    let _turn = turn().await;
    let Some(gpus) = Gpus::vulkan() else { return };
    // The check at load finds the first. The second is in a layer that it skips, so only the CPU's output tells.
    for tensor in ["model.norm.weight", "model.layers.0.input_layernorm.weight"] {
        check_overflow(&gpus, tensor).await;
    }
}

async fn check_overflow(gpus: &Gpus, tensor: &str) {
    let model = Copy::new();
    model.edit_weights(|header, data| {
        let [start, end] = [0, 1].map(|at| header[tensor]["data_offsets"][at].as_u64().unwrap() as usize);
        // The largest BF16 value.
        data[start..end].fill(0x7f);
    });
    let mut mesh = gpus.start("nan:*", &[]).await;
    load(&mut mesh, model.dir()).await;
    let error = complete(&mut mesh, 500).await.to_string();
    assert!(error.contains("non-finite weights"), "{error}");
    until(&mut mesh, 0, "on the GPU", |status| status.device.as_ref().is_some_and(|it| it.starts_with("vulkan"))).await;
    assert!(fallbacks(&mesh).await.is_empty());
}
