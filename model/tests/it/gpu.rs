//! The bundled model on a GPU, in hardware or software, against the reference and the CPU. The tests of the
//! kernels themselves are in `model/gpu`.

use std::fs;

use coel_model::{
    kernels::routing::QueueCounts,
    nn::batch::Want,
    serve::{
        device::Device,
        engine::{Engine, block_on},
    },
    tools::{
        eval::eval_reference,
        generate::{LocalModel, LocalOptions},
    },
    weights::slices::Precision,
};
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
fn the_bundled_model_answers_as_the_reference() {
    if gpu().is_none() {
        return;
    }
    let model = LocalModel::open(&whole::fixture(), device()).unwrap();
    assert!(model.engine.class() == gpu().unwrap().class());
    let report = eval_reference(&model, reference_file(6).path()).unwrap();
    assert!(report.max_rel_logit_error <= 1e-4, "{report:?}");
    assert_eq!((report.greedy_equal, report.greedy_total), (30, 30), "{report:?}");
    assert_eq!((report.routes_equal, report.routes_total), (960, 960), "{report:?}");
}

#[test]
fn windows_and_yarn_are_those_of_the_reference() {
    if gpu().is_none() {
        return;
    }
    for name in ["mixtral-window", "qwen2-moe-windows"] {
        let dir = families::family(name);
        let model = LocalModel::open(&dir, device()).unwrap();
        let report = eval_reference(&model, &dir.join("reference.safetensors")).unwrap();
        assert!(report.max_rel_logit_error <= 1e-4 && report.passed, "{name}: {report:?}");
    }
}

#[test]
fn slices_mean_what_they_mean_to_the_cpu() {
    if gpu().is_none() {
        return;
    }
    let logits = |device, trunk, experts| {
        let options = LocalOptions { device, trunk, experts, ..LocalOptions::default() };
        let model = LocalModel::open_with(&whole::fixture(), &options).unwrap();
        let mut session = model.engine.open_session(8).unwrap();
        block_on(session.advance(&[5, 17, 300, 4000, 9], Want::All)).unwrap().logits
    };
    let squares = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| f64::from(a - b).powi(2)).sum::<f64>();
    let exact = logits(Device::Cpu, Precision::Exact, Precision::Exact);
    for (trunk, experts) in [(Precision::Q8, Precision::Q4), (Precision::Q8, Precision::Q8)] {
        let [cpu, gpu] = [Device::Cpu, device()].map(|device| logits(device, trunk, experts));
        let (between, lost) = (squares(&cpu, &gpu), squares(&cpu, &exact));
        assert!(between < 0.01 * lost, "{trunk} {experts}: {between:e} apart, {lost:e} lost");
    }
}

/// What the device is asked for to decode a token, once its tables are there.
pub fn counts_of_a_token(engine: &Engine) -> QueueCounts {
    let mut session = engine.open_session(2).unwrap();
    let [before, after] = [5, 17].map(|token| {
        block_on(session.advance(&[token], Want::Last)).unwrap();
        engine.activity().device
    });
    after - before
}

#[test]
fn a_token_takes_twelve_launches_a_layer_and_one_round_trip() {
    if gpu().is_none() {
        return;
    }
    let [q4, _, exact] = Precision::ALL;
    // A shared expert of another precision takes two launches of its own.
    let bundled = [(q4, q4, 12), (exact, exact, 12), (exact, q4, 14)].map(|case| (whole::fixture(), case));
    let others = ["qwen3-moe", "olmoe", "mixtral"].map(|name| (families::family(name), (exact, exact, 12)));
    for (dir, (trunk, experts, of_layer)) in bundled.into_iter().chain(others) {
        let options = LocalOptions { device: device(), trunk, experts, ..LocalOptions::default() };
        let engine = LocalModel::open_with(&dir, &options).unwrap().engine;
        let sparse = engine.config().sparse_layers().count() as u64;
        let dense = engine.config().num_hidden_layers as u64 - sparse;
        // Beside the layers: the first norm and the head. Uploads: the token's row, its pages, its angles.
        let expected = QueueCounts { launches: of_layer * sparse + 10 * dense + 2, uploads: 3 + dense, round_trips: 1 };
        assert_eq!(counts_of_a_token(&engine), expected, "{} {trunk} {experts}", dir.display());
    }
}

#[test]
fn layers_that_stay_on_the_device_have_the_bits_and_routes_of_those_that_the_host_adds_up() {
    let Some(kernels) = gpu() else { return };
    let mut stepwise = whole::Whole::with_pages(kernels, &whole::checkpoint(), 32);
    let engine = LocalModel::open(&whole::fixture(), device()).unwrap().engine;
    let (mut solo, mut session) = (stepwise.solo(12), engine.open_session(12).unwrap());
    for tokens in [&[5, 17, 300, 4000, 9, 5, 5, 5, 77, 5, 5][..], &[42]] {
        let mut routes = Vec::new();
        let logits = stepwise.advance(&mut solo, tokens, Want::Last, |call| routes.push(call.routes.clone()));
        let (advanced, watched) = block_on(session.advance_watched(tokens, Want::Last)).unwrap();
        assert!(advanced.logits == logits && watched == routes);
        assert_eq!(advanced.pairs_here, routes.iter().flatten().flatten().count() as u64);
    }
}
