//! Compares calibration's counts and measurements with those of an engine, which computes them independently.

use std::{assert_matches, collections::BTreeSet};

use coel_kernels::kv::KvPrecision;
use coel_model::{
    lossy::LossySettings,
    nn::batch::Want,
    serve::{block_on::block_on, device_name::Device, options::EngineSettings},
    text::model::TextModel,
    tools::{
        popularity::{CALIBRATION_TEXT, WINDOW_TOKENS, route_popularity},
        survey::{Calibration, Survey, SurveyError, SurveySource, survey},
    },
};
use coel_weights::{
    checkpoint::Checkpoint, error::LoadError, layout::ExpertId, packed::Encoding, slices::Precision, tensors::Tensors,
};

use crate::{
    families::family,
    ladder::rung,
    whole::{checkpoint, loaded_engine},
};

/// A checkpoint that slices its experts when asked, and records each request.
struct Slicing<'a> {
    checkpoint: &'a Checkpoint,
    asked: Vec<(ExpertId, Precision)>,
    layers: Vec<(usize, usize)>,
    /// Whether there are slices.
    sliced: bool,
    /// The number of layers after which the calibration is cancelled.
    cancel_after: usize,
}

impl<'a> Slicing<'a> {
    fn of(checkpoint: &'a Checkpoint) -> Self {
        Self { checkpoint, asked: Vec::new(), layers: Vec::new(), sliced: true, cancel_after: usize::MAX }
    }
}

impl SurveySource for Slicing<'_> {
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        self.asked.push((id, precision));
        if precision != Precision::Exact && !self.sliced {
            return Ok(None);
        }
        self.checkpoint.expert(id).sliced(precision).map(Some)
    }

    fn go_on(&mut self, done: usize, total: usize) -> bool {
        self.layers.push((done, total));
        done < self.cancel_after
    }
}

fn tokens(checkpoint: &Checkpoint) -> Vec<u32> {
    TextModel::open(checkpoint).unwrap().tokenizer.encode(CALIBRATION_TEXT, false).unwrap()
}

fn run(source: &mut Slicing<'_>, tokens: &[u32], threads: usize) -> Result<Survey, SurveyError> {
    let checkpoint = source.checkpoint;
    survey(checkpoint.spec(), &checkpoint.trunk(), tokens, threads, source)
}

#[test]
fn a_survey_counts_what_an_engine_routes_and_asks_for_each_expert_once() {
    let checkpoint = checkpoint();
    let tokens = tokens(&checkpoint);
    assert!(tokens.len() > 2 * WINDOW_TOKENS, "the text must span several concurrent windows");
    let mut source = Slicing::of(&checkpoint);
    let found = run(&mut source, &tokens, 2).unwrap();
    let settings = EngineSettings { kv_tokens: WINDOW_TOKENS, ..EngineSettings::default() };
    let engine = loaded_engine(Device::Cpu, &checkpoint, settings);
    let counted = block_on(route_popularity(&engine, "text", &tokens)).unwrap();
    assert_eq!((found.tokens, &found.counts), (counted.tokens, &counted.counts));

    let distinct: BTreeSet<_> = source.asked.iter().collect();
    assert_eq!(distinct.len(), source.asked.len(), "each expert is requested once per precision");
    assert!(source.asked.is_sorted_by_key(|(id, _)| *id), "experts are requested in layer order");
    assert_eq!(source.layers, (1..=6).map(|done| (done, 6)).collect::<Vec<_>>());

    // Four fewer bits give about 256 times the squared error.
    let mut ratios = Vec::new();
    for (losses, counts) in found.losses.iter().zip(&found.counts) {
        for (loss, count) in losses.iter().zip(counts) {
            assert_eq!(loss.is_some(), *count > 0);
            let Some(loss) = loss else { continue };
            assert!(0.0 < loss.q8 && loss.q8 < loss.q4 && loss.q4 < 0.5, "{loss:?}");
            ratios.push(loss.q4 / loss.q8);
        }
    }
    ratios.sort_by(f32::total_cmp);
    let median = ratios[ratios.len() / 2];
    assert!((30.0..1000.0).contains(&median), "{median}");
}

