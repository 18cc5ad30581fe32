//! A node fits its gate bias from its own traffic.

use coel_model::gate::{Fitter, SAMPLE_TOKENS, evaluate};
use coel_model::nn::batch::Want;
use coel_model::nn::cost_gate::ExpertCosts;
use coel_model::serve::requests::SessionOptions;
use coel_model::tools::local::LocalModel;
use coel_store::Split;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::stages::Goal;
use coel_testnet::load_on_cpu;
use serde_json::json;

use crate::support::{coel, eventually_some, fixture, sized, turn};

const KL_MAX: f64 = 0.02;

/// Opening a model blocks, so it runs outside the async task.
async fn open() -> LocalModel {
    tokio::task::spawn_blocking(|| load_on_cpu(&fixture()).unwrap()).await.unwrap()
}

/// Twelve samples of the bundled model's README.
fn samples(model: &LocalModel) -> Vec<Vec<u32>> {
    let text = std::fs::read_to_string(fixture().join("README.md")).unwrap();
    let tokens = model.text.tokenizer.encode(&text, false).unwrap();
    let samples: Vec<_> = tokens.as_chunks::<{ SAMPLE_TOKENS / 2 }>().0.iter().take(12).map(Vec::from).collect();
    assert_eq!(samples.len(), 12);
    samples
}

#[tokio::test]
async fn a_fitted_gate_avoids_the_slow_host_and_leaves_other_sessions_alone() {
    let model = open().await;
    let (engine, samples) = (&model.engine, samples(&model));
    let spec = engine.spec();
    let costs = |hosts: [f32; 4]| -> ExpertCosts {
        vec![(0..spec.num_experts()).map(|expert| hosts[expert % 4]).collect(); spec.num_hidden_layers()]
    };
    let fitter = Fitter::new(engine, &samples[..6], costs([0.0, 0.0, 0.001, 0.05]), ()).await.unwrap();
    let fit = fitter.fit(KL_MAX).await.unwrap();
    assert!(0.0 < fit.effect.kl && fit.effect.kl <= KL_MAX && fit.effect.wait_s < fit.baseline.wait_s, "{fit:?}");
    let kept = fitter.refit(1.1 * KL_MAX, fit.gate.clone()).await.unwrap();
    assert_eq!(kept.gate, fit.gate, "a gate that is nearly as good keeps its prefix cache");
    assert!(fitter.refit(0.0, fit.gate.clone()).await.unwrap().gate.is_none());
    let all_local = Fitter::new(engine, &samples[..6], costs([0.0; 4]), ()).await.unwrap();
    assert!(all_local.refit(1.0, fit.gate.clone()).await.unwrap().gate.is_none(), "it no longer saves any time");

    // Evaluate on held-out text, counting the rounds to one host at a time.
    let gates = [None, fit.gate.clone()];
    let mut shares = Vec::new();
    for host in [[0.0, 0.0, 1.0, 0.0], [0.0, 0.0, 0.0, 1.0]] {
        let effects = evaluate(engine, &samples[6..], &costs(host), &gates).await.unwrap();
        assert!(effects[1].kl < 3.0 * KL_MAX, "{effects:?}");
        shares.push(effects[1].remote_rounds / effects[0].remote_rounds);
    }
    assert!(shares[1] < 0.9 && shares[1] < shares[0], "{shares:?}");

    assert_eq!(engine.activity().pages_cached, 0, "replays would evict the prefixes of requests");

    let logits = async |gate| {
        let options = SessionOptions::default().with_gate(gate);
        let mut session = engine.open_session_with(SAMPLE_TOKENS, options).unwrap();
        session.advance(&samples[0], Want::Last).await.unwrap().logits
    };
    let alone = (logits(None).await, logits(fit.gate.clone()).await);
    assert_ne!(alone.0, alone.1);
    assert_eq!(tokio::join!(logits(None), logits(fit.gate.clone())), alone, "unchanged when concurrent and cached");
}

#[tokio::test]
async fn a_node_fits_its_gate_to_its_own_requests() {
    let _turn = turn().await;
    let flags = vec!["--precision=exact".into(), format!("--gate-kl={KL_MAX}").into()];
    let gated = NodeSpec { flags, ..sized("gated", 60) };
    let host = NodeSpec { flags: vec!["--precision=exact".into()], ..sized("host", 60) };
    // Force the expert split, because the gate applies only to remote expert calls.
    let (mesh, _) = crate::stages::mesh(&fixture(), Split::Experts, vec![gated, host], Goal::SERVING).await;

    let samples = samples(&open().await);
    let client = Client::of(&mesh.nodes()[0]).unwrap();
    let ask = async |prompt: &[u32]| {
        client.complete(json!({"prompt": prompt, "max_tokens": 2, "temperature": 0})).await.unwrap().usage
    };
    assert!(ask(&samples[0]).await["coel"]["gate_biased"].is_null(), "nothing is fitted before there is traffic");
    for sample in &samples {
        ask(sample).await;
    }
    let metrics = eventually_some(async || {
        let metrics = client.metrics().await.unwrap();
        (metrics.get("coel_gate_fits_total").unwrap() > 0.0).then_some(metrics)
    })
    .await;
    let [kl, rounds, unbiased] = ["kl", "remote_rounds", "remote_rounds_unbiased"]
        .map(|name| metrics.get(&format!("coel_gate_{name}")).unwrap());
    assert!(0.0 < kl && kl <= KL_MAX && rounds < unbiased, "KL {kl}, {rounds} rounds instead of {unbiased}");
    assert_eq!(ask(&samples[0]).await["coel"]["gate_biased"], true);

    coel(["up", "--gate-kl", "much"]).await.refused(2, &["much", "KL divergence"]);
    let data = tempfile::tempdir().unwrap();
    let both = ["up", "--gate-kl", "0.01", "--gate-bias", "0.2", "--data", data.path().to_str().unwrap()];
    coel(both).await.refused(2, &["--gate-kl", "--gate-bias"]);
}
