//! Items that are public only for other crates of coel. They may change in any release.

pub use crate::{
    groups::{GroupPages, Groups, Pooling, completed},
    rotation::Rotation,
    side::{Paged, Side, SideShape, Sides},
    streams::{NGRAM_SCORE_MIN, StreamGates, Streams},
};
