//! Chunks that are longer than a batch.

use std::sync::mpsc;

use super::{
    families::{bench_of, bench_on, prompt},
    *,
};
use crate::serve::{device, drivers};

fn long_bench(family: &str) -> (Bench, tempfile::TempDir) {
    let (mut bench, dir) = bench_of(family, 4096);
    bench.worker.batches.set_long_rows(320);
    (bench, dir)
}

/// A prompt in the middle of its first layer.
fn begun(bench: &mut Bench) -> Request {
    let request = bench.ask(bench.open(300), &prompt(300, 1));
    (0..6).for_each(|_| _ = bench.round());
    assert!(bench.engine.activity().rows > 256);
    request
}

#[test]
fn long_chunks_keep_the_logits_and_routes_of_every_kind_of_layer() {
    for family in [
        "qwen3_5-moe-text",
        "qwen4-exp-text",
        "gemma4",
        "gpt-oss",
        "deepseek-v3",
        "deepseek-v4",
        "nemotron-h-latent",
        "glm-moe-dsa",
        "glm5-next",
    ] {
        let mut both = [bench_of(family, 4096), long_bench(family)];
        let [usual, long] = both.each_mut().map(|(bench, _)| (bench.alone(&prompt(601, 1)), bench.engine.activity()));
        assert!(usual.0 == long.0 && long.1.batches < usual.1.batches, "{family}: {:?}", [usual.1, long.1]);
    }
}

#[test]
fn a_new_request_overtakes_a_long_chunk() {
    let ((mut usual, _usual), (mut bench, _dir)) = (bench_of("qwen3_5-moe-text", 4096), long_bench("qwen3_5-moe-text"));
    let (mut long, mut short) = (begun(&mut bench), bench.ask(bench.open(10), &prompt(10, 2)));
    (0..=bench.engine.layers().len()).for_each(|_| _ = bench.round());
    assert!(poll(&mut short).expect("it has not waited").1.unwrap().0.logits == usual.alone(&prompt(10, 2)).0);
    bench.rest();
    assert!(poll(&mut long).unwrap().1.unwrap().0.logits == usual.alone(&prompt(300, 1)).0);
}

#[test]
fn a_long_chunk_is_cancelled_within_a_layer() {
    let (mut bench, _dir) = long_bench("gpt-oss");
    drop(begun(&mut bench));
    bench.round();
    assert!(!bench.worker.batches.has_batch_in_flight() && bench.engine.activity().pages_used == 0);
}

#[test]
fn a_long_chunk_that_loses_its_experts_is_retried_in_ordinary_batches() {
    let (mut bench, _dir) = long_bench("qwen3_5-moe-text");
    let (mut request, experts) = (begun(&mut bench), Vec::from_iter(bench.checkpoint.spec().experts()));
    experts.iter().for_each(|id| bench.drop_expert(id.layer, id.index));
    while bench.worker.batches.has_batch_in_flight() {
        bench.round();
    }
    experts.iter().for_each(|id| bench.worker.executor.load_expert(*id, &bench.checkpoint.expert(*id)).unwrap());
    bench.rest();
    let (expected, _) = bench_of("qwen3_5-moe-text", 4096).0.alone(&prompt(300, 1));
    assert!(poll(&mut request).unwrap().1.unwrap().0.logits == expected);
}

#[test]
fn prompts_that_share_the_engine_take_ordinary_batches() {
    let (mut bench, _dir) = long_bench("gpt-oss");
    let _requests = [1, 2].map(|salt| bench.ask(bench.open(600), &prompt(600, salt)));
    bench.round();
    assert_eq!(bench.engine.activity().rows, 256);
}

fn gpu_bench(family: &str) -> Option<(Bench, tempfile::TempDir)> {
    Some(bench_on(device::open(drivers::vulkan_or_skip()?, 1).unwrap(), family, 4096))
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_gpu_computes_prompts_in_wide_batches_with_the_same_bits() {
    for family in ["qwen3_5-moe-text", "gpt-oss", "deepseek-v4"] {
        let Some((mut ordinary, _dir)) = gpu_bench(family) else { return };
        ordinary.worker.batches.forbid_wide_batches();
        let inputs = [prompt(1000, 1), prompt(500, 2), prompt(500, 3), prompt(1, 4), prompt(400, 5)];
        let expected = inputs.each_ref().map(|tokens| ordinary.alone(tokens).0);
        let (mut wide, _dir) = gpu_bench(family).unwrap();
        // A lone prompt, two prompts, and a prompt beside a token. The test's clock stands still, so any batch is in time.
        for (group, batches) in [(0..1, 2), (1..3, 2), (3..5, 1)] {
            let before = wide.engine.activity().batches;
            let ask = |tokens: &Vec<u32>| wide.ask(wide.open(tokens.len()), tokens);
            let mut requests = Vec::from_iter(inputs[group.clone()].iter().map(ask));
            wide.rest();
            assert_eq!(wide.engine.activity().batches - before, batches, "{family}, {group:?}");
            for (request, logits) in requests.iter_mut().zip(&expected[group]) {
                assert!(poll(request).unwrap().1.unwrap().0.logits == *logits, "{family}");
            }
        }
    }
}

/// Reports the rows of each call, and fails it.
struct CountingSource(mpsc::Sender<usize>);

impl ExpertSource for CountingSource {
    fn ask(&self, request: ExpertRequest) {
        self.0.send(request.call.rows.len() / request.call.hidden).unwrap();
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_wide_batch_that_loses_its_experts_calls_peers_in_ordinary_batches() {
    let Some((mut bench, _dir)) = gpu_bench("gpt-oss") else { return };
    let (sender, calls) = mpsc::channel();
    bench.engine.set_source(Arc::new(CountingSource(sender)));
    let _request = bench.ask(bench.open(500), &prompt(500, 1));
    while bench.engine.activity().rows == 0 {
        bench.round();
    }
    assert_eq!(bench.engine.activity().rows, 500);
    for id in bench.worker.executor.on_device() {
        bench.drop_expert(id.layer, id.index);
    }
    bench.rest();
    let rows_max = calls.try_iter().max();
    assert!(rows_max.is_some_and(|rows| rows <= 256), "{rows_max:?}");
}
