//! The neural network: trunk, routers, attention and the forward pass.
//!
//! | module | contents |
//! |---|---|
//! | [`rope`], [`router`] | RoPE angles; expert selection, as plain values |
//! | `cost_gate` | routes that avoid slow expert hosts |
//! | [`expert_call`] | a layer's request to its experts, as plain values |
//! | [`embedding`], [`trunk`] | the weights that are not experts |
//! | `ngrams` | the n-gram embeddings of a batch, read from disk |
//! | `images` | a vision tower's rows in a batch |
//! | [`adapter`] | LoRA adapters packed for the kernels; the adapters of a batch's rows |
//! | `blocks` | a layer's mixer, router and feed-forward block, for each executor |
//! | `kv_cache`, `journal` | the caches of the layers; the inputs of recurrent layers for unverified rows |
//! | [`batch`] | the state of a forward pass |
//! | [`sums`], [`outputs`] | order-independent sums of expert outputs; a layer's pending and finished outputs |
//! | [`rounding`] | optional lossy rounding of rows and sums sent between machines |
//! | [`codec`] | the wire encoding of rows and sums |
//! | [`forward`] | the forward pass over kernels, trunk and KV cache |
//! | `shares` | matmuls of which idle peers compute a part |
//! | `tiles` | the forward pass of a chunk that is longer than a batch |
//! | `on_device` | routing and reduction on a GPU |
//! | `mtp` | drafts from the multi-token prediction layer |
//!
//! Nothing here knows about sessions, scheduling or expert placement.

pub mod adapter;
pub mod batch;
pub(crate) mod blocks;
pub mod cost_gate;
pub(crate) mod embedding;
pub mod expert_call;
pub mod forward;
pub mod images;
pub(crate) mod journal;
pub mod kv_cache;
mod lookahead;
pub(crate) mod mtp;
pub(crate) mod ngrams;
mod on_device;
pub(crate) mod outputs;
pub(crate) mod rope;
mod scaling;
pub mod shares;
pub(crate) mod tiles;
pub mod trunk;
pub mod wire_costs;

pub(crate) use coel_common::window;
