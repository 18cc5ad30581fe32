//! Compares the bundled checkpoint's results with those of transformers, through the same evaluations that users run.
//!
//! `COEL_TEST_DEVICE` (default `cpu`) and `COEL_TEST_EXECUTOR` (default `tuned`) select the device and the executor.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
};

use coel_model::{
    serve::{device_name::Device, options::EngineSettings, setup::ExecutorKind},
    tools::{
        eval::{WINDOW_TOKENS, eval_qa, eval_reference, eval_text},
        local::{
            LocalModel,
            settings::{LocalSettings, Purpose},
        },
    },
};

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixture")
}

fn model() -> LocalModel {
    let device = env::var("COEL_TEST_DEVICE").map_or(Device::Cpu, |name| name.parse().unwrap());
    let executor = env::var("COEL_TEST_EXECUTOR").map_or(ExecutorKind::Tuned, |name| name.parse().unwrap());
    let engine = EngineSettings { executor, ..EngineSettings::default() };
    let settings = LocalSettings { device, engine, ..LocalSettings::default() };
    let model = LocalModel::load(&fixture(), &settings, Purpose::Any).expect("the bundled model opens");
    let class = model.engine.class();
    assert_eq!(class.starts_with("burn"), executor == ExecutorKind::Burn, "{class}");
    assert!(!matches!(device, Device::Cuda(_)) || class.ends_with("cuda"), "{device} was replaced by {class}");
    model
}

#[test]
fn logits_continuations_and_routes() {
    let report = eval_reference(&model(), &fixture().join("golden/reference.safetensors")).unwrap();
    println!("{report:?}");
    assert!(report.max_rel_logit_error <= 1e-4, "{report:?}");
    assert_eq!((report.greedy_equal, report.greedy_total), (320, 320), "{report:?}");
    assert_eq!((report.routes_equal, report.routes_total), (960, 960), "{report:?}");
    assert!(report.passed);
}

#[test]
fn perplexities() {
    let model = model();
    let expected = fs::read_to_string(fixture().join("golden/perplexity.json")).unwrap();
    let expected: BTreeMap<String, f64> = serde_json::from_str(&expected).unwrap();
    assert_eq!(expected.len(), 5);
    for (file, expected) in expected {
        let report = eval_text(&model, &fixture().join("golden").join(&file), WINDOW_TOKENS).unwrap();
        let error = (report.perplexity / expected - 1.0).abs();
        assert!(error <= 2e-3, "{file}: {report:?}, expected {expected}");
    }
}

#[test]
fn questions() {
    let report = eval_qa(&model(), &fixture().join("golden/qa.jsonl")).unwrap();
    assert_eq!(report.questions, 309);
    assert!(report.reference_equal.unwrap() >= 0.995 && report.passed, "{report:?}");
}
