//! Compares the tuned encoder with its definition, and checks its invariants.

#[path = "../../tests/support/allocator.rs"]
mod allocator;

use coel_kernels::angles::Angles;
use coel_weights::{
    gguf::{Metadata, TensorType, Writer, gguf_tensors},
    isa::Isa,
    matrix::{DType, Matrix},
    packed::Encoding,
    tensors::Tensors,
};

use crate::{cpu::CHUNK_ROWS, encoder::Encoded, *};

/// Pseudo-random values between -1 and 1.
fn random(count: usize, seed: usize) -> Vec<f32> {
    let mut bytes = vec![0; 2 * count];
    blake3::Hasher::new().update(&(seed as u64).to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes.as_chunks().0.iter().map(|raw| f32::from(i16::from_le_bytes(*raw)) / 32768.0).collect()
}

fn stored(values: impl Iterator<Item = f32>, dtype: DType) -> Vec<u8> {
    match dtype {
        DType::F32 => values.flat_map(f32::to_le_bytes).collect(),
        DType::F16 => values.flat_map(|value| half::f16::from_f32(value).to_le_bytes()).collect(),
        DType::BF16 => values.flat_map(|value| half::bf16::from_f32(value).to_le_bytes()).collect(),
    }
}

fn matrix(kind: TensorType, rows: usize, cols: usize, seed: usize) -> Matrix {
    let values = random(rows * cols, seed).into_iter().map(|value| 2.0 * value / (cols as f32).sqrt());
    match kind.dtype() {
        Some(dtype) => Matrix::new(stored(values, dtype).into(), dtype, rows, cols).unwrap(),
        None => Matrix::random(kind.encoding().unwrap(), rows, cols, seed as u64).unwrap(),
    }
}

fn name(layer: usize, role: Role) -> String {
    format!("{layer}.{role:?}")
}

fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| value.to_bits()).collect()
}

/// Asserts that every difference is within `tolerance` times the largest expected value.
#[track_caller]
fn assert_close(found: &[f32], expected: &[f32], tolerance: f32, what: &str) {
    let limit = tolerance * expected.iter().fold(0.0, |max, value| value.abs().max(max));
    assert_eq!(found.len(), expected.len());
    for (at, (found, expected)) in found.iter().zip(expected).enumerate() {
        assert!((found - expected).abs() <= limit, "{what}: value {at} is {found}, not {expected}");
    }
}

struct Model {
    spec: Spec,
    tensors: Tensors,
    encoder: Encoder,
}

impl Model {
    /// Random weights, with biases if the norm is a LayerNorm.
    fn new(spec: Spec, kind: impl Into<TensorType>, is_fused: bool) -> Self {
        let (mut file, kind) = (Writer::new(Metadata::default()), kind.into());
        for layer in 0..spec.layers {
            for (role, shape) in spec.modules(is_fused) {
                let (module, seed) = (name(layer, role), file.tensors.len());
                let vector = |mean, seed| stored(random(shape[0], seed).iter().map(|x| 0.3 * x + mean), DType::F32);
                let (kind, bytes) = match shape[..] {
                    [rows, cols] => (kind, matrix(kind, rows, cols, seed).bytes().to_vec()),
                    _ => (DType::F32.into(), vector(1.0f32, seed)),
                };
                file.add(format!("{module}.weight"), &shape, kind, bytes);
                if spec.norm == NormKind::Layer {
                    file.add(format!("{module}.bias"), &shape[..1], DType::F32, vector(0.0, seed + 1));
                }
            }
        }
        let (_, tensors) = gguf_tensors(&[("test".to_owned(), file.to_bytes().into())]).unwrap();
        Self { encoder: Encoder::load(&spec, &tensors, &name).unwrap(), spec, tensors }
    }

    /// The rows and angles of a batch. A sequence depends only on its length.
    fn input(&self, lengths: &[usize]) -> (Vec<f32>, Angles) {
        let rows: Vec<_> = lengths.iter().map(|length| random(length * self.spec.width, 1000 + length)).collect();
        let positions = lengths.iter().flat_map(|length| 0..*length).flat_map(|at| [at / 5, at % 5]);
        (rows.concat(), angles(&frequencies(100.0, self.spec.head_size / 4), 2, positions))
    }

    fn run(&self, cpu: &mut Cpu, lengths: &[usize], taps: &[usize]) -> Encoded {
        let (rows, angles) = &self.input(lengths);
        let batch = Batch { rows, lengths, angles: (self.spec.rotary_blocks > 0).then_some(angles), taps };
        self.encoder.forward(cpu, batch, &mut || true).unwrap()
    }

