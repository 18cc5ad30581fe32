//! `coel weights gc`: deletes weights that the placement does not need on this node.
//!
//! The [ledger](crate::catalog::inventory::ledger) chooses the files. A copy is deleted only after enough other nodes
//! have verified theirs. `coel model replicas` sets that number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_placement::size::Size;
use coel_store::{BlobError, Blobs};
use tokio::time::Instant;

use super::leftovers::{keep_unknown, unlisted_notice};
use super::stock::Stock;
use super::{Did, Report, Step, Stocks, Talk};
use crate::catalog::blob_users::stored_files;
use crate::catalog::inventory::checks::Checks;
use crate::catalog::inventory::ledger::{Judged, enough};
use crate::catalog::inventory::parts::ModelPart;
use crate::catalog::inventory::replicas::Worth;
use crate::catalog::inventory::spare::{Verdict, WeightFile};
use crate::mesh::weights::quota::Disk;

/// Bytes verified and deleted per batch. A batch must end before the peers' promises to keep their copies expire.
const BATCH_BYTES: u64 = 4 << 30;

/// Deletes files until at most `keep_bytes` remain. With `dry_run`, only reports them.
///
/// # Errors
/// The files cannot be listed or deleted.
pub(super) async fn clean(stocks: &Stocks, keep_bytes: u64, dry_run: bool, talk: &Talk) -> Result<Report, BlobError> {
    let stock = stocks.any();
    let judging = stocks.clone();
    // Track blob use, because an import that begins meanwhile may reuse blobs that now belong to no model.
    let _tracker = stock.blobs.track();
    let (mut judged, notices) = run_blocking(move || judge_files(&judging)).await?;
    offer_inventories(stocks).await;
    let census = stock.running.as_ref().map(|running| running.view.census()).unwrap_or_default();
    let worth = |file: WeightFile| census.plan.worth.get(&file.id).copied();
    let mut excess = judged.iter().map(|it| it.file.bytes).sum::<u64>().saturating_sub(keep_bytes);
    judged.retain(|it| it.verdict != Verdict::Needed && !it.is_fallback);
    judged.iter_mut().for_each(|it| it.keep_replicas(worth(it.file), census.facts.replicas));
    let mut parts_by_blob = BTreeMap::new();
    for (stock, _) in &stocks.models {
        for part in ModelPart::all(&stock.manifest) {
            for (slice, blob) in &part.blobs {
                parts_by_blob.entry(blob.id).or_insert_with(|| (stock, part.name.clone(), *slice));
            }
        }
    }
    let step = |did, file: WeightFile| match parts_by_blob.get(&file.id) {
        Some((stock, part, slice)) => stocks.labelled(stock, Step::of(did, stock, part, *slice, file.bytes)),
        None => Step { did, part: file.id.to_string(), slice: None, bytes: file.bytes, note: None },
    };
    let (mut candidates, mut kept): (Vec<_>, Vec<_>) = judged.into_iter().partition(|it| it.verdict.may_go());
    while excess > 0 && !candidates.is_empty() {
        let mut batch = enough(&candidates, excess.min(BATCH_BYTES));
        let checked_at = Instant::now();
        candidates.drain(..batch.len());
        let checks = if dry_run { None } else { Some(confirm(stock, &mut batch).await) };
        for mut one in batch {
            // Ignore peers that have begun to leave since they were checked, because they rely on this node's copy.
            one.copies.retain(|(node, _)| stock.running.as_ref().is_some_and(|it| it.view.is_staying(*node)));
            one.verdict = checks.as_ref().map_or(one.verdict, |checks| checks.verdict(&one));
            let file = one.file;
            if !one.verdict.may_go() {
                kept.push(one);
                continue;
            }
            let may_outlast_promises = || checked_at.elapsed() > Blobs::PROMISE / 2;
            let done = if dry_run {
                step(Did::WouldDrop, file)
            } else if may_outlast_promises() {
                let why =
                    "the check that another node has a good copy is out of date; run the same command again to resume";
                step(Did::Kept, file).because(why)
            } else {
                delete(&stock.blobs, one.clone(), step(Did::Dropped, file)).await?
            };
            // Another node is deleting its copy and relies on this one, so this copy is no longer surplus.
            if done.did == Did::Kept && worth(file) == Some(Worth::Surplus) && stock.blobs.is_promised(&file.id) {
                one.verdict = Verdict::Needed;
                kept.push(one);
                continue;
            }
            if done.did == Did::Dropped
                && let Some(running) = &stock.running
            {
                running.fetcher.forget(&file.id);
            }
            if done.did != Did::Kept {
                excess = excess.saturating_sub(file.bytes);
            }
            talk.did(done).await;
        }
    }
    let mut replica_bytes = 0;
    for one in kept {
        match one.verdict {
            Verdict::LastCopy => talk.did(step(Did::Kept, one.file)).await,
            _ => replica_bytes += one.file.bytes,
        }
    }
    offer_inventories(stocks).await;
    let used = stock.blobs.usage().used_bytes;
    let is_over_target = keep_bytes > 0 && used > keep_bytes && !dry_run;
    let over_target = is_over_target.then(|| {
        format!(
            "{} of weights remain, more than the target of {}: the node needs them, or too few other nodes have them",
            Size(used),
            Size(keep_bytes)
        )
    });
    let kept_notice = (replica_bytes > 0).then(|| {
        let size = Size(replica_bytes);
        let replicas = census.facts.replicas;
        format!("{size} kept so that the weights stay on {replicas} disks; `coel model replicas` changes that")
    });
    let outcome = kept_notice.into_iter().chain(notices).reduce(|first, second| format!("{first}. {second}"));
    Ok(Report { outcome, ..talk.report(over_target) })
}

