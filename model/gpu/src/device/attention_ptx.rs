//! The PTX instructions of [`attention_mma`](super::attention_mma), for `sm_80` and newer.
//!
//! They are emitted through comments, as in [`dot`](super::dot). CubeCL's own forms need NVIDIA's f16, WMMA and barrier
//! headers. It declares only the arrays that its own operations use, so every array passed here needs such a use.

// Only the macro expansions read the arguments.
#![allow(unused_variables)]

use cubecl::{
    intrinsic,
    ir::{Variable, VariableKind},
    prelude::*,
};

/// The name of a mutable variable or an array in CubeCL's output.
pub fn name(variable: Variable) -> String {
    let prefix = match variable.kind {
        VariableKind::LocalMut { .. } => "l_mut",
        VariableKind::LocalArray { .. } => "l_arr",
        VariableKind::SharedArray { .. } => "shared_memory",
        VariableKind::GlobalInputArray(_) | VariableKind::GlobalOutputArray(_) => "buffer",
        kind => unreachable!("{kind:?} is not an operand"),
    };
    format!("{prefix}_{}", variable.index().expect("a variable"))
}

/// The operands for `count` elements of `array`, from `first` on.
fn elements(constraint: &str, array: Variable, first: usize, count: usize) -> String {
    let array = name(array);
    Vec::from_iter((first..first + count).map(|index| format!("\"{constraint}\"({array}[{index}])"))).join(", ")
}

/// The operand for the address of word `at + skip` of `shared`.
pub fn shared_address(shared: Variable, at: Variable, skip: usize) -> String {
    format!("\"r\"(uint32(__cvta_generic_to_shared({} + {} + {skip})))", name(shared), name(at))
}

/// Emits an instruction that works on registers alone.
fn emit(scope: &mut Scope, ptx: &str, outputs: &str, inputs: &str) {
    cube_comment::expand(scope, &format!("*/\nasm volatile(\"{ptx};\" : {outputs} : {inputs});\n/*"));
}

/// Emits an instruction that accesses memory.
fn emit_access(scope: &mut Scope, ptx: &str, outputs: &str, inputs: &str) {
    emit(scope, ptx, outputs, &format!("{inputs} : \"memory\""));
}

/// Adds the product of 16 by 16 and 16 by 8 f16 values to `sums[sums_at..][..4]`. The factors are `a[a_at..][..4]` and
/// `b[b_at..][..2]`.
#[cube]
pub fn multiply_add(
    a: &Array<u32>,
    b: &Array<u32>,
    sums: &mut Array<f32>,
    #[comptime] a_at: usize,
    #[comptime] b_at: usize,
    #[comptime] sums_at: usize,
) {
    intrinsic!(|scope| {
        let ptx = "mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32 \
                   {%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3}";
        let factors = [elements("r", *a.expand, a_at, 4), elements("r", *b.expand, b_at, 2)].join(", ");
        emit(scope, ptx, &elements("+f", *sums.expand, sums_at, 4), &factors);
    })
}

/// Loads four matrices of 8 by 8 f16 values into `matrices`. Lane `8 i + r` passes the word offset of row `r` of matrix
/// `i`.
#[cube]
pub fn load_matrices(shared: &SharedMemory<u32>, at: usize, matrices: &mut Array<u32>, #[comptime] transposed: bool) {
    intrinsic!(|scope| {
        let at = at.into_mut(scope);
        let order = if transposed { ".trans" } else { "" };
        let ptx = format!("ldmatrix.sync.aligned.m8n8.x4{order}.shared.b16 {{%0, %1, %2, %3}}, [%4]");
        emit_access(
            scope,
            &ptx,
            &elements("=r", *matrices.expand, 0, 4),
            &shared_address(*shared.expand, *at.expand, 0),
        );
    })
}

/// Starts to copy four words from `global[from + skip]` to `shared[to + skip]`. All offsets are multiples of four.
#[cube]
pub fn start_copy(
    global: &Array<u32>,
    from: usize,
    shared: &mut SharedMemory<u32>,
    to: usize,
    #[comptime] skip: usize,
) {
    intrinsic!(|scope| {
        let from = from.into_mut(scope);
        let to = to.into_mut(scope);
        let target = shared_address(*shared.expand, *to.expand, skip);
        let source = format!("\"l\"({} + {} + {skip})", name(*global.expand), name(*from.expand));
        emit_access(scope, "cp.async.cg.shared.global [%0], [%1], 16", "", &format!("{target}, {source}"));
    })
}

/// Waits for the copies that this thread has started.
#[cube]
pub fn finish_copies() {
    intrinsic!(|scope| emit_access(scope, "cp.async.wait_all", "", ""))
}

/// Two values rounded to f16, in one word.
#[cube]
pub fn pack(low: f32, high: f32) -> u32 {
    intrinsic!(|scope| {
        let low = low.into_mut(scope);
        let high = high.into_mut(scope);
        let word = NativeExpand::<u32>::from_lit(scope, 0u32).into_mut(scope);
        let inputs = format!("\"f\"({}), \"f\"({})", name(*high.expand), name(*low.expand));
        emit(scope, "cvt.rn.f16x2.f32 %0, %1, %2", &format!("\"=r\"({})", name(*word.expand)), &inputs);
        word
    })
}

/// `2^x`, within two units in the last place. It is exact at 0.
#[cube]
pub fn exp2(x: f32) -> f32 {
    intrinsic!(|scope| {
        let x = x.into_mut(scope);
        emit(scope, "ex2.approx.ftz.f32 %0, %0", &format!("\"+f\"({})", name(*x.expand)), "");
        x
    })
}
