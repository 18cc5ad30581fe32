//! The HTTP API of a node: OpenAI's, Anthropic's and Ollama's endpoints, health, metrics and the dashboard page.
//!
//! [`http`] serves any implementation of [`service::Service`]. The crate knows nothing of the mesh: no log, members,
//! gossip or placement. Its tests use a scripted service.

// `println!` and `eprintln!` panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod http;
pub mod service;
