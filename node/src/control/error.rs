//! Errors that several control requests share.
//!
//! A request's handler returns a typed error or an `anyhow::Error`, and the client gets only its outermost message.
//! The errors of coel's crates print their own causes, so printing the chain would repeat those. To add context, put
//! the cause in the new message.

/// The client closed the connection before its request was done.
#[derive(Debug, thiserror::Error)]
#[error("the client has disconnected")]
pub(super) struct Disconnected;

/// The node's copy of the log does not list it as a member yet.
#[derive(Debug, thiserror::Error)]
#[error("this node has just joined and does not have the mesh's log yet; try again in a moment")]
pub(super) struct NoLogYet;
