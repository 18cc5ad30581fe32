//! Drafts from a small model with the target's vocabulary, which runs on an engine of its own.
//!
//! The draft model's KV cache has a fixed size and serves one completion at a time. The model sees only the tail of a
//! long sequence, so a draft never waits for pages or for a long prefill.

use std::{
    error::Error,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use coel_kernels::kv::KvPrecision;
use coel_weights::{folder::ModelFolder, layout, slices::Precision};

use super::{DraftRequest, Drafter, Drafting};
use crate::{
    budget::{
        footprint::Footprint,
        inventory::Inventory,
        size::{rounded_down, rounded_up},
    },
    serve::{
        device::{self, Device},
        engine::{Engine, EngineError, EngineOptions, block_on},
        scratch::gpu_memory,
        session::Session,
        setup::ExecutorKind,
        verify::{Verify, unverified_rows_max},
    },
    system::guest::{Foreground, favors_foreground, threads_or_default},
    text::{model::TextModel, tokenizer::Tokenizer},
};

/// The size of the KV cache. A session that would outgrow it restarts from the latest half of its context.
const CONTEXT_TOKENS: usize = 2048;
/// The number of tokens sampled to compare two vocabularies. A sample is used because the comparison runs for every
/// request, and a missed difference costs only speed.
const SAMPLED_TOKENS: usize = 1024;
/// Tolerance for vocabulary differences, since models of one family differ in their padding and special tokens.
const DIFFERING_PERCENT_MAX: usize = 1;
/// A token whose logit is this far below the largest is left out of the softmax.
const LOGIT_RANGE: f32 = 12.0;

/// The device, threads and memory budget of a draft model.
#[derive(Clone, Copy, Debug)]
pub struct DraftSetup {
    pub device: Device,
    /// 0 means one per physical core.
    pub threads: usize,
    pub low_priority: bool,
    /// The name of the command-line flag that limits the device's memory, and the limit in bytes.
    pub budget: Option<(&'static str, u64)>,
}

/// A loaded draft model. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct DraftModel {
    engine: Engine,
    bytes: u64,
    vocab_size: usize,
    /// Evenly spaced tokens and their text.
    samples: Arc<[(u32, Vec<u8>)]>,
    is_taken: Arc<AtomicBool>,
}

impl DraftModel {
    /// Loads a model at the precision of its files.
    ///
    /// # Errors
    /// Fails if the model cannot be read or run, or needs the whole budget.
    pub fn open(dir: &Path, setup: DraftSetup) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let folder = ModelFolder::open(dir)?;
        let workload = device::Workload::of_folder(&folder, [Precision::Exact; 2], setup.threads);
        let mut failed = Vec::new();
        loop {
            let device = device::select_except(setup.device, ExecutorKind::Tuned, Some(&workload), &failed)?.device;
            match Self::load(&folder, &setup, device) {
                Err(error) if setup.device == Device::Auto && device != Device::Cpu => {
                    failed.push((device, device::blame(*error.downcast()?)?));
                }
                loaded => return loaded,
            }
        }
    }

    fn load(folder: &ModelFolder, setup: &DraftSetup, device: Device) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let (spec, config, inventory) = (folder.spec(), folder.config(), Inventory::of(folder));
        let (kv, kv_tokens) = (KvPrecision::F16, CONTEXT_TOKENS.min(config.max_position_embeddings));
        let bytes = inventory.trunk.exact
            + inventory.experts.exact
            + inventory.buffer_bytes
            + Footprint::of_spec(spec).kv_bytes(kv, kv_tokens)
            + gpu_memory(device, ExecutorKind::Tuned, Some(spec)).map_or(0, |gpu| gpu.overhead);
        if let Some((flag, budget)) = setup.budget.filter(|(_, budget)| bytes >= *budget) {
            let (bytes, budget) = (rounded_up(&bytes), rounded_down(&budget));
            return Err(format!("the draft model alone needs {bytes}, but {flag} is {budget}").into());
        }
        folder.verify(Precision::Exact, Precision::Exact)?;
        let tokenizer = TextModel::load(config, &folder.read_files()?.into_iter().collect())?.tokenizer;
        let vocab_size = tokenizer.vocab_size();
        let sampled = (0..vocab_size as u32).step_by(vocab_size.div_ceil(SAMPLED_TOKENS));
        let samples = sampled.map(|token| (token, tokenizer.token_bytes(token).to_vec())).collect();

        let (threads, low_priority) = (threads_or_default(setup.threads), setup.low_priority);
        let options = EngineOptions { kv_tokens, kv, threads, low_priority, ..EngineOptions::default() };
        let engine = Engine::start_with_spec(device, spec.clone(), options)?;
        // Treat the load as foreground work, because the command that starts the node is waiting for it.
        engine.set_foreground(Foreground::new(favors_foreground));
        block_on(engine.load_trunk_tensors(folder.trunk(Precision::Exact)?))?;
        for id in layout::experts(config) {
            block_on(engine.load_expert_tensors(id, folder.expert(id, Precision::Exact)?))?;
        }
        Ok(Self { engine, bytes, vocab_size, samples, is_taken: Arc::default() })
    }

    /// Exempts the draft model from yielding the CPU while `foreground` is active.
    pub fn set_foreground(&self, foreground: Foreground) {
        self.engine.set_foreground(foreground);
    }

    /// The memory of its weights, KV cache and buffers, which is less than the budget that it was opened with.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Checks that the vocabulary matches the `target` model's.
    ///
    /// # Errors
    /// Describes how the vocabularies differ. The message starts with `--draft`.
    pub fn check(&self, target: &Tokenizer) -> Result<(), String> {
        let (own_size, target_size) = (self.vocab_size, target.vocab_size());
        let mut differing = self.samples.iter().filter(|(token, text)| target.token_bytes(*token) != text);
        let difference = if own_size.abs_diff(target_size) > target_size * DIFFERING_PERCENT_MAX / 100 {
            format!("the draft model has {own_size} tokens, and this model {target_size}")
        } else if let Some((token, text)) = differing.nth(self.samples.len() * DIFFERING_PERCENT_MAX / 100) {
            let (own, target) = (String::from_utf8_lossy(text), target.token_text(*token));
            format!("token {token} is {own:?} in the draft model, and {target:?} in this model")
        } else {
            return Ok(());
        };
        Err(format!("--draft cannot be used for a model with another vocabulary: {difference}"))
    }

    /// A drafter for one completion of the `target` model. `None` if [`check`](Self::check) fails.
    pub fn drafter(&self, target: &Tokenizer) -> Option<Box<dyn Drafter>> {
        self.check(target).ok()?;
        Some(Box::new(ModelDrafter { model: self.clone(), session: None, start: 0, held: Vec::new() }))
    }
}

