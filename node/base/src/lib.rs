//! Utilities shared by the node's crates: [`metrics`], the operating [`system`] interface, and safe [`text`] output.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod memory;
pub mod metrics;
mod shell;
pub mod signals;
pub mod system;
pub mod text;

/// Items that other crates of this workspace need. They are unsupported and may change in any release.
pub mod internal {
    pub use crate::memory::{Balances, Charge, MemoryLedger, MemoryUse};
    pub use crate::metrics::memory::MemoryMetrics;
    pub use crate::metrics::prompts::{MissReason, PromptMetrics};
    pub use crate::shell::{Shell, shell_flag, shell_operand, shell_path, shell_word};
}
