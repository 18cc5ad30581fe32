//! Helpers for the protocols between members.
//!
//! - [`server`]: starts the tasks that serve other nodes.
//! - [`fan_out`]: sends a request to all members, and collects the replies.
//! - `starting`: calls a member that may still be starting.

pub mod fan_out;
pub(crate) mod server;
pub(crate) mod starting;
