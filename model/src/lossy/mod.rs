//! Token fusion and pruning, which reduce the bytes that expert calls send during prefill.
//!
//! | Module | Contents |
//! |---|---|
//! | `setting` | `--fuse` and `--prune`, and the [`Reduction`] that they resolve to |
//! | `costs` | calibration results, and the choices of `auto` |
//! | `reduce` | selects the rows to merge or prune, and reconstructs their outputs |
//! | [`differences`] | lossless predictive coding of rounded rows |
//!
//! Whether a row is reduced depends only on that row and on earlier rows of its request in the same window of
//! [`WINDOW_TOKENS`] positions. The engine splits prompts at window boundaries, so batching, chunking and the prefix
//! cache cannot change a reply (docs/design/expert-calls.md).

mod costs;
pub mod differences;
mod reduce;
mod setting;

pub use costs::LossyCosts;
pub(crate) use costs::{CALIBRATED, Measured};
pub use reduce::ReducedRows;
pub(crate) use reduce::{ReducedCall, ReducedPrompt, Span, WINDOW_TOKENS};
pub use setting::{Fuse, LossySettings, Prune, Reduction};
