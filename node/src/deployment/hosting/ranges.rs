//! Downloads a ladder's *pending* byte ranges, which have no hashes yet, from the cloud, and records their hashes in
//! the log. Each range is downloaded once for the whole mesh.
//!
//! Before downloading a group of neighboring parts, a node obtains an exclusive claim on the group from its live peers,
//! and holds the claim until the hashes are committed. The next node to claim the group catches up with the log first,
//! so it downloads only the ranges that are still pending.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_cloud::Location;
use coel_model::weights::parts::PartKind;
use coel_placement::internal::expert_position;
use coel_store::internal::Nesting;
use coel_store::{BlobEntry, BlobId, Precision};
use coel_transfer::fetch::FetchError;
use coel_transfer::sources::SourceFault;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};

use super::{HostingError, HostingHandles, RETRY};
use crate::base::system::run_blocking;
use crate::base::{ids, scale};
use crate::catalog::registry::ModelMeta;
use crate::config::Size;

/// The number of parts that are claimed together. Each has two open files while it is downloaded.
const GROUP_PARTS: usize = 32;
/// The time for which downloaded hashes are collected into one batch for the log, scaled up for large models. Batching
/// matters because each commit makes every member scan every expert.
const BATCH_PERIOD: Duration = Duration::from_secs(2);

/// Pending parts of one rung, by their position in the manifest.
type Group = BTreeMap<u32, (PartKind, BlobEntry)>;

/// A range that is in the cloud and has no hashes yet.
pub(super) struct Pending<'a> {
    /// The part's position in the manifest.
    index: usize,
    rung: Precision,
    pub entry: &'a BlobEntry,
}

/// The part's range at this rung, if it is pending. Ranges of a local file are excluded, because only the node that
/// imported the file can read them.
pub(super) fn pending<'a>(meta: &'a ModelMeta, kind: &PartKind, rung: Precision) -> Option<Pending<'a>> {
    let (trunk, experts) = meta.sizes.is_ladder().then_some((&meta.manifest.trunk, &meta.manifest.experts))?;
    let (index, slices) = match kind {
        PartKind::Trunk { name } => trunk.iter().position(|it| it.name == *name).map(|at| (at, &trunk[at].slices))?,
        PartKind::Expert(expert) => {
            let expert = ids::to_store(*expert);
            (trunk.len() + expert_position(&meta.sizes, expert)?, experts.get(&expert)?)
        }
    };
    let rung = Nesting::Separate.nearest(slices, rung).0;
    let (_, entry) = Nesting::Separate.blobs(slices, rung)?.pop()?;
    (entry.is_pending() && meta.sizes.rungs().get(rung)?.is_in_cloud).then_some(Pending { index, rung, entry })
}

/// Groups the pending ones among `parts` by rung and group number. The groups are ordered by their first appearance in
/// `parts`.
fn groups(meta: &ModelMeta, parts: &[(PartKind, Precision)]) -> Vec<((Precision, usize), Group)> {
    let mut positions = BTreeMap::new();
    let mut groups = Vec::new();
    for (kind, rung) in parts {
        if let Some(Pending { index, rung, entry }) = pending(meta, kind, *rung) {
            let position = *positions.entry((rung, index / GROUP_PARTS)).or_insert_with_key(|key| {
                groups.push((*key, Group::new()));
                groups.len() - 1
            });
            groups[position].1.insert(index as u32, (kind.clone(), entry.clone()));
        }
    }
    groups
}

impl HostingHandles {
    /// Downloads those of `parts` that are [`pending`], and returns the model with their hashes.
    pub(crate) async fn record_ranges(&self, parts: &[(PartKind, Precision)]) -> Result<Arc<ModelMeta>, HostingError> {
        loop {
            let meta = self.meta()?;
            if parts.iter().all(|(kind, rung)| pending(&meta, kind, *rung).is_none()) {
                return Ok(meta);
            }
            self.record_batch(parts, self.parts.recording_turn().await).await?;
        }
    }

