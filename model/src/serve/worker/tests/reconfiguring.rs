//! Resizing the KV pool and replacing the trunk under running requests.

use super::*;

fn tokens(count: u32) -> Vec<u32> {
    (0..count).map(|index| 7 + 13 * index % 900).collect()
}

/// Sends the change while a batch may be in flight, and runs until there is nothing left to do.
fn reconfigure(bench: &mut Bench, change: Reconfiguration) {
    let (reply, mut done) = oneshot::channel();
    bench.worker.work(Job::Reconfigure { change, reply });
    bench.rest();
    done.try_recv().expect("the reconfiguration has finished").unwrap();
}

#[test]
fn a_running_request_has_the_same_logits_after_a_resize() {
    let prompt = tokens(300);
    let expected = Bench::new().alone(&prompt);
    // 304 is less than the session's capacity, and leaves no headroom.
    for size in [304, 4096] {
        let mut bench = Bench::new();
        let mut request = bench.ask(bench.open(1000), &prompt);
        bench.round();
        assert!(bench.worker.batches.has_batch_in_flight());
        reconfigure(&mut bench, Reconfiguration::ResizeKv { tokens: size });
        let (advanced, routes) = poll(&mut request).expect("the request has finished").1.unwrap();
        assert_eq!((advanced.logits, routes), expected);
        assert_eq!(bench.engine.kv_tokens(), size);
        let per_token = bench.engine.footprint().kv_bytes_per_token(EngineSettings::default().kv);
        assert_eq!(bench.engine.memory().kv_bytes_reserved, size as u64 * per_token);
        assert_eq!(bench.engine.open_session(400).is_ok(), size > 400);
    }
}

#[test]
fn requests_that_outgrow_a_smaller_pool_fail_without_blocking_others() {
    let mut bench = Bench::new();
    let (running, later) = (bench.open(400), bench.open(400));
    let mut running = bench.ask(running, &tokens(300));
    bench.round();
    reconfigure(&mut bench, Reconfiguration::ResizeKv { tokens: 64 });
    let mut later = bench.ask(later, &tokens(65));
    bench.rest();
    for (request, length) in [(&mut running, 300), (&mut later, 65)] {
        let error = poll(request).expect("the request has failed").1.unwrap_err();
        assert!(matches!(error, EngineError::TooLong { wanted, limit: 64 } if wanted == length), "{error}");
    }
    assert_eq!(bench.alone(&tokens(64)), Bench::new().alone(&tokens(64)));
}

#[test]
fn requests_wait_for_a_new_trunk_and_reuse_no_page_of_the_old_one() {
    let prompt = tokens(40);
    let mut bench = Bench::new();
    let exact = bench.alone(&prompt);
    let load = |bench: &mut Bench, precision| {
        let trunk = bench.checkpoint.trunk().sliced(precision).unwrap();
        bench.worker.executor.load_trunk(&trunk, false).unwrap();
    };
    reconfigure(&mut bench, Reconfiguration::UnloadTrunk);
    load(&mut bench, Precision::Q4);
    assert_ne!(bench.alone(&prompt), exact);

    reconfigure(&mut bench, Reconfiguration::UnloadTrunk);
    assert_eq!((bench.engine.memory().trunk_bytes, bench.engine.activity().pages_cached), (0, 0));
    let mut request = bench.ask(bench.open(40), &prompt);
    bench.rest();
    assert!(poll(&mut request).is_none());
    load(&mut bench, Precision::Exact);
    bench.rest();
    assert_eq!(poll(&mut request).expect("the request has finished").1.unwrap().0.logits, exact.0);
}

#[test]
fn every_kind_of_cache_is_carried_into_a_smaller_and_a_larger_pool() {
    use super::families::{bench_of, prompt};
    for family in ["deepseek-v3", "deepseek-v4", "nemotron-h", "deepseek-v32", "glm5-next", "gemma4", "qwen3_5-moe"] {
        let (mut bench, _dir) = bench_of(family, 1024);
        let last = |bench: &mut Bench, tokens: &[u32]| {
            let (mut session, before) = (bench.open(tokens.len()), bench.engine.activity().rows);
            let mut request = Box::pin(session.advance(tokens, Want::Last));
            loop {
                match request.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(result) => return (result.unwrap().logits, bench.engine.activity().rows - before),
                    Poll::Pending => bench.rest(),
                };
            }
        };
        last(&mut bench, &prompt(97, 1));
        let (expected, _) = last(&mut bench, &prompt(97, 2));
        // Recurrent state resumes from its snapshot, a page earlier.
        let (_, rows) = last(&mut bench, &prompt(97, 2));
        assert!(rows <= 17);
        for tokens in [128, 2048] {
            reconfigure(&mut bench, Reconfiguration::CarryKv { tokens });
            assert!(last(&mut bench, &prompt(97, 2)) == (expected.clone(), rows), "{family} in {tokens} tokens");
            assert_eq!(bench.engine.kv_tokens(), tokens);
        }
    }
}
