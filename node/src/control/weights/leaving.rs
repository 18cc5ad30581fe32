//! Before this node leaves, copies to the others what only it has of a model that does not run here. No planner moves those weights.

use std::collections::BTreeSet;

use coel_store::{BlobId, NodeId, Precision};
use tracing::{info, warn};

use super::pushing::{PARTS_MAX, push_parts};
use super::{Stock, Talk};
use crate::base::system::run_blocking;
use crate::catalog::blob_users::manifest_of;
use crate::catalog::inventory::parts::{ModelPart, PartName};
use crate::control::commands::CommandHandles;
use crate::mesh::disk::Disk;

/// A part that the mesh would lose, by its index in [`ModelPart::all`], and the precisions at which this node has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sole {
    part: u32,
    lowest: Precision,
    best: Precision,
}

/// Copies each part of the model that no peer has, at its best precision if their disks allow.
///
/// # Errors
/// In words, where a part cannot be copied and cannot be pulled from the cloud again.
pub(crate) async fn hand_over(node: &CommandHandles) -> Result<(), String> {
    let importer = &node.importer;
    let (model, blobs, registry) = (node.view.model(), importer.blobs.clone(), importer.registry.clone());
    // Weights arrive after the manifest.
    if run_blocking(move || manifest_of(model?, &blobs, Some(&registry))).await.is_none() {
        return Ok(());
    }
    let stock = Stock::of(node).await?;
    let ids = Vec::from_iter(stock.manifest.blobs().map(|blob| blob.id).collect::<BTreeSet<_>>());
    let disk = Disk::new(node.view.clone(), importer.registry.clone(), stock.blobs.clone(), importer.fetcher.clone());
    let held = disk.held_by_peers(&ids).await;
    let blobs = stock.blobs.clone();
    let here: BTreeSet<_> = run_blocking(move || ids.into_iter().filter(|id| blobs.has(id)).collect()).await;
    let placed = |part: &ModelPart<'_>| match &part.name {
        PartName::Expert(expert) => stock.placement()?.replicas.get(expert)?.values().map(|one| one.precision).max(),
        _ => None,
    };
    let sole = sole_parts(&ModelPart::all(&stock.manifest), placed, &here, &held.values().flatten().copied().collect());
    if sole.is_empty() {
        return Ok(());
    }
    let name = stock.model_name();
    info!(model = name, parts = sole.len(), "handing over weights that no other node has");
    // Those that have most of the model already come first.
    let mut peers: Vec<_> = held.keys().copied().collect();
    peers.sort_by_key(|peer| std::cmp::Reverse(held[peer].len()));
    match (copy(&stock, &peers, &sole).await, stock.source()) {
        (Ok(()), _) => Ok(()),
        (Err(why), Some(source)) => {
            warn!(model = name, why, source, "not all weights were handed over; they will be pulled again");
            Ok(())
        }
        (Err(why), None) => Err(format!(
            "only this node has some weights of model '{name}', and they cannot be copied to another one ({why}). Free \
             some disk there, or remove the model with `coel model rm`"
        )),
    }
}

/// The parts that are more precise `here` than `elsewhere`, while the copies there are below the precision that is `placed`.
fn sole_parts(
    parts: &[ModelPart<'_>],
    placed: impl Fn(&ModelPart<'_>) -> Option<Precision>,
    here: &BTreeSet<BlobId>,
    elsewhere: &BTreeSet<BlobId>,
) -> Vec<Sole> {
    let sole = |(index, part): (u32, &ModelPart<'_>)| {
        let has = |blobs: &BTreeSet<BlobId>, at: Precision| part.at(at).all(|(_, blob)| blobs.contains(&blob.id));
        let best_in = |blobs| Precision::ALL.into_iter().filter(|at| has(blobs, *at)).max();
        let (best, theirs) = (best_in(here)?, best_in(elsewhere));
        let needed = placed(part).unwrap_or(Precision::Q4).min(best);
        theirs.is_none_or(|theirs| theirs < needed).then_some(Sole { part: index, lowest: needed, best })
    };
    (0..).zip(parts).filter_map(sole).collect()
}

/// If no peer takes everything at its best precision, the lowest is secured first.
async fn copy(stock: &Stock, peers: &[NodeId], sole: &[Sole]) -> Result<(), String> {
    let at = |precision: fn(&Sole) -> Precision| sole.iter().map(|one| (one.part, precision(one))).collect::<Vec<_>>();
    let (lowest, best) = (at(|one| one.lowest), at(|one| one.best));
    if best.len() <= PARTS_MAX && give(stock, peers, &best).await.is_ok() {
        return Ok(());
    }
    spread(stock, peers, &lowest).await?;
    if let Err(why) = spread(stock, peers, &best).await {
        warn!(model = stock.model_name(), why, "some weights were handed over only at a lower precision");
    }
    Ok(())
}

/// Gives the parts away in halves, until a peer has room for each.
async fn spread(stock: &Stock, peers: &[NodeId], parts: &[(u32, Precision)]) -> Result<(), String> {
    let mut open: Vec<_> = parts.chunks(PARTS_MAX).collect();
    while let Some(some) = open.pop() {
        match give(stock, peers, some).await {
            Ok(()) => {}
            Err(why) if some.len() == 1 => return Err(why),
            Err(_) => open.extend(some.chunks(some.len().div_ceil(2))),
        }
    }
    Ok(())
}

/// Has the first peer that can fetch all of the parts do so.
async fn give(stock: &Stock, peers: &[NodeId], parts: &[(u32, Precision)]) -> Result<(), String> {
    let (mut why, (talk, _)) = ("no other node is up".to_owned(), Talk::new());
    for peer in peers {
        match push_parts(stock, *peer, parts, &talk).await.map(|report| report.fault) {
            Ok(None) => return Ok(()),
            Ok(Some(fault)) | Err(fault) => why = fault,
        }
    }
    Err(why)
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, ExpertId, Slice};

    use super::*;

    #[test]
    fn a_part_is_handed_over_if_no_peer_has_it_at_the_precision_that_it_was_served_at() {
        use Precision::{Exact, Q4, Q8};
        let entries = [b"exact".as_slice(), b"base", b"refine"].map(BlobEntry::of);
        let [exact, base, refine] = entries.each_ref().map(|entry| entry.id);
        let blobs = [Slice::Exact, Slice::Base, Slice::Refine].into_iter().zip(&entries).collect();
        let parts = [ModelPart { name: PartName::Expert(ExpertId::new(0, 0)), index: 0, blobs }];
        let sole = |placed, here: &[BlobId], elsewhere: &[BlobId]| {
            let [here, elsewhere] = [here, elsewhere].map(|ids| ids.iter().copied().collect());
            sole_parts(&parts, |_| placed, &here, &elsewhere).first().map(|sole| (sole.lowest, sole.best))
        };
        assert_eq!(sole(None, &[exact], &[]), Some((Q4, Exact)));
        assert_eq!(sole(None, &[exact], &[refine]), Some((Q4, Exact)), "a refine slice alone is no copy");
        assert_eq!(sole(None, &[exact], &[base]), None);
        assert_eq!(sole(Some(Q8), &[exact], &[base]), Some((Q8, Exact)));
        assert_eq!(sole(Some(Exact), &[base, refine], &[base]), Some((Q8, Q8)));
        assert_eq!(sole(Some(Exact), &[base], &[base]), None, "this node has nothing better");
        assert_eq!(sole(Some(Q8), &[base, refine], &[exact]), None);
        assert_eq!(sole(Some(Q4), &[], &[]), None);
    }
}
