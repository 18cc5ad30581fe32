//! N-gram tables stay in their files, at every precision and under any budget.

use std::fs;

use coel_common::inventory::Inventory;
use coel_model::{
    nn::batch::Want,
    serve::{block_on::block_on, device_name::Device, engine::Engine, error::EngineError, options::EngineSettings},
    tools::local::{
        LocalModel,
        settings::{LocalSettings, Purpose},
    },
};
use coel_weights::{
    checkpoint::Checkpoint,
    folder::ModelFolder,
    layout,
    layout::tables::table_layer,
    memory::WeightBytes,
    parts::parts,
    slices::{Precision, is_on_disk},
    tensors::Tensors,
};

use crate::{families::family, part_blobs::blob, stages::tokens, whole};

fn logits(engine: &Engine, salt: u32) -> Result<Vec<f32>, EngineError> {
    Ok(block_on(engine.open_session(40)?.advance(&tokens(40, salt), Want::Last))?.logits)
}

fn local(trunk: Precision) -> LocalModel {
    let settings =
        LocalSettings { trunk, device: Device::Cpu, engine: whole::one_thread(), ..LocalSettings::default() };
    LocalModel::load(&family("qwen4-exp"), &settings, Purpose::Any).unwrap()
}

#[test]
fn memory_accounting_excludes_ngram_tables() {
    let (folder, engine) = (ModelFolder::open(&family("qwen4-exp")).unwrap(), local(Precision::Exact).engine);
    let values: u64 =
        layout::trunk_tensors(folder.spec()).iter().map(|tensor| tensor.shape.iter().product::<usize>() as u64).sum();
    assert_eq!(folder.trunk(Precision::Exact).unwrap().iter().filter(|(name, _)| is_on_disk(name)).count(), 4);
    assert_eq!([engine.memory().trunk_bytes, Inventory::of(&folder).trunk.exact], [2 * values; 2]);
    assert_eq!(engine.footprint().trunk_bytes, values * folder.spec().dtype().size() as u64);
}

/// Loads the parts as a node does: the table's exact blobs are mapped, and the other parts are in memory.
#[test]
fn rows_are_read_from_blobs_as_they_are_needed() {
    let checkpoint = Checkpoint::open(&family("qwen4-exp")).unwrap();
    for precision in [Precision::Exact, Precision::Q8] {
        let (dir, mut trunk) = (tempfile::tempdir().unwrap(), Vec::new());
        let settings = EngineSettings { kv_tokens: 128, threads: 1, ..EngineSettings::default() };
        let engine = Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).unwrap();
        for part in parts(&checkpoint) {
            let (name, bytes) = (part.kind.to_string(), blob(&part, &checkpoint));
            if let Some(id) = part.expert() {
                block_on(engine.load_expert(id, WeightBytes::from(bytes))).unwrap();
            } else if table_layer(&name).is_some() {
                let path = dir.path().join(&name);
                fs::write(&path, bytes).unwrap();
                trunk.push(Tensors::parse_pieces(&[WeightBytes::map_sparsely(&path).unwrap()], &name).unwrap());
            } else {
                trunk.push(Tensors::parse(bytes.into(), &name).unwrap().sliced(precision).unwrap());
            }
        }
        block_on(engine.load_trunk_tensors(Tensors::merge(trunk).unwrap())).unwrap();
        let expected = local(precision).engine;
        assert!(logits(&engine, 1).unwrap() == logits(&expected, 1).unwrap(), "{precision}");

        // Windows does not truncate a mapped file.
        if cfg!(unix) {
            let shard = dir.path().join("table.1.2");
            let bytes = fs::read(&shard).unwrap();
            assert!(!engine.has_unreadable_trunk());
            fs::write(&shard, []).unwrap();
            let error = logits(&engine, 2).unwrap_err().to_string();
            assert!(error.contains("table.1.2"), "{error}");
            assert!(engine.has_unreadable_trunk());
            fs::write(&shard, vec![0; bytes.len()]).unwrap();
            fs::File::options().write(true).open(&shard).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            let error = logits(&engine, 2).unwrap_err().to_string();
            assert!(error.contains("table.1.2: the file changed"), "{error}");
        }
    }
}
