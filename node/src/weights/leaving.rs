//! Before this node leaves, sends other nodes the weights that only it has, at every precision.

use std::collections::BTreeSet;

use anyhow::anyhow;
use coel_base::system::run_blocking;
use coel_placement::size::Size;
use coel_store::{NodeId, Precision, Update};
use tracing::info;

use super::pushing::{PARTS_MAX, push_parts};
use super::stock::{Stock, StockError};
use super::{Talk, ToolHandles};
use crate::catalog::blob_users::manifest_of;
use crate::catalog::imports::rungs_path;
use crate::catalog::inventory::checks::Checks;
use crate::catalog::inventory::leaving::last_copies;
use crate::catalog::inventory::ledger::{DiskLedger, Judged, Tenant};
use crate::catalog::inventory::parts::ModelPart;
use crate::catalog::inventory::share::DiskShare;
use crate::catalog::inventory::spare::WeightFile;
use crate::catalog::progress::Phase;
use crate::deployment::LocalDeployment;
use crate::mesh::weights::quota::Disk;

/// Maximum handover rounds. Another round is needed if a peer has dropped the copies or is leaving too.
const ATTEMPTS: usize = 3;
/// The number of files checked between two progress reports.
const FILES_PER_REPORT: usize = 64;

/// Copies to peers each part of the model whose best precision exists only on this node. A peer's copy counts only once
/// the peer has verified it, which is recorded in `checks`.
///
/// # Errors
/// A part cannot be copied. This is an error for a pulled model too, since its cloud source may be gone. Only a
/// ladder's disposable ranges may be left behind.
pub(crate) async fn hand_over(
    node: &ToolHandles,
    model: &LocalDeployment,
    checks: &mut Checks,
    talk: &Talk,
) -> anyhow::Result<()> {
    let importer = &node.importer;
    let id = model.view.id();
    let blobs = importer.blobs.clone();
    let registry = importer.registry.clone();
    let has_manifest = model.view.snapshot().record().details.embedder.is_some()
        || run_blocking(move || manifest_of(id, None, &blobs, Some(&registry))).await.is_some();
    // This fetches a missing manifest, because a pull's helper gets its weights before the manifest.
    let stock = match Stock::of(node, model).await {
        Ok(stock) => stock,
        // The model has been removed meanwhile.
        Err(StockError::NoModel) => return Ok(()),
        // No live member can say which blobs are the model's.
        Err(_) if !has_manifest => return Ok(()),
        Err(why) => return Err(why.into()),
    };
    for stock in stock.tower().into_iter().chain(stock.extras()).chain([stock]) {
        hand_over_stock(node, &stock, checks, talk).await?;
    }
    Ok(())
}

async fn hand_over_stock(node: &ToolHandles, stock: &Stock, checks: &mut Checks, talk: &Talk) -> anyhow::Result<()> {
    let importer = &node.importer;
    check_hashed(stock)?;
    stock.rehash_changed().await;
    let ids = Vec::from_iter(stock.manifest.blobs().map(|blob| blob.id).collect::<BTreeSet<_>>());
    let disk = Disk::new(node.view.clone(), importer.registry.clone(), stock.blobs.clone(), importer.fetcher.clone());
    let blobs = stock.blobs.clone();
    let all = ids.clone();
    let parts = ModelPart::all(&stock.manifest);
    let name = stock.model_name();
    let stored: BTreeSet<_> = run_blocking(move || all.into_iter().filter(|id| blobs.has(id)).collect()).await;
    let is_leaving = stock.state.members.get(&node.view.node()).is_some_and(|member| member.leaving);
    let disposable = stock.disposable(&DiskShare::files(&stock.manifest));
    let mut optional = &stored & &disposable;
    let required = &stored - &optional;
    let files = stock.manifest.blobs().filter(|blob| required.contains(&blob.id));
    let files = Vec::from_iter(files.map(|blob| WeightFile { id: blob.id, bytes: blob.bytes, is_whole: true }));
    let tenant = Tenant { manifest: &stock.manifest, ladder: None, needed: DiskShare::default(), used_at: 0 };
    info!(model = name, blobs = files.len(), "asking the other nodes to check their copies");
    let mut attempts = 0;
    let mut fault = None;
    let stranded = loop {
        let ledger = DiskLedger {
            tenants: vec![tenant.clone()],
            claims: disk.held_by_peers(&ids).await,
            ..DiskLedger::default()
        };
        checks.forget_failures();
        confirm(&disk, checks, &ledger.judge(&files), talk).await;
        // Sync the log, and start over if one of the peers is leaving too. A peer that starts to leave after this entry
        // will find these copies on its disk, and hand them over in turn.
        node.view.update(Update::Sync).await?;
        if !ledger.claims.keys().all(|peer| node.view.is_staying(*peer)) {
            continue;
        }
        let held = &ledger.claims;
        // Prefer peers that already have most of the model.
        let mut peers: Vec<_> = held.keys().copied().collect();
        peers.sort_by_key(|peer| std::cmp::Reverse(held[peer].len()));
        let elsewhere = checks.unrefuted(held);
        let only_here = last_copies(&parts, &required, &elsewhere);
        // Hand over disposable ranges last, once the peers have taken over, so that they use only leftover space.
        if only_here.is_empty() && is_leaving && !optional.is_empty() {
            // Taking `optional` empties it, so these ranges are offered only once.
            let ranges = last_copies(&parts, &std::mem::take(&mut optional), &elsewhere);
            if let Err(why) = spread(stock, &peers, &ranges).await {
                info!(
                    model = name,
                    why = why.to_string(),
                    "some ranges of higher rungs were not handed over; the cloud has them"
                );
            }
            continue;
        }
        if only_here.is_empty() || fault.is_some() || attempts == ATTEMPTS {
            break only_here;
        }
        attempts += 1;
        info!(model = name, parts = only_here.len(), "handing over weights that no other node has");
        fault = spread(stock, &peers, &only_here).await.err();
    };
    let Some(best) = stranded.iter().map(|(_, precision)| precision).max() else { return Ok(()) };
    let rungs = stock.rung_names();
    let best = rungs.name(*best);
    let why = fault.unwrap_or_else(|| anyhow!("the other nodes did not keep their copies"));
    let stranded_blobs = stranded.iter().flat_map(|(index, precision)| parts[*index as usize].at(*precision));
    let bytes = stranded_blobs.map(|(_, blob)| blob.bytes).sum();
    Err(anyhow!(
        "only this node has some weights of model '{name}' ({}, up to {best} precision), and they cannot be \
         copied to another one ({why}). Free some disk there, remove the model with `coel model rm`, or give those weights up \
         by running `coel kick` for this node on another one",
        Size(bytes)
    ))
}

