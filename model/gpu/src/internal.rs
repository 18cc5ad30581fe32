//! Items that are public only for the workspace's other crates. They are unsupported, and may change in any release.

/// Whether this build has the GPU backends.
pub const HAS_BACKENDS: bool = cfg!(feature = "gpu");

/// Why a build without them cannot use a GPU.
pub const CPU_ONLY: &str = crate::hardware::CPU_ONLY;
