//! Tests of whole passes. They are unit tests so that they can run the generic (GPU) implementation on the CPU.

mod interface;
mod memory;
mod results;
mod support;
