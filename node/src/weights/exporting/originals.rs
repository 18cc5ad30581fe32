//! Adds a model's original files to an export, from its weights and its [frame](crate::catalog::frame).

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_model::tools::assembly::{Assembly, Run, WeightFile};
use coel_os::file::Stamp;
use coel_placement::size::Size;
use coel_store::{BlobEntry, BlobId, Blobs, CHUNK_BYTES, EncoderEntry, ModelDetails, free_disk_bytes};

use super::folder::{PARTIAL, explain};
use super::{Stock, fetch};
use crate::catalog::encoders::read_note;
use crate::catalog::frame::{LENGTH_BYTES, Layout, OriginalFile};
use crate::catalog::inventory::parts::ModelPart;
use crate::catalog::records;

/// The reason that the original files cannot be written.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unavailable {
    #[error(
        "the mesh kept too little of them, as earlier releases did; pull or import them again, which reuses the stored \
         weights, and repeat the export"
    )]
    NotKept,
    #[error("their record was in this node's log, which is lost; pull or import them again")]
    LogLost,
    #[error("their record does not fit the model; pull or import them again")]
    Inconsistent,
    #[error("the part '{0}' is missing or damaged here; start the node and export again")]
    Missing(&'static str),
    #[error(transparent)]
    Fetch(anyhow::Error),
    #[error("they need {} more; free that space and export again", Size(*.0))]
    Space(u64),
}

/// The original files of a model.
pub(super) struct Originals {
    layout: Layout,
    /// The blobs that only these files need, the frame first. All are on this disk.
    pub stock: Stock,
    /// The header of each of those blobs.
    pub headers: Vec<Vec<u8>>,
}

/// Reads the header of a blob, or returns `None` if the blob is missing or damaged. Blocks.
fn read_header(blobs: &Blobs, blob: &BlobEntry) -> Option<Vec<u8>> {
    blobs.verify(blob).ok()?;
    let mut reader = blobs.reader(blob).ok()?;
    let mut prefix = [0; LENGTH_BYTES];
    reader.read_at(0, &mut prefix).ok()?;
    let mut header = vec![0; Layout::header_bytes(prefix)?];
    reader.read_at(0, &mut header).ok()?;
    Some(header)
}

/// Brings a blob to this disk, and returns its header.
async fn obtain_blob(model: &Stock, name: &'static str, blob: &BlobEntry) -> Result<Vec<u8>, Unavailable> {
    let stock = model.of_blobs(&[(name, blob)]);
    if stock.running.is_some() {
        let part = ModelPart::all(&stock.manifest).pop().ok_or(Unavailable::Inconsistent)?;
        fetch(&stock, &part).await.map_err(Unavailable::Fetch)?;
    }
    let blobs = model.blobs.clone();
    let blob = blob.clone();
    run_blocking(move || read_header(&blobs, &blob)).await.ok_or(Unavailable::Missing(name))
}

/// The log's details of the model, or else the blobs that its record lists. Blocks.
fn details_of(model: &Stock) -> Option<Arc<ModelDetails>> {
    if let Some(logged) = model.state.models.get(&model.model) {
        return Some(logged.details.clone());
    }
    let record = records::read(&model.data, model.model)?;
    let details = ModelDetails {
        frame: record.frame,
        mtp: record.mtp,
        tower: record.tower,
        embedder: read_note(&model.data, model.model).filter(|_| model.is_encoder()).map(Arc::new),
        ..ModelDetails::default()
    };
    Some(Arc::new(details))
}

impl Originals {
    /// `written` lists the blobs that the export reads in any case.
    pub async fn obtain(model: &Stock, written: &[BlobId]) -> Result<Self, Unavailable> {
        let stock = model.clone();
        let details = run_blocking(move || details_of(&stock)).await.ok_or(Unavailable::LogLost)?;
        let frame = details.frame.as_deref().ok_or(Unavailable::NotKept)?;
        let header = obtain_blob(model, "frame", frame).await?;
        let layout = Layout::decode(&header).ok_or(Unavailable::Inconsistent)?;
        let mut needed = layout.blobs();
        for blob in written {
            needed.remove(blob);
        }
        let mut blobs = vec![("frame", frame)];
        let mut headers = vec![header];
        let encoder = details.encoder().map(|entry| &entry.weights);
        for (name, blob) in [("mtp", details.mtp.as_deref()), (EncoderEntry::PART, encoder)] {
            if let Some(blob) = blob
                && needed.remove(&blob.id)
            {
                headers.push(obtain_blob(model, name, blob).await?);
                blobs.push((name, blob));
            }
        }
        if !needed.is_empty() {
            return Err(Unavailable::Inconsistent);
        }
        Ok(Self { layout, stock: model.of_blobs(&blobs), headers })
    }

