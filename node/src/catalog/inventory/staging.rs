//! Decides which blobs of a model's new version each member must store before the old version is replaced. Pure.
//!
//! Invariant: when the new version is registered, each of its parts is on every live member that had the corresponding
//! old part. If some member cannot store a part, the other copies of that part must meet the replica target.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{BlobEntry, Manifest, ModelId, NodeId, Rounded, Slice};
use serde::{Deserialize, Serialize};

use super::parts::ModelPart;
use super::replicas::{Contents, DiskFacts, MemberDisk};

/// One member's progress with the new version. Parts are indices into [`Manifest::slices`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stager {
    /// The parts that the member already had when it was asked.
    pub held: BTreeSet<usize>,
    /// The parts that it has to fetch.
    pub wanted: BTreeSet<usize>,
    pub missing_bytes: u64,
    /// Why it cannot complete its share.
    pub fault: Option<String>,
}

impl Stager {
    /// Records that the member is unreachable. Its copies no longer count, so other members must have those parts.
    pub fn lose(&mut self, why: String) {
        self.wanted.append(&mut self.held);
        self.fault = Some(why);
    }

    /// Records a fault if the missing blobs do not fit beside the old version.
    pub fn check_space(&mut self, space_bytes: u64) {
        if self.missing_bytes > space_bytes {
            self.fault = Some(format!(
                "its disk cannot hold both versions: the new one needs {} more, and {} is available. Raise its --disk \
                 or free some space",
                Rounded::Up(self.missing_bytes),
                Rounded::Down(space_bytes)
            ));
        }
    }
}

/// Computes the blobs of `new` that a member must store, and the member's initial progress. Every member stores the
/// metadata files. It also stores the new version of each blob that it has from `old`.
pub fn share_of(old: &Manifest, new: &Manifest, has: impl Fn(&BlobEntry) -> bool) -> (Stager, Vec<BlobEntry>) {
    let mut share: BTreeMap<_, _> = new.files.iter().map(|file| (file.blob.id, &file.blob)).collect();
    let old = weight_parts(old);
    let new = weight_parts(new);
    let by_name: BTreeMap<_, _> = old.iter().map(|part| (&part.name, part)).collect();
    let mut stager = Stager::default();
    for (index, part) in new.iter().enumerate() {
        // A new layer or expert has no counterpart in `old`. Use the old part at the same relative position in the list
        // instead.
        let old_part = by_name.get(&part.name).copied().or(old.get(index * old.len() / new.len()));
        let old_blobs_here = old_part.iter().flat_map(|it| &it.blobs).filter(|(_, blob)| has(blob));
        let mut blobs: Vec<_> = old_blobs_here.map(|(slice, _)| part.blob(*slice).unwrap_or(part.exact())).collect();
        // Slices can be derived from the exact weights.
        if blobs.contains(&part.exact()) || has(part.exact()) {
            blobs = vec![part.exact()];
        }
        if blobs.iter().any(|blob| !has(blob)) {
            stager.wanted.insert(index);
        }
        if has(part.exact()) || part.blob(Slice::Base).is_some_and(&has) {
            stager.held.insert(index);
        }
        share.extend(blobs.into_iter().map(|blob| (blob.id, blob)));
    }
    stager.missing_bytes = share.values().filter(|blob| !has(blob)).map(|blob| blob.bytes).sum();
    (stager, share.into_values().cloned().collect())
}

/// The parts of `manifest` without its metadata files.
fn weight_parts(manifest: &Manifest) -> Vec<ModelPart<'_>> {
    ModelPart::all(manifest).split_off(manifest.files.len())
}

/// A copy of `manifest` without slices, in which one rung's `blobs` replace the exact weights.
pub(crate) fn with_weights<'a>(manifest: &Manifest, blobs: impl Iterator<Item = &'a BlobEntry>) -> Manifest {
    let mut rung = manifest.source();
    rung.slices_mut().zip(blobs).for_each(|(slices, blob)| slices.exact.clone_from(blob));
    rung
}

/// The live members whose disks cannot hold both versions, assuming that the update changes every weight of `old`.
pub(crate) fn small_disks(facts: &DiskFacts, old: ModelId) -> Vec<NodeId> {
    let model = facts.models.iter().find(|model| model.id == old);
    let parts = model.map(|model| weight_parts(&model.manifest)).unwrap_or_default();
    let share_bytes = |disk: &MemberDisk| -> u64 {
        let has = |part: &ModelPart<'_>, slice| match disk.models.get(&old) {
            Some(Contents::Listed { holds, .. }) => part.is_in(holds, slice),
            other => other == Some(&Contents::Everything),
        };
        parts
            .iter()
            .filter_map(|part| part.blobs.iter().find(|(slice, _)| has(part, *slice)))
            .map(|(_, blob)| blob.bytes)
            .sum()
    };
    let small = facts.disks.iter().filter(|(_, disk)| disk.is_up && share_bytes(disk) > disk.room_bytes);
    small.map(|(node, _)| *node).collect()
}

