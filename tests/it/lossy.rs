//! Token fusion and pruning between nodes.

use std::sync::{Arc, Mutex, mpsc};

use coel_common::codec::RowFormat;
use coel_model::lossy::{LossySettings, Reduction};
use coel_model::nn::batch::Want;
use coel_model::offload::trained::PredictorMode;
use coel_model::serve::block_on::block_on;
use coel_model::serve::device_name::Device;
use coel_model::serve::engine::Engine;
use coel_model::serve::expert_source::{Arrangement, ExpertOutputs, ExpertRequest, ExpertSource};
use coel_model::serve::options::EngineSettings;
use coel_model::serve::requests::SessionOptions;
use coel_store::Split;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::stages::Goal;
use coel_testnet::load_on_cpu;
use coel_weights::checkpoint::Checkpoint;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::support::{coel, fixture, seed, sized, turn};

/// Similar lines, which produce some similar rows.
fn log(lines: usize, rng: &mut StdRng) -> String {
    (0..lines).map(|_| format!("get the page {}, ok\n", rng.random_range(0..4))).collect()
}

fn reduction(fuse: &str, prune: &str) -> Reduction {
    LossySettings::new(Some(fuse.parse().unwrap()), Some(prune.parse().unwrap())).fixed()
}

/// An expert source that forwards every call to another engine.
struct Remote {
    requests: mpsc::Sender<ExpertRequest>,
    reduction: Mutex<Reduction>,
}

impl ExpertSource for Remote {
    fn ask(&self, request: ExpertRequest) {
        self.requests.send(request).unwrap();
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }

    fn reduction(&self) -> Reduction {
        *self.reduction.lock().unwrap()
    }
}

/// An engine without experts, whose batches have at most `rows_max` rows.
fn home(host: &Engine, rows_max: usize, kv_tokens: usize) -> (Engine, Arc<Remote>) {
    let checkpoint = Checkpoint::open(&fixture()).unwrap();
    let settings = EngineSettings {
        rows_max,
        kv_tokens,
        threads: 1,
        predictor: PredictorMode::Lookahead,
        ..EngineSettings::default()
    };
    let engine = Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).unwrap();
    block_on(engine.load_trunk_tensors(checkpoint.trunk())).unwrap();
    let ((requests, asked), host) = (mpsc::channel(), host.clone());
    std::thread::spawn(move || {
        for ExpertRequest { call, reply } in asked {
            let sums = block_on(host.sum_experts(call, RowFormat::F32)).unwrap().sums;
            reply.answer(Ok(ExpertOutputs { sums, shares: Vec::new() }));
        }
    });
    let remote = Arc::new(Remote { requests, reduction: Mutex::new(reduction("0.8", "0.05")) });
    engine.set_source(remote.clone());
    (engine, remote)
}

/// The logits after the `prompt` and after each token of the `reply`, and the prompt's cached tokens.
async fn complete(engine: &Engine, prompt: &[u32], reply: &[u32]) -> (Vec<f32>, usize) {
    let mut session = engine.open_session(prompt.len() + reply.len()).unwrap();
    let first = session.advance(prompt, Want::Last).await.unwrap();
    let rest = session.advance(reply, Want::All).await.unwrap();
    assert!(session.reduced().is_none_or(|rows| rows.fused + rows.pruned == 0), "only prompts are reduced");
    ([first.logits, rest.logits].concat(), first.cached_tokens)
}

#[test]
fn batching_chunking_and_the_prefix_cache_never_change_a_reply() {
    let rng = &mut StdRng::seed_from_u64(seed());
    let host = load_on_cpu(&fixture()).unwrap();
    let mut text = || host.text.tokenizer.encode(&log(40, rng), true).unwrap();
    let (tokens, other) = (text(), text().split_off(1));
    // The second prompt continues the first one and its reply, as the next turn of a chat does. The third is a prefix
    // of the first.
    let lengths = [rng.random_range(66..96), rng.random_range(140..170), 64];
    let requests = lengths.map(|length| (&tokens[..length], &tokens[length..][..40]));
    let alone = requests.map(|(prompt, reply)| block_on(complete(&home(&host.engine, 256, 256).0, prompt, reply)).0);

    let (engine, remote) = home(&host.engine, 256, 1024);
    let mut session = engine.open_session(lengths[1]).unwrap();
    block_on(session.advance(&other[..lengths[1]], Want::Last)).unwrap();
    let rows = session.reduced().unwrap();
    assert!(rows.fused > 0 && rows.pruned > 0, "{rows:?}");
    for (index, hit) in [(0, 0), (1, 64), (2, 32), (0, 64)] {
        let (logits, cached) = block_on(complete(&engine, requests[index].0, requests[index].1));
        assert_eq!((logits == alone[index], cached), (true, hit), "request {index}");
    }

    let (prompt, reply) = requests[0];
    // A node closes the session of a client that does not read, and later recomputes the prompt and the reply in one
    // advance.
    let mut closed = engine.open_session(prompt.len()).unwrap();
    block_on(closed.advance(prompt, Want::Last)).unwrap();
    let options = SessionOptions::default().continuing(Some(closed.prompt_treatment()));
    let mut reopened = engine.open_session_with(prompt.len() + reply.len(), options).unwrap();
    assert!(alone[0].ends_with(&block_on(reopened.advance(&[prompt, reply].concat(), Want::Last)).unwrap().logits));

    let exact = block_on(complete(&host.engine, prompt, reply)).0;
    assert!(exact != alone[0]);
    *remote.reduction.lock().unwrap() = reduction("0.9", "0.05");
    assert_eq!(block_on(complete(&engine, prompt, reply)).1, 0, "the setting keys the cache");
    *remote.reduction.lock().unwrap() = Reduction::OFF;
    assert!(block_on(complete(&engine, prompt, reply)) == (exact, 0));

    // The smaller KV pool does not hold all requests at once.
    for (rows_max, kv_tokens) in [(rng.random_range(40..100), 1024), (rng.random_range(100..=256), 288)] {
        let engine = home(&host.engine, rows_max, kv_tokens).0;
        let all = requests.into_iter().chain([(&other[..75], &other[75..80])]);
        let replies = block_on(join_all(all.map(|(prompt, reply)| complete(&engine, prompt, reply))));
        assert!(replies.iter().zip(&alone).all(|((logits, _), alone)| logits == alone), "batches of {rows_max}");
    }
}

