//! Runs single layers and experts on a device and on the CPU, and compares the results.
//!
//! Inputs are random. The CPU starts each block from the device's rows and follows the device's routes, so differences
//! do not accumulate, and a near-tie in a router changes nothing after it.

use std::{collections::BTreeSet, ops::Range};

use coel_common::{
    PAGE_TOKENS,
    sums::{ExpertSums, SumStep},
};
use coel_kernels::{
    DeviceWork, DynKernels, Gated,
    kv::{CacheShape, KvPrecision, Span},
    low_rank::{LowRank, Term},
    routing::summing::RowWeight,
};
use coel_weights::{
    config::ModelSpec,
    layout::{Role, layer_tensors},
    matrix::{DType, Matrix},
    slices::{GROUP, Precision, Weight},
    tensors::Tensors,
};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

pub(crate) use self::score::{Comparison, Findings};
use self::{
    layer::LayerTrial,
    score::{Scores, tolerance},
};
use crate::nn::{
    forward::KvCache,
    trunk::{Trunk, needed_tensors},
};

mod layer;
mod score;

/// The kernels under test and the reference, in this order.
pub(crate) type Both<'a> = [&'a mut dyn DynKernels; 2];

fn has_tensor_cores(kernels: &mut dyn DynKernels) -> bool {
    kernels.routing().is_some_and(|routing| routing.variant().tensor_cores)
}

fn has_f16_attention(kernels: &mut dyn DynKernels) -> bool {
    kernels.routing().is_some_and(|routing| routing.variant().f16_attention)
}

/// The name and the rows of a batch for each matmul kernel. A prefill fills one tile and part of the next.
fn phases(kernels: &mut dyn DynKernels) -> &'static [(&'static str, usize)] {
    if has_tensor_cores(kernels) || has_f16_attention(kernels) {
        &[("prefill", 35), ("small batch", 8), ("decode", 1)]
    } else {
        &[("prefill", 11), ("decode", 1)]
    }
}

/// `count` uniform random values between `-most` and `most`.
fn noise(rng: &mut ChaCha8Rng, count: usize, most: f32) -> Vec<f32> {
    (0..count).map(|_| most * (2.0 * rng.random::<f32>() - 1.0)).collect()
}

/// A random matrix that keeps the magnitude of its input.
fn random_matrix(rng: &mut ChaCha8Rng, rows: usize, cols: usize) -> Matrix {
    let values = noise(rng, rows * cols, (3.0 / cols as f32).sqrt());
    let bytes = Vec::from_iter(values.into_iter().flat_map(f32::to_le_bytes));
    Matrix::new(bytes.into(), DType::F32, rows, cols).expect("whole rows")
}

/// The stored type and shape of a tensor.
pub(crate) fn stored_form(tensors: &Tensors, name: &str) -> String {
    let view = tensors.get(name).map(|view| (view.element, view.refine.is_some(), &view.shape));
    format!("{view:?} {:?}", tensors.encoding(name))
}

/// Layers that together have each kind of layer in `range`, with each type of each of its tensors. Layers are of one
/// kind if their caches, rotary widths, activations and tensor shapes are equal. The last layer is always included.
pub(crate) fn representatives(spec: &ModelSpec, range: Range<usize>, tensors: &Tensors) -> Vec<usize> {
    let mut seen = BTreeSet::new();
    let mut chosen = Vec::new();
    for layer in range.rev() {
        let listed = layer_tensors(spec, layer);
        let shapes = Vec::from_iter(listed.iter().map(|(role, tensor)| (*role, tensor.shape.clone())));
        let layer_spec = &spec.layers()[layer];
        let rotary_width = layer_spec.rotary().map(|(_, width)| width);
        let kind = (layer_spec.cache, rotary_width, format!("{:?}", layer_spec.activation), shapes);
        let seen_before = seen.len();
        seen.extend(listed.iter().map(|(role, tensor)| (kind.clone(), *role, stored_form(tensors, &tensor.name))));
        if seen.len() > seen_before {
            chosen.push(layer);
        }
    }
    chosen
}

/// Compares `layer` of the device's `trunk`, which was loaded from `tensors`, and the output head if that comes next.
pub(crate) fn layer(both: Both<'_>, trunk: &Trunk, tensors: &Tensors, layer: usize, kv: KvPrecision) -> Findings {
    let [device, cpu] = both;
    // A layer ends with the next one's norm, so the reference trunk includes the next layer.
    let end = trunk.range().end.min(layer + 2);
    // A layer that depends on earlier ones cannot be the first of a trunk, so move the start back until one loads.
    let reference = (trunk.range().start..=layer).rev().find_map(|first| {
        let tensors = tensors.select(needed_tensors(&trunk.spec, first..end).iter().map(|it| it.name.as_str()));
        let rounds = tensors.is_packed() || tensors.precision() != Precision::Exact || kv == KvPrecision::Q8;
        let loaded = Trunk::load_range(cpu, &trunk.spec, first..end, &tensors).ok()?;
        Some((loaded, tolerance(rounds)))
    });
    let Some((reference, tolerance)) = reference else { return Findings::default() };
    Findings::of(&mut |rng, scores| {
        LayerTrial::run([&mut *device, &mut *cpu], [trunk, &reference], layer, kv, tolerance, rng, scores)
    })
}

