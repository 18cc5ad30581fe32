//! Finds the stored ranges of a ladder's files that may be deleted, because the cloud can supply them again. Pure.

use std::collections::BTreeSet;

use coel_store::{BlobId, Ladder, Manifest, Precision};

use super::parts::{ModelPart, slot_of};
use super::share::DiskShare;

/// The blobs that may be deleted even if no peer has them: ranges of higher cloud rungs that are not `needed`. Ranges
/// of the lowest rung, of the registered file and of local files are never disposable.
pub(crate) fn disposable(manifest: &Manifest, ladder: Option<&Ladder>, needed: &DiskShare) -> BTreeSet<BlobId> {
    let Some(ladder) = ladder else { return BTreeSet::new() };
    let mut cached = BTreeSet::new();
    let mut kept = BTreeSet::new();
    for (index, part) in (0..).zip(&ModelPart::all(manifest)[manifest.files.len()..]) {
        for &(slice, blob) in &part.blobs {
            let slot = slot_of(slice);
            let rung = ladder.rung(slot).filter(|rung| slot != Precision::Q4 && rung.location.is_some());
            // The manifest may be older than the ladder, and have another file in this slot.
            let is_cached = rung.and_then(|rung| rung.recorded(index)).is_some_and(|range| range.id == blob.id);
            let set = if is_cached && !needed.has(part, slice) { &mut cached } else { &mut kept };
            set.insert(blob.id);
        }
    }
    &cached - &kept
}

#[cfg(test)]
pub(crate) mod tests {
    use coel_store::{BlobEntry, Ranges, Rung, Slices};

    use super::super::parts::tests::{id, manifest};
    use super::*;

    /// A ladder with the parts of [`manifest`] and one cloud file per name. The first file is the registered one. A
    /// blob's content is its name, such as `0.1 low`, so longer names are higher rungs. All rungs share the blob
    /// `head`, and the hash of expert 1.1 is not recorded.
    pub fn ladder(names: &[&str], change: fn(&mut Rung)) -> (Manifest, Ladder) {
        let entries = |rung: &str| {
            let name = |part: &str| if part == "head" { part.into() } else { format!("{part} {rung}") };
            ["layer.0", "layer.1", "head", "0.0", "0.1", "1.0", "1.1"].map(|it| BlobEntry::of(name(it).as_bytes()))
        };
        let mut rungs = Vec::new();
        for name in names {
            let mut rung = Rung::new(*name, entries(name).map(|entry| entry.bytes).into());
            (rung.is_registered, rung.location) = (rungs.is_empty(), Some(format!("org/model:{name}")));
            change(&mut rung);
            rungs.push(rung);
        }
        let (mut registered, mut ladder) = (manifest(), Ladder::new(rungs.clone()).unwrap());
        registered.slices_mut().zip(entries(names[0])).for_each(|(part, entry)| *part = Slices::exact_only(entry));
        for rung in &rungs[1..] {
            ladder.record(&Ranges { rung: rung.key(), entries: (0..6).zip(entries(&rung.name)).collect() }).unwrap();
        }
        (ladder.combine(&registered), ladder)
    }

    pub fn three_rungs() -> (Manifest, Ladder) {
        ladder(&["low", "middle", "highest"], |_| ())
    }

    #[test]
    fn only_unused_higher_ranges_from_the_cloud_are_disposable() {
        let check = |(manifest, ladder): (Manifest, Ladder)| {
            let mut needed = DiskShare::files(&manifest);
            needed.add_experts([("0.1".parse().unwrap(), Precision::Exact)]);
            let found = disposable(&manifest, Some(&ladder), &needed);
            let names = ["head", "0.0 low", "0.0 middle", "0.0 highest", "0.1 highest"];
            Vec::from_iter(names.into_iter().filter(|name| found.contains(&id(name))))
        };
        assert_eq!(check(three_rungs()), ["0.0 middle", "0.0 highest"]);
        assert_eq!(check(ladder(&["middle", "low", "highest"], |_| ())), ["0.0 highest"]);
        assert_eq!(check(ladder(&["low", "highest"], |rung| rung.location = None)), [""; 0]);
        let outdated = ladder(&["middle", "low"], |_| ()).0;
        assert_eq!(check((outdated, ladder(&["middle", "low", "highest"], |_| ()).1)), [""; 0]);
    }
}
