//! `coel weights gc`: deletes weights that the placement does not need on this node.
//!
//! [`spare`] chooses the files, and a blob that several models share gets the strongest verdict to keep it. A copy is
//! deleted only after as many other nodes as `coel model replicas` specifies have verified theirs. Unused ranges of a
//! ladder's higher cloud rungs need no other copy.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{BlobError, BlobId, Blobs, NodeId};
use futures::future::join_all;
use tokio::time::Instant;

use super::stock::Stock;
use super::{Did, Report, Shares, Step, Stocks, Talk};
use crate::base::ids;
use crate::base::system::run_blocking;
use crate::catalog::blob_users::UsedBlobs;
use crate::catalog::inventory::parts::ModelPart;
use crate::catalog::inventory::replicas::Worth;
use crate::catalog::inventory::spare::{Verdict, WeightFile, judge_for, spare};
use crate::config::Size;
use crate::mesh::weights::census::Census;

/// Deletes files until at most `keep_bytes` remain. With `dry_run`, only reports them.
///
/// # Errors
/// The files cannot be listed or deleted.
pub(super) async fn clean(stocks: &Stocks, keep_bytes: u64, dry_run: bool, talk: &Talk) -> Result<Report, String> {
    let (stock, judging) = (stocks.any(), stocks.clone());
    // Track blob use, because an import that begins meanwhile may reuse blobs that now belong to no model.
    let _tracker = stock.blobs.track();
    let mut judged = run_blocking(move || judge_files(&judging)).await.map_err(|error| error.to_string())?;
    offer_inventories(stocks).await;
    let census = stock.running.as_ref().map(|running| running.view.census()).unwrap_or_default();
    let needed_bytes = |judged: &[(WeightFile, Verdict)]| -> u64 {
        judged.iter().filter(|(_, verdict)| *verdict == Verdict::Needed).map(|(file, _)| file.bytes).sum()
    };
    let placed_bytes = needed_bytes(&judged);
    for (file, verdict) in &mut judged {
        if *verdict == Verdict::Elsewhere && census.is_replica(&file.id) {
            *verdict = Verdict::Needed;
        }
    }
    let (judged, going, confirmed) = if dry_run {
        let going = spare(&judged, keep_bytes);
        (judged, going, BTreeMap::new())
    } else {
        confirm(stocks, &census, judged, keep_bytes).await
    };
    let kept = judged.iter().filter(|(_, verdict)| *verdict == Verdict::LastCopy).map(|(file, _)| *file);
    let mut names = BTreeMap::new();
    for (stock, _) in &stocks.models {
        for part in ModelPart::all(&stock.manifest) {
            for (slice, blob) in &part.blobs {
                names.entry(blob.id).or_insert_with(|| (stock, part.name.clone(), *slice));
            }
        }
    }
    let step = |did, file: WeightFile| match names.get(&file.id) {
        Some((stock, part, slice)) => stocks.labelled(stock, Step::of(did, stock, part, *slice, file.bytes)),
        None => Step { did, part: file.id.to_string(), slice: None, bytes: file.bytes, note: None },
    };
    let mut replica_bytes = needed_bytes(&judged) - placed_bytes;
    for file in going {
        if dry_run {
            talk.did(step(Did::WouldDrop, file)).await;
            continue;
        }
        if confirmed.get(&file.id).is_some_and(|at| at.elapsed() > Blobs::PROMISE / 2) {
            let why =
                "the check that another node has a good copy is out of date; run the same command again to resume";
            talk.did(step(Did::Kept, file).because(why)).await;
            continue;
        }
        if stock.blobs.is_marked(&file.id) {
            talk.did(step(Did::Kept, file).because("an import is using it")).await;
            continue;
        }
        let blobs = stock.blobs.clone();
        match run_blocking(move || blobs.discard_copy(&file.id)).await {
            Ok(()) => {
                if let Some(running) = &stock.running {
                    running.fetcher.watch().forget(&file.id);
                }
                talk.did(step(Did::Dropped, file)).await;
            }
            // Another node is deleting its copy and relies on this one, so this copy is no longer surplus.
            Err(BlobError::Busy { .. }) if census.plan.worth.get(&file.id) == Some(&Worth::Surplus) => {
                replica_bytes += file.bytes;
            }
            Err(BlobError::Busy { .. }) => {
                let why = "it is being downloaded, or another node is deleting its copy and relies on this one";
                talk.did(step(Did::Kept, file).because(why)).await;
            }
            Err(error) => return Err(error.to_string()),
        }
    }
    for file in kept {
        talk.did(step(Did::Kept, file)).await;
    }
    offer_inventories(stocks).await;
    let used = stock.blobs.usage().used_bytes;
    let limit = (keep_bytes > 0 && used > keep_bytes && !dry_run).then(|| {
        format!(
            "{} of weights remain, more than the target of {}: the node needs them, or too few other nodes have them",
            Size(used),
            Size(keep_bytes)
        )
    });
    let outcome = Some(replica_bytes).filter(|bytes| *bytes > 0).map(|bytes| {
        let (size, replicas) = (Size(bytes), census.facts.replicas);
        format!("{size} kept so that the weights stay on {replicas} disks; `coel model replicas` changes that")
    });
    Ok(Report { outcome, ..talk.report(limit) })
}

