//! Lists where a node stores a model, so that another process on its machine can read the weights in place.

use std::collections::BTreeMap;

use coel_store::{BlobEntry, Blobs, ExpertId, Manifest, Nesting, Precision, Segment, Slices};
use serde::{Deserialize, Serialize};

use crate::catalog::registry::{ExtraFiles, text_files};

/// The blobs of a part at each precision that is on the node's disk, a base slice before its refine slice.
pub type StoredPart = Vec<(Precision, Vec<Vec<Segment>>)>;

/// The locations of a model's blobs on one node. They are not pinned, so the node may delete them at any time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredModel {
    /// The configuration, tokenizer and chat template, by file name.
    pub files: BTreeMap<String, Vec<Segment>>,
    /// Every part of the trunk, by name. One without slices is exact at every precision.
    pub trunk: BTreeMap<String, StoredPart>,
    /// Every expert, in ascending order.
    pub experts: Vec<(ExpertId, StoredPart)>,
}

impl StoredModel {
    /// Reads the blob index, and so blocks.
    pub(super) fn locate(blobs: &Blobs, manifest: &Manifest, extra: &ExtraFiles) -> Self {
        let nesting = Nesting::of(manifest);
        let segments = |entry: &BlobEntry| blobs.segments(entry).ok();
        let locate = |slices: &Slices, precision: Precision| -> Option<Vec<Vec<Segment>>> {
            nesting.blobs(slices, precision)?.into_iter().map(|(_, entry)| segments(entry)).collect()
        };
        let trunk = manifest.trunk.iter().map(|part| {
            let stored = at_each_precision(|precision| locate(&part.slices, part.slices.nearest(precision).0));
            (part.name.clone(), stored)
        });
        let experts = manifest.experts.iter();
        let experts = experts.map(|(id, slices)| (*id, at_each_precision(|precision| locate(slices, precision))));
        let logged = text_files(extra).map(|(name, bytes)| (name, vec![Segment::Inline(bytes)]));
        let listed = manifest.files.iter().filter_map(|file| Some((file.name.clone(), segments(&file.blob)?)));
        Self { files: logged.chain(listed).collect(), trunk: trunk.collect(), experts: experts.collect() }
    }
}

fn at_each_precision(locate: impl Fn(Precision) -> Option<Vec<Vec<Segment>>>) -> StoredPart {
    Precision::ALL.into_iter().filter_map(|precision| Some((precision, locate(precision)?))).collect()
}
