//! The types and arithmetic that the engine and the planner share.
//!
//! | Modules | Contents |
//! |---|---|
//! | [`footprint`], [`inventory`], [`window`], [`slots`], [`ledger`] | the memory that a range of layers needs, and that an engine uses |
//! | [`router`], [`routed`], [`trace`] | the experts chosen for a row, their counts, and recordings of them |
//! | [`sums`], [`rounding`], [`codec`] | fixed-point expert sums, and the precision and encoding of expert calls |
//!
//! Nothing here depends on a GPU or an engine, so the planner does not either. `coel-model` re-exports these modules.

pub mod codec;
pub mod footprint;
pub mod inventory;
pub mod ledger;
pub mod rounding;
pub mod routed;
pub mod router;
pub mod slots;
pub mod sums;
pub mod trace;
pub mod window;

/// Most rows computed at once; a longer input is split, which bounds buffers and frames.
pub const CHUNK_ROWS: usize = 256;

/// Tokens of a page unless another size is asked for: a table stays short, and a session wastes at most one page less
/// a token.
pub const PAGE_TOKENS: usize = 32;
