//! Concurrent requests share their calls of remote experts.

use super::*;

#[test]
fn requests_that_begin_at_different_times_share_the_calls_of_a_layer() {
    const SESSIONS: usize = 12;
    const TOKENS: usize = 10;
    let (mut bench, mut other, source) = apart();
    let (mut requests, mut written, mut rows) = (Vec::new(), 0, Vec::new());
    while written < SESSIONS * TOKENS {
        // One session joins per round trip, while the others are mid-pass.
        if requests.len() < SESSIONS {
            requests.push(bench.ask(bench.open(64), &tokens(1, requests.len() as u32)));
        }
        bench.rest();
        for request in &mut requests {
            if let Some((session, result)) = poll(request) {
                result.unwrap();
                written += 1;
                *request = bench.ask(session, &tokens(1, written as u32));
            }
        }
        bench.rest();
        let asked = source.take();
        assert!(asked.len() <= 2, "one call for each batch, however many requests there are");
        rows.extend(asked.iter().map(|request| request.call.steps.len()));
        asked.into_iter().for_each(|request| serve(&mut other, request, "x"));
    }
    let later = &rows[rows.len() / 2..];
    assert!(later.iter().sum::<usize>() >= later.len() * SESSIONS / 3, "rows of each call: {rows:?}");
}
