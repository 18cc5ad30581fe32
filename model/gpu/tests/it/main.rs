//! Tests of the GPU kernels, in one binary.

mod attention;
mod copies;
mod device;
mod groups;
mod kernels;
#[cfg(target_os = "linux")]
mod metal;
mod mixers;
mod packed;
mod quantized;
mod routers;
mod streams;
mod sums;
#[path = "../../../kernels/tests/it/support.rs"]
mod support;
mod tiled;
