//! Hints that only CUDA follows. A kernel emits them as comments, which [`for_cuda`] replaces in its generated source.

use cubecl::{intrinsic, prelude::*};

const AWAIT_INPUTS: &str = "/* await inputs */";
const UNROLL: &str = "/* unroll */";

/// Waits for the previous kernel, and then lets the next one start.
const WAIT: &str = r#"
#if !defined(__CUDA_ARCH__) || __CUDA_ARCH__ >= 900
asm volatile("griddepcontrol.wait;" ::: "memory");
asm volatile("griddepcontrol.launch_dependents;");
#endif
"#;

fn emit(scope: &mut Scope, hint: &str) {
    cube_comment::expand(scope, &format!("*/\n{hint}\n/*"));
}

/// From `sm_90` on, a kernel starts while the previous one runs, and waits for it here. Before that it may read only what
/// was uploaded, such as tables and weights, and must write nothing but shared memory. At least one cube has to get here.
/// A kernel without this call waits at its start.
#[cube]
pub fn await_inputs() {
    intrinsic!(|scope| emit(scope, AWAIT_INPUTS))
}

/// Unrolls the loop that follows sixteen times, so that its loads overlap. Its bounds must already be in variables.
#[cube]
pub fn unroll_next() {
    intrinsic!(|scope| emit(scope, UNROLL))
}

/// The generated `source` of a kernel, with its hints applied. `can_overlap` is whether it may start early.
pub fn for_cuda(source: &str, can_overlap: bool) -> String {
    // The attribute needs `sm_70`, and changes nothing for a struct whose address is not taken.
    let mut source = source.replace("__grid_constant__ ", "").replace(UNROLL, "#pragma unroll 16");
    if !can_overlap {
        return source;
    }
    if !source.contains(AWAIT_INPUTS) {
        let declaration = source.find("__global__").expect("the source has a kernel");
        let body = declaration + source[declaration..].find('{').expect("the kernel has a body");
        source.insert_str(body + 1, AWAIT_INPUTS);
    }
    // The compiler may move a load through a restricted pointer above the wait.
    source.replace("__restrict__ ", "").replace(AWAIT_INPUTS, WAIT)
}
