//! How likely the tokens of a prompt were, for those who compare texts.
//!
//! The logits of every row are needed for it, and a row has as many as the vocabulary has tokens. The invariant: those of a few
//! rows are in memory at a time, of one prompt: its caller sees to that.

use coel_model::nn::batch::Want;
use coel_model::serve::session::Session;
use coel_model::text::sampling;

use super::{End, Generation, internal};
use crate::base::system::run_blocking;
use coel_api::service::{Event, ScoredToken, ServiceError};

/// Logits that are in memory at a time.
const LOGITS_BYTES_MAX: usize = 32 << 20;

impl Generation {
    /// Advances the session by its prompt and tells how likely each token was, with the `count` likeliest. Returns the
    /// logits after the last one.
    pub(super) async fn score_prompt(
        &mut self,
        session: &mut Session,
        prompt: &[u32],
        count: usize,
    ) -> Result<Vec<f32>, End> {
        let vocabulary = self.model.meta.config.vocab_size;
        let rows = (LOGITS_BYTES_MAX / size_of::<f32>() / vocabulary).max(1);
        let mut scored: Vec<ScoredToken> = prompt.first().map(|first| (*first, None)).into_iter().collect();
        let mut last = Vec::new();
        for (index, tokens) in prompt.chunks(rows).enumerate() {
            let mut advanced = self.advance(session, tokens, Want::All).await?;
            let mut logits = std::mem::take(&mut advanced.logits);
            self.count(&advanced);
            let following: Vec<u32> = prompt[index * rows + 1..].iter().take(tokens.len()).copied().collect();
            let score = move || {
                let each = following.into_iter().zip(logits.chunks_exact(vocabulary));
                let each = each.map(|(token, logits)| {
                    let logprobs = sampling::logprobs(logits, token, count).map_err(|error| internal(&error))?;
                    Ok((token, Some(logprobs)))
                });
                let scored = each.collect::<Result<Vec<ScoredToken>, ServiceError>>()?;
                logits.drain(..logits.len().saturating_sub(vocabulary));
                Ok::<_, ServiceError>((scored, logits))
            };
            let more;
            (more, last) = run_blocking(score).await?;
            scored.extend(more);
            self.events.send(Event::Prompt(std::mem::take(&mut scored))).await.map_err(|_| End::Cancelled)?;
        }
        Ok(last)
    }
}
