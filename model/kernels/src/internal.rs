//! Items that are public only for other crates of coel.

#[cfg(target_arch = "aarch64")]
pub use crate::cpu::lanes::Neon;
#[cfg(target_arch = "x86_64")]
pub use crate::cpu::lanes::{Avx2, Avx512};
pub use crate::{
    cpu::dispatch::{Dispatch, Vectors},
    cpu::lanes::{LANES, Lanes, Portable},
    cpu::packed::block as packed_block,
    cpu::profile::{Profile, Section},
    cpu::rows::{RowPool, map_device_rows},
    groups::{GroupPages, Groups, Pooling, completed},
    images::{CausalPart, Coordinates, ImageLayout, ImageSpan, ImageStyle, causal_parts, coordinates},
    per_isa,
    rotation::Rotation,
    routing::summing::{RowWeight, Summing},
    side::{Paged, Side, SideShape, Sides},
    streaming::{Destination, PendingExpert, PendingWeight},
    streams::{NGRAM_SCORE_MIN, StreamGates, Streams},
    tally::{Tallied, Tally},
    variant::Variant,
};
