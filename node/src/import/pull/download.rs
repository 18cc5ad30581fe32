//! Gets a checkpoint's weights onto the mesh's disks. A file that fails its check is fetched once more.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use coel_base::system::run_blocking;
use coel_store::{BlobEntry, ModelId, Rounded, Slices};
use coel_weights::parts::Part;
use futures::TryFutureExt;
use tracing::warn;

use super::{
    error::DownloadError,
    guesses::Guesses,
    lanes::Lanes,
    part::PartPuller,
    verify::{Arrived, Check, checked_bytes},
};
use crate::{
    catalog::{
        cloud::checkpoint::{CloudCheckpoint, WeightFile, unchecked_notice},
        progress::Phase,
    },
    import::{
        Ahead, Cut, ImportError, Importer, Until, mtp, registration::promised_bytes, slices::check_room, turn::Turn,
    },
};

pub(super) const TOWER: &str = "the vision tower";

/// When the parts are sliced.
#[derive(Default, PartialEq)]
pub(super) enum Slicing {
    #[default]
    Later,
    /// As they arrive, if other members help with the download. Otherwise the same as `Later`.
    IfShared,
    Now,
}

/// The download of one checkpoint.
#[derive(Default)]
pub(super) struct Download {
    /// The model's name, for errors.
    pub name: String,
    /// The phase to report.
    pub what: Phase,
    pub slicing: Slicing,
    /// The registered model that the weights are for.
    pub model: Option<ModelId>,
    /// The expected exact blob of each part, from the manifest of `model`. Empty unless a registered model is being
    /// verified or completed.
    pub known: Vec<BlobEntry>,
    /// Whether this only checks a whole model, and so must not download weights that an absent member may have.
    pub is_optional: bool,
    pub guesses: Guesses,
    /// Whether the checkpoint resembles a registered model, and so may need no further disk space.
    pub is_familiar: bool,
    /// Set if cached weights may be loaded and sent while they are hashed.
    pub ahead: Option<Until>,
    /// Whether the file is an additional rung of a ladder, whose MTP layer and tower are not used.
    pub is_rung: bool,
    /// The weight files that have failed their check, by index.
    pub damaged: Vec<usize>,
}

/// Weights on the mesh's disks. Members keep them while this exists, so drop it only after the registration.
pub(in crate::import) struct Downloaded {
    /// The checkpoint whose headers were checked.
    pub(super) checkpoint: Arc<CloudCheckpoint>,
    pub(super) blobs: Vec<Slices>,
    /// The tower in the model's own files, which is on this node.
    pub(super) tower: Result<BlobEntry, ImportError>,
    /// The MTP layer, if the check needed it.
    pub(super) mtp: Option<BlobEntry>,
    /// Whether every weight file has a published hash.
    pub(super) is_checked: bool,
    _held: (Lanes, Ahead),
}

/// Downloads a part outside the manifest to this node. Fails if less than `reserved_bytes` of disk would remain free.
pub(in crate::import) async fn download_part(
    importer: &Importer,
    mut puller: PartPuller,
    checkpoint: &CloudCheckpoint,
    part: &Part,
    what: &str,
    reserved_bytes: u64,
    turn: &Turn,
) -> Result<Slices, ImportError> {
    let done = AtomicU64::new(0);
    let total = part.header().len() as u64 + part.data_bytes();
    puller.makes_slices = false;
    let is_here = checkpoint.cached_files(part).is_some()
        || matches!(importer.blobs.noted(&checkpoint.part_key(part)), Ok(Some(_)));
    if !is_here {
        check_room(&importer.blobs, &importer.data, total + reserved_bytes + promised_bytes(importer, None))
            .map_err(|_| DownloadError::NoSpaceForPart { bytes: total })?;
    }
    let what = Phase::bytes(format!("pulling {what}"));
    let received = |bytes: u64| turn.set(&what, done.fetch_add(bytes, Relaxed) + bytes, total);
    Ok(puller.pull_parts(checkpoint, &[part], &received).await?.remove(0))
}

