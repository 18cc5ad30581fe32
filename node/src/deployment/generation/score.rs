//! Scores a prompt: the log-probability of each of its tokens.
//!
//! Scoring needs the logits of every row, so the prompt runs in chunks, and only one prompt is scored at a time.

use coel_api::service::{Event, ScoredToken};
use coel_model::text::query::{Answer, Query, score_rows_max};
use coel_model::text::sequence::Sequence;

use super::backend::Backend;
use super::completion::{Completion, End};
use super::internal;
use crate::deployment::stages::CHUNK_ROWS_MAX;

impl Completion {
    /// Sends the log-probability of each prompt token, with its `top` likeliest alternatives. Afterwards `backend`
    /// holds all of the prompt but its last token.
    pub(super) async fn score_prompt(
        &mut self,
        backend: &mut Backend,
        sequence: &mut Sequence,
        top: usize,
    ) -> Result<(), End> {
        let prompt = sequence.prompt();
        let rows_max = score_rows_max(self.meta.spec().vocab_size()).min(CHUNK_ROWS_MAX);
        self.send_scores(vec![(prompt[0], None)]).await?;
        // `scored` rows have been sent, and `held` rows are in the backend's KV cache. A reopened backend first
        // recomputes the scored rows.
        let rows = prompt.len() - 1;
        let mut scored = 0;
        let mut held = 0;
        while held < rows {
            let end = if held < scored { scored } else { rows.min(held + rows_max) };
            let targets = &prompt[held + 1..=end];
            let query = if held < scored { Query::Nothing } else { Query::Score { targets: targets.to_vec(), top } };
            match self.ask(backend, &prompt[held..end], query).await? {
                None => (*backend, held) = (self.open(sequence).await?, 0),
                Some(Answer::Nothing) if held < scored => held = end,
                Some(Answer::Scores(scores)) => {
                    self.send_scores(targets.iter().copied().zip(scores.into_iter().map(Some)).collect()).await?;
                    (scored, held) = (end, end);
                }
                Some(_) => return Err(internal(&"the last stage returned no scores").into()),
            }
        }
        sequence.set_cached(rows);
        Ok(())
    }

    async fn send_scores(&mut self, scores: Vec<ScoredToken>) -> Result<(), End> {
        self.resubmit = None;
        self.events.send(Event::Prompt(scores)).await.map_err(|_| End::Cancelled)
    }
}
