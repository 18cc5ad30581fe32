//! The network: trunk, router, attention, and the way of a batch through the layers.
//!
//! | room | what it owns |
//! |---|---|
//! | [`rope`], [`router`] | angles of positions; routes of rows, in plain values |
//! | `cost_gate` | routes that avoid slow expert hosts |
//! | [`expert_call`] | what a layer asks of its experts, in plain values |
//! | [`embedding`], [`trunk`] | the weights that are not experts |
//! | `ngrams` | the n-gram embeddings of a batch, read from disk |
//! | [`adapter`] | LoRA adapters as kernels take them; the adapters of a batch's rows |
//! | `blocks` | a layer's mixer, router and feed-forward block, for each executor |
//! | `kv_cache`, `journal` | the caches of the layers; the inputs of recurrent layers for unverified rows |
//! | [`batch`] | a batch of rows on its way through the layers: plain state |
//! | [`sums`], [`outputs`] | sums of expert outputs that no order changes; outputs of a layer, as they come |
//! | [`rounding`] | what rows and sums lose on the way between machines, if they may |
//! | [`codec`] | rows and sums as bytes |
//! | [`forward`] | what computes a batch: kernels, trunk and KV cache |
//! | `on_device` | the same where a GPU routes and adds up by itself |
//! | `mtp` | drafts from the multi-token prediction layer |
//!
//! Nothing here knows sessions, threads, or where an expert is.

pub mod adapter;
pub mod batch;
pub(crate) mod blocks;
pub(crate) mod cost_gate;
pub mod embedding;
pub mod expert_call;
pub mod forward;
pub(crate) mod journal;
pub(crate) mod kv_cache;
mod lookahead;
pub(crate) mod mtp;
pub(crate) mod ngrams;
mod on_device;
pub mod outputs;
pub mod rope;
mod scaling;
pub mod trunk;
pub mod wire_costs;

pub(crate) use coel_common::window;
pub use coel_common::{codec, rounding, router, sums};
