//! Measures a device's expert throughput with synthetic weights.
//!
//! Decode reads every weight for a single row, so it is memory-bound. Prefill shares each read among many rows, so it
//! is compute-bound.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use coel_weights::{
    internal::Resident,
    matrix::{DType, Matrix},
    memory::WeightBytes,
    slices::{Precision, Slice, Sliced, Weight},
};

use crate::{DeviceExpert, DeviceWork, DynKernels, Gated};

/// The most bytes read in one pass, unless one layer's experts are larger. It exceeds the caches of most processors.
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

    /// Uploads one token's experts for `layers` layers.
    fn experts(self, kernels: &mut dyn DynKernels, layers: usize, precision: Precision) -> Vec<DeviceExpert> {
        (0..layers * self.per_layer).filter_map(|_| Some(kernels.expert(self.expert(precision)?))).collect()
    }
}

/// Allocates synthetic weights. They are filled because untouched pages read faster than real weights, and mapped
/// because the allocator would retain freed heap memory.
fn written(bytes: usize) -> WeightBytes {
    const VALUE: u8 = 0x3c;
    let Ok(mut pages) = Resident::new(bytes) else { return vec![VALUE; bytes].into() };
    pages.as_mut().fill(VALUE);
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
    pub fn measure(kernels: &mut dyn DynKernels, token: TokenExperts) -> Self {
        let mut decode_bytes_s = |precision| {
            let bytes = token.expert(precision)?.each().iter().map(|weight| weight.bytes()).sum::<usize>();
            let layer_bytes = (token.per_layer * bytes).max(1);
            let layers = token.layers.min(BYTES_MAX / layer_bytes).max(1);
            let experts = token.experts(kernels, layers, precision);
            Some((experts.len() * bytes) as f64 / fastest(kernels, token, &experts, 1))
        };
        let exact = decode_bytes_s(Precision::Exact).expect("every shape supports exact precision");
        // Shapes that cannot be sliced get the exact rate.
        let q4 = decode_bytes_s(Precision::Q4).unwrap_or(exact);
        let q8 = decode_bytes_s(Precision::Q8).unwrap_or(exact);
        let bytes_s = [q4, q8, exact];
        let layer = token.experts(kernels, 1, Precision::Exact);
        let rows = (layer.len() * PROMPT_ROWS as usize) as f64;
        Self { bytes_s, rows_s: rows / fastest(kernels, token, &layer, PROMPT_ROWS) }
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
        let layer = token.experts(kernels, 1, precision);
        (!layer.is_empty()).then(|| fastest(kernels, token, &layer, PROMPT_ROWS))
    });
    [q4, q8].map(|sliced| exact.zip(sliced).map_or(1.0, |(exact, sliced)| exact / sliced))
}

/// Seconds taken by the fastest pass of `rows` rows through all `experts`, layer by layer.
fn fastest(kernels: &mut dyn DynKernels, token: TokenExperts, experts: &[DeviceExpert], rows: u32) -> f64 {
    let all: Vec<u32> = (0..rows).collect();
    let input = kernels.upload(vec![0.5; rows as usize * token.hidden_size], token.hidden_size);
    let mut pass = || {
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
    use crate::emulated::EmulatedKernels;

    #[test]
    fn measured_speed_does_not_exceed_the_emulated_rate() {
        let token =
            TokenExperts { layers: 2, per_layer: 2, hidden_size: 64, intermediate_size: 128, dtype: DType::BF16 };
        let ExpertSpeed { bytes_s, rows_s } = ExpertSpeed::measure(&mut EmulatedKernels::new(20e6, 1e9), token);
        assert!(bytes_s.iter().all(|bytes_s| (0.0..25e6).contains(bytes_s) && *bytes_s > 0.0), "{bytes_s:?}");
        let row_flop = 2.0 * 3.0 * 64.0 * 128.0;
        assert!((0.0..1.25e9).contains(&(rows_s * row_flop)) && rows_s > 0.0, "{rows_s}");
    }
}
