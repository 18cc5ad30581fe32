//! Divides one GPU's memory among the nodes of a mesh. On its own, each node would count on all of the free memory.

use std::path::Path;

use anyhow::{Context, Result};
use coel_model::serve::device;
use coel_model::serve::device_name::Device;
use coel_model::serve::scratch::gpu_memory;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::budget::ModelSizes;
use coel_placement::size::Size;
use coel_store::Precision;
use coel_weights::folder::ModelFolder;

use super::node::NodeSpec;
use crate::checkpoint::budget::Budget;

/// GPU memory that the driver takes for each process. A guess.
const CONTEXT_BYTES: u64 = 384 << 20;
/// Host memory that the driver and its kernel compiler may take in each process. A guess.
const DRIVER_HOST_BYTES: u64 = 1 << 30;
/// Nodes inherit no other `COEL_*` variable about GPUs.
const TIMEOUT_VARIABLE: &str = "COEL_GPU_TIMEOUT";

/// One node's equal share of a GPU, for one model.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GpuShare {
    pub device: Device,
    /// The most that a node may allocate on the GPU.
    pub bytes: u64,
    /// Scratch memory and allocator waste, which `--vram` includes and `--memory` does not.
    overhead_bytes: u64,
    /// The trunk, KV cache and buffers, which cannot be offloaded.
    fixed_bytes: u64,
    /// Host memory that offload needs besides the experts.
    offload_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "a node's share of {device} is {}, but its trunk, KV cache and buffers need {}; use fewer --nodes, a smaller \
     model or --device cpu",
    Size(*.share_bytes), Size(*.needed_bytes)
)]
pub(crate) struct ShareTooSmall {
    device: Device,
    share_bytes: u64,
    needed_bytes: u64,
}

impl GpuShare {
    /// Checks `device` and measures its free memory. `None` if it is not a GPU, or `auto` finds none. `model` needs only
    /// the checkpoint's headers. Blocks.
    pub fn measure(device: Device, executor: ExecutorKind, model: &Path, nodes: usize) -> Result<Option<Self>> {
        let fixed_bytes = Budget::for_executor(model, executor)?.fixed_bytes;
        let folder = ModelFolder::open(model)?;
        let sizes = ModelSizes::of_folder(&folder);
        let device = device::select(device, executor).context("--device")?.device;
        Ok(gpu_memory(device, executor, Some(folder.spec())).map(|memory| Self {
            device,
            bytes: (memory.budget(None) / nodes as u64).saturating_sub(CONTEXT_BYTES),
            overhead_bytes: memory.overhead,
            fixed_bytes,
            // Each of the two memories can end with space for less than one expert.
            offload_bytes: sizes.offload_fixed_bytes(Precision::Exact)
                + 2 * sizes.largest_expert_bytes(Precision::Exact),
        }))
    }

    /// Moves a node to the GPU, with space for as many weights as before. Experts beyond the share go to host memory.
    pub fn apply(&self, mut spec: NodeSpec) -> Result<NodeSpec, ShareTooSmall> {
        let needed_bytes = self.fixed_bytes.min(spec.memory_bytes) + self.overhead_bytes;
        if self.bytes < needed_bytes {
            return Err(ShareTooSmall { device: self.device, share_bytes: self.bytes, needed_bytes });
        }
        spec.flags.extend(["--device".into(), self.device.to_string().into()]);
        spec.env.extend(std::env::var_os(TIMEOUT_VARIABLE).map(|seconds| (TIMEOUT_VARIABLE.into(), seconds)));
        let excess_bytes = (spec.memory_bytes + self.overhead_bytes).saturating_sub(self.bytes);
        if excess_bytes > 0 {
            spec.flags.extend(["--vram".into(), self.bytes.to_string().into()]);
            spec.memory_bytes = excess_bytes + self.offload_bytes;
        }
        Ok(spec)
    }

    /// Resident memory that a node may have beyond a CPU node's. An integrated GPU's memory is resident too.
    pub fn host_allowance_bytes(&self) -> u64 {
        DRIVER_HOST_BYTES + self.overhead_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn experts_beyond_the_share_are_offloaded_and_the_trunk_must_fit() {
        let apply = |bytes| {
            let share =
                GpuShare { device: Device::Cuda(1), bytes, overhead_bytes: 10, fixed_bytes: 40, offload_bytes: 5 };
            let spec = share.apply(NodeSpec { memory_bytes: 100, ..NodeSpec::default() })?;
            let flags: Vec<_> = spec.flags.iter().map(|flag| flag.to_string_lossy()).collect();
            Ok::<_, ShareTooSmall>(format!("{} --memory {}", flags.join(" "), spec.memory_bytes))
        };
        assert_eq!(apply(110).unwrap(), "--device cuda:1 --memory 100");
        assert_eq!(apply(50).unwrap(), "--device cuda:1 --vram 50 --memory 65");
        assert_eq!(apply(49).unwrap_err().needed_bytes, 50);
    }
}
