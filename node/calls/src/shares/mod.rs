//! Carries shared matmuls: calls for part of a matmul, to an idle peer that has the same weights.
//!
//! | module | role |
//! |---|---|
//! | `wire` | their frames, on the protocol of expert calls; pure |
//! | `attempts` | when a home may ask a peer for help; pure |
//! | `record` | who helped whom lately |
//! | `recruiter` | greets peers for an engine, and polls their sockets |
//!
//! The engine decides on shares, and takes over late ones. A helper keeps no state: it checks each call, and may refuse
//! any.

mod attempts;
pub mod record;
pub mod recruiter;
pub mod wire;
