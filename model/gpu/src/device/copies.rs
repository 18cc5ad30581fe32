//! Asynchronous copies from device memory to shared memory, for the [specialized](super::specialized) matmuls on CUDA.
//!
//! The instructions are emitted through comments, as in [`dot`](super::dot). Before `sm_80`, a copy is a load and a
//! store.

// Only the macro expansions read the arguments.
#![allow(unused_variables)]

use cubecl::{intrinsic, ir::Variable, prelude::*};

use super::{
    attention_ptx::{name, shared_address},
    product::{AT, Product, SLAB, Tile, field},
};

/// Emits `modern` for `sm_80` and newer, and `old` for the others.
fn emit(scope: &mut Scope, modern: &str, old: &str) {
    let condition = "defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 800";
    cube_comment::expand(scope, &format!("*/\n#if {condition}\n{old}\n#else\n{modern}\n#endif\n/*"));
}

fn emit_copy(scope: &mut Scope, [from, shared, to]: [Variable; 3]) {
    let source = name(from);
    let target = shared_address(shared, to, 0);
    let modern = format!(
        "asm volatile(\"cp.async.cg.shared.global [%0], [%1], 16;\" : : {target}, \"l\"((const uint32*){source}) : \"memory\");"
    );
    emit(scope, &modern, &format!("*(uint4*)({} + {}) = __ldg((const uint4*){source});", name(shared), name(to)));
}

/// The address of the first element of `array`.
#[cube]
pub fn address<T: CubePrimitive>(array: &Array<T>) -> u64 {
    intrinsic!(|scope| {
        let found = NativeExpand::<u64>::from_lit(scope, 0u64).into_mut(scope);
        cube_comment::expand(scope, &format!("*/\n{} = (uint64){};\n/*", name(*found.expand), name(*array.expand)));
        found
    })
}

/// The address of the tile's part of its matrix.
#[cube]
pub fn part_address(product: &Product, tile: &Tile) -> u64 {
    let slab = field(product, tile, SLAB);
    let mut found = 0u64;
    #[unroll]
    for index in 0..product.slabs.len() {
        found = select(slab == index, address(product.slabs.index(index)), found);
    }
    found + 16u64 * u64::cast_from(field(product, tile, AT))
}

/// Starts to copy 16 aligned bytes from the address `from` to word `to` of `shared`.
#[cube]
pub fn start(from: u64, shared: &mut SharedMemory<u32>, to: usize) {
    intrinsic!(|scope| {
        let from = from.into_mut(scope);
        let to = to.into_mut(scope);
        emit_copy(scope, [*from.expand, *shared.expand, *to.expand]);
    })
}

/// Closes a batch of this thread's copies.
#[cube]
pub fn commit() {
    intrinsic!(|scope| emit(scope, "asm volatile(\"cp.async.commit_group;\" : : : \"memory\");", ""))
}

/// Waits for all of this thread's batches but the latest `pending`.
#[cube]
pub fn finish(#[comptime] pending: usize) {
    intrinsic!(|scope| emit(scope, &format!("asm volatile(\"cp.async.wait_group {pending};\" : : : \"memory\");"), ""))
}
