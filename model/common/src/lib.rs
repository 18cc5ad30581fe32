//! The types and arithmetic that the engine and the planner share.
//!
//! | Modules | Contents |
//! |---|---|
//! | [`footprint`], [`inventory`], [`window`], [`slots`], [`ledger`] | the memory that a range of layers needs, and that an engine uses |
//! | [`router`], [`routed`], [`trace`] | the experts chosen for a row, their counts, and recordings of them |
//! | [`sums`], [`rounding`], [`codec`] | fixed-point expert sums, and the precision and encoding of expert calls |
//! | `shares` | the part of a matmul that idle peers compute |
//!
//! Nothing here depends on a GPU or an engine, so the planner does not either.

pub mod codec;
pub mod footprint;
pub mod inventory;
pub mod ledger;
pub mod rounding;
pub mod routed;
pub mod router;
pub mod shares;
pub mod slots;
pub mod sums;
pub mod times;
pub mod trace;
pub mod window;

/// Maximum rows per forward pass. Longer input is split, which bounds buffers and frames.
pub const CHUNK_ROWS: usize = 256;

/// Default tokens per KV page. It keeps page tables short, and a session wastes less than one page.
pub const PAGE_TOKENS: usize = 32;

/// Maximum rows of a chunk that cannot be split: a Gemma 4 image. It runs alone, in the buffers of a full batch.
pub const WHOLE_ROWS_MAX: usize = 280;

/// Maximum rows of a long chunk that are computed at once. The other half of the buffers holds the rows that wait.
pub const TILE_ROWS: usize = CHUNK_ROWS / 2;

/// Maximum rows of a long chunk on an engine that pages experts. Each absent expert is read once for them.
pub const PAGED_CHUNK_ROWS_MAX: usize = 4096;