async fn offer_inventories(stocks: &Stocks) {
    for (stock, _) in &stocks.models {
        if let Some(running) = &stock.running {
            running.offer_inventory().await;
        }
    }
}

/// Deletes a file unless it is in use, and returns `step` with the outcome.
pub(super) async fn delete(blobs: &Arc<Blobs>, one: Judged, step: Step) -> Result<Step, BlobError> {
    let blobs = blobs.clone();
    let id = one.file.id;
    run_blocking(move || {
        let why = if blobs.is_marked(&id) {
            "an import is using it"
        } else if one.is_outdated(blobs.has(&id)) {
            "its download has just finished"
        } else {
            match blobs.discard_copy(&id) {
                Ok(()) => return Ok(Step { did: Did::Dropped, ..step }),
                Err(BlobError::Busy { .. }) => {
                    "it is being downloaded, or another node is deleting its copy and relies on this one"
                }
                Err(error) => return Err(error),
            }
        };
        Ok(Step { did: Did::Kept, ..step }.because(why))
    })
    .await
}

/// Verifies that each file can be restored: from local exact weights if they are intact, or else from peers' copies.
async fn confirm(stock: &Stock, going: &mut [Judged]) -> Checks {
    let blobs = stock.blobs.clone();
    let exact = BTreeSet::from_iter(going.iter().filter_map(|it| it.made_from));
    let intact =
        run_blocking(move || BTreeSet::from_iter(exact.into_iter().filter(|id| blobs.check(id).unwrap_or(false))))
            .await;
    for one in going.iter_mut() {
        if one.made_from.is_some_and(|id| intact.contains(&id)) {
            one.copies_wanted = 0;
        }
    }
    let mut checks = Checks::default();
    if let Some(running) = &stock.running {
        // `|_| true` asks the peers to promise to keep every copy that they verify.
        Disk::of(&running.view, stock.blobs.clone(), running.fetcher.clone())
            .confirm(&mut checks, going, |_| true)
            .await;
    }
    checks
}

/// Judges every stored file. Also returns notices for the user about files that are kept.
fn judge_files(stocks: &Stocks) -> Result<(Vec<Judged>, Vec<String>), BlobError> {
    let files = stored_files(&stocks.any().blobs)?;
    let mut ledger = stocks.ledger();
    ledger.here = files.iter().filter(|file| file.is_whole).map(|file| file.id).collect();
    // A stopped node cannot confirm that other copies still exist.
    for (stock, shares) in stocks.models.iter().filter(|(stock, _)| stock.running.is_some()) {
        shares.holders(stock).add_claims(&stock.manifest, &mut ledger.claims);
    }
    let restorable = &stocks.restorable() - &ledger.reserved.ids;
    let unlisted_bytes: u64 = files.iter().filter(|file| restorable.contains(&file.id)).map(|file| file.bytes).sum();
    ledger.reserved.ids.extend(restorable);
    let unknown = if stocks.is_stale { keep_unknown(&files, &mut ledger) } else { None };
    let notices = unknown.into_iter().chain((unlisted_bytes > 0).then(|| unlisted_notice(unlisted_bytes)));
    Ok((ledger.judge(&files), notices.collect()))
}
