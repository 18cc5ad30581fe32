//! Hashes and slices the bundled model, including interrupted runs and corrupt weights.

use std::collections::BTreeSet;
use std::path::Path;
use std::{assert_matches, fs};

use coel_store::Precision;
use coel_weights::memory::WeightBytes;
use coel_weights::slices::PartBlobs;
use coel_weights::tensors::Tensors;
use serde_json::Value;

use super::*;
use crate::catalog::progress::Phase;
use crate::import::ImportError;
use crate::import::registration::{adopt_slices, describe};
use crate::import::slices::{announce, check_room, complete, resume};
use crate::import::workspace::{Loan, WorkError, Workspace};

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture")
}

/// A copy of the bundled model, with the header and data of its safetensors file modified by `change`.
fn modified_fixture(change: impl FnOnce(&mut serde_json::Map<String, Value>, &mut Vec<u8>)) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in ["config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"] {
        fs::copy(fixture().join(file), dir.path().join(file)).unwrap();
    }
    let bytes = fs::read(fixture().join("model.safetensors")).unwrap();
    let (length, rest) = bytes.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let (mut header, mut data) = (serde_json::from_slice(header).unwrap(), data.to_vec());
    change(&mut header, &mut data);
    let header = serde_json::to_vec(&header).unwrap();
    let whole = [(header.len() as u64).to_le_bytes().as_slice(), &header, &data].concat();
    fs::write(dir.path().join("model.safetensors"), whole).unwrap();
    dir
}

/// The offset of a tensor's data.
fn start(header: &serde_json::Map<String, Value>, tensor: &str) -> usize {
    header[tensor]["data_offsets"][0].as_u64().unwrap() as usize
}

/// A workspace that has every exact blob, and stops the work after this many pauses.
struct LocalWorkspace<'a>(&'a Blobs, usize);

impl Workspace for LocalWorkspace<'_> {
    fn blobs(&self) -> &Blobs {
        self.0
    }

    fn obtain(&mut self, _: &PartKind, _: &BlobEntry) -> Result<Option<Loan>, WorkError> {
        Ok(None)
    }

    fn pause(&mut self) -> Result<(), WorkError> {
        self.1 = self.1.checked_sub(1).ok_or(WorkError::Stopped)?;
        Ok(())
    }

    fn report(&mut self, _: &Phase, done: u64, total: u64) {
        assert!(done <= total);
    }
}

fn hashed(checkpoint: &Checkpoint, blobs: &Blobs) -> Result<Manifest, CutError> {
    let cut = Cut::new(checkpoint, blobs)?;
    Ok(manifest(&cut.parts, &cut.run(&Ahead::default(), &mut |_, done, total| assert!(done <= total), &|| false)?))
}

fn run(dir: &Path, data: &Path, stop_after: Option<usize>) -> Result<(Vec<Part>, Vec<Slices>), ImportError> {
    let (blobs, checkpoint) = (Blobs::open(data).unwrap(), Checkpoint::open(dir).unwrap());
    let mut manifest = hashed(&checkpoint, &blobs)?;
    let parts = parts(&checkpoint);
    let announced = announce(checkpoint.spec(), &parts);
    resume(&blobs, &mut manifest, &announced);
    complete(&mut LocalWorkspace(&blobs, stop_after.unwrap_or(usize::MAX)), &mut manifest, &announced, true)?;
    let slices: Vec<_> = parts.iter().map(|part| slices_in(&manifest, &part.kind).unwrap().clone()).collect();
    // Each entry matches the hash of its content, whether the blob is a file or a reference into the checkpoint.
    for entry in slices.iter().take(2).chain(slices.last()).flat_map(Slices::blobs) {
        let content = blobs.read_verified(entry).unwrap();
        assert_eq!(BlobEntry::of(&content), *entry);
    }
    Ok((parts, slices))
}

#[test]
fn every_part_has_three_blobs_that_hold_the_same_weights() {
    let data = tempfile::tempdir().unwrap();
    let (parts, slices) = run(&fixture(), data.path(), None).unwrap();
    assert_eq!((parts.len(), slices.len()), (1 + 6 + 1 + 144, 152));
    let blobs = Blobs::open(data.path()).unwrap();
    for (part, slices) in parts.iter().zip(&slices).step_by(29) {
        let read = |precision| {
            let entries = slices.at(precision).unwrap().into_iter();
            let mut read = entries.map(|(_, entry)| WeightBytes::from(blobs.read_verified(entry).unwrap()));
            let blobs = PartBlobs { main: read.next().unwrap(), refine: read.next() };
            Tensors::parse_part(blobs, &part.kind.to_string()).unwrap()
        };
        let names = |tensors: &Tensors| tensors.iter().map(|(name, _)| name.to_owned()).collect::<BTreeSet<_>>();
        let [q4, q8, exact] = Precision::ALL.map(read);
        assert_eq!((names(&q4), names(&q8)), (names(&exact), names(&exact)), "{}", part.kind);
        assert_eq!(exact.data_bytes(), part.data_bytes());
        assert!(q4.data_bytes() < q8.data_bytes() && q8.data_bytes() < exact.data_bytes(), "{}", part.kind);
    }
}

