//! `coel weights fetch`: downloads parts of a model to this node's disk.
//!
//! Both existing and downloaded blobs are hashed, so every blob that is reported as done is on disk and verified. An
//! interrupted fetch resumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{anyhow, bail};
use coel_base::shell::shell_word;
use coel_base::system::run_blocking;
use coel_os::sync::lock;
use coel_placement::size::Size;
use coel_store::{BlobError, BlobId, Blobs, Command, ExpertId, Precision, Preference, Slice, free_disk_bytes};
use coel_transfer::fetch::FETCHES_MAX;
use futures::stream::{self, StreamExt};
use tokio::time::interval;

use super::running::{Running, Sources};
use super::stock::Stock;
use super::{Did, FetchFrom, Report, Shares, Step, Talk};
use crate::catalog::inventory::copies::Way;
use crate::catalog::inventory::parts::{ModelPart, PartName, slice_of, slot_of};
use crate::catalog::progress::Phase;
use crate::mesh::weights::quota::Disk;

/// Interval between progress reports.
const TICK: Duration = Duration::from_millis(250);

/// Weights that do not fit the disk.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum NoRoom {
    #[error(
        "these weights need {needed} more on the disk, and {room} are left of the node's budget; free some space with \
         `coel weights gc`, raise --disk, or fetch less"
    )]
    Budget { needed: Size, room: Size },
    #[error(
        "these weights need {needed} more on the disk, and {free} are free there; free some space, for example with \
         `coel weights gc`, or fetch less"
    )]
    Disk { needed: Size, free: Size },
}

