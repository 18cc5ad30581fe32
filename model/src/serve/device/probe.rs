//! Tests and measures this machine's GPUs, to select a device. Each is tested once per process.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::Duration,
};

use coel_gpu::hardware::{GpuKind, TEST_SPEEDUP, Unavailable};
use coel_kernels::{DynKernels, fault::DeviceFault};

use super::{
    Device, DeviceError,
    choice::{Cause, Machine, Selection, TokenTimes, choose},
    error::ProbeError,
    synthetic, timing,
    workload::Workload,
};
use crate::serve::{
    drivers::{
        DriverError, Memo, cuda_gpus, open_kernels, probe, retire_this_thread, supports, vulkan_gpus, work_limit,
    },
    error::EngineError,
    setup::ExecutorKind,
    watchdog::{PROBE_LIMIT, limit, within},
};

/// Probes a GPU, and runs the self-check on a small model.
fn examine(device: Device, executor: ExecutorKind) -> Result<(), ProbeError> {
    static KNOWN: Memo<(Device, ExecutorKind), Result<(), ProbeError>> = Memo::new();
    KNOWN.get((device, executor), || {
        supports(executor, device)?;
        probe(device)?;
        let checked = with_kernels(device, executor, 1, move |kernels| {
            synthetic::BASIC.check(kernels, device, executor).map_err(ProbeError::of_self_check)?;
            kernels.works().then_some(()).ok_or(ProbeError::WrongMatmul)
        });
        checked.map_err(ProbeError::Aborted)?
    })
}

/// Runs the self-check on one synthetic model or weight format per item. A failed check is an [`EngineError::Device`].
pub(crate) fn examine_fully(device: Device, executor: ExecutorKind) -> impl Iterator<Item = Result<(), EngineError>> {
    synthetic::cases(executor).into_iter().map(move |case| {
        with_kernels(device, executor, 1, move |kernels| case.check(kernels, device, executor))
            .unwrap_or_else(|why| Err(EngineError::Start(why.to_string())))
    })
}

/// Runs a short measurement on a selected device, under the watchdog's timeout for one step.
pub(crate) fn with_kernels<T: Send + 'static>(
    device: Device,
    executor: ExecutorKind,
    threads: usize,
    measure: impl FnOnce(&mut dyn DynKernels) -> T + Send + 'static,
) -> Result<T, DriverError> {
    within(work_limit(device)?.unwrap_or(Duration::MAX), move || {
        // A measurement that runs out of memory must still free its allocations.
        let measured =
            catch_unwind(AssertUnwindSafe(|| open_kernels(device, executor, threads).map(|mut it| measure(&mut *it))));
        let must_free = match &measured {
            Ok(opened) => opened.is_ok(),
            Err(cause) => matches!(cause.downcast_ref(), Some(DeviceFault::Full { .. })),
        };
        if must_free {
            retire_this_thread(device);
        }
        measured.unwrap_or_else(|cause| resume_unwind(cause))
    })?
}

/// A GPU that has failed, and why.
type Failed = (Device, String);

/// Whether `other` is Vulkan's name for a card like the CUDA device `cuda`.
fn is_same_card(cuda: Device, other: Device) -> bool {
    let (Device::Cuda(index), Device::Vulkan(number)) = (cuda, other) else { return false };
    let cuda_cards = cuda_gpus().unwrap_or_default();
    let vulkan_cards = vulkan_gpus().unwrap_or_default();
    let (Some(cuda_card), Some(vulkan_card)) = (cuda_cards.get(index), vulkan_cards.get(number)) else { return false };
    // CUDA's listing adds details in parentheses to the card's name.
    cuda_card.name.starts_with(&format!("{} (", vulkan_card.name))
}

struct ThisMachine<'a> {
    executor: ExecutorKind,
    workload: Option<&'a Workload>,
    failed: &'a [Failed],
}

