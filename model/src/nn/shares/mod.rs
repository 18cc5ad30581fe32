//! Shared matmuls: idle peers with the same weights compute part of a matmul of few rows.
//!
//! | module | role |
//! |---|---|
//! | `call` | a part of a matmul as plain values, and the link that carries it |
//! | `team` | the home's side: sends parts, computes its own, and takes over those that are late |
//! | `product` | the matrices of a trunk, and their parts on either side |
//!
//! Each output is computed by one machine with the same kernels, so no share changes a bit. The home keeps all state and
//! can compute every part itself, so no failure of a helper reaches a request.

pub mod call;
pub(crate) mod product;
pub(crate) mod team;
