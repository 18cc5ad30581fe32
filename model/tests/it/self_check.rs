//! Plants faults in a GPU's kernels, and expects the self-check to find them while a model loads.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc,
    thread,
    time::Duration,
};

use coel_gpu::{hardware::TEST_SPEEDUP, plant};
use coel_kernels::kv::KvPrecision;
use coel_model::{
    nn::batch::Want,
    serve::{
        block_on::block_on, device_name::Device, engine::Engine, options::EngineSettings,
        self_check::verdicts::recorded_verdicts, setup::ExecutorKind,
    },
    speculation::{
        DraftRequest, Drafter,
        draft_model::{DraftModel, DraftSetup},
    },
    system::guest::Yields,
    text::model::TextModel,
    tools::{
        local::{
            LocalModel,
            settings::{LocalSettings, Purpose},
        },
        report::DeviceReport,
    },
};
use coel_weights::{checkpoint::Checkpoint, layout::ExpertId, matrix::DType, slices::Precision};
use serde_json::json;

use crate::{
    gpu::{device, gpu},
    synth,
    whole::{self, loaded_engine},
};

/// Set in a child process to its number.
const CHILD: &str = "COEL_TEST_SELF_CHECK_CHILD";
const MXFP4: &str = "quantized/gpt-oss-mxfp4";

/// A fault affects the whole process, so `test` runs in `count` consecutive children, which share their verdicts.
/// Returns the number of this child, or `None` in the parent.
fn child(test: &str, count: usize) -> Option<usize> {
    if let Ok(number) = env::var(CHILD) {
        // Select the device while it is healthy, so that only the check of a model can find a fault.
        device().resolve().unwrap();
        return number.parse().ok();
    }
    gpu()?;
    let cache = tempfile::tempdir().unwrap();
    for number in 0..count {
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--exact", &format!("self_check::{test}"), "--include-ignored", "--nocapture"]);
        // Mesa keeps its compiled shaders where they were.
        let shaders = env::var_os("MESA_SHADER_CACHE_DIR").map(PathBuf::from).or_else(coel_os::folders::cache);
        child.env("XDG_CACHE_HOME", cache.path()).envs(shaders.map(|folder| ("MESA_SHADER_CACHE_DIR", folder)));
        let output = child.env(CHILD, number.to_string()).env(TEST_SPEEDUP, "1e9").output().unwrap();
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        println!("{stdout}{stderr}");
        assert!(output.status.success() && stdout.contains("1 passed"));
    }
    None
}

fn path(model: impl AsRef<Path>) -> PathBuf {
    whole::fixture().join("../tests").join(model)
}

fn settings() -> LocalSettings {
    let engine = EngineSettings { kv: KvPrecision::F16, ..whole::one_thread() };
    LocalSettings { device: device(), kv_tokens: Some(64), engine, ..LocalSettings::default() }
}

fn open(model: impl AsRef<Path>, settings: &LocalSettings) -> Result<Engine, String> {
    LocalModel::load(&path(model), settings, Purpose::Any).map(|model| model.engine).map_err(|error| error.to_string())
}

fn logits(engine: &Engine) -> Vec<f32> {
    block_on(engine.open_session(12).unwrap().advance(&Vec::from_iter(5..17), Want::Last)).unwrap().logits
}

/// Loads an MXFP4 expert under `fault` into an engine without layers. Returns its note about simpler kernels.
fn load_expert(fault: Option<&str>) -> Result<Option<String>, String> {
    let (model, id) = (Checkpoint::open(&path(MXFP4)).unwrap(), ExpertId { layer: 1, index: 2 });
    let settings = EngineSettings { layers: Some(0..0), ..EngineSettings::default() };
    plant(None);
    let engine = Engine::launch(device(), model.spec().clone(), settings).unwrap();
    plant(fault);
    let loaded = block_on(engine.load_expert_tensors(id, model.expert(id)));
    assert_eq!(engine.held().len(), usize::from(loaded.is_ok()));
    loaded.map(|()| engine.simpler_kernels()).map_err(|error| error.to_string())
}