/// Compares the choices of a layer's indexer, if it has one, among random keys. In the layer's output, a slightly wrong
/// choice would pass for a near-tie.
fn indexer(
    both: Both<'_>,
    spec: &ModelSpec,
    layer: usize,
    precision: KvPrecision,
    rng: &mut ChaCha8Rng,
    scores: &mut Scores,
) -> Option<()> {
    const ROWS: usize = 4;
    let Some(indexer) = spec.layers()[layer].indexer() else { return Some(()) };
    // With this many groups to choose, an error in the scores changes nearly every row's choice.
    let count = indexer.top_k.clamp(128, 2048);
    let head_dim = indexer.keys.width;
    let ratio = indexer.keys.block;
    let groups = 4 * count;
    let pages = Vec::from_iter(0..groups.div_ceil(PAGE_TOKENS) as u32);
    let shape = CacheShape {
        layers: 1,
        pages: pages.len(),
        page_tokens: PAGE_TOKENS,
        heads: 1,
        kv_heads: 1,
        head_dim,
        precision,
    };
    let is_weighted = layer_tensors(spec, layer).iter().any(|(role, _)| *role == Role::IndexWeights);
    let inputs = [(groups, head_dim), (ROWS, indexer.heads * head_dim), (ROWS, indexer.heads)];
    let inputs = inputs.map(|(rows, width)| (noise(rng, rows * width, 1.0), width));
    let [found, expected] = both.map(|kernels| {
        let [keys, q, weights] = inputs.clone().map(|(values, width)| kernels.upload(values, width));
        let mut cache = kernels.latent_cache(shape);
        kernels.store_rows(&mut cache, 0, &[Span { rows: groups, past: 0, pages: &pages }], &keys, None);
        let spans = [Span { rows: ROWS, past: groups * ratio - ROWS, pages: &pages }];
        let chosen = kernels.top_groups(&q, is_weighted.then_some(&weights), &cache, 0, &spans, ratio, count);
        kernels.download(chosen)
    });
    let case = scores.case(format!("layer {layer} indexer"), tolerance(false)).choosing(true);
    for (found_row, expected_row) in found.chunks(count).zip(expected.chunks(count)) {
        case.add(f32::from(found_row != expected_row))?;
    }
    Some(())
}

/// Checks that rows of f16 attention have the same bits in a prefill and alone. That relies on how tensor cores add
/// zeros, which NVIDIA does not specify. `pages` of `cache` must hold more than one run of random rows.
fn batch_invariance(
    device: &mut dyn DynKernels,
    cache: &KvCache,
    layer: usize,
    pages: &[u32],
    rng: &mut ChaCha8Rng,
    scores: &mut Scores,
) -> Option<()> {
    // The prefill crosses the end of a run.
    const PAST: usize = 243;
    const ROWS: usize = 24;
    const DECODED: [usize; 4] = [0, 9, 13, 18];
    let Some((cache, shape, slot)) = cache.last_keys_and_values() else { return Some(()) };
    let width = shape.heads * shape.head_dim;
    let q = device.upload(noise(rng, ROWS * width, 4.0), width);
    let ranges = DECODED.map(|row| (row, 1));
    let decoded_q = device.select(&q, &ranges);
    let prefill = device.attention(q, cache, slot, None, &[Span { rows: ROWS, past: PAST, pages }]);
    let prefill = device.select(&prefill, &ranges);
    let spans = DECODED.map(|row| Span { rows: 1, past: PAST + row, pages });
    let decoded = device.attention(decoded_q, cache, slot, None, &spans);
    let differs = device.download(prefill) != device.download(decoded);
    scores.case(format!("layer {layer} attention, decode against prefill"), 0.0).add(f32::from(differs))
}

/// Compares a routed expert.
pub(crate) fn expert(mut both: Both<'_>, weights: &Gated<Weight>) -> Findings {
    let name = |weight: &Weight| weight.encoding().map_or_else(|| weight.precision().to_string(), |it| it.to_string());
    let mut names = weights.each().map(name).to_vec();
    names.dedup();
    let rounds = weights.each().iter().any(|it| it.encoding().is_some() || it.precision() != Precision::Exact);
    let experts = both.each_ref().map(|kernels| kernels.expert(weights.clone()));
    let width = weights.up.cols();
    Findings::of(&mut |rng, scores| {
        phases(both[0]).iter().try_for_each(|(phase, count)| {
            let x = noise(rng, count * width, 1.0);
            let rows = Vec::from_iter((0..*count as u32).rev());
            let outputs = [0, 1].map(|side| {
                let x = both[side].upload(x.clone(), width);
                let output = both[side].experts(&x, &[DeviceWork { expert: &experts[side], rows: &rows }]);
                both[side].download(output)
            });
            let case = format!("{} expert, {phase}", names.join("/"));
            scores.case(case, tolerance(rounds)).compare(*count, &outputs, None)
        })
    })
}

