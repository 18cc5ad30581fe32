//! Generation on one machine alone, without any node.
//!
//! Runs the [generation loop](crate::generation) on a [`LocalModel`] and blocks until it ends.

use std::collections::BTreeSet;

pub use crate::tools::local::{LocalError, LocalModel, LocalOptions};
use crate::{
    generation::{Driver, Unguided, generate},
    nn::batch::Want,
    serve::{Advanced, engine::block_on, session::Session},
    text::{
        chat::Message,
        sequence::{Emitted, FinishReason, GenerateParams, Sequence, Usage},
    },
};

/// A finished answer.
#[derive(Clone, Debug, PartialEq)]
pub struct Generation {
    pub text: String,
    /// End-of-text included.
    pub tokens: Vec<u32>,
    pub finish: FinishReason,
    pub usage: Usage,
    /// Kernel classes that took part besides the engine's own: the CPU's, where it computes experts that a GPU does not hold.
    pub other_classes: Vec<String>,
}

impl LocalModel {
    /// Answers one user turn; `show` sees every step as it happens.
    pub fn chat(
        &self,
        prompt: &str,
        params: GenerateParams,
        show: impl FnMut(&Emitted),
    ) -> Result<Generation, LocalError> {
        let prompt = self.text.chat_prompt(&vec![Message::user(prompt)].into())?;
        self.run(self.sequence(prompt, params)?.starting_text().chat_reply(), show)
    }

    /// Continues `prompt`; `show` sees every step as it happens.
    pub fn generate(
        &self,
        prompt: Vec<u32>,
        params: GenerateParams,
        show: impl FnMut(&Emitted),
    ) -> Result<Generation, LocalError> {
        self.run(self.sequence(prompt, params)?, show)
    }

    fn sequence(&self, prompt: Vec<u32>, params: GenerateParams) -> Result<Sequence, LocalError> {
        let context = self.engine.config().max_position_embeddings.min(self.engine.kv_tokens());
        Ok(Sequence::new(prompt, params, context, self.text.tokenizer.clone())?)
    }

    /// Runs a sequence that the caller has set up; `show` sees every step as it happens.
    pub fn run(&self, sequence: Sequence, show: impl FnMut(&Emitted)) -> Result<Generation, LocalError> {
        complete(&mut self.engine.open_session(sequence.tokens_max())?, sequence, None, show)
    }
}

/// Runs `sequence` to its end on `session`, which is empty or, with the logits `prefilled`, holds the prompt.
pub(crate) fn complete(
    session: &mut Session,
    sequence: Sequence,
    prefilled: Option<Vec<f32>>,
    show: impl FnMut(&Emitted),
) -> Result<Generation, LocalError> {
    let mut driver = LocalDriver { session, show, text: String::new(), classes: BTreeSet::new() };
    let (sequence, finish) = block_on(generate(&mut driver, sequence, Unguided, prefilled))?;
    let (tokens, other_classes) = (sequence.completion().to_vec(), driver.classes.into_iter().collect());
    Ok(Generation { text: driver.text, tokens, finish, usage: sequence.usage(), other_classes })
}

struct LocalDriver<'a, F> {
    session: &'a mut Session,
    show: F,
    text: String,
    classes: BTreeSet<String>,
}

impl<F: FnMut(&Emitted)> Driver for LocalDriver<'_, F> {
    type Error = LocalError;

    async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, LocalError> {
        let mut advanced = self.session.advance(tokens, want).await?;
        self.classes.extend(advanced.classes.drain(..));
        Ok(advanced)
    }

    async fn emit(&mut self, emitted: Emitted) -> Result<(), LocalError> {
        (self.show)(&emitted);
        self.text.push_str(&emitted.text);
        Ok(())
    }
}
