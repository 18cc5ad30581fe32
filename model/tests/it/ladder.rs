//! Tests one engine with weights from several GGUF quantizations of the same model. Each file is a *rung* of the
//! model's precision ladder.

use std::assert_matches;

use bytes::BytesMut;
use coel_common::{codec::RowFormat, router::Route, sums::SumStep};
use coel_model::{
    nn::{batch::Want, expert_call::ExpertCall},
    offload::trained::PredictorMode,
    serve::{
        block_on::block_on, device_name::Device, engine::Engine, error::EngineError, options::EngineSettings,
        setup::ExecutorKind,
    },
};
use coel_weights::{
    checkpoint::Checkpoint,
    layout::ExpertId,
    packed::Encoding,
    slices::Precision::{self, Exact, Q4, Q8},
    tensors::Tensors,
};
use tempfile::TempDir;

use crate::{
    gpu,
    support::{rng, rows},
    whole::checkpoint,
};

/// The bundled model as a GGUF file in `dir`.
pub fn rung(dir: &TempDir, encoding: Option<Encoding>) -> Checkpoint {
    let file = dir.path().join(format!("{}.gguf", encoding.map_or("BF16".into(), |encoding| encoding.to_string())));
    checkpoint().to_gguf(|_, _| encoding).unwrap().write(&file).unwrap();
    Checkpoint::open(&file).unwrap()
}

fn start(file: &Checkpoint) -> Engine {
    let settings = EngineSettings {
        kv_tokens: 256,
        page_tokens: 16,
        disk_cache_bytes: 1 << 20,
        predictor: PredictorMode::Lookahead,
        ..Default::default()
    };
    Engine::launch(Device::Cpu, file.spec().clone(), settings).unwrap()
}

fn load(engine: &Engine, id: ExpertId, tensors: Tensors, is_paged: bool) {
    match is_paged {
        true => block_on(engine.load_expert_tensors_on_disk(id, tensors)).unwrap(),
        false => block_on(engine.load_expert_tensors(id, tensors)).unwrap(),
    }
}

#[test]
fn rungs_are_swapped_paged_and_reported_under_their_labels() {
    let dir = tempfile::tempdir().unwrap();
    let rungs = [Some(Encoding::Q4_0), Some(Encoding::Q8_0), None].map(|encoding| rung(&dir, encoding));
    let expert = |id, at: Precision| rungs[at as usize].expert(id).labelled(at);
    let ids = || rungs[0].spec().experts();
    let prompt: Vec<u32> = (100..120).collect();
    let run = |engine: &Engine| block_on(engine.open_session(32).unwrap().advance(&prompt, Want::Last)).unwrap();

    let engine = start(&rungs[0]);
    block_on(engine.load_trunk_tensors(rungs[0].trunk().labelled(Q4))).unwrap();
    ids().for_each(|id| load(&engine, id, expert(id, Q4), false));
    assert_eq!(Vec::from_iter(run(&engine).precisions), [Q4]);
    assert_eq!(run(&engine).cached_tokens, 16);

    let slot = |id: ExpertId| Precision::ALL[usize::from(id.index) % 3];
    ids().for_each(|id| load(&engine, id, expert(id, slot(id)), id.index < 12));
    assert!(engine.held().into_iter().eq(ids().map(|id| (id, slot(id)))));
    assert_eq!(engine.held_bytes(), ids().map(|id| expert(id, slot(id)).data_bytes()).sum::<u64>());
    let mixed = run(&engine);
    assert_eq!((mixed.cached_tokens, Vec::from_iter(mixed.precisions)), (0, vec![Q4, Q8, Exact]));

    block_on(engine.unload_trunk()).unwrap();
    block_on(engine.load_trunk_tensors(rungs[1].trunk().labelled(Q8))).unwrap();
    // Results do not depend on which file supplied the spec, on labels, on paging, or on previously loaded weights.
    let plain = start(&rungs[2]);
    block_on(plain.load_trunk_tensors(rungs[1].trunk())).unwrap();
    ids().for_each(|id| load(&plain, id, rungs[slot(id) as usize].expert(id), false));
    let raised = run(&engine).logits;
    assert!(raised == run(&plain).logits && raised != mixed.logits);

    // A new rung can reuse another's precision label, and must still invalidate the prefix cache.
    let id = ExpertId { layer: 0, index: 0 };
    load(&engine, id, expert(id, Q8).labelled(slot(id)), false);
    assert_eq!(run(&engine).cached_tokens, 0);
}

#[test]
fn an_expert_takes_int8_rows_only_if_they_change_no_result() {
    let dir = tempfile::tempdir().unwrap();
    let [packed, floats] = [Some(Encoding::Q4_0), None].map(|encoding| rung(&dir, encoding));
    let hidden = packed.spec().hidden_size();
    let id = ExpertId { layer: 0, index: 0 };
    let row = rows(1, hidden, &mut rng(1));
    let call = |engine: &Engine, format: RowFormat| {
        let mut bytes = BytesMut::new();
        format.encode(&row, hidden, &mut bytes);
        let (rows, routes) = (format.decode(&bytes, 1, hidden).unwrap(), vec![vec![Route { expert: 0, weight: 1.0 }]]);
        let call = ExpertCall { layer: 0, hidden, rows, routes, steps: vec![SumStep::below(&row)] };
        block_on(engine.sum_experts(call, format)).map(|summed| summed.sums)
    };
    let engine = start(&packed);
    for (label, is_paged) in [(Q8, false), (Q8, true), (Exact, false), (Exact, true)] {
        load(&engine, id, packed.expert(id).labelled(label), is_paged);
        assert_eq!(call(&engine, RowFormat::Quantized).unwrap(), call(&engine, RowFormat::F32).unwrap());
        load(&engine, id, floats.expert(id).labelled(label), is_paged);
        assert_matches!(call(&engine, RowFormat::Quantized), Err(EngineError::RowsWanted(_)));
    }
    if gpu::gpu().is_some() {
        let settings = EngineSettings { kv_tokens: 256, ..Default::default() };
        let on_gpu = Engine::launch(gpu::device(), packed.spec().clone(), settings).unwrap();
        load(&on_gpu, id, packed.expert(id), false);
        assert_eq!(call(&on_gpu, RowFormat::Quantized).unwrap(), call(&on_gpu, RowFormat::F32).unwrap());
    }
    let settings = EngineSettings { executor: ExecutorKind::Burn, kv_tokens: 256, ..Default::default() };
    let burn = Engine::launch(Device::Cpu, packed.spec().clone(), settings).unwrap();
    load(&burn, id, packed.expert(id), false);
    assert!(matches!(call(&burn, RowFormat::Quantized), Err(EngineError::RowsWanted(_))), "it does not round inputs");
}