    fn check(&self, lengths: &[usize], tolerance: f32) {
        let taps: Vec<_> = (0..self.spec.layers).rev().collect();
        let found = self.run(&mut Cpu::new(1), lengths, &taps);
        let inputs = lengths.iter().map(|length| self.input(&[*length]));
        let expected: Vec<_> =
            inputs.map(|(x, angles)| definition::forward(&self.spec, &self.tensors, &name, &x, &angles)).collect();
        for (found, layer) in found.taps.iter().zip(taps) {
            let expected: Vec<_> = expected.iter().flat_map(|layers| layers[layer].clone()).collect();
            assert_close(found, &expected, tolerance, &format!("layer {layer} of {:?}", self.spec));
        }
        assert!(found.rows == found.taps[0]);
    }
}

/// Specs like those of BERT, SigLIP, Qwen's tower, nomic, Qwen3 and Gemma 4's tower.
fn families(plain: Spec) -> [Spec; 6] {
    let bert = Spec { norm_place: NormPlace::Post, eps: 1e-12, ..plain };
    let siglip = Spec { activation: Activation::GeluTanh, ..plain };
    let rms = Spec { norm: NormKind::Rms, gated: true, qk_norm: true, ..siglip };
    [
        bert,
        siglip,
        Spec { rotary_blocks: 1, ..siglip },
        Spec { activation: Activation::Silu, gated: true, rotary_blocks: 1, ..bert },
        Spec { activation: Activation::Silu, heads: 2 * plain.heads, rotary_blocks: 1, causal: true, ..rms },
        Spec { norm_place: NormPlace::Sandwich, v_norm: true, rotary_blocks: 2, scale: Some(1.0), ..rms },
    ]
}

fn tiny() -> [Model; 6] {
    families(Spec { head_size: 4, ..Spec::plain(1, 10, 1, 17) }).map(|spec| Model::new(spec, DType::F16, false))
}

fn quantized(encoding: Encoding) -> Model {
    let spec = Spec { kv_heads: 1, gated: true, ..Spec::plain(1, 32, 4, 128) };
    Model::new(spec, TensorType::packed(encoding).unwrap(), true)
}

#[test]
fn every_family_matches_the_definition() {
    let sizes = families(Spec::plain(2, 22, 2, 139)).into_iter().zip([32, 64, 72, 64, 128, 72]);
    for (index, (spec, head_size)) in sizes.enumerate() {
        let dtype = [DType::F32, DType::F16, DType::BF16][index % 3];
        Model::new(Spec { head_size, ..spec }, dtype, index / 2 == 1).check(&[5, 1, 21], 1e-5);
    }
}

#[test]
fn sequences_longer_than_a_chunk_match_the_definition() {
    tiny()[4..].iter().for_each(|model| model.check(&[7, CHUNK_ROWS + 30], 1e-5));
}

#[test]
fn quantized_weights_match_the_definition_within_int8_rounding() {
    quantized(Encoding::Q8_0).check(&[70, 83], 1e-2);
}

#[test]
fn a_projection_reads_every_encoding() {
    let (rows, cols) = (19, 256);
    let (x, bias) = (random(3 * cols, 1), random(rows, 2));
    for encoding in Encoding::ALL {
        let packed = Matrix::random(*encoding, rows, cols, 3).unwrap();
        let [expected, found] = [packed.widened(), packed]
            .map(|matrix| Linear::new(matrix, Some(bias.clone())).apply(&mut Cpu::new(1), &x));
        assert_close(&found, &expected, if encoding.has_integer_kernel() { 1e-2 } else { 0.0 }, encoding.name());
    }
}

#[test]
fn a_sequence_has_the_same_bits_in_any_batch_and_on_any_threads() {
    let ([bert, .., qwen3, gemma], lengths) = (tiny(), [3, 0, 141, 1, 16, 135, 47, 50]);
    assert!(lengths.iter().sum::<usize>() > CHUNK_ROWS);
    for model in [bert, qwen3, gemma, quantized(Encoding::Q4_0)] {
        let alone = lengths.map(|length| model.run(&mut Cpu::new(1), &[length], &[]).rows).concat();
        assert!(bits(&model.run(&mut Cpu::new(3), &lengths, &[]).rows) == bits(&alone), "{:?}", model.spec);
    }
}