async fn offer_inventories(stocks: &Stocks) {
    for (stock, _) in &stocks.models {
        if let Some(running) = &stock.running {
            running.offer_inventory().await;
        }
    }
}

/// Verifies the other copies of the files to delete, since a copy may have undetected damage. A file without enough
/// good copies gets a new verdict. Returns the verdicts, the files to delete, and the time of each confirmation.
async fn confirm(
    stocks: &Stocks,
    census: &Census,
    mut judged: Vec<(WeightFile, Verdict)>,
    keep_bytes: u64,
) -> (Vec<(WeightFile, Verdict)>, Vec<WeightFile>, BTreeMap<BlobId, Instant>) {
    let mut safe = BTreeMap::new();
    loop {
        let going = spare(&judged, keep_bytes);
        let is_open = |file: &WeightFile, verdict: &Verdict| {
            *verdict == Verdict::Elsewhere && file.is_whole && !safe.contains_key(&file.id) && going.contains(file)
        };
        let open = judged.iter().filter(|(file, verdict)| is_open(file, verdict)).map(|(file, _)| file.id);
        let open: BTreeSet<BlobId> = open.collect();
        if open.is_empty() {
            return (judged, going, safe);
        }
        let (asked, mut found) = (Instant::now(), BTreeSet::new());
        let mut holders = BTreeMap::new();
        for (stock, shares) in &stocks.models {
            let mut derived = &open - &found;
            derived.retain(|id| census.plan.worth.get(id) != Some(&Worth::Surplus));
            found.extend(derivable_locally(stock, &derived).await);
            found.extend(verified_elsewhere(stock, shares, census, &(&open - &found), &mut holders).await);
        }
        for (file, verdict) in &mut judged {
            if open.contains(&file.id) && !found.contains(&file.id) {
                *verdict = if holders.contains_key(&file.id) { Verdict::Needed } else { Verdict::LastCopy };
            }
        }
        safe.extend(found.into_iter().map(|id| (id, asked)));
    }
}

/// The blobs that can be derived again from local exact weights, which are verified first.
async fn derivable_locally(stock: &Stock, blobs: &BTreeSet<BlobId>) -> BTreeSet<BlobId> {
    let (stock, wanted) = (stock.clone(), blobs.clone());
    run_blocking(move || {
        let mut found = BTreeSet::new();
        for part in ModelPart::all(&stock.manifest).into_iter().filter(|part| !part.has_rungs()) {
            let exact = part.exact().id;
            let slices = part.blobs.iter().map(|(_, blob)| blob.id).filter(|id| *id != exact && wanted.contains(id));
            let slices: Vec<BlobId> = slices.collect();
            if !slices.is_empty() && stock.blobs.has(&exact) && stock.blobs.check(&exact).unwrap_or(false) {
                found.extend(slices);
            }
        }
        found
    })
    .await
}

