//! Tests with a model of three parts. Each rung is identified by the length of its parts.

use super::*;
use crate::ids::ExpertId;
use crate::manifest::{FORMAT, PartEntry, Slices};
use Precision::{Exact, Q4, Q8};
use std::collections::BTreeSet;

/// A rung whose parts have `bytes` bytes each. It is the registered rung if `bytes` is 4.
fn rung(bytes: u64) -> Rung {
    Rung { is_registered: bytes == 4, ..Rung::new(format!("Q{bytes}_K"), vec![bytes; 3]) }
}

pub(crate) fn ladder(rungs: &[u64]) -> Ladder {
    Ladder::new(rungs.iter().copied().map(rung).collect()).unwrap()
}

pub(crate) fn ranges(bytes: u64, part: u32, content: u8) -> Ranges {
    Ranges { rung: rung(bytes).key(), entries: [(part, BlobEntry::of(&vec![content; bytes as usize]))].into() }
}

fn registered() -> Manifest {
    let part = |content| Slices::exact_only(BlobEntry::of(&[content; 4]));
    let trunk = vec![PartEntry { name: "embeddings".into(), slices: part(0) }];
    let experts = [(ExpertId::new(0, 0), part(1)), (ExpertId::new(0, 1), part(2))].into();
    Manifest { format: FORMAT, architecture: "moe".into(), files: Vec::new(), trunk, experts }
}

#[test]
fn rungs_are_self_contained_and_recorded_hashes_are_not_overwritten() {
    let mut ladder = ladder(&[8, 2, 4]);
    ladder.record(&ranges(8, 2, 7)).unwrap();
    ladder.record(&ranges(8, 2, 9)).unwrap();
    let combined = ladder.combine(&registered());
    assert!(ladder.fits(&registered()) && combined.encode().is_err());
    assert_eq!(Precision::ALL.map(|slot| combined.experts_bytes(slot)), [4, 8, 16]);
    let last = &combined.experts[&ExpertId::new(0, 1)];
    assert_eq!((&last.exact, &last.refine), (&BlobEntry::of(&[7; 8]), &Some(BlobEntry::of(&[2; 4]))));
    let pending: BTreeSet<_> = combined.blobs().filter(|blob| blob.is_pending()).map(|blob| blob.id).collect();
    assert_eq!(pending.len(), 5);
}

#[test]
fn two_rungs_leave_the_middle_slot_empty() {
    let rungs = ladder(&[4, 8]).rungs();
    assert_eq!(
        ["q4_k", "Q8_K", "q8", "exact"].map(|name| rungs.find(name)),
        [Some(Q4), Some(Exact), None, Some(Exact)]
    );
    assert_eq!((rungs.name(Exact), Rungs::default().find("q8")), ("Q8_K", Some(Q8)));
}

#[test]
fn bad_rungs_and_hashes_are_refused_with_the_cause() {
    for (other, cause) in [
        (rung(4), "two rungs are named"),
        (rung(0), "a part of 0 bytes"),
        (Rung::new("Q9", vec![9; 2]), "has 2 parts"),
        (Rung::new("\x1b[0m", vec![9; 3]), "ASCII"),
        (Rung { error: f32::NAN, ..rung(8) }, "NaN"),
        (Rung { is_registered: true, ..rung(8) }, "exactly one"),
    ] {
        assert!(Ladder::new(vec![rung(4), other]).unwrap_err().to_string().contains(cause), "{cause}");
    }
    let mut forged = ranges(8, 0, 1);
    forged.entries.insert(1, BlobEntry { id: BlobId([0; 32]), ..BlobEntry::of(&[1; 8]) });
    for bad in [forged, ranges(8, 3, 1), ranges(4, 0, 1), Ranges { rung: rung(8).key(), ..ranges(7, 0, 1) }] {
        let mut known = ladder(&[4, 8]);
        assert!(known.record(&bad).is_err() && known == ladder(&[4, 8]), "{bad:?}");
    }
}

#[test]
fn batches_fit_into_log_entries() {
    let entry = BlobEntry { chunks: vec![[0; 32]; 100], ..BlobEntry::default() };
    let batches = Ranges::batches(BlobId([0; 32]), (0..1000).map(|part| (part, entry.clone())));
    assert!(batches.iter().flat_map(|batch| batch.entries.keys().copied()).eq(0..1000));
    assert!(batches.iter().all(|batch| crate::cbor::to_vec(batch).unwrap().len() < 2 << 20));
}
