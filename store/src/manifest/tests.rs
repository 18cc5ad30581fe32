//! The encoding is pinned, and invalid manifests are rejected with a specific error.

use super::*;
use proptest::prelude::*;

fn sample() -> Manifest {
    let blob = |text: &str| BlobEntry::of(text.as_bytes());
    Manifest {
        format: FORMAT,
        architecture: "Qwen2MoeForCausalLM".into(),
        files: vec![
            FileEntry { name: "config.json".into(), blob: blob("{}") },
            FileEntry { name: "tokenizer.json".into(), blob: blob("tokens") },
        ],
        trunk: vec![PartEntry { name: "embeddings".into(), slices: Slices::exact_only(blob("trunk")) }],
        experts: BTreeMap::from([
            (ExpertId::new(0, 0), Slices::exact_only(blob("first"))),
            (ExpertId::new(0, 1), Slices { exact: blob("second!"), base: Some(blob("2nd")), refine: Some(blob("!")) }),
        ]),
    }
}

#[test]
fn the_encoding_is_pinned() {
    let (bytes, id) = sample().encode().unwrap();
    assert_eq!(bytes.len(), 803);
    assert_eq!(id.to_string(), "02915c618bd544557368c58f02f14f609204f61719b069952afa95a753ac3978");
    assert_eq!(Manifest::decode(&bytes), Ok(sample()));
    assert_eq!(Manifest::decode_as(&bytes, id), Ok(sample()));
    let other = ModelId([0; 32]);
    assert_eq!(Manifest::decode_as(&bytes, other), Err(ManifestError::OtherModel { wanted: other, got: id }));
}

#[test]
fn sizes_add_up() {
    let manifest = sample();
    let trunk = Precision::ALL.map(|precision| manifest.trunk_bytes(precision));
    assert_eq!(trunk, [5; 3], "no part of the trunk has slices");
    assert_eq!(Precision::ALL.map(|precision| manifest.experts_bytes(precision)), [5 + 3, 5 + 4, 5 + 7]);
    assert_eq!(manifest.total_bytes(), 2 + 6 + 5 + 5 + 7 + 3 + 1);
    let slices = &manifest.experts[&ExpertId::new(0, 1)];
    assert_eq!(Precision::ALL.map(|precision| slices.bytes(precision)), [Some(3), Some(4), Some(7)]);
    for (slice, _) in slices.at(Precision::Q8).unwrap() {
        assert!(slice.is_part_of(Precision::Q8) && !slice.is_part_of(Precision::Exact));
        assert_eq!(slice.is_part_of(Precision::Q4), slice == Slice::Base, "Q4 needs only the base slice");
    }
    let whole = |precision| slices.at(precision).unwrap().iter().map(|(_, blob)| blob.bytes).collect::<Vec<_>>();
    assert_eq!((whole(Precision::Q8), whole(Precision::Exact)), (vec![3, 1], vec![7]));
    assert_eq!(manifest.file("config.json").map(|blob| blob.bytes), Some(2));
    let id = BlobId::of(b"second!");
    assert_eq!(manifest.blob(&id).map(|blob| blob.id), Some(id));
}

#[test]
fn hashing_does_not_depend_on_how_the_content_arrives() {
    let content: Vec<u8> = (0..2 * CHUNK_BYTES + 12_345).map(|i| (i % 251) as u8).collect();
    let whole = BlobEntry::of(&content);
    let mut hasher = BlobHasher::new();
    for piece in content.chunks(99_991) {
        hasher.update(piece);
    }
    assert_eq!(hasher.finish(), whole);
    assert_eq!(whole.id, BlobId::of(&content));
    assert_eq!(whole.chunks.len(), 3);
    assert_eq!(whole.chunk_bytes(2), Some(12_345));
    assert_eq!(whole.chunk_bytes(3), None);
    assert!(whole.chunk_matches(1, &content[CHUNK_BYTES..2 * CHUNK_BYTES]));
    assert!(!whole.chunk_matches(0, &content[1..=CHUNK_BYTES]));
    whole.check().unwrap();
    let exact = BlobEntry::of(&content[..CHUNK_BYTES]);
    assert_eq!((exact.chunks.len(), exact.chunk_bytes(0), exact.chunk_bytes(1)), (1, Some(CHUNK_BYTES), None));
    exact.check().unwrap();
    let empty = BlobEntry::of(&[]);
    assert_eq!((empty.chunks.len(), empty.bytes), (0, 0));
    empty.check().unwrap();
}

