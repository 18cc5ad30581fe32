//! How a device fails.
//!
//! A device works through a queue, so its failure shows at some later operation, whichever that is. Operations therefore return no
//! errors: they unwind with a [`DeviceFault`], which the owner of the kernels catches.

use std::{fmt, panic};

/// Why a device did not do its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceFault {
    /// It has no room for so many bytes more. What it holds is unharmed.
    Full { bytes: u64 },
    /// Queued work is lost, in the driver's words. The device may be, too.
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
