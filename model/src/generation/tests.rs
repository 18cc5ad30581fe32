use super::*;
use crate::{
    serve::engine::block_on,
    text::{
        grammar::{Constraint, Form},
        model::{TextModel, tests::with_special_tokens},
        query::Answer,
        sampling::SamplingParams,
        sequence::GenerateParams,
    },
};

const PROMPT: [u32; 3] = [100, 101, 102];

#[derive(Debug, PartialEq)]
enum Fault {
    Sequence(SequenceError),
    Scripted(&'static str),
}

impl From<SequenceError> for Fault {
    fn from(error: SequenceError) -> Self {
        Self::Sequence(error)
    }
}

/// A mock model whose likeliest token is the previous token plus 1. It records the loop's calls.
#[derive(Default)]
struct Counting {
    vocab: usize,
    inputs: Vec<Vec<u32>>,
    wants: Vec<Want>,
    emitted: Vec<Emitted>,
    pauses: usize,
    /// Loses its session after this many tokens.
    forgets_at: Option<usize>,
    /// Simulates a client that disconnects after this many tokens.
    hangs_up_at: Option<usize>,
}

fn peak(vocab: usize, token: u32) -> Vec<f32> {
    (0..vocab as u32).map(|other| if other == token { 1.0 } else { 0.0 }).collect()
}

impl Driver for Counting {
    type Error = Fault;

    async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, Fault> {
        self.inputs.push(tokens.to_vec());
        self.wants.push(want);
        let next = tokens[tokens.len() - 1] + 1;
        Ok(match want {
            Want::Top(_) => Advanced { logits: vec![0.0, 1.0], shortlist: Some(vec![0, next]), ..Advanced::default() },
            _ => Advanced { logits: peak(self.vocab, next), ..Advanced::default() },
        })
    }

    async fn emit(&mut self, emitted: Emitted) -> Result<(), Fault> {
        if self.hangs_up_at == Some(self.emitted.len()) {
            return Err(Fault::Scripted("hung up"));
        }
        self.emitted.push(emitted);
        Ok(())
    }

    async fn between_tokens(&mut self, sequence: &mut Sequence) -> Result<(), Fault> {
        self.pauses += 1;
        if self.forgets_at == Some(self.emitted.len()) {
            sequence.forget_cache();
        }
        Ok(())
    }
}

impl Guide<Fault> for Constraint {
    fn is_free(&self) -> bool {
        false
    }

    fn allowed(&mut self) -> Result<Option<Allowed>, Fault> {
        Constraint::allowed(self).map(Some).map_err(|_| Fault::Scripted("no mask"))
    }

    fn is_reasoning(&self) -> bool {
        Constraint::is_reasoning(self)
    }

