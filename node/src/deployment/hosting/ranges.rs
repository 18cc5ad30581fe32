//! Downloads a ladder's *pending* byte ranges, which have no hashes yet, from the cloud, and records their hashes in
//! the log. Each range is downloaded once for the whole mesh.
//!
//! Before downloading a group of neighboring parts, a node obtains an exclusive claim on the group from its live peers,
//! and holds the claim until the hashes are committed. The next node to claim the group catches up with the log first,
//! so it downloads only the ranges that are still pending.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_cloud::{Location, LocationError};
use coel_placement::ids::to_store;
use coel_placement::size::Size;
use coel_store::{BlobEntry, BlobId, Ladder, ModelId, Nesting, Precision, Rung};
use coel_transfer::fetch::FetchError;
use coel_transfer::sources::SourceFault;
use coel_transfer::watch::CloudClaim;
use coel_weights::parts::PartKind;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};

use super::{HostingError, ModelHosting, RETRY};
use crate::catalog::cloud::OriginError;
use crate::catalog::registry::ModelMeta;
use crate::util::scale;

/// The number of parts that are claimed together. Each has two open files while it is downloaded.
const GROUP_PARTS: usize = 32;
/// The time for which downloaded hashes are collected into one batch for the log, scaled up for large models. Batching
/// matters because each commit makes every member scan every expert.
const BATCH_PERIOD: Duration = Duration::from_secs(2);

/// Pending parts of one rung, by their position in the manifest.
type Parts = BTreeMap<u32, (PartKind, BlobEntry)>;
/// The entries of a rung's downloaded parts, with their positions in the manifest.
type Hashes = Vec<(u32, BlobEntry)>;

/// Neighboring parts that are claimed together.
struct Group {
    /// The rung's place in the ladder.
    slot: Precision,
    /// The position of its parts, divided by [`GROUP_PARTS`].
    number: usize,
    parts: Parts,
}

/// Downloaded groups whose hashes are not in the log yet.
#[derive(Default)]
struct Batch {
    /// Held until the hashes are committed.
    claims: Vec<CloudClaim>,
    /// By [`Rung::key`].
    hashes: BTreeMap<BlobId, Hashes>,
    /// The error of the last group that failed.
    failure: Option<FetchError>,
}

/// Why a group was not downloaded completely.
#[derive(Debug, thiserror::Error)]
enum GroupError {
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error(transparent)]
    Origin(#[from] OriginError),
    #[error("this node has no disk space for another {}; free some, or raise --disk", Size(*.bytes))]
    NoSpace { bytes: u64 },
    #[error("the download has disappeared from this node's disk")]
    Disappeared,
}

impl GroupError {
    /// The error of a fetch whose only source is the cloud. `claim` names the group.
    fn to_fetch_error(&self, claim: BlobId, rung: &Rung) -> FetchError {
        let tried = vec![("the cloud".into(), SourceFault::Unreachable(self.to_string()))];
        FetchError::NoSource { blob: claim, what: format!("rung {}", rung.name), tried }
    }
}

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
    if !meta.sizes.is_ladder() {
        return None;
    }
    let trunk = &meta.manifest.trunk;
    let experts = &meta.manifest.experts;
    // The manifest lists the trunk's parts first, and then the experts.
    let (index, slices) = match kind {
        PartKind::Trunk { name } => trunk.iter().position(|it| it.name == *name).map(|at| (at, &trunk[at].slices))?,
        PartKind::Expert(expert) => {
            let expert = to_store(*expert);
            (trunk.len() + meta.sizes.expert_position(expert)?, experts.get(&expert)?)
        }
    };
    let (rung, _) = Nesting::Separate.nearest(slices, rung);
    let (_, entry) = Nesting::Separate.blobs(slices, rung)?.pop()?;
    (entry.is_pending() && meta.sizes.rungs().get(rung)?.is_in_cloud).then_some(Pending { index, rung, entry })
}

/// Groups the pending ones among `parts` by rung and group number. The groups are ordered by their first appearance in
/// `parts`.
fn groups(meta: &ModelMeta, parts: &[(PartKind, Precision)]) -> Vec<Group> {
    let mut positions = BTreeMap::new();
    let mut groups = Vec::<Group>::new();
    for (kind, rung) in parts {
        if let Some(Pending { index, rung, entry }) = pending(meta, kind, *rung) {
            let number = index / GROUP_PARTS;
            let position = *positions.entry((rung, number)).or_insert_with(|| {
                groups.push(Group { slot: rung, number, parts: Parts::new() });
                groups.len() - 1
            });
            groups[position].parts.insert(index as u32, (kind.clone(), entry.clone()));
        }
    }
    groups
}

