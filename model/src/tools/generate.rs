//! Text generation on one machine, without a node.
//!
//! Runs the [generation loop](crate::generation) on a [`LocalModel`] and blocks until it ends.

use std::{collections::BTreeSet, ops::Range};

pub(crate) use crate::tools::local::{LocalError, LocalModel};
use crate::{
    generation::{Driver, Unguided, rounds::generate_speculating},
    nn::batch::Want,
    serve::{
        Advanced,
        engine::{Engine, EngineError, block_on},
        session::Session,
    },
    speculation::{DraftCounts, Speculation, Verifier, Window},
    text::{
        chat::Message,
        query::{QueryError, Verdict},
        sequence::{Emitted, FinishReason, GenerateParams, Sequence, Usage},
    },
};

/// A finished completion.
#[derive(Clone, Debug, PartialEq)]
pub struct Generation {
    pub text: String,
    /// Includes the EOS token.
    pub tokens: Vec<u32>,
    pub finish: FinishReason,
    pub usage: Usage,
    /// Kernel classes used besides the engine's own, such as the CPU's for experts offloaded from a GPU.
    pub other_classes: Vec<String>,
}

impl LocalModel {
    /// Generates a reply to one user message. `show` is called for every step.
    pub fn chat(
        &self,
        prompt: &str,
        params: GenerateParams,
        show: impl FnMut(&Emitted),
    ) -> Result<Generation, LocalError> {
        let prompt = self.text.chat_prompt(&vec![Message::user(prompt)].into())?;
        self.run(self.sequence(prompt, params)?.starting_text().chat_reply(), show)
    }

    fn sequence(&self, prompt: Vec<u32>, params: GenerateParams) -> Result<Sequence, LocalError> {
        let context = self.engine.spec().max_position_embeddings().min(self.engine.kv_tokens());
        Ok(Sequence::new(prompt, params, context, self.text.tokenizer.clone())?)
    }

    /// Runs a sequence that the caller has set up. `show` is called for every step.
    pub fn run(&self, sequence: Sequence, show: impl FnMut(&Emitted)) -> Result<Generation, LocalError> {
        let (generation, _) = self.run_speculating(sequence, Speculation::off(), show)?;
        Ok(generation)
    }

    /// Like [`run`](Self::run), with speculative decoding.
    pub fn run_speculating(
        &self,
        sequence: Sequence,
        speculation: Speculation,
        show: impl FnMut(&Emitted),
    ) -> Result<(Generation, DraftCounts), LocalError> {
        let mut session = self.engine.open_session(sequence.tokens_max())?;
        self.complete(&mut session, sequence, None, speculation, show)
    }

    /// Runs `sequence` to its end. If `prefilled` is set, it is the prompt's logits and `session` must already hold the
    /// prompt. Otherwise `session` must be empty.
    pub(crate) fn complete(
        &self,
        session: &mut Session,
        sequence: Sequence,
        prefilled: Option<Vec<f32>>,
        speculation: Speculation,
        show: impl FnMut(&Emitted),
    ) -> Result<(Generation, DraftCounts), LocalError> {
        let mut driver = LocalDriver {
            engine: &self.engine,
            session,
            show,
            text: String::new(),
            classes: BTreeSet::new(),
            counts: DraftCounts::default(),
        };
        let (sequence, finish) =
            block_on(generate_speculating(&mut driver, sequence, Unguided, prefilled, speculation))?;
        let tokens = sequence.completion().to_vec();
        let other_classes = driver.classes.into_iter().collect();
        Ok((Generation { text: driver.text, tokens, finish, usage: sequence.usage(), other_classes }, driver.counts))
    }
}

struct LocalDriver<'a, F> {
    engine: &'a Engine,
    session: &'a mut Session,
    show: F,
    text: String,
    classes: BTreeSet<String>,
    counts: DraftCounts,
}

impl<F: FnMut(&Emitted)> Driver for LocalDriver<'_, F> {
    type Error = LocalError;

    async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, LocalError> {
        let mut advanced = self.session.advance(tokens, want).await?;
        self.classes.extend(advanced.classes.drain(..));
        Ok(advanced)
    }

    fn verifier(&mut self) -> Option<Verifier> {
        Verifier::of_session(self.engine, self.session)
    }

    async fn verify(&mut self, tokens: &[u32], mut windows: Vec<Window>) -> Result<Option<Verdict>, LocalError> {
        let window = windows.pop().expect("a session is given one window at a time");
        let position = window.positions.start;
        let verify = window.query.verify(window.verified);
        let step = self.session.verify(position, &tokens[position..], verify).await?;
        self.classes.extend(step.ran.advanced.classes);
        let mut verdict = window.judge(tokens, &step.sampled).map_err(|error| match error {
            QueryError::Sampling(error) => LocalError::Sequence(error.into()),
            error => EngineError::Call(error.to_string()).into(),
        })?;
        window.propose(self.session, &mut verdict).await;
        Ok(Some(verdict))
    }

    fn keep(&mut self, window: Range<usize>, tokens: &[u32], counts: DraftCounts) -> Result<(), LocalError> {
        self.counts += counts;
        self.session.confirm(window.start + tokens.len());
        Ok(self.session.truncate(window.start + tokens.len())?)
    }

    async fn emit(&mut self, emitted: Emitted) -> Result<(), LocalError> {
        (self.show)(&emitted);
        self.text.push_str(&emitted.text);
        Ok(())
    }
}