#[test]
fn models_with_several_streams_or_latent_experts_are_calibrated_on_the_routes_of_an_engine() {
    for name in ["qwen4-exp", "deepseek-v4", "nemotron-h-latent", "glm5-next-shared", "../quantized/deepseek-v4-fp4"] {
        let checkpoint = Checkpoint::open(&family(name)).unwrap();
        let (spec, tokens) = (checkpoint.spec(), &tokens(&checkpoint)[..50]);
        let found = Calibration::measure(spec.clone(), &checkpoint.trunk(), tokens, 1, &mut Slicing::of(&checkpoint))
            .unwrap()
            .survey;
        let settings = EngineSettings { kv_tokens: WINDOW_TOKENS, kv: KvPrecision::F32, ..EngineSettings::default() };
        let engine = loaded_engine(Device::Cpu, &checkpoint, settings);
        assert_eq!(found.counts, block_on(route_popularity(&engine, "text", tokens)).unwrap().counts, "{name}");
        for (count, loss) in found.counts.iter().flatten().zip(found.losses.iter().flatten()) {
            assert_eq!(*count > 0, loss.is_some_and(|loss| 0.0 < loss.q8 && loss.q8 < loss.q4), "{name}: {loss:?}");
        }
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn calibration_is_deterministic() {
    let checkpoint = checkpoint();
    let tokens = &tokens(&checkpoint)[..300];
    let one = run(&mut Slicing::of(&checkpoint), tokens, 1).unwrap();
    assert_eq!(run(&mut Slicing::of(&checkpoint), tokens, 3).unwrap(), one);
    let mut unsliced = Slicing { sliced: false, ..Slicing::of(&checkpoint) };
    let found = run(&mut unsliced, tokens, 1).unwrap();
    assert_eq!(found.counts, one.counts);
    assert!(found.losses.iter().flatten().all(Option::is_none), "no loss is measured without slices");
}

#[test]
fn a_quantized_expert_gets_about_the_loss_of_its_q4_slice() {
    let (checkpoint, dir) = (checkpoint(), tempfile::tempdir().unwrap());
    let (tokens, file) = (&tokens(&checkpoint)[..300], rung(&dir, Some(Encoding::Q4_0)));
    let measured = run(&mut Slicing::of(&checkpoint), tokens, 2).unwrap();
    let mut source = Slicing::of(&file);
    let simulated = survey(file.spec(), &file.trunk(), tokens, 2, &mut source).unwrap();
    assert!(source.asked.iter().all(|(_, precision)| *precision == Precision::Exact));
    let losses = simulated.losses.concat().into_iter().zip(measured.losses.concat());
    let busy = losses.zip(measured.counts.concat()).filter(|(_, rows)| *rows >= 30);
    let mut ratios: Vec<_> =
        busy.map(|((simulated, measured), _)| simulated.unwrap().q4 / measured.unwrap().q4).collect();
    ratios.sort_by(f32::total_cmp);
    let [low, high] = [1, 9].map(|tenths| ratios[ratios.len() * tenths / 10]);
    assert!(0.67 < low && high < 1.5, "{ratios:?}");
}

/// A source that returns `None` for the slices of an unsliceable expert, as an import does.
struct Exactly<'a>(&'a Checkpoint);

impl SurveySource for Exactly<'_> {
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        match self.0.expert(id).sliced(precision) {
            Err(LoadError::Slice { .. }) => Ok(None),
            sliced => sliced.map(Some),
        }
    }

    fn go_on(&mut self, _: usize, _: usize) -> bool {
        true
    }
}

#[test]
fn overflowing_weights_give_no_non_finite_loss() {
    let whole = checkpoint();
    let tokens = &tokens(&whole)[..300];
    let counts = run(&mut Slicing::of(&whole), tokens, 2).unwrap().counts;
    let chosen = counts[0].iter().position(|rows| *rows > 20).unwrap();
    // Fill the down projection of a frequently used expert with the largest BF16 number.
    let dir = tempfile::tempdir().unwrap();
    for (name, path) in whole.files() {
        std::fs::copy(path, dir.path().join(name)).unwrap();
    }
    let mut weights = std::fs::read(&whole.weight_files()[0]).unwrap();
    let expert = whole.expert(ExpertId { layer: 0, index: chosen as u16 });
    let (_, down) = expert.iter().find(|(name, _)| name.contains("down_proj")).unwrap();
    let range = down.offset as usize..down.offset as usize + down.bytes.len();
    weights[range].as_chunks_mut::<2>().0.fill([0x7f, 0x7f]);
    std::fs::write(dir.path().join("model.safetensors"), weights).unwrap();

    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    let found = survey(checkpoint.spec(), &checkpoint.trunk(), tokens, 2, &mut Exactly(&checkpoint)).unwrap();
    assert_eq!(found.losses[0][chosen], None);
    let measured = || found.losses.iter().flatten().flatten();
    assert!(measured().all(|loss| loss.q4.is_finite() && loss.q8.is_finite()), "{:?}", found.losses);
}

