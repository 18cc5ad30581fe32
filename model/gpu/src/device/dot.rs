//! The dot product of four signed bytes: `dp4a` in CUDA, `dot4I8Packed` in WGSL.
//!
//! CubeCL 0.10 has no such operation and no inline source. It does copy comments into its output, so the statement is
//! emitted inside a comment, between a closing and an opening delimiter. This relies on the names that the pinned
//! version gives to mutable variables.

use cubecl::{intrinsic, prelude::*};

/// The source language that CubeCL compiles a kernel to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Language {
    Cuda,
    Wgsl,
}

/// Emits `sum += dot(a, b)` for three mutable variables.
fn emit(scope: &mut Scope, variables: [cubecl::ir::Variable; 3], language: Language) {
    let [a, b, sum] = variables.map(|variable| format!("l_mut_{}", variable.index().expect("a variable")));
    let statement = match language {
        Language::Cuda => format!(
            "#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 610\n\
             for (int bit = 0; bit < 32; bit += 8) {sum} += int8({a} >> bit) * int8({b} >> bit);\n\
             #else\n\
             {sum} = __dp4a(int({a}), int({b}), {sum});\n\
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
