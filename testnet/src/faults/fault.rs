//! Fault injection into a private copy of a checkpoint, or into any file.
//!
//! A fault flips a bit of one expert or deletes its bytes. It is applied after the import, like a disk failure, so the
//! bytes no longer match the hashes in the log. Only the copy is written to, and only that expert changes.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::ValueEnum;
use coel_os::file::FileExt;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::layout::ExpertId;
use coel_weights::parts::{Part, PartKind, TensorRange, parts};
use serde_json::{Map, json};

/// A fault in the importer's copy of the checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Flips one bit of one expert.
    FlipBit,
    /// Removes the file with one expert's bytes.
    MissingExpert,
}

/// The shard that holds only the expert to delete.
const LONE_SHARD: &str = "model-00002-of-00002.safetensors";
/// The shard with all other tensors.
const REST_SHARD: &str = "model-00001-of-00002.safetensors";
const INDEX: &str = "model.safetensors.index.json";
const COPY_BUFFER_BYTES: usize = 1 << 20;

/// Copies the checkpoint `from` to the new folder `to`. For [`Fault::MissingExpert`], the same tensors are split into
/// two shards, one of which holds only that expert.
///
/// # Errors
/// An invalid checkpoint, or an I/O error.
pub fn copy(from: &Path, to: &Path, fault: Option<Fault>) -> Result<()> {
    fs::create_dir(to).with_context(|| format!("cannot create {}", to.display()))?;
    let checkpoint = Checkpoint::open(from).with_context(|| format!("the model in {}", from.display()))?;
    if fault == Some(Fault::MissingExpert) {
        return copy_sharded(&checkpoint, to);
    }
    let weights = checkpoint.weight_files().iter().filter_map(|path| Some((path.file_name()?.into(), path.clone())));
    let files = checkpoint.files().into_iter().map(|(name, path)| (PathBuf::from(name), path));
    for (name, path) in weights.chain(files).chain([(INDEX.into(), checkpoint.dir().join(INDEX))]) {
        // An unsharded checkpoint has no index.
        if path.exists() {
            copy_file(&path, &to.join(name))?;
        }
    }
    Ok(())
}

fn copy_file(from: &Path, to: &Path) -> Result<()> {
    let copied = fs::create_dir_all(to.parent().unwrap_or(to)).and_then(|()| fs::copy(from, to));
    copied.map(drop).with_context(|| format!("cannot copy {}", from.display()))
}

/// The expert that faults target. The choice of the last expert is arbitrary.
pub(crate) fn victim(dir: &Path) -> Result<ExpertId> {
    let checkpoint = Checkpoint::open(dir).with_context(|| format!("the model in {}", dir.display()))?;
    let last = checkpoint.spec().experts().last();
    last.with_context(|| format!("the model in {} has no experts", dir.display()))
}

/// Applies `fault` to the copy in `dir`.
///
/// # Errors
/// An I/O error.
pub(crate) fn strike(fault: Fault, dir: &Path, victim: ExpertId) -> Result<()> {
    match fault {
        Fault::MissingExpert => {
            let path = dir.join(LONE_SHARD);
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
        }
        Fault::FlipBit => {
            let checkpoint = Checkpoint::open(dir)?;
            let part = parts(&checkpoint).into_iter().find(|part| part.expert() == Some(victim));
            let part = part.with_context(|| format!("the model has no {victim}"))?;
            let tensor = &part.tensors[0];
            let path = &checkpoint.weight_files()[tensor.file];
            flip_bit(path, tensor.offset + tensor.bytes / 2)
        }
    }
}

/// Flips a bit of the byte at `offset` in a file.
///
/// # Errors
/// An I/O error.
pub(crate) fn flip_bit(path: &Path, offset: u64) -> Result<()> {
    let flip = || {
        let file = File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[byte[0] ^ 1], offset)?;
        coel_os::durable::sync(&file)
    };
    flip().with_context(|| format!("cannot damage {}", path.display()))
}

