//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::budget::trunk_sources::best_trunk;
pub use crate::leader::unavailable::unavailable;
