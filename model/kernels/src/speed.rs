//! Measures a device's expert throughput with synthetic weights.
//!
//! Decode reads every weight for a single row, so it is memory-bound. Prefill shares each read among many rows, so it
//! is compute-bound. A model's weights come from memory for every token, whereas a large cache would hold much of a
//! sample. A CPU's caches are therefore flushed before each pass of decode.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use coel_os::mapping::Resident;
use coel_weights::{
    matrix::{DType, Matrix},
    memory::WeightBytes,
    packed::Encoding,
    slices::{Precision, Slice, Sliced, Weight},
};

use crate::{DeviceExpert, DeviceWork, DynKernels, Gated, cpu::flush::flush};

/// The most bytes read in one pass, unless one layer's experts are larger. It exceeds the caches of most GPUs.
const BYTES_MAX: usize = 64 << 20;
/// The maximum number of passes; slow devices run fewer. The fastest pass counts, because other programs may take CPU
/// time.
const PASSES: usize = 12;
const MEASUREMENT_TIME_MAX: Duration = Duration::from_millis(60);
/// Rows per expert in the prefill measurement. More would take too long on slow machines.
const PROMPT_ROWS: u32 = 32;

/// The number and shape of the experts that one token activates.
#[derive(Clone, Copy, Debug)]
pub struct TokenExperts {
    /// Layers with experts.
    pub layers: usize,
    /// Active experts per layer.
    pub per_layer: usize,
    pub hidden_size: usize,
    pub intermediate_size: usize,
    pub dtype: DType,
}

impl TokenExperts {
    /// Bytes of one expert.
    pub fn expert_bytes(self) -> usize {
        3 * self.hidden_size * self.intermediate_size * self.dtype.size()
    }

    /// A synthetic expert. `None` if this shape cannot be sliced.
    fn expert(self, precision: Precision) -> Option<Gated<Weight>> {
        let Self { hidden_size, intermediate_size, dtype, .. } = self;
        let matrix = |rows: usize, cols: usize| {
            let slice = |slice: Slice| written(slice.shape(rows, cols).iter().product());
            let refine = (precision == Precision::Q8).then(|| slice(Slice::Refine));
            match precision {
                Precision::Exact => {
                    Matrix::new(written(rows * cols * dtype.size()), dtype, rows, cols).map(Weight::Exact)
                }
                _ => Sliced::new(rows, cols, slice(Slice::Base), refine).map(Weight::Sliced),
            }
        };
        Some(Gated {
            gate: matrix(intermediate_size, hidden_size)?,
            up: matrix(intermediate_size, hidden_size)?,
            down: matrix(hidden_size, intermediate_size)?,
        })
    }

    /// A synthetic expert of block-quantized weights. `None` unless its rows are whole blocks.
    fn packed_expert(self, encoding: Encoding) -> Option<Gated<Weight>> {
        let Self { hidden_size, intermediate_size, .. } = self;
        let matrix = |rows, cols| Matrix::random(encoding, rows, cols, 1).map(Weight::Exact);
        Some(Gated {
            gate: matrix(intermediate_size, hidden_size)?,
            up: matrix(intermediate_size, hidden_size)?,
            down: matrix(hidden_size, intermediate_size)?,
        })
    }

    /// Uploads one token's experts of one layer.
    fn layer(self, kernels: &mut dyn DynKernels, precision: Precision) -> Vec<DeviceExpert> {
        (0..self.per_layer).filter_map(|_| Some(kernels.expert(self.expert(precision)?))).collect()
    }