/// The largest file below a folder, if there is any.
///
/// # Errors
/// An I/O error.
pub(crate) fn largest_file(folder: &Path) -> Result<Option<PathBuf>> {
    let mut folders = vec![folder.to_owned()];
    let mut largest = None;
    let mut largest_bytes = 0;
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("cannot read {}", folder.display()))? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                folders.push(entry.path());
            } else if metadata.len() > largest_bytes {
                largest_bytes = metadata.len();
                largest = Some(entry.path());
            }
        }
    }
    Ok(largest)
}

fn copy_sharded(checkpoint: &Checkpoint, to: &Path) -> Result<()> {
    for (name, path) in checkpoint.files() {
        copy_file(&path, &to.join(name))?;
    }
    for (name, content) in checkpoint.generated_files() {
        fs::write(to.join(name), content).with_context(|| format!("cannot write {name}"))?;
    }
    let victim = victim(checkpoint.dir())?;
    let (lone, rest): (Vec<_>, Vec<_>) = parts(checkpoint).into_iter().partition(|part| part.expert() == Some(victim));
    let mut map = Map::new();
    for (file, parts) in [(LONE_SHARD, lone), (REST_SHARD, rest)] {
        let tensors: Vec<_> = parts.into_iter().flat_map(|part| part.tensors).collect();
        map.extend(tensors.iter().map(|tensor| (tensor.name.clone(), json!(file))));
        write_shard(checkpoint, tensors, &to.join(file))?;
    }
    let index = json!({"metadata": {}, "weight_map": map});
    fs::write(to.join(INDEX), index.to_string()).with_context(|| format!("cannot write {INDEX}"))
}

/// Blobs are safetensors files, so a shard can be written as a [`Part`].
fn write_shard(checkpoint: &Checkpoint, tensors: Vec<TensorRange>, path: &Path) -> Result<()> {
    let part = Part { kind: PartKind::Trunk { name: "shard".into() }, tensors };
    let mut out = File::create_new(path).with_context(|| format!("cannot create {}", path.display()))?;
    out.write_all(&part.header())?;
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    for tensor in &part.tensors {
        let mut source = File::open(&checkpoint.weight_files()[tensor.file])?;
        source.seek(SeekFrom::Start(tensor.offset))?;
        let mut left = tensor.bytes as usize;
        while left > 0 {
            let piece = left.min(COPY_BUFFER_BYTES);
            source.read_exact(&mut buffer[..piece])?;
            out.write_all(&buffer[..piece])?;
            left -= piece;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixture() -> PathBuf {
        crate::bundled_model()
    }

    fn bytes_of(dir: &Path, part: &Part) -> Vec<u8> {
        let checkpoint = Checkpoint::open(dir).unwrap();
        let view = |tensor: &TensorRange| checkpoint.tensors().get(&tensor.name).unwrap().bytes.as_slice().to_vec();
        part.tensors.iter().flat_map(view).collect()
    }

    #[test]
    fn a_flipped_bit_changes_one_expert_of_the_copy() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("model");
        copy(&fixture(), &dir, Some(Fault::FlipBit)).unwrap();
        let victim = victim(&dir).unwrap();
        strike(Fault::FlipBit, &dir, victim).unwrap();
        let bits = |a: &[u8], b: &[u8]| a.iter().zip(b).map(|(a, b)| (a ^ b).count_ones()).sum::<u32>();
        for part in parts(&Checkpoint::open(&fixture()).unwrap()) {
            let changed = bits(&bytes_of(&fixture(), &part), &bytes_of(&dir, &part));
            assert_eq!(changed, u32::from(part.expert() == Some(victim)), "{:?}", part.kind);
        }
    }

    #[test]
    fn sharded_copy_has_the_same_blobs_and_needs_both_shards() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("model");
        copy(&fixture(), &dir, Some(Fault::MissingExpert)).unwrap();
        let (whole, cut) = (Checkpoint::open(&fixture()).unwrap(), Checkpoint::open(&dir).unwrap());
        for (a, b) in parts(&whole).iter().zip(parts(&cut)) {
            assert_eq!((&a.kind, a.header()), (&b.kind, b.header()));
            assert!(bytes_of(&fixture(), a) == bytes_of(&dir, &b), "{:?}", a.kind);
        }
        strike(Fault::MissingExpert, &dir, victim(&dir).unwrap()).unwrap();
        assert!(Checkpoint::open(&dir).is_err());
    }
}
