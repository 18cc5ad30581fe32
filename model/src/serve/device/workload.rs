//! One token's matmuls grouped by tensor type, which `--device auto` benchmarks.

use std::collections::BTreeMap;

use coel_common::{CHUNK_ROWS, footprint::measured_blocks};
use coel_weights::{
    config::ModelSpec,
    folder::ModelFolder,
    layout::{self, ExpertId, TensorSpec},
    matrix::DType,
    packed::Encoding,
    slices::{Precision, is_sliced},
    tensors::ElementType,
};

/// A type with less than `1 / SHARE_DIVISOR` of a token's weights is not timed.
const SHARE_DIVISOR: usize = 50;

/// The indices of the two groups of tensors, in arrays with a value for each.
const TRUNK: usize = 0;
const EXPERTS: usize = 1;

/// The storage format of a matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TensorType {
    Float(DType),
    Packed(Encoding),
    Sliced(Precision),
}

impl TensorType {
    /// Bytes per weight.
    pub(super) fn bytes(self) -> f64 {
        match self {
            Self::Float(dtype) => dtype.size() as f64,
            Self::Packed(encoding) => encoding.block_bytes() as f64 / encoding.block_cols() as f64,
            Self::Sliced(Precision::Q4) => Self::Packed(Encoding::Q4_0).bytes(),
            Self::Sliced(_) => Self::Packed(Encoding::Q8_0).bytes(),
        }
    }

    /// Infers the dominant type from a file's `quantization` name and its `bytes` per weight. Many files store their
    /// trunk in a wider type than their name says.
    fn infer(quantization: &str, bytes: Option<f64>) -> Self {
        use Encoding::{IQ2_S, IQ3_S, Q2_K, Q3_K, Q4_K, Q5_K, Q6_K, Q8_0};
        // Reversed, so that TQ1_0 and TQ2_0 come before Q1_0 and Q2_0, whose names they contain.
        let mut names = Encoding::ALL.iter().rev().map(|it| (it.name(), *it)).chain([("IQ2", IQ2_S), ("IQ3", IQ3_S)]);
        let float = Self::Float(DType::BF16);
        let named = names.find(|(name, _)| quantization.contains(*name)).map_or(float, |(_, it)| Self::Packed(it));
        let Some(bytes) = bytes else { return named };
        let size_matches_name = (0.8..1.25).contains(&(bytes / named.bytes()));
        if size_matches_name {
            return named;
        }
        let common = [Q2_K, Q3_K, Q4_K, Q5_K, Q6_K, Q8_0].map(Self::Packed).into_iter().chain([float]);
        let distance = |it: &Self| (it.bytes() - bytes).abs();
        common.min_by(|a, b| distance(a).total_cmp(&distance(b))).unwrap_or(named)
    }
}

/// The dominant block type of a model's exact weights. `None` if they are floats, even of 8 bits.
pub(crate) fn exact_encoding(spec: &ModelSpec) -> Option<Encoding> {
    let quantization = spec.quantization().filter(|_| spec.fp8_block().is_none())?;
    match TensorType::infer(quantization, None) {
        TensorType::Packed(encoding) => Some(encoding),
        // Such as INT4, which is computed like this type.
        TensorType::Float(_) | TensorType::Sliced(_) => Some(Encoding::Q4_0),
    }
}

/// The matrices of one type in the trunk or in the experts, modelled as gated blocks of similar size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct MatrixGroup {
    pub(super) kind: TensorType,
    /// The inner width of a block.
    pub(super) width: usize,
    /// For decode, and for prefill.
    pub(super) phases: [Phase; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Phase {
    /// The number of weights that a token is multiplied with.
    pub(super) weights: usize,
    /// The number of blocks in one kernel call. Each block computes `rows` rows.
    pub(super) blocks: usize,
    pub(super) rows: usize,
}

/// A model's matmul load on a device.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    pub(super) hidden: usize,
    pub(super) parts: Vec<MatrixGroup>,
    /// CPU threads; 0 means one per core.
    pub(super) threads: usize,
}

