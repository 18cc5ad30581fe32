//! Images in the engine, against the references of `scripts/make_vision_references.py`.

use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, mpsc},
    thread,
};

use coel_encoder::{
    Cpu,
    vision::{Tower, TowerConfig},
};
use coel_image::Image;
use coel_kernels::images::{ImageLayout, ImageSpan, ImageStyle};
use coel_model::{
    nn::{batch::Want, images::ImageRows},
    offload::trained::PredictorMode,
    serve::{
        block_on::block_on,
        device_name::Device,
        disk::PromptCache,
        engine::Engine,
        images::{ImageReply, ImageSource, cache_tokens},
        lineage::Lineage,
        options::EngineSettings,
        requests::SessionOptions,
        session::Session,
        setup::ExecutorKind,
        verify::Verify,
    },
};
use coel_weights::{
    checkpoint::Checkpoint,
    config::ModelSpec,
    layout::{exported_name, trunk_tensors},
    memory::WeightBytes,
    tensors::Tensors,
};
use safetensors::{Dtype, SafeTensors};
use serde::Deserialize;

use crate::{
    gpu,
    stages::{Chain, Route, advance, every_boundary},
};

const NAMES: [&str; 6] = ["qwen3.5-moe", "qwen3-vl-moe", "qwen3-vl", "qwen4-exp", "idefics3", "gemma4"];
const FILES: [&str; 2] = ["first.png", "second.png"];
/// The largest accepted error of a logit, relative to the largest logit.
const LOGIT_ERROR_MAX: f32 = 1e-4;
const CONTEXT: usize = 768;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision").join(name)
}

/// A file's tensors, except for pixels.
fn tensors(file: &Path) -> Tensors {
    let bytes = WeightBytes::map(file).unwrap();
    let all = SafeTensors::deserialize(bytes.as_slice()).unwrap();
    let floats = safetensors::serialize(all.iter().filter(|(_, tensor)| tensor.dtype() != Dtype::U8), None).unwrap();
    Tensors::parse(floats.into(), "reference").unwrap()
}

#[derive(Deserialize)]
struct Run {
    image: u8,
    start: usize,
    grid: [usize; 2],
    first_row: usize,
}

#[derive(Deserialize)]
struct Reference {
    checkpoint: Option<PathBuf>,
    tokens: Vec<u32>,
    spans: Vec<Run>,
    mrope: Option<[usize; 3]>,
    deepstack: usize,
    bidirectional: bool,
    greedy: Vec<u32>,
}

/// Replies at once. The last byte of a key is an index into `rows`.
struct Ready {
    rows: Vec<ImageRows>,
    fetched: Mutex<Vec<u8>>,
}

impl ImageSource for Ready {
    fn fetch(&self, [.., image]: [u8; 32], reply: ImageReply) {
        self.fetched.lock().unwrap().push(image);
        reply.send(Ok(self.rows[usize::from(image)].clone())).unwrap();
    }
}

/// Leaves the replies to the test.
struct Deferred(mpsc::Sender<ImageReply>);

impl ImageSource for Deferred {
    fn fetch(&self, _: [u8; 32], reply: ImageReply) {
        self.0.send(reply).unwrap();
    }
}

struct Case {
    dir: PathBuf,
    model: Checkpoint,
    expected: Tensors,
    tokens: Vec<u32>,
    greedy: Vec<u32>,
    style: ImageStyle,
    spans: Vec<ImageSpan>,
    source: Arc<Ready>,
}

impl Case {
    fn named(name: &str) -> Self {
        Self::read(&fixture(&format!("references/{name}.json")))
    }

    /// The images have transformers' rows.
    fn read(file: &Path) -> Self {
        let Reference { checkpoint, tokens, spans, mrope, deepstack, bidirectional, greedy } =
            serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        let dir = checkpoint.unwrap_or_else(|| fixture("").join(file.file_stem().unwrap()));
        let expected = tensors(&file.with_extension("safetensors"));
        let rows =
            (0..=spans.last().unwrap().image).map(|image| expected.floats(&format!("rows.{image}")).unwrap().1.into());
        let source = Arc::new(Ready { rows: rows.collect(), fetched: Mutex::default() });
        let spans = spans.into_iter().map(|Run { image, start, grid, first_row }| ImageSpan {
            start,
            grid,
            key: [image; 32],
            first_row,
        });
        let (model, style) = (Checkpoint::open(&dir).unwrap(), ImageStyle { mrope, deepstack, bidirectional });
        Self { dir, model, expected, tokens, greedy, style, spans: spans.collect(), source }
    }

