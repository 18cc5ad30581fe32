//! The protocol between commands and the local node: JSON lines over a Unix socket in the data folder, or a named pipe
//! on Windows.
//!
//! Each connection carries one request. The node replies with any number of [`Reply::Progress`] lines and a final
//! [`Reply::Done`] or [`Reply::Failed`]. A request that reads from the cloud includes the command's cloud variables,
//! which may hold secrets and are never stored or logged. A request about one model may name it in a `model` field;
//! otherwise it applies to the default model. Access is controlled by the socket's file permissions (owner only).
//!
//! [`ControlRequest`] lists the requests, [`Scope`] sends them, and `dispatch` calls their handlers.

pub(crate) mod adapters;
mod adding;
pub(crate) mod cache;
mod client;
pub(crate) mod commands;
pub(crate) mod description;
pub(crate) mod dispatch;
mod error;
pub(crate) mod handles;
pub mod handover;
mod heap;
pub(crate) mod history;
mod invites;
pub(crate) mod keys;
pub mod leave;
pub(crate) mod losses;
pub mod models;
mod node_file;
mod paging_notice;
mod plan;
mod progress;
mod protocol;
pub(crate) mod request;
mod scope;
mod server;
pub(crate) mod settings;
pub(crate) mod stopped;
pub mod stored;
mod successor;
pub(crate) mod template;
#[cfg(test)]
mod tests;
pub(crate) mod training;

pub use client::ControlError;
use client::explain_older;
pub use node_file::NodeFile;
pub(crate) use node_file::{LOCK_NAME, SOCKET_NAME};
pub use protocol::{InviteInfo, Reply};
pub use request::{ControlRequest, Import, Plan, Pull, is_control_request};
pub use scope::Scope;
use server::Conversation;
pub(crate) use server::Listener;
pub(crate) use successor::Successor;
