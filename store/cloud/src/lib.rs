//! Lists and reads checkpoints on the Hugging Face Hub, in buckets, on web servers and in local folders.
//!
//! The crate handles URLs, credentials, listings, range requests and retries. It is independent of models, manifests
//! and the mesh, so callers must verify the weights that they read.
//!
//! | module | job | main imports |
//! |---|---|---|
//! | `repository` | the client, and reading a repository's files | all below |
//! | `hugging_face` | the Hub API's repository description | http, location |
//! | `cache` | a repository in the local Hugging Face cache | environment, files |
//! | `stores` | buckets and local folders, through `object_store` | http, location, environment |
//! | `limiter` | concurrency limit, stall timeout and retry loop | http, retry, waits |
//! | `waits` | reports the pauses between attempts | error |
//! | `http` | one request: proxies, tokens, redirects, ranges | retry, environment |
//! | `retry` | backoff policy (pure) | error |
//! | `error` | errors and advice | location |
//! | `gguf` | selects a repository's GGUF files by tag (pure) | names |
//! | `files` | file listings | location, names |
//! | `environment`, `location`, `text` | environment variables, checkpoint addresses, text decoding | |
//! | `names` | the fixed file names of a checkpoint | |
//! | [`testing`] | a local mock server, for tests and demos | |

mod cache;
mod environment;
mod error;
mod files;
pub mod gguf;
pub mod http;
mod hugging_face;
mod limiter;
mod location;
mod names;
mod repository;
mod retry;
mod stores;
pub mod testing;
mod text;
mod waits;

pub use environment::Environment;
pub use error::{Error, Kind, Problem};
pub use files::File;
pub use location::{Location, LocationError};
pub use repository::hub::{bypass_cache, published_sha256};
pub use repository::{Cloud, Quantization, Reader, Repository};
pub use retry::Limits;
pub use waits::{Wait, Waits};