#[test]
fn interrupted_import_resumes() {
    let data = tempfile::tempdir().unwrap();
    let stopped = run(&fixture(), data.path(), Some(70));
    assert_matches!(stopped, Err(ImportError::Work(WorkError::Stopped)));
    // Two full batches of 32 parts were committed, and the partial third was not.
    let kept: BTreeSet<_> = files(data.path());
    assert_eq!(kept.len(), 2 * 64);
    assert_eq!(fs::read_dir(data.path().join("partial")).unwrap().count(), 0, "nothing half-finished is left");
    let times = |names: &BTreeSet<PathBuf>| {
        names.iter().map(|name| fs::metadata(name).unwrap().modified().unwrap()).collect::<Vec<_>>()
    };
    let before = times(&kept);
    let (_, resumed) = run(&fixture(), data.path(), None).unwrap();
    assert_eq!(times(&kept), before, "what was kept is not written again");
    let fresh = tempfile::tempdir().unwrap();
    assert_eq!(run(&fixture(), fresh.path(), None).unwrap().1, resumed);
}

/// The files in the blob store.
fn files(data: &Path) -> BTreeSet<PathBuf> {
    let folders = fs::read_dir(data.join("blobs")).unwrap().map(|folder| folder.unwrap().path());
    folders.flat_map(|folder| fs::read_dir(folder).unwrap().map(|file| file.unwrap().path())).collect()
}

#[test]
fn changed_checkpoint_is_hashed_again() {
    let dir = modified_fixture(|_, _| ());
    let data = tempfile::tempdir().unwrap();
    let (_, before) = run(dir.path(), data.path(), None).unwrap();
    let weights = dir.path().join("model.safetensors");
    let mut bytes = fs::read(&weights).unwrap();
    let end = bytes.len();
    bytes[end - 2] ^= 1;
    fs::write(&weights, bytes).unwrap();
    let (_, after) = run(dir.path(), data.path(), None).unwrap();
    assert_eq!(before.iter().zip(&after).filter(|(before, after)| before != after).count(), 1);
}

#[cfg(unix)]
#[test]
fn an_overwrite_that_keeps_size_and_modification_time_fails_the_import() {
    use coel_os::file::FileExt;

    let (dir, data) = (modified_fixture(|_, _| ()), tempfile::tempdir().unwrap());
    let (blobs, checkpoint) = (Blobs::open(data.path()).unwrap(), Checkpoint::open(dir.path()).unwrap());
    let path = dir.path().join("model.safetensors");
    let file = fs::File::options().write(true).open(&path).unwrap();
    let (before, version) = (file.metadata().unwrap(), FileVersion::of(&path));
    let overwrite = || {
        // The change time advances in ticks.
        while FileVersion::of(&path) == version {
            file.write_all_at(&[1], before.len() - 2).unwrap();
            file.set_modified(before.modified().unwrap()).unwrap();
        }
    };
    let cut = Cut::new(&checkpoint, &blobs).unwrap();
    let hashed = cut.run(&Ahead::default(), &mut |_, _, _| overwrite(), &|| false);
    assert_matches!(hashed, Err(CutError::Source(SourceError::Changed { .. })));
}

#[test]
fn non_finite_weights_are_rejected_with_the_tensor_name() {
    const EXPERT: &str = "model.layers.3.mlp.experts.7.up_proj.weight";
    const NORM: &str = "model.layers.2.input_layernorm.weight";
    for tensor in [EXPERT, NORM] {
        let dir = modified_fixture(|header, data| data[start(header, tensor)..][..2].copy_from_slice(&[0x80, 0x7f]));
        let data = tempfile::tempdir().unwrap();
        let error = run(dir.path(), data.path(), None).unwrap_err().to_string();
        assert!(error.contains(tensor) && error.contains("not a finite number"), "{error}");
    }
}

#[test]
fn out_of_range_weights_get_no_slices() {
    const EXPERT: &str = "model.layers.5.mlp.experts.23.down_proj.weight";
    // 2^100 in BF16.
    let dir = modified_fixture(|header, data| data[start(header, EXPERT)..][..2].copy_from_slice(&[0x80, 0x71]));
    let data = tempfile::tempdir().unwrap();
    let (_, slices) = run(dir.path(), data.path(), None).unwrap();
    let without = slices.iter().filter(|slices| slices.base.is_none()).count();
    assert_eq!((without, slices.last().unwrap().base.is_none()), (1, true));

    // Add an infinity in the next group of the same row. It must be reported even though slicing stops at the
    // out-of-range value.
    let dir = modified_fixture(|header, data| {
        let at = start(header, EXPERT);
        data[at..][..2].copy_from_slice(&[0x80, 0x71]);
        data[at + 2 * 40..][..2].copy_from_slice(&[0x80, 0x7f]);
    });
    let data = tempfile::tempdir().unwrap();
    let error = run(dir.path(), data.path(), None).unwrap_err().to_string();
    assert!(error.contains(EXPERT) && error.contains("row 0, column 40: not a finite number"), "{error}");
}