fn weights(tensor: &TensorSpec) -> usize {
    tensor.shape.iter().product()
}

/// The trunk's tensors, and those of the first expert of each layer.
fn tensors(spec: &ModelSpec) -> [Vec<TensorSpec>; 2] {
    let first = |layer| layout::expert_tensors(spec, ExpertId { layer: layer as u16, index: 0 });
    let sparse = (0..spec.layers().len()).filter(|layer| spec.layers()[*layer].experts().is_some());
    [layout::trunk_tensors(spec), sparse.flat_map(first).collect()]
}

impl Workload {
    /// The workload of a local model, given the `precisions` of its trunk and experts.
    pub(crate) fn of_folder(folder: &ModelFolder, precisions: [Precision; 2], threads: usize) -> Self {
        let stored = |name: &str| {
            let ModelFolder::Checkpoint(checkpoint) = folder else { return None };
            match (checkpoint.tensors().encoding(name), checkpoint.tensors().get(name)?.element) {
                (Some(encoding), _) => Some(TensorType::Packed(encoding)),
                (None, ElementType::Weight(dtype)) => Some(TensorType::Float(dtype)),
                (None, _) => None,
            }
        };
        Self::new(folder.spec(), threads, |group, TensorSpec { name, shape }| match precisions[group] {
            precision if precision != Precision::Exact && is_sliced(name, shape) => TensorType::Sliced(precision),
            _ => stored(name).unwrap_or(TensorType::Float(folder.spec().dtype())),
        })
    }

    /// The workload of a model whose weights have not been fetched. `held` is `[trunk, experts]`. Each entry has the
    /// name of a precision or GGUF quantization, and the total size in bytes if known.
    pub fn inferred(spec: &ModelSpec, held: [(&str, Option<u64>); 2], threads: usize) -> Self {
        let [trunk, experts] = tensors(spec).map(|tensors| tensors.iter().map(weights).sum::<usize>() as f64);
        let counts = [trunk, experts * spec.num_experts() as f64];
        let kinds = [TRUNK, EXPERTS].map(|group| {
            let (name, total_bytes) = held[group];
            let bytes = total_bytes.map(|bytes| bytes as f64 / counts[group]);
            match (Precision::ALL.into_iter().find(|it| it.name() == name), spec.quantization()) {
                (Some(Precision::Exact), None) => TensorType::Float(spec.dtype()),
                (Some(Precision::Exact), Some(quantization)) => TensorType::infer(quantization, bytes),
                (Some(precision), _) => TensorType::Sliced(precision),
                (None, _) => TensorType::infer(name, bytes),
            }
        });
        Self::new(spec, threads, |group, _| kinds[group])
    }