struct ModelDrafter {
    model: DraftModel,
    /// Set once this completion has exclusive use of the model.
    session: Option<Session>,
    /// The position in the completion at which the session begins.
    start: usize,
    /// The session's tokens.
    held: Vec<u32>,
}

impl ModelDrafter {
    async fn try_draft(&mut self, request: DraftRequest<'_>) -> Result<Vec<(u32, f32)>, EngineError> {
        let DraftModel { engine, vocab_size, is_taken, .. } = &self.model;
        let capacity = CONTEXT_TOKENS.min(engine.config().max_position_embeddings);
        let unverified_max = unverified_rows_max(engine.spec()).min(capacity / 2);
        let count = request.count.min(unverified_max.saturating_sub(request.tokens.len() - request.verified));
        if self.session.is_none() {
            self.session = Some(engine.open_session(capacity)?).filter(|_| !is_taken.swap(true, Ordering::AcqRel));
        }
        let Some(session) = self.session.as_mut().filter(|_| count > 0) else { return Ok(Vec::new()) };
        if request.tokens.len() + count > self.start + capacity {
            *session = engine.open_session(capacity)?;
            (self.start, self.held) = (request.verified.saturating_sub(capacity / 2), Vec::new());
        }
        // Clamp token ids that only the target's vocabulary has.
        let mut tokens: Vec<_> =
            request.tokens[self.start..].iter().map(|token| (*token).min(*vocab_size as u32 - 1)).collect();
        let common = self.held.iter().zip(&tokens).take_while(|(held, token)| held == token).count();
        self.held.truncate(common.min(tokens.len().saturating_sub(1)));

        let (verify, mut drafts, mut product) = (Verify::new(request.verified - self.start, 1, None), Vec::new(), 1.0);
        while drafts.len() < count && product >= request.floor {
            let new = &tokens[self.held.len()..];
            let ran = session.verify(self.held.len(), new, verify).await?;
            self.held.extend(new);
            let Some((token, probability)) = likeliest(&ran.sampled[0].logits[..*vocab_size]) else { break };
            tokens.push(token);
            drafts.push((token, probability));
            product *= probability;
        }
        Ok(drafts)
    }
}

