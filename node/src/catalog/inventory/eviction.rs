//! Which blobs of other models may make room on a full disk. Pure.
//!
//! A blob goes only if another live node has it, or has exact weights to make it from. A loaded model keeps what this node is
//! assigned. An unloaded one keeps it unless a holder ranks higher; all nodes agree on that ranking, so one of them keeps a copy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::{BlobId, Manifest, ModelId, NodeId};

use super::parts::{ModelPart, PartName};
use super::share::Share;

/// A registered model, as it concerns one node's disk.
pub(crate) struct Tenant<'a> {
    pub model: ModelId,
    pub manifest: &'a Manifest,
    /// What its present or last placement gives to the node.
    pub assigned: Share,
    /// When it was last unloaded; `None` while the node serves or stores it.
    pub unloaded_at: Option<u64>,
}

/// A blob that may go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Evictable {
    pub id: BlobId,
    pub bytes: u64,
    /// The nodes to rely on, each with the blob that it has: this one, or its exact weights.
    pub copies: Vec<(NodeId, BlobId)>,
}

/// The `files` of `node` that every tenant which lists them can do without, those of the least recently used first.
/// `held` is what the other live nodes have.
pub(crate) fn evictable(
    node: NodeId,
    tenants: &[Tenant<'_>],
    files: &BTreeMap<BlobId, u64>,
    held: &BTreeMap<NodeId, BTreeSet<BlobId>>,
) -> Vec<Evictable> {
    // Of each blob: its latest use, and the copies that all of its tenants accept.
    let mut judged: BTreeMap<BlobId, (u64, Vec<(NodeId, BlobId)>)> = BTreeMap::new();
    for tenant in tenants {
        let above: BTreeSet<_> =
            held.keys().filter(|other| rank(tenant.model, **other) > rank(tenant.model, node)).collect();
        for part in ModelPart::all(tenant.manifest) {
            for (slice, blob) in part.blobs.iter().filter(|(_, blob)| files.contains_key(&blob.id)) {
                let is_assigned = tenant.assigned.has(&part, *slice);
                let must_stay = matches!(part.name, PartName::File(_)) || (is_assigned && tenant.unloaded_at.is_none());
                let counts = |other: &NodeId| !must_stay && (!is_assigned || above.contains(other));
                let copy = |has: &BTreeSet<BlobId>| [blob.id, part.exact().id].into_iter().find(|id| has.contains(id));
                let holders = held.iter().filter(|(other, _)| counts(other));
                let copies: Vec<_> = holders.filter_map(|(other, has)| Some((*other, copy(has)?))).collect();
                let (used_at, accepted) = judged.entry(blob.id).or_insert_with(|| (0, copies.clone()));
                *used_at = tenant.unloaded_at.unwrap_or(u64::MAX).max(*used_at);
                accepted.retain(|copy| copies.contains(copy));
            }
        }
    }
    let mut spare: Vec<_> = judged.into_iter().filter(|(_, (_, copies))| !copies.is_empty()).collect();
    spare.sort_by_key(|(id, (used_at, _))| (*used_at, Reverse(files[id]), *id));
    spare.into_iter().map(|(id, (_, copies))| Evictable { id, bytes: files[&id], copies }).collect()
}

/// Different models rank the nodes differently, which spreads their last copies.
fn rank(model: ModelId, node: NodeId) -> [u8; 32] {
    *blake3::keyed_hash(&model.0, &node.0.to_be_bytes()).as_bytes()
}

#[cfg(test)]
mod tests {
    use coel_store::Precision;

    use super::super::parts::tests::{id, manifest};
    use super::*;

    const NAMES: [&str; 4] = ["config.json exact", "0.0 base", "0.1 base", "1.0 exact"];

    /// A tenant that assigns these experts to the node at Q4.
    fn tenant<'a>(model: u8, manifest: &'a Manifest, experts: &[&str], unloaded_at: Option<u64>) -> Tenant<'a> {
        let mut assigned = Share::files(manifest);
        assigned.add_experts(experts.iter().map(|name| (name.parse().unwrap(), Precision::Q4)));
        Tenant { model: ModelId([model; 32]), manifest, assigned, unloaded_at }
    }

    /// What node 1 or 2 may drop of [`NAMES`] while the other one has `theirs`.
    fn going(node: u64, tenants: &[Tenant<'_>], theirs: &[&str]) -> Vec<&'static str> {
        let files = NAMES.iter().zip([4, 3, 2, 1]).map(|(name, bytes)| (id(name), bytes)).collect();
        let held = [(NodeId(3 - node), theirs.iter().map(|name| id(name)).collect())].into();
        let name = |blob: Evictable| NAMES.into_iter().find(|name| id(name) == blob.id).unwrap();
        evictable(NodeId(node), tenants, &files, &held).into_iter().map(name).collect()
    }

    #[test]
    fn last_copies_files_and_what_a_loaded_model_is_assigned_stay() {
        let manifest = manifest();
        let loaded = [tenant(1, &manifest, &["0.0"], None)];
        assert_eq!(going(1, &loaded, &[]), [""; 0]);
        assert_eq!(going(1, &loaded, &NAMES), ["0.1 base", "1.0 exact"]);
        assert_eq!(going(1, &loaded, &["0.1 exact", "1.0 base"]), ["0.1 base"], "a slice is no copy of exact weights");
    }

    #[test]
    fn exactly_one_of_two_nodes_keeps_what_an_unloaded_model_assigns_to_both() {
        let manifest = manifest();
        let drops = |node, model| going(node, &[tenant(model, &manifest, &["0.0"], Some(0))], &["0.0 base"]).len();
        assert!((0..16).all(|model| drops(1, model) + drops(2, model) == 1));
        assert!((1..16).contains(&(0..16).map(|model| drops(1, model)).sum::<usize>()), "both nodes keep some models");
    }

    #[test]
    fn a_shared_blob_goes_only_if_every_model_allows_it_and_by_its_latest_use() {
        let (whole, mut part) = (manifest(), manifest());
        part.experts.retain(|expert, _| expert.layer == 0);
        let tenants = [tenant(1, &whole, &[], Some(3)), tenant(2, &part, &["0.0"], None)];
        assert_eq!(going(1, &tenants, &NAMES), ["1.0 exact", "0.1 base"]);
    }
}