    /// Replaces the images' rows with those that coel's tower computes from the files.
    fn encoded(self) -> Self {
        let config = TowerConfig::from_files(&|name| fs::read(self.dir.join(name)).ok()).unwrap().unwrap();
        let style =
            ImageStyle { mrope: config.mrope, deepstack: config.deepstack(), bidirectional: config.is_bidirectional };
        assert_eq!(style, self.style);
        let tower = Tower::load(&config, &tensors(&self.dir.join("model.safetensors"))).unwrap();
        let rows = FILES[..self.source.rows.len()].iter().map(|file| {
            let image = Image::new(fs::read(fixture(file)).unwrap()).unwrap();
            tower.encode(&image, config.tokens_default(), &mut Cpu::new(1), &mut || true).unwrap().into()
        });
        Self { source: Arc::new(Ready { rows: rows.collect(), fetched: Mutex::default() }), ..self }
    }

    /// The same tokens with another second image, whose key differs only in its last byte.
    fn with_other_image(mut self) -> Self {
        let mut rows = self.source.rows.clone();
        rows.push(rows[1].iter().map(|value| -value).collect());
        self.spans.iter_mut().filter(|span| span.key == [1; 32]).for_each(|span| span.key[31] = 2);
        Self { source: Arc::new(Ready { rows, fetched: Mutex::default() }), ..self }
    }

    fn start(&self, device: Device, executor: ExecutorKind, splits: &[usize]) -> Vec<Engine> {
        let settings = EngineSettings {
            kv_tokens: 3 * CONTEXT,
            threads: 1,
            predictor: PredictorMode::Lookahead,
            ..EngineSettings::default()
        };
        Chain::on(device, executor, &self.model, splits, &settings).0
    }

    fn engine(&self) -> Engine {
        self.start(Device::Cpu, ExecutorKind::Tuned, &[]).remove(0)
    }

    fn options(&self, source: Arc<dyn ImageSource>) -> SessionOptions {
        SessionOptions::default().with_images(self.style, self.spans.clone(), source).unwrap()
    }

    fn session(&self, engine: &Engine) -> Session {
        engine.open_session_with(CONTEXT, self.options(self.source.clone())).unwrap()
    }

    fn take_fetched(&self) -> Vec<u8> {
        std::mem::take(&mut self.source.fetched.lock().unwrap())
    }

    /// The logits after `tokens`, the number of cached tokens, and the images that were fetched.
    fn ask(&self, engine: &Engine, tokens: &[u32]) -> (Vec<f32>, usize, Vec<u8>) {
        let advanced = block_on(self.session(engine).advance(tokens, Want::Last)).unwrap();
        (advanced.logits, advanced.cached_tokens, self.take_fetched())
    }

    /// The prompt, followed by enough text that the prefix cache covers both images.
    fn long_prompt(&self) -> Vec<u32> {
        self.tokens.iter().copied().chain(10..110).collect()
    }

    fn compare(&self, device: Device, executor: ExecutorKind) {
        let (engine, vocab) = (self.start(device, executor, &[]).remove(0), self.model.spec().vocab_size());
        let (mut session, mut expected) = (self.session(&engine), self.expected.floats("logits").unwrap().1);
        let (start, end) = self.tokens.split_at(self.tokens.len() - expected.len() / vocab);
        expected.extend(&self.expected.floats("greedy_logits").unwrap().1[vocab..]);
        block_on(session.advance(start, Want::Nothing)).unwrap();
        let (mut logits, mut greedy) = (Vec::new(), Vec::new());
        for tokens in [end].into_iter().chain(self.greedy.chunks(1)).take(self.greedy.len()) {
            logits.extend(block_on(session.advance(tokens, Want::All)).unwrap().logits);
            greedy.push((0_u32..).zip(&logits[logits.len() - vocab..]).max_by(|a, b| a.1.total_cmp(b.1)).unwrap().0);
        }
        let largest = expected.iter().map(|logit| logit.abs()).fold(0.0, f32::max);
        let errors = logits.iter().zip(&expected).map(|(found, expected)| (found - expected).abs() / largest);
        let error = errors.max_by(f32::total_cmp).unwrap();
        println!("{} on {}: logit error {error:.1e}", self.dir.display(), engine.class());
        assert!(logits.len() == expected.len() && error <= LOGIT_ERROR_MAX);
        assert_eq!(greedy, self.greedy);
    }
}

