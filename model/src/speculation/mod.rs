//! Exact speculative decoding: which tokens to guess, and how many to verify at once. See `docs/design/speculation.md`.
//!
//! Every row of a window is sampled as usual, and a draft is accepted only if it equals the token sampled from the
//! previous row. Nothing here can therefore change the output: drafters, estimates and the clock affect only the speed.
//! The [generation loop](crate::generation) sends the windows.

mod acceptance;
mod costs;
pub mod draft_model;
mod drafter;
mod lookup;
mod masks;
mod verifier;
mod windows;

pub use drafter::{DraftRequest, Drafter, Drafting};
pub(crate) use masks::Masks;
pub use verifier::{Verifier, Window};
pub use windows::{DraftCounts, Speculation};