    /// Qwen1.5-MoE-A2.7B at Q4_K, for when no model is known.
    pub(super) fn typical() -> Self {
        let spec = ModelSpec::parse(r#"{"model_type": "qwen2_moe"}"#).expect("every key has a default");
        Self::new(&spec, 0, |_, _| TensorType::Packed(Encoding::Q4_K))
    }

    /// `kind(group, tensor)` returns a matrix's type. `group` is [`TRUNK`] or [`EXPERTS`].
    fn new(spec: &ModelSpec, threads: usize, kind: impl Fn(usize, &TensorSpec) -> TensorType) -> Self {
        let blocks = measured_blocks(spec);
        let hidden = spec.hidden_size();
        let experts = spec.num_experts().max(1);
        let head = if spec.tie_word_embeddings() { layout::EMBED } else { layout::HEAD };
        // The embedding table is only looked up, unless it is also the output head.
        let is_multiplied = |it: &&TensorSpec| it.shape.len() > 1 && (it.name != layout::EMBED || it.name == head);
        // By group and type, the weights that a token is multiplied with in decode and in prefill.
        let mut counts = BTreeMap::<_, [usize; 2]>::new();
        for (group, tensors) in tensors(spec).iter().enumerate() {
            for tensor in tensors.iter().filter(is_multiplied) {
                let [decode, prefill] = counts.entry((group, kind(group, tensor))).or_default();
                let uses = if group == TRUNK { 1 } else { blocks.per_layer };
                let count = weights(tensor) * uses;
                *decode += count;
                // Prefill computes no logits for most rows.
                if tensor.name != head {
                    *prefill += count;
                }
            }
        }
        let timed_weights_min = counts.values().map(|[decode, _]| decode).sum::<usize>() / SHARE_DIVISOR;
        let mut parts = Vec::new();
        for ((group, kind), [decode_weights, prefill_weights]) in counts {
            if decode_weights < timed_weights_min {
                continue;
            }
            let width = if group == TRUNK { hidden } else { blocks.intermediate_size };
            let blocks_per_token = if group == TRUNK { 1 } else { blocks.per_layer };
            let all_blocks = if group == TRUNK { 1 } else { experts };
            // A full prefill batch spreads its rows evenly over all blocks.
            let rows_per_block = (CHUNK_ROWS * blocks_per_token).div_ceil(all_blocks);
            let decode = Phase { weights: decode_weights, blocks: blocks_per_token, rows: 1 };
            let prefill = Phase { weights: prefill_weights, blocks: all_blocks, rows: rows_per_block };
            parts.push(MatrixGroup { kind, width, phases: [decode, prefill] });
        }
        Self { hidden, parts, threads }
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, path::Path};

    use Encoding::*;
    use TensorType::{Float, Packed, Sliced};

    use super::*;

    fn open(path: &str) -> ModelFolder {
        ModelFolder::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
    }

    fn kinds(workload: &Workload) -> Vec<TensorType> {
        workload.parts.iter().map(|part| part.kind).collect()
    }

    #[test]
    fn a_workload_has_the_models_tensor_types() {
        let (gguf, plain) = (open("tests/gguf/gpt-oss-mxfp4.gguf"), open("fixture"));
        let exact = [Precision::Exact; 2];
        assert_matches!(kinds(&Workload::of_folder(&gguf, exact, 0))[..], [Float(_), .., Packed(MXFP4)]);
        assert_eq!([&gguf, &plain].map(|folder| exact_encoding(folder.spec())), [Some(MXFP4), None]);
        let inferred = |folder: &ModelFolder, names: [&str; 2]| {
            Workload::inferred(folder.spec(), names.map(|name| (name, None)), 0)
        };
        assert_eq!(kinds(&inferred(&gguf, ["Q6_K", "exact"])), [Packed(Q6_K), Packed(MXFP4)]);
        let mixed = Workload::of_folder(&plain, [Precision::Exact, Precision::Q4], 0);
        assert_eq!(kinds(&mixed), [Float(plain.spec().dtype()), Sliced(Precision::Q4)]);
        assert_eq!(mixed, inferred(&plain, ["exact", "q4"]));
    }

    #[test]
    fn decode_reads_only_top_k_experts_and_prefill_skips_the_head() {
        let [trunk, experts] = Workload::typical().parts[..] else {
            panic!("the trunk and the experts have one weight type each")
        };
        assert_eq!(trunk.phases[0].weights - trunk.phases[1].weights, 151_936 * 2048);
        let weights = 24 * 4 * 3 * 2048 * 1408;
        assert_eq!(experts.phases, [Phase { weights, blocks: 4, rows: 1 }, Phase { weights, blocks: 60, rows: 18 }]);
    }

    #[test]
    fn tensor_type_is_inferred_from_size_before_name() {
        for (name, bits, expected) in [
            ("Q4_K_M", 5.2, Packed(Q4_K)),
            ("UD-Q4_K_XL", 8.3, Packed(Q8_0)),
            ("IQ3_M", 3.6, Packed(IQ3_S)),
            ("IQ2_XS", 2.4, Packed(IQ2_XS)),
            ("MXFP4", 16.0, Float(DType::BF16)),
            ("unknown", 6.5, Packed(Q6_K)),
        ] {
            assert_eq!(TensorType::infer(name, Some(bits / 8.0)), expected, "{name}");
        }
    }
}
