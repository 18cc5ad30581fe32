//! Tests moving experts between memory and disk while the engine serves, and the memory accounting during the moves.

use coel_model::{
    nn::batch::Want,
    offload::trained::PredictorMode,
    serve::{block_on::block_on, device_name::Device, engine::Engine, options::EngineSettings},
};
use coel_weights::{checkpoint::Checkpoint, memory::WeightBytes, tensors::Tensors};

use crate::whole::{checkpoint, loaded_engine};

/// The largest disk cache buffer of one expert of the bundled model: three page-aligned runs.
const EXPERT: u64 = 3 * (96 * 256 * 2 + 2 * 4096);

fn start(checkpoint: &Checkpoint) -> Engine {
    let settings = EngineSettings { kv_tokens: 256, predictor: PredictorMode::Lookahead, ..EngineSettings::default() };
    loaded_engine(Device::Cpu, checkpoint, settings)
}

fn logits(engine: &Engine) -> Vec<f32> {
    let mut session = engine.open_session(64).unwrap();
    let prompt: Vec<u32> = (5..45).collect();
    block_on(session.advance(&prompt, Want::Last)).unwrap().logits
}

#[test]
fn moving_experts_to_disk_and_back_is_bit_exact() {
    let checkpoint = checkpoint();
    let engine = start(&checkpoint);
    let expected = logits(&engine);
    let all: Vec<_> = checkpoint.spec().experts().collect();
    let loaded = engine.memory();
    assert_eq!((loaded.disk_cache_bytes_reserved, engine.offload_stats().on_disk), (0, 0));

    // Experts move to disk one by one, and their memory goes to the disk cache.
    block_on(engine.set_disk_cache_bytes(8 * EXPERT)).unwrap();
    assert_eq!(engine.memory().disk_cache_bytes_reserved, 0, "nothing is on disk yet");
    for (index, id) in all.iter().enumerate() {
        block_on(engine.load_expert_tensors_on_disk(*id, checkpoint.expert(*id))).unwrap();
        if index % 36 == 0 {
            assert!(logits(&engine) == expected, "with {} on disk", index + 1);
        }
    }
    let on_disk = engine.memory();
    assert_eq!((on_disk.expert_bytes, on_disk.disk_cache_bytes_reserved), (0, 8 * EXPERT));
    assert_eq!((engine.held().len(), engine.offload_stats().on_disk), (all.len(), all.len()));
    let misses = engine.offload_stats().misses;
    assert!(logits(&engine) == expected && engine.offload_stats().misses > misses);
    assert!(engine.offload_stats().bytes_in_memory <= 8 * EXPERT);

    // The cache grows into a larger budget, and frees memory under a smaller one.
    block_on(engine.set_disk_cache_bytes(40 * EXPERT)).unwrap();
    assert!(logits(&engine) == expected);
    assert!(engine.offload_stats().bytes_in_memory > 8 * EXPERT);
    block_on(engine.set_disk_cache_bytes(2 * EXPERT)).unwrap();
    assert!(engine.offload_stats().bytes_in_memory <= 2 * EXPERT, "no expert is needed now");
    assert!(logits(&engine) == expected);

    // Experts move back to memory.
    for id in &all {
        block_on(engine.load_expert_tensors(*id, checkpoint.expert(*id))).unwrap();
    }
    block_on(engine.set_disk_cache_bytes(0)).unwrap();
    assert_eq!(engine.memory(), loaded);
    assert_eq!(engine.offload_stats().bytes_in_memory, 0);
    let misses = engine.offload_stats().misses;
    assert!(logits(&engine) == expected && engine.offload_stats().misses == misses);
}

#[test]
fn tensors_are_read_from_pieces_of_a_file() {
    let checkpoint = checkpoint();
    let file = WeightBytes::map(&checkpoint.weight_files()[0]).unwrap();
    let id = checkpoint.spec().experts().last().unwrap();
    // Split the file at the boundary between two tensors.
    let cut = checkpoint.expert(id).iter().map(|(_, view)| view.offset as usize).max().unwrap();
    let pieces = |cut: usize| [file.slice(0..cut).unwrap(), file.slice(cut..file.len()).unwrap()];
    let lying = Tensors::parse_pieces(&pieces(cut), "pieces").unwrap();
    assert_eq!(lying.len(), checkpoint.tensors().len());
    for ((name, a), (_, b)) in checkpoint.tensors().iter().zip(lying.iter()) {
        assert_eq!(a.bytes.as_slice(), b.bytes.as_slice(), "{name}");
        assert!(b.bytes.place().is_some() && a.offset == b.offset, "{name}");
    }
    let torn = Tensors::parse_pieces(&pieces(cut + 1), "pieces").unwrap_err().to_string();
    assert!(torn.contains("extends outside"), "{torn}");
    let short = Tensors::parse_pieces(&pieces(cut)[..1], "pieces").unwrap_err().to_string();
    assert!(short.contains("truncated"), "{short}");
}
