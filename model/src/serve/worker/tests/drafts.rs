//! Scheduling and cancelling windows of drafts.

use std::pin::pin;

use super::{
    families::{bench_of, prompt},
    stages::poll_once,
    *,
};
use crate::serve::verify::Verify;

fn finish<T>(bench: &mut Bench, step: impl Future<Output = Result<T, EngineError>>) -> T {
    let mut step = pin!(step);
    assert!(poll_once(step.as_mut()).is_none());
    bench.rest();
    poll_once(step).expect("the step has finished").unwrap()
}

#[test]
fn a_window_can_be_cancelled_after_any_layer() {
    for family in ["qwen3_5-moe", "mixtral-window", "qwen4-exp", "deepseek-v4", "nemotron-h", "glm5-next"] {
        let ((mut bench, _dir), text) = (bench_of(family, 128), prompt(60, 1));
        let expected = bench.alone(&text[..36]).0;
        for rounds in 0..=bench.engine.layers().len() + 1 {
            let mut session = bench.open(100);
            finish(&mut bench, session.verify(0, &text[..40], Verify::new(30, 1, None)));
            let mut stale = Box::pin(session.verify(40, &text[40..], Verify::new(34, 20, None)));
            assert!(poll_once(stale.as_mut()).is_none());
            (0..rounds).for_each(|_| _ = bench.round());
            drop(stale);
            let rows = bench.engine.activity().rows;
            let step = finish(&mut bench, session.verify(35, &text[35..38], Verify::new(36, 3, None)));
            assert!(step.sampled[0].logits == expected, "{family} after {rounds} rounds");
            assert_eq!(bench.engine.activity().rows - rows, 3, "{family} after {rounds} rounds");
        }
    }
}

#[test]
fn drafts_are_scheduled_as_decode_and_idle_sessions_are_not_active() {
    let ((mut bench, _dir), text) = (bench_of("mixtral", 1024), prompt(40, 1));
    let mut session = bench.open(100);
    finish(&mut bench, session.advance(&text[..10], Want::Last));
    let _long = bench.ask(bench.open(300), &prompt(300, 2));
    let mut window = Box::pin(session.verify(10, &text[10..30], Verify::new(11, 20, None)));
    assert!(poll_once(window.as_mut()).is_none());
    bench.round();
    assert_eq!((bench.engine.activity().rows, bench.engine.active_sessions()), (10 + 20 + 64, 2));
    bench.rest();
    poll_once(window.as_mut()).expect("the step has finished").unwrap();
    drop(window);
    for token in &text[30..] {
        finish(&mut bench, session.advance(&[*token], Want::Last));
    }
    assert_eq!(bench.engine.active_sessions(), 1);
    drop(session);
    bench.rest();
    assert_eq!(bench.engine.active_sessions(), 0);
}
