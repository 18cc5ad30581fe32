//! An engine's reaction to failing kernels and non-finite values, with and without a fallback.

use std::assert_matches;
use std::{collections::BTreeSet, fs, pin::pin};

use super::*;
use crate::serve::disk::PromptCache;

/// A bench whose engine takes its CPU kernels for those of `device`.
fn bench_on(device: Device) -> Bench {
    let Bench { engine, now, checkpoint, .. } = Bench::new();
    let state = EngineState::new(engine.spec().clone(), engine.settings().clone());
    let (jobs, queue) = JobQueue::new(Arc::new(state.on(device)));
    let worker = Worker::new(Box::new(CpuKernels::default()), jobs.state.clone());
    Bench { engine: Engine::new(jobs, device, "test"), worker, queue, now, checkpoint }
}

/// Runs a request, and returns its result and whether the compute thread continues.
fn attempt(bench: &mut Bench) -> (AdvanceResult, bool) {
    let mut request = bench.ask(bench.open(1), &[5]);
    loop {
        bench.now += Duration::from_secs(1);
        let continues = bench.worker.guarded(None, &mut bench.queue, &|| bench.now).is_some();
        if let Some((_, result)) = poll(&mut request) {
            return (result, continues);
        }
        assert!(continues, "the request has no reply");
    }
}

/// Runs rounds until `job` has its reply, which may depend on the disk's thread.
fn finish<T>(bench: &mut Bench, job: impl Future<Output = T>) -> T {
    let mut job = pin!(job);
    loop {
        if let Poll::Ready(reply) = job.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return reply;
        }
        bench.round();
        thread::yield_now();
    }
}

#[test]
fn the_prompt_cache_holds_nothing_from_a_dropped_submission() {
    let dir = tempfile::tempdir().unwrap();
    let cache = PromptCache::open(dir.path(), 1 << 30, Box::new(|| u64::MAX));
    let (mut bench, switches) = Faulty::bench();
    switches.exports_pages.store(true, Ordering::Relaxed);
    let engine = bench.engine.clone();
    finish(&mut bench, engine.set_prompt_cache(cache.model([0; 32]))).unwrap();
    let stored = |bench: &mut Bench| -> BTreeSet<_> {
        finish(bench, engine.flush_prompt_cache());
        let files = fs::read_dir(dir.path().join("00".repeat(32))).into_iter().flatten().flatten();
        files.map(|file| file.path()).filter(|path| path.extension() == Some("kv".as_ref())).collect()
    };
    // The first of its two batches has no logits to read.
    let prompt = tokens(300, 1);
    let expected = Bench::new().alone(&prompt).0;

    switches.drops.store(true, Ordering::Relaxed);
    let mut request = bench.ask(bench.open(prompt.len()), &prompt);
    bench.rest();
    let error = poll(&mut request).expect("answered").1.unwrap_err();
    assert!(matches!(error, EngineError::Fault(DeviceFault::Failed(_))), "{error}");
    drop(request);
    assert_eq!(stored(&mut bench), BTreeSet::new());

    // Unlike a GPU, these kernels work again, so the cache in memory outlives the failure.
    let rows_before = engine.activity().rows;
    assert!(bench.alone(&prompt).0 == expected);
    assert_eq!(engine.activity().rows - rows_before, prompt.len() as u64);
    assert!(!stored(&mut bench).is_empty(), "a sound prompt is stored");
}

#[test]
fn repeated_failures_stop_only_an_engine_with_a_fallback() {
    for has_fallback in [false, true] {
        let (mut bench, switches) = Faulty::bench();
        if has_fallback {
            bench.engine.health().set_fallback();
        }
        for count in 1..=FAILURES_MAX {
            assert!(attempt(&mut bench).0.is_ok());
            *switches.fault.lock().unwrap() = Some(DeviceFault::Failed("no launch".into()));
            let (result, continues) = attempt(&mut bench);
            assert_eq!(matches!(result.unwrap_err(), EngineError::Failed(_)), has_fallback);
            assert_eq!(continues, !has_fallback || count < FAILURES_MAX);
        }
        let fault = has_fallback.then(|| "its kernels have failed 3 times: no launch".into());
        assert_eq!((bench.engine.fault(), bench.engine.health().is_lost()), (fault, false));
    }
}

#[test]
fn a_device_that_fails_the_test_computation_is_lost_at_once() {
    let (mut bench, switches) = Faulty::bench();
    bench.engine.health().set_fallback();
    switches.lost.store(true, Ordering::Relaxed);
    assert_matches!(attempt(&mut bench), (Err(EngineError::Failed(_)), false));
    assert!(bench.engine.health().is_lost());
}

#[test]
fn non_finite_outputs_count_against_a_gpu_unless_it_is_excused() {
    let mut bench = bench_on(Device::Cuda(1));
    let state = bench.engine.queue.state.clone();
    assert!(state.check_outputs(&[f32::MAX, 0.0]).is_ok() && !state.health.has_non_finite());
    let error = state.check_outputs(&[0.0, f32::INFINITY]).unwrap_err().to_string();
    assert!(error.starts_with("cuda:1 computed non-finite values") && !error.contains("weights"), "{error}");
    bench.rest();
    state.health.set_fallback();
    assert_matches!(state.check_outputs(&[f32::NAN]), Err(EngineError::Failed(_)));
    assert_eq!(bench.worker.guarded(None, &mut bench.queue, &|| bench.now), None);
    state.health.excuse_non_finite();
    assert!(state.check_outputs(&[f32::NAN]).is_ok());
}

#[test]
fn a_peers_non_finite_rows_do_not_count() {
    let (mut bench, count) = (Bench::new(), Arc::new(AtomicUsize::new(0)));
    let counter = count.clone();
    bench.engine.health().on_non_finite(Box::new(move || _ = counter.fetch_add(1, Ordering::Relaxed)));
    // The largest finite rows overflow in the expert.
    for (value, expected) in [(f32::NAN, 0), (f32::MAX, 1)] {
        let rows = vec![value; bench.checkpoint.spec().hidden_size()];
        assert!(compute(&mut bench, 2, rows, vec![(3, vec![0])]).iter().any(|output| !output.is_finite()));
        assert_eq!(count.load(Ordering::Relaxed), expected);
    }
}
