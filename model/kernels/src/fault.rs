//! Device failures.
//!
//! Devices execute asynchronously, so a failure surfaces in an arbitrary later operation. Operations therefore return
//! no errors. They unwind with a [`DeviceFault`], which the owner of the kernels catches.

use std::{fmt, panic};

/// The unwind payload of a failed device operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceFault {
    /// An allocation of `bytes` failed. Existing allocations are intact.
    Full { bytes: u64 },
    /// Queued work was lost, and possibly the device too. Holds the driver's message.
    Failed(String),
}

impl DeviceFault {
    /// Unwinds with this fault.
    pub fn raise(self) -> ! {
        panic::resume_unwind(Box::new(self))
    }
}

impl fmt::Display for DeviceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full { bytes } => write!(
                f,
                "the GPU is out of memory ({} MiB more needed); lower --vram, or stop other programs that use it",
                bytes.div_ceil(1 << 20)
            ),
            Self::Failed(why) => write!(f, "the GPU failed ({why}); --device cpu works without it"),
        }
    }
}

impl std::error::Error for DeviceFault {}
