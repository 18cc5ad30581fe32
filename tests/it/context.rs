//! The context that a node reserves without flags, and `coel model context`.

use std::path::Path;

use coel_placement::budget::ModelSizes;
use coel_store::{Precision, Split};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_weights::folder::ModelFolder;

use crate::support::{
    Copy, MODEL, add_members, coel_at, continue_tokens, import_as, launcher, turn, until, until_json,
};

/// Waits until the node serves a context of `tokens`, and its experts are all exact if and only if `is_exact`.
pub async fn serves(data: &Path, tokens: u64, is_exact: bool) {
    until_json(data, "status", |status| {
        let own = &status["own"];
        assert!(own["memory_bytes"].as_u64().unwrap() <= own["memory_budget_bytes"].as_u64().unwrap(), "{own}");
        let has_experts = own["experts"] == 144 && (own["precisions"]["exact"] == 144) == is_exact;
        has_experts && status["deployment"]["context_tokens"] == tokens
    })
    .await;
}

/// The bundled model with a context of 16,384 tokens, and a node that has room for 5,120 beside the exact weights.
pub fn long_model_and_node() -> (Copy, NodeSpec) {
    let model = Copy::new();
    model.edit("config.json", |config| config["max_position_embeddings"] = 16_384.into());
    let sizes = ModelSizes::of_folder(&ModelFolder::open(&model.dir()).unwrap());
    let experts = sizes.experts_bytes(Precision::Exact) + sizes.largest_expert_bytes(Precision::Exact);
    let memory_bytes = sizes.fixed_bytes(5120, Precision::Exact) + experts + 50_000;
    (model, NodeSpec { name: "a".into(), memory_bytes, ..NodeSpec::default() })
}

#[tokio::test]
async fn setting_a_minimum_context_lowers_precision_without_a_restart() {
    let _turn = turn().await;
    let (model, node) = long_model_and_node();
    let mut mesh = Mesh::new(launcher()).unwrap();
    let data = mesh.create(node).await.unwrap().data();
    coel_at(&data, ["model", "import", model.dir().to_str().unwrap()]).await.printed();
    serves(&data, 5120, true).await;
    let remedy = "`coel model context 16384`";
    let status = coel_at(&data, ["status"]).await.printed().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(status.contains("5120 tokens") && status.contains(remedy), "{status}");
    // A plan prints only its most important advice, and has the rest in its JSON.
    let plan = coel_at(&data, ["plan"]).await;
    assert!(plan.printed().contains("5120 tokens") && plan.printed().matches("\nadvice ").count() == 1, "{plan:#?}");
    assert!(coel_at(&data, ["plan", "--json"]).await.printed().contains(remedy));

    assert_eq!(coel_at(&data, ["model", "context", "8k"]).await.printed(), "8192");
    serves(&data, 8192, false).await;
    let refused = coel_at(&data, ["model", "context", "32k"]).await;
    assert!(refused.stderr.contains("at most 16384 tokens"), "{}", refused.stderr);
    assert_eq!(coel_at(&data, ["model", "context"]).await.printed(), "8192");

    assert_eq!(coel_at(&data, ["model", "context", "auto"]).await.printed(), "auto");
    serves(&data, 5120, true).await;
}

/// Runs the bundled model on `nodes` whose memory just holds it at Q4 beside the smallest KV cache, and sends a longer
/// prompt than that cache holds.
async fn borrows_context_from_experts(nodes: usize, split: Split) {
    const SMALLEST_POOL: usize = 4096;
    let _turn = turn().await;
    let (model, roomy) = long_model_and_node();
    let sizes = ModelSizes::of_folder(&ModelFolder::open(&model.dir()).unwrap());
    let spec = |index: usize| {
        let part = sizes.of_range(index * 6 / nodes..(index + 1) * 6 / nodes);
        let experts = part.experts_bytes(Precision::Q4) + part.largest_expert_bytes(Precision::Exact);
        let memory_bytes = part.fixed_bytes(SMALLEST_POOL, Precision::Q4) + experts + 50_000;
        NodeSpec { name: format!("n{index}"), memory_bytes, ..roomy.clone() }
    };
    let mut mesh = Mesh::new(launcher().with_split(split)).unwrap();
    let data = mesh.create(spec(0)).await.unwrap().data();
    if nodes > 1 {
        add_members(&mut mesh, [spec(1)]).await;
    }
    import_as(&data, &model.dir(), MODEL).await;
    let api = mesh.nodes()[0].api().unwrap();
    continue_tokens(&api, &[5, 6, 7], 2, |_| ()).await.unwrap();
    until(&mut mesh, 0, "short requests run from memory", |it| it.own.experts > 0 && it.own.paged == 0).await;

    let prompt = Vec::from_iter((0..SMALLEST_POOL as u32 + 100).map(|index| 100 + index % 900));
    continue_tokens(&api, &prompt, 4, |_| ()).await.unwrap();
    let own = mesh.nodes()[0].status().await.unwrap().own;
    assert!(own.paged > 0 && own.paged < own.experts && own.memory_bytes <= own.memory_budget_bytes, "{own:?}");
}

#[tokio::test]
async fn a_long_conversation_moves_experts_to_disk() {
    borrows_context_from_experts(1, Split::Auto).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_long_conversation_moves_the_experts_of_stages_to_disk() {
    borrows_context_from_experts(2, Split::Layers).await;
}
