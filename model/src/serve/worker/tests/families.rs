//! Scheduling of dense and sliding-window models.

use std::{fs, time::Duration};

use coel_weights::isa::Isa;

use super::*;
use crate::{nn::kv_cache::CachePool, serve::lineage::kernels_name};

/// A tiny checkpoint with a context and a KV pool of `kv_tokens`.
pub(super) fn bench_of(family: &str, kv_tokens: usize) -> (Bench, tempfile::TempDir) {
    bench_on(Box::new(CpuKernels::default()), family, kv_tokens)
}

pub(super) fn bench_on(kernels: Box<dyn DynKernels>, family: &str, kv_tokens: usize) -> (Bench, tempfile::TempDir) {
    let (from, dir) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families").join(family), tempfile::tempdir());
    let dir = dir.unwrap();
    let mut config: serde_json::Value = serde_json::from_slice(&fs::read(from.join("config.json")).unwrap()).unwrap();
    let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
    text["max_position_embeddings"] = kv_tokens.into();
    fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    fs::copy(from.join("model.safetensors"), dir.path().join("model.safetensors")).unwrap();
    (Bench::over(dir.path(), kernels, None, kv_tokens), dir)
}

pub(super) fn prompt(count: usize, salt: u32) -> Vec<u32> {
    tokens(count, salt).into_iter().map(|token| token % 320).collect()
}

#[test]
fn a_dense_prompt_can_be_cancelled_between_layers() {
    let (mut bench, _dir) = bench_of("llama", 128);
    let mut request = bench.ask(bench.open(100), &prompt(100, 1));
    for _ in 0..=bench.engine.layers().len() {
        bench.round();
        assert!(
            poll(&mut request).is_none() && bench.worker.batches.has_batch_in_flight(),
            "each round computes only one layer"
        );
    }
    drop(request);
    bench.round();
    assert!(!bench.worker.batches.has_batch_in_flight());
    assert_eq!(
        (bench.engine.activity().pages_used, bench.engine.activity().pages_cached),
        (0, 0),
        "an unfinished batch leaves no pages in use or cached"
    );
}

#[test]
fn an_idle_session_gives_up_its_window_pages_after_a_grace_period() {
    let (mut bench, _dir) = bench_of("mixtral-window", 800);
    let (first, second) = (prompt(257, 1), prompt(300, 2));
    let expected = [&first, &second].map(|tokens| bench.alone(tokens).0);
    let mut request = bench.ask(bench.open(400), &first[..256]);
    bench.rest();
    let (idle, _) = poll(&mut request).expect("the request has finished");
    let (since, mut request) = (bench.now, bench.ask(bench.open(400), &second));
    bench.rest();
    let (_session, result) = poll(&mut request).expect("both requests fit in the full pool");
    assert!(result.unwrap().0.logits == expected[1]);
    assert!(bench.now - since >= Duration::from_secs(1) && bench.engine.activity().preempted == 1);
    let mut request = bench.ask(idle, &first[256..]);
    bench.rest();
    assert!(poll(&mut request).expect("the request has finished").1.unwrap().0.logits == expected[0]);
}

#[test]
fn a_prompt_that_runs_out_of_window_pages_keeps_its_rows() {
    let long = prompt(768, 1);
    let expected = bench_of("qwen2-moe-windows", 976).0.alone(&long);
    // The window's pool has 28 pages. The long prompt takes 18. Two short prompts share one of those pages, and take
    // five more each.
    let (mut bench, _dir) = bench_of("qwen2-moe-windows", 976);
    let mut request = bench.ask(bench.open(768), &long);
    bench.round();
    let mut sessions = [bench.open(400), bench.open(400)];
    let mut short = sessions.each_mut().map(|session| Box::pin(session.advance(&long[..257], Want::Last)));
    for short in &mut short {
        assert!(short.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    bench.rest();
    let activity = bench.engine.activity();
    assert_eq!((activity.preempted, activity.rows), (1, 768 + 2), "releasing a shared page frees no memory");
    let (advanced, routes) = poll(&mut request).expect("the request has finished").1.unwrap();
    assert!((advanced.logits, routes) == expected);
}

/// Pages on disk outlive the build that wrote them, so their bits may change only with the revision in their keys.
#[test]
fn logits_and_exported_pages_match_the_arithmetic_revision() {
    Isa::available().into_iter().for_each(check_arithmetic);
}

fn check_arithmetic(isa: Isa) {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let open = |dir: &Path| Bench::over(dir, Box::new(CpuKernels::new(isa, 1)), None, 512);
    let line = |name: &str, bench: &mut Bench| {
        let (mut hasher, plan) = (blake3::Hasher::new(), bench.worker.executor.state().cache_plan());
        bench.alone(&prompt(32, 1)).0.iter().for_each(|logit| _ = hasher.update(&logit.to_le_bytes()));
        for layer in bench.engine.layers() {
            let pools = (0..plan.windows().len()).map(CachePool::Window).chain([CachePool::Full]);
            for pool in pools.filter(|pool| plan.page_bytes(layer, *pool) > 0) {
                hasher.update(&bench.worker.executor.export_pages(layer, pool, 0, &[0, 1]).unwrap());
            }
            hasher.update(&(plan.page_bytes(layer, CachePool::State) as u64).to_le_bytes());
        }
        format!("{} {name} {}\n", kernels_name("cpu"), hasher.finalize())
    };
    let families = [
        "deepseek-v3",
        "deepseek-v4",
        "gemma4",
        "gpt-oss",
        "granite-moe",
        "qwen3_5-moe",
        "nemotron-h",
        "deepseek-v32",
        "glm5-next",
    ];
    let mut found = families.map(|family| line(family, &mut open(&tests.join("families").join(family)))).concat();
    for precision in Precision::ALL {
        let mut bench = open(Path::new(FIXTURE));
        for id in (0..24).map(|index| ExpertId { layer: 0, index }) {
            bench.worker.executor.load_expert(id, &bench.checkpoint.expert(id).sliced(precision).unwrap()).unwrap();
        }
        found += &line(precision.name(), &mut bench);
    }
    let path = tests.join("arithmetic.txt");
    assert!(
        fs::read_to_string(&path).unwrap_or_default().lines().eq(found.lines()),
        "{isa:?}: if the change is intended, raise ARITHMETIC_REVISION, and then put this test's output in {path:?}:\n{found}"
    );
}
