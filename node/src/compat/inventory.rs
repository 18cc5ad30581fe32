//! The released inventory functions of `coel weights`, for a node that runs all layers.

use std::collections::BTreeMap;

use coel_store::{BlobEntry, BlobId, ExpertId, Manifest, Precision, Slice};

use crate::catalog::inventory::copies::{Copies, Holders, Way};
use crate::catalog::inventory::ledger::{DiskLedger, Tenant};
use crate::catalog::inventory::parts::{Assigned, ModelPart, PartName, Selection};
use crate::catalog::inventory::share::DiskShare;
use crate::catalog::inventory::spare::{Verdict, WeightFile};

/// The inputs for deciding which of a node's files can be deleted.
pub struct Disk<'a> {
    /// The model that is served.
    pub manifest: &'a Manifest,
    /// The parts assigned to the node.
    pub assigned: &'a Assigned,
    /// The experts that it currently serves.
    pub serves: &'a BTreeMap<ExpertId, Precision>,
    /// The copies on other nodes.
    pub copies: &'a Copies<'a>,
    /// Whether an import of another model is writing blobs.
    pub importing: bool,
}

/// Decides for each file whether it can be deleted. Returns the files in deletion order.
pub fn judge(disk: &Disk<'_>, files: &[WeightFile]) -> Vec<(WeightFile, Verdict)> {
    let mut needed = DiskShare::whole(disk.manifest, disk.assigned);
    needed.add_experts(disk.serves.clone());
    let manifest = disk.manifest;
    let is_importing = disk.importing;
    let tenants = vec![Tenant { manifest, ladder: None, needed, used_at: 0 }];
    let here = files.iter().filter(|file| file.is_whole).map(|file| file.id).collect();
    let mut ledger = DiskLedger { tenants, is_importing, here, ..DiskLedger::default() };
    ledger.reserved.ids.insert(BlobId(disk.copies.model.0));
    Holders::from(disk.copies).add_claims(manifest, &mut ledger.claims);
    let mut judged = ledger.judge(files);
    judged.iter_mut().for_each(|it| it.keep_replicas(None, 1));
    judged.sort_by_key(|it| it.verdict);
    judged.into_iter().map(|it| (it.file, it.verdict)).collect()
}

impl<'a> From<&Copies<'a>> for Holders<'a> {
    fn from(copies: &Copies<'a>) -> Self {
        Self { copies: copies.clone(), stages: None, lost: BTreeMap::new() }
    }
}

impl Way {
    /// The cheapest way to obtain a slice.
    pub fn to(part: &ModelPart<'_>, slice: Slice, here: impl Fn(&BlobEntry) -> bool, copies: &Copies<'_>) -> Self {
        Holders::from(copies).way(part, slice, copies.cloud, here)
    }
}

impl Assigned {
    /// The part's assigned precision, if it is assigned.
    pub fn precision(&self, part: &PartName) -> Option<Precision> {
        match part {
            PartName::File(_) => Some(Precision::Exact),
            PartName::Trunk(_) => Some(self.trunk),
            PartName::Expert(expert) => self.experts.get(expert).copied(),
        }
    }
}

impl Selection {
    /// Whether the part is selected.
    pub fn has(&self, part: &PartName, assigned: &Assigned) -> bool {
        self.includes(part, assigned.precision(part).is_some())
    }

    /// The selected parts, each with its precision: `precision` if given, else the assigned one, else exact.
    ///
    /// # Errors
    /// A message if the model has no such expert or layer.
    pub fn choose<'a>(
        &self,
        manifest: &'a Manifest,
        assigned: &Assigned,
        precision: Option<Precision>,
    ) -> Result<Vec<(ModelPart<'a>, Precision)>, String> {
        self.choose_for(manifest, &DiskShare::whole(manifest, assigned), precision).map_err(|error| error.to_string())
    }
}
