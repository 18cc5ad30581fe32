//! The released decisions behind `coel weights`, for a node that runs all layers.

use std::collections::BTreeMap;

use coel_store::{BlobEntry, ExpertId, Manifest, Precision, Slice};

use crate::catalog::inventory::copies::{Copies, Holders, Way};
use crate::catalog::inventory::parts::{Assigned, ModelPart, PartName, Selection};
use crate::catalog::inventory::share::Share;
use crate::catalog::inventory::spare::{Verdict, WeightFile, judge_for};

/// What has to be known of a node to judge its files.
pub struct Disk<'a> {
    /// The model that is served.
    pub manifest: &'a Manifest,
    /// What it is to hold.
    pub assigned: &'a Assigned,
    /// What it serves now.
    pub serves: &'a BTreeMap<ExpertId, Precision>,
    /// What the others have.
    pub copies: &'a Copies<'a>,
    /// Whether blobs of another model are being made.
    pub importing: bool,
}

/// The verdict on each file, the first to go first.
pub fn judge(disk: &Disk<'_>, files: &[WeightFile]) -> Vec<(WeightFile, Verdict)> {
    let mut needed = Share::whole(disk.manifest, disk.assigned);
    needed.add_experts(disk.serves.clone());
    judge_for(disk.manifest, &needed, &disk.copies.into(), disk.importing, files)
}

impl<'a> From<&Copies<'a>> for Holders<'a> {
    fn from(copies: &Copies<'a>) -> Self {
        Self { copies: copies.clone(), stages: None }
    }
}

impl Way {
    /// The cheapest way.
    pub fn to(part: &ModelPart<'_>, slice: Slice, here: impl Fn(&BlobEntry) -> bool, copies: &Copies<'_>) -> Self {
        Holders::from(copies).way(part, slice, copies.cloud, here)
    }
}

impl Assigned {
    /// At which precision the node is to hold the part, if it is.
    pub fn precision(&self, part: &PartName) -> Option<Precision> {
        match part {
            PartName::File(_) => Some(Precision::Exact),
            PartName::Trunk(_) => Some(self.trunk),
            PartName::Expert(expert) => self.experts.get(expert).copied(),
        }
    }
}

impl Selection {
    /// Whether the part is meant.
    pub fn has(&self, part: &PartName, assigned: &Assigned) -> bool {
        self.includes(part, assigned.precision(part).is_some())
    }

    /// The parts that are meant, each with the precision at which it is wanted: the one that is asked for, or else that of the
    /// placement, or else exact.
    ///
    /// # Errors
    /// In words, where the model has no such expert or layer.
    pub fn choose<'a>(
        &self,
        manifest: &'a Manifest,
        assigned: &Assigned,
        precision: Option<Precision>,
    ) -> Result<Vec<(ModelPart<'a>, Precision)>, String> {
        self.choose_for(manifest, &Share::whole(manifest, assigned), precision)
    }
}