    fn accept(&mut self, emitted: &Emitted) -> Result<(), Fault> {
        Constraint::accept(self, emitted.token).map_err(|_| Fault::Scripted("not allowed"))
    }
}

fn setup(max_tokens: usize, logprobs: Option<usize>) -> (TextModel, Counting, Sequence) {
    let text = with_special_tokens(&[]);
    let sampling = SamplingParams::greedy();
    let params = GenerateParams { max_tokens: Some(max_tokens), sampling, logprobs, ..GenerateParams::default() };
    let sequence = Sequence::new(PROMPT.into(), params, 64, text.tokenizer.clone()).unwrap();
    let driver = Counting { vocab: text.tokenizer.vocab_size(), ..Counting::default() };
    (text, driver, sequence)
}

#[test]
fn each_token_is_emitted_and_fed_back_from_a_shortlist_or_from_all_logits() {
    for (logprobs, want) in [(None, Want::Top(1)), (Some(1), Want::Last)] {
        let (_, mut driver, sequence) = setup(3, logprobs);
        let (sequence, reason) = block_on(generate(&mut driver, sequence, Unguided, None)).unwrap();
        assert_eq!((sequence.completion(), reason), (&[103, 104, 105][..], FinishReason::Length));
        assert_eq!(driver.inputs, [PROMPT.to_vec(), vec![103], vec![104]]);
        assert_eq!(driver.wants, [want; 3]);
        let emitted: Vec<_> = driver.emitted.iter().map(|emitted| (emitted.token, emitted.finish)).collect();
        assert_eq!(emitted, [(103, None), (104, None), (105, Some(reason))]);
        assert_eq!(driver.pauses, 2, "no pause follows the last token");
    }
}

#[test]
fn a_prefilled_prompt_is_not_computed_again() {
    let (_, mut driver, sequence) = setup(2, None);
    let logits = peak(driver.vocab, 200);
    let (sequence, _) = block_on(generate(&mut driver, sequence, Unguided, Some(logits))).unwrap();
    assert_eq!(sequence.completion(), [200, 201]);
    assert_eq!(driver.inputs, [[200]]);
}

#[test]
fn a_new_session_is_given_the_whole_sequence() {
    let (_, driver, sequence) = setup(4, None);
    let mut driver = Counting { forgets_at: Some(2), ..driver };
    let (sequence, _) = block_on(generate(&mut driver, sequence, Unguided, None)).unwrap();
    assert_eq!(sequence.completion(), [103, 104, 105, 106]);
    assert_eq!(driver.inputs[2..], [vec![100, 101, 102, 103, 104], vec![105]]);
}

#[test]
fn a_guide_constrains_the_output_and_disables_shortlists() {
    let (text, mut driver, sequence) = setup(9, None);
    let guide = text.constrain(&Form::Regex("yes".into())).unwrap();
    let (_, reason) = block_on(generate(&mut driver, sequence, guide, None)).unwrap();
    let said: String = driver.emitted.iter().map(|emitted| emitted.text.as_str()).collect();
    assert_eq!((said.as_str(), reason), ("yes", FinishReason::Stop));
    assert!(driver.wants.iter().all(|want| *want == Want::Last), "a grammar needs all logits, not a shortlist");
}

#[test]
fn an_error_ends_the_loop_at_once() {
    let (_, driver, sequence) = setup(9, None);
    let mut driver = Counting { hangs_up_at: Some(1), ..driver };
    let ended = block_on(generate(&mut driver, sequence, Unguided, None));
    assert_eq!((ended.err(), driver.inputs.len()), (Some(Fault::Scripted("hung up")), 2));

    let (_, mut driver, sequence) = setup(9, None);
    let logits = vec![f32::NAN; driver.vocab];
    let ended = block_on(generate(&mut driver, sequence, Unguided, Some(logits)));
    assert!(matches!(ended, Err(Fault::Sequence(SequenceError::Sampling(_)))));
    assert!(driver.emitted.is_empty() && driver.inputs.is_empty());
}

#[test]
fn a_scored_sequence_has_logprobs_for_its_end_of_text_token() {
    for is_scored in [false, true] {
        let (text, mut driver, sequence) = setup(9, Some(1));
        let sequence = if is_scored { sequence.with_eos_logprobs() } else { sequence };
        let logits = peak(driver.vocab, text.tokenizer.eos_tokens().next().unwrap());
        let (_, reason) = block_on(generate(&mut driver, sequence, Unguided, Some(logits))).unwrap();
        assert_eq!((reason, driver.emitted[0].logprobs.is_some()), (FinishReason::Stop, is_scored));
    }
}

/// Samples locally or through a query, as its `script` says for each attempt.
struct Switching {
    vocab: usize,
    /// One letter per attempt, repeated cyclically: `l` is local and `r` remote. A capital letter also loses the
    /// session.
    script: std::iter::Cycle<std::str::Chars<'static>>,
    attempt: char,
    session: Vec<u32>,
    emitted: Vec<Emitted>,
}

impl Driver for Switching {
    type Error = Fault;

    async fn advance(&mut self, tokens: &[u32], _: Want) -> Result<Advanced, Fault> {
        self.session.extend(tokens);
        let salt = self.session.iter().sum::<u32>() as usize;
        let logits = (0..self.vocab).map(|token| ((token * 7 + salt) % 23) as f32 / 8.0).collect();
        Ok(Advanced { logits, ..Advanced::default() })
    }

    async fn try_advance(&mut self, tokens: &[u32], want: Want) -> Result<Option<Advanced>, Fault> {
        if self.attempt.is_uppercase() {
            self.session.clear();
            return Ok(None);
        }
        self.advance(tokens, want).await.map(Some)
    }

    fn samples_remotely(&mut self) -> bool {
        self.attempt = self.script.next().unwrap();
        self.attempt.eq_ignore_ascii_case(&'r')
    }

    async fn sample(&mut self, tokens: &[u32], query: &Query) -> Result<Option<Choice>, Fault> {
        let Some(advanced) = self.try_advance(tokens, query.want()).await? else { return Ok(None) };
        match Query::decode(&query.encode()).unwrap().answer(&self.session, &advanced) {
            Ok(Answer::Token(choice)) => Ok(Some(choice)),
            other => panic!("{other:?}"),
        }
    }

    async fn emit(&mut self, emitted: Emitted) -> Result<(), Fault> {
        self.emitted.push(emitted);
        Ok(())
    }

