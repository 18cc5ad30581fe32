//! Tests of the GPU kernels, in one binary.

mod device;
mod kernels;
#[path = "../../../kernels/tests/it/support.rs"]
mod support;