#[test]
fn disk_full_error_gives_sizes() {
    let data = tempfile::tempdir().unwrap();
    let text = check_room(&Blobs::open(data.path()).unwrap(), data.path(), 1 << 60).unwrap_err().to_string();
    for part in ["B is free", "B is missing", "import again", data.path().to_str().unwrap()] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn weights_that_changed_after_hashing_give_no_slices() {
    let (dir, data) = (modified_fixture(|_, _| ()), tempfile::tempdir().unwrap());
    let (blobs, checkpoint) = (Blobs::open(data.path()).unwrap(), Checkpoint::open(dir.path()).unwrap());
    let (mut manifest, parts) = (hashed(&checkpoint, &blobs).unwrap(), parts(&checkpoint));
    let file = fs::File::options().write(true).open(dir.path().join("model.safetensors")).unwrap();
    coel_os::file::FileExt::write_all_at(&file, &[1, 2], parts[0].tensors[0].offset).unwrap();
    let made =
        complete(&mut LocalWorkspace(&blobs, usize::MAX), &mut manifest, &announce(checkpoint.spec(), &parts), true);
    assert!(made.is_err_and(|why| why.to_string().contains("model.safetensors")) && files(data.path()).is_empty());
}

fn manifest(parts: &[Part], slices: &[Slices]) -> Manifest {
    describe("Test", &Default::default(), parts, slices.to_vec())
}

#[test]
fn another_model_is_detected_by_its_first_chunks() {
    let data = tempfile::tempdir().unwrap();
    let (parts, slices) = run(&fixture(), data.path(), None).unwrap();
    let manifest = manifest(&parts, &slices);
    let empty = tempfile::tempdir().unwrap();
    let blobs = Blobs::open(empty.path()).unwrap();
    let could_be = |dir: &Path, manifest: &Manifest| {
        let checkpoint = Checkpoint::open(dir).unwrap();
        Cut::new(&checkpoint, &blobs).unwrap().could_be(manifest).unwrap()
    };
    assert!(could_be(&fixture(), &manifest));
    const NORM: &str = "model.layers.2.input_layernorm.weight";
    let other = modified_fixture(|header, data| data[start(header, NORM)] ^= 1);
    assert!(!could_be(other.path(), &manifest));
    let mut fewer = manifest.clone();
    fewer.experts.pop_last();
    assert!(!could_be(&fixture(), &fewer));
    let mut longer = manifest;
    longer.experts.first_entry().unwrap().get_mut().exact.bytes += 1;
    assert!(!could_be(&fixture(), &longer));
    assert_eq!(files(empty.path()).len(), 0);
}

#[test]
fn slices_that_were_fetched_are_not_made_again() {
    let data = tempfile::tempdir().unwrap();
    let (parts, slices) = run(&fixture(), data.path(), None).unwrap();
    let (manifest, from) = (manifest(&parts, &slices), Blobs::open(data.path()).unwrap());
    // All slices except the last part's came from peers, and the budget just fits all of them.
    let node = tempfile::tempdir().unwrap();
    let sliced = |slices: &Slices| [slices.base.clone().unwrap(), slices.refine.clone().unwrap()];
    let bytes = slices.iter().flat_map(sliced).map(|entry| entry.bytes).sum::<u64>();
    let blobs = Blobs::open_within(node.path(), Some(bytes)).unwrap();
    for entry in slices[..parts.len() - 1].iter().flat_map(sliced) {
        blobs.put(&from.read_verified(&entry).unwrap()).unwrap();
    }
    let checkpoint = Checkpoint::open(&fixture()).unwrap();
    let (source, announced) = (hashed(&checkpoint, &blobs).unwrap(), announce(checkpoint.spec(), &parts));
    let mut made = source.clone();
    assert_eq!(resume(&blobs, &mut made, &announced), bytes, "the headers give the lengths of the slices");
    assert!(check_room(&blobs, node.path(), bytes).unwrap_err().to_string().contains("--disk"));
    for may_store in [false, true] {
        made.clone_from(&source);
        adopt_slices(&blobs, &mut made, &announced, &manifest);
        complete(&mut LocalWorkspace(&blobs, usize::MAX), &mut made, &announced, may_store).unwrap();
        assert_eq!((&made, blobs.usage().used_bytes == bytes), (&manifest, may_store));
    }

    // Slices of other weights are not adopted.
    let (mut other, mut made) = (manifest, source.clone());
    other.slices_mut().for_each(|slices| slices.exact = BlobEntry::of(b"other weights"));
    adopt_slices(&blobs, &mut made, &announced, &other);
    assert_eq!(made, source);
}
