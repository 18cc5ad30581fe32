//! Items that are public only for other crates of coel. They may change in any release.

#[cfg(target_arch = "x86_64")]
pub use crate::cpu::lanes::{Avx2, Avx512};
pub use crate::{
    cpu::lanes::{LANES, Lanes, Portable},
    groups::{GroupPages, Groups, Pooling, completed},
    rotation::Rotation,
    side::{Paged, Side, SideShape, Sides},
    streams::{NGRAM_SCORE_MIN, StreamGates, Streams},
};
