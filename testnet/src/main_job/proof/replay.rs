//! Feeds a reply's tokens to a local engine, and checks at each step that the engine would have chosen the same one.
//!
//! The engine continues with the reply's token after a near-tie, so every token is checked.

use anyhow::{Context, Result};
use coel_model::nn::batch::Want;
use coel_model::serve::Advanced;
use coel_model::serve::block_on::block_on;
use coel_model::text::answer::{AnswerParser, Part};
use coel_model::text::sampling::{Choice, SamplingParams};
use coel_model::text::sequence::{GenerateParams, Sequence};
use coel_model::text::tokenizer::Tokenizer;
use coel_model::tools::local::LocalModel;

use crate::ask::scored::{ScoredAnswer, ScoredToken};

/// Equal log-probabilities may differ this much after a round trip through JSON.
const PRINTED_NATS: f32 = 1e-5;

/// How far a reply may be from the local engine's.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Tolerance {
    /// Tokens and log-probabilities must be equal.
    None,
    /// A token may be this many nats less likely than the engine's choice.
    Ties(f32),
}

/// A reply that passed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Agreement {
    /// Including the end-of-text token.
    pub tokens: usize,
    /// The positions where the engine narrowly preferred another token.
    pub near_ties: Vec<usize>,
    /// The largest difference in a log-probability.
    pub difference_nats: f32,
}

/// The first difference that the tolerance does not cover.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Difference {
    #[error("the reply has no tokens to compare with one local engine's")]
    NoTokens,
    #[error("token {position} of the reply is {found:?}, but one local engine chooses {expected:?}")]
    Token { position: usize, found: String, expected: String },
    #[error("the log-probabilities at token {position} of the reply are {nats:.1e} nats off those of one local engine")]
    Logprobs { position: usize, nats: f32 },
    #[error("the text of the reply does not match its tokens, which spell {spelled:?}")]
    Text { spelled: String },
}

/// Replays a greedy reply to a chat. Blocks. The outer error is a failure of the local engine, and the inner one a
/// reply that differs.
pub(super) fn replay(
    model: &LocalModel,
    prompt: &[u32],
    reply: &ScoredAnswer,
    tolerance: Tolerance,
) -> Result<Result<Agreement, Difference>> {
    if reply.tokens.is_empty() {
        return Ok(Err(Difference::NoTokens));
    }
    let tokenizer = &model.text.tokenizer;
    // Like a node at temperature 0, keep the model's own penalties and stop strings.
    let sampling = SamplingParams { temperature: 0.0, ..model.text.sampling.over(SamplingParams::default()) };
    // The API does not list the end-of-text token.
    let end = (reply.answer.finish_reason.as_deref() == Some("stop")).then_some(Step::End);
    let steps: Vec<_> = reply.tokens.iter().map(Step::Token).chain(end).collect();
    let (max_tokens, logprobs) = (Some(steps.len()), Some(ScoredToken::TOP));
    let mut params = GenerateParams { max_tokens, sampling, logprobs, ..GenerateParams::default() };
    model.text.defaults.fill(&mut params);
    let sequence = Sequence::new(prompt.to_vec(), params, model.engine.kv_tokens(), tokenizer.clone())?;
    let mut sequence = sequence.with_penalty_window(model.text.sampling.penalty_window).starting_text().chat_reply();
    let mut session = model.engine.open_session(sequence.tokens_max())?;
    let mut agreement = Agreement { tokens: steps.len(), ..Agreement::default() };
    let mut completion = opened_reasoning(model, prompt).unwrap_or_default();
    for (position, step) in steps.iter().enumerate() {
        // After a stop string, no end-of-text token follows.
        if sequence.finish().is_some() && matches!(step, Step::End) {
            agreement.tokens -= 1;
            break;
        }
        let mut row = block_on(session.advance(sequence.next_input(), Want::Last))?;
        let pick = |row: &Advanced| -> Result<Choice> {
            let verdict = sequence.query(None).answer(sequence.tokens(), row)?.into_verdict();
            verdict.and_then(|mut verdict| verdict.choices.pop()).context("no token was sampled")
        };
        let best = pick(&row)?;
        let mut token = best.token;
        if let Tolerance::Ties(nats) = tolerance
            && !step.is(token, tokenizer)
        {
            // The reply's token is a near-tie if it wins once its logit is raised by the tolerance. Picking again,
            // instead of comparing log-probabilities, lets the repetition penalty count.
            for (id, logit) in (0..).zip(&mut row.logits) {
                if step.is(id, tokenizer) {
                    *logit += nats;
                }
            }
            token = pick(&row)?.token;
            agreement.near_ties.push(position);
        }
        if !step.is(token, tokenizer) {
            let expected = tokenizer.token_text(best.token);
            return Ok(Err(Difference::Token { position, found: step.text(), expected }));
        }
        let nats = step.distance(&best);
        if tolerance == Tolerance::None && nats > PRINTED_NATS {
            return Ok(Err(Difference::Logprobs { position, nats }));
        }
        agreement.difference_nats = agreement.difference_nats.max(nats);
        completion += &sequence.accept_choice(Choice { token, logprobs: None })?.text;
    }
    Ok(check_text(&completion, &reply.answer.text).map(|()| agreement))
}