/// Users store vectors for years, so the digest also detects any change to the order of operations.
#[test]
fn every_instruction_set_gives_the_recorded_bits() {
    let [bert, _, _, nomic, qwen3, gemma] = tiny();
    let deep = Model::new(Spec::plain(1, 20, 1, 150), DType::BF16, true);
    let cases = [(bert, 150), (nomic, 9), (qwen3, 40), (gemma, 20), (deep, 9), (quantized(Encoding::Q8_0), 9)];
    for (isa, may_widen) in Isa::available().into_iter().map(|isa| (isa, false)).chain([(Isa::best(), true)]) {
        let mut cpu = Cpu::with_isa(isa, 1);
        cpu.simd.may_widen = may_widen;
        let rows = cases.iter().flat_map(|(model, length)| model.run(&mut cpu, &[3, *length], &[]).rows);
        let digest = blake3::hash(&stored(rows, DType::F32)).to_hex();
        assert_eq!(&digest[..16], "5a1acce031f799c8", "{:?}", cpu.simd);
    }
}

#[test]
fn a_nan_spreads_through_its_own_sequence_only() {
    let ([model, ..], lengths, cpu) = (tiny(), &[3, 4, 5], &mut Cpu::new(1));
    let (mut rows, width) = (model.input(lengths).0, model.spec.width);
    rows[4 * width] = f32::NAN;
    let found = model.encoder.forward(cpu, Batch { rows: &rows, lengths, angles: None, taps: &[] }, &mut || true);
    for (at, (found, clean)) in found.unwrap().rows.into_iter().zip(model.run(cpu, lengths, &[]).rows).enumerate() {
        assert!(if (3..7).contains(&(at / width)) { found.is_nan() } else { found == clean }, "value {at}");
    }
}

#[test]
fn a_pass_stops_at_the_step_that_cancels_it() {
    let [model, ..] = tiny();
    let batch = Batch { rows: &model.input(&[2]).0, lengths: &[2], angles: None, taps: &[] };
    for allowed in 0..3 {
        let mut answers = (0..=allowed).map(|step| step < allowed);
        let result = model.encoder.forward(&mut Cpu::new(1), batch, &mut || answers.next().unwrap());
        assert_eq!(result.err(), Some(Cancelled));
    }
}

#[test]
fn activations_are_accurate_everywhere() {
    let inputs: Vec<_> = (-4000..=4000).map(|step| step as f32 * 0.003).chain([-1e30, -200.0, 200.0, 1e30]).collect();
    for activation in [Activation::Gelu, Activation::GeluTanh, Activation::Silu] {
        let mut found = [&inputs[..], &[f32::NAN]].concat();
        activation.apply(&mut found);
        assert!(found.pop().unwrap().is_nan());
        for (x, found) in inputs.iter().map(|x| f64::from(*x)).zip(found) {
            let inner = std::f64::consts::FRAC_2_PI.sqrt() * (x + 0.044715 * x * x * x);
            let expected = match activation {
                Activation::Gelu => 0.5 * x * libm::erfc(-x / 2f64.sqrt()),
                Activation::GeluTanh => 0.5 * x * (1.0 + inner.tanh()),
                Activation::Silu => x / (1.0 + (-x).exp()),
            };
            let error = (f64::from(found) - expected).abs();
            assert!(error < 3e-7 * expected.max(1.0), "{activation:?}({x}) is {found}, not {expected}");
        }
    }
}

#[test]
fn loading_names_the_fault_in_a_spec_or_a_tensor() {
    let [Model { spec, tensors, .. }, ..] = tiny();
    for (spec, expected) in [
        (Spec { layers: usize::MAX, ..spec }, "number of layers"),
        (Spec::plain(1, 8, 0, 8), "number of heads is 0"),
        (Spec { kv_heads: 0, ..spec }, "0 key-value heads"),
        (Spec { head_size: 257, ..spec }, "head size is 257"),
        (Spec { rotary_blocks: 3, ..spec }, "a multiple of 6"),
        (Spec { eps: f32::NAN, ..spec }, "epsilon"),
        (Spec { scale: Some(-1.0), ..spec }, "scale"),
        (Spec { gated: true, ..spec }, "0.Gate.weight is missing"),
        (Spec { mlp_width: 18, ..spec }, "0.Up.weight has shape [17, 10]"),
    ] {
        let message = Encoder::load(&spec, &tensors, &name).err().unwrap().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

/// The most bytes that `work` holds at once on this thread.
pub(crate) fn peak_bytes(work: impl FnOnce()) -> u64 {
    allocator::thread_peak(work).1
}

#[test]
fn scratch_bytes_bounds_the_memory_of_a_pass() {
    let ([.., gemma], mut cpu) = (tiny(), Cpu::new(1));
    for model in [gemma, quantized(Encoding::Q8_0)] {
        for lengths in [&[1][..], &[100], &[16; CHUNK_ROWS / 8]] {
            let peak = peak_bytes(|| drop(model.run(&mut cpu, lengths, &[])));
            let bound = model.spec.scratch_bytes(lengths.iter().sum());
            assert!((bound / 3..=bound).contains(&peak), "{peak} of {bound} for {lengths:?}");
        }
    }
}
