//! Guesses which blobs of registered models a remote checkpoint shares, so that they need not be downloaded.
//!
//! Invariant: a part is guessed only if published hashes cover all of it. The download's check then proves or refutes
//! every guess.

use std::collections::BTreeMap;

use coel_store::{BlobEntry, ModelId, Rung};
use coel_transfer::sources::Priority;
use coel_weights::parts::{Part, PartKind};

use super::likeness::has_chunk_of;
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, WeightFile};
use crate::import::admission::KnownModel;
use crate::import::cut::slices_in;
use crate::import::{ImportError, Importer, mtp};

struct Guess {
    blob: BlobEntry,
    /// The weight files that hold the part, by index.
    files: Vec<usize>,
}

/// The blobs that parts of a checkpoint probably have.
#[derive(Default)]
pub(super) struct Guesses {
    parts: BTreeMap<PartKind, Guess>,
    /// The tower and the MTP layer, whose blobs are on this node.
    extras: BTreeMap<PartKind, Guess>,
}

impl Guess {
    /// `None` if the blob cannot be the part's, if that cannot be checked, or if the part needs no download anyway.
    fn new(part: &Part, blob: &BlobEntry, weight_files: &[WeightFile]) -> Option<Self> {
        let files = Vec::from_iter(part.tensors.iter().map(|tensor| tensor.file));
        let is_checkable = files.iter().all(|file| weight_files[*file].sha256.is_some());
        let is_cached = files.iter().all(|file| weight_files[*file].is_cached);
        let fits = blob.bytes == part.header().len() as u64 + part.data_bytes();
        (fits && is_checkable && !is_cached).then(|| Self { blob: blob.clone(), files })
    }
}

impl Guesses {
    /// Guesses that the checkpoint has all the weights of `model`.
    pub async fn of_model(
        importer: &Importer,
        checkpoint: &CloudCheckpoint,
        files: &[WeightFile],
        model: &KnownModel,
    ) -> Self {
        let guess = |part: &Part| Some((part.kind.clone(), guess_from(model, part, files)?));
        let parts = checkpoint.parts().iter().filter_map(guess).collect();
        Self { parts, ..Self::of_extras(importer, checkpoint, files, model.meta.id).await }
    }

    /// Guesses that the checkpoint is the file of `rung`.
    pub fn of_rung(checkpoint: &CloudCheckpoint, files: &[WeightFile], rung: &Rung) -> Self {
        let guess =
            |(index, part): (u32, &Part)| Some((part.kind.clone(), Guess::new(part, rung.recorded(index)?, files)?));
        Self { parts: (0..).zip(checkpoint.parts()).filter_map(guess).collect(), ..Self::default() }
    }

    /// Takes each weight file from the first of `models` that matches a sample of it.
    pub async fn by_file(
        importer: &Importer,
        checkpoint: &CloudCheckpoint,
        files: &[WeightFile],
        models: &[KnownModel],
    ) -> Result<Self, ImportError> {
        let mut by_file = BTreeMap::<_, Vec<&Part>>::new();
        for part in checkpoint.parts() {
            by_file.entry(part.tensors.first().map(|tensor| tensor.file)).or_default().push(part);
        }
        let mut guesses = Self::default();
        // The first model that a file is taken from. The tower and the MTP layer are guessed to be that model's too.
        let mut donor = None;
        for parts in by_file.values() {
            for model in models {
                let found: Option<Vec<_>> = parts.iter().map(|part| guess_from(model, part, files)).collect();
                let middle = parts.len() / 2;
                if let Some(found) = found
                    && has_chunk_of(checkpoint, parts[middle], &found[middle].blob).await?
                {
                    guesses.parts.extend(parts.iter().map(|part| part.kind.clone()).zip(found));
                    donor.get_or_insert(model.meta.id);
                    break;
                }
            }
        }
        if let Some(donor) = donor {
            guesses.extras = Self::of_extras(importer, checkpoint, files, donor).await.extras;
        }
        Ok(guesses)
    }

    /// Guesses that the checkpoint has the tower and the MTP layer of the model `id`.
    pub async fn of_extras(
        importer: &Importer,
        checkpoint: &CloudCheckpoint,
        files: &[WeightFile],
        id: ModelId,
    ) -> Self {
        let mut guesses = Self::default();
        let details = importer.view.mesh().record(id).details.clone();
        let tower = checkpoint.encoder().map(|it| it.part.clone()).zip(details.tower.as_ref().map(|it| &it.weights));
        let layer = mtp::part_of(checkpoint.headers()).zip(details.mtp.as_deref());
        for extra in [tower, layer] {
            if let Some((part, blob)) = extra
                && let Some(guess) = Guess::new(&part, blob, files)
                && bring_here(importer, id, &part, blob).await
            {
                guesses.extras.insert(part.kind, guess);
            }
        }
        guesses
    }

    pub fn blob(&self, part: &Part) -> Option<&BlobEntry> {
        self.parts.get(&part.kind).or(self.extras.get(&part.kind)).map(|guess| &guess.blob)
    }

    /// Drops guesses that could explain why these files failed their check, and returns whether there were any. The
    /// extras go first, because they are small and may be all that has changed.
    pub fn refute(&mut self, failed: &[usize]) -> bool {
        for guesses in [&mut self.extras, &mut self.parts] {
            let before = guesses.len();
            guesses.retain(|_, guess| !guess.files.iter().any(|file| failed.contains(file)));
            if guesses.len() < before {
                return true;
            }
        }
        false
    }
}

fn guess_from(model: &KnownModel, part: &Part, files: &[WeightFile]) -> Option<Guess> {
    Guess::new(part, &slices_in(&model.meta.manifest, &part.kind)?.exact, files)
}

/// Copies a blob from a peer unless this node has it. Returns whether it is here now.
async fn bring_here(importer: &Importer, model: ModelId, part: &Part, blob: &BlobEntry) -> bool {
    if !importer.pulled.held(vec![blob.id]).await.is_empty() {
        return true;
    }
    let is_held = importer.disk().held_by_peers(&[blob.id]).await.values().any(|held| held.contains(&blob.id));
    let peers = importer.view.blob_peers(&importer.view.mesh(), model, None);
    is_held && importer.fetcher.replace(&part.kind.to_string(), blob, &peers, Priority::Placed).await.is_ok()
}
