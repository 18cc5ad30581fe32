//! Long chunks with experts on disk.

use std::assert_matches;

use coel_adapters::{Adapter, Lora, Target};

use super::{
    families::{bench_of, prompt},
    *,
};
use crate::{nn::adapter::LoadedAdapter, serve::prompt_watch::PromptWatch};

/// Moves the bench's experts to disk, behind a cache of `cache_bytes`.
fn page(bench: &mut Bench, cache_bytes: u64) {
    bench.worker.executor.set_disk_cache_bytes(cache_bytes);
    for id in bench.worker.executor.on_device() {
        bench.worker.executor.load_expert_on_disk(id, &bench.checkpoint.expert(id)).unwrap();
    }
}

/// The bundled model with half of its experts' bytes as cache, and the bytes of all.
fn half_paged() -> (Bench, u64) {
    let mut bench = Bench::new();
    let experts = bench.worker.executor.on_device();
    let bytes: u64 = experts.iter().map(|id| bench.checkpoint.expert(*id).data_bytes()).sum();
    page(&mut bench, bytes / 2);
    (bench, bytes)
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
pub(super) fn prefill(bench: &mut Bench, tokens: &[u32]) -> Advanced {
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

/// The different positions that a prompt of `rows` reports, in order.
fn reported_positions(bench: &mut Bench, rows: usize) -> Vec<usize> {
    let watch = PromptWatch::default();
    let options = bench.engine.session_options().clone().with_watch(watch.clone());
    let mut request = bench.ask(bench.engine.open_session_with(rows, options).unwrap(), &tokens(rows, 1));
    let mut positions = Vec::new();
    while poll(&mut request).is_none() {
        turn(bench);
        positions.extend(watch.position());
    }
    positions.dedup();
    assert!(positions.is_sorted() && positions.last() == Some(&rows), "{positions:?}");
    assert_eq!(bench.engine.activity().batches, 1);
    positions
}

#[test]
fn a_chunk_reports_progress_within_its_layers() {
    let (mut bench, _) = half_paged();
    let positions = reported_positions(&mut bench, 500);
    let layer_rows = 500 / bench.engine.layers().len();
    assert!(positions.iter().zip(&positions[1..]).all(|(a, b)| b - a < layer_rows * 2 / 3), "{positions:?}");
}

#[test]
fn an_ordinary_batch_reports_progress_after_each_layer() {
    let (mut bench, _) = half_paged();
    let positions = reported_positions(&mut bench, 100);
    assert!(positions.len() >= bench.engine.layers().len(), "{positions:?}");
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
        assert_matches!(asked.len(), 0 | 2);
        assert!(asked.iter().all(|call| call.reply.calls_together() == 2));
        asked.into_iter().rev().for_each(|call| serve(&mut other, call, "peer"));
        if let Some((_, result)) = poll(&mut request) {
            break result.unwrap();
        }
    };
    let elsewhere = routes.iter().flatten().flatten().filter(|route| route.expert % 3 == 0).count();
    assert_eq!(advanced.pairs_elsewhere, elsewhere as u64);
    assert!((advanced.logits, routes) == other.alone(&input));
}

#[test]
fn a_late_reply_reaches_its_rows_after_earlier_tiles_have_gone_on() {
    let (mut bench, mut other, source) = apart();
    page(&mut bench, 64 << 20);
    let input = tokens(300, 1);
    let mut request = bench.ask(bench.open(300), &input);
    let mut asked = VecDeque::new();
    let (advanced, routes) = loop {
        for _ in 0..100 {
            turn(&mut bench);
        }
        asked.extend(source.take());
        if let Some(call) = asked.pop_front() {
            serve(&mut other, call, "peer");
        }
        if let Some((_, result)) = poll(&mut request) {
            break result.unwrap();
        }
    };
    assert!((advanced.logits, routes) == other.alone(&input));
}

#[test]
fn the_experts_of_decode_survive_a_prompt() {
    let (mut bench, _) = half_paged();
    let misses_of_step = |bench: &mut Bench| {
        let before = bench.engine.offload_stats().misses;
        prefill(bench, &[7]);
        bench.worker.executor.settle();
        bench.engine.offload_stats().misses - before
    };
    assert!(misses_of_step(&mut bench) > 0);
    prefill(&mut bench, &tokens(300, 1));
    assert_eq!(misses_of_step(&mut bench), 0);
}

#[test]
fn a_chunk_applies_an_adapter_to_the_trunk_and_the_experts() {
    let (mut usual, _usual) = bench_of("qwen3-moe", 4096);
    let (mut paged, _paged) = paged_bench("qwen3-moe");
    let input = prompt(400, 1);
    let plain = prefill(&mut usual, &input).logits;
    let spec = usual.checkpoint.spec().clone();
    let mut adapter = Adapter::new(&spec);
    for id in spec.experts().step_by(2) {
        let layer = usize::from(id.layer);
        for target in Target::of_expert(id.index).into_iter().chain([Target::ATTENTION[0]]) {
            let [outputs, inputs] = target.shape(&spec, layer).unwrap();
            let lora = Lora::new(1, 2.0, vec![0.1; inputs], vec![0.1; outputs]).unwrap();
            adapter.layers.entry(layer).or_default().insert(target, lora);
        }
    }
    let adapter = Arc::new(LoadedAdapter::new(&spec, &adapter, [1; 32]).unwrap());
    for engine in [&mut usual.engine, &mut paged.engine] {
        *engine = engine.with_sessions(engine.session_options().clone().with_adapter(Some(adapter.clone())));
    }
    let adapted = prefill(&mut paged, &input).logits;
    assert!(adapted != plain && adapted == prefill(&mut usual, &input).logits);
    assert_eq!(paged.engine.activity().batches, 1);
}

/// Serves a peer's prompt that needs every expert, in two calls per layer. Returns the bytes that were read.
fn serve_prompt(bench: &mut Bench) -> u64 {
    let before = bench.engine.offload_stats().bytes_read;
    let spec = bench.checkpoint.spec().clone();
    for layer in spec.sparse_layers() {
        let answers = [0, 1].map(|row| {
            let (reply, answer) = oneshot::channel();
            let rows = vec![0.5; 128 * spec.hidden_size()];
            let experts = (0..spec.num_experts() as u16).map(|index| (index, vec![row])).collect();
            let call = RemoteCall { layer: layer as u16, rows, format: RowFormat::F32, experts, terms: Vec::new() };
            bench.worker.work(Job::RunExperts { call, reply });
            answer
        });
        for mut answer in answers {
            loop {
                bench.round();
                if let Ok(result) = answer.try_recv() {
                    assert!(result.is_ok());
                    break;
                }
                block_on(poll_fn(|context| bench.worker.executor.poll_disk(context)));
            }
        }
    }
    bench.engine.offload_stats().bytes_read - before
}

#[test]
fn a_host_reads_ahead_and_keeps_its_residents_through_a_peers_prompts() {
    let (mut bench, bytes) = half_paged();
    assert!(serve_prompt(&mut bench) < bytes * 11 / 10);
    assert!(bench.engine.offload_stats().prefetch_used > 0);
    for _ in 0..2 {
        let read = serve_prompt(&mut bench);
        assert!(read < bytes * 17 / 20, "{read} of {bytes}");
    }
}

/// A peer that has every expert in memory.
#[derive(Default)]
struct NearPeer(Held);

impl ExpertSource for NearPeer {
    fn ask(&self, request: ExpertRequest) {
        self.0.ask(request);
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }

    fn faster_than_disk(&self, _: u16, misses: &[(u16, usize)]) -> Vec<u16> {
        misses.iter().map(|(index, _)| *index).collect()
    }
}

#[test]
fn decode_calls_a_faster_peer_instead_of_reading() {
    let (mut bench, _) = half_paged();
    let mut other = Bench::new();
    let peer = Arc::new(NearPeer::default());
    bench.engine.set_source(peer.clone());
    let before = bench.engine.offload_stats().bytes_read;
    let mut request = bench.ask(bench.open(1), &[7]);
    let advanced = loop {
        turn(&mut bench);
        peer.0.take().into_iter().for_each(|call| serve(&mut other, call, "peer"));
        if let Some((_, result)) = poll(&mut request) {
            break result.unwrap().0;
        }
    };
    assert!(advanced.pairs_elsewhere > 0 && advanced.logits == other.alone(&[7]).0);
    assert_eq!(bench.engine.offload_stats().bytes_read, before);
}
