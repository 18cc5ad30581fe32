//! Chooses the blobs to evict from a full disk. Pure.
//!
//! A blob is evictable only if another live node has it, or has exact weights to derive it from. A model that runs on
//! this node also keeps the parts assigned to the node. If two nodes each rely on the other's copy, promises
//! ([`coel_store::Blobs::promise`]) let only one of them delete it. A ladder's [disposable] ranges need no other copy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::internal::Ladder;
use coel_store::{BlobId, Manifest, NodeId};

use super::parts::ModelPart;
use super::ranges::disposable;
use super::share::DiskShare;

/// A registered model's use of one node's disk.
pub(crate) struct Tenant<'a> {
    pub manifest: &'a Manifest,
    pub ladder: Option<&'a Ladder>,
    /// The parts that are never evicted, even if other nodes have them.
    pub needed: DiskShare,
    /// Time of last use, for LRU order.
    pub used_at: u64,
}

/// An eviction candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Evictable {
    pub id: BlobId,
    pub bytes: u64,
    /// The other nodes that have a copy, each with the id of that copy: the same blob, or its exact weights.
    pub copies: Vec<(NodeId, BlobId)>,
    /// Whether it can be deleted without a copy on another node.
    pub is_disposable: bool,
    /// Whether it is the lowest rung of a part that is needed at a higher one. Only its own model may evict it.
    pub is_fallback: bool,
}

/// The `files` that every model using them allows to be evicted, least recently used first, with fallback rungs last.
/// `held` lists the blobs of the other live nodes.
pub(crate) fn evictable(
    tenants: &[Tenant<'_>],
    files: &BTreeMap<BlobId, u64>,
    held: &BTreeMap<NodeId, BTreeSet<BlobId>>,
) -> Vec<Evictable> {
    // For each blob: its latest use, and the copies that all of its tenants accept.
    let mut judged: BTreeMap<BlobId, (u64, Evictable)> = BTreeMap::new();
    for tenant in tenants {
        let disposable = disposable(tenant.manifest, tenant.ladder, &tenant.needed);
        for part in ModelPart::all(tenant.manifest) {
            for (slice, blob) in part.blobs.iter().filter(|(_, blob)| files.contains_key(&blob.id)) {
                let (id, origin) = (blob.id, part.origin(*slice).1.id);
                let copy = |has: &BTreeSet<BlobId>| [id, origin].into_iter().find(|id| has.contains(id));
                let holders = held.iter().filter(|_| !tenant.needed.has(&part, *slice));
                let copies: Vec<_> = holders.filter_map(|(other, has)| Some((*other, copy(has)?))).collect();
                let first = || {
                    (
                        0,
                        Evictable {
                            id,
                            bytes: files[&id],
                            copies: copies.clone(),
                            is_disposable: true,
                            is_fallback: false,
                        },
                    )
                };
                let (used_at, accepted) = judged.entry(id).or_insert_with(first);
                *used_at = tenant.used_at.max(*used_at);
                accepted.copies.retain(|copy| copies.contains(copy));
                accepted.is_disposable &= disposable.contains(&id);
                accepted.is_fallback |= tenant.needed.keeps(&part, *slice);
            }
        }
    }
    let mut spare: Vec<_> = judged.into_values().filter(|(_, it)| it.is_disposable || !it.copies.is_empty()).collect();
    spare.sort_by_key(|(used_at, it)| (it.is_fallback, *used_at, it.copies.is_empty(), Reverse(it.bytes), it.id));
    spare.into_iter().map(|(_, blob)| blob).collect()
}

#[cfg(test)]
mod tests {
    use coel_store::Precision;

    use super::super::parts::tests::{id, manifest};
    use super::super::ranges::tests::three_rungs;
    use super::*;

    const NAMES: [&str; 4] = ["config.json exact", "0.0 base", "0.1 base", "1.0 exact"];

    /// A tenant that needs these experts at Q4.
    fn tenant<'a>(manifest: &'a Manifest, experts: &[&str], used_at: u64) -> Tenant<'a> {
        let mut needed = DiskShare::files(manifest);
        needed.add_experts(experts.iter().map(|name| (name.parse().unwrap(), Precision::Q4)));
        Tenant { manifest, ladder: None, needed, used_at }
    }

    /// The evictable blobs among [`NAMES`] while another node has `theirs`.
    fn going(tenants: &[Tenant<'_>], theirs: &[&str]) -> Vec<&'static str> {
        let files = NAMES.iter().zip([4, 3, 2, 1]).map(|(name, bytes)| (id(name), bytes)).collect();
        let held = [(NodeId(2), theirs.iter().map(|name| id(name)).collect())].into();
        let name = |blob: Evictable| NAMES.into_iter().find(|name| id(name) == blob.id).unwrap();
        evictable(tenants, &files, &held).into_iter().map(name).collect()
    }

    #[test]
    fn last_copies_files_and_assigned_parts_are_not_evicted() {
        let manifest = manifest();
        let loaded = [tenant(&manifest, &["0.0"], 0)];
        assert_eq!(going(&loaded, &[]), [""; 0]);
        assert_eq!(going(&loaded, &NAMES), ["0.1 base", "1.0 exact"]);
        assert_eq!(
            going(&loaded, &["0.1 exact", "1.0 base"]),
            ["0.1 base"],
            "a slice does not count as a copy of exact weights"
        );
    }

    #[test]
    fn shared_blob_is_evicted_by_latest_use_if_all_models_allow() {
        let (whole, mut part) = (manifest(), manifest());
        part.experts.retain(|expert, _| expert.layer == 0);
        let tenants = [tenant(&whole, &[], 3), tenant(&part, &["0.0"], 4)];
        assert_eq!(going(&tenants, &NAMES), ["1.0 exact", "0.1 base"]);
    }

    #[test]
    fn ladder_evicts_cloud_ranges_but_keeps_last_copy_of_lowest_rung() {
        let (manifest, ladder) = three_rungs();
        let mut own = Tenant { ladder: Some(&ladder), ..tenant(&manifest, &[], 0) };
        own.needed.add_experts([("0.0".parse().unwrap(), Precision::Exact)]);
        let files = ["head", "0.0 low", "0.0 middle", "0.0 highest", "0.1 low", "1.0 low"].map(|it| (id(it), 1)).into();
        let held = [(NodeId(2), ["0.0 low", "0.1 highest", "1.0 low"].map(id).into())].into();
        let going = |tenants| {
            Vec::from_iter(evictable(tenants, &files, &held).iter().map(|it| (it.id, it.is_disposable, it.is_fallback)))
        };
        let tenants = [own, tenant(&manifest, &[], 0)];
        let (unused, fallback) = ((id("1.0 low"), false, false), (id("0.0 low"), false, true));
        assert_eq!(going(&tenants[..1]), [unused, (id("0.0 middle"), true, false), fallback]);
        assert_eq!(going(&tenants), [unused, fallback], "another model cannot download the range again");
    }
}
