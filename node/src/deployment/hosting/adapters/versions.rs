//! Pure operations on the version list of one adapter. The current version is the last in the list.

use coel_store::{AdapterVersion, BlobId};

/// The list with this manifest as the current version. A manifest that is already listed keeps its number. `None` if
/// the list is full.
pub(super) fn publish(
    versions: &[AdapterVersion],
    manifest: BlobId,
    bytes: u64,
    now_ms: u64,
) -> Option<Vec<AdapterVersion>> {
    if let Some(known) = versions.iter().find(|version| version.manifest == manifest) {
        return Some(make_current(versions, *known));
    }
    let number = versions.iter().map(|version| version.number).max().unwrap_or(0).saturating_add(1);
    let new = AdapterVersion::new(manifest, bytes, number, now_ms);
    (versions.len() < AdapterVersion::KEPT_MAX).then(|| make_current(versions, new))
}

/// The list with `current` at its end. The others stay, so a rollback can be undone.
pub(super) fn make_current(versions: &[AdapterVersion], current: AdapterVersion) -> Vec<AdapterVersion> {
    let mut versions = remove(versions, current);
    versions.push(current);
    versions
}

/// The list without `removed`. If that was the current version, the one that was current before it takes over.
pub(super) fn remove(versions: &[AdapterVersion], removed: AdapterVersion) -> Vec<AdapterVersion> {
    versions.iter().copied().filter(|version| *version != removed).collect()
}

/// The latest version that was published before the current one.
pub(super) fn previous(versions: &[AdapterVersion]) -> Option<AdapterVersion> {
    let current = versions.last()?.number;
    versions.iter().copied().filter(|version| version.number < current).max_by_key(|version| version.number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(count: u8) -> Vec<AdapterVersion> {
        (1..=count).fold(Vec::new(), |versions, byte| publish(&versions, BlobId([byte; 32]), 1, 0).unwrap())
    }

    fn numbers(versions: &[AdapterVersion]) -> Vec<u32> {
        versions.iter().map(|version| version.number).collect()
    }

    #[test]
    fn rollbacks_go_back_one_version_at_a_time_and_lose_none() {
        let back = |versions: &[AdapterVersion]| make_current(versions, previous(versions).unwrap());
        let first = back(&back(&published(3)));
        assert_eq!((numbers(&first), previous(&first)), (vec![3, 2, 1], None));
        assert_eq!(numbers(&publish(&first, BlobId([9; 32]), 1, 0).unwrap()), [3, 2, 1, 4]);
        assert_eq!(
            numbers(&publish(&first, BlobId([3; 32]), 1, 0).unwrap()),
            [2, 1, 3],
            "equal weights are one version"
        );
        assert_eq!(numbers(&remove(&first, first[2])), [3, 2]);
    }

    #[test]
    fn a_full_list_takes_a_new_version_only_after_a_removal() {
        let full = published(16);
        assert_eq!(publish(&full, BlobId([99; 32]), 1, 0), None);
        let again = publish(&full, BlobId([1; 32]), 1, 0).unwrap();
        assert_eq!(numbers(&again), (2..=16).chain([1]).collect::<Vec<_>>());
        let next = publish(&remove(&full, full[0]), BlobId([99; 32]), 1, 0).unwrap();
        assert_eq!(numbers(&next), (2..=17).collect::<Vec<_>>());
    }
}