impl Download {
    pub async fn run(
        &mut self,
        importer: &Importer,
        mut checkpoint: Arc<CloudCheckpoint>,
        turn: &Turn,
    ) -> Result<Downloaded, ImportError> {
        loop {
            let files = checkpoint.weight_files().await?;
            let (downloaded, damaged) = Box::pin(self.attempt(importer, &checkpoint, &files, turn)).await?;
            let Some(&first) = damaged.first() else {
                if let Some(notice) = unchecked_notice(&files)
                    && checkpoint.location().folder().is_none()
                {
                    turn.note(&notice);
                }
                return Ok(downloaded);
            };
            // A wrongly guessed blob fails the check too, so retry without the guesses before blaming the file.
            if self.guesses.refute(&damaged) {
                continue;
            }
            let is_second_failure = !self.damaged.is_empty();
            if is_second_failure {
                let location = checkpoint.location().to_string();
                return Err(DownloadError::Damaged { location, file: files[first].name.clone() }.into());
            }
            for WeightFile { name, is_cached, local, .. } in damaged.iter().map(|index| &files[*index]) {
                let advice =
                    if *is_cached { format!("; delete the cached {}", local.display()) } else { String::new() };
                warn!(file = name, "a file does not match its published SHA-256");
                turn.note(&format!("{name} does not match its published SHA-256, and is downloaded again{advice}"));
            }
            checkpoint.bypass_cache(&damaged);
            self.damaged = damaged;
            self.what = Phase::bytes("pulling damaged weights again");
            checkpoint = importer.cloud.reopen(&checkpoint).await?;
        }
    }

    /// Whether the weights are the `known` ones.
    pub fn is_known(&self, downloaded: &Downloaded) -> bool {
        downloaded.blobs.iter().map(|slices| slices.exact.id).eq(self.known.iter().map(|blob| blob.id))
    }

    /// The known or guessed blob of each part. Empty if there is none.
    fn expected(&self, parts: &[Part]) -> Vec<Option<BlobEntry>> {
        let blobs = parts.iter().enumerate().map(|(index, part)| self.known.get(index).or(self.guesses.blob(part)));
        let blobs = Vec::from_iter(blobs.map(Option::<&BlobEntry>::cloned));
        if blobs.iter().any(Option::is_some) { blobs } else { Vec::new() }
    }