/// Applies `change` to the sample manifest and returns the resulting validation error.
#[track_caller]
fn refused(change: impl FnOnce(&mut Manifest)) -> String {
    let mut manifest = sample();
    change(&mut manifest);
    let message = manifest.check().unwrap_err().to_string();
    let bytes = cbor::to_vec(&manifest).unwrap();
    assert_eq!(Manifest::decode(&bytes).unwrap_err().to_string(), message);
    message
}

#[test]
fn invalid_manifests_give_specific_errors() {
    assert!(refused(|m| m.format = 7).contains("format 7"));
    for name in ["../config.json", "a/b", "a\\b", "..", "", "nul\0"] {
        assert!(refused(|m| m.files[0].name = name.into()).contains("not a valid file name"), "{name}");
    }
    assert!(refused(|m| m.files[1].name = "config.json".into()).contains("listed twice"));
    assert!(refused(|m| m.trunk[0].slices.exact.bytes = 2 << 20).contains("2 chunks, but 1 hashes"));
    assert!(refused(|m| m.trunk[0].slices.exact.bytes = u64::MAX).contains("more than"));
    assert!(refused(|m| m.trunk[0].slices.exact.chunks.clear()).contains("1 chunks, but 0 hashes"));
    assert!(refused(|m| m.trunk[0].slices.exact.id = BlobId([1; 32])).contains("combine to"));
    let torn = |m: &mut Manifest| m.experts.get_mut(&ExpertId::new(0, 1)).unwrap().refine = None;
    assert!(refused(torn).contains("but not both"));
    assert!(refused(|m| m.architecture = "x".repeat(300)).contains("not a valid architecture name"));
}

#[test]
fn a_non_canonical_encoding_is_refused() {
    let (bytes, _) = sample().encode().unwrap();
    // Encode the first field's value, 4, in two bytes instead of one.
    let at = bytes.windows(7).position(|w| w == b"format\x04").unwrap() + 6;
    let mut longer = bytes.clone();
    longer.splice(at..=at, [0x18, 0x04]);
    let message = Manifest::decode(&longer).unwrap_err().to_string();
    assert!(message.contains("canonical"), "{message}");
    let mut trailing = bytes;
    trailing.push(0);
    assert!(Manifest::decode(&trailing).is_err());
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(Manifest::decode(&bytes).is_err());
    }

    #[test]
    fn a_damaged_manifest_is_refused_or_has_another_id(at in any::<prop::sample::Index>(), flip in 1u8..) {
        let (mut bytes, id) = sample().encode().unwrap();
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        prop_assert!(Manifest::decode_as(&bytes, id).is_err());
        if let Ok(manifest) = Manifest::decode(&bytes) {
            prop_assert_ne!(manifest, sample());
        }
    }
}

/// The entry that format 3 has for `content`.
pub(crate) fn format_3_entry(content: &[u8]) -> BlobEntry {
    let chunks = content.chunks(CHUNK_BYTES).map(|chunk| *blake3::hash(chunk).as_bytes()).collect();
    BlobEntry { chunks, ..BlobEntry::of(content) }
}

#[test]
fn format_3_keeps_its_id_and_verifies_chunks() {
    let content: Vec<u8> = (0..2 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
    let with = |format, blob| {
        let mut manifest = Manifest { format, ..sample() };
        manifest.trunk[0].slices.exact = blob;
        manifest
    };
    let (old, new) = (with(3, format_3_entry(&content)), with(FORMAT, BlobEntry::of(&content)));
    let (bytes, id) = old.encode().unwrap();
    assert_eq!(Manifest::decode_as(&bytes, id).as_ref(), Ok(&old));
    let entry = &old.trunk[0].slices.exact;
    for (index, chunk) in (0..).zip(content.chunks(CHUNK_BYTES)) {
        assert!(entry.chunk_matches(index, chunk));
        assert!(!entry.chunk_matches(index, &vec![1; chunk.len()]));
    }
    assert!(old.same_content(&new) && !old.same_content(&sample()));
    assert!(with(FORMAT, entry.clone()).check().is_err(), "format 4 requires subtree values");
    assert_eq!(with(2, entry.clone()).check(), Err(ManifestError::Format(2)));
}
