//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::mtp::{MTP_PART, MtpSpec};
pub use crate::slicing::tee::digest_part;
pub use coel_os::mapping::Resident;

use crate::{checkpoint::Checkpoint, parts::Part, tensors::Tensors};

/// The tensors of a checkpoint's MTP layer, in place.
pub fn mtp_tensors(checkpoint: &Checkpoint) -> Option<&Tensors> {
    checkpoint.mtp.as_ref()
}

/// The same as a part.
pub fn mtp_part(checkpoint: &Checkpoint) -> Option<Part> {
    mtp_tensors(checkpoint).map(|tensors| Part::of_all(MTP_PART, tensors))
}

/// The codebooks of the IQ1, IQ2 and IQ3 types.
pub mod codebooks {
    pub use crate::packed::codebooks::{IQ1, IQ2_S, IQ2_XS, IQ2_XXS, IQ3_S, IQ3_XXS};
}