#[tokio::test]
async fn eval_compares_each_setting_with_rounding_alone() {
    let (model, file) = (fixture(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, log(12, &mut StdRng::seed_from_u64(1))).unwrap();
    let eval = async |flags: &str| {
        let (model, text) = (model.to_str().unwrap(), file.path().to_str().unwrap());
        coel(
            ["eval", "--model", model, "--device", "cpu", "--json", "--text", text].into_iter().chain(flags.split(' ')),
        )
        .await
    };
    let ended = eval("--threads 1 --wire int6 --held 50 --fuse off,1,0.8 --prune off,0.05").await;
    let [off, pruned, lossless, _, fused, both]: [Value; 6] = ended.json();
    let number = |record: &Value, name: &str| record[name].as_f64().unwrap();
    for record in [&off, &pruned, &lossless, &fused, &both] {
        assert_eq!(record["rounding_alone_kl_divergence"], off["kl_divergence"], "{record}");
        assert_eq!(record["rounding_alone_bytes_per_token"], off["bytes_per_token"], "{record}");
        assert_eq!(number(record, "rows_fused") > 0.0, record["fuse"] == "0.8", "{record}");
        assert_eq!(number(record, "rows_pruned") > 0.0, record["prune"] == "0.05", "{record}");
    }
    let bytes = |record: &Value| number(record, "bytes_per_token");
    assert_eq!(lossless["kl_divergence"], off["kl_divergence"]);
    assert!(bytes(&lossless) < 0.9 * bytes(&off) && bytes(&pruned) < bytes(&off), "{lossless} {pruned}");
    assert!(bytes(&both) < bytes(&fused) && bytes(&fused) < bytes(&lossless), "{both} {fused}");
    assert!(number(&both, "kl_divergence") > number(&off, "kl_divergence"), "{both}");

    eval("--fuse 0.2").await.refused(2, &["--fuse", "from 0.5 to 1"]);
    eval("--prune 0.02 --window 64 --prompt-tokens 64").await.refused(2, &["--prompt-tokens 64"]);
}

#[tokio::test]
async fn a_node_counts_the_rows_that_it_fuses_and_prunes() {
    let _turn = turn().await;
    // The plan decides which layers are remote, and no threshold prunes some but not all rows of every layer. One node
    // therefore only fuses, and another prunes every row that it may.
    let flags = |flags: &str| flags.split(' ').map(Into::into).collect();
    let env = vec![("COEL_PRUNE".into(), "1".into())];
    let fuses = NodeSpec { flags: flags("--precision=exact --wire=int8 --fuse=0.8"), ..sized("fuses", 45) };
    let prunes = NodeSpec { flags: flags("--precision=exact --wire=int8"), env, ..sized("prunes", 45) };
    let default = NodeSpec { flags: flags("--precision=exact"), ..sized("default", 45) };
    // Force the expert split, because only the rows of expert calls are fused and pruned.
    let (mesh, _) = crate::stages::mesh(&fixture(), Split::Experts, vec![fuses, prunes, default], Goal::SERVING).await;

    let request = json!({"prompt": log(30, &mut StdRng::seed_from_u64(1)), "max_tokens": 4, "temperature": 0});
    for (node, reduced) in [(0, Some("rows_fused")), (1, Some("rows_pruned")), (2, None)] {
        let client = Client::of(&mesh.nodes()[node]).unwrap();
        let usage = client.complete(request.clone()).await.unwrap().usage;
        let metrics = client.metrics().await.unwrap();
        for name in ["rows_fused", "rows_pruned"] {
            let counted = metrics.get(&format!("coel_{name}_total")).unwrap();
            assert_eq!(
                (usage["coel"][name].as_f64(), counted > 0.0),
                (reduced.map(|_| counted), reduced == Some(name)),
                "{usage}"
            );
        }
    }
}
