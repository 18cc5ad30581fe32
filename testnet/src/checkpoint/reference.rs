//! Compares the text of replies with greedy decoding on tuned kernels in this process.
//!
//! The burn executor is not bit-exact, so its replies may diverge from the reference where the top two tokens are
//! nearly tied. Any other difference is an error.

use std::path::Path;

use anyhow::Result;
use coel_kernels::kv::KvPrecision;
use coel_model::serve::device_name::Device;
use coel_model::serve::options::EngineSettings;
use coel_model::text::chat::Message;
use coel_model::text::sampling::SamplingParams;
use coel_model::text::sequence::{Emitted, GenerateParams, Sequence};
use coel_model::tools::local::LocalModel;
use coel_model::tools::local::settings::{LocalSettings, Purpose};

/// Log-probabilities this close are a tie. The margin allows for different rounding in the F16 KV cache.
pub(crate) const TIE_NATS: f32 = 0.02;

/// Result of comparing a reply with the reference.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Comparison {
    Equal,
    /// Equal up to this token, where the reference has a near-tie.
    NearTie {
        token: usize,
    },
    Different {
        expected: String,
    },
}

/// Loads a model on the CPU at exact precision, with an unrounded KV cache. Blocks.
///
/// # Errors
/// The model cannot be read, or does not fit in memory.
pub fn load_on_cpu(dir: &Path) -> Result<LocalModel> {
    Ok(LocalModel::load(dir, &LocalSettings { device: Device::Cpu, ..LocalSettings::default() }, Purpose::Any)?)
}

/// A model at exact precision on tuned CPU kernels, with a node's default KV precision. Its methods block.
pub(crate) struct Reference(LocalModel);

impl Reference {
    pub fn open(dir: &Path, kv_tokens: usize) -> Result<Self> {
        let engine = EngineSettings { kv: KvPrecision::default(), ..EngineSettings::default() };
        let settings =
            LocalSettings { device: Device::Cpu, kv_tokens: Some(kv_tokens), engine, ..LocalSettings::default() };
        Ok(Self(LocalModel::load(dir, &settings, Purpose::Any)?))
    }

    /// Compares `reply` with the reference's output of at most `max_tokens`. `prompt` is a user message if `is_chat`,
    /// and otherwise a text to continue.
    pub fn compare(&self, prompt: &str, is_chat: bool, max_tokens: usize, reply: &str) -> Result<Comparison> {
        let Self(model) = self;
        // Like a node at temperature 0, keep the model's own penalties and stop strings.
        let sampling = SamplingParams { temperature: 0.0, ..model.text.sampling.over(SamplingParams::default()) };
        let mut params =
            GenerateParams { max_tokens: Some(max_tokens), sampling, logprobs: Some(2), ..Default::default() };
        model.text.defaults.fill(&mut params);
        let prompt_tokens = if is_chat {
            model.text.chat_prompt(&vec![Message::user(prompt)].into())?
        } else {
            model.text.tokenizer.encode_prompt(prompt, true, usize::MAX)?
        };
        let context = model.engine.kv_tokens().min(model.engine.spec().max_position_embeddings());
        let sequence = Sequence::new(prompt_tokens, params, context, model.text.tokenizer.clone())?;
        let sequence = sequence.with_penalty_window(model.text.sampling.penalty_window);
        let sequence = if is_chat { sequence.starting_text() } else { sequence };
        let mut steps = Vec::new();
        model.run(sequence.with_eos_logprobs(), |emitted| steps.push(emitted.clone()))?;
        Ok(compare(&steps, reply))
    }
}

fn compare(steps: &[Emitted], reply: &str) -> Comparison {
    let is_tie = |step: &Emitted| {
        let top = step.logprobs.as_ref().map_or(&[][..], |logprobs| &logprobs.top);
        matches!(top, [(_, first), (_, second), ..] if first - second < TIE_NATS)
    };
    let mut rest = reply;
    let mut tie = None;
    for (token, step) in steps.iter().enumerate() {
        // Two tied tokens may share a text prefix, so the text can diverge one step after the tie.
        tie = if is_tie(step) { Some(token) } else { tie.filter(|tie| tie + 1 == token) };
        match rest.strip_prefix(&step.text) {
            Some("") if step.finish.is_some() => return Comparison::Equal,
            Some(after) => rest = after,
            None => break,
        }
    }
    let different = || Comparison::Different { expected: steps.iter().map(|step| step.text.as_str()).collect() };
    tie.map_or_else(different, |token| Comparison::NearTie { token })
}

#[cfg(test)]
mod tests {
    use coel_model::text::sampling::Logprobs;
    use coel_model::text::sequence::FinishReason;

    use super::*;

    #[test]
    fn reply_may_diverge_only_at_a_near_tie() {
        let step = |(text, margin): (&str, f32)| Emitted {
            token: 0,
            text: text.into(),
            logprobs: Some(Logprobs { chosen: -1.0, top: vec![(0, -1.0), (1, -1.0 - margin)] }),
            finish: text.is_empty().then_some(FinishReason::Stop),
            stopped_by: None,
        };
        let steps = [("It", 3.0), (" is", 0.001), (" in", 2.0), (" Paris", 0.5), ("", 4.0)].map(step);
        assert_eq!(compare(&steps, "It is in Paris"), Comparison::Equal);
        for reply in ["It was in Rome", "It isn't"] {
            assert_eq!(compare(&steps, reply), Comparison::NearTie { token: 1 }, "{reply}");
        }
        for reply in ["", "He is in Paris", "It is in Rome", "It is in", "It is in Paris!"] {
            assert_eq!(compare(&steps, reply), Comparison::Different { expected: "It is in Paris".into() }, "{reply}");
        }
    }

    #[test]
    fn the_reference_accepts_its_own_reply_and_rejects_a_wrong_one() {
        let reference = Reference::open(&crate::bundled_model(), 128).unwrap();
        let compare = |reply: &str| reference.compare("What is the capital of France?", true, 40, reply).unwrap();
        let Comparison::Different { expected } = compare("No.") else { panic!("a wrong reply passes") };
        assert!(expected.contains("Paris"), "{expected}");
        assert_eq!(compare(&expected), Comparison::Equal);
    }
}