#[test]
fn each_kind_of_fault_is_found_and_only_wrong_results_are_cached() {
    let Some(run) = child("each_kind_of_fault_is_found_and_only_wrong_results_are_cached", 2) else { return };
    let offered = gpu().unwrap().routing().unwrap().offered_variant();
    for (fault, lacks, has) in [
        ("wrong:subgroups", "without subgroups, because MXFP4 expert", offered.subgroups),
        ("wrong:mma", "without tensor cores, because MXFP4 expert, prefill", offered.tensor_cores),
    ] {
        let note = load_expert(Some(fault)).unwrap();
        assert_eq!(note.as_ref().map(|note| note.starts_with(lacks)), has.then_some(true), "{note:?}");
    }
    assert_eq!((load_expert(None), recorded_verdicts(device())), (Ok(None), Vec::new()));
    for (fault, words, is_cached) in [
        ("wrong:packed", "differs from the CPU", true),
        ("nan:packed", "invalid values", true),
        ("fail:packed", "a planted fault in the kernel packed", false),
        ("lost:packed", "reset or removed", false),
    ] {
        let error = load_expert(Some(fault)).unwrap_err();
        assert!(error.starts_with(&format!("{} cannot be used: the self-check failed: ", device())), "{error}");
        assert!(error.contains(words) && error.contains("is cached") == (is_cached && run == 1), "{error}");
        let recorded = recorded_verdicts(device());
        assert!(matches!(&recorded[..], [only] if !only.is_usable && only.text.contains(words)), "{recorded:?}");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn broken_background_copies_are_replaced_by_blocking_ones() {
    let Some(_) = child("broken_background_copies_are_replaced_by_blocking_ones", 1) else { return };
    let model = whole::checkpoint();
    let tokens = Vec::from_iter(5..45);
    let prefill = |device: Device, device_expert_bytes: Option<u64>| {
        let settings = EngineSettings { kv_tokens: 64, device_expert_bytes, ..EngineSettings::default() };
        let engine = loaded_engine(device, &model, settings);
        let advanced = block_on(engine.open_session(tokens.len()).unwrap().advance(&tokens, Want::Last)).unwrap();
        (advanced.logits, engine.offload_stats().device.promoted)
    };
    let (expected, _) = prefill(Device::Cpu, None);
    let bound = 1e-4 * expected.iter().fold(0.0f32, |most, value| most.max(value.abs()));
    for fault in ["wrong:upload", "fail:upload"] {
        plant(Some(fault));
        let (found, streamed) = prefill(device(), Some(1 << 20));
        assert!(streamed > 0, "{fault}");
        assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() <= bound), "{fault}");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_model_runs_on_simpler_kernels_or_else_on_the_cpu() {
    let Some(_) = child("a_model_runs_on_simpler_kernels_or_else_on_the_cpu", 1) else { return };
    let launches = |engine: &Engine| engine.activity().device.launches;
    let [checked, cached] = [(); 2].map(|()| open(MXFP4, &settings()).unwrap());
    let expected = logits(&checked);
    assert!(logits(&cached) == expected && launches(&cached) < launches(&checked));
    // A second load takes the variant from the cache.
    for fault in ["wrong:subgroups", "wrong:subgroups", "fail:subgroups", "nan:mma"] {
        plant(Some(fault));
        assert!(logits(&open(MXFP4, &settings()).unwrap()) == expected, "{fault}");
    }
    plant(Some("wrong:packed"));
    let auto = LocalSettings { device: Device::Auto, ..settings() };
    assert_eq!(open(MXFP4, &auto).unwrap().device(), Device::Cpu);
    assert_eq!(open("families/gpt-oss", &auto).unwrap().device(), device());
    assert!(open(MXFP4, &settings()).is_err());
}

#[test]
#[ignore = "needs tensor cores; run by .ci/full cuda"]
fn f16_attention_is_a_class_of_its_own_and_falls_back() {
    let Some(_) = child("f16_attention_is_a_class_of_its_own_and_falls_back", 1) else { return };
    if !gpu().unwrap().routing().unwrap().offered_variant().tensor_cores {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let sizes = json!({"head_dim": 64, "hidden_size": 64, "moe_intermediate_size": 32});
    synth::write_checkpoint(folder.path(), &synth::config(sizes), DType::BF16, 7);
    let model = Checkpoint::open(folder.path()).unwrap();
    let load_trunk = |device: Device, kv: KvPrecision| {
        let settings = EngineSettings { kv, kv_tokens: 64, threads: 1, ..EngineSettings::default() };
        let engine = Engine::launch(device, model.spec().clone(), settings).unwrap();
        block_on(engine.load_trunk_tensors(model.trunk())).unwrap();
        engine
    };
    let load = |device: Device| {
        let engine = load_trunk(device, KvPrecision::F16);
        for id in model.spec().experts() {
            block_on(engine.load_expert_tensors(id, model.expert(id))).unwrap();
        }
        engine
    };
    let expected = logits(&load(Device::Cpu));
    let error = |engine: &Engine| {
        let largest = expected.iter().fold(0.0f32, |most, value| most.max(value.abs()));
        logits(engine).iter().zip(&expected).fold(0.0f32, |most, (a, b)| most.max((a - b).abs())) / largest
    };

    let rounding = load(device());
    assert!(rounding.class().starts_with("cuda-sm") && rounding.simpler_kernels().is_none(), "{}", rounding.class());
    let rounding_error = error(&rounding);
    assert!(rounding_error < 2e-3, "{rounding_error}");
    let decoding = load(device());
    let mut session = decoding.open_session(12).unwrap();
    let decoded = (5..17).map(|token| block_on(session.advance(&[token], Want::Last)).unwrap().logits);
    assert!(Vec::from_iter(decoded).pop() == Some(logits(&rounding)), "a row's bits depend on the batch");
    assert_eq!(load_trunk(device(), KvPrecision::F32).class(), "cuda");

    // A fallback for an expert keeps the class.
    let engine = load_trunk(device(), KvPrecision::F16);
    let id = ExpertId { layer: 0, index: 0 };
    plant(Some("wrong:mma"));
    block_on(engine.load_expert_tensors(id, model.expert(id).sliced(Precision::Q8).unwrap())).unwrap();
    assert!(engine.simpler_kernels().unwrap().starts_with("without tensor cores, because"));
    assert_eq!(engine.class(), rounding.class());

    // A second load takes the verdict from the cache.
    for fault in ["wrong:run_mma", "wrong:run_mma", "nan:run_mma", "fail:run_mma", "wrong:run_split"] {
        plant(Some(fault));
        let engine = load(device());
        let note = engine.simpler_kernels().unwrap();
        assert!(note.starts_with("without f16 attention, because") && engine.class() == "cuda", "{fault}: {note}");
        assert!(error(&engine) < rounding_error, "{fault}");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn an_engine_started_with_auto_avoids_a_gpu_that_fails_on_any_test_model() {
    let Some(_) = child("an_engine_started_with_auto_avoids_a_gpu_that_fails_on_any_test_model", 1) else { return };
    let model = Checkpoint::open(&whole::fixture()).unwrap();
    let start = |asked| Engine::launch(asked, model.spec().clone(), EngineSettings::default()).unwrap().device();
    assert_eq!(start(Device::Auto), device());
    // Device selection does not check this kernel.
    plant(Some("wrong:append_latent"));
    assert_eq!([start(Device::Auto), start(device())], [Device::Cpu, device()]);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_draft_model_moves_when_its_gpu_fails() {
    let faults = ["nan:attention", "fail:attention", "lost:*"];
    let Some(run) = child("a_draft_model_moves_when_its_gpu_fails", faults.len()) else { return };
    let text = TextModel::open(&Checkpoint::open(&whole::fixture()).unwrap()).unwrap();
    let [reference, model] = [Device::Cpu, Device::Auto].map(|device| {
        let setup = DraftSetup { device, threads: 1, yields: Yields::Never, budget: None };
        DraftModel::open(&whole::fixture(), setup).unwrap()
    });
    let (notify, freed) = mpsc::channel();
    model.on_leave(move |_, bytes| _ = notify.send(bytes));
    let mut on_cpu = reference.drafter(&text.tokenizer, None).unwrap();
    let mut moving = model.drafter(&text.tokenizer, None).unwrap();
    let draft = |drafter: &mut Box<dyn Drafter>| {
        block_on(drafter.draft(DraftRequest { tokens: &[7, 8], verified: 2, count: 2, floor: 0.0 }))
    };
    assert_eq!(draft(&mut moving).len(), 2);
    plant(Some(faults[run]));
    assert!(draft(&mut moving).is_empty());
    let resumed = (0..3000).find_map(|_| {
        thread::sleep(Duration::from_millis(100));
        let drafts = draft(&mut moving);
        (!drafts.is_empty()).then_some(drafts)
    });
    assert_eq!(resumed, Some(draft(&mut on_cpu)));
    // A lost GPU has no memory to offer.
    let expected = (faults[run] != "lost:*").then(|| model.bytes());
    assert_eq!(freed.try_recv().ok(), expected);
}

/// Models, and the kernels that are broken under each in turn.
const KERNELS: &[(&str, &str)] = &[
    ("families/mixtral", "copy join select exact rms_norm add_norm append run combine activate"),
    ("families/mixtral", "norm_and_score route plan mix shortlist add_term add_terms"),
    (MXFP4, "packed gate_up quantize"),
    ("../fixture", "sliced"),
    ("families/deepseek-v3", "append_latent columns"),
    ("families/qwen3_5", "convolve delta_rule gated_norm combine"),
    ("families/qwen4-exp", "ngram_gate add_convolution read_streams write_streams apply"),
    ("families/deepseek-v4", "rotate_heads store_rows pool_groups score_groups top_groups stream_gates"),
    ("families/nemotron-h", "delta_rule gate_then_norm activate"),
    ("families/glm5-next", "layer_norm join_columns channel_decay"),
];

#[test]
fn a_fault_is_planted_in_every_kernel() {
    let files = fs::read_dir(path("../gpu/src/device")).unwrap();
    let text: String = files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let declared = text.split("#[cube(launch").skip(1).flat_map(|rest| rest.split_once("fn ")?.1.split('(').next());
    // The kernels for tensor cores have a fallback, and are tested with it. burn's are tested in tests/cuda.
    let planted = KERNELS.iter().flat_map(|(_, kernels)| kernels.split(' ')).chain(["mma", "packed_mma", "tiled"]);
    let planted = planted.chain(["run_mma", "run_split", "wide_mma", "widen_blocks", "widen_floats"]);
    assert_eq!(BTreeSet::from_iter(planted), BTreeSet::from_iter(declared));
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn finite_but_wrong_values_are_found_in_every_kernel() {
    let Some(_) = child("finite_but_wrong_values_are_found_in_every_kernel", 1) else { return };
    let mut missed = Vec::new();
    for (name, kernels) in KERNELS {
        let model = Checkpoint::open(&path(name)).unwrap();
        // CUDA uploads without a kernel.
        for kernel in kernels.split(' ').filter(|kernel| *kernel != "copy" || !matches!(device(), Device::Cuda(_))) {
            plant(None);
            let settings = EngineSettings { kv_tokens: 64, threads: 1, ..EngineSettings::default() };
            let engine = Engine::launch(device(), model.spec().clone(), settings).unwrap();
            // These names alone would select a module with further kernels.
            let module = if ["quantize", "route"].contains(&kernel) { format!("{kernel}.") } else { String::new() };
            plant(Some(&format!("wrong:{module}{kernel}")));
            let loaded = match kernel {
                "sliced" => block_on(engine.load_trunk_tensors(model.trunk().sliced(Precision::Q4).unwrap())),
                _ => block_on(engine.load_checkpoint(&model)),
            };
            let error = loaded.err().map(|error| error.to_string()).unwrap_or_default();
            println!("{kernel}: {error}");
            missed.extend(
                (!error.contains("differs from the CPU") && !error.contains("invalid values")).then_some(kernel),
            );
            block_on(engine.shut_down());
        }
    }
    assert_eq!(missed, [""; 0]);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn every_family_passes_in_each_format() {
    if gpu().is_none() {
        return;
    }
    let files = ["gguf", "quantized"].into_iter().flat_map(|folder| fs::read_dir(path(folder)).unwrap());
    let models = BTreeSet::from_iter(files.map(|file| file.unwrap().path()).filter(|it| !it.ends_with("README.md")));
    for (model, kv) in models.iter().zip(KvPrecision::ALL.into_iter().cycle()) {
        let settings = LocalSettings { engine: EngineSettings { kv, ..whole::one_thread() }, ..settings() };
        let note = open(model, &settings).map(|engine| engine.simpler_kernels());
        assert_eq!(note, Ok(None), "{}, {kv}", model.display());
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_report_says_what_works_and_what_does_not() {
    let Some(_) = child("a_report_says_what_works_and_what_does_not", 1) else { return };
    plant(Some("wrong:append_latent"));
    let start = |_, _| open("families/deepseek-v3", &settings());
    let report = DeviceReport::measure("1", device(), ExecutorKind::Tuned, 1, "a model", start);
    println!("{report}");
    assert!(report.error().unwrap().contains("the self-check failed"));
    assert_eq!(report.to_string().matches("FAILED").count(), 2);
    let json = serde_json::to_value(&report).unwrap();
    assert_eq!(json["faults"][1]["model"], "a test model (latent attention)");
    for case in ["MXFP4 expert, prefill", "IQ2_XXS expert, decode", "layer 0 recurrence, decode"] {
        let found = json["self_check"].as_array().unwrap().iter().find(|checked| checked["case"] == case).expect(case);
        assert!(found["error"].as_f64().unwrap() <= found["tolerance"].as_f64().unwrap());
    }

    // A failed check is an error, and so the command's exit code is 1, even if the measured model runs.
    let start = |_, tokens| open("../fixture", &LocalSettings { kv_tokens: Some(tokens), ..settings() });
    let report = DeviceReport::measure("1", device(), ExecutorKind::Tuned, 1, "a model", start);
    assert!(serde_json::to_value(&report).unwrap()["speed"].is_object(), "{report}");
    assert!(report.error().unwrap().starts_with(&format!("{} cannot run ", device())), "{report}");
}
