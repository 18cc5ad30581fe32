//! Maps each precision to the blobs that it needs.

use super::{BlobEntry, COMBINED_FORMAT, Manifest, Slice, Slices};
use crate::precision::Precision;

/// The relation between the blobs of a [`Slices`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Nesting {
    /// `refine` extends `base`, and both can be computed from `exact`.
    #[default]
    Nested,
    /// Each blob is self-contained and comes from one rung of a ladder: `base` from the lowest, `refine` from the
    /// middle one and `exact` from the highest.
    Separate,
}

impl Nesting {
    /// `Separate` for a manifest that was combined with a ladder.
    pub fn of(manifest: &Manifest) -> Self {
        if manifest.format == COMBINED_FORMAT { Self::Separate } else { Self::Nested }
    }

    /// Whether the other blobs can be computed from the exact one.
    pub fn derives(self) -> bool {
        self == Self::Nested
    }

    /// Whether `precision` includes this slice.
    pub fn needs(self, slice: Slice, precision: Precision) -> bool {
        // A ladder's middle rung is self-contained, so it does not need the base blob.
        let is_replaced_by_refine = self == Self::Separate && slice == Slice::Base && precision == Precision::Q8;
        slice.is_part_of(precision) && !is_replaced_by_refine
    }

    /// The blobs that make up `precision`, a base before its refine slice; `None` if the part has no such precision.
    pub fn blobs(self, slices: &Slices, precision: Precision) -> Option<Vec<(Slice, &BlobEntry)>> {
        let mut blobs = slices.at(precision)?;
        blobs.retain(|(slice, _)| self.needs(*slice, precision));
        Some(blobs)
    }

    /// The total size of the blobs that make up `precision`.
    pub fn bytes(self, slices: &Slices, precision: Precision) -> Option<u64> {
        Some(self.blobs(slices, precision)?.into_iter().map(|(_, blob)| blob.bytes).sum())
    }

    /// `precision` if the part has it and otherwise `Exact`, with its length.
    pub fn nearest(self, slices: &Slices, precision: Precision) -> (Precision, u64) {
        self.bytes(slices, precision).map_or((Precision::Exact, slices.exact.bytes), |bytes| (precision, bytes))
    }
}
