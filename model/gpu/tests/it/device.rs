//! The test device: `cuda:0` if present, otherwise `vulkan:0`, which may be a software renderer.
//!
//! Without either, tests print a notice and pass. With `COEL_REQUIRE_VULKAN=1`, as in CI, they fail.

use std::{
    env,
    io::{Write, stderr},
    sync::Once,
};

use coel_gpu::{
    cuda,
    kernels::{TensorCores, on_cuda, on_vulkan},
    vulkan,
};
use coel_kernels::DynKernels;

/// The kernels as an engine opens them.
pub fn gpu() -> Option<Box<dyn DynKernels>> {
    gpu_with(TensorCores::Auto)
}

pub fn gpu_with(tensor_cores: TensorCores) -> Option<Box<dyn DynKernels>> {
    if cuda::probe(0).is_ok() {
        return Some(on_cuda(0, tensor_cores));
    }
    vulkan_device().map(|opened| on_vulkan(opened, tensor_cores))
}

pub fn vulkan_device() -> Option<vulkan::Opened> {
    static SAID: Once = Once::new();
    match vulkan::open(0) {
        Ok(opened) => Some(opened),
        Err(why) => {
            assert!(env::var_os("COEL_REQUIRE_VULKAN").is_none(), "a Vulkan device is required here: {why}");
            // Bypass the test harness, which captures the output of passing tests.
            let said = "skipped: no Vulkan driver; apt-get install mesa-vulkan-drivers";
            SAID.call_once(|| writeln!(stderr(), "{said}").expect("stderr"));
            None
        }
    }
}
