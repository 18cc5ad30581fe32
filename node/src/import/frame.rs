//! Stores the [frame](crate::catalog::frame) of a GGUF model or an embedding model. A failure never fails the import.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_encoder::text;
use coel_os::file::FileExt;
use coel_placement::size::Size;
use coel_store::{BlobEntry, BlobError, EncoderEntry, Manifest};
use coel_weights::checkpoint::{Checkpoint, INDEX};
use coel_weights::parts::parts;
use tokio::runtime::Handle;

use super::cut::slices_in;
use super::encoders::find_tower;
use super::ollama::OllamaModel;
use super::turn::Turn;
use super::{Importer, mtp};
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, CloudError, WeightFile};
use crate::catalog::encoder_files::FoundEncoder;
use crate::catalog::frame::{Layout, OriginalFile};

/// Leaves room for tensors that coel skips, such as an audio tower.
const FRAME_BYTES_MAX: u64 = 2 << 30;
const READ_BYTES: u64 = 4 << 20;

#[derive(Debug, thiserror::Error)]
enum FrameError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] BlobError),
    #[error(transparent)]
    Cloud(Box<CloudError>),
    #[error("they have {} of data that coel does not use", Size(*.0))]
    TooLarge(u64),
    #[error("the import was interrupted")]
    Stopped,
}

impl From<CloudError> for FrameError {
    fn from(error: CloudError) -> Self {
        Self::Cloud(Box::new(error))
    }
}

/// The blobs that were made from a chat model's files.
pub(super) struct Weights<'a> {
    pub manifest: &'a Manifest,
    pub tower: Option<&'a Arc<EncoderEntry>>,
    pub mtp: Option<&'a BlobEntry>,
}

/// An original file, and the checkpoint with the ranges that its local copy lacks.
struct Input {
    file: WeightFile,
    remote: Option<Arc<CloudCheckpoint>>,
}

impl Input {
    fn local(path: &Path) -> io::Result<Self> {
        let bytes = path.metadata()?.len();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let local_ranges = std::iter::once(0..bytes).collect();
        let file = WeightFile { name, bytes, sha256: None, is_cached: true, local: path.to_owned(), local_ranges };
        Ok(Self { file, remote: None })
    }

    /// Reads the start of `range`, which must not be empty. Blocks.
    fn read(&self, range: Range<u64>) -> Result<Vec<u8>, FrameError> {
        let held = self.file.local_ranges.iter().find(|held| held.contains(&range.start));
        let end = range.end.min(range.start + READ_BYTES).min(held.map_or(u64::MAX, |held| held.end));
        if let Some(remote) = &self.remote
            && held.is_none()
        {
            let read = Handle::current().block_on(remote.repository().read(&self.file.name, range.start..end));
            return Ok(read.map_err(CloudError::from)?.to_vec());
        }
        let mut bytes = vec![0; (end - range.start) as usize];
        File::open(&self.file.local)?.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes)
    }
}

fn local_inputs(paths: &[PathBuf]) -> io::Result<Vec<Input>> {
    paths.iter().map(|path| Input::local(path)).collect()
}

async fn remote_inputs(checkpoint: &Arc<CloudCheckpoint>) -> Result<Vec<Input>, FrameError> {
    let files = checkpoint.weight_files().await?;
    Ok(files.into_iter().map(|file| Input { file, remote: Some(checkpoint.clone()) }).collect())
}

/// A frame that has yet to be read, with an input for each file of its layout.
#[derive(Default)]
struct Builder {
    layout: Layout,
    inputs: Vec<Input>,
}

impl Builder {
    fn add(&mut self, name: String, input: Input) {
        self.layout.files.push(OriginalFile { name, bytes: input.file.bytes, sha256: input.file.sha256.clone() });
        self.inputs.push(input);
    }

    /// Adds weight files, and returns the index of the first. A file without an extension, as in Ollama's store, is
    /// named `fallback_name`.
    fn add_weights(&mut self, inputs: Vec<Input>, fallback_name: &str) -> usize {
        let first = self.inputs.len();
        for input in inputs {
            let name = input.file.name.rsplit('/').next().filter(|name| name.contains('.')).unwrap_or(fallback_name);
            let name = name.replace(|c: char| c.is_control() || matches!(c, '\\' | ':'), "-");
            self.add(name, input);
        }
        first
    }

    fn of_model(checkpoint: &Checkpoint, inputs: Vec<Input>, weights: &Weights<'_>) -> Self {
        let mut frame = Self::default();
        frame.add_weights(inputs, "model.gguf");
        for part in parts(checkpoint) {
            if let Some(slices) = slices_in(weights.manifest, &part.kind) {
                frame.layout.place(&part, &slices.exact, 0);
            }
        }
        if let Some(blob) = weights.mtp
            && let Some(part) = mtp::part_of(checkpoint)
        {
            frame.layout.place(&part, blob, 0);
        }
        frame
    }

    /// Without a `projector`, the tower is in the model's own files.
    fn add_tower(&mut self, found: &FoundEncoder, entry: &EncoderEntry, projector: Option<Vec<Input>>) {
        let first_file = match projector {
            Some(inputs) => self.add_weights(inputs, "mmproj.gguf"),
            None => 0,
        };
        self.layout.place(&found.part, &entry.weights, first_file);
    }