#[test]
fn dense_text_models_have_the_names_and_defaults_of_their_wrappers() {
    for Case { dir, model, .. } in ["qwen3-vl", "idefics3"].map(Case::named) {
        let stored = tensors(&dir.join("model.safetensors"));
        for tensor in trunk_tensors(model.spec()) {
            assert!(stored.get(&exported_name(model.spec(), &tensor.name)).is_some(), "{}", tensor.name);
        }
    }
    let spec = ModelSpec::parse(r#"{"model_type": "qwen3_vl", "text_config": {}}"#).unwrap();
    let (rotary, _) = spec.layers()[0].rotary().unwrap();
    assert_eq!((rotary.theta, spec.max_position_embeddings()), (5e5, 128_000));
    let other = ModelSpec::parse(r#"{"model_type": "idefics3", "text_config": {"model_type": "granite"}}"#);
    assert!(other.unwrap_err().to_string().contains("text_config.model_type"));
}

#[test]
fn both_executors_match_transformers_from_its_rows() {
    for case in NAMES.map(Case::named) {
        case.compare(Device::Cpu, ExecutorKind::Tuned);
        case.compare(Device::Cpu, ExecutorKind::Burn);
    }
}

#[test]
fn with_experts_on_disk_a_prompt_and_its_images_are_one_chunk() {
    for case in ["qwen3.5-moe", "qwen3-vl-moe", "gemma4"].map(Case::named) {
        let paged = case.engine();
        block_on(paged.set_disk_cache_bytes(64 << 20)).unwrap();
        for id in case.model.spec().experts() {
            block_on(paged.load_expert_tensors_on_disk(id, case.model.expert(id))).unwrap();
        }
        let tokens = Vec::from_iter(case.long_prompt().into_iter().chain(10..60));
        assert!(case.ask(&paged, &tokens) == case.ask(&case.engine(), &tokens), "{}", case.dir.display());
        assert_eq!(paged.activity().batches, 1, "{}", case.dir.display());
    }
}

#[test]
fn logits_match_transformers_from_the_image_files() {
    for case in NAMES.map(Case::named) {
        case.encoded().compare(Device::Cpu, ExecutorKind::Tuned);
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_gpu_matches_transformers() {
    if gpu::gpu().is_none() {
        return;
    }
    for case in ["qwen3-vl-moe", "gemma4", "qwen4-exp"].map(Case::named) {
        case.compare(gpu::device(), ExecutorKind::Tuned);
    }
}

#[test]
#[ignore = "needs downloaded models, and their references in the folder COEL_VISION_REFERENCES"]
fn published_models_match_transformers() {
    let dir = env::var_os("COEL_VISION_REFERENCES").expect("COEL_VISION_REFERENCES names a folder of references");
    let files = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
    let files = Vec::from_iter(files.filter(|file| file.extension() == Some("json".as_ref())));
    assert!(!files.is_empty(), "{} has no references", dir.display());
    for file in files {
        let case = Case::read(&file);
        case.compare(Device::Cpu, ExecutorKind::Burn);
        case.encoded().compare(Device::Cpu, ExecutorKind::Tuned);
    }
}

#[test]
fn the_cache_in_memory_and_on_disk_tells_images_apart() {
    for name in ["qwen3.5-moe", "qwen3-vl-moe", "idefics3", "gemma4"] {
        let (case, other) = (Case::named(name), Case::named(name).with_other_image());
        let (prompt, dir) = (case.long_prompt(), tempfile::tempdir().unwrap());
        let store = PromptCache::open(dir.path(), 1 << 30, Box::new(|| u64::MAX)).model([0; 32]);
        let start = || {
            let engine = case.engine();
            block_on(engine.set_prompt_cache(store.clone())).unwrap();
            engine
        };
        let (first, (of_other, ..)) = (start(), other.ask(&other.engine(), &prompt));
        let (expected, _, fetched) = case.ask(&first, &prompt);
        assert!(fetched == [0, 1] && expected != of_other, "{name}");
        block_on(first.flush_prompt_cache());
        let stored = |case: &Case| {
            let tokens = cache_tokens(&prompt, &ImageLayout::new(case.style, case.spans.clone()).unwrap(), None, 32);
            store.entries_of(&store.tags(&tokens)).iter().map(|entry| entry.tokens.end).max()
        };
        assert!(stored(&case) > stored(&other), "{name}");

        let shared = case.spans.iter().find(|span| span.key == [1; 32]).unwrap().start / 32 * 32;
        let (logits, cached, _) = other.ask(&start(), &prompt);
        assert!(logits == of_other && cached <= shared, "{name}: {cached} tokens from disk");
        for engine in [&start(), &first] {
            let (logits, _, fetched) = case.ask(engine, &prompt);
            assert!(logits == expected && fetched.is_empty(), "{name}: fetched {fetched:?}");
        }

        let engine = case.engine();
        case.ask(&engine, &prompt);
        let (logits, cached, _) = other.ask(&engine, &prompt);
        assert!(logits == of_other, "{name}");
        let text = block_on(engine.open_session(CONTEXT).unwrap().advance(&prompt, Want::Last)).unwrap();
        // Recurrent layers resume only at snapshots.
        if name != "qwen3.5-moe" {
            assert_eq!([cached, text.cached_tokens], [shared, 32], "{name}");
        }
    }
}

#[test]
fn stages_are_bit_identical_to_one_engine_and_only_the_first_ones_fetch() {
    for name in NAMES {
        let (case, other) = (Case::named(name), Case::named(name).with_other_image());
        let (engines, prompt) =
            (case.start(Device::Cpu, ExecutorKind::Tuned, &every_boundary(&case.model)), case.long_prompt());
        let run = |case: &Case| {
            let engines =
                Vec::from_iter(engines.iter().map(|engine| engine.with_sessions(case.options(case.source.clone()))));
            let (mut route, mut rows, mut lineage) = (Route::open(&engines, CONTEXT, 0), None, Lineage::TOKENS);
            // The route's chunks would end inside the images.
            for stage in route.sessions.iter_mut().filter(|_| case.style.bidirectional) {
                let ran = block_on(stage.run(0, &case.tokens, rows, lineage, Want::Nothing)).unwrap();
                (rows, lineage) = (Some(ran.rows), ran.lineage);
            }
            (advance(&mut route, 0, &prompt, Want::Last), case.take_fetched().len())
        };
        let (expected, ..) = case.ask(&case.engine(), &prompt);
        assert!(run(&case) == (expected.clone(), 2 * (1 + case.style.deepstack)), "{name}");
        let (cached, fetches) = run(&case);
        assert!(cached == expected && (fetches == 0 || case.style.bidirectional), "{name}: {fetches} fetches");
        assert!(run(&other).0 == other.ask(&other.engine(), &prompt).0, "{name}");
    }
}

#[test]
fn rejected_drafts_and_preemption_change_no_bits() {
    for case in NAMES.map(Case::named) {
        let (end, all) = (case.tokens.len(), [&case.tokens[..], &case.greedy[..3]].concat());
        let [second, third] = [2, 3].map(|count| case.ask(&case.engine(), &all[..end + count]).0);
        let engine = case.engine();
        let mut session = case.session(&engine);
        block_on(session.verify(0, &[&case.tokens[..], &[7, 8]].concat(), Verify::new(end, 3, None))).unwrap();
        let step = block_on(session.verify(end, &all[end..end + 2], Verify::new(end + 1, 2, None))).unwrap();
        assert!(step.sampled[1].logits == second && case.take_fetched() == [0, 1], "{:?}", case.dir);
        block_on(engine.resize_kv(CONTEXT)).unwrap();
        let logits = block_on(session.advance(&all[end + 2..], Want::Last)).unwrap().logits;
        assert!(logits == third && case.take_fetched() == [0, 1], "{:?}", case.dir);
    }
}

#[test]
fn concurrent_prompts_with_and_without_images_keep_their_bits() {
    for name in ["qwen3-vl-moe", "gemma4"] {
        let mut cases = [Case::named(name), Case::named(name), Case::named(name).with_other_image()];
        cases[0].spans.clear();
        // Enough text before the images that a sliding window has to exchange pages on the way.
        for (case, count) in cases.iter_mut().zip([400, 290, 120]) {
            case.tokens.splice(0..0, crate::stages::tokens(count, count as u32));
            case.spans.iter_mut().for_each(|span| span.start += count);
        }
        let (expected, engine) =
            (cases.each_ref().map(|case| case.ask(&case.engine(), &case.tokens).0), &cases[0].engine());
        thread::scope(|scope| {
            let asked = cases.each_ref().map(|case| scope.spawn(move || case.ask(engine, &case.tokens).0));
            assert!(asked.map(|thread| thread.join().unwrap()) == expected, "{name}");
        });
    }
}

#[test]
fn a_request_that_waits_for_rows_delays_no_other_and_survives_preemption() {
    let (case, (sender, replies)) = (Case::named("qwen3-vl"), mpsc::channel());
    let (engine, (expected, ..)) = (case.engine(), case.ask(&case.engine(), &case.tokens));
    let mut session = engine.open_session_with(CONTEXT, case.options(Arc::new(Deferred(sender)))).unwrap();
    thread::scope(|scope| {
        let waiting = scope.spawn(|| block_on(session.advance(&case.tokens, Want::Last)).unwrap().logits);
        let reply = replies.recv().unwrap();
        block_on(engine.open_session(CONTEXT).unwrap().advance(&case.tokens, Want::Last)).unwrap();
        block_on(engine.resize_kv(CONTEXT)).unwrap();
        reply.send(Ok(case.source.rows[0].clone())).unwrap();
        replies.recv().unwrap().send(Ok(case.source.rows[1].clone())).unwrap();
        assert!(waiting.join().unwrap() == expected);
    });
}

#[test]
fn a_bad_reply_fails_the_request_and_the_next_one_fetches_again() {
    let (case, (sender, replies)) = (Case::named("qwen3-vl"), mpsc::channel());
    let (engine, rows) = (case.engine(), &case.source.rows[0]);
    let mut session = engine.open_session_with(CONTEXT, case.options(Arc::new(Deferred(sender)))).unwrap();
    for (result, cause) in [
        (None, "dropped"),
        (Some(Err("the file is damaged".to_owned())), "the file is damaged"),
        (Some(Ok(ImageRows::from(&rows[128..]))), "for 45 rows of 128"),
        (Some(Ok(vec![f32::NAN; rows.len()].into())), "not finite"),
    ] {
        thread::scope(|scope| {
            let failing = scope.spawn(|| block_on(session.advance(&case.tokens, Want::Last)).unwrap_err().to_string());
            if let Some((reply, result)) = replies.recv().ok().zip(result) {
                reply.send(result).unwrap();
            }
            let error = failing.join().unwrap();
            assert!(error.contains(cause), "{error}");
        });
    }
}

#[test]
fn impossible_spans_and_styles_are_refused() {
    let span = |start, grid| ImageSpan { start, grid, key: [0; 32], first_row: 0 };
    let causal = ImageStyle::default();
    let bidirectional = ImageStyle { bidirectional: true, ..causal };
    for (name, style, spans, cause) in [
        ("gemma4", causal, vec![span(0, [0, 3])], "out of range"),
        ("gemma4", causal, vec![span(1, [usize::MAX, 2])], "out of range"),
        ("gemma4", causal, vec![span(0, [2, 3]), span(5, [1, 1])], "before the previous one ends"),
        ("gemma4", ImageStyle { deepstack: usize::MAX, ..causal }, vec![span(0, [1, 1])], "deepstack"),
        ("gemma4", bidirectional, vec![span(0, [1, 281])], "the limit is 280"),
        ("gemma4", bidirectional, vec![span(297, [2, 2])], "inside the bidirectional image"),
        ("qwen3.5-moe", bidirectional, vec![span(0, [2, 2])], "both directions"),
    ] {
        let case = Case::named(name);
        let result = SessionOptions::default().with_images(style, spans, case.source.clone()).and_then(|options| {
            let mut session = case.engine().open_session_with(CONTEXT, options).unwrap();
            block_on(session.advance(&[5; 300], Want::Nothing)).map_err(|error| error.to_string())
        });
        assert!(result.as_ref().is_err_and(|error| error.contains(cause)), "{cause}: {result:?}");
    }
}
