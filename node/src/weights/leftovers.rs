//! Shows and frees the files that belong to no model, such as those of an abandoned pull or update.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use coel_base::system::run_blocking;
use coel_placement::size::Size;
use coel_store::{BlobError, Blobs, MeshState, Update};
use futures::future::join_all;
use tokio::time::timeout;

use super::cleaning::delete;
use super::pushing::{Sweep, converse};
use super::stock::NO_MODEL;
use super::{Did, Report, Step, Talk, Task, former};
use crate::catalog::blob_users::{OnDisk, UsedBlobs, models_on_disk, stored_files};
use crate::catalog::inventory::ledger::{DiskLedger, enough};
use crate::catalog::inventory::spare::WeightFile;
use crate::import::Importer;
use crate::mesh::MeshView;

const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether this node now knows every registered model.
pub(super) async fn catch_up(view: &MeshView) -> bool {
    let is_alone = view.mesh().members.len() == 1;
    is_alone || (!view.is_local() && matches!(timeout(SYNC_TIMEOUT, view.update(Update::Sync)).await, Ok(Ok(()))))
}

/// Protects the complete files that belong to no known model from deletion, and returns a notice if there are any. If
/// this node's log is stale, they may be the only copy of a newer model that it helped to pull.
pub(super) fn keep_unknown(files: &[WeightFile], ledger: &mut DiskLedger<'_>) -> Option<String> {
    let mut known = UsedBlobs::default();
    known.ids.extend(ledger.tenants.iter().flat_map(|it| it.manifest.blobs()).map(|blob| blob.id));
    let mut bytes = 0u64;
    for file in files {
        if !file.is_whole || known.has(&file.id) {
            continue;
        }
        let is_newly_reserved = ledger.reserved.ids.insert(file.id);
        if is_newly_reserved {
            bytes += file.bytes;
        }
    }
    let why = "the mesh may have a new model. Repeat the command when this node is running and has a quorum";
    (bytes > 0).then(|| format!("{} of unknown weights kept: {why}", Size(bytes)))
}

/// The blobs of `models`, and of the models in `log`.
pub(super) fn used_by(models: &[OnDisk], data: &Path, blobs: &Blobs, log: &MeshState) -> UsedBlobs {
    let ids = models.iter().flat_map(|model| model.attached.map(|it| it.id).into_iter().chain([model.id]));
    let mut used = UsedBlobs::of(ids.chain(log.models.keys().copied()), log, blobs, None);
    models.iter().for_each(|model| used.add_noted(data, blobs, model.id));
    used
}

pub(super) fn unlisted_notice(bytes: u64) -> String {
    format!(
        "{} belongs to unlisted models; `coel model restore` lists them again, and `coel rm` then frees it",
        Size(bytes)
    )
}

pub(crate) fn leftover_notice(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| format!("{} on this disk belongs to no model; `coel weights gc` frees it", Size(bytes)))
}

/// Asks each live member to delete its files that belong to no model, because a pull stores files on several nodes.
/// Returns a message for each member that had such files or failed.
pub(super) async fn sweep_members(view: &MeshView, dry_run: bool) -> Vec<String> {
    let (did, verb) = if dry_run { (Did::WouldDrop, "would go") } else { (Did::Dropped, "dropped") };
    let asked = Vec::from_iter(view.members_there().into_iter().map(|(peer, name)| async move {
        let silent = Talk::new().0;
        match converse(view, peer, &name, &Sweep { dry_run }, &silent).await {
            Ok(report) => {
                report.did.get(&did).map(|tally| format!("{} of leftovers {verb} on node {name}", Size(tally.bytes)))
            }
            Err(why) => Some(format!("One node was not cleaned, so run the command there ({why})")),
        }
    }));
    join_all(asked).await.into_iter().flatten().collect()
}

/// Frees this node's leftovers for another member's `gc`.
pub(super) async fn sweep(node: &Importer, dry_run: bool, talk: &Talk) -> anyhow::Result<serde_json::Value> {
    let view = &node.view;
    let _tracker = node.blobs.track();
    // Check before reading the log: an import that has ended by then has registered its model.
    let is_importing = node.imports.is_running() || view.has_unlisted_blobs() || !view.unregistered_ids().is_empty();
    let is_stale = !catch_up(view).await;
    let log = view.mesh();
    // Only a model's full manifest lists its slices. Until that has arrived, they would look like leftovers.
    let lacks_manifest =
        log.chat_models().any(|id| node.registry.get_with(id, log.record(id).details.attached).is_none());
    // Check for imports again, since one may have started while the log caught up.
    if is_stale || is_importing || lacks_manifest || node.imports.is_running() {
        bail!(if is_stale { "it cannot sync with its peers" } else { "an import is not finished" });
    }
    run(node.data.clone(), node.blobs.clone(), log, false, false, Task::Gc { keep_bytes: 0, dry_run }, talk).await
}

/// Runs `gc` on the files that belong to no model in `log`. Tasks other than `gc` fail. A model whose manifest is on
/// the disk is kept even if `log` lacks it, because the log may have been lost.
pub(super) async fn run(
    data: PathBuf,
    blobs: Arc<Blobs>,
    log: Arc<MeshState>,
    is_importing: bool,
    is_stale: bool,
    task: Task,
    talk: &Talk,
) -> anyhow::Result<serde_json::Value> {
    let _tracker = blobs.track();
    let store = blobs.clone();
    let folder = data.clone();
    let found = run_blocking(move || {
        let files = stored_files(&store)?;
        let reserved = used_by(&models_on_disk(&store), &folder, &store, &log);
        let mut ledger = DiskLedger { reserved, is_importing, ..DiskLedger::default() };
        let notice = if is_stale { keep_unknown(&files, &mut ledger) } else { None };
        Ok::<_, BlobError>((ledger.judge(&files), notice))
    });
    let (judged, notice) = found.await?;
    let bytes = |may_go| judged.iter().filter(|it| it.verdict.may_go() == may_go).map(|it| it.file.bytes).sum::<u64>();
    let unused = bytes(true);
    let kept = bytes(false);
    let outcome = (kept > 0).then(|| {
        if is_importing {
            format!("{} is kept while an import is running", Size(kept))
        } else {
            former::notice(&data, kept).unwrap_or_else(|| unlisted_notice(kept))
        }
    });
    let Task::Gc { keep_bytes, dry_run } = task else {
        let mut sentences = vec![NO_MODEL.to_owned()];
        sentences.extend(leftover_notice(unused));
        sentences.extend(outcome);
        bail!(sentences.join(". "));
    };
    // Without a target, set no limit, so that files of zero length are deleted too.
    let excess = if keep_bytes == 0 { u64::MAX } else { (unused + kept).saturating_sub(keep_bytes) };
    for one in enough(&judged, excess) {
        let step =
            Step { did: Did::WouldDrop, part: one.file.id.to_string(), slice: None, bytes: one.file.bytes, note: None };
        talk.did(if dry_run { step } else { delete(&blobs, one, step).await? }).await;
    }
    Ok(serde_json::to_value(Report { outcome: notice.or(outcome), ..talk.report(None) })?)
}