    /// The bytes per second at which decode reads experts like `expert`.
    fn decode_bytes_s(self, kernels: &mut dyn DynKernels, expert: &Gated<Weight>) -> f64 {
        let bytes = expert.each().iter().map(|weight| weight.bytes()).sum::<usize>();
        let layer_bytes = (self.per_layer * bytes).max(1);
        let layers = self.layers.min(BYTES_MAX / layer_bytes).max(1);
        let is_cpu = kernels.cpu().is_some();
        // The memory that a CPU computes from. Other devices have their own copies.
        let mut in_place = Vec::new();
        let mut copy = |bytes: &[u8]| {
            let copy = mapped(bytes.len(), |pages| pages.copy_from_slice(bytes));
            in_place.extend(is_cpu.then(|| copy.clone()));
            copy
        };
        let mut experts = Vec::new();
        for _ in 0..layers * self.per_layer {
            let [gate, up, down] = expert.each().map(|weight| copied(weight, &mut copy));
            experts.push(kernels.expert(Gated { gate, up, down }));
        }
        (experts.len() * bytes) as f64 / fastest(kernels, self, &experts, 1, &in_place)
    }
}

/// `weight` in the memory that `copy` returns for each of its parts.
fn copied(weight: &Weight, copy: &mut impl FnMut(&[u8]) -> WeightBytes) -> Weight {
    let copied = match weight {
        Weight::Exact(matrix) => matrix.with_memory(copy(matrix.bytes())).map(Weight::Exact),
        Weight::Sliced(sliced) => {
            let base = copy(sliced.base());
            Sliced::new(sliced.rows(), sliced.cols(), base, sliced.refine().map(copy)).map(Weight::Sliced)
        }
    };
    copied.expect("a copy has the size of its original")
}

/// Allocates synthetic weights. They are filled because untouched pages read faster than real weights.
fn written(bytes: usize) -> WeightBytes {
    mapped(bytes, |pages| pages.fill(0x3c))
}

/// Memory that `write` has filled. It is mapped because the allocator would retain freed heap memory.
fn mapped(bytes: usize, write: impl FnOnce(&mut [u8])) -> WeightBytes {
    let Ok(mut pages) = Resident::new(bytes) else {
        let mut heap = vec![0; bytes];
        write(&mut heap);
        return heap.into();
    };
    write(pages.as_mut());
    pages.into()
}

/// A device's expert throughput.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ExpertSpeed {
    /// Decode throughput in weight bytes per second, indexed by [`Precision`]. Lower precisions need more arithmetic
    /// per byte.
    pub bytes_s: [f64; 3],
    /// Prefill throughput in rows per second through one expert.
    pub rows_s: f64,
}

impl ExpertSpeed {
    /// Measures `kernels`. With an `encoding`, decode reads exact weights of that type, whose kernel may be
    /// several times slower than another's.
    pub fn measure_encoded(kernels: &mut dyn DynKernels, token: TokenExperts, encoding: Option<Encoding>) -> Self {
        let mut decode_bytes_s = |expert: Option<Gated<Weight>>| Some(token.decode_bytes_s(kernels, &expert?));
        let packed =
            encoding.and_then(|encoding| token.packed_expert(encoding).or_else(|| token.expert(Precision::Q4)));
        let exact = decode_bytes_s(packed.or_else(|| token.expert(Precision::Exact)));
        let exact = exact.expect("every shape supports exact precision");
        // Shapes that cannot be sliced get the exact rate.
        let q4 = decode_bytes_s(token.expert(Precision::Q4)).unwrap_or(exact);
        let q8 = decode_bytes_s(token.expert(Precision::Q8)).unwrap_or(exact);
        let bytes_s = [q4, q8, exact];
        let layer = token.layer(kernels, Precision::Exact);
        let rows = (layer.len() * PROMPT_ROWS as usize) as f64;
        Self { bytes_s, rows_s: rows / fastest(kernels, token, &layer, PROMPT_ROWS, &[]) }
    }

    /// The combined speed when this device does the fraction `share` of the work and `other` does the rest.
    pub fn with(self, share: f64, other: Self) -> Self {
        let both = |this: f64, other: f64| 1.0 / (share / this + (1.0 - share) / other);
        let bytes_s = std::array::from_fn(|precision| both(self.bytes_s[precision], other.bytes_s[precision]));
        Self { bytes_s, rows_s: both(self.rows_s, other.rows_s) }
    }
}

