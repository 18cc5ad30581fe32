//! Single instructions: the dot product of four signed bytes (`dp4a` in CUDA, `dot4I8Packed` in WGSL), and CUDA's
//! conversion of an f16 within a word and its permutation of bytes.
//!
//! CubeCL 0.10 has no such operations and no inline source. It does copy comments into its output, so the statement is
//! emitted inside a comment, between a closing and an opening delimiter. This relies on the names that the pinned
//! version gives to mutable variables.

use cubecl::{intrinsic, prelude::*};

/// The source language that CubeCL compiles a kernel to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Language {
    Cuda,
    Wgsl,
}

fn name(variable: cubecl::ir::Variable) -> String {
    format!("l_mut_{}", variable.index().expect("a variable"))
}

/// Emits the conversion of a mutable variable in place.
fn emit_conversion(scope: &mut Scope, variable: cubecl::ir::Variable) {
    const PTX: &str = "{.reg .b16 low, high; mov.b32 {low, high}, %0; cvt.f32.f16 %0, low;}";
    cube_comment::expand(scope, &format!("*/\nasm(\"{PTX}\" : \"+r\"({}));\n/*", name(variable)));
}

/// The bits of the f32 that equals the f16 in the low half of `bits`. Only for [`Language::Cuda`].
#[cube]
#[allow(unused_variables)] // Only the macro expansion reads the argument.
pub fn cuda_half_to_f32(bits: u32) -> u32 {
    intrinsic!(|scope| {
        let bits = bits.into_mut(scope);
        emit_conversion(scope, *bits.expand);
        bits
    })
}

/// Emits `a = permute(a, b, selectors)` for three mutable variables.
fn emit_permutation(scope: &mut Scope, variables: [cubecl::ir::Variable; 3]) {
    let [a, b, selectors] = variables.map(name);
    let operands = format!("\"+r\"({a}) : \"r\"({b}), \"r\"({selectors})");
    cube_comment::expand(scope, &format!("*/\nasm(\"prmt.b32 %0, %0, %1, %2;\" : {operands});\n/*"));
}

/// Four of the eight bytes of `a` and `b`. The low four nibbles of `selectors` index them, and must be below 8. Only for
/// [`Language::Cuda`].
#[cube]
#[allow(unused_variables)] // Only the macro expansion reads the arguments.
pub fn cuda_permute(a: u32, b: u32, selectors: u32) -> u32 {
    intrinsic!(|scope| {
        let a = a.into_mut(scope);
        let b = b.into_mut(scope);
        let selectors = selectors.into_mut(scope);
        emit_permutation(scope, [*a.expand, *b.expand, *selectors.expand]);
        a
    })
}

/// Emits `sum += dot(a, b)` for three mutable variables.
fn emit(scope: &mut Scope, variables: [cubecl::ir::Variable; 3], language: Language) {
    let [a, b, sum] = variables.map(name);
    let statement = match language {
        // NVRTC 12.0 to 12.2 declare the intrinsic `__dp4a`, but do not define it.
        Language::Cuda => format!(
            "#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 610\n\
             for (int bit = 0; bit < 32; bit += 8) {sum} += int8({a} >> bit) * int8({b} >> bit);\n\
             #else\n\
             asm(\"dp4a.s32.s32 %0, %1, %2, %0;\" : \"+r\"({sum}) : \"r\"({a}), \"r\"({b}));\n\
             #endif"
        ),
        Language::Wgsl => format!("{sum} += dot4I8Packed({a}, {b});"),
    };
    cube_comment::expand(scope, &format!("*/\n{statement}\n/*"));
}

/// `sum` plus the dot product of the signed bytes of `a` and `b`.
#[cube]
#[allow(unused_variables)] // Only the macro expansion reads the arguments.
pub fn dot4(a: u32, b: u32, sum: i32, #[comptime] language: Language) -> i32 {
    intrinsic!(|scope| {
        // The copies also work around naga, which declares a Metal variable twice if an operand is used twice.
        let (a, b, sum) = (a.into_mut(scope), b.into_mut(scope), sum.into_mut(scope));
        emit(scope, [*a.expand, *b.expand, *sum.expand], language);
        sum
    })
}
