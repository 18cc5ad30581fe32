//! The loop's speed with speculation, on a simulated backend with a simulated clock.

use std::{
    cell::Cell,
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{rounds::generate_speculating, *};
use crate::{
    serve::engine::block_on,
    text::{sampling::SamplingParams, sequence::GenerateParams, tokenizer::tests::fixture},
};

const PROMPT: usize = 300;
const MS: Duration = Duration::from_millis(1);

thread_local!(static NOW: Cell<Instant> = Cell::new(Instant::now()));

#[derive(Clone, Copy)]
struct Setup {
    stages: u32,
    link_ms: u32,
    /// The compute time of each row after the first. The first row of a pass takes 20 ms.
    row_ms: u32,
    load: usize,
    /// Whether the MTP layer drafts correctly, or `None` if there is no such layer. A draft takes 2 ms.
    mtp: Option<bool>,
}

const ONE: Setup = Setup { stages: 1, link_ms: 0, row_ms: 5, load: 1, mtp: None };

/// A simulated model that generates `script`.
struct Simulated {
    setup: Setup,
    script: Vec<u32>,
    position: usize,
    /// The time at which each stage becomes idle.
    free_at: Vec<Instant>,
    /// Verdicts in flight, each with its arrival time and compute time.
    verdicts: VecDeque<(Instant, Duration, Verdict)>,
    compute: Duration,
    counts: DraftCounts,
}

impl Simulated {
    fn start(&mut self, rows: Range<usize>, tokens: &[u32], proposals: usize) {
        if rows.start == self.position {
            self.verdicts.clear();
            self.free_at = vec![NOW.get(); self.setup.stages as usize];
        }
        let end = (rows.start + 1..rows.end).find(|at| tokens[*at] != self.script[*at]).unwrap_or(rows.end);
        let choices = self.script[rows.start + 1..=end].iter().map(|&token| Choice { token, logprobs: None }).collect();
        let draft = |token: &u32| (if self.setup.mtp == Some(true) { *token } else { 99 }, 0.9);
        let proposed = self.script[end + 1..].iter().take(proposals).map(draft).collect();
        let proposing = MS * 2 * proposals as u32;
        let (mut at, compute) = (NOW.get(), MS * (20 + self.setup.row_ms * (rows.len() as u32 - 1)) + proposing);
        for free_at in &mut self.free_at {
            *free_at = at.max(*free_at) + compute / self.setup.stages;
            at = *free_at + MS * self.setup.link_ms / self.setup.stages;
        }
        self.verdicts.push_back((at, compute, Verdict { choices, proposed, proposing }));
    }

    fn wait(&mut self) -> Verdict {
        let (at, compute, verdict) = self.verdicts.pop_front().unwrap();
        NOW.set(at);
        self.compute = compute;
        verdict
    }
}

impl Driver for Simulated {
    type Error = SequenceError;

    async fn advance(&mut self, tokens: &[u32], _: Want) -> Result<Advanced, SequenceError> {
        self.position += tokens.len() - 1;
        self.start(self.position..self.position + 1, &[], 0);
        self.position += 1;
        Ok(Advanced { logits: vec![0.0], shortlist: Some(vec![self.wait().choices[0].token]), ..Advanced::default() })
    }

    fn verifier(&mut self) -> Option<Verifier> {
        let Setup { stages, load, mtp, .. } = self.setup;
        let stages = (stages > 1).then(|| (self.compute, self.compute / stages));
        Some(Verifier { vocab: 4096, unverified_max: 64, capacity: 4096, load, has_mtp: mtp.is_some(), stages })
    }

    async fn verify(&mut self, tokens: &[u32], windows: Vec<Window>) -> Result<Option<Verdict>, SequenceError> {
        for Window { positions, verified, query } in windows {
            assert!(positions.end < self.script.len() && positions.end - verified <= 64);
            self.start(positions, tokens, query.proposals());
        }
        Ok(Some(self.wait()))
    }

    fn keep(&mut self, window: Range<usize>, tokens: &[u32], counts: DraftCounts) -> Result<(), SequenceError> {
        self.position = window.start + tokens.len();
        self.counts += counts;
        Ok(())
    }

    async fn emit(&mut self, _: Emitted) -> Result<(), SequenceError> {
        Ok(())
    }
}

/// Returns all logits from ordinary steps instead of a shortlist, so that a token mask can apply.
struct Masked(Simulated);

impl Driver for Masked {
    type Error = SequenceError;

    async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, SequenceError> {
        let advanced = self.0.advance(tokens, want).await?;
        let mut logits = vec![0.0; 4096];
        logits[advanced.shortlist.unwrap()[0] as usize] = 1.0;
        Ok(Advanced { logits, ..Advanced::default() })
    }

    fn verifier(&mut self) -> Option<Verifier> {
        self.0.verifier()
    }

    async fn verify(&mut self, tokens: &[u32], windows: Vec<Window>) -> Result<Option<Verdict>, SequenceError> {
        self.0.verify(tokens, windows).await
    }

    fn keep(&mut self, window: Range<usize>, tokens: &[u32], counts: DraftCounts) -> Result<(), SequenceError> {
        self.0.keep(window, tokens, counts)
    }

    async fn emit(&mut self, _: Emitted) -> Result<(), SequenceError> {
        Ok(())
    }
}

#[test]
fn speculation_respects_the_reasoning_budget_and_continues_after_it() {
    let prompt = 1001..=1000 + PROMPT as u32;
    let script: Vec<_> = prompt.clone().chain(prompt).collect();
    let closing = fixture().encode("\n</think>", false).unwrap();
    for (stages, mtp, budget) in [(1, None, 0), (1, None, 37), (2, None, 37), (2, None, 100), (2, Some(true), 37)] {
        let params = GenerateParams { sampling: SamplingParams::greedy(), ..GenerateParams::default() };
        let sequence = Sequence::new(script[..PROMPT].into(), params, script.len(), fixture()).unwrap();
        let (position, free_at, verdicts, compute, counts) = Default::default();
        let (setup, script) = (Setup { stages, mtp, ..ONE }, script.clone());
        let mut expected = script[PROMPT..].to_vec();
        expected[budget..][..closing.len()].copy_from_slice(&closing);
        let mut driver = Masked(Simulated { setup, script, position, free_at, verdicts, compute, counts });
        let (sequence, speculation) =
            (sequence.chat_reply_within(true, Some(budget)), Speculation::on().with_clock(|| NOW.get()));
        let (sequence, _) = block_on(generate_speculating(&mut driver, sequence, Unguided, None, speculation)).unwrap();
        assert_eq!(sequence.completion(), expected);
        assert!(driver.0.counts.accepted > 200, "{:?}", driver.0.counts);
    }
}

/// The speedup from speculation, for a reply that copies the prompt but changes one token in every `period`.
fn run(setup: Setup, period: u32) -> (f32, DraftCounts) {
    let prompt = 1001..=1000 + PROMPT as u32;
    let reply = prompt.clone().map(|token| if token.is_multiple_of(period) { token + 1000 } else { token });
    let script: Vec<_> = prompt.chain(reply).collect();
    let sequence = Sequence::new(script[..PROMPT].into(), GenerateParams::default(), script.len(), fixture()).unwrap();
    let (position, free_at, verdicts, compute, counts) = Default::default();
    let mut driver = Simulated { setup, script, position, free_at, verdicts, compute, counts };
    let (began, speculation) = (NOW.get(), Speculation::on().with_clock(|| NOW.get()));
    let (sequence, _) = block_on(generate_speculating(&mut driver, sequence, Unguided, None, speculation)).unwrap();
    assert_eq!(sequence.tokens(), driver.script);
    ((MS * (20 + setup.link_ms) * PROMPT as u32).div_duration_f32(NOW.get() - began), driver.counts)
}

#[track_caller]
fn check(setup: Setup, period: u32, least: f32) {
    let (speedup, counts) = run(setup, period);
    assert!(speedup >= least, "{speedup} with {counts:?}");
}

#[test]
fn lookup_speeds_up_copied_text_and_pipelined_windows_add_more() {
    check(ONE, u32::MAX, 2.8);
    // With one window in flight, the next two speedups could reach only 3.4 and 5.6.
    check(Setup { stages: 2, ..ONE }, u32::MAX, 4.5);
    check(Setup { stages: 2, link_ms: 20, ..ONE }, u32::MAX, 7.0);
    check(ONE, 20, 1.4);
    let (_, counts) = run(Setup { stages: 2, ..ONE }, u32::MAX);
    assert!(counts.accepted == counts.drafted && counts.accepted > 270, "{counts:?}");
}

#[test]
fn speculation_backs_off_from_wrong_drafts_costly_rows_and_load() {
    check(ONE, 3, 0.97);
    check(Setup { row_ms: 30, ..ONE }, 20, 0.95);
    assert_eq!(run(Setup { load: 16, ..ONE }, u32::MAX).1, DraftCounts::default());
}

#[test]
fn mtp_speeds_up_new_text_and_costs_little_when_wrong() {
    for stages in [1, 2] {
        check(Setup { stages, mtp: Some(true), ..ONE }, 1, 2.0);
        check(Setup { stages, mtp: Some(false), ..ONE }, 1, 0.97);
    }
}
