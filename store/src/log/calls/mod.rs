//! Incoming RPCs, membership checks and the forwarding of proposals to the leader.
//!
//! | module | job |
//! |---|---|
//! | [`serve`] | authorizes and dispatches incoming RPCs |
//! | [`admission`], [`admission_cache`] | check whether an unknown peer has joined, and cache the result |
//! | [`probe`] | finds the members that respond now |
//! | [`propose`] | routes a command to the leader, which records its author |
//! | `checks` | refuses proposals that are too long, or that remove a member which is up or needed |

pub mod admission;
pub mod admission_cache;
mod checks;
pub mod probe;
pub mod propose;
pub mod serve;