/// The next step of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StagingStep {
    /// The members without a fault go on fetching.
    Fetch,
    /// The new version may replace the old one.
    Register,
    /// The old version stays, because of this member's fault.
    Refuse(NodeId),
}

/// Decides from the latest reports of the live `members`, including the importer.
pub fn next_step(members: &BTreeMap<NodeId, Stager>, replicas: usize) -> StagingStep {
    // Whether a part would end up with too few copies.
    let is_short = |part: &usize| {
        let will_have = |it: &&Stager| it.held.contains(part) || (it.fault.is_none() && it.wanted.contains(part));
        members.values().filter(will_have).count() < replicas
    };
    match members.iter().find(|(_, it)| it.fault.is_some() && it.wanted.iter().any(is_short)) {
        Some((node, _)) => StagingStep::Refuse(*node),
        None if members.values().any(|it| it.fault.is_none() && it.missing_bytes > 0) => StagingStep::Fetch,
        None => StagingStep::Register,
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobId, Bounds};

    use super::super::parts::tests::{id, manifest};
    use super::super::ranges::tests::three_rungs;
    use super::super::replicas::Stored;
    use super::*;

    /// [`manifest`] with other experts.
    fn retrained() -> Manifest {
        let mut new = manifest();
        for slices in new.experts.values_mut() {
            for blob in [&mut slices.exact].into_iter().chain(&mut slices.base).chain(&mut slices.refine) {
                blob.id = BlobId::of(&blob.id.0);
            }
        }
        new
    }

    #[test]
    fn a_member_fetches_the_changed_counterparts_of_its_blobs() {
        let check = |old: &Manifest, new: &Manifest, names: &[&str]| {
            let has = |blob: &BlobEntry| names.iter().chain(&["config.json exact"]).any(|name| id(name) == blob.id);
            let (stager, _) = share_of(old, new, has);
            (Vec::from_iter(stager.wanted), stager.missing_bytes)
        };
        let (old, new) = (manifest(), retrained());
        assert_eq!(check(&old, &new, &["layer.0 exact"]), (vec![], 0));
        assert_eq!(check(&old, &new, &["0.0 base", "0.0 refine", "1.1 base"]), (vec![3, 6], 14));
        assert_eq!(check(&old, &new, &["0.0 base", "0.0 exact"]), (vec![3], 16));
        assert_eq!(check(&three_rungs().0, &new.source(), &["0.0 low", "0.1 middle"]), (vec![3, 4], 32));
        let mut smaller = manifest();
        smaller.experts.pop_last();
        assert_eq!(check(&smaller, &new, &["1.0 exact"]), (vec![5, 6], 32));
    }

    #[test]
    fn an_update_waits_for_every_holder_and_skips_only_a_surplus_one() {
        let importer = Stager { held: [0].into(), ..Stager::default() };
        let peer = |missing_bytes, space_bytes| {
            let mut peer = Stager { wanted: [0].into(), missing_bytes, ..Stager::default() };
            peer.check_space(space_bytes);
            peer
        };
        let step = |peers: &[Stager], replicas| {
            next_step(&(0..).map(NodeId).zip([&importer].into_iter().chain(peers).cloned()).collect(), replicas)
        };
        assert_eq!(step(&[], 2), StagingStep::Register);
        assert_eq!(step(&[peer(0, 0), peer(9, 9)], 2), StagingStep::Fetch);
        assert_eq!(step(&[peer(9, 8)], 2), StagingStep::Refuse(NodeId(1)));
        assert_eq!(step(&[peer(9, 8)], 1), StagingStep::Register);
        assert_eq!(step(&[peer(9, 8), peer(9, 9)], 2), StagingStep::Fetch);
        assert_eq!(step(&[peer(9, 8), peer(0, 9)], 2), StagingStep::Register);
        let mut sole_holder = Stager { held: [1].into(), ..Stager::default() };
        sole_holder.lose("it is down".into());
        assert_eq!(step(&[sole_holder], 1), StagingStep::Refuse(NodeId(1)));
    }

    #[test]
    fn a_live_disk_is_small_if_its_weights_would_not_fit_again() {
        let id = ModelId([1; 32]);
        let disks = [(true, 98), (true, 99), (false, 0)].map(|(is_up, room_bytes)| MemberDisk {
            is_up,
            room_bytes,
            models: [(id, Contents::Everything)].into(),
            ..MemberDisk::default()
        });
        let models = vec![Stored { id, manifest: manifest().into(), bounds: Bounds::AUTO }];
        let facts = DiskFacts { replicas: 2, models, disks: (0..).map(NodeId).zip(disks).collect() };
        assert_eq!(small_disks(&facts, id), [NodeId(0)]);
    }
}
