//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::memory::resident::Resident;
pub use crate::slicing::tee::digest_part;

/// The codebooks of the IQ1, IQ2 and IQ3 types.
pub mod codebooks {
    pub use crate::packed::codebooks::{IQ1, IQ2_S, IQ2_XS, IQ2_XXS, IQ3_S, IQ3_XXS};
}