/// Fetches the chosen parts.
///
/// # Errors
/// The source node is unknown, or there is too little disk space.
pub(super) async fn fetch(
    stock: &Stock,
    shares: &Shares,
    chosen: &[(ModelPart<'_>, Precision)],
    from: FetchFrom,
    talk: &Talk,
) -> anyhow::Result<Report> {
    let running = stock.running()?;
    let skipped_cloud = stock.source().filter(|_| matches!(from, FetchFrom::Peers));
    let from = running.sources(stock, from)?;
    let needed = needed_bytes(stock, chosen).await?;
    let disk = Disk::of(&running.view, stock.blobs.clone(), running.fetcher.clone());
    // Evict only if that can free enough.
    if disk.lacks(needed) && disk.space_for(Some(stock.model)).await >= needed {
        disk.make_room(Some(stock.model), needed).await;
    }
    if stock.ladder().is_some() && disk.lacks(needed) {
        make_room_in_ladder(stock, shares, chosen, &disk, needed).await;
    }
    let free = free_disk_bytes(&stock.data).unwrap_or(u64::MAX).saturating_sub(Blobs::RESERVE_BYTES);
    check_room(needed, stock.blobs.usage().room_bytes(), free)?;

    let just_downloaded = download_pending(stock, chosen, &from, talk).await?;
    // Only the latest manifest has the hashes of those downloads, so look the chosen parts up again in it.
    let manifest = match running.latest() {
        Some(latest) if !just_downloaded.is_empty() => latest.manifest.clone(),
        _ => stock.manifest.clone(),
    };
    let stock = &Stock { manifest, ..stock.clone() };
    let parts_by_name: BTreeMap<_, _> =
        ModelPart::all(&stock.manifest).into_iter().map(|part| (part.name.clone(), part)).collect();
    let chosen =
        &Vec::from_iter(chosen.iter().map(|(part, precision)| (parts_by_name[&part.name].clone(), *precision)));
    let blobs = chosen.iter().flat_map(|(part, precision)| part.at(*precision));
    let wanted = blobs.map(|(_, blob)| (blob.id, blob.bytes)).collect();
    let meter = Meter {
        running,
        from: &from,
        talk,
        what: Phase::new(progress_label(stock, shares, chosen, &from)),
        wanted,
        settled: Mutex::default(),
    };
    let mut fetches = Vec::new();
    for (part, precision) in chosen {
        fetches.push(fetch_part(stock, running, part, *precision, just_downloaded.contains(&part.name), &meter));
    }
    let mut parts = stream::iter(fetches).buffer_unordered(FETCHES_MAX);
    let mut faults = Vec::new();
    // Even a timer's first tick can come after the last part, so the first report does not wait for it.
    meter.show();
    let mut tick = interval(TICK);
    tick.reset();
    loop {
        tokio::select! {
            part = parts.next() => match part {
                Some(Ok(())) => {}
                Some(Err(fault)) => faults.push(fault),
                None => break,
            },
            _ = tick.tick() => meter.show(),
        }
    }
    running.offer_inventory().await;
    let report = talk.report(None);
    let fault = faults.first().map(|first| {
        let failed = report.size(Did::Failed);
        let also =
            skipped_cloud.map(|source| format!(", and without --no-cloud it also asks {source}")).unwrap_or_default();
        format!("{failed} could not be fetched: {first}. Progress is saved; run the same command again to resume{also}")
    });
    Ok(Report { fault, ..report })
}

/// Adds the model's tower to a successful fetch of the whole model, which gave `report`.
pub(super) async fn fetch_tower(stock: &Stock, from: FetchFrom, report: Report, talk: &Talk) -> anyhow::Result<Report> {
    let Some(tower) = stock.tower().filter(|_| report.fault.is_none()) else { return Ok(report) };
    let chosen = Vec::from_iter(ModelPart::all(&tower.manifest).into_iter().map(|part| (part, Precision::Exact)));
    Box::pin(fetch(&tower, &Shares::default(), &chosen, from, talk)).await
}

/// Frees `bytes` by evicting a ladder's [disposable](Stock::disposable) ranges. Does nothing if one of the ranges to
/// fetch is itself disposable, or has no hash yet.
async fn make_room_in_ladder(
    stock: &Stock,
    shares: &Shares,
    chosen: &[(ModelPart<'_>, Precision)],
    disk: &Disk,
    bytes: u64,
) {
    let model = stock.model;
    let disposable = stock.disposable(&shares.needed(stock));
    let mut wanted = chosen.iter().flat_map(|(part, precision)| part.at(*precision));
    if wanted.all(|(_, blob)| !blob.is_pending() && !disposable.contains(&blob.id)) {
        disk.evict(move |other| other == model, bytes, |blob| disposable.contains(&blob.file.id)).await;
    }
}

/// Downloads the chosen ranges of a ladder that no node has hashed yet, and records their hashes. This needs a cloud
/// source in `from`. Returns the parts that the ranges belong to.
async fn download_pending(
    stock: &Stock,
    chosen: &[(ModelPart<'_>, Precision)],
    from: &Sources,
    talk: &Talk,
) -> anyhow::Result<BTreeSet<PartName>> {
    let running = stock.running()?;
    let mut names = BTreeSet::new();
    let mut ranges = Vec::new();
    let mut by_source = BTreeMap::<String, u64>::new();
    for (part, precision) in chosen {
        for (slice, blob) in part.at(*precision) {
            if blob.is_pending()
                && let Some(cloud) = from.cloud_of(stock, part, slice)
            {
                names.insert(part.name.clone());
                ranges.extend(stock.slices(&part.name).map(|(kind, _)| (kind, *precision)));
                *by_source.entry(cloud.name).or_default() += blob.bytes;
            }
        }
    }
    let total: u64 = by_source.values().sum();
    let Some(hosting) = running.hosting.as_ref().filter(|_| total > 0) else { return Ok(BTreeSet::new()) };
    let before = hosting.cloud.bytes_read();
    let mut tick = interval(TICK);
    let mut recording = Box::pin(hosting.record_ranges(&ranges));
    loop {
        tokio::select! {
            recorded = &mut recording => {
                let resume = |error| anyhow!("{error}. Progress is saved; run the same command again to resume");
                recorded.map_err(resume)?;
                by_source.into_iter().for_each(|(source, bytes)| talk.received(source, bytes));
                return Ok(names);
            }
            _ = tick.tick() => {
                talk.progress(&Phase::new("downloading"), total.min(hosting.cloud.bytes_read() - before), total);
            }
        }
    }
}

/// The error message for a range that has no hash yet.
fn why_pending(stock: &Stock, part: &ModelPart<'_>, slice: Slice) -> String {
    let name = &part.name;
    let rungs = stock.rung_names();
    let rung = rungs.name(slot_of(slice));
    match stock.source_of(part, slice) {
        Some(source) => format!(
            "no node has downloaded {name} at {rung} yet; `coel weights fetch --precision {}` reads {source}",
            shell_word(rung)
        ),
        None => format!("the node that imported {rung} has not hashed {name} yet"),
    }
}

/// Asks the mesh to upgrade the chosen experts to `precision` before any others. Returns a message for the user about
/// the effect, or `None` if no expert is below that precision.
///
/// # Errors
/// The proposal was not committed.
pub async fn prefer(
    stock: &Stock,
    chosen: &[(ModelPart<'_>, Precision)],
    precision: Precision,
) -> anyhow::Result<Option<String>> {
    let view = &stock.running()?.model;
    let state = view.snapshot();
    let Some(placement) = state.placement_of(stock.model) else {
        return Ok(None);
    };
    let is_lower = |expert: &ExpertId| {
        let replicas = placement.replicas.get(expert).into_iter().flat_map(BTreeMap::values);
        replicas.min_by_key(|replica| replica.precision).is_some_and(|replica| replica.precision < precision)
    };
    let experts = chosen.iter().filter_map(|(part, _)| match part.name {
        PartName::Expert(expert) => Some(expert),
        _ => None,
    });
    let experts: Vec<_> = experts.filter(is_lower).collect();
    if experts.is_empty() {
        return Ok(None);
    }
    if state.precision().frozen.is_some() {
        return Ok(Some(
            "the mesh keeps serving them at their frozen precision; `coel model precision --unfreeze` changes that"
                .into(),
        ));
    }
    let rungs = stock.rung_names();
    let bounds = rungs.bounds_text(state.precision().bounds);
    if !state.precision().bounds.has(precision) {
        return Ok(Some(format!("the mesh keeps serving experts at {bounds}, as set by `coel model precision`")));
    }
    if state.precision().preference == Preference::Speed {
        return Ok(Some(
            "the mesh keeps serving them at their current precision, since it prefers speed; `coel model precision \
             --prefer exact` changes that"
                .into(),
        ));
    }
    let count = experts.len();
    let proposed = view.propose(Command::Prefer { experts, precision }).await;
    let precision = rungs.name(precision);
    proposed.map_err(|error| {
        anyhow!("everything is on the disk, but the mesh does not serve it at {precision}: {error}")
    })?;
    Ok(Some(format!(
        "the mesh frees memory to serve {count} of these experts at {precision}, in preference to other experts, \
         and `coel status` says why if it cannot; `coel model precision {}` undoes that",
        shell_word(&bounds)
    )))
}

/// Additional disk space for the chosen parts, after counting partial downloads.
async fn needed_bytes(stock: &Stock, chosen: &[(ModelPart<'_>, Precision)]) -> Result<u64, BlobError> {
    let wanted = chosen.iter().flat_map(|(part, precision)| part.at(*precision));
    let wanted: Vec<_> = wanted.map(|(_, blob)| (blob.id, blob.bytes)).collect();
    let blobs = stock.blobs.clone();
    run_blocking(move || {
        let missing: BTreeMap<_, _> = wanted.into_iter().filter(|(id, _)| !blobs.has(id)).collect();
        let files = blobs.files()?;
        let partial_bytes: u64 = files.iter().filter(|(id, _)| missing.contains_key(id)).map(|(_, bytes)| bytes).sum();
        Ok(missing.values().sum::<u64>().saturating_sub(partial_bytes))
    })
    .await
}

/// Checks that `needed` bytes fit the node's disk budget, if it has one, and the free space.
fn check_room(needed: u64, budget: Option<u64>, free: u64) -> Result<(), NoRoom> {
    match budget {
        Some(room) if needed > room => Err(NoRoom::Budget { needed: Size(needed), room: Size(room) }),
        _ if needed > free => Err(NoRoom::Disk { needed: Size(needed), free: Size(free) }),
        _ => Ok(()),
    }
}

/// The progress label, which names the possible sources of the missing slices.
fn progress_label(stock: &Stock, shares: &Shares, chosen: &[(ModelPart<'_>, Precision)], from: &Sources) -> String {
    let holders = shares.holders(stock);
    let mut nodes = BTreeSet::new();
    let mut clouds = BTreeSet::new();
    for (part, precision) in chosen {
        for (slice, _) in part.at(*precision) {
            let cloud = from.cloud_of(stock, part, slice);
            let way = holders.way(part, slice, cloud.is_some(), |blob| stock.blobs.has(&blob.id));
            nodes.extend(way.sources().filter(|node| from.only.is_none_or(|only| only == *node)));
            clouds.extend(cloud.filter(|_| way == Way::Cloud).map(|cloud| cloud.name));
        }
    }
    let names: Vec<_> = nodes.into_iter().map(|node| stock.name(node)).chain(clouds).collect();
    if names.is_empty() { "checking".into() } else { format!("fetching from {}", names.join(", ")) }
}

/// Reports the progress of a fetch.
struct Meter<'a> {
    running: &'a Running,
    from: &'a Sources,
    talk: &'a Talk,
    what: Phase,
    /// Every blob, and its length.
    wanted: BTreeMap<BlobId, u64>,
    /// The blobs that are complete on disk.
    settled: Mutex<BTreeSet<BlobId>>,
}

impl Meter<'_> {
    async fn did(&self, step: Step, blob: BlobId) {
        if step.did != Did::Failed {
            lock(&self.settled).insert(blob);
        }
        self.talk.did(step).await;
    }

    fn show(&self) {
        let settled = lock(&self.settled);
        let watch = self.running.fetcher.watch();
        let done = self
            .wanted
            .iter()
            .map(|(id, bytes)| if settled.contains(id) { *bytes } else { watch.arrived(id).unwrap_or(0).min(*bytes) });
        let what =
            if self.from.are_silent() { &Phase::new("waiting for nodes that are not responding") } else { &self.what };
        self.talk.progress(what, done.sum(), self.wanted.values().sum());
    }
}

/// Fetches one part. Set `is_just_downloaded` if [`download_pending`] has downloaded the part. It is then reported as
/// fetched, although it is already on disk.
async fn fetch_part(
    stock: &Stock,
    running: &Running,
    part: &ModelPart<'_>,
    precision: Precision,
    is_just_downloaded: bool,
    meter: &Meter<'_>,
) -> anyhow::Result<()> {
    let (_, origin) = part.origin(slice_of(precision));
    let _claim = running.parts.claim(&origin.id).await;
    let what = part.name.to_string();
    let mut missing = Vec::new();
    for (slice, entry) in part.at(precision) {
        let step = |did| Step::of(did, stock, &part.name, slice, entry.bytes);
        if entry.is_pending() {
            let why = why_pending(stock, part, slice);
            meter.did(step(Did::Failed).because(&why), entry.id).await;
            bail!(why);
        }
        // A damaged blob is discarded, and then counts as missing.
        let held = if running.parts.has(entry).await {
            running.fetcher.held(&what, entry, Blobs::verify).await
        } else {
            Ok(None)
        };
        match held {
            Ok(Some(())) => {
                meter.did(step(if is_just_downloaded { Did::Fetched } else { Did::Verified }), entry.id).await
            }
            Ok(None) => missing.push((slice, entry)),
            Err(error) => {
                meter.did(step(Did::Failed).because(&error), entry.id).await;
                return Err(error.into());
            }
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let is_derived = |slice: Slice| {
        let (origin_slice, _) = part.origin(slice);
        slice != origin_slice
    };
    let can_be_made = missing.iter().all(|(slice, _)| is_derived(*slice));
    let had_exact = can_be_made && running.parts.has(part.exact()).await;
    let brought = running.bring(stock, part, &missing, meter.from).await;
    let has_fetched_exact =
        can_be_made && brought.as_ref().is_ok_and(|downloaded| downloaded.contains(&part.exact().id));
    if has_fetched_exact {
        let exact = part.exact();
        meter.did(Step::of(Did::Fetched, stock, &part.name, Slice::Exact, exact.bytes), exact.id).await;
    }
    for (slice, entry) in missing {
        let step = |did| Step::of(did, stock, &part.name, slice, entry.bytes);
        let step = match &brought {
            Ok(downloaded) if (had_exact || has_fetched_exact) && !downloaded.contains(&entry.id) => step(Did::Made),
            Ok(_) => step(Did::Fetched),
            Err(error) => step(Did::Failed).because(error),
        };
        meter.did(step, entry.id).await;
    }
    brought?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_error_gives_both_sizes_and_a_remedy() {
        assert_eq!(check_room(100, Some(100), 100), Ok(()));
        assert_eq!(check_room(100, None, 100), Ok(()));
        let budget = check_room(3 << 30, Some(1 << 30), u64::MAX).unwrap_err().to_string();
        for words in ["3.0 GiB", "1.0 GiB", "--disk", "coel weights gc"] {
            assert!(budget.contains(words), "{budget}");
        }
        let disk = check_room(3 << 30, None, 1 << 20).unwrap_err().to_string();
        assert!(disk.contains("1.0 MiB") && !disk.contains("--disk"), "{disk}");
    }
}
