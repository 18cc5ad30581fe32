//! Drives one sequence through a chain of engines, as an entry node does. The unit tests of the worker include this
//! file too.

use std::ops::Range;

use super::{Engine, Lineage, StageError, StageSession, Want};

/// Rows that are sent at once.
const CHUNK_ROWS: usize = 24;

pub struct Route {
    pub sessions: Vec<StageSession>,
    pub evictions: usize,
    tokens: Vec<u32>,
    width: usize,
    vocab: usize,
}

impl Route {
    pub fn open(engines: &[Engine], capacity: usize, priority: u64) -> Self {
        let sessions = engines.iter().map(|engine| engine.open_stage(capacity, priority).unwrap()).collect();
        let spec = engines[0].spec();
        Self { sessions, evictions: 0, tokens: Vec::new(), width: spec.residual_width(), vocab: spec.vocab_size() }
    }

    /// Replaces the tokens from `position` on, and returns the logits. `hop` runs before each stage.
    pub async fn advance(&mut self, position: usize, tokens: &[u32], want: Want, hop: impl AsyncFn()) -> Vec<f32> {
        self.tokens.truncate(position);
        self.tokens.extend(tokens);
        let (end, wanted) = (self.tokens.len(), want.of(tokens.len()));
        let mut is_open = tokens.len() == 1 && self.sessions.iter().all(|session| session.held() == position);
        'attempt: loop {
            if !std::mem::take(&mut is_open) {
                let (mut lineage, mut provenance) = (Lineage::TOKENS, None);
                for session in &mut self.sessions {
                    hop().await;
                    session.set_upstream(provenance);
                    lineage = session.resume(&self.tokens[..end - wanted], lineage).await.unwrap().lineage;
                    provenance = session.provenance();
                }
            }
            let mut logits = Vec::new();
            for start in (self.sessions.iter().map(StageSession::held).min().unwrap()..end).step_by(CHUNK_ROWS) {
                let chunk = start..end.min(start + CHUNK_ROWS);
                let want = if chunk.end == end || want == Want::All { want } else { Want::Nothing };
                match self.forward(chunk, want, &hop).await {
                    Ok(more) => logits.extend(more),
                    Err(StageError::Evicted) => {
                        self.evictions += 1;
                        continue 'attempt;
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            return logits.split_off(logits.len() - wanted * self.vocab);
        }
    }

    /// Each stage computes the positions that it has not cached, and passes on the rows that the next stage still
    /// needs.
    async fn forward(&mut self, chunk: Range<usize>, want: Want, hop: &impl AsyncFn()) -> Result<Vec<f32>, StageError> {
        let lacks_from: Vec<usize> = self.sessions.iter().map(|session| session.held().min(chunk.end)).collect();
        let (mut input, mut lineage, mut logits) = (None, Lineage::TOKENS, Vec::new());
        let mut provenance = None;
        for (index, session) in self.sessions.iter_mut().enumerate() {
            hop().await;
            session.set_upstream(provenance);
            let (own, next) = (lacks_from[index], lacks_from.get(index + 1).copied().unwrap_or(chunk.end));
            let mut output = if next < own { session.saved(next..own).await? } else { Vec::new() };
            if own < chunk.end {
                let ran = session.run(own, &self.tokens[own..chunk.end], input, lineage, want).await?;
                output.extend(ran.rows.iter().skip(next.saturating_sub(own) * self.width));
                logits = ran.advanced.logits;
            }
            (input, lineage, provenance) = (Some(output), session.lineage(), session.provenance());
        }
        Ok(logits)
    }
}
