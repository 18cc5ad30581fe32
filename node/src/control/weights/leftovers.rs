//! Shows and frees the files that belong to no model, such as those of an abandoned pull or update.

use std::sync::Arc;
use std::time::Duration;

use coel_store::internal::MeshState;
use coel_store::{BlobError, Blobs, Update};
use tokio::time::timeout;

use super::cleaning::delete;
use super::stock::NO_MODEL;
use super::{Did, Report, Step, Talk, Task};
use crate::base::system::run_blocking;
use crate::catalog::blob_users::{UsedBlobs, models_on_disk, stored_files};
use crate::catalog::inventory::ledger::{Ledger, enough};
use crate::catalog::inventory::spare::WeightFile;
use crate::config::Size;
use crate::mesh::MeshView;

const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether this node now knows every registered model.
pub(super) async fn catch_up(view: &MeshView) -> bool {
    let is_alone = view.mesh().members.len() == 1;
    is_alone || (!view.is_local() && matches!(timeout(SYNC_TIMEOUT, view.update(Update::Sync)).await, Ok(Ok(()))))
}

/// Reserves the complete files that belong to no registered model, and returns a notice if there are any. With a stale
/// log, they may be the only copy of a model that this node helped to pull.
pub(super) fn keep_unknown(files: &[WeightFile], ledger: &mut Ledger<'_>) -> Option<String> {
    let mut known = UsedBlobs::default();
    known.ids.extend(ledger.tenants.iter().flat_map(|it| it.manifest.blobs()).map(|blob| blob.id));
    let mut bytes = 0u64;
    for file in files {
        if file.is_whole && !known.has(&file.id) && ledger.reserved.ids.insert(file.id) {
            bytes += file.bytes;
        }
    }
    let why = "the mesh may have a new model. Repeat the command when this node is running and has a quorum";
    (bytes > 0).then(|| format!("{} of unknown weights kept: {why}", Size(bytes)))
}

fn used_on_disk(blobs: &Blobs) -> UsedBlobs {
    let models = models_on_disk(blobs);
    let ids = models.iter().flat_map(|model| model.attached.map(|it| it.id).into_iter().chain([model.id]));
    UsedBlobs::of(ids, &MeshState::default(), blobs, None)
}

pub(crate) fn leftover_notice(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| format!("{} on this disk belongs to no model; `coel weights gc` frees it", Size(bytes)))
}

/// Runs a task on a disk that has no registered model. Only `gc` succeeds. It keeps every model whose manifest is on
/// the disk, because the log may have been lost.
pub(super) async fn run(
    blobs: Arc<Blobs>,
    is_importing: bool,
    is_stale: bool,
    task: Task,
    talk: &Talk,
) -> Result<serde_json::Value, String> {
    let (_tracker, store) = (blobs.track(), blobs.clone());
    let found = run_blocking(move || {
        let files = stored_files(&store)?;
        let mut ledger = Ledger { reserved: used_on_disk(&store), is_importing, ..Ledger::default() };
        let notice = if is_stale { keep_unknown(&files, &mut ledger) } else { None };
        Ok::<_, BlobError>((ledger.judge(&files), notice))
    });
    let (judged, notice) = found.await.map_err(|error| error.to_string())?;
    let bytes = |may_go| judged.iter().filter(|it| it.verdict.may_go() == may_go).map(|it| it.file.bytes).sum::<u64>();
    let (unused, kept) = (bytes(true), bytes(false));
    let outcome = (kept > 0).then(|| match is_importing {
        true => format!("{} is kept while an import is running", Size(kept)),
        false => format!(
            "{} belongs to unlisted models; `coel model restore` lists them again, and `coel rm` then frees it",
            Size(kept)
        ),
    });
    let Task::Gc { keep_bytes, dry_run } = task else {
        return Err(
            Vec::from_iter([NO_MODEL.to_owned()].into_iter().chain(leftover_notice(unused)).chain(outcome)).join(". ")
        );
    };
    for one in enough(&judged, (unused + kept).saturating_sub(keep_bytes)) {
        let step =
            Step { did: Did::WouldDrop, part: one.file.id.to_string(), slice: None, bytes: one.file.bytes, note: None };
        talk.did(if dry_run { step } else { delete(&blobs, one.file.id, step).await? }).await;
    }
    serde_json::to_value(Report { outcome: notice.or(outcome), ..talk.report(None) }).map_err(|error| error.to_string())
}
