//! Published checkpoints on both executors against transformers. This needs the models and their references:
//!
//! ```sh
//! python model/scripts/published_reference.py ibm-granite/granite-3.1-1b-a400m-instruct /tmp/refs/granite.safetensors
//! python model/scripts/published_reference.py HuggingFaceTB/SmolLM2-135M-Instruct /tmp/refs/smollm2.safetensors
//! COEL_REFERENCES=/tmp/refs cargo test --release -p coel-model --test it published:: -- --ignored --nocapture
//! ```

use std::{env, fs, path::Path};

use coel_kernels::kv::KvPrecision;
use coel_model::{
    serve::{device_name::Device, options::EngineSettings, setup::ExecutorKind},
    tools::{
        eval::{WINDOW_TOKENS, eval_text_against},
        local::{
            LocalModel,
            settings::{LocalSettings, Purpose},
        },
    },
};
use coel_weights::checkpoint::Checkpoint;
use safetensors::SafeTensors;

use crate::{families::compare, whole};

/// The largest accepted error of a logit, relative to the largest logit.
const LOGIT_ERROR_MAX: f64 = 1e-4;

/// Opens the checkpoint that a reference was computed from.
fn checkpoint_of(reference: &Path) -> Checkpoint {
    let (_, header) = SafeTensors::read_metadata(&fs::read(reference).unwrap()).unwrap();
    let dir = header.metadata().as_ref().and_then(|metadata| metadata.get("checkpoint"));
    let dir = dir.unwrap_or_else(|| panic!("{} was not written by published_reference.py", reference.display()));
    Checkpoint::open(Path::new(dir)).unwrap()
}

#[test]
#[ignore = "needs downloaded models, and their references in the folder COEL_REFERENCES"]
fn both_executors_match_transformers() {
    let dir = env::var_os("COEL_REFERENCES").expect("COEL_REFERENCES names a folder of references");
    let mut references: Vec<_> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    references.sort();
    assert!(!references.is_empty(), "{} is empty", dir.display());
    for reference in references {
        let checkpoint = checkpoint_of(&reference);
        for executor in [ExecutorKind::Tuned, ExecutorKind::Burn] {
            let report = compare(&checkpoint, &reference, executor);
            println!(
                "{} on {executor}: logit error {:.1e}, {} of {} greedy tokens equal",
                reference.display(),
                report.max_rel_logit_error,
                report.greedy_equal,
                report.greedy_total
            );
            assert!(report.passed && report.greedy_total > 0 && report.max_rel_logit_error <= LOGIT_ERROR_MAX);
        }
    }
}

/// Attention on tensor cores may cost at most a few times what the F16 cache costs.
#[test]
#[ignore = "needs tensor cores or the CUDA mock, and a downloaded model in the folder COEL_TEST_MODEL"]
fn f16_attention_has_a_small_kl_divergence() {
    const TEXT_CHARS: usize = 2000;
    let dir = env::var_os("COEL_TEST_MODEL").expect("COEL_TEST_MODEL names a model's folder");
    let open = |device, kv| {
        let engine = EngineSettings { kv, ..EngineSettings::default() };
        let settings = LocalSettings { device, engine, kv_tokens: Some(2 * WINDOW_TOKENS), ..LocalSettings::default() };
        LocalModel::load(Path::new(&dir), &settings, Purpose::Any).unwrap()
    };
    let whole_text = fs::read_to_string(whole::fixture().join("golden/encyclopedia.txt")).unwrap();
    let text = tempfile::NamedTempFile::new().unwrap();
    fs::write(text.path(), String::from_iter(whole_text.chars().take(TEXT_CHARS))).unwrap();
    let exact = open(Device::Cpu, KvPrecision::F32);
    let [on_cpu, on_gpu] = [Device::Cpu, Device::Cuda(0)].map(|device| {
        let model = open(device, KvPrecision::F16);
        let class = model.engine.class();
        assert!(device == Device::Cpu || class.starts_with("cuda-sm"), "{class}");
        let report = eval_text_against(&model, &exact, text.path(), WINDOW_TOKENS).unwrap();
        println!("{class}: {report:?}");
        report.closeness.unwrap().kl_divergence
    });
    assert!(on_gpu < 4.0 * on_cpu);
}