    /// Downloads and checks the weights once. Also returns the indices of the files that fail the check.
    async fn attempt(
        &self,
        importer: &Importer,
        checkpoint: &Arc<CloudCheckpoint>,
        files: &[WeightFile],
        turn: &Turn,
    ) -> Result<(Downloaded, Vec<usize>), ImportError> {
        let mut puller = importer.pulled.clone();
        puller.makes_slices = self.slicing != Slicing::Later;
        puller.damaged = self.damaged.clone();
        let expected = self.expected(checkpoint.parts());
        let mut lanes = Lanes::open(importer, checkpoint, puller.clone(), &expected).await?;
        let needed_bytes = lanes.needed_bytes();
        if self.is_optional && self.damaged.is_empty() && needed_bytes > 0 {
            if lanes.count() < importer.view.mesh().members.len() {
                return Err(DownloadError::MemberAbsent.into());
            }
            turn.note(&format!("the check downloads weights that no member has, up to {}", Rounded::Up(needed_bytes)));
        }
        if !self.is_familiar {
            lanes.check_space(&self.name, needed_bytes)?;
        }
        importer.disk().make_room(self.model, needed_bytes).await;
        if self.slicing == Slicing::IfShared {
            lanes.skip_slices_if_alone();
        }
        // The published hashes cover the tower and the MTP layer too, so download them before the check.
        let decoder = checkpoint.decoder().filter(|_| !self.is_rung);
        let own_share_bytes = needed_bytes / lanes.count() as u64;
        let mut extras = Vec::new();
        let mut tower = Err(DownloadError::NoTower.into());
        if decoder.is_some()
            && let Some(found) = checkpoint.encoder()
        {
            let pulled = match self.guesses.blob(&found.part) {
                Some(blob) => Ok(Slices::exact_only(blob.clone())),
                None => {
                    download_part(importer, puller.clone(), checkpoint, &found.part, TOWER, own_share_bytes, turn).await
                }
            };
            if let Ok(slices) = &pulled {
                extras.push((found.part.clone(), slices.clone()));
            }
            tower = pulled.map(|slices| slices.exact);
        }
        let mut mtp = None;
        let (blobs, damaged, ahead) = match checkpoint.cached_paths().filter(|_| puller.takes_cached(checkpoint)) {
            Some(paths) => self.read_cached(importer, checkpoint, files, paths, turn).await?,
            None => {
                // If this download fails, it is retried after the registration.
                if let Some(part) = decoder.filter(|_| checked_bytes(files) > 0).and_then(mtp::part_of) {
                    let pulled = match self.guesses.blob(&part) {
                        Some(blob) => Ok(Slices::exact_only(blob.clone())),
                        None => {
                            download_part(importer, puller, checkpoint, &part, mtp::LAYER, own_share_bytes, turn).await
                        }
                    };
                    if let Ok(slices) = pulled {
                        mtp = Some(slices.exact.clone());
                        extras.push((part, slices));
                    }
                }
                let (blobs, damaged) = lanes.pull(files, &extras, &self.what, turn).await?;
                (blobs, damaged, Ahead::default())
            }
        };
        let is_checked = files.iter().all(|file| file.sha256.is_some());
        let downloaded =
            Downloaded { checkpoint: checkpoint.clone(), blobs, tower, mtp, is_checked, _held: (lanes, ahead) };
        Ok((downloaded, damaged))
    }

    /// Hashes a fully cached checkpoint in place, as an import does, and concurrently checks its published SHA-256.
    async fn read_cached(
        &self,
        importer: &Importer,
        checkpoint: &Arc<CloudCheckpoint>,
        files: &[WeightFile],
        paths: Vec<PathBuf>,
        turn: &Turn,
    ) -> Result<(Vec<Slices>, Vec<usize>, Ahead), ImportError> {
        let importing = importer.clone();
        let opened = checkpoint.clone();
        let what = self.what.clone();
        let shown = turn.clone();
        let until = self.ahead;
        let bytes_to_check = checked_bytes(files);
        let done = AtomicU64::new(0);
        let cut = run_blocking(move || {
            let ahead =
                until.map(|it| Ahead::plan(&importing, opened.headers(), opened.parts(), it)).unwrap_or_default();
            // The SHA-256 check is slower than this pass, so report this progress only if no file is checked.
            let progress = &mut |_: &Phase, done: u64, all: u64| {
                if bytes_to_check == 0 {
                    shown.set(&what, done, all);
                }
            };
            let blobs = Cut::of_files(&paths, opened.parts().to_vec(), &importing.blobs)
                .and_then(|cut| cut.run(&ahead, progress, &|| importing.stopping.is_cancelled()));
            blobs.map(|blobs| (blobs, ahead)).map_err(|error| ImportError::at(opened.location(), error))
        });
        let hashed = &|bytes: u64| turn.set(&self.what, done.fetch_add(bytes, Relaxed) + bytes, bytes_to_check);
        let blobs = importer.blobs.clone();
        let arrived = &Arrived::new(Vec::new());
        let check = Check { checkpoint, files, blobs, parts: &[], reused: &[], arrived, is_shared: false, hashed };
        let ((blobs, ahead), damaged) = tokio::try_join!(cut, check.damaged().map_err(|error| *error.cause))?;
        Ok((blobs, damaged, ahead))
    }
}
