//! Two GPUs in one process: `cuda:0` and `cuda:1` if there are two, as on the CUDA mock, or else two software Vulkan
//! devices.

mod lavapipe;

use std::{
    env,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    process::Command,
    thread,
};

use coel_kernels::{
    DeviceWork, Gated,
    kv::{CacheShape, KvPrecision},
};
use coel_model::{
    nn::batch::Want,
    serve::{
        block_on::block_on,
        device_name::Device,
        drivers::{memory, open_kernels},
        engine::Engine,
        lineage::Lineage,
        options::EngineSettings,
        setup::ExecutorKind,
    },
};
use coel_weights::{
    checkpoint::Checkpoint,
    matrix::{DType, Matrix},
    slices::Weight,
};

use crate::whole::{self, loaded_engine};

/// Set in a child process that has two software devices.
const IS_CHILD: &str = "COEL_TEST_HAS_TWO_LAVAPIPES";

/// Returns two devices. If this process lacks them, runs `test` in a child process that has two, and returns `None`. A
/// child is needed because Vulkan lists its drivers only once per process.
fn two_devices(test: &str) -> Option<[Device; 2]> {
    if env::var_os(IS_CHILD).is_some() {
        return Some([0, 1].map(Device::Vulkan));
    }
    if coel_gpu::cuda::probe(1).is_ok() {
        return Some([0, 1].map(Device::Cuda));
    }
    let folder = tempfile::tempdir().unwrap();
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", &format!("several_gpus::{test}")]).envs(lavapipe::twice(folder.path())?).env(IS_CHILD, "1");
    let output = child.output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}{stderr}");
    None
}

fn start(model: &Checkpoint, device: Device, layers: Range<usize>) -> Engine {
    let settings = EngineSettings { layers: Some(layers), kv_tokens: 64, threads: 1, ..EngineSettings::default() };
    loaded_engine(device, model, settings)
}

/// The logits after a prompt and after one more token.
fn logits(chain: &[Engine], request: u32) -> Vec<f32> {
    let mut sessions: Vec<_> = chain.iter().map(|engine| engine.open_stage(8, request.into()).unwrap()).collect();
    let mut logits = Vec::new();
    for (position, tokens) in [(0, &[5 + request, 17, 300][..]), (3, &[9])] {
        let (mut rows, mut lineage) = (None, Lineage::TOKENS);
        for session in &mut sessions {
            let ran = block_on(session.run(position, tokens, rows.take(), lineage, Want::Last)).unwrap();
            logits.extend(ran.advanced.logits);
            (rows, lineage) = (Some(ran.rows), ran.lineage);
        }
    }
    logits
}

#[test]
fn a_chain_over_two_gpus_has_the_bits_of_one_and_returns_its_memory() {
    let Some(devices) = two_devices("a_chain_over_two_gpus_has_the_bits_of_one_and_returns_its_memory") else { return };
    let model = Checkpoint::open(&whole::fixture()).unwrap();
    let layers = model.spec().layers().len();
    // Free memory is reproducible only on the CUDA mock, and only while no other test uses it.
    let free = || devices.map(|device| env::var_os("MOCK_CUDA_HOME").map(|_| memory(device).unwrap().free));
    let at_first = free();

    let one = [start(&model, devices[0], 0..layers)];
    let expected = [0, 1].map(|request| logits(&one, request));
    assert!(expected[0].len() == 2 * model.spec().vocab_size() && expected[0] != expected[1]);
    block_on(one[0].shut_down());

    // The first device is used again, for other layers, while the handle of its former engine still exists.
    let chain = [start(&model, devices[1], 0..2), start(&model, devices[0], 2..layers)];
    let found = thread::scope(|scope| {
        let chain = &chain;
        [0, 1].map(|request| scope.spawn(move || logits(chain, request))).map(|request| request.join().unwrap())
    });
    assert!(found == expected);

    let in_use = free();
    assert!((0..2).all(|index| at_first[index].is_none() || in_use[index] < at_first[index]), "{in_use:?}");
    chain.iter().for_each(|engine| block_on(engine.shut_down()));
    assert_eq!(free(), at_first);
}

#[test]
fn a_gpu_refuses_the_handles_of_another_and_goes_on() {
    let Some([first, second]) = two_devices("a_gpu_refuses_the_handles_of_another_and_goes_on") else { return };
    refuses(first, second, ExecutorKind::Tuned);
    refuses(Device::Cpu, second, ExecutorKind::Tuned);
    refuses(first, Device::Cpu, ExecutorKind::Tuned);
    if matches!(first, Device::Cuda(_)) {
        refuses(first, second, ExecutorKind::Burn);
    }
}

/// Checks that the kernels of `user` refuse each kind of handle created by the kernels of `owner`.
fn refuses(owner: Device, user: Device, executor: ExecutorKind) {
    const WIDTH: usize = 32;
    let [theirs, mut kernels] = [owner, user].map(|device| open_kernels(device, executor, 1).unwrap());
    let weight = || Weight::from(Matrix::new(vec![0; 4 * WIDTH * WIDTH].into(), DType::F32, WIDTH, WIDTH).unwrap());
    let [foreign, own] = [&theirs, &kernels].map(|kernels| kernels.upload(vec![1.0; WIDTH], WIDTH));
    let (matrix, vector) = (theirs.matrix(weight()), theirs.vector(vec![1.0; WIDTH]));
    let expert = theirs.expert(Gated { gate: weight(), up: weight(), down: weight() });
    let precision = KvPrecision::F32;
    let shape = CacheShape { layers: 1, pages: 1, page_tokens: 16, heads: 1, kv_heads: 1, head_dim: WIDTH, precision };
    let cache = theirs.cache(shape);

    let refused = |what: &str, call: &mut dyn FnMut()| {
        let message = catch_unwind(AssertUnwindSafe(call)).expect_err(what).downcast::<String>().unwrap();
        assert_eq!(*message, format!("cannot use {what} of {owner} on {user}"));
    };
    refused("rows", &mut || drop(kernels.download(foreign.clone())));
    refused("a matrix", &mut || drop(kernels.linear(&own, &matrix, None)));
    refused("a vector", &mut || drop(kernels.rms_norm(&own, &vector, 1e-6)));
    refused("an expert", &mut || drop(kernels.experts(&own, &[DeviceWork { expert: &expert, rows: &[0] }])));
    refused("an expert", &mut || drop(kernels.expert_weights(&expert)));
    refused("a KV cache", &mut || drop(kernels.attention(own.clone(), &cache, 0, None, &[])));
    if let Some(routing) = kernels.routing() {
        refused("rows", &mut || drop(routing.read(&[&own, &foreign])));
        refused("rows", &mut || drop(routing.shortlist(&foreign, 1)));
    }
    assert_eq!(kernels.download(own), [1.0; WIDTH]);
}
