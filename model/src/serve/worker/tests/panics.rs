//! The requests and the thread after a panic or a device fault in a kernel.

use std::assert_matches;

use super::*;

#[test]
fn a_panic_fails_running_requests_but_not_later_ones() {
    let (mut bench, switches) = Faulty::bench();
    let (short, long) = (tokens(20, 4), tokens(300, 5));
    let expected = [bench.alone(&short).0, bench.alone(&long).0];
    // The cases: a full batch, a shared batch, and a batch with more rows queued.
    for prompts in [vec![256], vec![30, 30, 30], vec![300, 1]] {
        let mut requests: Vec<_> =
            prompts.iter().zip(0..).map(|(count, salt)| bench.ask(bench.open(320), &tokens(*count, salt))).collect();
        (0..3).for_each(|_| _ = bench.round());
        switches.panics.store(true, Ordering::Relaxed);
        bench.rest();
        for request in &mut requests {
            let (session, result) = poll(request).expect("answered");
            let error = result.unwrap_err();
            assert!(matches!(&error, EngineError::Panicked(why) if why.contains("out of device memory")), "{error}");
            assert_eq!(session.used(), 0);
        }
        drop(requests);
        assert!([bench.alone(&short).0, bench.alone(&long).0] == expected, "later requests are answered as before");
        assert_eq!((bench.engine.activity().pages_used, bench.engine.fault()), (0, None));
    }
}

#[test]
fn a_panic_in_a_peers_call_does_not_affect_later_calls() {
    let (mut bench, switches) = Faulty::bench();
    let rows: Vec<f32> = (0..256).map(|index| index as f32 / 256.0).collect();
    let expected = compute(&mut bench, 2, rows.clone(), vec![(3, vec![0])]);
    let engine = bench.engine.clone();
    let mut call = Box::pin(engine.run_experts(2, rows.clone(), vec![(3, vec![0])]));
    let context = &mut Context::from_waker(Waker::noop());
    assert!(call.as_mut().poll(context).is_pending());
    switches.panics.store(true, Ordering::Relaxed);
    bench.rest();
    let Poll::Ready(result) = call.as_mut().poll(context) else { panic!("the call has not completed") };
    assert_matches!(result, Err(EngineError::Panicked(_)));
    assert_eq!(compute(&mut bench, 2, rows, vec![(3, vec![0])]), expected);
}

#[test]
fn a_panic_while_replacing_an_expert_keeps_the_old_one() {
    let (mut bench, switches) = Faulty::bench();
    let id = ExpertId { layer: 1, index: 2 };
    let expected = bench.alone(&tokens(20, 4)).0;
    let engine = bench.engine.clone();
    let mut load = Box::pin(engine.load_expert_tensors(id, bench.checkpoint.expert(id)));
    let context = &mut Context::from_waker(Waker::noop());
    assert!(load.as_mut().poll(context).is_pending());
    switches.panics.store(true, Ordering::Relaxed);
    bench.rest();
    let Poll::Ready(result) = load.as_mut().poll(context) else { panic!("the call has not completed") };
    assert_matches!(result, Err(EngineError::Panicked(_)));
    assert_eq!(bench.engine.held().get(&id), Some(&Precision::Exact));
    assert!(bench.alone(&tokens(20, 4)).0 == expected);
}

#[test]
fn a_panic_while_moving_experts_ends_the_thread_with_a_fault() {
    let switches = Arc::new(Switches::default());
    let inner = Box::new(CpuKernels::default());
    let kernels = Box::new(Faulty { inner, switches: switches.clone() });
    // The expert that is reloaded below is on the device, so its replacement is promoted at once.
    let mut bench = Bench::with(kernels, Some(40 * 3 * 96 * 256 * 2));
    let id = ExpertId { layer: 0, index: 0 };
    let engine = bench.engine.clone();
    let mut load = Box::pin(engine.load_expert_tensors(id, bench.checkpoint.expert(id)));
    let context = &mut Context::from_waker(Waker::noop());
    assert!(load.as_mut().poll(context).is_pending());
    switches.panics.store(true, Ordering::Relaxed);
    while bench.worker.guarded(None, &mut bench.queue, &|| bench.now).is_some_and(|turn| turn == Turn::Again) {}
    let fault = bench.engine.fault().expect("a panic during a load is fatal");
    assert!(fault.contains("loaded or moved") && fault.contains("out of device memory"), "{fault}");
}

#[test]
fn a_device_fault_reaches_the_request_unchanged() {
    let (mut bench, switches) = Faulty::bench();
    let expected = bench.alone(&tokens(9, 4)).0;
    for fault in [DeviceFault::Full { bytes: 1 << 30 }, DeviceFault::Failed("a launch failed".into())] {
        let mut request = bench.ask(bench.open(40), &tokens(30, 1));
        bench.round();
        *switches.fault.lock().unwrap() = Some(fault.clone());
        bench.rest();
        let error = poll(&mut request).expect("answered").1.unwrap_err();
        assert!(matches!(&error, EngineError::Fault(found) if *found == fault), "{error}");
        assert!(bench.alone(&tokens(9, 4)).0 == expected);
    }
}

#[test]
fn a_lost_device_ends_the_thread_with_a_fault() {
    let (mut bench, switches) = Faulty::bench();
    let mut request = bench.ask(bench.open(40), &tokens(30, 1));
    bench.round();
    switches.lost.store(true, Ordering::Relaxed);
    while bench.worker.guarded(None, &mut bench.queue, &|| bench.now).is_some() {}
    let error = poll(&mut request).expect("answered").1.unwrap_err();
    assert!(matches!(&error, EngineError::Panicked(why) if why.contains("device lost")), "{error}");
    let fault = bench.engine.fault().expect("the engine records the fault");
    assert!(fault.contains("device lost"), "{fault}");
    let Bench { engine, queue, .. } = bench;
    drop(queue); // as the thread does when it ends
    let refused = block_on(engine.drop_expert(ExpertId { layer: 0, index: 0 })).unwrap_err();
    assert!(matches!(&refused, EngineError::Failed(why) if why.contains("device lost")), "{refused}");
}
