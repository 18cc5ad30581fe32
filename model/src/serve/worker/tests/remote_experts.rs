//! Batches that wait for experts on another engine.

use std::assert_matches;

use super::*;

#[test]
fn remote_experts_are_bit_identical_and_counted_per_request() {
    let (mut bench, mut other, source) = apart();
    let inputs = [tokens(5, 1), tokens(1, 2)];
    let expected = inputs.clone().map(|input| other.alone(&input));
    let mut requests = inputs.clone().map(|input| bench.ask(bench.open(8), &input));
    loop {
        bench.rest();
        let asked = source.take();
        if asked.is_empty() {
            break;
        }
        assert_eq!(asked.len(), 1, "both requests are in one batch");
        for request in asked {
            assert!(request.call.routes.iter().flatten().all(|route| route.expert % 3 == 0));
            serve(&mut other, request, "avx2/q4");
        }
    }
    for (request, (logits, routes)) in requests.iter_mut().zip(expected) {
        let (advanced, seen) = poll(request).expect("the request has completed").1.unwrap();
        assert!(advanced.logits == logits && seen == routes);
        let elsewhere = routes.iter().flatten().flatten().filter(|route| route.expert % 3 == 0).count() as u64;
        let all = routes.iter().flatten().flatten().count() as u64;
        assert_eq!((advanced.pairs_elsewhere, advanced.pairs_here), (elsewhere, all - elsewhere));
        assert_eq!(Vec::from_iter(advanced.expert_hosts.iter().copied()), [2]);
        assert_eq!(advanced.classes, ["avx2/q4"]);
    }
}

#[test]
fn while_one_batch_waits_another_computes() {
    let (mut bench, mut other, source) = apart();
    let inputs = [tokens(9, 1), tokens(1, 2), tokens(1, 3)];
    let expected = inputs.clone().map(|input| other.alone(&input).0);
    let mut requests = Vec::new();
    for input in &inputs {
        requests.push(bench.ask(bench.open(16), input));
        bench.rest();
    }
    assert_eq!(
        (source.0.lock().unwrap().len(), bench.engine.activity().waiting),
        (2, 1),
        "at most two batches are in flight"
    );
    // Serve the second batch to completion first. The third then takes its place.
    let mut first = source.0.lock().unwrap().remove(0);
    while poll(&mut requests[1]).is_none() {
        source.take().into_iter().for_each(|request| serve(&mut other, request, "x"));
        bench.rest();
    }
    assert!(poll(&mut requests[0]).is_none());
    loop {
        serve(&mut other, first, "x");
        bench.rest();
        let mut asked = source.take();
        let Some(next) = asked.pop() else { break };
        asked.into_iter().for_each(|request| serve(&mut other, request, "x"));
        first = next;
    }
    let landed = [0, 2].map(|index| poll(&mut requests[index]).expect("the request has completed").1.unwrap().0.logits);
    assert!(landed == [expected[0].clone(), expected[2].clone()]);
}

#[test]
fn a_source_error_reaches_only_the_affected_requests() {
    let (mut bench, mut other, source) = apart();
    let inputs = [tokens(4, 1), tokens(1, 2)];
    let expected = inputs.clone().map(|input| other.alone(&input));
    let theirs = used(&expected[1].1, 3);
    let lost = used(&expected[0].1, 3).into_iter().find(|expert| expert % 3 == 0 && !theirs.contains(expert));
    let lost = lost.expect("the first request uses an expert that the others do not");
    let mut requests = inputs.clone().map(|input| bench.ask(bench.open(8), &input));
    let mut failures = 0;
    loop {
        bench.rest();
        let asked = source.take();
        if asked.is_empty() {
            break;
        }
        for request in asked {
            let call = &request.call;
            if call.layer == 3 && by_expert(&call.routes).contains_key(&lost) {
                failures += 1;
                request.reply.answer(Err(SourceError::Missing(format!("nobody has {lost}"))));
            } else {
                serve(&mut other, request, "x");
            }
        }
    }
    assert_eq!(failures, 2, "one failure in the shared batch, and one in the retry");
    let (session, result) = poll(&mut requests[0]).unwrap();
    assert!(
        matches!(result, Err(EngineError::Source(SourceError::Missing(text))) if text == format!("nobody has {lost}"))
    );
    assert_eq!(session.used(), 0);
    assert!(poll(&mut requests[1]).unwrap().1.unwrap().0.logits == expected[1].0);
    // A dropped request or an incomplete reply is a source failure.
    let mut request = bench.ask(session, &inputs[0]);
    bench.rest();
    drop(source.take());
    bench.rest();
    let (session, result) = poll(&mut request).unwrap();
    assert_matches!(result, Err(EngineError::Source(SourceError::Failed(_))));
    let mut request = bench.ask(session, &inputs[0]);
    bench.rest();
    source.take().into_iter().for_each(|request| request.reply.answer(Ok(ExpertOutputs::default())));
    bench.rest();
    assert_matches!(poll(&mut request).unwrap().1, Err(EngineError::Source(SourceError::Failed(_))));
}
