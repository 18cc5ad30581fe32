//! The I/O driver: feeds events to the membership state machines and executes their outputs.
//!
//! | module | contents |
//! |---|---|
//! | [`task`] | the task that owns the swarm |
//! | [`connections`], [`dials`] | tables of established connections and pending dials (no I/O) |
//! | [`paths`] | NAT traversal decisions (no I/O) |
//! | [`neighbours`] | the tasks that read and write gossip streams |

pub mod connections;
mod dials;
pub(crate) mod neighbours;
pub mod paths;
mod task;

pub(crate) use task::{Command, DesiredState, Driver};