    pub fn has_tower(&self) -> bool {
        self.stock.manifest.trunk.iter().any(|part| part.name == EncoderEntry::PART)
    }

    /// Fails if the files do not fit `dir` beside a checkpoint of `other_bytes`, unless an export has begun them.
    pub fn check_room(&self, dir: &Path, other_bytes: u64) -> Result<(), Unavailable> {
        let is_begun =
            |file: &OriginalFile| ["", PARTIAL].iter().any(|end| dir.join(format!("{}{end}", file.name)).exists());
        let present = fs::read_dir(dir).into_iter().flatten().flatten();
        let written: u64 = present.filter_map(|entry| Some(Stamp::of(&entry.path()).ok()?.allocated_bytes)).sum();
        let existing = dir.ancestors().find(|folder| folder.exists()).unwrap_or(dir);
        let room = free_disk_bytes(existing).unwrap_or(u64::MAX).saturating_add(written);
        let needed = other_bytes + self.layout.files.iter().map(|file| file.bytes).sum::<u64>();
        if needed > room && !self.layout.files.iter().any(is_begun) {
            return Err(Unavailable::Space(needed - room));
        }
        Ok(())
    }

    /// Adds the files to an `assembly` of the `written` blobs, and the parts of [`Self::stock`] after those.
    pub fn extend(&self, assembly: &mut Assembly, written: &[BlobId]) {
        let first_file = assembly.files.len();
        let shifted =
            |runs: Vec<Run>| Vec::from_iter(runs.into_iter().map(|run| Run { file: first_file + run.file, ..run }));
        for (runs, blob) in assembly.runs.iter_mut().zip(written) {
            runs.extend(shifted(self.layout.runs_of(blob)));
        }
        // The first part is the frame, which fills the gaps between the other blobs' bytes.
        let frame_header_bytes = self.headers[0].len() as u64;
        assembly.runs.push(shifted(self.layout.gaps(frame_header_bytes)));
        for part in &self.stock.manifest.trunk[1..] {
            assembly.runs.push(shifted(self.layout.runs_of(&part.slices.exact.id)));
        }
        for file in &self.layout.files {
            assembly.files.push(WeightFile { name: file.name.clone(), header: Vec::new(), bytes: file.bytes });
        }
    }

    /// Checks the written files against their published hashes, which no check of the frame has covered so far.
    /// Deletes those that differ, and describes the first fault.
    pub async fn verify(&self, dir: &Path) -> Option<String> {
        let mut fault = None;
        for file in &self.layout.files {
            let Some(published) = file.sha256.clone() else { continue };
            let path = dir.join(&file.name);
            fault = fault.or(run_blocking(move || verify_file(&path, &published)).await);
        }
        fault
    }
}

fn verify_file(path: &Path, published: &str) -> Option<String> {
    let deleted = match sha256(path) {
        Ok(found) if found == published => return None,
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    Some(match deleted {
        Ok(()) => format!(
            "{} did not match its published SHA-256, and was deleted; remove the model and pull it again",
            path.display()
        ),
        Err(error) => explain(path, &error).to_string(),
    })
}

fn sha256(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hasher = ring::digest::Context::new(&ring::digest::SHA256);
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(data_encoding::HEXLOWER.encode(hasher.finish().as_ref())),
            bytes => hasher.update(&buffer[..bytes]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_differs_from_its_published_hash_is_deleted() {
        let published = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.gguf");
        fs::write(&path, "abc").unwrap();
        assert_eq!(verify_file(&path, published), None);
        fs::write(&path, "abd").unwrap();
        assert!(verify_file(&path, published).unwrap().contains("SHA-256") && !path.exists());
    }
}
