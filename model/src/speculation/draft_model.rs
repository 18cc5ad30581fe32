//! Drafts from a small model with the target's vocabulary, which runs on an engine of its own.
//!
//! The draft model's KV cache has a fixed size and serves one completion at a time. The model sees only the tail of a
//! long sequence, so a draft never waits for pages or for a long prefill.
//!
//! Under [`Device::Auto`], a model whose GPU fails reloads in the background, and makes no drafts meanwhile. After
//! a failed reload and a pause, the next request for drafts starts another.

use std::{
    error::Error,
    fmt,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use coel_common::{footprint::Footprint, inventory::Inventory};
use coel_kernels::kv::KvPrecision;
use coel_os::sync::lock;
use coel_weights::{folder::ModelFolder, slices::Precision};

use super::{DraftRequest, Drafter, Drafting};
use crate::{
    budget::size::{rounded_down, rounded_up},
    serve::{
        device::{self, Device},
        engine::{Engine, EngineError, block_on},
        images::CacheOwner,
        options::EngineSettings,
        scratch::gpu_memory,
        session::{Session, SessionOptions},
        setup::ExecutorKind,
        verify::{Verify, unverified_rows_max},
    },
    system::guest::{Foreground, Yields, threads_or_default},
    text::{model::TextModel, tokenizer::Tokenizer},
};

/// The size of the KV cache. A session that would outgrow it restarts from the latest half of its context.
const CONTEXT_TOKENS: usize = 2048;
const KV: KvPrecision = KvPrecision::F16;
/// The number of tokens sampled to compare two vocabularies. A sample is used because the comparison runs for every
/// request, and a missed difference costs only speed.
const SAMPLED_TOKENS: usize = 1024;
/// Tolerance for vocabulary differences, since models of one family differ in their padding and special tokens.
const DIFFERING_PERCENT_MAX: usize = 1;
/// A token whose logit is this far below the largest is left out of the softmax.
const LOGIT_RANGE: f32 = 12.0;
/// The pause after a failed reload.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The device, threads and memory budget of a draft model.
#[derive(Clone, Copy, Debug)]
pub struct DraftSetup {
    pub device: Device,
    /// 0 means one per physical core.
    pub threads: usize,
    pub yields: Yields,
    /// The name of the command-line flag that limits the device's memory, and the limit in bytes.
    pub budget: Option<(&'static str, u64)>,
}

type OpenError = Box<dyn Error + Send + Sync>;

/// Loads a draft model on the first device that has not failed.
#[derive(Clone)]
struct Loader {
    folder: Arc<ModelFolder>,
    setup: DraftSetup,
    foreground: Foreground,
    failed: Vec<(Device, String)>,
}

impl Loader {
    /// Returns the engine and its memory. Skips a GPU on which the model needs more than `bytes_max`.
    fn load(&mut self, bytes_max: u64) -> Result<(Engine, u64), OpenError> {
        let DraftSetup { device: asked, threads, budget, .. } = self.setup;
        let workload = device::Workload::of_folder(&self.folder, [Precision::Exact; 2], threads);
        loop {
            let device = device::select_except(asked, ExecutorKind::Tuned, Some(&workload), &self.failed)?.device;
            let bytes = self.bytes_on(device);
            let has_fallback = asked == Device::Auto && device != Device::Cpu;
            if has_fallback && bytes > bytes_max {
                self.failed.push((device, "the draft model needs more memory there than it has reserved".into()));
                continue;
            }
            if let Some((flag, budget)) = budget.filter(|(_, budget)| bytes >= *budget) {
                // The budget must exceed the model's memory, hence the extra byte.
                let bytes = rounded_up(&(bytes + 1));
                let budget = rounded_down(&budget);
                let advice = "add that much to the budget that the main model needs";
                return Err(format!("the draft model alone needs {bytes}, but {flag} is {budget}; {advice}").into());
            }
            match self.load_on(device) {
                Ok(engine) => {
                    if has_fallback {
                        engine.health().set_fallback();
                    }
                    return Ok((engine, bytes));
                }
                Err(error) if has_fallback => {
                    // An error that cannot be blamed on the device is returned.
                    let why = device::blame(*error.downcast()?)?;
                    self.failed.push((device, why));
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn kv_tokens(&self) -> usize {
        CONTEXT_TOKENS.min(self.folder.spec().max_position_embeddings())
    }

    fn bytes_on(&self, device: Device) -> u64 {
        let spec = self.folder.spec();
        let inventory = Inventory::of(&self.folder);
        inventory.trunk.exact
            + inventory.experts.exact
            + inventory.buffer_bytes
            + Footprint::of(spec).kv_bytes(KV, self.kv_tokens())
            + gpu_memory(device, ExecutorKind::Tuned, Some(spec)).map_or(0, |gpu| gpu.overhead)
    }

    fn load_on(&self, device: Device) -> Result<Engine, OpenError> {
        let folder = &self.folder;
        let kv_tokens = self.kv_tokens();
        folder.verify(Precision::Exact, Precision::Exact)?;
        let threads = threads_or_default(self.setup.threads);
        let yields = self.setup.yields;
        let settings = EngineSettings { kv_tokens, kv: KV, threads, yields, ..EngineSettings::default() };
        let engine = Engine::launch(device, folder.spec().clone(), settings)?;
        engine.set_foreground(self.foreground.clone());
        block_on(engine.load_trunk_tensors(folder.trunk(Precision::Exact)?))?;
        for id in folder.spec().experts() {
            block_on(engine.load_expert_tensors(id, folder.expert(id, Precision::Exact)?))?;
        }
        Ok(engine)
    }
}

/// A callback for when the draft model leaves a working GPU. Its arguments are that GPU and the bytes freed there.
type OnLeave = Arc<dyn Fn(Device, u64) + Send + Sync>;

/// The engine that runs the draft model, and what is needed to replace it.
struct Hosted {
    /// `None` during a reload, and after one has failed.
    engine: Option<Engine>,
    /// The earliest time of the next reload, if the last one has failed.
    retry_at: Option<Instant>,
    loader: Loader,
    on_leave: Option<OnLeave>,
}

impl fmt::Debug for Hosted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosted").field("engine", &self.engine).finish_non_exhaustive()
    }
}

const OTHER_VOCABULARY: &str = "--draft cannot be used for a model with another vocabulary";

/// A difference between the vocabularies of a draft model and its target.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum VocabularyMismatch {
    #[error("{OTHER_VOCABULARY}: the draft model has {draft} tokens, and this model {target}")]
    Size { draft: usize, target: usize },
    #[error("{OTHER_VOCABULARY}: token {token} is {draft:?} in the draft model, and {target:?} in this model")]
    Token { token: u32, draft: String, target: String },
}

impl VocabularyMismatch {
    /// Whether `text` is the `Display` form of a mismatch. A node's status carries its warnings as text.
    pub fn is_message(text: &str) -> bool {
        text.starts_with(OTHER_VOCABULARY)
    }
}

/// A loaded draft model. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct DraftModel {
    hosted: Arc<Mutex<Hosted>>,
    bytes: u64,
    vocab_size: usize,
    /// Evenly spaced tokens and their text.
    samples: Arc<[(u32, Vec<u8>)]>,
    /// Whether a completion has exclusive use of the model.
    is_taken: Arc<AtomicBool>,
}

impl DraftModel {
    /// Loads a model at the precision of its files.
    ///
    /// # Errors
    /// Fails if the model cannot be read or run, or needs the whole budget.
    pub fn open(dir: &Path, setup: DraftSetup) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let folder = Arc::new(ModelFolder::open(dir)?);
        // Treat the load as foreground work, because the command that starts the node is waiting for it.
        let foreground = Foreground::new(move || setup.yields == Yields::ExceptForeground);
        let mut loader = Loader { folder: folder.clone(), setup, foreground, failed: Vec::new() };
        let (engine, bytes) = loader.load(u64::MAX)?;
        let hosted = Arc::new(Mutex::new(Hosted { engine: Some(engine), retry_at: None, loader, on_leave: None }));

        let tokenizer = TextModel::load(folder.spec(), &folder.read_files()?.into_iter().collect())?.tokenizer;
        let vocab_size = tokenizer.vocab_size();
        let sampled = (0..vocab_size as u32).step_by(vocab_size.div_ceil(SAMPLED_TOKENS));
        let samples = sampled.map(|token| (token, tokenizer.token_bytes(token).to_vec())).collect();
        Ok(Self { hosted, bytes, vocab_size, samples, is_taken: Arc::default() })
    }

    /// The current engine. Starts a reload instead if that has given up its device, or if a retry is due.
    fn engine(&self) -> Option<Engine> {
        let mut hosted = lock(&self.hosted);
        let stopped = hosted.engine.take_if(|engine| engine.health().has_fallback() && engine.is_stopped());
        if let Some(stopped) = &stopped {
            hosted.loader.failed.push((stopped.device(), stopped.fault().unwrap_or_else(|| "it has stopped".into())));
        }
        let must_reload = stopped.is_some() || hosted.retry_at.take_if(|at| *at <= Instant::now()).is_some();
        if must_reload {
            let model = self.clone();
            if let Err(error) = thread::Builder::new().name("coel-draft".into()).spawn(move || model.reload(stopped)) {
                tracing::warn!(%error, "cannot reload the draft model");
                hosted.retry_at = Some(Instant::now() + RETRY_AFTER);
            }
        }
        hosted.engine.clone()
    }

    /// Frees the `stopped` engine, and starts one on the next device, within the same memory.
    fn reload(&self, stopped: Option<Engine>) {
        if let Some(stopped) = stopped {
            block_on(stopped.shut_down());
            if !stopped.health().is_lost() {
                // The query returns the stopped engine's memory to the driver.
                _ = device::memory(stopped.device());
                let on_leave = lock(&self.hosted).on_leave.clone();
                if let Some(notify) = on_leave {
                    notify(stopped.device(), self.bytes);
                }
            }
        }
        let mut loader = lock(&self.hosted).loader.clone();
        let (failed, why) = loader.failed.last().cloned().unwrap_or_default();
        let outcome = loader.load(self.bytes);
        let mut hosted = lock(&self.hosted);
        hosted.loader.failed = loader.failed;
        match outcome {
            Ok((engine, _)) => {
                tracing::warn!("the draft model runs on {} instead of {failed}: {why}", engine.device());
                engine.set_foreground(hosted.loader.foreground.clone());
                hosted.engine = Some(engine);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot reload the draft model yet after {failed} failed: {why}");
                hosted.retry_at = Some(Instant::now() + RETRY_AFTER);
            }
        }
    }

    /// Its device, unless it is not loaded, and the GPUs that it has given up, each with the reason.
    pub fn devices(&self) -> (Option<Device>, Vec<(Device, String)>) {
        let hosted = lock(&self.hosted);
        (hosted.engine.as_ref().map(Engine::device), hosted.loader.failed.clone())
    }

    /// Calls `notify` whenever the model leaves a GPU that is not lost, with the bytes that it has freed there.
    pub fn on_leave(&self, notify: impl Fn(Device, u64) + Send + Sync + 'static) {
        lock(&self.hosted).on_leave = Some(Arc::new(notify));
    }

    /// Exempts the draft model from yielding the CPU while `foreground` is active.
    pub fn set_foreground(&self, foreground: Foreground) {
        let mut hosted = lock(&self.hosted);
        if let Some(engine) = &hosted.engine {
            engine.set_foreground(foreground.clone());
        }
        hosted.loader.foreground = foreground;
    }

    /// The memory of its weights, KV cache and buffers, which is less than the budget that it was opened with.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Checks that the vocabulary matches the `target` model's.
    pub fn check(&self, target: &Tokenizer) -> Result<(), VocabularyMismatch> {
        let own_size = self.vocab_size;
        let target_size = target.vocab_size();
        if own_size.abs_diff(target_size) > target_size * DIFFERING_PERCENT_MAX / 100 {
            return Err(VocabularyMismatch::Size { draft: own_size, target: target_size });
        }
        let mut differing = self.samples.iter().filter(|(token, text)| target.token_bytes(*token) != text);
        let tolerated = self.samples.len() * DIFFERING_PERCENT_MAX / 100;
        match differing.nth(tolerated) {
            Some((token, text)) => Err(VocabularyMismatch::Token {
                token: *token,
                draft: String::from_utf8_lossy(text).into_owned(),
                target: target.token_text(*token),
            }),
            None => Ok(()),
        }
    }

    /// A drafter for one completion of the `target` model. `None` if [`check`](Self::check) fails.
    pub fn drafter(&self, target: &Tokenizer, owner: Option<CacheOwner>) -> Option<Box<dyn Drafter>> {
        self.check(target).ok()?;
        Some(Box::new(ModelDrafter { model: self.clone(), owner, session: None, start: 0, held: Vec::new() }))
    }
}

struct ModelDrafter {
    model: DraftModel,
    owner: Option<CacheOwner>,
    /// Set once this completion has exclusive use of the model.
    session: Option<Session>,
    /// The position in the completion at which the session begins.
    start: usize,
    /// The session's tokens.
    held: Vec<u32>,
}

impl ModelDrafter {
    /// Ends the session, and this completion's exclusive use of the model.
    fn release(&mut self) {
        if self.session.take().is_some() {
            self.model.is_taken.store(false, Ordering::Release);
        }
        self.start = 0;
        self.held = Vec::new();
    }

    async fn try_draft(&mut self, request: DraftRequest<'_>) -> Result<Vec<(u32, f32)>, EngineError> {
        let engine = self.model.engine().ok_or(EngineError::Stopped)?;
        let DraftModel { vocab_size, is_taken, .. } = &self.model;
        let capacity = CONTEXT_TOKENS.min(engine.spec().max_position_embeddings());
        let unverified_max = unverified_rows_max(engine.spec()).min(capacity / 2);
        let unverified = request.tokens.len() - request.verified;
        let count = request.count.min(unverified_max.saturating_sub(unverified));
        let options = SessionOptions::default().owned_by(self.owner);
        if self.session.is_none() {
            let session = engine.open_session_with(capacity, options.clone())?;
            let was_taken = is_taken.swap(true, Ordering::AcqRel);
            if !was_taken {
                self.session = Some(session);
            }
        }
        let Some(session) = self.session.as_mut() else { return Ok(Vec::new()) };
        if count == 0 {
            return Ok(Vec::new());
        }
        if request.tokens.len() + count > self.start + capacity {
            *session = engine.open_session_with(capacity, options)?;
            self.start = request.verified.saturating_sub(capacity / 2);
            self.held = Vec::new();
        }
        // Clamp token ids that only the target's vocabulary has.
        let mut tokens: Vec<_> =
            request.tokens[self.start..].iter().map(|token| (*token).min(*vocab_size as u32 - 1)).collect();
        let common = self.held.iter().zip(&tokens).take_while(|(held, token)| held == token).count();
        // Run at least the last token again, since its logits give the first draft.
        self.held.truncate(common.min(tokens.len().saturating_sub(1)));

        let verify = Verify::new(request.verified - self.start, 1, None);
        let mut drafts = Vec::new();
        let mut joint_probability = 1.0;
        while drafts.len() < count && joint_probability >= request.floor {
            let new = &tokens[self.held.len()..];
            let ran = session.verify(self.held.len(), new, verify).await?;
            self.held.extend(new);
            let Some((token, probability)) = likeliest(&ran.sampled[0].logits[..*vocab_size]) else { break };
            tokens.push(token);
            drafts.push((token, probability));
            joint_probability *= probability;
        }
        Ok(drafts)
    }
}

impl Drafter for ModelDrafter {
    fn draft<'a>(&'a mut self, request: DraftRequest<'a>) -> Drafting<'a> {
        Box::pin(async move {
            let drafted = self.try_draft(request).await;
            drafted.unwrap_or_else(|error| {
                tracing::debug!(%error, "drafting failed");
                // The session may have lost its rows, or its engine.
                self.release();
                Vec::new()
            })
        })
    }
}

impl Drop for ModelDrafter {
    fn drop(&mut self) {
        self.release();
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
            DraftSetup { device: Device::Cpu, threads: 1, yields: Yields::Never, budget: Some(("--memory", budget)) };
        DraftModel::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixture"), setup)
            .map_err(|error| error.to_string())
    }

    fn draft(drafter: &mut Box<dyn Drafter>, tokens: &[u32], verified: usize, floor: f32) -> Vec<(u32, f32)> {
        block_on(drafter.draft(DraftRequest { tokens, verified, count: 4, floor }))
    }

    /// Four greedy tokens from a new session.
    fn greedy(model: &DraftModel, tokens: &[u32]) -> Vec<(u32, f32)> {
        let (mut session, mut input) = (model.engine().unwrap().open_session(CONTEXT_TOKENS).unwrap(), tokens.to_vec());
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
        let mut drafter = model.drafter(&tokenizer, None).unwrap();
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
        let [mut first, mut second] = [(); 2].map(|()| model.drafter(&fixture(), None).unwrap());
        let count = |drafter: &mut _| draft(drafter, &[7, u32::MAX], 2, 0.0).len();
        assert_eq!((count(&mut first), count(&mut second)), (4, 0));
        drop(first);
        assert_eq!(count(&mut second), 4);
    }

    #[test]
    fn a_stopped_engine_is_replaced_only_if_it_has_a_fallback() {
        let model = open(u64::MAX).unwrap();
        let (mut drafter, first) = (model.drafter(&fixture(), None).unwrap(), model.engine().unwrap());
        let expected = greedy(&model, &[7, 8]);
        assert_eq!(draft(&mut drafter, &[7, 8], 2, 0.0), expected);
        block_on(first.shut_down());
        assert!(model.engine().unwrap().is_stopped());

        first.health().set_fallback();
        let handles = Arc::strong_count(&model.hosted);
        assert!(draft(&mut drafter, &[7, 8], 2, 0.0).is_empty());
        // The reload holds a handle until it ends.
        while Arc::strong_count(&model.hosted) > handles {
            thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(draft(&mut drafter, &[7, 8], 2, 0.0), expected);
        assert_eq!(model.devices(), (Some(Device::Cpu), vec![(Device::Cpu, "it has stopped".to_owned())]));
    }

    #[test]
    fn a_failed_reload_is_retried_after_a_pause() {
        let model = open(u64::MAX).unwrap();
        let first = model.engine().unwrap();
        block_on(first.shut_down());
        first.health().set_fallback();
        let reloads = |budget| {
            lock(&model.hosted).loader.setup.budget = Some(("--memory", budget));
            assert!(model.engine().is_none());
            while Arc::strong_count(&model.hosted) > 1 {
                thread::sleep(Duration::from_millis(1));
            }
            model.devices().0.is_some()
        };
        assert!(!reloads(1) && !reloads(u64::MAX));
        assert!(lock(&model.hosted).retry_at.replace(Instant::now()).is_some());
        assert!(reloads(u64::MAX));
    }

    #[test]
    fn the_budget_and_the_vocabulary_are_checked() {
        let model = open(u64::MAX).unwrap();
        assert!(model.engine().unwrap().memory().total() <= model.bytes());
        let enough = model.bytes() + 1;
        for budget in [0, enough / 2, enough - 1] {
            assert!(open(budget).unwrap_err().contains(&format!("needs {}, but --memory", rounded_up(&enough))));
        }
        assert!(open(enough).is_ok());
        let check = |vocab_size, changed: usize| {
            let mut samples = model.samples.to_vec();
            samples[..changed].iter_mut().for_each(|(_, text)| text.push(b'!'));
            DraftModel { vocab_size, samples: samples.into(), ..model.clone() }.check(&fixture())
        };
        assert_eq!(check(4100, 10), Ok(()));
        assert!(check(4096, 11).unwrap_err().to_string().contains("token 40 is"));
        assert!(check(5000, 0).unwrap_err().to_string().contains("5000 tokens"));
    }
}
