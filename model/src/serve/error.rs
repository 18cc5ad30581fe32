//! The engine's error type.

use coel_kernels::fault::DeviceFault;
use coel_weights::{error::LoadError, layout::ExpertId, memory::ReadError};

use crate::{
    nn::batch::DecodeError,
    offload::OffloadError,
    serve::{device_name::DeviceError, expert_source::SourceError},
};

/// Why an engine refused or failed a job.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The job failed. The compute thread continues if the device still works.
    #[error(transparent)]
    Fault(#[from] DeviceFault),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Offload(#[from] OffloadError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{0} is not held here")]
    NotHeld(ExpertId),
    #[error("{0} has exact weights here and cannot take quantized rows")]
    RowsWanted(ExpertId),
    #[error("{0} does not exist in this model")]
    NoSuchExpert(ExpertId),
    #[error("the trunk is not loaded")]
    NoTrunk,
    #[error("the trunk is already loaded")]
    TrunkLoaded,
    #[error("{wanted} tokens of cache are needed, but at most {limit} are available here (context and KV pool)")]
    TooLong { wanted: usize, limit: usize },
    #[error("a malformed call: {0}")]
    Call(String),
    #[error("the compute thread cannot be started: {0}")]
    Start(String),
    /// The job failed. The compute thread continues if it can recover; otherwise later jobs report its fault.
    #[error("the compute thread panicked during this request: {0}")]
    Panicked(String),
    /// The compute thread has ended permanently.
    #[error("the compute thread has failed: {0}; restart the process")]
    Failed(String),
    #[error("the compute thread has stopped")]
    Stopped,
}