/// Has the peers hash their copies, and reports the progress. Only the check of a single blob has a time limit.
async fn confirm(disk: &Disk, checks: &mut Checks, judged: &[Judged], talk: &Talk) {
    if checks.open(judged).is_empty() {
        return;
    }
    let what = &Phase::bytes("checking peers' copies");
    let mut done = 0u64;
    let total = judged.iter().map(|it| it.file.bytes).sum::<u64>();
    talk.progress(what, done, total);
    for batch in judged.chunks(FILES_PER_REPORT) {
        // Do not ask the peers to promise to keep their copies: they may need the space to take over this node's
        // layers.
        disk.confirm(checks, batch, |_| false).await;
        done += batch.iter().map(|it| it.file.bytes).sum::<u64>();
        talk.progress(what, done, total);
    }
}

/// Fails if a rung that was imported here is not fully hashed yet. Peers can only fetch ranges that have a hash.
fn check_hashed(stock: &Stock) -> anyhow::Result<()> {
    let mut rungs = stock.ladder().into_iter().flat_map(|ladder| ladder.iter());
    match rungs.find(|(_, rung)| rung.location.is_none() && rung.pending().next().is_some()) {
        Some((_, rung)) if rungs_path(&stock.data, stock.model).exists() => Err(anyhow!(
            "rung {} of model '{}' is not fully hashed yet, so it cannot be handed over. Try again once `coel status` no longer \
             shows that, or give the rung up by running `coel kick` for this node on another one",
            rung.name,
            stock.model_name()
        )),
        _ => Ok(()),
    }
}

/// Pushes the parts to peers, halving each batch until a peer has space for it.
async fn spread(stock: &Stock, peers: &[NodeId], parts: &[(u32, Precision)]) -> anyhow::Result<()> {
    let mut batches: Vec<_> = parts.chunks(PARTS_MAX).collect();
    while let Some(batch) = batches.pop() {
        match give(stock, peers, batch).await {
            Ok(()) => {}
            Err(why) if batch.len() == 1 => return Err(why),
            Err(_) => batches.extend(batch.chunks(batch.len().div_ceil(2))),
        }
    }
    Ok(())
}

/// Pushes all of the parts to the first peer that can take them.
async fn give(stock: &Stock, peers: &[NodeId], parts: &[(u32, Precision)]) -> anyhow::Result<()> {
    let mut why = anyhow!("no other node is up");
    let (talk, _) = Talk::new();
    for peer in peers {
        match push_parts(stock, *peer, parts, &talk).await.map(|report| report.fault) {
            Ok(None) => return Ok(()),
            Ok(Some(fault)) => why = anyhow!(fault),
            Err(error) => why = error,
        }
    }
    Err(why)
}
