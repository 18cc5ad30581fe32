//! Items that are public only for coel's other crates. They may change in any release.

pub use crate::beat::{PERIOD, Source, sleep, timeout};
pub use crate::direct::{DIRECT_IDLE_TIMEOUT, DirectPool};
pub use crate::membership::counts::UpdateCounts;
