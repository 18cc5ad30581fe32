//! Classifies weight files by whether they may be deleted, and selects the ones to delete.

use coel_store::BlobId;

/// A file of weights on this node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WeightFile {
    pub id: BlobId,
    pub bytes: u64,
    /// Whether the blob is complete.
    pub is_whole: bool,
}

/// The reason to delete or keep a file, ordered from most to least deletable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Deletable: the model has no such blob, or it is an unneeded partial download.
    Useless,
    /// Deletable: other nodes have it, or it can be derived from local exact weights.
    Elsewhere,
    /// Nothing here needs it, and no other node has it.
    LastCopy,
    /// It is needed here.
    Needed,
}

impl Verdict {
    /// Whether the file can be deleted.
    pub(crate) fn may_go(self) -> bool {
        self < Self::LastCopy
    }
}

/// The files to delete so that at most `keep_bytes` remain, or all deletable ones if that is not enough.
#[cfg(test)]
pub(crate) fn spare(judged: &[(WeightFile, Verdict)], keep_bytes: u64) -> Vec<WeightFile> {
    let mut left: u64 = judged.iter().map(|(file, _)| file.bytes).sum();
    let mut to_delete = Vec::new();
    for (file, verdict) in judged {
        if left <= keep_bytes {
            break;
        }
        if verdict.may_go() {
            left = left.saturating_sub(file.bytes);
            to_delete.push(*file);
        }
    }
    to_delete
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coel_store::{Manifest, NodeId, Precision, Stage};

    use super::super::copies::tests::{MODEL, holders, others, placement};
    use super::super::copies::{Copies, Holders};
    use super::super::ledger::{DiskLedger, Tenant};
    use super::super::parts::tests::{assigned, id, manifest};
    use super::super::ranges::tests::three_rungs;
    use super::super::share::DiskShare;
    use super::super::share::tests::spec;
    use super::*;

    const FILES: [&str; 9] = [
        "config.json exact",
        "layer.0 exact",
        "layer.0 base",
        "0.0 base",
        "0.0 refine",
        "0.1 base",
        "1.0 exact",
        "1.1 exact",
        "another model's",
    ];

    fn judge_for(
        manifest: &Manifest,
        needed: &DiskShare,
        others: &Holders<'_>,
        files: &[WeightFile],
        is_importing: bool,
    ) -> Vec<(WeightFile, Verdict)> {
        let tenants = vec![Tenant { manifest, ladder: None, needed: needed.clone(), used_at: 0 }];
        let here = files.iter().filter(|file| file.is_whole).map(|file| file.id).collect();
        let mut ledger = DiskLedger { tenants, is_importing, here, ..DiskLedger::default() };
        others.add_claims(manifest, &mut ledger.claims);
        let mut judged = ledger.judge(files);
        judged.iter_mut().for_each(|it| it.keep_replicas(None, 1));
        judged.sort_by_key(|it| it.verdict);
        judged.into_iter().map(|it| (it.file, it.verdict)).collect()
    }

    fn file(name: &str) -> WeightFile {
        WeightFile { id: id(name), bytes: name.len() as u64, is_whole: true }
    }

    /// The files that node 5 would delete. It is assigned 1.0 at exact precision and serves 0.1 at Q4. Node 3 also has
    /// the exact 1.1.
    fn dropped(files: &[WeightFile], is_importing: bool, keep_bytes: u64) -> Vec<String> {
        let (manifest, placement) = (manifest(), placement());
        let others = others(&manifest, &["1.1 exact"]);
        let copies = Copies { model: MODEL, placement: Some(&placement), others };
        let mut needed = DiskShare::whole(&manifest, &assigned(&[("1.0", Precision::Exact)], Precision::Q4));
        needed.add_experts([("0.1".parse().unwrap(), Precision::Q4)]);
        let judged = judge_for(&manifest, &needed, &holders(&copies), files, is_importing);
        let name = |file: WeightFile| FILES.iter().find(|name| id(name) == file.id).unwrap().to_string();
        spare(&judged, keep_bytes).into_iter().map(name).collect()
    }

    #[test]
    fn needed_blobs_and_last_copies_are_kept() {
        // Node 2 serves 0.0 at Q4; nobody else has 0.0's refine slice or the exact trunk.
        assert_eq!(dropped(&FILES.map(file), false, 0), ["another model's", "1.1 exact", "0.0 base"]);
        assert_eq!(dropped(&FILES.map(file), true, 0), ["1.1 exact", "0.0 base"]);
    }

    #[test]
    fn exact_weights_are_copies_of_their_slices() {
        let (manifest, placement) = (manifest(), placement());
        let copies = Copies { model: MODEL, placement: Some(&placement), others: others(&manifest, &["1.1 exact"]) };
        let needed = DiskShare::whole(&manifest, &assigned(&[("1.0", Precision::Exact)], Precision::Q4));
        let verdicts = |names: &[&str]| -> BTreeMap<BlobId, Verdict> {
            let files: Vec<_> = names.iter().map(|name| file(name)).collect();
            let judged = judge_for(&manifest, &needed, &holders(&copies), &files, false);
            judged.into_iter().map(|(file, verdict)| (file.id, verdict)).collect()
        };
        let elsewhere = verdicts(&["1.1 refine", "1.0 base", "1.0 exact"]);
        assert_eq!([elsewhere[&id("1.1 refine")], elsewhere[&id("1.0 base")]], [Verdict::Elsewhere; 2]);
        // The node is assigned the exact 1.0, but does not have it yet.
        assert_eq!(verdicts(&["1.0 base"])[&id("1.0 base")], Verdict::LastCopy);
    }

    #[test]
    fn trunk_parts_of_other_stages_are_kept_until_those_run() {
        let (manifest, placement) = (manifest(), placement());
        let share = |layers, trunk| {
            let mut share = DiskShare::files(&manifest);
            share.add_stage(&manifest, &spec(false), &Stage::new(layers, trunk));
            share
        };
        // Node 2 is in `trunk_ready` and offers the whole trunk at Q8, but only its running stage counts.
        let copies = Copies { model: MODEL, placement: Some(&placement), others: others(&manifest, &[]) };
        let dropped = |running: Option<DiskShare>| {
            let stages = Some(running.map(|share| (NodeId(2), share)).into_iter().collect());
            let names = ["layer.0 base", "layer.1 base", "layer.1 refine", "head exact"];
            let others = Holders { copies: copies.clone(), stages, lost: BTreeMap::new() };
            let judged = judge_for(&manifest, &share(0..1, Precision::Q4), &others, &names.map(file), false);
            let going = spare(&judged, 0);
            names.into_iter().filter(|name| going.contains(&file(name))).collect::<Vec<_>>()
        };
        assert_eq!(dropped(None), [""; 0]);
        assert_eq!(dropped(Some(share(1..2, Precision::Q4))), ["layer.1 base", "head exact"]);
        assert_eq!(dropped(Some(share(0..2, Precision::Exact))), ["layer.1 base", "layer.1 refine", "head exact"]);
    }

    #[test]
    fn deletion_stops_at_keep_bytes() {
        let all: u64 = FILES.iter().map(|name| name.len() as u64).sum();
        assert_eq!(dropped(&FILES.map(file), false, all), Vec::<String>::new());
        assert_eq!(dropped(&FILES.map(file), false, all - 1), ["another model's"]);
        assert_eq!(dropped(&FILES.map(file), false, all - 16), ["another model's", "1.1 exact"]);
    }

    #[test]
    fn partial_download_is_not_a_last_copy() {
        let begun = ["0.0 refine", "1.0 exact"].map(|name| WeightFile { is_whole: false, ..file(name) });
        assert_eq!(dropped(&begun, false, 0), ["0.0 refine"]);
    }

    #[test]
    fn lowest_rung_is_kept_as_a_fallback() {
        let (manifest, _) = three_rungs();
        let others = others(&manifest, &["0.0 low", "0.1 highest", "1.0 low"]);
        let copies = Copies { model: MODEL, placement: None, others };
        let needs = DiskShare::whole(&manifest, &assigned(&[("0.0", Precision::Exact)], Precision::Q4));
        let files = ["0.0 low", "0.0 highest", "0.1 low", "0.1 highest", "1.0 low"].map(file);
        let judged = judge_for(&manifest, &needs, &holders(&copies), &files, false);
        assert_eq!(spare(&judged, 0), ["0.1 highest", "1.0 low"].map(file));
    }
}
