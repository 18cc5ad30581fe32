//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::admission::requeue;
pub use crate::budget::trunk_sources::best_trunk;
pub use crate::leader::unavailable::unavailable;
pub use crate::models::outlook::{expected_kv_tokens, is_starved, obstacle};
