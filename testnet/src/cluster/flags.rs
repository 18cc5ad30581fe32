//! Flags that several commands pass on to their nodes.

use coel_model::serve::setup::ExecutorKind;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ExecutorArg {
    /// The nodes' executor: `tuned` (coel's own kernels) or `burn` (burn's tensor operations).
    #[arg(long, value_name = "EXECUTOR", default_value_t)]
    pub executor: ExecutorKind,
}
