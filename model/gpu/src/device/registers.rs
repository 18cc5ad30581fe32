//! The register budgets of kernels on CUDA.
//!
//! Given only a block size, ptxas spills a few registers whenever that lets one more block be resident. It stops once
//! the launch bounds state the number of blocks too.

/// The registers of a multiprocessor, on every supported card.
const REGISTER_FILE: u32 = 1 << 16;
/// The most resident blocks that every supported card allows.
const BLOCKS_MAX: u32 = 16;

/// The registers that a thread of `kernel` may use.
fn budget(kernel: &str) -> u32 {
    match kernel {
        // These wait for memory, so they need resident threads. Attention (`run`) also spills if it is allowed 128.
        "sliced" | "gate_up" | "run" => 80,
        // A tile's sums take 64, and some types spill if they are allowed 168.
        "wide_mma" => 255,
        // They keep queries and their sums, or a whole row, in registers. Only the largest take them all.
        "run_mma" | "run_split" | "rms_norm" | "add_norm" | "norm_and_score" | "gate_then_norm" | "mix" => 255,
        _ => 128,
    }
}

/// The generated `source` of `kernel`, with its budget in its launch bounds.
pub fn with_budget(source: &str, kernel: &str, threads: u32) -> String {
    let blocks = (REGISTER_FILE / (threads * budget(kernel))).clamp(1, BLOCKS_MAX);
    source.replace(&format!("__launch_bounds__({threads})"), &format!("__launch_bounds__({threads}, {blocks})"))
}
