//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::memory::resident::Resident;
pub use crate::slicing::tee::digest_part;