/// The opening tag of the reasoning, if the chat template has written it into `prompt`. A node then puts it before the
/// completion.
fn opened_reasoning(model: &LocalModel, prompt: &[u32]) -> Option<String> {
    let [open, _] = model.text.think_tags();
    model.text.tokenizer.decode(prompt).trim_end().ends_with(open.trim_end()).then_some(open)
}

/// Checks that `text` is all of `completion`, apart from its reasoning and surrounding white space.
///
/// The completion comes from a [`Sequence`], as on a node, so both treat special tokens and a partial last character
/// alike. The main job's request has no tools.
fn check_text(completion: &str, text: &str) -> Result<(), Difference> {
    let mut parser = AnswerParser::new(Vec::new());
    let mut parts = parser.push(completion);
    parts.extend(parser.finish());
    let mut spelled = String::new();
    for part in parts {
        if let Part::Text(piece) = part {
            spelled += &piece;
        }
    }
    if spelled.trim() == text.trim() { Ok(()) } else { Err(Difference::Text { spelled }) }
}

/// The mesh's output at one position.
enum Step<'a> {
    Token(&'a ScoredToken),
    End,
}

impl Step<'_> {
    /// Whether this step is the token `id`. The API returns a token's bytes, which several ids can share.
    fn is(&self, id: u32, tokenizer: &Tokenizer) -> bool {
        match self {
            Self::Token(token) => tokenizer.token_bytes(id) == token.bytes,
            Self::End => tokenizer.is_eos(id),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Token(token) => String::from_utf8_lossy(&token.bytes).into_owned(),
            Self::End => "<end of text>".into(),
        }
    }

    /// The largest difference between the top log-probabilities here and in `local`.
    fn distance(&self, local: &Choice) -> f32 {
        let Self::Token(token) = self else { return 0.0 };
        let local = local.logprobs.iter().flat_map(|logprobs| &logprobs.top);
        local.zip(&token.top_logprobs).map(|((_, local), mesh)| (local - mesh.logprob).abs()).fold(0.0, f32::max)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use coel_model::text::chat::Message;

    use super::*;
    use crate::ask::Answer;
    use crate::ask::scored::Alternative;
    use crate::checkpoint::reference::load_on_cpu;

    #[test]
    fn the_text_must_be_the_whole_completion_without_its_reasoning() {
        for (completion, text) in [
            ("It is Paris.", "It is Paris."),
            (" It is Paris.\n", "It is Paris."),
            ("<think>\nNot Rome.\n</think>\n\nIt is Paris.", "It is Paris."),
            ("<think>\nCut off while reasoning", ""),
            ("Write </think> to end it.", "Write </think> to end it."),
            ("Caf\u{fffd}", "Caf\u{fffd}"),
        ] {
            assert_eq!(check_text(completion, text), Ok(()), "{completion:?}");
        }
        for completion in ["It is Paris.", "<think>Not Rome.</think>It is Paris."] {
            for text in ["", "It is", "Paris.", "It Paris.", "It is Paris. Yes.", "Not Rome."] {
                let difference = Difference::Text { spelled: "It is Paris.".into() };
                assert_eq!(check_text(completion, text), Err(difference), "{text:?}");
            }
        }
    }

    #[test]
    fn only_a_near_tie_excuses_another_token() {
        const QUESTION: &str = "What is the capital of France?";
        let model = load_on_cpu(&crate::bundled_model()).unwrap();
        let prompt = model.text.chat_prompt(&vec![Message::user(QUESTION)].into()).unwrap();
        let spell = |id| model.text.tokenizer.token_bytes(id).to_vec();
        let params = GenerateParams { sampling: SamplingParams::greedy(), logprobs: Some(2), ..Default::default() };
        let mut tops = Vec::new();
        let generated = model.chat(QUESTION, params, |step| tops.extend(step.logprobs.clone().map(|it| it.top)));
        let text = generated.unwrap().text;
        let check = |tolerance, change: &dyn Fn(&mut ScoredAnswer)| {
            let tokens = tops.iter().map(|top| ScoredToken {
                bytes: spell(top[0].0),
                top_logprobs: [0, 1].map(|rank| Alternative { logprob: top[rank].1 }),
            });
            let answer = Answer { text: text.clone(), finish_reason: Some("stop".into()), ..Answer::default() };
            let mut reply = ScoredAnswer { answer, tokens: tokens.collect() };
            change(&mut reply);
            replay(&model, &prompt, &reply, tolerance).unwrap()
        };
        assert_eq!(check(Tolerance::None, &|_| ()), Ok(Agreement { tokens: tops.len() + 1, ..Agreement::default() }));

        let shifted = |reply: &mut ScoredAnswer| reply.tokens[2].top_logprobs[1].logprob += 0.001;
        assert_matches!(check(Tolerance::None, &shifted), Err(Difference::Logprobs { position: 2, .. }));
        assert!(check(Tolerance::Ties(0.1), &shifted).is_ok());
        let cut_short = check(Tolerance::Ties(0.1), &|reply| reply.tokens.truncate(3));
        assert_matches!(cut_short, Err(Difference::Token { position: 3, .. }));
        let misspelled = check(Tolerance::None, &|reply| reply.answer.text = "Rome".into());
        assert_matches!(misspelled, Err(Difference::Text { .. }));
        let without_text = check(Tolerance::None, &|reply| reply.answer.text.clear());
        assert_matches!(without_text, Err(Difference::Text { .. }));
        let without_tokens = check(Tolerance::None, &|reply| {
            reply.answer = Answer::default();
            reply.tokens.clear();
        });
        assert_eq!(without_tokens, Err(Difference::NoTokens));

        let gap = tops[0][0].1 - tops[0][1].1;
        let runner_up = |reply: &mut ScoredAnswer| {
            reply.answer = Answer { text: model.text.tokenizer.decode(&[tops[0][1].0]), ..Answer::default() };
            reply.tokens.truncate(1);
            reply.tokens[0].bytes = spell(tops[0][1].0);
        };
        assert_eq!(check(Tolerance::Ties(gap + 0.01), &runner_up).unwrap().near_ties, [0]);
        assert_matches!(check(Tolerance::Ties(gap - 0.01), &runner_up), Err(Difference::Token { position: 0, .. }));
        let then_nonsense = check(Tolerance::Ties(gap + 0.01), &|reply| {
            runner_up(reply);
            reply.tokens.push(ScoredToken { bytes: b"no such token".into(), ..reply.tokens[0] });
        });
        assert_matches!(then_nonsense, Err(Difference::Token { position: 1, .. }));
    }
}