    fn of_embedder(found: &FoundEncoder, entry: &EncoderEntry, inputs: Vec<Input>) -> io::Result<Self> {
        let mut frame = Self::default();
        frame.add_weights(inputs, "model.gguf");
        frame.layout.place(&found.part, &entry.weights, 0);
        if let Some(folder) = found.paths[0].parent().filter(|_| !entry.is_gguf) {
            for name in text::FILES.into_iter().chain([INDEX]).filter(|name| folder.join(name).is_file()) {
                frame.add(name.into(), Input::local(&folder.join(name))?);
            }
        }
        Ok(frame)
    }

    /// An intact frame on this disk with the same header. Published hashes in the header show that the files are equal.
    fn stored_before(&self, importer: &Importer, header: &[u8]) -> Option<Arc<BlobEntry>> {
        let has_published_hash = self.layout.files.first()?.sha256.is_some();
        if !has_published_hash {
            return None;
        }
        let state = importer.view.mesh();
        let mut frames = state.models.values().filter_map(|record| record.details.frame.clone());
        let mut found = vec![0; header.len()];
        frames.find(|frame| {
            frame.bytes >= header.len() as u64
                && importer.blobs.reader(frame).is_ok_and(|mut reader| reader.read_at(0, &mut found).is_ok())
                && found == header
                && importer.blobs.verify(frame).is_ok()
        })
    }

    /// Blocks.
    fn store(&self, importer: &Importer) -> Result<Arc<BlobEntry>, FrameError> {
        let header = self.layout.encode();
        let frame = match self.stored_before(importer, &header) {
            Some(frame) => frame,
            None => Arc::new(self.write(importer, &header)?),
        };
        importer.blobs.mark_used([frame.id]);
        Ok(frame)
    }

    fn write(&self, importer: &Importer, header: &[u8]) -> Result<BlobEntry, FrameError> {
        let gaps = self.layout.gaps(header.len() as u64);
        let total: u64 = gaps.iter().map(|gap| gap.bytes).sum();
        if total > FRAME_BYTES_MAX {
            return Err(FrameError::TooLarge(total));
        }
        let mut draft = importer.blobs.draft()?;
        draft.write_all(header)?;
        for gap in gaps {
            let mut rest = gap.offset..gap.offset + gap.bytes;
            while !rest.is_empty() {
                if importer.stopping.is_cancelled() {
                    return Err(FrameError::Stopped);
                }
                let bytes = self.inputs[gap.file].read(rest.clone())?;
                draft.write_all(&bytes)?;
                rest.start += bytes.len() as u64;
            }
        }
        Ok(importer.blobs.keep_draft(draft)?)
    }
}

/// The stored frame, or `None` after telling the user why there is none.
fn noted(stored: Result<Arc<BlobEntry>, FrameError>, turn: &Turn) -> Option<Arc<BlobEntry>> {
    stored.inspect_err(|why| turn.note(&format!("an export will lack the original files: {why}"))).ok()
}

/// The frame of a local chat model. Blocks.
pub(super) fn import(
    importer: &Importer,
    checkpoint: &Checkpoint,
    ollama: Option<&OllamaModel>,
    weights: &Weights<'_>,
    turn: &Turn,
) -> Option<Arc<BlobEntry>> {
    if !checkpoint.is_gguf() {
        return None;
    }
    let store = || -> Result<_, FrameError> {
        let mut frame = Builder::of_model(checkpoint, local_inputs(checkpoint.weight_files())?, weights);
        if let Some(entry) = weights.tower
            && let Ok(Some(found)) = find_tower(checkpoint, ollama)
        {
            let is_separate = found.paths != checkpoint.weight_files();
            let projector = if is_separate { Some(local_inputs(&found.paths)?) } else { None };
            frame.add_tower(&found, entry, projector);
        }
        frame.store(importer)
    };
    noted(store(), turn)
}

/// The frame of a pulled chat model.
pub(super) async fn pull(
    importer: &Importer,
    checkpoint: &Arc<CloudCheckpoint>,
    weights: &Weights<'_>,
    turn: &Turn,
) -> Option<Arc<BlobEntry>> {
    if !checkpoint.headers().is_gguf() {
        return None;
    }
    let stored = async {
        let inputs = remote_inputs(checkpoint).await?;
        let mut frame = Builder::of_model(checkpoint.headers(), inputs, weights);
        if let Some(entry) = weights.tower
            && let Some(source) = checkpoint.encoder_source().await?
            && let Some(found) = source.encoder()
        {
            // A source without a decoder is a projector file.
            let is_separate = source.decoder().is_none();
            let projector = if is_separate { Some(remote_inputs(&source).await?) } else { None };
            frame.add_tower(found, entry, projector);
        }
        let importer = importer.clone();
        run_blocking(move || frame.store(&importer)).await
    };
    noted(Box::pin(stored).await, turn)
}

/// The frame of an embedding model, which is local unless it has a `source`.
pub(super) async fn of_embedder(
    importer: &Importer,
    found: &FoundEncoder,
    entry: &EncoderEntry,
    source: Option<&Arc<CloudCheckpoint>>,
    turn: &Turn,
) -> Option<Arc<BlobEntry>> {
    let stored = async {
        let inputs = match source {
            Some(source) => remote_inputs(source).await?,
            None => local_inputs(&found.paths)?,
        };
        let frame = Builder::of_embedder(found, entry, inputs)?;
        let importer = importer.clone();
        run_blocking(move || frame.store(&importer)).await
    };
    noted(Box::pin(stored).await, turn)
}
