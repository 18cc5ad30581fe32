//! Compares models on a hardware or software GPU with the reference and the CPU. The tests of the kernels themselves
//! are in `model/gpu`.

use std::{
    fs,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use coel_common::{codec::RowFormat, sums::SumStep};
use coel_kernels::routing::QueueCounts;
use coel_model::{
    nn::batch::Want,
    serve::{
        block_on::block_on,
        device_name::Device,
        engine::Engine,
        expert_source::{Arrangement, ExpertOutputs, ExpertRequest, ExpertSource},
        options::EngineSettings,
        setup::ExecutorKind,
        verify::Verify,
    },
    text::sampling::{Sampler, SamplingParams},
    tools::{
        eval::eval_reference,
        local::{
            LocalModel,
            settings::{LocalSettings, Purpose},
        },
    },
};
use coel_weights::{checkpoint::Checkpoint, slices::Precision};
use safetensors::{SafeTensors, tensor::TensorView};

pub use crate::test_device::gpu;
use crate::{families, whole};

/// The device of [`gpu`].
pub fn device() -> Device {
    Device::Cuda(0).resolve().unwrap_or(Device::Vulkan(0))
}

/// The golden reference, cut to `follow` tokens of each continuation, since software devices are slow.
pub fn reference_file(follow: usize) -> tempfile::NamedTempFile {
    let bytes = fs::read(whole::fixture().join("golden/reference.safetensors")).unwrap();
    let all = SafeTensors::deserialize(&bytes).unwrap();
    let (input, greedy) = (all.tensor("input_ids").unwrap().shape()[1], all.tensor("greedy").unwrap());
    let [rows, width] = greedy.shape().try_into().unwrap();
    let size = greedy.data().len() / (rows * width);
    let kept: Vec<u8> =
        greedy.data().chunks(width * size).flat_map(|row| &row[..(input + follow) * size]).copied().collect();
    let cut = TensorView::new(greedy.dtype(), vec![rows, input + follow], &kept).unwrap();
    let others = all.iter().filter(|(name, _)| *name != "greedy");
    let file = tempfile::NamedTempFile::new().unwrap();
    let tensors: Vec<_> = others.chain([("greedy", cut)]).collect();
    fs::write(file.path(), safetensors::serialize(tensors, None).unwrap()).unwrap();
    file
}

#[test]
fn the_bundled_model_matches_the_reference() {
    if gpu().is_none() {
        return;
    }
    let model = whole::local_model(&whole::fixture(), device());
    assert!(model.engine.class() == gpu().unwrap().class());
    let report = eval_reference(&model, reference_file(6).path()).unwrap();
    assert!(report.max_rel_logit_error <= 1e-4, "{report:?}");
    assert_eq!((report.greedy_equal, report.greedy_total), (30, 30), "{report:?}");
    assert_eq!((report.routes_equal, report.routes_total), (960, 960), "{report:?}");
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn sliding_windows_yarn_multipliers_and_normed_sums_match_the_reference() {
    if gpu().is_none() {
        return;
    }
    for name in ["mixtral-window", "qwen2-moe-windows", "granite-moe", "gemma4"] {
        let dir = families::family(name);
        let model = whole::local_model(&dir, device());
        let report = eval_reference(&model, &dir.join("reference.safetensors")).unwrap();
        assert!(report.max_rel_logit_error <= 1e-4 && report.passed, "{name}: {report:?}");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn the_newer_families_match_transformers() {
    // The MXFP4 model has a loose tolerance, because its kernel rounds the inputs to 8 bits.
    for (name, error_max) in [
        ("qwen3_5-moe", 1e-4),
        ("gpt-oss", 1e-4),
        ("gemma4", 1e-4),
        ("deepseek-v3", 1e-4),
        ("glm4-moe", 1e-4),
        ("glm4-moe-lite", 1e-4),
        ("qwen3_5", 1e-4),
        ("qwen3-next", 1e-4),
        ("qwen3-vl-moe", 1e-4),
        ("kimi-k2", 1e-4),
        ("kimi-k25", 1e-4),
        ("minimax-m2", 1e-4),
        ("qwen4-exp", 1e-4),
        ("qwen4-exp-text", 1e-4),
        ("deepseek-v4", 1e-4),
        ("../quantized/deepseek-v3-fp8", 1e-4),
        ("../quantized/gpt-oss-mxfp4", 0.05),
    ] {
        check_family(name, error_max);
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn wide_indexer_heads_match_transformers() {
    for name in ["qwen4", "qwen4-moe"] {
        check_family(name, 1e-4);
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn mamba_and_indexed_latent_attention_match_transformers() {
    for name in ["nemotron-h", "deepseek-v32", "glm-moe-dsa", "glm5-next", "glm5-next-shared", "nemotron-h-latent"] {
        check_family(name, 1e-4);
    }
}

/// Checks a tiny checkpoint against its reference, and that a token takes one round trip.
fn check_family(name: &str, error_max: f64) {
    if gpu().is_none() {
        return;
    }
    let dir = families::family(name);
    let model = whole::local_model(&dir, device());
    let report = eval_reference(&model, &dir.join("reference.safetensors")).unwrap();
    assert!(report.max_rel_logit_error <= error_max && (report.passed || error_max > 1e-4), "{name}: {report:?}");
    println!("{name}: logit error {:.1e}", report.max_rel_logit_error);
    assert_eq!(counts_of_a_token(&model.engine).round_trips, 1, "{name}");
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn sliced_weights_match_the_cpu() {
    if gpu().is_none() {
        return;
    }
    let logits = |device, trunk, experts| {
        let settings = LocalSettings { device, trunk, experts, ..LocalSettings::default() };
        let model = LocalModel::load(&whole::fixture(), &settings, Purpose::Any).unwrap();
        let mut session = model.engine.open_session(8).unwrap();
        block_on(session.advance(&[5, 17, 300, 4000, 9], Want::All)).unwrap().logits
    };
    let squares = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| f64::from(a - b).powi(2)).sum::<f64>();
    let exact = logits(Device::Cpu, Precision::Exact, Precision::Exact);
    for (trunk, experts) in [(Precision::Q8, Precision::Q4), (Precision::Q8, Precision::Q8)] {
        let [cpu, gpu] = [Device::Cpu, device()].map(|device| logits(device, trunk, experts));
        let (between, lost) = (squares(&cpu, &gpu), squares(&cpu, &exact));
        assert!(
            between < 0.01 * lost,
            "{trunk} {experts}: CPU and GPU differ by {between:e}, quantization error {lost:e}"
        );
    }
}

/// The device's queue counts for decoding one token, after its tables are uploaded.
pub fn counts_of_a_token(engine: &Engine) -> QueueCounts {
    let mut session = engine.open_session(2).unwrap();
    let [before, after] = [5, 17].map(|token| {
        block_on(session.advance(&[token], Want::Last)).unwrap();
        engine.activity().device
    });
    after - before
}

#[test]
fn a_token_takes_eleven_launches_a_layer_without_block_types_and_one_round_trip() {
    if gpu().is_none() {
        return;
    }
    let [q4, _, exact] = Precision::ALL;
    // A shared expert whose precision differs from the routed experts' needs two extra launches.
    let bundled = [(q4, q4, 11), (exact, exact, 11), (exact, q4, 13)].map(|case| (whole::fixture(), case));
    let others = ["qwen3-moe", "olmoe", "mixtral"].map(|name| (families::family(name), (exact, exact, 11)));
    for (dir, (trunk, experts, of_layer)) in bundled.into_iter().chain(others) {
        let settings = LocalSettings { device: device(), trunk, experts, ..LocalSettings::default() };
        let engine = LocalModel::load(&dir, &settings, Purpose::Any).unwrap().engine;
        let sparse = engine.spec().sparse_layers().count() as u64;
        let dense = engine.spec().num_hidden_layers() as u64 - sparse;
        // The routes and the logits are concatenated for readback, eight buffers per launch.
        let joins = if sparse > 1 { (sparse + 1).div_ceil(8) } else { 0 };
        // Two launches are outside the layers: the first norm and the head. The three uploads are the token's row, its
        // page table and its angles.
        let expected = QueueCounts { launches: of_layer * sparse + 10 * dense + 2 + joins, uploads: 3, round_trips: 1 };
        assert_eq!(counts_of_a_token(&engine), expected, "{} {trunk} {experts}", dir.display());
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn device_and_host_reduction_give_the_same_bits_and_routes() {
    let Some(kernels) = gpu() else { return };
    let mut stepwise = whole::Whole::with_pages(kernels, &whole::checkpoint(), 32);
    let engine = whole::local_model(&whole::fixture(), device()).engine;
    let (mut solo, mut session) = (stepwise.solo(12), engine.open_session(12).unwrap());
    for tokens in [&[5, 17, 300, 4000, 9, 5, 5, 5, 77, 5, 5][..], &[42]] {
        let mut routes = Vec::new();
        let logits = stepwise.advance(&mut solo, tokens, Want::Last, |call| routes.push(call.routes.clone()));
        let (advanced, watched) = block_on(session.advance_watched(tokens, Want::Last)).unwrap();
        assert!(advanced.logits == logits && watched == routes);
        assert_eq!(advanced.pairs_here, routes.iter().flatten().flatten().count() as u64);
    }
}

/// An expert host for a layer that applies an RMS norm to the experts' sum.
struct NormedHost(Engine);

impl ExpertSource for NormedHost {
    fn ask(&self, ExpertRequest { call, reply }: ExpertRequest) {
        let steps = call.rows.chunks(call.hidden).map(|row| SumStep::below_normed(row, self.0.spec().rms_norm_eps()));
        assert_eq!(Vec::from_iter(steps), call.steps, "the device and the host choose the same steps");
        let sums = block_on(self.0.sum_experts(call, RowFormat::F32)).unwrap().sums;
        reply.answer(Ok(ExpertOutputs { sums, shares: Vec::new() }));
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }
}

#[test]
fn a_normed_sum_has_the_same_bits_wherever_its_experts_are() {
    if gpu().is_none() {
        return;
    }
    let model = Checkpoint::open(&whole::fixture().join("../tests/gguf/gemma4.gguf")).unwrap();
    let with_every = |step: usize| {
        let settings = EngineSettings { kv_tokens: 128, ..EngineSettings::default() };
        let engine = Engine::launch(device(), model.spec().clone(), settings).unwrap();
        block_on(engine.load_trunk_tensors(model.trunk())).unwrap();
        for id in model.spec().experts().step_by(step) {
            block_on(engine.load_expert_tensors(id, model.expert(id))).unwrap();
        }
        engine
    };
    let logits = |engine: &Engine| {
        let mut session = engine.open_session(8).unwrap();
        [&[5, 17, 200, 9][..], &[42]].map(|tokens| block_on(session.advance(tokens, Want::Last)).unwrap().logits)
    };
    let all = with_every(1);
    let expected = logits(&all);
    // One engine holds every second expert, and the other only the first.
    for engine in [2, 1000].map(with_every) {
        engine.set_source(Arc::new(NormedHost(all.clone())));
        assert!(logits(&engine) == expected);
    }
}

#[test]
fn multi_stream_models_match_the_cpu_and_take_one_round_trip_per_chunk() {
    if gpu().is_none() {
        return;
    }
    // Enough tokens that the indexers must drop some groups.
    let tokens = Vec::from_iter((0..18).map(|index| 13 * index + 5));
    for name in ["qwen4-exp", "deepseek-v4"] {
        let [cpu, gpu] =
            [Device::Cpu, device()].map(|device| whole::local_model(&families::family(name), device).engine);
        let logits = |engine: &Engine, chunks: &[&[u32]]| {
            let mut session = engine.open_session(tokens.len()).unwrap();
            Vec::from_iter(chunks.iter().flat_map(|chunk| block_on(session.advance(chunk, Want::All)).unwrap().logits))
        };
        let [expected, found] = [&cpu, &gpu].map(|engine| logits(engine, &[&tokens]));
        let size = expected.iter().fold(0.0f32, |most, logit| most.max(logit.abs()));
        assert!(
            found.len() == expected.len() && found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-4 * size),
            "{name}"
        );
        let before = gpu.activity().device;
        assert!(logits(&gpu, &[&tokens[..7], &tokens[7..15], &tokens[15..16], &tokens[16..]]) == found, "{name}");
        assert_eq!((gpu.activity().device - before).round_trips, 4, "{name}");
    }
}

#[test]
fn a_draft_and_a_window_of_drafts_each_take_one_round_trip() {
    if gpu().is_none() {
        return;
    }
    let run = |device| {
        let (path, settings) = (
            whole::fixture().join("../tests/mtp/qwen3_5-moe"),
            LocalSettings { device, kv_tokens: Some(128), ..LocalSettings::default() },
        );
        let engine = crate::mtp::open_with_mtp(&path, &settings, ExecutorKind::Tuned).engine;
        let mut session = engine.open_session(16).unwrap();
        block_on(session.advance(&[5, 17, 200], Want::Last)).unwrap();
        let before = engine.activity().device;
        let draft = block_on(session.propose(3, 9, 1))[0];
        // The second window follows unverified rows, so recurrent layers must prepend those rows to the window.
        for at in [3, 5] {
            block_on(session.verify(at, &[9, 7], Verify::new(4, 2, None))).unwrap();
        }
        (draft, (engine.activity().device - before).round_trips)
    };
    let [(expected, _), (found, round_trips)] = [Device::Cpu, device()].map(run);
    assert!(found.0 == expected.0 && (found.1 / expected.1 - 1.0).abs() < 1e-3, "{found:?} for {expected:?}");
    assert_eq!(round_trips, 3);
}

#[test]
fn a_shortlist_samples_the_same_tokens_and_errors_as_all_logits() {
    let Some(mut kernels) = gpu() else { return };
    // Vocabulary sizes: one smaller than a shortlist, one whose last block has a single token, and Qwen's.
    for vocab in [7, 4097, 151_936] {
        let noise = |token: usize| (token as f32 * 12.9898).sin();
        let rows: [&dyn Fn(usize) -> f32; 7] = [
            &|token| 5.0 * noise(token),
            &|token| (3.0 * noise(token)).round() - 9.0,
            &|token| token as f32 / 64.0,
            &|token| -((token % 256) as f32),
            &|token| if token < 3 { -0.0 } else { 0.0 },
            &|token| if token == vocab - 1 { f32::NAN } else { noise(token) },
            &|token| if token > vocab / 2 { f32::NEG_INFINITY } else { noise(token) },
        ];
        let all: Vec<f32> = rows.iter().flat_map(|row| (0..vocab).map(row)).collect();
        let logits = kernels.upload(all.clone(), vocab);
        for (temperature, top_k, top_p) in [(0.0, 0, 1.0), (0.7, 20, 0.8), (2.0, 64, 1.0)] {
            let mut sampler = Sampler::new(SamplingParams { temperature, top_k, top_p, ..SamplingParams::default() });
            let device = kernels.routing().unwrap();
            let shortlists = device.shortlist(&logits, sampler.top().unwrap()).unwrap();
            let words = device.read(&[&shortlists.words])().remove(0);
            assert_eq!(shortlists.rows(&words).count(), rows.len());
            for ((tokens, logits), all) in shortlists.rows(&words).zip(all.chunks(vocab)) {
                for _ in 0..20 {
                    let expected = sampler.clone().pick(all, &[], &[], None, None).map_err(|error| error.to_string());
                    let found = sampler.pick_among(&logits, &tokens).map_err(|error| error.to_string());
                    assert_eq!(found, expected, "{top_k} of {vocab}");
                }
            }
        }
    }
}

#[test]
fn sessions_get_their_own_shortlists_unless_one_needs_all_logits() {
    if gpu().is_none() {
        return;
    }
    let engine = whole::local_model(&whole::fixture(), device()).engine;
    let ask = async |token: u32, want| engine.open_session(2).unwrap().advance(&[5, token], want).await.unwrap();
    let all = [0, 1, 2, 3].map(|token| block_on(ask(token, Want::Last)).logits);
    for other in [Want::Nothing, Want::Last, Want::Top(1000)] {
        let wants = [Want::Top(1), Want::Top(8), other, Want::Top(3)];
        let mut asked = [0, 1, 2, 3].map(|token| Box::pin(ask(token, wants[token as usize])));
        // The first poll submits a request, so all four are in flight together.
        let polled = asked.each_mut().map(|asked| asked.as_mut().poll(&mut Context::from_waker(Waker::noop())));
        let answers = polled.into_iter().zip(asked).map(|(polled, asked)| match polled {
            Poll::Ready(advanced) => advanced,
            Poll::Pending => block_on(asked),
        });
        for ((advanced, want), all) in answers.zip(wants).zip(&all) {
            match (want, advanced.shortlist) {
                (Want::Nothing, None) => assert!(advanced.logits.is_empty()),
                (Want::Top(count), Some(tokens)) => {
                    assert!((count..=8).contains(&tokens.len()), "{tokens:?}");
                    assert_eq!(advanced.logits, tokens.iter().map(|token| all[*token as usize]).collect::<Vec<_>>());
                }
                (_, shortlist) => assert!(other != Want::Nothing && shortlist.is_none() && advanced.logits == *all),
            }
        }
    }
}
