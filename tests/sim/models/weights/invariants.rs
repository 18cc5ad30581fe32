//! The invariants of stored weights. They read the true content of every disk, and use none of the product's rules.
//!
//! A user may destroy a copy just after it was checked, so an act is excused if the model's checkpoint was edited while
//! it ran. `since` is the number of edits at its start.

use std::collections::BTreeSet;

use coel_store::{BlobId, MeshState, ModelId, Wish};

use crate::models::Driver;
use crate::models::catalog::{self, Kind, name};
use crate::models::checks::{Truth, machine_of};
use crate::models::disk::Disk;

/// Machines, each with the index of a part that it has.
type Copies = BTreeSet<(usize, usize)>;

/// The models that nobody has removed or replaced.
pub fn staying(state: &MeshState) -> Vec<ModelId> {
    state.models.keys().copied().filter(|id| state.record(*id).wish != Some(Wish::Remove)).collect()
}

/// Checks that an import from `folder` under the default name replaces a model if and only if it has overwritten files.
pub fn check_predecessor(
    state: &MeshState,
    new: ModelId,
    folder: &str,
    replaced: Option<ModelId>,
) -> Result<(), String> {
    let (kind, version) = Kind::of(new).expect("it has versions");
    let is_overwritten = |old: &ModelId| {
        let (record, (old_kind, old_version)) = (state.record(*old), Kind::of(*old).expect("it has versions"));
        record.details.provenance.as_ref().is_some_and(|it| it.place.starts_with(folder))
            && old_kind.files().iter().all(|file| kind.files().contains(file))
            && old_version != version
            && record.registration.name != name(*old)
    };
    match (replaced, staying(state).into_iter().find(is_overwritten)) {
        (Some(old), _) if !is_overwritten(&old) => Err(format!("{} replaces the unchanged {}", name(new), name(old))),
        (None, Some(old)) => Err(format!("{} leaves the name of {} on overwritten files", name(new), name(old))),
        _ => Ok(()),
    }
}

impl Truth {
    pub fn is_edited(&self, model: ModelId, since: u64) -> bool {
        Kind::of(model).is_some_and(|(kind, _)| self.edits[since as usize..].contains(&kind.source()))
    }

    pub fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.latest.members.values().map(|member| &self.machines[machine_of(member)].disk)
    }

    /// Whether a member or the cloud can supply the blob.
    pub fn can_supply(&self, model: ModelId, id: &BlobId) -> bool {
        let (origin, is_in_cloud) = catalog::origin(model, id);
        is_in_cloud || self.disks().any(|disk| disk.is_valid(id) || disk.is_valid(&origin))
    }

    /// Whether a running import has the blob. A node stores and pins a model's blobs before it registers the model,
    /// whereas `Driver::import` puts them on the simulated disk only afterwards.
    fn is_importing(&self, model: ModelId, id: &BlobId) -> bool {
        self.imports.iter().any(|(of, running)| *of == model && running.strong_count() > 0)
            && catalog::registered(model).blobs().any(|blob| blob.id == *id)
    }

    /// Deletes a blob, and checks that it was no model's last valid copy.
    pub fn delete(&mut self, machine: usize, id: BlobId, act: &'static str, since: u64) -> Result<(), String> {
        let mut users = staying(&self.latest);
        users.retain(|model| {
            let mut blobs = catalog::facts(*model).manifest.blobs();
            blobs.any(|blob| blob.id == id) && !self.is_edited(*model, since) && self.can_supply(*model, &id)
        });
        self.machines[machine].disk.delete(&id);
        self.count(act);
        users.retain(|model| act != "blobs purged" || !self.is_importing(*model, &id));
        match users.into_iter().find(|model| !self.can_supply(*model, &id)) {
            Some(model) => {
                Err(format!("the last copy of a part of {} is among the {act} on machine {machine}", name(model)))
            }
            None => Ok(()),
        }
    }

    /// Checks that the weights of a model exist when its import or pull succeeds.
    pub fn check_imported(&self, model: ModelId, since: u64) -> Result<(), String> {
        let exists = |id| self.machines.iter().any(|machine| machine.disk.is_valid(id));
        if self.is_edited(model, since) || catalog::registered(model).slices().all(|part| exists(&part.exact.id)) {
            return Ok(());
        }
        Err(format!("{} is registered without a valid copy", name(model)))
    }

    /// Checks that each machine that `held` a part of the old version has that part of `new`, unless enough `live`
    /// machines have it.
    pub fn check_staged(&self, held: &Copies, live: &BTreeSet<usize>, new: ModelId, since: u64) -> Result<(), String> {
        let parts = Vec::from_iter(catalog::parts(new));
        let is_short = |&&(machine, part): &&(usize, usize)| {
            let has = |machine: &usize| self.machines[*machine].disk.kept(new, parts[part]).is_some();
            !has(&machine) && live.iter().copied().filter(has).count() < self.latest.settings.replicas()
        };
        match held.iter().find(is_short).filter(|_| !self.is_edited(new, since)) {
            Some((machine, part)) => Err(format!(
                "{} is less available than the old version: machine {machine} lacks part {part}",
                name(new)
            )),
            None => Ok(()),
        }
    }

    /// The bytes in a machine's store that belong neither to a registered model nor to an old version that stays.
    pub fn orphaned_bytes(&self, machine: usize) -> u64 {
        let kept = self.latest.removed.keys().filter(|model| !self.must_go(model));
        let used = self.latest.models.keys().chain(kept).flat_map(|model| catalog::facts(*model).manifest.blobs());
        let used = BTreeSet::from_iter(used.map(|blob| blob.id));
        self.machines[machine].disk.files().iter().filter(|file| !used.contains(&file.id)).map(|file| file.bytes).sum()
    }
}

impl Driver {
    /// The valid copies of a model on this node's live peers.
    pub fn live_copies(&self, model: ModelId) -> Copies {
        let (peers, truth, mut copies) = (self.reachable(), self.scene.truth(), Copies::new());
        for (index, part) in catalog::parts(model).enumerate() {
            let holders = peers.iter().filter(|peer| truth.machines[**peer].disk.kept(model, part).is_some());
            copies.extend(holders.map(|peer| (*peer, index)));
        }
        copies
    }
}
