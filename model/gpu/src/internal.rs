//! Items that are public only for the workspace's other crates.

#[cfg(feature = "gpu")]
pub use burn_cuda::{Cuda, CudaDevice};

use crate::pools::{KEPT_WORDS_MAX, PIECE_BYTES, Pools, SCRATCH_ALIGNMENT};
#[cfg(feature = "gpu")]
pub use crate::{
    extension::Extension,
    idle::{Awake, let_gpus_sleep, while_gpus_idle},
    matmul::matmul,
    planted::{plant, planted},
    quantized::{QuantizedMatrix, codebooks},
};

/// No kernel runs in this build, so none is faulty.
#[cfg(not(feature = "gpu"))]
pub fn planted() -> Option<String> {
    None
}

/// This build opens no device.
#[cfg(not(feature = "gpu"))]
pub fn let_gpus_sleep() {}

/// Runs `wait`.
#[cfg(not(feature = "gpu"))]
pub fn while_gpus_idle<T>(wait: impl FnOnce() -> T) -> T {
    wait()
}

/// Whether this build has the GPU backends.
pub const HAS_BACKENDS: bool = cfg!(feature = "gpu");

/// The API behind [`vulkan`](crate::vulkan) on this system, as in the names of devices and kernel classes.
pub const WGPU_API: &str = if crate::hardware::USES_METAL { "metal" } else { "vulkan" };

/// The error message for using a GPU in a build without the backends.
pub const CPU_ONLY: &str = crate::hardware::CPU_ONLY;

/// For tests: the environment variable that multiplies the measured speed of every GPU. While it is set, software
/// Vulkan devices count as GPUs.
pub const TEST_SPEEDUP: &str = crate::hardware::TEST_SPEEDUP;

/// Whether a GPU allocation that does not fit is silently moved to host memory, as on Windows and WSL.
pub fn gpu_memory_overcommits() -> bool {
    crate::hardware::overcommits()
}

/// The size of a scratch buffer for temporary `buffers` that are live at the same time.
pub fn scratch_bytes(buffers: &[u64]) -> u64 {
    let large = buffers.iter().filter(|bytes| **bytes > 4 * KEPT_WORDS_MAX as u64);
    large.fold(0, |sum: u64, bytes| sum.saturating_add(*bytes).saturating_add(SCRATCH_ALIGNMENT))
}

/// The memory that `pools` reserve beside that scratch buffer: for the same `buffers` in small batches, and for the
/// pieces of an upload of `upload_bytes`.
pub fn pooled_bytes(pools: &Pools, buffers: &[u64], upload_bytes: u64) -> u64 {
    const PIECES_IN_FLIGHT: usize = 4;
    let small = buffers.iter().map(|bytes| (*bytes).min(4 * KEPT_WORDS_MAX as u64));
    let pieces = [upload_bytes.min(PIECE_BYTES as u64); PIECES_IN_FLIGHT];
    let sizes: Vec<u64> = small.chain(pieces.into_iter().filter(|_| pools.hold_uploads)).collect();
    pools.bytes_for(&sizes)
}

/// The memory that is added to a reservation of `bytes` for experts, so that each size class has idle slots.
pub fn reservation_slack_bytes(bytes: u64) -> u64 {
    (bytes / 32).min(128 << 20)
}
