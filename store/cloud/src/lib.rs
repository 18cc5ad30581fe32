//! Checkpoints in the cloud: where they lie, what lies there, and exactly the bytes that are asked for.
//!
//! It knows URLs, credentials, listings, ranges and patience. Deliberately absent: models, manifests, hashes and the
//! mesh. Whoever reads weights through here verifies them.
//!
//! | module | what it is | it imports |
//! |---|---|---|
//! | `repository` | the client, a repository, its files and their bytes | all below |
//! | `hugging_face` | what Hugging Face's API says of a repository | http, location |
//! | `cache` | a repository in the local Hugging Face cache | environment, files |
//! | `stores` | buckets and local folders, through `object_store` | http, location, environment |
//! | `line` | requests in the plural: how many, how long, how often | http, retry, waits |
//! | `waits` | reports the pauses between attempts | error |
//! | `http` | one request: proxies, tokens, redirects, ranges | retry, environment |
//! | `retry` | when a request is made again (pure) | error |
//! | `error` | what went wrong, and what to do | location |
//! | `gguf` | which GGUF files of a repository a tag means (pure) | names |
//! | `environment`, `location`, `files` | what a node was told; where a checkpoint lies; its files | |
//! | `names` | the fixed file names of a checkpoint | |
//! | [`testing`] | an endpoint on this machine, for tests and demonstrations | |

mod cache;
mod environment;
mod error;
mod files;
mod gguf;
mod http;
mod hugging_face;
mod line;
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
pub use repository::{Cloud, Quantization, READ_BYTES_MAX, Reader, Repository};
pub use retry::Limits;
pub use waits::{Wait, Waits};
