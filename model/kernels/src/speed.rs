//! How fast a device computes experts, measured with experts that mean nothing.
//!
//! Owns [`ExpertSpeed`]. One row at a time reads every weight that it needs, so decoding is bound by memory. In a prompt, many rows share
//! what is read, and arithmetic is the bound.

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

/// Most bytes that are read in one pass: more than the caches of most processors hold.
const BYTES_MAX: usize = 64 << 20;
/// Passes, of which the fastest counts: other programs may take their share of a processor. A slow device makes fewer.
const PASSES: usize = 12;
const LONGEST: Duration = Duration::from_millis(60);
/// Rows that pass through each expert of a prompt. More would take slow machines long.
const PROMPT_ROWS: u32 = 32;

/// What a token reads of a model's experts.
#[derive(Clone, Copy, Debug)]
pub struct TokenExperts {
    /// Layers with experts.
    pub layers: usize,
    /// Experts that a token chooses in each of them.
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

    /// An expert that means nothing; `None` where this shape has no slices.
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

    /// The experts that a token chooses in so many layers.
    fn experts(self, kernels: &mut dyn DynKernels, layers: usize, precision: Precision) -> Vec<DeviceExpert> {
        (0..layers * self.per_layer).filter_map(|_| Some(kernels.expert(self.expert(precision)?))).collect()
    }
}

/// Filled, because untouched pages are read faster than weights. Mapped, because the allocator would keep freed heap memory.
fn written(bytes: usize) -> WeightBytes {
    const VALUE: u8 = 0x3c;
    let Ok(mut pages) = Resident::new(bytes) else { return vec![VALUE; bytes].into() };
    pages.as_mut().fill(VALUE);
    pages.into()
}

/// How fast a device computes experts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ExpertSpeed {
    /// Bytes of experts that it reads in a second while one row passes through them, by [`Precision`]: fewer bits take more arithmetic a byte.
    pub bytes_s: [f64; 3],
    /// Rows that pass through an expert in a second, where many do.
    pub rows_s: f64,
}

impl ExpertSpeed {
    /// Measures a device.
    pub fn measure(kernels: &mut dyn DynKernels, token: TokenExperts) -> Self {
        let mut reading = |precision| {
            let bytes = token.expert(precision)?.each().iter().map(|weight| weight.bytes()).sum::<usize>();
            let layers = token.layers.min(BYTES_MAX / (token.per_layer * bytes).max(1)).max(1);
            let experts = token.experts(kernels, layers, precision);
            Some((experts.len() * bytes) as f64 / fastest(kernels, token, &experts, 1))
        };
        let exact = reading(Precision::Exact).expect("every shape can be held as in the checkpoint");
        let bytes_s = [reading(Precision::Q4).unwrap_or(exact), reading(Precision::Q8).unwrap_or(exact), exact];
        let layer = token.experts(kernels, 1, Precision::Exact);
        let rows = (layer.len() * PROMPT_ROWS as usize) as f64;
        Self { bytes_s, rows_s: rows / fastest(kernels, token, &layer, PROMPT_ROWS) }
    }

    /// Of work of which this device does a `share`, and another one the rest.
    pub fn with(self, share: f64, other: Self) -> Self {
        let both = |this: f64, other: f64| 1.0 / (share / this + (1.0 - share) / other);
        let bytes_s = std::array::from_fn(|precision| both(self.bytes_s[precision], other.bytes_s[precision]));
        Self { bytes_s, rows_s: both(self.rows_s, other.rows_s) }
    }
}

/// How many times as fast the rows of a prompt pass through Q4 and through Q8 experts as through exact ones. Quantized weights
/// have integer kernels of their own, so one rate does not predict the others.
pub fn prefill_speedup(kernels: &mut dyn DynKernels, token: TokenExperts) -> [f64; 2] {
    let [q4, q8, exact] = [Precision::Q4, Precision::Q8, Precision::Exact].map(|precision| {
        let layer = token.experts(kernels, 1, precision);
        (!layer.is_empty()).then(|| fastest(kernels, token, &layer, PROMPT_ROWS))
    });
    [q4, q8].map(|sliced| exact.zip(sliced).map_or(1.0, |(exact, sliced)| exact / sliced))
}

/// Seconds of the fastest pass of so many rows through all of the experts, layer by layer.
fn fastest(kernels: &mut dyn DynKernels, token: TokenExperts, experts: &[DeviceExpert], rows: u32) -> f64 {
    let all: Vec<u32> = (0..rows).collect();
    let input = kernels.upload(vec![0.5; rows as usize * token.hidden_size], token.hidden_size);
    let mut pass = || {
        let since = Instant::now();
        let outputs = experts.chunks(token.per_layer).map(|layer| {
            let work: Vec<_> = layer.iter().map(|expert| DeviceWork { expert, rows: &all }).collect();
            kernels.experts(&input, &work)
        });
        if let Some(last) = outputs.last() {
            black_box(kernels.download(last));
        }
        since.elapsed()
    };
    // The first one also prepares what the device needs.
    let (began, mut fastest) = (Instant::now(), pass());
    for _ in 1..PASSES {
        fastest = fastest.min(pass());
        if began.elapsed() > LONGEST {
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
    fn an_emulated_device_is_no_faster_than_it_was_told_to_be() {
        let token =
            TokenExperts { layers: 2, per_layer: 2, hidden_size: 64, intermediate_size: 128, dtype: DType::BF16 };
        let ExpertSpeed { bytes_s, rows_s } = ExpertSpeed::measure(&mut EmulatedKernels::new(20e6, 1e9), token);
        assert!(bytes_s.iter().all(|bytes_s| (0.0..25e6).contains(bytes_s) && *bytes_s > 0.0), "{bytes_s:?}");
        let row_flop = 2.0 * 3.0 * 64.0 * 128.0;
        assert!((0.0..1.25e9).contains(&(rows_s * row_flop)) && rows_s > 0.0, "{rows_s}");
    }
}