impl Drafter for ModelDrafter {
    fn draft<'a>(&'a mut self, request: DraftRequest<'a>) -> Drafting<'a> {
        Box::pin(async move {
            self.try_draft(request)
                .await
                .inspect_err(|error| tracing::debug!(%error, "drafting failed"))
                .unwrap_or_default()
        })
    }
}

impl Drop for ModelDrafter {
    fn drop(&mut self) {
        if self.session.take().is_some() {
            self.model.is_taken.store(false, Ordering::Release);
        }
    }
}

/// The likeliest token and its probability, unless the logits have overflowed.
fn likeliest(logits: &[f32]) -> Option<(u32, f32)> {
    let max = logits.iter().copied().reduce(f32::max).filter(|max| max.is_finite())?;
    let sum: f32 = logits.iter().filter(|logit| **logit >= max - LOGIT_RANGE).map(|logit| (logit - max).exp()).sum();
    Some((logits.iter().position(|logit| *logit == max)? as u32, sum.recip()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{nn::batch::Want, text::tokenizer::tests::fixture};

    fn open(budget: u64) -> Result<DraftModel, String> {
        let setup =
            DraftSetup { device: Device::Cpu, threads: 1, low_priority: false, budget: Some(("--memory", budget)) };
        DraftModel::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixture"), setup)
            .map_err(|error| error.to_string())
    }

    fn draft(drafter: &mut Box<dyn Drafter>, tokens: &[u32], verified: usize, floor: f32) -> Vec<(u32, f32)> {
        block_on(drafter.draft(DraftRequest { tokens, verified, count: 4, floor }))
    }

    /// Four greedy tokens from a new session.
    fn greedy(model: &DraftModel, tokens: &[u32]) -> Vec<(u32, f32)> {
        let (mut session, mut input) = (model.engine.open_session(CONTEXT_TOKENS).unwrap(), tokens.to_vec());
        let step = |_| {
            let next = likeliest(&block_on(session.advance(&input, Want::Last)).unwrap().logits).unwrap();
            input = vec![next.0];
            next
        };
        (0..4).map(step).collect()
    }

    #[test]
    fn drafts_are_greedy_after_a_rejection_and_beyond_the_context() {
        let (model, tokenizer) = (open(u64::MAX).unwrap(), fixture());
        let mut drafter = model.drafter(&tokenizer).unwrap();
        let prompt = tokenizer.encode("The story of the", false).unwrap();
        let first = greedy(&model, &prompt)[0].0;
        for (more, verified) in [(&[][..], 0), (&[first, 70, 71], 0), (&[first, 90], 2), (&[first, 90], 2)] {
            let tokens = [&prompt, more].concat();
            assert_eq!(draft(&mut drafter, &tokens, prompt.len() + verified, 0.0), greedy(&model, &tokens));
        }
        let long: Vec<_> = prompt.into_iter().chain([first]).chain(90..3000).collect();
        let expected = greedy(&model, &long[long.len() - CONTEXT_TOKENS / 2..]);
        assert_eq!(draft(&mut drafter, &long, long.len(), 0.0), expected);
        assert_eq!(draft(&mut drafter, &long, long.len(), 1.0), expected[..1]);
    }

    #[test]
    fn one_completion_drafts_at_a_time() {
        let model = open(u64::MAX).unwrap();
        let [mut first, mut second] = [(); 2].map(|()| model.drafter(&fixture()).unwrap());
        let count = |drafter: &mut _| draft(drafter, &[7, u32::MAX], 2, 0.0).len();
        assert_eq!((count(&mut first), count(&mut second)), (4, 0));
        drop(first);
        assert_eq!(count(&mut second), 4);
    }

    #[test]
    fn the_budget_and_the_vocabulary_are_checked() {
        let model = open(u64::MAX).unwrap();
        assert!(model.engine.memory().total() <= model.bytes());
        assert!(open(model.bytes()).unwrap_err().contains("--memory"));
        let check = |vocab_size, changed: usize| {
            let mut samples = model.samples.to_vec();
            samples[..changed].iter_mut().for_each(|(_, text)| text.push(b'!'));
            DraftModel { vocab_size, samples: samples.into(), ..model.clone() }.check(&fixture())
        };
        assert_eq!(check(4100, 10), Ok(()));
        assert!(check(4096, 11).unwrap_err().contains("token 40 is"));
        assert!(check(5000, 0).unwrap_err().contains("5000 tokens"));
    }
}
