//! `coel weights verify`: hashes the blobs on disk, and repairs damaged ones.
//!
//! A model's blobs are checked against its manifest, and unknown blobs against their ids. A missing file counts as
//! damage. Slices are derived again if their exact weights are local. Everything else is fetched from peers.

use std::collections::BTreeMap;

use anyhow::anyhow;
use coel_base::shell::shell_path;
use coel_base::system::run_blocking;
use coel_store::{BlobEntry, BlobError, BlobHasher, BlobId, Blobs, CHUNK_BYTES, ModelId, Slice};

use super::stock::Stock;
use super::{Did, FetchFrom, Report, Step, Stocks, Talk};
use crate::catalog::inventory::parts::{ModelPart, PartName};
use crate::catalog::progress::Phase;
use crate::deployment::hosting::corruption::is_corrupt;
use crate::deployment::hosting::make_slices;
use crate::mesh::membership::former_member::FormerMember;
use crate::mesh::prompt_cache::clear_stopped;

/// Verification results that are recorded in one write.
const RESULTS_PER_WRITE: usize = 64;

/// A blob's role in a model.
#[derive(Clone, Copy)]
enum BlobRole<'a> {
    Part(&'a ModelPart<'a>, Slice, &'a BlobEntry),
    /// A blob of an adapter, with its display name.
    Adapter(&'a str),
    Manifest,
}

/// Hashes every blob, except those that only models outside `stocks` use. With `repair`, replaces damaged ones.
///
/// # Errors
/// The index cannot be read.
pub(super) async fn verify(stocks: &Stocks, repair: bool, talk: &Talk) -> anyhow::Result<Report> {
    let stock = stocks.any();
    let owned = stocks.clone();
    let (held, others, disposable, adapters) = run_blocking(move || {
        let adapters = owned.models.iter().map(|(stock, shares)| shares.adapters(stock).names);
        (owned.any().blobs.list(), owned.others(), owned.disposable(), adapters.collect::<Vec<_>>())
    })
    .await;
    let parts: Vec<_> = stocks.models.iter().map(|(stock, _)| ModelPart::all(&stock.manifest)).collect();
    let mut uses = BTreeMap::new();
    for (((stock, _), parts), adapters) in stocks.models.iter().zip(&parts).zip(&adapters) {
        uses.extend(adapters.iter().map(|(id, name)| (*id, (stock, BlobRole::Adapter(name)))));
        uses.extend(stock.manifests().into_keys().map(|id| (id, (stock, BlobRole::Manifest))));
        for part in parts {
            uses.extend(part.blobs.iter().map(|(slice, blob)| (blob.id, (stock, BlobRole::Part(part, *slice, blob)))));
        }
    }
    let mut held = held?;
    held.retain(|(id, _)| uses.contains_key(id) || !others.has(id));
    let mut done = 0;
    let total = held.iter().map(|(_, bytes)| bytes).sum();
    let mut results = Vec::new();
    let mut first_failure = None;
    let mut has_cleared_prompts = false;
    for (id, bytes) in held {
        talk.progress(&Phase::new("verifying"), done, total);
        let known = uses.get(&id).copied();
        let step = |did| {
            let named = |part: String| Step { did, part, slice: None, bytes, note: None };
            match known {
                Some((stock, BlobRole::Part(part, slice, _))) => {
                    stocks.labelled(stock, Step::of(did, stock, &part.name, slice, bytes))
                }
                Some((stock, BlobRole::Adapter(name))) => stocks.labelled(stock, named(name.into())),
                Some((stock, BlobRole::Manifest)) => stocks.labelled(stock, named("the manifest".into())),
                None => named(id.to_string()),
            }
        };
        let entry = if let Some((_, BlobRole::Part(_, _, entry))) = known { Some(entry.clone()) } else { None };
        let fault = check(stock, id, bytes, entry).await;
        results.push((id, fault.is_none()));
        match fault {
            None => talk.did(step(Did::Verified)).await,
            Some(fault) => {
                talk.did(step(Did::Damaged).because(&fault)).await;
                if !has_cleared_prompts
                    && let Some((_, BlobRole::Part(part, _, entry))) = known
                    && !matches!(part.name, PartName::File(_))
                {
                    has_cleared_prompts = clear_prompts(stock, entry).await;
                }
                if !repair {
                    if let Some(running) = &stock.running {
                        // Queues a background repair, as when a peer reports damage. If the queue is full, the next
                        // check reports it again.
                        let _ = running.complain.try_send(id);
                    }
                } else if disposable.contains(&id) && !others.has(&id) && drop_range(stock, id).await {
                    talk.did(step(Did::Dropped).because("it is not in use, and the cloud has it")).await;
                } else {
                    match repair_blob(stock, id, bytes, known, others.unknown).await {
                        Ok(()) => talk.did(step(Did::Repaired)).await,
                        Err(why) => {
                            first_failure.get_or_insert_with(|| why.to_string());
                            talk.did(step(Did::Failed).because(why)).await;
                        }
                    }
                }
            }
        }
        done += bytes;
        if results.len() >= RESULTS_PER_WRITE {
            record_results(stock, std::mem::take(&mut results)).await;
        }
    }
    record_results(stock, results).await;
    if repair {
        for running in stocks.models.iter().filter_map(|(stock, _)| stock.running.as_ref()) {
            running.offer_inventory().await;
        }
    }
    let report = talk.report(None);
    let damaged = report.blobs(Did::Damaged);
    let failed = report.blobs(Did::Failed);
    let fault = if damaged == 0 {
        None
    } else if !repair {
        Some(format!(
            "{} of weights are damaged; `coel weights verify --repair` replaces them",
            report.size(Did::Damaged)
        ))
    } else if failed > 0 {
        Some(format!(
            "{} of weights are still damaged: {}",
            report.size(Did::Failed),
            first_failure.unwrap_or_default()
        ))
    } else {
        None
    };
    Ok(Report { fault, ..report })
}

/// Verifies a blob, and returns the error if it is damaged.
async fn check(stock: &Stock, id: BlobId, bytes: u64, entry: Option<BlobEntry>) -> Option<BlobError> {
    let blobs = stock.blobs.clone();
    let checked = run_blocking(move || match entry {
        Some(entry) => blobs.verify(&entry),
        None => check_against_id(&blobs, id, bytes),
    });
    checked.await.err()
}

/// Clears the mesh's prompt caches if the damaged blob has wrong bytes, since cached prompts may have been computed
/// from them. Returns whether it has wrong bytes.
async fn clear_prompts(stock: &Stock, entry: &BlobEntry) -> bool {
    let blobs = stock.blobs.clone();
    let owned = entry.clone();
    if !run_blocking(move || is_corrupt(&blobs, &owned)).await {
        return false;
    }
    if let Some(running) = &stock.running {
        running.parts.corrupt().insert(entry.id);
    } else {
        let data = stock.data.clone();
        let mesh = stock.state.mesh;
        run_blocking(move || clear_stopped(&data, mesh)).await;
    }
    true
}

/// Verifies a blob of which only the id is known.
fn check_against_id(blobs: &Blobs, id: BlobId, bytes: u64) -> Result<(), BlobError> {
    let mut hasher = BlobHasher::new();
    for chunk in 0..bytes.div_ceil(CHUNK_BYTES as u64) {
        hasher.update(&blobs.read_chunk(&id, chunk as u32)?);
    }
    let got = hasher.finish().id;
    if got == id { Ok(()) } else { Err(BlobError::OtherContent { id, got }) }
}

/// Records when the blobs were verified. A failure is harmless: they are then verified again sooner.
async fn record_results(stock: &Stock, checked: Vec<(BlobId, bool)>) {
    let blobs = stock.blobs.clone();
    if let Err(error) = run_blocking(move || blobs.note_checked(&checked)).await {
        tracing::debug!(%error, "cannot record verification times");
    }
}

/// Deletes a damaged ladder range that need not be replaced. Returns whether that succeeded.
async fn drop_range(stock: &Stock, id: BlobId) -> bool {
    let blobs = stock.blobs.clone();
    let dropped = run_blocking(move || blobs.discard(&id)).await;
    if dropped.is_ok()
        && let Some(running) = &stock.running
    {
        running.fetcher.forget(&id);
    }
    dropped.is_ok()
}

/// Repairs a damaged blob according to its `known` model and role. A blob without one is deleted, unless it may belong
/// to `unread_model`, whose manifest is missing.
async fn repair_blob(
    stock: &Stock,
    id: BlobId,
    bytes: u64,
    known: Option<(&Stock, BlobRole<'_>)>,
    unread_model: Option<ModelId>,
) -> anyhow::Result<()> {
    match known {
        Some((owner, BlobRole::Part(part, slice, entry))) => replace(owner, part, slice, entry).await,
        Some((owner, BlobRole::Adapter(_))) => replace_adapter(owner, id, bytes).await,
        Some((owner, BlobRole::Manifest)) => replace_other(owner, id).await,
        None => match unread_model {
            Some(model) => Err(anyhow!("it may belong to the model {model}, whose manifest is missing")),
            None => replace_other(stock, id).await,
        },
    }
}

/// Replaces a damaged blob of the model.
async fn replace(stock: &Stock, part: &ModelPart<'_>, slice: Slice, entry: &BlobEntry) -> anyhow::Result<()> {
    if let Some(running) = &stock.running {
        // This discards the damaged blob and records that the node needs a good copy.
        let held = running.fetcher.held(&part.name.to_string(), entry, Blobs::verify).await;
        return match held? {
            Some(()) => Ok(()),
            None => {
                let from = running.sources(stock, FetchFrom::Anyone)?;
                running.bring(stock, part, &[(slice, entry)], &from).await?;
                Ok(())
            }
        };
    }
    // A stopped node can only derive a slice from other local weights.
    let Some((kind, slices)) = stock.slices(&part.name) else { return Err(needs_peers(stock)) };
    let (origin, _) = part.origin(slice);
    if slice == origin {
        return Err(needs_peers(stock));
    }
    let blobs = stock.blobs.clone();
    let slices = slices.clone();
    let made = run_blocking(move || make_slices(&blobs, kind, &slices, &[slice])).await;
    made.map_err(|_| needs_peers(stock))
}

/// Replaces a damaged blob of an adapter.
async fn replace_adapter(stock: &Stock, id: BlobId, bytes: u64) -> anyhow::Result<()> {
    let running = stock.running.as_ref().ok_or_else(|| needs_peers(stock))?;
    let registry = running.loaded.adapters().registry()?;
    Ok(registry.repair(id, bytes).await?)
}

fn needs_peers(stock: &Stock) -> anyhow::Error {
    if let Some(former) = FormerMember::of(&stock.data) {
        return anyhow!("no peer can supply it, because {former}");
    }
    anyhow!("start the node and repair again: its peers may have it (`coel up --data {}`)", shell_path(&stock.data))
}

/// Replaces a damaged manifest, or deletes a damaged blob that does not belong to the model.
async fn replace_other(stock: &Stock, id: BlobId) -> anyhow::Result<()> {
    let blobs = stock.blobs.clone();
    let manifest = stock.manifests().remove(&id);
    let replaced = run_blocking(move || {
        blobs.remove(&id)?;
        if let Some(manifest) = manifest {
            blobs.put(&manifest)?;
        }
        Ok::<_, BlobError>(())
    });
    Ok(replaced.await?)
}
