//! Tests of the GPU kernels, in one binary.

mod device;
mod kernels;
mod mixers;
mod packed;
mod routers;
#[path = "../../../kernels/tests/it/support.rs"]
mod support;
