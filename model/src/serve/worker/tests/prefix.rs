//! The prefix cache and preemption must give results that are bit-identical to a cold run.

use std::sync::atomic::AtomicU64;

use coel_weights::folder::ModelFolder;

use super::*;
use crate::serve::lineage::{RemoteExpert, RemoteExperts, kernels_name};

/// Runs `tokens` in a new session, bypassing the prefix cache if `cold`. `answer` serves any pending remote expert
/// calls.
fn advance(bench: &mut Bench, tokens: &[u32], cold: bool, mut answer: impl FnMut() -> bool) -> Advanced {
    let (mut session, tokens) = (bench.open(tokens.len()), tokens.to_vec());
    let mut request = Box::pin(async move {
        match cold {
            // Watching routes bypasses the prefix cache.
            true => session.advance_watched(&tokens, Want::Last).await.map(|(advanced, _)| advanced),
            false => session.advance(&tokens, Want::Last).await,
        }
    });
    let context = &mut Context::from_waker(Waker::noop());
    let advanced = loop {
        if let Poll::Ready(result) = request.as_mut().poll(context) {
            break result.unwrap();
        }
        bench.rest();
        answer();
    };
    drop(request);
    bench.rest();
    advanced
}

fn warm(bench: &mut Bench, tokens: &[u32]) -> Advanced {
    advance(bench, tokens, false, || false)
}

/// Three turns of a chat, each longer than the one before.
fn turns() -> [Vec<u32>; 3] {
    let all = tokens(300, 6);
    [40, 130, 300].map(|count| all[..count].to_vec())
}

#[test]
fn a_later_turn_computes_only_new_tokens_and_matches_a_cold_run() {
    let experts = 144 * 3 * 96 * 256 * 2;
    // Without offload, and with all, most or no experts in host memory.
    for room in [None, Some(0), Some(experts / 3), Some(experts)] {
        let mut bench = Bench::with_device_budget(room);
        let mut cached = Vec::new();
        for turn in turns() {
            let advanced = warm(&mut bench, &turn);
            assert!(advanced.logits == bench.alone(&turn).0, "{} tokens, room for {room:?}", turn.len());
            let rows = turn.len() - advanced.cached_tokens;
            assert_eq!(
                advanced.pairs_here,
                20 * rows as u64 + 4,
                "the last layer computes only the row that logits are needed for"
            );
            assert_eq!(advanced.precisions, [Precision::Exact].into());
            cached.push(advanced.cached_tokens);
        }
        assert_eq!(cached, [0, 32, 128]);
        assert_eq!(bench.engine.activity().cached_tokens, 160);
    }
}

#[test]
fn prefix_cache_hits_match_a_cold_run_with_sliding_windows() {
    for family in ["mixtral-window", "qwen2-moe-windows"] {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families").join(family);
        let mut bench = Bench::over(&dir, Box::new(CpuKernels::default()), None, 512);
        let all: Vec<u32> = tokens(120, 6).into_iter().map(|token| token % 320).collect();
        let mut cached = Vec::new();
        for turn in [20, 67, 120].map(|count| &all[..count]) {
            let advanced = warm(&mut bench, turn);
            assert!(advanced.logits == bench.alone(turn).0, "{family}, {} tokens", turn.len());
            cached.push(advanced.cached_tokens);
        }
        assert_eq!(cached, [0, 16, 64], "{family}");
    }
}

#[test]
fn the_prefix_cache_is_keyed_by_expert_precision() {
    let mut bench = Bench::new();
    let folder = ModelFolder::open(Path::new(FIXTURE)).unwrap();
    let [first, second, third] = turns();
    let hold = |bench: &mut Bench, precision| {
        for id in (0..24).map(|index| ExpertId { layer: 0, index }) {
            bench.worker.executor.load_expert(id, &folder.expert(id, precision).unwrap()).unwrap();
        }
    };
    let exact = warm(&mut bench, &first);
    hold(&mut bench, Precision::Q4);
    let coarse = warm(&mut bench, &first);
    assert_eq!((exact.cached_tokens, coarse.cached_tokens), (0, 0));
    assert!(exact.logits != coarse.logits && coarse.logits == bench.alone(&first).0);
    // The reported precisions must include those of the cached rows, even if the new rows use no Q4 expert.
    let again = warm(&mut bench, &first);
    assert_eq!((again.cached_tokens, again.precisions.contains(&Precision::Q4)), (32, true));
    // If precisions change in the middle of a prompt, its rows have mixed origins and must not be cached.
    let mut request = bench.ask(bench.open(300), &third);
    (0..3).for_each(|_| _ = bench.round());
    hold(&mut bench, Precision::Exact);
    bench.rest();
    assert!(poll(&mut request).is_some());
    drop(request);
    for turn in [&second, &third] {
        assert!(warm(&mut bench, turn).logits == bench.alone(turn).0);
    }
    // Restoring the precisions makes their cached pages valid again.
    hold(&mut bench, Precision::Q4);
    assert_eq!(warm(&mut bench, &first).cached_tokens, 32);
    assert!(warm(&mut bench, &third).logits == bench.alone(&third).0);
}

