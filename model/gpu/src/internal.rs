//! Items that are public only for the workspace's other crates. They are unsupported, and may change in any release.

#[cfg(feature = "gpu")]
pub use crate::{
    matmul::matmul,
    planted::{plant, planted},
};

/// No kernel runs in this build, so none is faulty.
#[cfg(not(feature = "gpu"))]
pub fn planted() -> Option<String> {
    None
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
