//! Items that are public only for coel's other crates. They may change in any release.

pub use crate::beat::{PERIOD, Source, sleep, timeout};
pub use crate::membership::counts::UpdateCounts;

/// The status updates that this process has sent and suppressed.
pub fn update_counts(handle: &crate::Handle) -> UpdateCounts {
    handle.update_counts()
}