/// The blobs of which enough other members have just verified a copy. Adds those members to `holders`.
async fn verified_elsewhere(
    stock: &Stock,
    shares: &Shares,
    census: &Census,
    blobs: &BTreeSet<BlobId>,
    holders: &mut BTreeMap<BlobId, BTreeSet<NodeId>>,
) -> BTreeSet<BlobId> {
    let Some(running) = &stock.running else { return BTreeSet::new() };
    // The holders of each blob or of its exact weights. The list is popped from the end, so holders of exact weights
    // are asked last.
    let mut keepers: BTreeMap<BlobId, Vec<(NodeId, BlobId)>> = BTreeMap::new();
    let copies = shares.holders(stock);
    for part in ModelPart::all(&stock.manifest) {
        for (slice, blob) in part.blobs.iter().filter(|(_, blob)| blobs.contains(&blob.id)) {
            let (origin, origin_blob) = part.origin(*slice);
            let exact = copies.of(&part, origin).into_iter().map(|node| (node, origin_blob.id));
            let same = if *slice == origin { BTreeSet::new() } else { copies.of(&part, *slice) };
            let same = same.into_iter().map(|node| (node, blob.id));
            keepers.entry(blob.id).or_default().extend(exact.chain(same));
        }
    }
    let mut found = BTreeSet::new();
    // Ask one holder per blob at a time, and the next only while too few have a good copy.
    while !keepers.is_empty() {
        let mut asked: BTreeMap<NodeId, BTreeMap<BlobId, Vec<BlobId>>> = BTreeMap::new();
        keepers.retain(|blob, kept| match kept.pop() {
            Some((node, read)) if !found.contains(blob) => {
                asked.entry(node).or_default().entry(read).or_default().push(*blob);
                true
            }
            _ => false,
        });
        let answers = asked.iter().filter_map(|(node, read)| {
            let peer = ids::peer_id(&stock.state.members.get(node)?.peer)?;
            let blobs: Vec<BlobId> = read.keys().copied().collect();
            Some(async move {
                let verified = running.fetcher.verified_by(peer, &blobs).await;
                verified.into_iter().flat_map(|blob| read[&blob].clone()).map(|blob| (blob, *node)).collect::<Vec<_>>()
            })
        });
        for (blob, node) in join_all(answers).await.into_iter().flatten() {
            let nodes = holders.entry(blob).or_default();
            nodes.insert(node);
            if nodes.len() >= census.facts.replicas || census.plan.worth.get(&blob) == Some(&Worth::Extra) {
                found.insert(blob);
            }
        }
    }
    found
}

fn judge_files(stocks: &Stocks) -> Result<Vec<(WeightFile, Verdict)>, BlobError> {
    let Stock { blobs, running, .. } = stocks.any();
    let files = blobs.files()?.into_iter().map(|(id, bytes)| WeightFile { id, bytes, is_whole: blobs.has(&id) });
    let files: Vec<_> = files.collect();
    // Check for imports before reading the log: an import that has ended by then has already registered its model.
    let importing =
        running.as_ref().is_some_and(|running| running.imports.is_running() || running.view.lacks_any_slices());
    let (others, disposable, mut ranges) = (stocks.others(), stocks.disposable(), UsedBlobs::default());
    let (mut verdicts, mut has_unknown) = (BTreeMap::new(), importing || others.unknown.is_some());
    for (stock, shares) in &stocks.models {
        let (mut holders, adapters) = (shares.holders(stock), shares.adapters(stock));
        if running.is_none() {
            // A stopped node cannot confirm that other copies still exist.
            holders.copies.others.clear();
        }
        let listed: BTreeSet<_> = stock.manifest.blobs().map(|blob| blob.id).chain([BlobId(stock.model.0)]).collect();
        let own: Vec<_> = files.iter().copied().filter(|file| listed.contains(&file.id)).collect();
        for (file, verdict) in judge_for(&stock.manifest, &shares.needed(stock), &holders, importing, &own) {
            let known = verdicts.entry(file.id).or_insert(verdict);
            *known = verdict.max(*known);
        }
        verdicts.extend(adapters.names.keys().map(|id| (*id, Verdict::Needed)));
        let (manifests, details) = (stock.manifests(), &stock.state.record(stock.model).details);
        verdicts.extend(manifests.keys().map(|id| (*id, Verdict::Needed)));
        // A rung may have been added since the task began.
        let now = stock.running.as_ref().map_or_else(|| stock.state.clone(), |running| running.view.mesh());
        ranges.add_mtp(&now.record(stock.model).details);
        ranges.add_ladder(now.record(stock.model).details.ladder.as_deref());
        let lacks_attached = details.attached.is_some_and(|it| !manifests.contains_key(&BlobId(it.id.0)));
        has_unknown |= adapters.has_unknown || details.awaits_slices() || lacks_attached;
    }
    let verdict = |file: &WeightFile| match verdicts.get(&file.id) {
        _ if others.has(&file.id) => Verdict::Needed,
        Some(_) if disposable.contains(&file.id) => Verdict::Useless,
        Some(verdict) => *verdict,
        None if has_unknown || [&others, &ranges].iter().any(|used| used.may_have(&file.id, file.bytes)) => {
            Verdict::Needed
        }
        None => Verdict::Useless,
    };
    let mut judged: Vec<_> = files.iter().map(|file| (*file, verdict(file))).collect();
    judged.sort_by_key(|(file, verdict)| (*verdict, std::cmp::Reverse(file.bytes), file.id));
    Ok(judged)
}
