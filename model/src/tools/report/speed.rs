//! Decode and prefill speed of an engine, and the memory bandwidth that decoding is compared with.
//!
//! Devices differ in speed by a factor of thousands, so the size of each measurement adapts to the device.

use std::time::Instant;

use coel_kernels::DynKernels;
use serde::Serialize;

use crate::{
    serve::{
        device::{Device, probe},
        drivers::DriverError,
        engine::{Engine, EngineError},
    },
    tools::bench::{Bench, read_gb_s},
};

/// The KV cache size for a measurement, in tokens. It also limits the prompt length.
pub(super) const KV_TOKENS: usize = 512;
const DECODE_TOKENS_MAX: usize = 128;
/// The target duration of a round, in seconds.
const ROUND_S: f64 = 1.0;

/// Medians of three rounds.
#[derive(Debug, Serialize)]
pub(super) struct Speed {
    pub(super) kernel_class: String,
    pub(super) decode_tokens: usize,
    pub(super) decode_tok_s: f64,
    pub(super) prefill_tokens: usize,
    pub(super) prefill_tok_s: f64,
    /// Weight bytes read per token.
    bytes_per_token: u64,
    pub(super) decode_gb_s: f64,
    /// The bandwidth of a copy on a GPU, or of plain reads on the CPU.
    pub(super) reference_gb_s: f64,
    pub(super) bandwidth_share: f64,
    /// Whether the engine runs on a GPU that does not hold all experts.
    #[serde(skip)]
    pub(super) is_offloaded: bool,
    /// The model's longest context.
    #[serde(skip)]
    pub(super) context_tokens: usize,
}

impl Speed {
    pub(super) fn measure(engine: &Engine, reference_gb_s: f64) -> Result<Self, EngineError> {
        let mut bench = Bench::on_engine(engine, 1);
        let longest = KV_TOKENS.min(engine.kv_tokens()).min(engine.spec().max_position_embeddings());
        let (decode_tokens, decode_tok_s) = rate(2, DECODE_TOKENS_MAX.min(longest), |tokens| bench.decode(0, tokens))?;
        let (prefill_tokens, prefill_tok_s) = rate(16, longest, |tokens| bench.prefill(tokens))?;
        let bytes_per_token = bench.bytes_per_token();
        let decode_gb_s = bytes_per_token as f64 * decode_tok_s / 1e9;
        let device = engine.offload_stats().device;
        Ok(Self {
            kernel_class: engine.class().to_owned(),
            decode_tokens,
            decode_tok_s,
            prefill_tokens,
            prefill_tok_s,
            bytes_per_token,
            decode_gb_s,
            reference_gb_s,
            bandwidth_share: decode_gb_s / reference_gb_s,
            is_offloaded: device.hits + device.promoted + device.on_cpu > 0,
            context_tokens: engine.spec().max_position_embeddings(),
        })
    }
}

/// Returns the round size and the median rate of three rounds. `round` processes the given number of items and returns
/// items per second. The size doubles from `least` to `most` while a round stays within [`ROUND_S`].
fn rate<E>(least: usize, most: usize, mut round: impl FnMut(usize) -> Result<f64, E>) -> Result<(usize, f64), E> {
    let mut size = least.min(most);
    // Warm-up, which compiles kernels.
    round(size)?;
    let mut first = round(size)?;
    while size < most && 2.0 * size as f64 / first <= ROUND_S {
        size = most.min(2 * size);
        first = round(size)?;
    }
    let mut rates = [first, round(size)?, round(size)?];
    rates.sort_by(f64::total_cmp);
    Ok((size, rates[1]))
}

#[derive(Debug, thiserror::Error)]
#[error("measuring the bandwidth of {device} failed: {source}")]
pub(super) struct BandwidthError {
    device: Device,
    source: DriverError,
}

/// The memory bandwidth of a selected device, in GB/s.
pub(super) fn reference_gb_s(device: Device, threads: usize) -> Result<f64, BandwidthError> {
    match device.gpu() {
        // Always measure the copy with the tuned kernels, so that both executors are compared with the same bandwidth.
        Some(_) => probe::with_kernels(device, Default::default(), 0, copy_gb_s)
            .map_err(|source| BandwidthError { device, source }),
        None => Ok(read_gb_s(threads, 1 << 30, 5)),
    }
}

/// A GPU's bandwidth in GB/s, counting reads and writes, when copying a buffer larger than its caches.
pub fn copy_gb_s(kernels: &mut dyn DynKernels) -> f64 {
    // Just under the 128 MiB that every Vulkan device can bind.
    const FLOATS: usize = 30_000_000;
    let halves = kernels.upload(vec![1.0; FLOATS], FLOATS / 2);
    let Ok((_, copies_s)) = rate(1, 256, |copies| {
        let since = Instant::now();
        for _ in 0..copies {
            _ = kernels.select(&halves, &[(1, 1), (0, 1)]);
        }
        kernels.wait();
        Ok::<_, std::convert::Infallible>(copies as f64 / since.elapsed().as_secs_f64())
    });
    copies_s * (2 * size_of::<f32>() * FLOATS) as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_size_scales_to_one_second() {
        let size = |items_s: f64, most| rate(16, most, |_| Ok::<_, ()>(items_s)).unwrap().0;
        assert_eq!(
            [size(0.5, 512), size(100.0, 512), size(1e6, 512), size(1e6, 100), size(1e6, 8)],
            [16, 64, 512, 100, 8]
        );
        let mut rates = [0.1, 3.0, 9.0, 5.0].into_iter();
        assert_eq!(rate(16, 16, |_| rates.next().ok_or(())), Ok((16, 5.0)), "the first round does not count");
    }
}
