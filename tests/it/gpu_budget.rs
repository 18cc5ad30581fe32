//! A GPU node keeps its scratch memory within `--vram` and offloads the experts that do not fit. It runs on the first
//! Vulkan device, which is a software one in CI.

use coel_model::serve::device_name::Device;
use coel_model::serve::drivers::memory;
use coel_model::serve::scratch::gpu_memory;
use coel_model::serve::setup::ExecutorKind;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::settle::Wanted;
use coel_testnet::cluster::steps::{import, settle};
use coel_testnet::progress::Progress;
use coel_testnet::{Budget, ask};
use coel_weights::folder::ModelFolder;

use crate::support::{MODEL, QUESTION, fixture, launcher, skip, turn};

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn scratch_memory_counts_towards_vram_and_the_rest_is_offloaded() {
    let _turn = turn().await;
    let device = Device::Vulkan(0);
    if memory(device).is_none() {
        return skip("COEL_REQUIRE_VULKAN", &format!("{device} is missing, or does not report its memory"));
    }
    let folder = ModelFolder::open(&fixture()).unwrap();
    let scratch = gpu_memory(device, ExecutorKind::Tuned, Some(folder.spec())).unwrap().overhead;
    let budget = Budget::of(&fixture()).unwrap();
    let vram = budget.bytes(50) + scratch;
    let flags = ["--device", "vulkan:0", "--vram", &vram.to_string(), "--precision", "exact", "--trunk", "exact"];
    let spec = NodeSpec {
        name: "gpu".into(),
        memory_bytes: 64 << 20,
        kv_tokens: budget.kv_tokens,
        flags: flags.map(Into::into).into(),
        ..NodeSpec::default()
    };
    let (mut mesh, progress) = (Mesh::new(launcher()).unwrap(), &mut Progress::new());
    mesh.create(spec).await.unwrap();
    import(&mesh, fixture(), MODEL, progress).await.unwrap();
    settle(&mut mesh, Wanted { nodes: 1, experts: budget.experts, replicas: 1 }, progress).await.unwrap();

    let node = &mesh.nodes()[0];
    let answer = ask::chat(&node.api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap();
    assert!(answer.usage["coel"]["other_classes"].to_string().contains("cpu-"), "{}", answer.usage);
    let status = node.status().await.unwrap();
    let ledger = status.own.ledger.unwrap();
    assert_eq!((status.nodes[0].vram_budget_bytes, status.own.host_budget_bytes), (Some(vram), 64 << 20));
    assert!(0 < ledger.cpu_offload_bytes && ledger.cpu_offload_bytes < ledger.expert_bytes, "{ledger:?}");
    assert!(ledger.total() - ledger.cpu_offload_bytes + scratch <= vram, "{ledger:?}");
}
