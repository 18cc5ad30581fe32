//! Shows and frees the files that belong to no model, such as those of an abandoned pull or update.

use std::sync::Arc;

use coel_store::internal::MeshState;
use coel_store::{BlobError, Blobs};

use super::cleaning::delete;
use super::stock::NO_MODEL;
use super::{Did, Report, Step, Talk, Task};
use crate::base::system::run_blocking;
use crate::catalog::blob_users::{UsedBlobs, models_on_disk, stored_files};
use crate::catalog::inventory::ledger::{Ledger, enough};
use crate::config::Size;

pub(crate) fn leftover_notice(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| format!("{} on this disk belongs to no model; `coel weights gc` frees it", Size(bytes)))
}

/// Runs a task on a disk that has no registered model. Only `gc` succeeds. It keeps every model whose manifest is on
/// the disk, because the log may have been lost.
pub(super) async fn run(
    blobs: Arc<Blobs>,
    is_importing: bool,
    task: Task,
    talk: &Talk,
) -> Result<serde_json::Value, String> {
    let (_tracker, store) = (blobs.track(), blobs.clone());
    let found = run_blocking(move || {
        let (files, models) = (stored_files(&store)?, models_on_disk(&store));
        let ids = models.iter().flat_map(|model| model.attached.map(|it| it.id).into_iter().chain([model.id]));
        let reserved = UsedBlobs::of(ids, &MeshState::default(), &store, None);
        Ok::<_, BlobError>(Ledger { reserved, is_importing, ..Ledger::default() }.judge(&files))
    });
    let judged = found.await.map_err(|error| error.to_string())?;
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
    serde_json::to_value(Report { outcome, ..talk.report(None) }).map_err(|error| error.to_string())
}
