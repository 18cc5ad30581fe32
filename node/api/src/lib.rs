//! The HTTP API of a node: OpenAI's, Anthropic's and Ollama's endpoints, health, metrics and the dashboard page.
//!
//! [`http`] serves any implementation of [`service::Service`]. The crate knows nothing of the mesh: no log, members,
//! gossip or placement. Its tests use a scripted service.

// `println!` and `eprintln!` panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod http;
pub mod service;

/// Items that other crates of this workspace need. They are unsupported and may change in any release.
pub mod internal {
    pub use crate::http::auth::requires_key;
    pub use crate::http::ignored::reports_omitted_image;
    pub use crate::http::keys::{KeyScope, NamedKeys};
    pub use crate::http::protection::{Protection, serve_protected};
    pub use crate::http::thinking::set_history_switches;
    pub use crate::http::tls::{BadTls, Tls};
    pub use crate::service::callable::{partition_tools, take_callable_names};
    pub use crate::service::encoders::{EmbedInput, EmbedRequest, Embeddings, ModelKind, capabilities};
    pub use crate::service::prompt_usage::PrefillProgress;
    pub use crate::service::route::api_url;
    pub use crate::service::submitted::{RequestError, SubmittedRequest};
    pub use crate::service::tokenizing::Tokenizing;
}