    /// Downloads and records one batch of `parts`, skipping the groups that a peer has claimed. If peers have claimed
    /// all of them, it sleeps briefly instead.
    pub(super) async fn record_batch(
        &self,
        parts: &[(PartKind, Precision)],
        _turn: OwnedMutexGuard<()>,
    ) -> Result<(), HostingError> {
        let model = self.meta()?.id;
        let logged = || self.view.mesh().record(model).details.ladder.clone();
        let ladder = logged().ok_or_else(|| HostingError::load("a range", "the model no longer has a ladder"))?;
        let Some(meta) = self.obtain().await? else { return Ok(()) };
        let deadline = Instant::now() + scale::period(BATCH_PERIOD, meta.manifest.experts.len());
        // No manifest lists the new blobs yet. The tracker keeps them from being discarded.
        let _tracker = self.blobs.track();
        let mut claims = Vec::new();
        let mut outcome = Ok(());
        let mut batches = BTreeMap::<_, Vec<_>>::new();
        let mut failed = Vec::new();
        let groups = groups(&meta, parts);
        let has_work = !groups.is_empty();
        for ((slot, number), mut group) in groups {
            let Some(rung) = ladder.rung(slot).filter(|_| !failed.contains(&slot)) else { continue };
            let peers: Vec<_> = self.view.members_there().into_iter().map(|(peer, _)| peer).collect();
            let name = BlobId::of(format!("{model} {} {number}", rung.name).as_bytes());
            let Some(claim) = self.fetcher.claim_cloud(name, &peers).await else { continue };
            claims.push(claim);
            self.view.catch_up().await;
            let Some(now) = logged().filter(|now| now.has_same_files(&ladder)) else { break };
            group.retain(|part, _| now.rung(slot).is_some_and(|rung| rung.recorded(*part).is_none()));
            let batch = batches.entry(rung.key()).or_default();
            let location = rung.location.clone().unwrap_or_default();
            if let Err(why) = self.download_group(&meta, &location, group, batch).await {
                let tried = vec![("the cloud".into(), SourceFault::Unreachable(why))];
                outcome = Err(FetchError::NoSource { blob: name, what: format!("rung {}", rung.name), tried }.into());
                failed.push(slot);
            } else if Instant::now() >= deadline {
                break;
            }
        }
        if has_work && claims.is_empty() {
            sleep(RETRY).await;
        }
        for (rung, entries) in batches {
            let recorded = self.view.record_hashes(model, rung, entries).await;
            recorded.map_err(|why| HostingError::load("a new range", why))?;
        }
        outcome
    }

    /// Downloads as much of `group` as fits the disk. Completed parts are added to `batch` even if others fail.
    async fn download_group(
        &self,
        meta: &ModelMeta,
        location: &str,
        group: Group,
        batch: &mut Vec<(u32, BlobEntry)>,
    ) -> Result<(), String> {
        let mut group = self.take_downloaded(group, batch).await;
        if group.is_empty() {
            return Ok(());
        }
        let location = location.parse::<Location>().map_err(|error| error.to_string())?;
        let cloud = self.cloud.for_rung(&location);
        let checkpoint = cloud.open_rung(&location).await.map_err(|error| error.to_string())?;
        let lacking =
            |(_, entry): &(PartKind, BlobEntry)| entry.bytes.saturating_sub(self.blobs.begun_bytes(&entry.id.0));
        let bytes: u64 = group.values().map(lacking).sum();
        self.discard_weights(meta, bytes, true).await;
        let mut room = self.blobs.space_bytes(0);
        group.retain(|_, part| room.checked_sub(lacking(part)).inspect(|left| room = *left).is_some());
        if group.is_empty() {
            return Err(format!("this node has no disk space for another {}; free some, or raise --disk", Size(bytes)));
        }
        let downloaded = checkpoint.download(&self.blobs, group.values().cloned().collect()).await;
        let missing = self.take_downloaded(group, batch).await;
        downloaded.inspect_err(|_| cloud.forget(&location)).map_err(|error| match error.downcast_ref() {
            Some(error) => cloud.explain(&location, error).to_string(),
            None => error.to_string(),
        })?;
        if missing.is_empty() { Ok(()) } else { Err("the download has disappeared from this node's disk".into()) }
    }

    /// Moves the parts that are already on disk to `batch`, and returns the rest. Parts downloaded before a restart
    /// count too.
    async fn take_downloaded(&self, mut group: Group, batch: &mut Vec<(u32, BlobEntry)>) -> Group {
        let blobs = self.blobs.clone();
        let (found, rest) = run_blocking(move || {
            let found =
                group.iter().filter_map(|(part, (_, entry))| Some((*part, blobs.noted(&entry.id.0).ok()??.exact)));
            let found: BTreeMap<_, _> = found.collect();
            group.retain(|part, _| !found.contains_key(part));
            (found, group)
        })
        .await;
        batch.extend(found);
        rest
    }
}
