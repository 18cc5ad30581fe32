//! Sliced folders and random checkpoints of models without experts.

use std::{fs, path::Path};

use coel_model::{
    nn::batch::Want,
    serve::{block_on::block_on, device_name::Device},
    tools::{
        local::{
            LocalModel,
            settings::{LocalSettings, Purpose},
        },
        synth::SynthSpec,
    },
};
use coel_weights::{
    checkpoint::Checkpoint,
    config::ModelSpec,
    matrix::DType,
    slices::Precision,
    slicing::{SlicingError, slice_checkpoint},
};
use serde_json::json;

use crate::{families::family, synth};

fn logits(dir: &Path, precision: Precision) -> Vec<f32> {
    let settings =
        LocalSettings { device: Device::Cpu, trunk: precision, experts: precision, ..LocalSettings::default() };
    let model = LocalModel::load(dir, &settings, Purpose::Any).unwrap();
    let mut session = model.engine.open_session(8).unwrap();
    block_on(session.advance(&[5, 17, 300, 9], Want::All)).unwrap().logits
}

#[test]
fn a_sliced_dense_folder_matches_slicing_on_load() {
    for name in ["llama", "llama-tied"] {
        let out = tempfile::tempdir().unwrap();
        slice_checkpoint(&family(name), out.path(), |_, _| {}).unwrap();
        let [four, eight] = [Precision::Q4, Precision::Q8].map(|precision| {
            let found = logits(out.path(), precision);
            assert!(found == logits(&family(name), precision), "{name} at {precision}");
            found
        });
        assert!(four != eight, "{name}");
    }
}

#[test]
fn slices_are_not_mistaken_for_those_of_a_fine_tune_with_the_same_embeddings() {
    let [base, tuned, out] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let changes = json!({"architectures": ["LlamaForCausalLM"], "hidden_size": 64, "head_dim": 16,
        "intermediate_size": 32, "tie_word_embeddings": true});
    let config = synth::config(changes);
    synth::write_checkpoint(base.path(), &config, DType::BF16, 1);
    let spec = ModelSpec::parse(&config.to_string()).unwrap();
    let [same, other] = [1, 2].map(|seed| synth::weights(&spec, DType::BF16, seed));
    let tensors = same.iter().zip(&other).map(|(same, other)| if same.name.contains("q_proj") { other } else { same });
    synth::write_tensors(&tuned.path().join("model.safetensors"), tensors);
    fs::copy(base.path().join("config.json"), tuned.path().join("config.json")).unwrap();

    slice_checkpoint(base.path(), out.path(), |_, _| {}).unwrap();
    slice_checkpoint(base.path(), out.path(), |_, _| {}).unwrap();
    let error = slice_checkpoint(tuned.path(), out.path(), |_, _| {}).unwrap_err();
    assert!(matches!(error, SlicingError::Occupied { .. }), "{error}");
}

#[test]
fn random_checkpoints_can_be_dense() {
    let [exact, sliced] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let random = SynthSpec::new(&family("qwen2-windows").display().to_string(), Some(4), 3).unwrap();
    random.write(exact.path(), |_, _| {}).unwrap();
    random.write_sliced(sliced.path(), |_, _| {}).unwrap();
    let checkpoint = Checkpoint::open(exact.path()).unwrap();
    let windows: Vec<_> = checkpoint.spec().layers().iter().map(|layer| layer.cache.window()).collect();
    assert_eq!(windows, [None, Some(6), Some(6), Some(6)]);
    assert_eq!(random.weight_bytes(), checkpoint.tensors().data_bytes());
    for (name, _) in checkpoint.tensors().iter() {
        let (_, values) = checkpoint.tensors().floats(name).unwrap();
        assert_eq!(values.iter().all(|value| *value == 1.0), name.contains("norm"), "{name}");
    }
    assert!(logits(sliced.path(), Precision::Q8) == logits(exact.path(), Precision::Q8));
}
