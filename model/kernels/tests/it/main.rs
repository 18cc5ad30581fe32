//! Integration tests of the CPU kernels, in one binary.

mod batches;
mod definitions;
mod groups;
mod kernels;
mod low_rank;
mod mixers;
mod packed;
mod sliced;
mod streams;
mod support;
