//! Decides which peers must verify their copy of a blob, by hashing it, before this node deletes its own copy.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{BlobId, NodeId};

use super::ledger::{Claims, Judged};
use super::spare::Verdict;

/// The results of the checks so far. A peer that did not reply counts as having no intact copy.
#[derive(Debug, Clone, Default)]
pub struct Checks(BTreeMap<(NodeId, BlobId), bool>);

impl Checks {
    pub fn record(&mut self, node: NodeId, blob: BlobId, is_intact: bool) {
        self.0.insert((node, blob), is_intact);
    }

    /// Allows failed checks to be repeated, once the peers have received new copies.
    pub fn forget_failures(&mut self) {
        self.0.retain(|_, is_intact| *is_intact);
    }

    /// The peers that have confirmed a copy of the file.
    fn keepers(&self, judged: &Judged) -> BTreeSet<NodeId> {
        judged.copies.iter().filter(|copy| self.0.get(*copy) == Some(&true)).map(|(node, _)| *node).collect()
    }

    /// The checks to request next. For each file with the verdict `Elsewhere`, it requests one check per missing
    /// confirmation.
    pub fn open(&self, judged: &[Judged]) -> Claims {
        let mut asked = Claims::new();
        for one in judged.iter().filter(|it| it.verdict == Verdict::Elsewhere) {
            let mut keepers = self.keepers(one);
            let pending = one.copies.iter().filter(|(node, id)| asked.get(node).is_some_and(|ids| ids.contains(id)));
            keepers.extend(pending.map(|(node, _)| *node));
            for &(node, id) in one.copies.iter().filter(|copy| !self.0.contains_key(*copy)) {
                if keepers.len() < one.copies_wanted && !keepers.contains(&node) {
                    keepers.insert(node);
                    asked.entry(node).or_default().insert(id);
                }
            }
        }
        asked
    }

    /// The file's verdict if only confirmed copies count.
    pub(crate) fn verdict(&self, judged: &Judged) -> Verdict {
        let keepers = self.keepers(judged).len();
        if judged.verdict != Verdict::Elsewhere || keepers >= judged.copies_wanted {
            return judged.verdict;
        }
        if keepers == 0 { Verdict::LastCopy } else { Verdict::Needed }
    }

    /// Whether the file may be deleted now.
    pub fn allows(&self, judged: &Judged) -> bool {
        self.verdict(judged).may_go()
    }

    pub(crate) fn without_refuted(&self, mut claims: Claims) -> Claims {
        for (node, ids) in &mut claims {
            ids.retain(|id| self.0.get(&(*node, *id)) != Some(&false));
        }
        claims
    }

    /// The blobs that some peer claims to have, ignoring the claims that a check has disproved.
    pub fn unrefuted(&self, claims: &Claims) -> BTreeSet<BlobId> {
        self.without_refuted(claims.clone()).into_values().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::ledger::{DiskLedger, Tenant};
    use super::super::parts::tests::{id, manifest};
    use super::super::share::DiskShare;
    use super::super::spare::WeightFile;
    use super::*;

    #[test]
    fn a_copy_goes_only_once_enough_peers_have_checked_theirs() {
        let (manifest, exact, base) = (manifest(), id("0.0 exact"), id("0.0 base"));
        let tenants =
            vec![Tenant { manifest: &manifest, ladder: None, needed: DiskShare::files(&manifest), used_at: 0 }];
        let claims = [2, 3].map(|node| (NodeId(node), [exact, base].into())).into();
        let ledger = DiskLedger { tenants, claims, ..DiskLedger::default() };
        let mut judged =
            ledger.judge(&[(exact, 16), (base, 5)].map(|(id, bytes)| WeightFile { id, bytes, is_whole: true }));
        let mut checks = Checks::default();
        for (node, is_intact) in [(NodeId(2), false), (NodeId(3), true)] {
            assert!(judged.iter().all(|it| checks.verdict(it) == Verdict::LastCopy));
            assert_eq!(checks.open(&judged), Claims::from([(node, [exact].into())]), "it covers the slice too");
            checks.record(node, exact, is_intact);
        }
        assert!(checks.open(&judged).is_empty() && judged.iter().all(|it| checks.allows(it)));

        judged.iter_mut().for_each(|it| it.keep_replicas(None, 2));
        assert_eq!(checks.open(&judged), Claims::from([(NodeId(2), [base].into())]));
        checks.record(NodeId(2), base, true);
        assert_eq!([0, 1].map(|at| checks.verdict(&judged[at])), [Verdict::Needed, Verdict::Elsewhere]);
        checks.record(NodeId(3), exact, false);
        assert_eq!(checks.unrefuted(&ledger.claims), BTreeSet::from([base]));
    }
}
