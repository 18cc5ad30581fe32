//! The KL divergence of mixes of rungs from a reference model, computed in this process. Every function blocks.

use std::path::Path;

use anyhow::{Result, ensure};
use coel_model::serve::block_on::block_on;
use coel_model::tools::local::LocalModel;
use coel_model::tools::popularity::WINDOW_TOKENS;
use coel_weights::input;
use coel_weights::parts::PartKind;
use coel_weights::tensors::Tensors;

use super::files::{Files, Mix};
use crate::bench::shift::quality::{divergence, logits, open};
use crate::checkpoint::bundled;

pub(super) struct Reference<'a> {
    model: LocalModel,
    files: &'a Files,
}

impl<'a> Reference<'a> {
    pub fn open(path: &Path, files: &'a Files) -> Result<Self> {
        let model = open(path)?;
        let vocab_size = files.rungs[0].sizes.spec().vocab_size();
        ensure!(model.engine.spec().vocab_size() == vocab_size, "the reference and the rungs differ in vocabulary");
        Ok(Self { model, files })
    }

    /// Tokenizes a bundled text, and splits it into tokens for requests and the last `held_out` tokens for scoring.
    pub fn text(&self, name: &str, held_out: usize) -> Result<(Vec<u32>, Vec<u32>)> {
        let text = input::text::read(&bundled::model()?.join(format!("golden/{name}.txt")))?;
        let tokens = self.model.text.tokenizer.encode(&text, false)?;
        let (traffic, held_out) = tokens.split_at(tokens.len().saturating_sub(held_out));
        Ok((traffic.into(), held_out.into()))
    }

    /// The mean divergence of each mix on `tokens`, in nats.
    pub fn score(&self, mixes: &[Mix], tokens: &[u32]) -> Result<Vec<f64>> {
        let windows = tokens.chunks(WINDOW_TOKENS);
        let vocab = self.model.engine.spec().vocab_size();
        let expected = windows.clone().map(|window| logits(&self.model, window)).collect::<Result<Vec<_>>>()?;
        let score = |mix: &Mix| {
            let model = self.load(mix)?;
            let mut total = 0.0;
            for (window, expected) in windows.clone().zip(&expected) {
                let found = logits(&model, window)?;
                total += expected.chunks(vocab).zip(found.chunks(vocab)).map(|(p, q)| divergence(p, q)).sum::<f64>();
            }
            Ok(total / tokens.len() as f64)
        };
        mixes.iter().map(score).collect()
    }

    fn load(&self, mix: &[usize]) -> Result<LocalModel> {
        let model = open(&self.files.rungs[0].path)?;
        let mut trunk = Vec::new();
        for (part, (kind, &rung)) in self.files.parts.iter().zip(mix).enumerate() {
            let tensors = self.files.rungs[rung].parts[part].clone();
            match kind {
                PartKind::Trunk { .. } => trunk.push(tensors),
                PartKind::Expert(id) => block_on(model.engine.load_expert_tensors(*id, tensors))?,
            }
        }
        block_on(model.engine.unload_trunk())?;
        block_on(model.engine.load_trunk_tensors(Tensors::merge(trunk)?))?;
        Ok(model)
    }
}
