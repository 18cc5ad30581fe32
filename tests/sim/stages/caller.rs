//! The generation loop of one request.
//!
//! It either keeps windows of drafts in flight, or decodes token by token and occasionally guesses one and rolls it
//! back.

use std::collections::VecDeque;
use std::ops::Range;

use coel_pipeline::Advance;
use rand::RngExt;
use rand::rngs::StdRng;

use super::engine::{VOCABULARY, WRONG_DRAFT, reference};

#[derive(Clone, Copy)]
pub enum Style {
    /// Decode token by token. Holds the fraction of steps that are random guesses.
    Guesses(f64),
    /// Speculative decoding with up to `windows` windows in flight, of up to `rows` rows each. `right` is the fraction
    /// of correct drafts.
    Drafts { windows: usize, rows: usize, right: f64 },
}

pub struct Caller {
    style: Style,
    /// The final tokens, followed by the drafts in flight.
    tokens: Vec<u32>,
    verified: usize,
    /// The start position of the next advance.
    position: usize,
    /// For each unanswered [`Advance`], the rows whose outputs it asked for.
    unanswered: VecDeque<Range<usize>>,
    steps_left: usize,
    is_guess: bool,
}

fn token_after(tokens: &[u32]) -> u32 {
    reference(tokens)[tokens.len() - 1] % VOCABULARY
}

impl Caller {
    pub fn new(style: Style, prompt: Vec<u32>, steps: usize) -> Self {
        let (verified, unanswered) = (prompt.len(), VecDeque::new());
        Self { style, tokens: prompt, verified, position: 0, unanswered, steps_left: steps, is_guess: false }
    }

    /// At the end of the reply, the number of rows that are final.
    pub fn completed(&self) -> Option<usize> {
        (self.steps_left == 0).then_some(self.verified - 1)
    }

    /// The next advance, unless the maximum number is in flight. `is_decoding` is false until prefill has finished.
    pub fn advance(&mut self, is_decoding: bool, random: &mut StdRng) -> Option<Advance<'_>> {
        let (rows, verified) = match self.style {
            Style::Drafts { windows, rows, right } if is_decoding && self.unanswered.len() < windows => {
                let rows = random.random_range(1..=rows);
                while self.tokens.len() < self.position + rows {
                    self.tokens.push(if random.random_bool(right) { token_after(&self.tokens) } else { WRONG_DRAFT });
                }
                (rows, (self.verified < self.tokens.len() || random.random()).then_some(self.verified))
            }
            _ if self.unanswered.is_empty() => (1, None),
            _ => return None,
        };
        let mut advance = Advance::new(self.position, &self.tokens[self.position..], vec![rows as u8]);
        (advance.rows_wanted, advance.verified, self.position) = (rows, verified, self.tokens.len());
        self.unanswered.push_back(self.position - rows..self.position);
        Some(advance)
    }

    /// Checks the reply to the oldest pending advance. Returns whether the next advance rolls back.
    pub fn accept(&mut self, answer: &[u8], random: &mut StdRng) -> Result<bool, String> {
        let rows = self.unanswered.pop_front().ok_or("got an answer too many")?;
        let outputs = &reference(&self.tokens)[rows.clone()];
        if !outputs.iter().flat_map(|output| output.to_le_bytes()).eq(answer.iter().copied()) {
            return Err(format!("got a wrong token at position {}", rows.end));
        }
        for (row, output) in rows.zip(outputs).take(self.steps_left) {
            let position = row + usize::from(!self.is_guess);
            let mut token = output % VOCABULARY;
            if let Style::Guesses(share) = self.style {
                self.tokens.truncate(position);
                self.is_guess = random.random_bool(share);
                token = if self.is_guess { random.random_range(0..VOCABULARY) } else { token_after(&self.tokens) };
            }
            (self.verified, self.steps_left) = (position + 1, self.steps_left - 1);
            if self.tokens.get(position) != Some(&token) {
                self.tokens.splice(position.., [token]);
                self.unanswered.clear();
                return Ok(std::mem::replace(&mut self.position, position) > position);
            }
        }
        Ok(false)
    }
}