/// Prefill speedup of Q4 and Q8 experts over exact ones. Quantized weights have their own integer kernels, so one rate
/// does not predict the others.
pub fn prefill_speedup(kernels: &mut dyn DynKernels, token: TokenExperts) -> [f64; 2] {
    let [q4, q8, exact] = [Precision::Q4, Precision::Q8, Precision::Exact].map(|precision| {
        let layer = token.layer(kernels, precision);
        (!layer.is_empty()).then(|| fastest(kernels, token, &layer, PROMPT_ROWS, &[]))
    });
    [q4, q8].map(|sliced| exact.zip(sliced).map_or(1.0, |(exact, sliced)| exact / sliced))
}

/// Seconds taken by the fastest pass of `rows` rows through all `experts`, layer by layer. Each pass starts
/// without `cold` in the caches.
fn fastest(
    kernels: &mut dyn DynKernels,
    token: TokenExperts,
    experts: &[DeviceExpert],
    rows: u32,
    cold: &[WeightBytes],
) -> f64 {
    let all: Vec<u32> = (0..rows).collect();
    let input = kernels.upload(vec![0.5; rows as usize * token.hidden_size], token.hidden_size);
    let mut pass = || {
        cold.iter().for_each(|bytes| flush(bytes.as_slice()));
        let since = Instant::now();
        let outputs = experts.chunks(token.per_layer).map(|layer| {
            let work: Vec<_> = layer.iter().map(|expert| DeviceWork { expert, rows: &all }).collect();
            kernels.experts(&input, &work)
        });
        // `last` runs every layer, and the download waits for the device to finish.
        if let Some(last) = outputs.last() {
            black_box(kernels.download(last));
        }
        since.elapsed()
    };
    // The first pass also warms up the device.
    let began = Instant::now();
    let mut fastest = pass();
    for _ in 1..PASSES {
        fastest = fastest.min(pass());
        if began.elapsed() > MEASUREMENT_TIME_MAX {
            break;
        }
    }
    fastest.as_secs_f64().max(1e-9)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cpu::CpuKernels, emulated::EmulatedKernels};

    #[test]
    fn every_encoding_is_measured_whether_or_not_the_rows_are_whole_blocks() {
        for hidden_size in [256, 40] {
            let token =
                TokenExperts { layers: 1, per_layer: 1, hidden_size, intermediate_size: 256, dtype: DType::BF16 };
            for encoding in [Encoding::Q4_K, Encoding::IQ3_XXS, Encoding::MXFP4] {
                let packed = token.packed_expert(encoding);
                assert_eq!(packed.and_then(|expert| expert.up.encoding()), (hidden_size == 256).then_some(encoding));
                let speed = ExpertSpeed::measure_encoded(&mut CpuKernels::default(), token, Some(encoding));
                assert!(speed.bytes_s.iter().all(|bytes_s| bytes_s.is_normal()), "{speed:?}");
            }
        }
    }

    #[test]
    fn measured_speed_does_not_exceed_the_emulated_rate() {
        let token =
            TokenExperts { layers: 2, per_layer: 2, hidden_size: 64, intermediate_size: 128, dtype: DType::BF16 };
        let ExpertSpeed { bytes_s, rows_s } =
            ExpertSpeed::measure_encoded(&mut EmulatedKernels::new(20e6, 1e9), token, None);
        assert!(bytes_s.iter().all(|bytes_s| (0.0..25e6).contains(bytes_s) && *bytes_s > 0.0), "{bytes_s:?}");
        let row_flop = 2.0 * 3.0 * 64.0 * 128.0;
        assert!((0.0..1.25e9).contains(&(rows_s * row_flop)) && rows_s > 0.0, "{rows_s}");
    }
}
