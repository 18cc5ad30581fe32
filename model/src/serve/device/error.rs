//! The reasons that device selection rejects a GPU.

use std::sync::Arc;

use coel_kernels::fault::DeviceFault;

use super::{Device, DeviceError};
use crate::serve::{drivers::DriverError, error::EngineError, watchdog::CallError};

/// A failure while probing, checking or timing a device.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The self-check did not run to its end.
    #[error("the self-check failed: {}", without_advice(.0))]
    Aborted(#[source] DriverError),
    /// The self-check's own account of the GPU's defect.
    #[error("{0}")]
    Rejected(String),
    #[error("the self-check failed: {0}")]
    Engine(#[source] Arc<EngineError>),
    #[error("the self-check failed: a test matmul differs from the CPU")]
    WrongMatmul,
    /// The reason that the caller gave for an earlier failure of this GPU.
    #[error("{0}")]
    FailedBefore(String),
    #[error("measuring {device} failed: {source}")]
    Timing { device: Device, source: DriverError },
}

impl ProbeError {
    pub(super) fn of_self_check(error: EngineError) -> Self {
        match error {
            EngineError::Device(DeviceError::Missing { missing, .. }) => Self::Rejected(missing),
            other => Self::Engine(Arc::new(other)),
        }
    }
}

/// The message without a fault's advice to use the CPU, since device selection adds its own.
fn without_advice(error: &DriverError) -> String {
    match error {
        DriverError::Call(CallError::Fault(DeviceFault::Failed(why))) => format!("the GPU failed ({why})"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_in_the_self_check_gives_its_advice_once() {
        let fault = DeviceFault::Failed("reset".into());
        let missing = ProbeError::Aborted(CallError::of_panic(&fault).into()).to_string();
        let error = DeviceError::Missing { device: Device::Cuda(0), missing };
        assert_eq!(error.to_string(), format!("cuda:0 cannot be used: the self-check failed: {fault}"));
    }
}
