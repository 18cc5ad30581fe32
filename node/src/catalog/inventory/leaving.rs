//! Finds the parts that a leaving node must hand over.

use std::collections::BTreeSet;

use coel_store::{BlobId, Precision};

use super::parts::{ModelPart, slot_of};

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
    let (mut last, mut only_here) = (Vec::new(), here - elsewhere);
    for (index, part) in (0..).zip(parts) {
        if part.has_rungs() {
            let rungs = part.blobs.iter().filter(|(_, blob)| only_here.remove(&blob.id));
            last.extend(rungs.map(|(slice, _)| (index, slot_of(*slice))));
        } else if best(part, &both) > best(part, elsewhere) {
            last.extend(best(part, here).or(best(part, &both)).map(|at| (index, at)));
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, ExpertId, Slice};

    use super::*;
    use crate::catalog::inventory::parts::PartName;
    use crate::catalog::inventory::ranges::tests::three_rungs;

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
    fn higher_rung_does_not_cover_a_lower_one() {
        let ids = |names: &[&str]| names.iter().map(|name| BlobId::of(name.as_bytes())).collect();
        let here = ids(&["head", "0.0 low", "0.0 middle", "0.0 highest", "0.1 low"]);
        let last = last_copies(&ModelPart::all(&three_rungs().0), &here, &ids(&["0.0 highest", "0.1 low"]));
        assert_eq!(last, [(3, Precision::Q4), (4, Precision::Q4), (4, Precision::Q8)]);
    }
}
