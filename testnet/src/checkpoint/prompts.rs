//! Prompts of an exact length in a model's tokens, cut from the bundled texts.

use std::path::Path;

use anyhow::{Context, Result};
use coel_model::text::tokenizer::Tokenizer;

use super::bundled;

/// Tokens between the starts of successive prompts. It is prime, so a start repeats only after every offset was used.
const STRIDE: usize = 101;

/// An endless series of prompts with different beginnings, so that none hits the prefix cache.
#[derive(Debug)]
pub struct Prompts {
    text: Vec<u32>,
    taken: usize,
}

impl Prompts {
    /// # Errors
    /// The folder has no tokenizer.
    pub fn of(model: &Path) -> Result<Self> {
        Self::with_tokenizer(&Tokenizer::from_bytes(&read(&model.join("tokenizer.json"))?, None)?)
    }

    pub(crate) fn with_tokenizer(tokenizer: &Tokenizer) -> Result<Self> {
        let golden = bundled::model()?.join("golden");
        let mut text = Vec::new();
        for name in ["speeches.txt", "encyclopedia.txt", "plays.txt"] {
            text.extend(tokenizer.encode(&String::from_utf8_lossy(&read(&golden.join(name))?), false)?);
        }
        if text.len() % STRIDE == 0 {
            text.pop();
        }
        Ok(Self { text, taken: 0 })
    }

    /// The next prompt.
    pub fn take(&mut self, tokens: usize) -> Vec<u32> {
        self.taken += 1;
        self.text.iter().cycle().skip(self.taken * STRIDE % self.text.len()).take(tokens).copied().collect()
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}