#[test]
fn calibration_can_be_cancelled() {
    let checkpoint = checkpoint();
    let mut source = Slicing { cancel_after: 2, ..Slicing::of(&checkpoint) };
    let ended = run(&mut source, &tokens(&checkpoint), 1);
    assert_matches!(ended, Err(SurveyError::Stopped));
    assert_eq!(source.asked.iter().map(|(id, _)| id.layer).max(), Some(1));
    let vocab = checkpoint.spec().vocab_size() as u32;
    let beyond = run(&mut Slicing::of(&checkpoint), &[1, vocab], 1).unwrap_err();
    assert!(beyond.to_string().contains(&vocab.to_string()), "{beyond}");
}

#[test]
fn calibrate_matches_survey_and_measures_wire_costs() {
    let checkpoint = checkpoint();
    let tokens = &tokens(&checkpoint)[..300];
    let Calibration { survey: found, wire: costs, lossy, .. } =
        Calibration::measure(checkpoint.spec().clone(), &checkpoint.trunk(), tokens, 2, &mut Slicing::of(&checkpoint))
            .unwrap();
    assert_eq!(found, run(&mut Slicing::of(&checkpoint), tokens, 2).unwrap());
    let nats = costs.to_map();
    // For comparison, `coel eval --wire` measures 4.8e-5 for int8 and 2.8e-4 for int6, with real calls on held-out
    // texts.
    assert!((1e-5..2e-4).contains(&nats["int8"]) && (1e-4..1e-3).contains(&nats["int6"]), "{nats:?}");
    assert!(
        nats["exact"] == 0.0 && 0.0 < nats["bf16"] && nats["bf16"] < nats["int6"] && 4.0 * nats["int6"] < nats["int4"],
        "{nats:?}"
    );
    // Difference coding saves bytes on this model, and merging rows saves less than coarser rounding.
    let reduction = LossySettings::default().resolve("auto".parse().unwrap(), Some((&costs, &lossy)));
    assert_eq!(reduction.fuse().to_string(), "1", "{lossy:?}");
    assert!(lossy.to_map()["prune:saved"] > 0.0 && lossy.to_map()["prune:kl"] > 0.0, "{lossy:?}");
}

#[test]
fn an_engine_counts_the_same_rows_and_gate_weights_in_prefill_and_decode() {
    let checkpoint = checkpoint();
    let (spec, tokens) = (checkpoint.spec(), &tokens(&checkpoint)[..40]);
    let found =
        Calibration::measure(spec.clone(), &checkpoint.trunk(), tokens, 2, &mut Slicing::of(&checkpoint)).unwrap();
    let settings = EngineSettings { kv_tokens: WINDOW_TOKENS, ..EngineSettings::default() };
    let engine = loaded_engine(Device::Cpu, &checkpoint, settings);
    let mut session = engine.open_session(tokens.len()).unwrap();
    for tokens in [&tokens[..39], &tokens[39..]] {
        block_on(session.advance(tokens, Want::Last)).unwrap();
    }
    let routed = engine.take_routed_rows();
    let rows: Vec<u64> = routed.rows.concat().into_iter().map(u64::from).collect();
    assert_eq!(rows, found.survey.counts.concat());
    for (live, measured) in routed.gate_energy.concat().into_iter().zip(found.gate_energy.concat()) {
        assert!((live - measured).abs() <= 1e-2 * measured, "{live} {measured}");
    }
    assert!(engine.take_routed_rows().rows.concat().iter().all(|rows| *rows == 0));
}
