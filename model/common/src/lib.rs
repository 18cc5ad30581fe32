//! The types and arithmetic that the engine and the planner share.
//!
//! | Modules | Contents |
//! |---|---|
//! | [`footprint`], [`inventory`], [`window`], [`slots`], [`ledger`] | the memory that a range of layers needs, and that an engine uses |
//! | [`router`], [`routed`], [`trace`] | the experts chosen for a row, their counts, and recordings of them |
//! | [`sums`], [`rounding`], [`codec`] | fixed-point expert sums, and the precision and encoding of expert calls |
//! | `shares` | the part of a matmul that idle peers compute |
//!
//! Nothing here depends on a GPU or an engine, so the planner does not either. `coel-model` re-exports these modules.

pub mod codec;
pub mod footprint;
pub mod internal;
pub mod inventory;
pub mod ledger;
pub mod rounding;
pub mod routed;
pub mod router;
mod shares;
pub mod slots;
pub mod sums;
pub mod trace;
pub mod window;

/// Maximum rows per forward pass. Longer input is split, which bounds buffers and frames.
pub const CHUNK_ROWS: usize = 256;

/// Default tokens per KV page. It keeps page tables short, and a session wastes less than one page.
pub const PAGE_TOKENS: usize = 32;
