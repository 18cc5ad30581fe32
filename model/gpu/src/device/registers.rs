//! The register budgets of kernels on CUDA.
//!
//! Given only a block size, ptxas spills a few registers whenever that lets one more block be resident. It stops once
//! the launch bounds state the number of blocks too. CubeCL 0.10 cannot state it, so the kernel's body redeclares the
//! kernel, through a comment as in [`dot`](super::dot).

use std::any::TypeId;

use cubecl::{cuda::CudaRuntime, ir::StorageType, prelude::*};

/// The registers of a multiprocessor, on every supported card.
const REGISTER_FILE: u32 = 1 << 16;
/// The most resident blocks that every supported card allows.
const BLOCKS_MAX: u32 = 16;

/// The registers that a thread of `kernel` may use.
fn budget(kernel: &str) -> u32 {
    match kernel {
        // With 80, NVRTC 13.5 spills.
        "exact" => 96,
        // These wait for memory, so they need resident threads. Attention (`run`) also spills if it is allowed 128.
        "sliced" | "mma" | "run" => 80,
        // It keeps its queries and their sums in registers. Only heads of 256 values take them all.
        "run_mma" => 255,
        // Half of these hold sums, and the next span waits in others.
        "wide_mma" => 255,
        _ => 128,
    }
}

/// The budget before `sm_61`, where a loop takes the place of `dp4a` and needs more registers.
fn budget_without_dp4a(kernel: &str) -> u32 {
    if kernel == "packed" { 168 } else { budget(kernel) }
}

/// A kernel that is compiled with its register budget.
pub(crate) struct Budgeted<K> {
    kernel: K,
    is_cuda: bool,
}

impl<K> Budgeted<K> {
    pub(crate) fn on<R: Runtime>(kernel: K) -> Self {
        Self { kernel, is_cuda: TypeId::of::<R>() == TypeId::of::<CudaRuntime>() }
    }
}

impl<K: CubeKernel> KernelMetadata for Budgeted<K> {
    fn name(&self) -> &'static str {
        self.kernel.name()
    }

    fn id(&self) -> KernelId {
        self.kernel.id()
    }

    fn address_type(&self) -> StorageType {
        self.kernel.address_type()
    }
}

impl<K: CubeKernel> CubeKernel for Budgeted<K> {
    fn define(&self) -> KernelDefinition {
        let mut definition = self.kernel.define();
        if self.is_cuda {
            let name = &definition.options.kernel_name;
            let threads = definition.cube_dim.num_elems();
            let blocks_within = |registers: u32| (REGISTER_FILE / (threads * registers)).clamp(1, BLOCKS_MAX);
            let blocks = blocks_within(budget(name));
            let blocks_without_dp4a = blocks_within(budget_without_dp4a(name));
            let declaration = format!(
                "*/\n#ifdef __CUDACC_RTC__\n\
                 constexpr int resident_blocks = __CUDA_ARCH__ < 610 ? {blocks_without_dp4a} : {blocks};\n\
                 extern __global__ __launch_bounds__({threads}, resident_blocks) decltype({name}) {name};\n\
                 #endif\n/*"
            );
            cube_comment::expand(&mut definition.body, &declaration);
        }
        definition
    }
}
