//! The CubeCL kernels, with one source for CUDA, Vulkan and Metal.
//!
//! A kernel sees only arrays of words, descriptor tables and compile-time constants. The arithmetic matches the CPU
//! kernels operation for operation, so results are bit-identical on devices with IEEE 754 rounding and a fused `fma`.
//! The exceptions are [`blocks`], [`delta`], [`indexer`], [`side`] and [`streams`], which sum in their own order. A
//! row's result depends only on that row. The summation order is fixed by the matrix shape or by positions, never by
//! the batch or by scheduling.
//!
//! Kernels use only 32-bit integers and floats, without atomics, so every Vulkan device can run them. Tensor cores in
//! [`mma`] and shuffles in [`delta`] are optional and do not affect results. [`tiled`] serves the burn executor and is
//! the one exception to the rules above: its arguments are tensors, and its summation order depends on the batch.
//!
//! [`attention_mma`] and [`attention_split`] run only on CUDA. They round to f16, and so make a kernel class of their own.
//!
//! In CubeCL's terms, a *cube* is a CUDA thread block or a Vulkan workgroup.

// CubeCL has fewer methods and constants than Rust, and a kernel takes every buffer as an argument.
#![allow(clippy::approx_constant, clippy::manual_div_ceil, clippy::manual_range_contains)]
#![allow(clippy::manual_is_multiple_of, clippy::too_many_arguments, clippy::collapsible_if, clippy::manual_rotate)]

pub(crate) mod append;
pub(crate) mod attention;
pub(crate) mod attention_mma;
pub(crate) mod attention_ptx;
pub(crate) mod attention_split;
pub(crate) mod blocks;
pub(crate) mod codebook;
pub(crate) mod copies;
pub(crate) mod delta;
pub(crate) mod dot;
pub(crate) mod elementwise;
pub(crate) mod exact;
pub(crate) mod gate_up;
pub(crate) mod hints;
pub(crate) mod indexer;
pub(crate) mod low_bit;
pub(crate) mod low_rank;
pub(crate) mod memory;
pub(crate) mod mix;
pub(crate) mod mma;
pub(crate) mod new_row;
pub(crate) mod norm;
pub(crate) mod numbers;
pub(crate) mod packed;
pub(crate) mod product;
pub(crate) mod quantize;
pub(crate) mod registers;
pub(crate) mod route;
pub(crate) mod scores;
pub(crate) mod shortlist;
pub(crate) mod side;
pub(crate) mod sliced;
pub(crate) mod specialized;
pub(crate) mod streams;
pub(crate) mod tiled;
pub(crate) mod wide;
pub(crate) mod widen;

/// The source text of every kernel, which is part of the kernel cache's key.
#[cfg(any(test, target_os = "linux", windows))]
pub(crate) const SOURCES: &[&str] = &[
    include_str!("append.rs"),
    include_str!("attention.rs"),
    include_str!("attention_mma.rs"),
    include_str!("attention_ptx.rs"),
    include_str!("attention_split.rs"),
    include_str!("blocks.rs"),
    include_str!("codebook.rs"),
    include_str!("copies.rs"),
    include_str!("delta.rs"),
    include_str!("dot.rs"),
    include_str!("elementwise.rs"),
    include_str!("exact.rs"),
    include_str!("gate_up.rs"),
    include_str!("hints.rs"),
    include_str!("indexer.rs"),
    include_str!("low_bit.rs"),
    include_str!("low_rank.rs"),
    include_str!("memory.rs"),
    include_str!("mix.rs"),
    include_str!("mma.rs"),
    include_str!("new_row.rs"),
    include_str!("norm.rs"),
    include_str!("numbers.rs"),
    include_str!("packed.rs"),
    include_str!("product.rs"),
    include_str!("quantize.rs"),
    include_str!("registers.rs"),
    include_str!("route.rs"),
    include_str!("scores.rs"),
    include_str!("shortlist.rs"),
    include_str!("side.rs"),
    include_str!("sliced.rs"),
    include_str!("specialized.rs"),
    include_str!("streams.rs"),
    include_str!("tiled.rs"),
    include_str!("wide.rs"),
    include_str!("widen.rs"),
];

#[cfg(test)]
mod tests {
    #[test]
    fn sources_list_every_kernel_file() {
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/device")).unwrap() {
            let path = file.unwrap().path();
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(path.ends_with("mod.rs") || super::SOURCES.contains(&text.as_str()), "{}", path.display());
        }
    }
}
