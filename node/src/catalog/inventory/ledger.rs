//! Decides for every weight file on a node's disk whether it may be deleted. `gc`, eviction, `--disk` and `coel leave`
//! all use these verdicts.
//!
//! A blob is kept if any model needs it on this node, or if it is the last copy. Exact weights count as a copy of their
//! slices, and a ladder's [disposable] ranges need no other copy. Verdicts use unverified claims about peers, so a
//! file is deleted only after the [checks](super::checks) have confirmed them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::{BlobId, Ladder, Manifest, NodeId};

use super::parts::ModelPart;
use super::ranges::disposable;
use super::replicas::Worth;
use super::share::DiskShare;
use super::spare::{Verdict, WeightFile};
use super::used::UsedBlobs;

/// The blobs that each peer reportedly has. The reports are unverified.
pub type Claims = BTreeMap<NodeId, BTreeSet<BlobId>>;

/// A registered model's use of one node's disk.
#[derive(Clone)]
pub struct Tenant<'a> {
    pub manifest: &'a Manifest,
    pub ladder: Option<&'a Ladder>,
    /// The parts that are never deleted, even if other nodes have them.
    pub needed: DiskShare,
    /// Time of last use, for LRU order.
    pub used_at: u64,
}

/// The inputs for deciding which files on one node's disk may be deleted.
#[derive(Default)]
pub struct DiskLedger<'a> {
    /// The models whose parts may be deleted.
    pub tenants: Vec<Tenant<'a>>,
    /// All other blobs in use: those of other models, manifests and adapters.
    pub reserved: UsedBlobs,
    /// Whether blobs may have been written that no manifest lists yet.
    pub is_importing: bool,
    pub claims: Claims,
    /// The local exact weights from which deleted slices could be made again.
    pub here: BTreeSet<BlobId>,
}

/// A file with its verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged {
    pub file: WeightFile,
    pub verdict: Verdict,
    /// The peers' copies, in the order in which to check them: first copies of this blob, then copies of the exact
    /// weights that it is derived from.
    pub copies: Vec<(NodeId, BlobId)>,
    /// The number of peers that must have checked their copy before this one is deleted.
    pub copies_wanted: usize,
    /// The local exact weights from which this file can be derived again.
    pub made_from: Option<BlobId>,
    /// Whether the file is the lowest rung of a part that this node needs at a higher rung. It may be evicted only to
    /// free space for the same model.
    pub is_fallback: bool,
    used_at: u64,
}

impl Judged {
    fn new(file: WeightFile, verdict: Verdict, copies: Vec<(NodeId, BlobId)>) -> Self {
        let copies_wanted = usize::from(file.is_whole);
        Self { file, verdict, copies, copies_wanted, made_from: None, is_fallback: false, used_at: 0 }
    }

    /// Whether the verdict is void, given the file's present state. A partial download may go without a check, but once
    /// it is complete, it may be the last copy.
    pub fn is_outdated(&self, is_whole: bool) -> bool {
        is_whole && !self.file.is_whole
    }

    /// Makes the verdict stricter for `gc`. Unlike eviction, `gc` keeps fallback rungs and preserves the configured
    /// number of `replicas`.
    pub fn keep_replicas(&mut self, worth: Option<Worth>, replicas: usize) {
        if self.is_fallback || (self.verdict == Verdict::Elsewhere && worth == Some(Worth::Replica)) {
            self.verdict = Verdict::Needed;
        }
        if worth != Some(Worth::Extra) {
            self.copies_wanted *= replicas.max(1);
        }
        if worth == Some(Worth::Surplus) {
            self.made_from = None;
        }
    }
}

