//! Hashes a copy of the bundled model for an importer and one peer, without a mesh.

use std::fs;
use std::path::Path;

use coel_store::Blobs;
use coel_weights::parts::parts;

use super::*;
use crate::import::cut::{Cut, CutError};

fn fixture() -> Checkpoint {
    Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture")).unwrap()
}

/// The peer needs the parts from `first` on, and the importer the others.
fn split(parts: &[Part], first: usize, preload: &Preload) -> (Ahead, UnboundedReceiver<Vec<BlobEntry>>) {
    let (own, needs) = (0..parts.len()).map(|index| (index < first, index >= first)).unzip();
    let (lists, queued) = unbounded_channel();
    let peers = vec![Peer { needs, lists, announced: Mutex::default() }];
    (Ahead { own, peers, preload: preload.clone(), ..Ahead::default() }, queued)
}

#[test]
fn nodes_take_turns_in_proportion_to_their_parts() {
    let mut part = parts(&fixture()).pop().unwrap();
    part.tensors.truncate(1);
    part.tensors[0].bytes = TURN_BYTES;
    let (parts, mut order) = (vec![part; 6], [0, 1, 2, 3, 4, 5]);
    split(&parts, 4, &Preload::default()).0.sort(&parts, &mut order);
    assert_eq!(order, [4, 0, 1, 5, 2, 3]);
}

#[test]
fn parts_come_from_memory_if_it_suffices_and_otherwise_from_the_file() {
    for (limit_bytes, is_kept) in [(u64::MAX, true), (0, false)] {
        let (data, checkpoint) = (tempfile::tempdir().unwrap(), fixture());
        let blobs = Blobs::open(data.path()).unwrap();
        let (cut, preload) = (Cut::new(&checkpoint, &blobs).unwrap(), Preload::of(&blobs));
        let ((ahead, mut lists), _guard) = (split(cut.parts(), 80, preload), preload.enable());
        preload.set_limit(limit_bytes);
        let mut fetched = Vec::new();
        let hashed = std::thread::scope(|scope| {
            scope.spawn(|| {
                for blob in std::iter::from_fn(|| lists.blocking_recv().filter(|list| !list.is_empty())).flatten() {
                    let chunk =
                        if is_kept { preload.take_chunk(blob.id, 0) } else { blobs.read_chunk(&blob.id, 0).ok() };
                    fetched.push(BlobId::of(&chunk.unwrap()));
                }
            });
            cut.run(&ahead, &mut |_, _, _| (), &|| false).unwrap()
        });
        let ids = Vec::from_iter(hashed.iter().map(|slices| slices.exact.id));
        assert_eq!(fetched, ids[80..]);
        for id in &ids[..80] {
            assert_eq!(preload.take(id).map(|kept| BlobId::of(kept.as_slice())), is_kept.then_some(*id));
        }
        assert_eq!(preload.bytes(), 0);
    }
}

#[test]
fn nothing_is_kept_once_the_peers_are_too_slow() {
    let data = tempfile::tempdir().unwrap();
    let checkpoint = fixture();
    let blobs = Blobs::open(data.path()).unwrap();
    let cut = Cut::new(&checkpoint, &blobs).unwrap();
    let preload = Preload::of(&blobs);
    let _guard = preload.enable();
    preload.set_limit(u64::MAX);
    let now = Instant::now();
    let mut pace = Pace::new(true, now);
    pace.wait(Duration::from_secs(60), now);
    let (ahead, _lists) = split(cut.parts(), 80, preload);
    let ahead = Ahead { pace: Mutex::new(pace), ..ahead };
    cut.run(&ahead, &mut |_, _, _| (), &|| false).unwrap();
    assert_eq!(preload.bytes(), 0);
}

#[test]
fn a_file_that_changes_while_it_is_hashed_leaves_no_copy() {
    let (data, checkpoint) = (tempfile::tempdir().unwrap(), fixture());
    let (blobs, paths) = (Blobs::open(data.path()).unwrap(), [data.path().join("weights")]);
    fs::copy(&checkpoint.weight_files()[0], &paths[0]).unwrap();
    let (cut, preload) = (Cut::of_files(&paths, parts(&checkpoint), &blobs).unwrap(), Preload::of(&blobs));
    let ((ahead, mut lists), guard) = (split(cut.parts(), 80, preload), preload.enable());
    preload.set_limit(u64::MAX);
    let error = cut.run(&ahead, &mut |_, _, _| fs::write(&paths[0], "other").unwrap(), &|| false).unwrap_err();
    assert!(matches!(error, CutError::Source(_)), "{error}");
    let announced = lists.try_recv().unwrap()[0].id;
    assert!(blobs.list().unwrap().is_empty() && preload.take_chunk(announced, 0).is_none());
    drop(guard);
    assert_eq!(preload.bytes(), 0);
}
