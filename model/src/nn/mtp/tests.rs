//! Compares the MTP layer's logits with llama.cpp's.

use std::path::Path;

use coel_kernels::{
    cpu::CpuKernels,
    images::{ImageSpan, ImageStyle},
};
use coel_weights::{checkpoint::Checkpoint, layout::ExpertId, memory::WeightBytes};

use super::*;
use crate::nn::{batch::Step, forward::ForwardContext, trunk::expert_weights};

/// The number of reference tokens that the main model computes.
const KNOWN: usize = 12;

/// The model's rows after its final norm.
fn final_rows(kernels: &mut dyn DynKernels, model: &Checkpoint, trunk: &Trunk, tokens: &[u32]) -> Vec<f32> {
    let cache = &mut KvCache::for_one_chunk(kernels, model.spec(), tokens.len());
    let mut context = ForwardContext { kernels, trunk, cache, gate_bias: None };
    let chunk = SequenceChunk { tokens: tokens.into(), past: 0, pages: vec![0], wanted: 1 };
    let (mut batch, mut step) = context.begin(vec![chunk]).unwrap();
    while step == Step::NeedExperts {
        let ids = (0..model.spec().num_experts() as u16).map(|index| ExpertId { layer: batch.layer(), index });
        let weights = ids.map(|id| expert_weights(model.spec(), id, &model.expert(id)).unwrap());
        let experts: Vec<_> = weights.map(|weights| context.kernels.expert(weights)).collect();
        let outputs =
            context.run_experts(&batch, |index| experts.get(usize::from(index)), true).outputs(context.kernels);
        step = context.resume(&mut batch, outputs).unwrap();
    }
    context.rows(&batch)
}

#[test]
fn stored_keys_and_drafts_both_use_the_rotary_positions_of_images() {
    let model = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/mtp/qwen3_5")).unwrap();
    let kernels: &mut dyn DynKernels = &mut CpuKernels::default();
    let trunk = Trunk::load(kernels, model.spec(), &model.trunk()).unwrap();
    let (spec, pool) =
        (MtpSpec::of(model.spec()).unwrap(), Pool { pages: 1, page_tokens: 16, precision: KvPrecision::F32 });
    let chunks = [SequenceChunk { tokens: (5..).take(KNOWN).collect(), past: 0, pages: vec![0], wanted: KNOWN }];
    let normed = final_rows(kernels, &model, &trunk, &chunks[0].tokens);
    let mut draft = |grids: [[usize; 2]; 2]| {
        let style = ImageStyle { mrope: Some([2, 1, 1]), ..ImageStyle::default() };
        let span = |grid| ImageSpan { start: 2, grid, key: [0; 32], first_row: 0 };
        let [stored, drafted] = grids.map(|grid| ImageLayout::new(style, vec![span(grid)]).unwrap());
        let mut mtp = Mtp::load(kernels, &trunk, &spec, model.mtp_tensors().unwrap(), pool).unwrap();
        mtp.follow(kernels, &trunk, &chunks, &[stored], normed.clone());
        mtp.propose(kernels, &trunk, CachedSequence { pages: &[0], images: &drafted }, KNOWN, 9, 1)
    };
    let expected = draft([[2, 4], [2, 4]]);
    assert_eq!(draft([[2, 4], [4, 2]]), expected, "text continues from the same position after both grids");
    assert_ne!(draft([[2, 4], [1, 8]]), expected);
    assert_ne!(draft([[4, 2], [2, 4]]), expected);
}

#[test]
fn mtp_logits_match_llama_cpp() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/mtp");
    let names = ["qwen3_5-moe", "qwen3_5", "qwen3-next", "glm4-moe", "glm4-moe-lite"];
    for (name, suffix) in names.into_iter().flat_map(|name| [(name, ""), (name, ".gguf")]) {
        let reference = WeightBytes::map(&root.join(name).join("mtp-reference.safetensors")).unwrap();
        let reference = Tensors::parse(reference, name).unwrap();
        let tokens: Vec<_> = reference.integers("input_ids").unwrap().1.into_iter().map(|id| id as u32).collect();
        let (shape, expected) = reference.floats("logits").unwrap();

        let model = Checkpoint::open(&root.join(format!("{name}{suffix}"))).unwrap();
        let kernels: &mut dyn DynKernels = &mut CpuKernels::default();
        let trunk = Trunk::load(kernels, model.spec(), &model.trunk()).unwrap();
        let (spec, pool) =
            (MtpSpec::of(model.spec()).unwrap(), Pool { pages: 4, page_tokens: 4, precision: KvPrecision::F32 });
        let mut mtp = Mtp::load(kernels, &trunk, &spec, model.mtp_tensors().unwrap(), pool).unwrap();
        let chunk = |past: usize, rows: usize| SequenceChunk {
            tokens: tokens[past..][..rows].into(),
            past,
            pages: vec![2, 0, 3, 1],
            wanted: rows,
        };
        let normed = final_rows(kernels, &model, &trunk, &tokens[..KNOWN]);
        mtp.follow(kernels, &trunk, &[chunk(0, 5), chunk(5, KNOWN - 5)], &[], normed);
        // The logits come from a second layer, which has only imported the first one's pages.
        let exported = mtp.export(kernels, &[2, 0, 3]).unwrap();
        let page_ends = [2, 0, 3].map(|page| mtp.rows.page_end(page).to_vec());
        let rows = mtp.rows;
        let mut mtp = Mtp::load(kernels, &trunk, &spec, model.mtp_tensors().unwrap(), pool).unwrap();
        let is_zero = |bytes: Vec<u8>| !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0);
        mtp.follow(kernels, &trunk, &[chunk(1, 3)], &[], page_ends.concat());
        assert!(is_zero(mtp.export(kernels, &[2]).unwrap()), "a partly written page is not exported");
        mtp.import(kernels, &[2], &[]).unwrap();
        assert!(is_zero(mtp.export(kernels, &[2]).unwrap()), "an import without bytes clears the page");
        mtp.import(kernels, &[2, 0, 3], &exported).unwrap();
        assert_eq!([2, 0, 3].map(|page| mtp.rows.page_end(page).to_vec()), page_ends);
        mtp.rows = rows;
        // The known positions are checked in reverse, so that each step attends only to rows that `follow` stored.
        let mut row = Vec::new();
        for position in (KNOWN..tokens.len()).chain((0..KNOWN).rev()) {
            let (chunk, expected) = (chunk(position, 1), &expected[position * shape[1]..][..shape[1]]);
            if position <= KNOWN {
                row = mtp.rows.before(&chunk.pages, position).to_vec();
            }
            let logits = mtp.step(kernels, &trunk, &chunk, &[], &mut row).unwrap();
            // About 100 times the error that the order of f32 additions causes.
            let tolerance = 2e-4 * expected.iter().fold(0.0, |most, logit| logit.abs().max(most));
            for (found, expected) in logits.iter().zip(expected) {
                assert!(
                    (found - expected).abs() < tolerance,
                    "{name}{suffix} at {position}: {found}, expected {expected}"
                );
            }
        }
    }
}
