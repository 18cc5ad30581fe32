//! Checks a GPU's background copies against its blocking ones, which replace them if they fail.
//!
//! It copies one expert a few times, so its result is not cached.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
    time::{Duration, Instant},
};

use coel_kernels::{DeviceExpert, DeviceWork, DynKernels, Gated, fault::DeviceFault, streaming::Destination};
use coel_weights::slices::Weight;

use super::SelfCheck;

/// A copy that takes longer has failed.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl SelfCheck {
    pub(crate) fn copies(&self, kernels: &mut dyn DynKernels, weights: &Gated<Weight>) {
        let outcome = catch_unwind(AssertUnwindSafe(|| copies_agree(kernels, weights, self.threads)));
        // A lack of memory says nothing about the copies.
        let passed = outcome.unwrap_or_else(|cause| matches!(cause.downcast_ref(), Some(DeviceFault::Full { .. })));
        if !passed && kernels.use_blocking_copies() {
            tracing::warn!("{} uses blocking copies, because background copies failed the self-check", self.device);
        }
    }
}

fn wait_for<T>(mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let since = Instant::now();
    loop {
        let result = poll();
        if result.is_some() || since.elapsed() > COPY_TIMEOUT {
            return result;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// The bits of the expert's output for a fixed row. Frees the expert.
fn output(kernels: &mut dyn DynKernels, expert: DeviceExpert, width: usize) -> Vec<u32> {
    let row = kernels.upload((0..width).map(|index| (index % 16) as f32 / 8.0 - 0.95).collect(), width);
    let output = kernels.experts(&row, &[DeviceWork { expert: &expert, rows: &[0] }]);
    kernels.download(output).into_iter().map(f32::to_bits).collect()
}

fn copies_agree(kernels: &mut dyn DynKernels, weights: &Gated<Weight>, threads: usize) -> bool {
    let width = weights.up.cols();
    let mut found = Vec::new();
    if let Some(cached) = kernels.start_expert_upload(weights, Destination::Cache) {
        if wait_for(|| kernels.is_expert_uploaded(&cached).then_some(())).is_none() {
            return false;
        }
        found.push(output(kernels, cached, width));
    }
    if kernels.reserve_expert_staging(2 * kernels.expert_bytes(weights), threads)
        && let Some(staged) = kernels.start_expert_upload(weights, Destination::Staging)
    {
        found.push(output(kernels, staged, width));
    }
    let plain = kernels.expert(weights.clone());
    let Some(downloaded) = wait_for(kernels.start_expert_download(&plain)) else { return false };
    let expected = output(kernels, plain, width);
    let returned = kernels.expert(downloaded);
    found.push(output(kernels, returned, width));
    found.iter().all(|bits| *bits == expected)
}