/// A mock source with a settable arrangement.
#[derive(Default)]
struct MockSource {
    held: Held,
    arrangement: AtomicU64,
    changes: AtomicU64,
    remote: Option<Arc<RemoteExperts>>,
}

impl ExpertSource for MockSource {
    fn ask(&self, request: ExpertRequest) {
        self.held.ask(request);
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement { id: self.arrangement.load(Ordering::Relaxed), changes: self.changes.load(Ordering::Relaxed) }
    }

    fn remote_experts(&self) -> Option<Arc<RemoteExperts>> {
        self.remote.clone()
    }
}

#[test]
fn remote_rows_are_reused_only_under_the_same_arrangement() {
    let (mut bench, mut host, _) = apart();
    let source = Arc::new(MockSource::default());
    bench.engine.set_source(source.clone());
    // Simulate another kernel class, whose outputs differ in their last bits.
    let mut run = |turn: &[u32], cold: bool, class: &str, is_fallback: bool| {
        let answer = || {
            let asked = source.held.take();
            let some = !asked.is_empty();
            for ExpertRequest { call, reply } in asked {
                let mut values = outputs(&mut host, &call);
                if class == "other/exact" {
                    values.iter_mut().for_each(|value| *value = f32::from_bits(value.to_bits() ^ 1));
                }
                let slots = (0..call.slots() as u32).collect();
                let shares = vec![Share { host: 2, elsewhere: Some(class.into()), is_fallback, slots }];
                reply.answer(Ok(ExpertOutputs { sums: call.sums(&values), shares }));
            }
            some
        };
        advance(&mut bench, turn, cold, answer)
    };
    let [first, second, third] = turns();
    run(&first, false, "other/exact", false);
    let later = run(&second, false, "other/exact", false);
    assert!(later.logits == run(&second, true, "other/exact", false).logits);
    assert_eq!((later.cached_tokens, later.classes), (32, vec!["other/exact".to_owned()]));
    // The experts move to another host.
    source.arrangement.store(1, Ordering::Relaxed);
    let changed = run(&second, false, "test/exact", false);
    assert!(changed.logits == run(&second, true, "test/exact", false).logits && changed.logits != later.logits);
    assert_eq!((changed.cached_tokens, changed.classes), (0, vec!["test/exact".to_owned()]));
    // A fallback host serves one run, whose new rows must not be cached.
    let helped = run(&third, false, "other/exact", true);
    let after = run(&third, false, "test/exact", false);
    assert_eq!((helped.cached_tokens, after.cached_tokens), (128, 128));
    assert!(after.logits == run(&third, true, "test/exact", false).logits && after.logits != helped.logits);
}

#[test]
fn rows_computed_during_a_short_outage_are_not_cached() {
    let (mut bench, mut host, _) = apart();
    let source = Arc::new(MockSource::default());
    bench.engine.set_source(source.clone());
    let [first, ..] = turns();
    let mut run = |outage: u64| {
        let answer = || {
            let asked = source.held.take();
            // The usual host leaves and returns within one layer.
            source.changes.fetch_add(outage, Ordering::Relaxed);
            let some = !asked.is_empty();
            for ExpertRequest { call, reply } in asked {
                reply.answer(Ok(ExpertOutputs { sums: call.sums(&outputs(&mut host, &call)), shares: Vec::new() }));
            }
            some
        };
        advance(&mut bench, &first, false, answer).cached_tokens
    };
    assert_eq!([run(2), run(0), run(0)], [0, 0, 32]);
}