/// Compares the sums that a device keeps for a long chunk, if it does, with the host's.
pub(crate) fn sums([device, _]: Both<'_>) -> Findings {
    const ROWS: usize = 3;
    const WIDTH: usize = 512;
    Findings::of(&mut |rng, scores| {
        // This step is so fine that both words of a sum are used.
        let step = SumStep::from_exponent(-27)?;
        let terms = [(2, 0.5), (0, 1.0), (2, 0.3), (1, 0.7)];
        let terms = terms.map(|(row, weight)| RowWeight { row, weight, step: step.exponent() });
        let values = noise(rng, terms.len() * WIDTH, 1.0);
        let outputs = device.upload(values.clone(), WIDTH);
        let Some(routing) = device.routing() else { return Some(()) };
        let Some(summing) = routing.summing() else { return Some(()) };
        let Some(sums) = summing.zeroed_sums([ROWS, WIDTH]) else { return Some(()) };
        let mut expected = ExpertSums::new(vec![step; ROWS], WIDTH);
        for _ in 0..2 {
            summing.add_terms(&sums, &outputs, &terms);
            for (term, output) in terms.iter().zip(values.as_chunks::<WIDTH>().0) {
                expected.add(term.row as usize, term.weight, output);
            }
        }
        let found = ExpertSums::from_multiples(vec![step; ROWS], WIDTH, summing.read_sums(&sums), expected.added())?;
        let totals = [found.total(), expected.total()];
        scores.case("sums of a long chunk".to_owned(), tolerance(false)).compare(ROWS, &totals, None)
    })
}

/// Compares a LoRA term on rows of `width` values, since any request may bring an adapter.
pub(crate) fn adapter(mut both: Both<'_>, width: usize) -> Findings {
    const RANK: usize = 16;
    Findings::of(&mut |rng, scores| {
        let weight = Weight::from(random_matrix(rng, GROUP, width));
        let x = noise(rng, width, 1.0);
        let pair = LowRank::new(&noise(rng, RANK * width, 1.0), &noise(rng, RANK * GROUP, 1.0), RANK, 1.0)?;
        let outputs = both.each_mut().map(|kernels| {
            let matrix = kernels.matrix(weight.clone());
            let x = kernels.upload(x.clone(), width);
            let output = kernels
                .adapted_linears(&x, &[(&matrix, None)], &[Term { matrix: 0, pair: &pair, rows: 0..1 }])
                .remove(0);
            kernels.download(output)
        });
        scores.case("adapter, decode".into(), tolerance(false)).compare(1, &outputs, None)
    })
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use coel_kernels::cpu::CpuKernels;
    use coel_weights::{checkpoint::Checkpoint, isa::Isa};

    use super::*;

    const FAMILIES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/families");

    #[test]
    fn the_trials_of_every_family_run_to_their_end() {
        let [mut device, mut cpu] = [(); 2].map(|()| CpuKernels::new(Isa::best(), 1));
        for dir in fs::read_dir(FAMILIES).unwrap().map(|entry| entry.unwrap().path()).filter(|dir| dir.is_dir()) {
            let model = Checkpoint::open(&dir).unwrap();
            let (spec, tensors) = (model.spec(), model.trunk());
            let trunk = Trunk::load(&device, spec, &tensors).unwrap();
            for index in representatives(spec, trunk.range(), &tensors) {
                let found = layer([&mut device, &mut cpu], &trunk, &tensors, index, KvPrecision::F16);
                assert!(found.is_complete && found.comparisons.iter().all(Comparison::passed), "{dir:?}: {found:?}");
            }
        }
    }

    #[test]
    fn a_layer_is_tried_for_another_kind_or_tensor_type() {
        let open = |name| Checkpoint::open(&Path::new(FAMILIES).join(name)).unwrap();
        let (mixed, uniform) = (open("qwen3-moe-dense-first"), open("../../fixture"));
        assert_eq!(representatives(mixed.spec(), 0..2, &mixed.trunk()), [1, 0]);
        let (spec, all) = (uniform.spec(), uniform.trunk());
        assert_eq!(representatives(spec, 0..3, &all), [2]);
        let (_, value) = layer_tensors(spec, 0).into_iter().find(|(role, _)| *role == Role::Value).unwrap();
        let others = all.select(all.iter().map(|(name, _)| name).filter(|name| *name != value.name));
        let changed = all.select([value.name.as_str()]).sliced(Precision::Q8).unwrap();
        assert_eq!(representatives(spec, 0..3, &Tensors::merge([others, changed]).unwrap()), [2, 0]);
    }
}
