//! Tests and measures this machine's GPUs, to select a device. Each is tested once per process.

use std::time::Duration;

use coel_gpu::hardware::{GpuKind, Unavailable};
use coel_kernels::{
    DynKernels,
    speed::{ExpertSpeed, TokenExperts},
};
use coel_weights::{matrix::DType, slices::Precision};

use super::{
    Device, DeviceError,
    choice::{Cause, Machine, Selection, choose},
    self_check::{self, SelfCheck},
};
use crate::serve::{
    drivers::{Answers, cuda_gpus, open_with, probe, retire_this_thread, supports, vulkan_gpus, work_limit},
    setup::ExecutorKind,
    watchdog::{PROBE_LIMIT, limit, within},
};

/// Probes a GPU and runs the self-check on it. The error says why the self-check could not run to its end.
pub(crate) fn examine(device: Device, executor: ExecutorKind) -> Result<SelfCheck, String> {
    static KNOWN: Answers<(Device, ExecutorKind), Result<SelfCheck, String>> = Answers::new();
    KNOWN.get((device, executor), || {
        supports(executor, device)?;
        probe(device)?;
        self_check::run(device, executor).map_err(|why| format!("the self-check failed: {why}"))
    })
}

/// Runs a short measurement on a selected device, within the limit for one step.
pub(crate) fn with_kernels<T: Send + 'static>(
    device: Device,
    executor: ExecutorKind,
    measure: impl FnOnce(&mut dyn DynKernels) -> T + Send + 'static,
) -> Result<T, String> {
    within(work_limit(device)?.unwrap_or(Duration::MAX), move || {
        let measured = measure(&mut *open_with(device, executor, 0)?);
        retire_this_thread(device);
        Ok(measured)
    })?
}

struct ThisMachine(ExecutorKind);

impl Machine for ThisMachine {
    fn cuda(&self) -> Result<Vec<GpuKind>, Unavailable> {
        Ok(cuda_gpus()?.iter().map(|gpu| gpu.kind).collect())
    }

    fn vulkan(&self) -> Result<Vec<GpuKind>, Unavailable> {
        Ok(vulkan_gpus()?.iter().map(|gpu| gpu.kind).collect())
    }

    fn check(&self, device: Device) -> Result<(), String> {
        examine(device, self.0)?.verdict().map_err(|why| format!("the self-check failed: {why}"))
    }

    fn speed(&self, device: Device) -> Result<f64, String> {
        // The experts of Qwen1.5-MoE-A2.7B, of which a measurement takes more than a CPU's caches hold.
        let token =
            TokenExperts { layers: 24, per_layer: 4, hidden_size: 2048, intermediate_size: 1408, dtype: DType::BF16 };
        let speed = with_kernels(device, self.0, move |kernels| ExpertSpeed::measure(kernels, token));
        Ok(speed.map_err(|why| format!("measuring {device} failed: {why}"))?.bytes_s[Precision::Q4 as usize])
    }
}

/// The device that `executor` will compute on. A GPU is probed, and must compute a test layer like the CPU does; this takes
/// seconds, but only once per process. [`Device::Auto`] logs the GPUs that it skips, and falls back to the CPU.
///
/// # Errors
/// Why a GPU that was asked for by its number cannot be used.
pub fn select(device: Device, executor: ExecutorKind) -> Result<Selection, DeviceError> {
    static AUTO: Answers<ExecutorKind, Selection> = Answers::new();
    let missing = |missing| DeviceError::Missing { device, missing };
    match device {
        Device::Cpu | Device::Emulated { .. } => Ok(Selection::of(device)),
        Device::Cuda(_) | Device::Vulkan(_) => {
            ThisMachine(executor).check(device).map(|()| Selection::of(device)).map_err(missing)
        }
        Device::Auto => {
            // A mistake in the setting is no reason to skip a GPU.
            limit(PROBE_LIMIT).map_err(missing)?;
            Ok(AUTO.get(executor, || logged(choose(&ThisMachine(executor), executor))))
        }
    }
}

fn logged(selection: Selection) -> Selection {
    for ((device, reason), cause) in selection.skipped.iter().zip(&selection.causes) {
        match cause {
            Cause::Absent => tracing::debug!("skipping {device}: {reason}"),
            Cause::Unsuitable | Cause::Faulty => tracing::warn!("skipping {device}: {reason}"),
        }
    }
    if selection.causes.iter().any(|cause| *cause != Cause::Absent) {
        tracing::warn!("computing on {0}; --device {0} selects it without these warnings", selection.device);
    }
    selection
}
