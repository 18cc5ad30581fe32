//! Long chunks with experts on disk.

use super::{
    families::{bench_of, prompt},
    *,
};

/// Moves the bench's experts to disk, behind a cache of `cache_bytes`.
fn page(bench: &mut Bench, cache_bytes: u64) {
    bench.worker.executor.set_disk_cache_bytes(cache_bytes);
    for id in bench.worker.executor.on_device() {
        bench.worker.executor.load_expert_on_disk(id, &bench.checkpoint.expert(id)).unwrap();
    }
}

fn paged_bench(family: &str) -> (Bench, tempfile::TempDir) {
    let (mut bench, dir) = bench_of(family, 4096);
    page(&mut bench, 64 << 20);
    (bench, dir)
}

/// Runs a round, and waits for the disk if the worker would.
fn turn(bench: &mut Bench) {
    match bench.round() {
        Turn::Wait(Some(until)) => bench.now = until,
        Turn::Wait(None) if bench.worker.batches.wait_for_disk() => {
            block_on(poll_fn(|context| bench.worker.executor.poll_disk(context)));
        }
        _ => {}
    }
}

fn finish(bench: &mut Bench, mut request: Request) -> Advanced {
    loop {
        turn(bench);
        if let Some((_, result)) = poll(&mut request) {
            return result.unwrap().0;
        }
    }
}

/// Runs a prompt that uses the prefix cache.
fn prefill(bench: &mut Bench, tokens: &[u32]) -> Advanced {
    let mut session = bench.open(tokens.len());
    let tokens = tokens.to_vec();
    let request = Box::pin(async move {
        let result = session.advance(&tokens, Want::Last).await;
        (session, result.map(|advanced| (advanced, Routes::new())))
    });
    finish(bench, request)
}

#[test]
fn a_prompt_reads_each_absent_expert_once() {
    let mut bench = Bench::new();
    let input = tokens(500, 1);
    let experts = bench.worker.executor.on_device();
    let bytes: u64 = experts.iter().map(|id| bench.checkpoint.expert(*id).data_bytes()).sum();
    page(&mut bench, bytes / 3);
    assert!(prefill(&mut bench, &input).logits == Bench::new().alone(&input).0);
    let stats = bench.engine.offload_stats();
    assert_eq!(bench.engine.activity().batches, 1);
    assert!((bytes / 2..bytes * 11 / 10).contains(&stats.bytes_read), "{stats:?} of {bytes}");
    assert!(stats.prefetched > 0 && stats.bytes_in_memory <= bytes / 3, "{stats:?}");
}

#[test]
fn one_chunk_keeps_the_bits_and_the_resume_point_of_every_kind_of_layer() {
    for family in ["qwen3_5-moe-text", "qwen4-exp-text", "gemma4", "gpt-oss", "deepseek-v4", "nemotron-h-latent"] {
        let (mut usual, _usual) = bench_of(family, 4096);
        let (mut paged, _paged) = paged_bench(family);
        // It is longer than the pools of sliding windows.
        let first = prompt(1401, 1);
        assert!(prefill(&mut paged, &first).logits == prefill(&mut usual, &first).logits, "{family}");
        assert_eq!(paged.engine.activity().batches, 1, "{family}");
        let second = [&first[..1390], &prompt(20, 2)[..]].concat();
        let resumed = prefill(&mut paged, &second);
        assert_eq!(resumed.cached_tokens, 1376, "{family}");
        assert!(resumed.logits == prefill(&mut usual, &second).logits, "{family}");
    }
}

#[test]
fn decode_overtakes_a_chunk_without_shortening_it() {
    let (mut bench, _dir) = paged_bench("gpt-oss");
    let long = bench.ask(bench.open(600), &prompt(600, 1));
    let step = bench.ask(bench.open(1), &prompt(1, 2));
    bench.round();
    assert_eq!(bench.engine.activity().rows, 600);
    bench.round();
    assert_eq!(bench.engine.activity().rows, 601);
    let (mut usual, _usual) = bench_of("gpt-oss", 4096);
    assert!(finish(&mut bench, step).logits == usual.alone(&prompt(1, 2)).0);
    assert!(finish(&mut bench, long).logits == usual.alone(&prompt(600, 1)).0);
}

#[test]
fn a_chunk_is_cancelled_within_a_tile_and_returns_its_loan() {
    let (mut bench, _dir) = paged_bench("qwen3_5-moe-text");
    let request = bench.ask(bench.open(4000), &prompt(4000, 1));
    (0..3).for_each(|_| turn(&mut bench));
    bench.worker.executor.set_disk_cache_bytes(1 << 20);
    assert!(bench.worker.executor.is_chunk_over_budget());
    drop(request);
    bench.round();
    assert!(!bench.worker.batches.has_batch_in_flight() && !bench.worker.executor.is_chunk_over_budget());
}

#[test]
fn a_chunk_starts_again_if_the_cache_shrinks() {
    let (mut bench, _dir) = paged_bench("gpt-oss");
    let request = bench.ask(bench.open(1400), &prompt(1400, 1));
    (0..12).for_each(|_| turn(&mut bench));
    bench.worker.executor.set_disk_cache_bytes(1 << 20);
    assert!(finish(&mut bench, request).logits == bench_of("gpt-oss", 4096).0.alone(&prompt(1400, 1)).0);
    assert!(bench.engine.activity().rows == 2 * 1400);
}

#[test]
fn a_chunk_sends_the_calls_of_a_layer_together() {
    let (mut bench, mut other, source) = apart();
    page(&mut bench, 64 << 20);
    let input = tokens(300, 1);
    let mut request = bench.ask(bench.open(300), &input);
    let (advanced, routes) = loop {
        turn(&mut bench);
        let asked = source.take();
        assert!(matches!(asked.len(), 0 | 2));
        asked.into_iter().rev().for_each(|call| serve(&mut other, call, "peer"));
        if let Some((_, result)) = poll(&mut request) {
            break result.unwrap();
        }
    };
    let elsewhere = routes.iter().flatten().flatten().filter(|route| route.expert % 3 == 0).count();
    assert_eq!(advanced.pairs_elsewhere, elsewhere as u64);
    assert!((advanced.logits, routes) == other.alone(&input));
}