#[test]
fn an_expert_that_comes_and_goes_during_a_batch_counts_only_if_its_host_differs() {
    let expert = ExpertId { layer: 0, index: 0 };
    let is_cacheable = |class: &str, precision: Precision, rounding: Option<&str>| {
        let host = RemoteExpert { precision, kernels: vec![kernels_name(class).into()], unnamed_hosts: Vec::new() };
        let remote = RemoteExperts { experts: [(expert, host)].into(), rounding: rounding.map(str::to_owned) };
        let (bench, ..) = apart();
        bench.engine.set_source(Arc::new(MockSource { remote: Some(Arc::new(remote)), ..MockSource::default() }));
        let state = bench.worker.executor.state();
        let began = state.arrangement();
        state.expert_on_disk(expert, Precision::Exact, 1);
        state.expert_dropped(expert);
        state.arrangement_since(began).is_some()
    };
    assert!(is_cacheable("cpu", Precision::Exact, None));
    assert!(!is_cacheable("cpu", Precision::Q4, None));
    assert!(!is_cacheable("cuda", Precision::Exact, None));
    assert!(!is_cacheable("cpu", Precision::Exact, Some("q8")));
}

#[test]
fn recomputed_rows_skip_the_output_head() {
    let (mut bench, switches) = Faulty::bench();
    let all = tokens(45, 3);
    let scored = |bench: &mut Bench, mut session: Session, tokens: &[u32]| {
        let mut advance = Box::pin(session.advance(tokens, Want::All));
        let context = &mut Context::from_waker(Waker::noop());
        assert!(advance.as_mut().poll(context).is_pending());
        switches.logit_rows.store(0, Ordering::Relaxed);
        bench.rest();
        let Poll::Ready(advanced) = advance.as_mut().poll(context) else { panic!("the request has not completed") };
        (advanced.unwrap().logits, switches.logit_rows.load(Ordering::Relaxed))
    };
    let session = bench.open(45);
    let (expected, rows) = scored(&mut bench, session, &all);
    assert_eq!(rows, 45);
    let mut begun = bench.ask(bench.open(45), &all[..40]);
    bench.rest();
    let (session, _) = poll(&mut begun).expect("the request has completed");
    // A panic clears the KV cache.
    let mut other = bench.ask(bench.open(8), &tokens(3, 1));
    switches.panics.store(true, Ordering::Relaxed);
    bench.rest();
    assert!(poll(&mut other).expect("answered").1.is_err());
    let (logits, rows) = scored(&mut bench, session, &all[40..]);
    assert!(rows == 5 && expected.ends_with(&logits) && logits.len() * 9 == expected.len(), "{rows} rows");
}

fn greedy(logits: &[f32]) -> u32 {
    (0..logits.len()).max_by(|a, b| logits[*a].total_cmp(&logits[*b])).expect("a vocabulary") as u32
}

#[test]
fn preemption_does_not_change_results() {
    const PROMPT: usize = 20;
    const MORE: usize = 150;
    let prompts: Vec<_> = (0..4).map(|salt| tokens(PROMPT, salt)).collect();
    let run = |kv_tokens: usize| {
        let mut bench = Bench::build(Box::new(CpuKernels::default()), None, kv_tokens);
        let mut requests: Vec<_> = prompts.iter().map(|prompt| bench.ask(bench.open(PROMPT + MORE), prompt)).collect();
        let mut answers = vec![Vec::new(); prompts.len()];
        while answers.iter().any(|answer| answer.len() < MORE) {
            bench.rest();
            let mut moved = false;
            for (request, answer) in requests.iter_mut().zip(&mut answers).filter(|(_, answer)| answer.len() < MORE) {
                let Some((session, result)) = poll(request) else { continue };
                let (advanced, routes) = result.unwrap();
                let rows = if answer.is_empty() { PROMPT } else { 1 };
                assert!(
                    routes.iter().all(|layer| layer.len() == rows),
                    "a request gets the routes of exactly its own rows"
                );
                answer.push(greedy(&advanced.logits));
                moved = true;
                // A finished session is dropped, which frees its pages.
                if answer.len() < MORE {
                    *request = bench.ask(session, &answer[answer.len() - 1..]);
                }
            }
            assert!(moved, "no request made progress");
        }
        (answers, bench.engine.activity().preempted)
    };
    let (alone, never) = run(1024);
    let (answers, preempted) = run(256);
    assert!(answers == alone && preempted > 0 && never == 0, "preempted {preempted} times");
}