impl ModelHosting {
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
        let ladder = self.logged_ladder(model);
        let ladder = ladder.ok_or_else(|| HostingError::load("a range", "the model no longer has a ladder"))?;
        let Some(meta) = self.obtain().await? else { return Ok(()) };
        // No manifest lists the new blobs yet. The tracker keeps them from being discarded.
        let _tracker = self.blobs.track();
        let groups = groups(&meta, parts);
        let has_work = !groups.is_empty();
        let Batch { claims, hashes, failure } = self.download_batch(&meta, &ladder, groups).await;
        let peers_claimed_all = has_work && claims.is_empty();
        if peers_claimed_all {
            sleep(RETRY).await;
        }
        for (rung, entries) in hashes {
            let recorded = self.view.record_hashes(model, rung, entries).await;
            recorded.map_err(|why| HostingError::load("a new range", why))?;
        }
        drop(claims);
        failure.map_or(Ok(()), |error| Err(HostingError::Fetch(error)))
    }

    fn logged_ladder(&self, model: ModelId) -> Option<Arc<Ladder>> {
        self.view.mesh().record(model).details.ladder.clone()
    }

    /// Claims and downloads one group after another, until the batch's period is over or the ladder's files change.
    /// After a failure, the other groups of that rung are skipped.
    async fn download_batch(&self, meta: &ModelMeta, ladder: &Ladder, groups: Vec<Group>) -> Batch {
        let deadline = Instant::now() + scale::period(BATCH_PERIOD, meta.manifest.experts.len());
        let mut batch = Batch::default();
        let mut failed_rungs = Vec::new();
        for Group { slot, number, parts } in groups {
            if failed_rungs.contains(&slot) {
                continue;
            }
            let Some(rung) = ladder.rung(slot) else { continue };
            let name = BlobId::of(format!("{} {} {number}", meta.id, rung.name).as_bytes());
            let Some(claim) = self.claim_group(name).await else { continue };
            batch.claims.push(claim);
            let Some(parts) = self.still_pending(meta.id, ladder, slot, parts).await else { break };
            let hashes = batch.hashes.entry(rung.key()).or_default();
            if let Err(error) = self.download_group(meta, rung, parts, hashes).await {
                batch.failure = Some(error.to_fetch_error(name, rung));
                failed_rungs.push(slot);
            } else if Instant::now() >= deadline {
                break;
            }
        }
        batch
    }

    /// Obtains the claim with this name from the live peers. `None` if another download has it.
    async fn claim_group(&self, name: BlobId) -> Option<CloudClaim> {
        let peers: Vec<_> = self.view.members_there().into_iter().map(|(peer, _)| peer).collect();
        self.fetcher.claim_cloud(name, &peers).await
    }

    /// Catches up with the log, and returns the `parts` that an earlier holder of the claim has not recorded. `None` if
    /// the model no longer has the files of `ladder`.
    async fn still_pending(&self, model: ModelId, ladder: &Ladder, slot: Precision, mut parts: Parts) -> Option<Parts> {
        self.view.catch_up().await;
        let now = self.logged_ladder(model).filter(|now| now.has_same_files(ladder))?;
        parts.retain(|part, _| now.rung(slot).is_some_and(|rung| rung.recorded(*part).is_none()));
        Some(parts)
    }

    /// Downloads as many of `parts` as fit the disk. Completed parts are added to `hashes` even if others fail.
    async fn download_group(
        &self,
        meta: &ModelMeta,
        rung: &Rung,
        parts: Parts,
        hashes: &mut Hashes,
    ) -> Result<(), GroupError> {
        let parts = self.take_downloaded(parts, hashes).await;
        if parts.is_empty() {
            return Ok(());
        }
        let location = rung.location.as_deref().unwrap_or_default().parse::<Location>()?;
        let cloud = self.cloud.for_rung(&location);
        let checkpoint = cloud.open_rung(&location).await?;
        let parts = self.fit_to_disk(meta, parts).await?;
        let wanted = Vec::from_iter(parts.values().cloned());
        let downloaded = cloud.download_rung(&location, &checkpoint, &self.blobs, wanted).await;
        let missing = self.take_downloaded(parts, hashes).await;
        downloaded?;
        if missing.is_empty() { Ok(()) } else { Err(GroupError::Disappeared) }
    }

    /// Frees disk space for `parts`, and returns those that fit. Fails if none does.
    async fn fit_to_disk(&self, meta: &ModelMeta, mut parts: Parts) -> Result<Parts, GroupError> {
        let missing_bytes =
            |(_, entry): &(PartKind, BlobEntry)| entry.bytes.saturating_sub(self.blobs.begun_bytes(&entry.id.0));
        let bytes: u64 = parts.values().map(missing_bytes).sum();
        self.discard_weights(meta, bytes, true).await;
        let mut free_bytes = self.blobs.space_bytes(0);
        parts.retain(|_, part| {
            let needed_bytes = missing_bytes(part);
            let fits = needed_bytes <= free_bytes;
            if fits {
                free_bytes -= needed_bytes;
            }
            fits
        });
        if parts.is_empty() { Err(GroupError::NoSpace { bytes }) } else { Ok(parts) }
    }

    /// Moves the parts that are already on disk to `hashes`, and returns the rest. Parts downloaded before a restart
    /// count too.
    async fn take_downloaded(&self, mut parts: Parts, hashes: &mut Hashes) -> Parts {
        let blobs = self.blobs.clone();
        let (found, rest) = run_blocking(move || {
            let found =
                parts.iter().filter_map(|(part, (_, entry))| Some((*part, blobs.noted(&entry.id.0).ok()??.exact)));
            let found: BTreeMap<_, _> = found.collect();
            parts.retain(|part, _| !found.contains_key(part));
            (found, parts)
        })
        .await;
        hashes.extend(found);
        rest
    }
}
