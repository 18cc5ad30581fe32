//! Finds the parts that a leaving node must hand over, and those that are lost with a removed member.

use std::collections::BTreeSet;

use coel_store::{BlobId, NodeId, Precision};

use super::fate::has_part;
use super::parts::{ModelPart, PartName, slot_of};
use super::replicas::{Contents, DiskFacts, Stored};

/// The number of parts that a message names.
const NAMED_MAX: usize = 4;

/// The parts whose best precision would be lost if the blobs in `here` disappeared. Returns each part's index and the
/// precision to copy. Lower precisions need no copy, since they can be derived from that one. The rungs of a ladder
/// cannot be derived, so each is listed separately.
pub fn last_copies(
    parts: &[ModelPart<'_>],
    here: &BTreeSet<BlobId>,
    elsewhere: &BTreeSet<BlobId>,
) -> Vec<(u32, Precision)> {
    let best = |part: &ModelPart<'_>, blobs: &BTreeSet<BlobId>| {
        Precision::ALL.into_iter().rfind(|at| part.at(*at).all(|(_, blob)| blobs.contains(&blob.id)))
    };
    let both = here | elsewhere;
    let mut last = Vec::new();
    let mut only_here = here - elsewhere;
    for (index, part) in (0..).zip(parts) {
        if part.has_rungs() {
            for (slice, blob) in &part.blobs {
                // Removing the id lists a shared blob only once.
                if only_here.remove(&blob.id) {
                    last.push((index, slot_of(*slice)));
                }
            }
        } else if best(part, &both) > best(part, elsewhere) {
            last.extend(best(part, here).or(best(part, &both)).map(|at| (index, at)));
        }
    }
    last
}

/// The parts of a model that only a removed member had.
#[derive(Debug, Default)]
pub(crate) struct Loss {
    /// No precision of these is left.
    missing: Vec<PartName>,
    /// Another precision of these is left.
    reduced: Vec<PartName>,
}

impl Loss {
    /// `facts` date from before the removal of `gone`, and `live` has the blobs of the remaining live members. If the
    /// disk of `gone` is unknown, every part that the others lack counts.
    pub fn of(facts: &DiskFacts, model: &Stored, gone: NodeId, live: &BTreeSet<BlobId>) -> Self {
        let parts = ModelPart::all(&model.manifest);
        let advertised = |node: NodeId| {
            let contents = facts.disks.get(&node)?.models.get(&model.id).filter(|it| **it != Contents::Unlisted)?;
            let mut ids = BTreeSet::new();
            for part in &parts {
                ids.extend(part.blobs.iter().filter(|(slice, _)| contents.has(part, *slice)).map(|(_, blob)| blob.id));
            }
            Some(ids)
        };
        let mut elsewhere = live.clone();
        for (node, _) in facts.disks.iter().filter(|(node, disk)| **node != gone && !disk.is_up) {
            elsewhere.extend(advertised(*node).unwrap_or_default());
        }
        let last: Option<BTreeSet<u32>> = advertised(gone)
            .map(|there| last_copies(&parts, &there, &elsewhere).into_iter().map(|(index, _)| index).collect());
        let mut loss = Self::default();
        for (index, part) in (0u32..).zip(&parts) {
            let had_last_copy = last.as_ref().map(|last| last.contains(&index));
            let is_elsewhere = has_part(part, &elsewhere);
            match (had_last_copy, is_elsewhere) {
                (Some(true) | None, false) => loss.missing.push(part.name.clone()),
                (Some(true), true) => loss.reduced.push(part.name.clone()),
                _ => {}
            }
        }
        loss
    }

    /// One sentence for each kind of loss.
    pub fn describe(&self, model: &str) -> Vec<String> {
        let mut sentences = Vec::new();
        for (parts, what) in [(&self.missing, "no remaining member has"), (&self.reduced, "a precision is lost for")] {
            let mut names = Vec::from_iter(parts.iter().take(NAMED_MAX).map(ToString::to_string));
            if parts.len() > NAMED_MAX {
                names.push(format!("and {} more", parts.len() - NAMED_MAX));
            }
            if !names.is_empty() {
                sentences.push(format!("{what} these parts of '{model}': {}.", names.join(", ")));
            }
        }
        sentences
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, Bounds, ExpertId, ModelId, Slice};

    use super::*;
    use crate::catalog::inventory::parts::tests::{id, manifest};
    use crate::catalog::inventory::ranges::tests::three_rungs;
    use crate::catalog::inventory::replicas::MemberDisk;

    #[test]
    fn part_is_handed_over_if_its_best_precision_is_only_here() {
        use Precision::{Exact, Q4, Q8};
        let entries = [b"exact".as_slice(), b"base", b"refine"].map(BlobEntry::of);
        let [exact, base, refine] = entries.each_ref().map(|entry| entry.id);
        let blobs = [Slice::Exact, Slice::Base, Slice::Refine].into_iter().zip(&entries).collect();
        let parts = [ModelPart { name: PartName::Expert(ExpertId::new(0, 0)), index: 0, blobs }];
        let last = |here: &[BlobId], elsewhere: &[BlobId]| {
            let [here, elsewhere] = [here, elsewhere].map(|ids| ids.iter().copied().collect());
            last_copies(&parts, &here, &elsewhere).first().map(|(_, precision)| *precision)
        };
        assert_eq!(last(&[exact], &[base, refine]), Some(Exact));
        assert_eq!(last(&[base], &[refine]), Some(Q4), "a refine slice alone does not count as a copy");
        assert_eq!(last(&[refine], &[base]), Some(Q8));
        assert_eq!(last(&[base, refine], &[base]), Some(Q8));
        assert_eq!([last(&[base], &[base]), last(&[base, refine], &[exact]), last(&[], &[])], [None; 3]);
    }

    #[test]
    fn a_loss_names_the_parts_that_no_other_disk_has() {
        let model = Stored { id: ModelId([1; 32]), manifest: manifest().into(), bounds: Bounds::AUTO };
        let lacking = ["head exact", "0.1 exact"].map(id);
        let live: BTreeSet<_> = model.manifest.blobs().map(|blob| blob.id).filter(|id| !lacking.contains(id)).collect();
        let with_offline_copies = |nodes: &[u64]| {
            let disk = MemberDisk { models: [(model.id, Contents::Everything)].into(), ..MemberDisk::default() };
            let disks = nodes.iter().map(|node| (NodeId(*node), disk.clone())).collect();
            Loss::of(&DiskFacts { disks, ..DiskFacts::default() }, &model, NodeId(1), &live).describe("m")
        };
        let missing = "no remaining member has these parts of 'm': head.";
        assert_eq!(with_offline_copies(&[1]), [missing, "a precision is lost for these parts of 'm': 0.1."]);
        assert_eq!(with_offline_copies(&[]), [missing]);
        assert!(with_offline_copies(&[1, 2]).is_empty());
    }

    #[test]
    fn higher_rung_does_not_cover_a_lower_one() {
        let ids = |names: &[&str]| names.iter().map(|name| BlobId::of(name.as_bytes())).collect();
        let here = ids(&["head", "0.0 low", "0.0 middle", "0.0 highest", "0.1 low"]);
        let last = last_copies(&ModelPart::all(&three_rungs().0), &here, &ids(&["0.0 highest", "0.1 low"]));
        assert_eq!(last, [(3, Precision::Q4), (4, Precision::Q4), (4, Precision::Q8)]);
    }
}