    async fn between_tokens(&mut self, sequence: &mut Sequence) -> Result<(), Fault> {
        sequence.set_cached(self.session.len());
        Ok(())
    }
}

#[test]
fn switching_between_local_and_remote_sampling_changes_no_token() {
    let text = with_special_tokens(&[]);
    let guide = text.constrain(&Form::Regex("[a-z ]{200}".into())).unwrap();
    for is_guided in [false, true] {
        let emitted = ["l", "r", "lrrl", "rRlLRr"].map(|script| {
            let sampling = SamplingParams { seed: 5, presence_penalty: 1.0, ..SamplingParams::default() };
            let params =
                GenerateParams { max_tokens: Some(9), sampling, logprobs: Some(2), ignore_eos: true, stop: Vec::new() };
            let sequence = Sequence::new(PROMPT.into(), params, 64, text.tokenizer.clone()).unwrap();
            let (vocab, script) = (text.tokenizer.vocab_size(), script.chars().cycle());
            let mut driver = Switching { vocab, script, attempt: 'l', session: Vec::new(), emitted: Vec::new() };
            match is_guided {
                true => block_on(generate(&mut driver, sequence, guide.clone(), None)).unwrap(),
                false => block_on(generate(&mut driver, sequence, Unguided, None)).unwrap(),
            };
            driver.emitted
        });
        assert!(emitted.iter().all(|tokens| tokens.len() == 9 && *tokens == emitted[0]), "{emitted:?}");
    }
}

#[test]
fn a_reasoning_budget_holds_on_remote_stages_and_across_lost_sessions() {
    let text = with_special_tokens(&[]);
    let completion = |script: &'static str, budget: Option<usize>| {
        let sampling = SamplingParams { seed: 5, top_k: 20, ..SamplingParams::default() };
        let params = GenerateParams { max_tokens: Some(20), sampling, ignore_eos: true, ..GenerateParams::default() };
        let sequence = Sequence::new(PROMPT.into(), params, 64, text.tokenizer.clone()).unwrap();
        let (vocab, script) = (text.tokenizer.vocab_size(), script.chars().cycle());
        let mut driver = Switching { vocab, script, attempt: 'l', session: Vec::new(), emitted: Vec::new() };
        let sequence = sequence.chat_reply_within(true, budget);
        block_on(generate(&mut driver, sequence, Unguided, None)).unwrap().0.completion().to_vec()
    };
    let (free, closed) = (completion("l", None), completion("l", Some(4)));
    assert!(closed.starts_with(&[&free[..4], &text.tokenizer.encode("\n</think>", false).unwrap()].concat()));
    assert_eq!(completion("l", Some(20)), free, "an unreached reasoning budget does not change the output");
    for script in ["r", "lrrl", "rRlLRr"] {
        assert_eq!(completion(script, Some(4)), closed, "{script}");
    }
}

/// A mock model whose top token is always `end`, and whose second choice follows `script`.
struct Hasty {
    vocab: usize,
    end: u32,
    script: Vec<u32>,
    is_remote: bool,
    session: Vec<u32>,
    text: String,
}

impl Driver for Hasty {
    type Error = Fault;

    async fn advance(&mut self, tokens: &[u32], _: Want) -> Result<Advanced, Fault> {
        self.session.extend(tokens);
        let mut logits = peak(self.vocab, *self.script.get(self.session.len() - PROMPT.len()).unwrap_or(&self.end));
        logits[self.end as usize] = 2.0;
        Ok(Advanced { logits, ..Advanced::default() })
    }

    fn samples_remotely(&mut self) -> bool {
        self.is_remote
    }

    async fn sample(&mut self, tokens: &[u32], query: &Query) -> Result<Option<Choice>, Fault> {
        let advanced = self.advance(tokens, query.want()).await?;
        match Query::decode(&query.encode()).unwrap().answer(&self.session, &advanced) {
            Ok(Answer::Token(choice)) => Ok(Some(choice)),
            other => panic!("{other:?}"),
        }
    }

    async fn emit(&mut self, emitted: Emitted) -> Result<(), Fault> {
        self.text.push_str(&emitted.text);
        Ok(())
    }
}

#[test]
fn neither_an_end_token_nor_a_stop_string_ends_the_reasoning_of_a_constrained_answer() {
    let text = with_special_tokens(&[]);
    let opened = text.constrain(&Form::Regex(r"yes\.no".into())).unwrap().after_reasoning();
    let own = text.constrain(&Form::Regex(r"<think>[^<]*</think>yes\.no".into())).unwrap();
    for (guide, reasoning) in [(opened, "Hm. So.</think>"), (own, "<think>Hm. So.</think>")] {
        for is_remote in [false, true] {
            let stop = vec![".".to_owned(), "</think>".to_owned()];
            let params = GenerateParams { sampling: SamplingParams::greedy(), stop, ..GenerateParams::default() };
            let sequence = Sequence::new(PROMPT.into(), params, 64, text.tokenizer.clone()).unwrap();
            let script = text.tokenizer.encode(&format!("{reasoning}yes.no"), false).unwrap();
            let (vocab, end) = (text.tokenizer.vocab_size(), text.tokenizer.eos_tokens().next().unwrap());
            let mut driver = Hasty { vocab, end, script, is_remote, session: Vec::new(), text: String::new() };
            let (_, reason) = block_on(generate(&mut driver, sequence, guide.clone(), None)).unwrap();
            assert_eq!((driver.text, reason), (format!("{reasoning}yes"), FinishReason::Stop));
        }
    }
}
