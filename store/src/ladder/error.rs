//! The rules of a ladder that proposed rungs or hashes can break.

use super::{LOCATION_BYTES_MAX, Ladder, NAME_BYTES_MAX, PARTS_MAX};
use crate::manifest::ManifestError;

/// Invalid rungs, or hashes that do not fit them. `rung` is a rung's name.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum LadderError {
    #[error("a ladder has 2 or {} rungs, not {rungs}", Ladder::RUNGS_MAX)]
    RungCount { rungs: usize },
    #[error("a rung has 1 to {PARTS_MAX} parts, not {parts}")]
    PartCount { parts: usize },
    #[error("two rungs are named {rung}")]
    DuplicateName { rung: String },
    #[error("exactly one rung must be the model's registered file")]
    NotOneRegistered,
    #[error("the rungs are not ordered by size")]
    Unordered,
    #[error("a rung's name must be 1 to {NAME_BYTES_MAX} ASCII characters without spaces")]
    InvalidName,
    #[error("the location of rung {rung} is longer than {LOCATION_BYTES_MAX} bytes")]
    LocationTooLong { rung: String },
    #[error("rung {rung} has a weight error of {value}")]
    InvalidWeightError { rung: String, value: f32 },
    #[error("rung {rung} has {parts} parts, but the lowest rung has {expected}")]
    UnequalParts { rung: String, parts: usize, expected: usize },
    #[error("rung {rung} has a part of {bytes} bytes")]
    PartLength { rung: String, bytes: u64 },
    #[error("the hashes are of a file that is not a rung of the model")]
    UnknownRung,
    #[error("rung {rung} has no range {part} of {bytes} bytes to record")]
    UnknownRange { rung: String, part: u32, bytes: u64 },
    #[error(transparent)]
    Entry(#[from] ManifestError),
}