impl Machine for ThisMachine<'_> {
    fn cuda(&self) -> Result<Vec<GpuKind>, Unavailable> {
        Ok(cuda_gpus()?.iter().map(|gpu| gpu.kind).collect())
    }

    fn vulkan(&self) -> Result<Vec<GpuKind>, Unavailable> {
        Ok(vulkan_gpus()?.iter().map(|gpu| gpu.kind).collect())
    }

    fn check(&self, device: Device) -> Result<(), ProbeError> {
        match self.failed.iter().find(|(failed, _)| *failed == device || is_same_card(*failed, device)) {
            Some((_, why)) => Err(ProbeError::FailedBefore(why.clone())),
            None => examine(device, self.executor),
        }
    }

    fn knows_model(&self) -> bool {
        self.workload.is_some()
    }

    fn time(&self, device: Device) -> Result<TokenTimes, ProbeError> {
        let workload = self.workload.cloned().unwrap_or_else(Workload::typical);
        let times =
            with_kernels(device, self.executor, workload.threads, move |kernels| timing::measure(kernels, &workload));
        let TokenTimes { decode_s, prefill_s } = times.map_err(|source| ProbeError::Timing { device, source })?;
        tracing::debug!(%device, decode_s, prefill_s, "timed the matmuls of a token");
        // Tests can make a GPU appear faster than it is.
        let speedup = device.gpu().and_then(|_| std::env::var(TEST_SPEEDUP).ok()?.parse::<f64>().ok()).unwrap_or(1.0);
        Ok(TokenTimes { decode_s: decode_s / speedup, prefill_s: prefill_s / speedup })
    }
}

/// The device that `executor` will compute on. A GPU is probed, and must compute a test layer like the CPU does; this
/// takes seconds, but only once per process. [`Device::Auto`] logs the GPUs that it skips, and falls back to the CPU.
///
/// # Errors
/// An explicitly requested GPU is unusable, or the probe's timeout setting is invalid.
pub fn select(device: Device, executor: ExecutorKind) -> Result<Selection, DeviceError> {
    select_for(device, executor, None)
}

/// Like [`select`]. With a `workload`, [`Device::Auto`] also skips every GPU that does not run that workload faster
/// than the CPU. The choice for a workload is made once per process.
pub fn select_for(
    device: Device,
    executor: ExecutorKind,
    workload: Option<&Workload>,
) -> Result<Selection, DeviceError> {
    select_except(device, executor, workload, &[])
}

/// Like [`select_for`]. [`Device::Auto`] skips the `failed` GPUs without touching them.
pub fn select_except(
    device: Device,
    executor: ExecutorKind,
    workload: Option<&Workload>,
    failed: &[Failed],
) -> Result<Selection, DeviceError> {
    static AUTO: Memo<(ExecutorKind, Option<Workload>, Vec<Failed>), Selection> = Memo::new();
    let machine = ThisMachine { executor, workload, failed };
    let missing = |missing| DeviceError::Missing { device, missing };
    match device {
        Device::Cpu | Device::Emulated { .. } => Ok(Selection::of(device)),
        Device::Cuda(_) | Device::Vulkan(_) => {
            examine(device, executor).map(|()| Selection::of(device)).map_err(|error| missing(error.to_string()))
        }
        Device::Auto => {
            // An invalid timeout setting is an error, instead of a reason to skip the GPU.
            limit(PROBE_LIMIT).map_err(|error| missing(error.to_string()))?;
            Ok(AUTO.get((executor, workload.cloned(), failed.to_vec()), || logged(choose(&machine, executor))))
        }
    }
}

/// Logs a selection, unless the same selection was already logged for another model.
fn logged(selection: Selection) -> Selection {
    static LOGGED: Memo<Selection, ()> = Memo::new();
    // The memo runs `log` only for a selection that it has not seen.
    LOGGED.get(selection.clone(), || log(&selection));
    selection
}

fn log(selection: &Selection) {
    for ((device, reason), cause) in selection.skipped.iter().zip(&selection.causes) {
        match cause {
            Cause::Absent => tracing::debug!("skipping {device}: {reason}"),
            Cause::Unsuitable | Cause::Faulty => tracing::warn!("skipping {device}: {reason}"),
        }
    }
    if selection.causes.iter().any(|cause| *cause != Cause::Absent) {
        tracing::warn!("computing on {0}; --device {0} selects it without these warnings", selection.device);
    }
}