impl DiskLedger<'_> {
    /// The verdict on each file, most deletable first, then largest first.
    pub fn judge(&self, files: &[WeightFile]) -> Vec<Judged> {
        let files: BTreeMap<_, _> = files.iter().map(|file| (file.id, *file)).collect();
        let mut listed: BTreeMap<BlobId, Judged> = BTreeMap::new();
        for tenant in &self.tenants {
            let disposable = disposable(tenant.manifest, tenant.ladder, &tenant.needed);
            for part in ModelPart::all(tenant.manifest) {
                for &(slice, blob) in &part.blobs {
                    let Some(&file) = files.get(&blob.id) else { continue };
                    let (_, origin) = part.origin(slice);
                    // The exact weights that this blob is derived from, if it is a slice.
                    let exact = (origin.id != file.id).then_some(origin.id);
                    let copies = Vec::from_iter([file.id].into_iter().chain(exact).flat_map(|id| self.claims_of(id)));
                    let made_from = exact.filter(|exact| self.here.contains(exact));
                    let verdict = if tenant.needed.has(&part, slice) || self.reserved.has(&file.id) {
                        Verdict::Needed
                    } else if disposable.contains(&file.id) {
                        Verdict::Useless
                    } else if !copies.is_empty() || made_from.is_some() {
                        Verdict::Elsewhere
                    } else if file.is_whole {
                        Verdict::LastCopy
                    } else {
                        Verdict::Useless
                    };
                    // Parts and models may share a blob, so the strongest reason to keep it wins.
                    let known = listed.entry(file.id).or_insert_with(|| Judged::new(file, verdict, copies.clone()));
                    known.copies.retain(|copy| copies.contains(copy));
                    known.verdict = verdict.max(known.verdict);
                    known.made_from = made_from.or(known.made_from);
                    known.is_fallback |= tenant.needed.keeps(&part, slice);
                    known.used_at = tenant.used_at.max(known.used_at);
                }
            }
        }
        let unlisted = |file: WeightFile| {
            let is_unsure = self.is_importing || self.reserved.unknown.is_some();
            let is_used = is_unsure || self.reserved.may_have(&file.id, file.bytes);
            Judged::new(file, if is_used { Verdict::Needed } else { Verdict::Useless }, Vec::new())
        };
        let mut all =
            Vec::from_iter(files.values().map(|file| listed.remove(&file.id).unwrap_or_else(|| unlisted(*file))));
        all.sort_by_key(|it| (it.verdict, Reverse(it.file.bytes)));
        all
    }

    fn claims_of(&self, id: BlobId) -> impl Iterator<Item = (NodeId, BlobId)> {
        self.claims.iter().filter(move |(_, has)| has.contains(&id)).map(move |(node, _)| (*node, id))
    }

    /// The size of the files that belong to no model.
    pub fn leftover_bytes(mut self, files: &[WeightFile]) -> u64 {
        // Reserve every model's blobs, so that only the other files are evictable.
        self.reserved.ids.extend(self.tenants.drain(..).flat_map(|it| it.manifest.blobs()).map(|blob| blob.id));
        self.evictable(files).iter().map(|it| it.file.bytes).sum()
    }

    /// The files that may be evicted, least recently used first, with fallback rungs last.
    pub fn evictable(&self, files: &[WeightFile]) -> Vec<Judged> {
        let mut spare = self.judge(files);
        spare.retain(|it| it.verdict.may_go());
        spare.sort_by_key(|it| (it.is_fallback, it.used_at, it.copies.is_empty(), Reverse(it.file.bytes), it.file.id));
        spare
    }
}

/// Takes deletable files in order until their sizes add up to `bytes`, or until none is left.
pub(crate) fn enough(judged: &[Judged], mut bytes: u64) -> Vec<Judged> {
    let mut taken = Vec::new();
    for one in judged.iter().filter(|it| it.verdict.may_go()) {
        if bytes == 0 {
            break;
        }
        bytes = bytes.saturating_sub(one.file.bytes);
        taken.push(one.clone());
    }
    taken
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

    fn evictable(tenants: &[Tenant<'_>], files: &BTreeMap<BlobId, u64>, claims: &Claims) -> Vec<Judged> {
        let files = Vec::from_iter(files.iter().map(|(&id, &bytes)| WeightFile { id, bytes, is_whole: true }));
        DiskLedger { tenants: tenants.into(), claims: claims.clone(), ..DiskLedger::default() }.evictable(&files)
    }

    /// The evictable blobs among [`NAMES`] while another node has `theirs`.
    fn going(tenants: &[Tenant<'_>], theirs: &[&str]) -> Vec<&'static str> {
        let files = NAMES.iter().zip([4, 3, 2, 1]).map(|(name, bytes)| (id(name), bytes)).collect();
        let held = [(NodeId(2), theirs.iter().map(|name| id(name)).collect())].into();
        let name = |blob: Judged| NAMES.into_iter().find(|name| id(name) == blob.file.id).unwrap();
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
            Vec::from_iter(
                evictable(tenants, &files, &held)
                    .iter()
                    .map(|it| (it.file.id, it.verdict == Verdict::Useless, it.is_fallback)),
            )
        };
        let tenants = [own, tenant(&manifest, &[], 0)];
        let (unused, fallback) = ((id("1.0 low"), false, false), (id("0.0 low"), false, true));
        assert_eq!(going(&tenants[..1]), [unused, (id("0.0 middle"), true, false), fallback]);
        assert_eq!(going(&tenants), [unused, fallback], "another model cannot download the range again");
    }
}
