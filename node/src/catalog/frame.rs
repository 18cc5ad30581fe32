//! The frame of a model: a blob with the bytes of its original files that no other blob holds, such as GGUF headers and
//! padding, and with the positions of the other blobs in those files. Pure.
//!
//! The blob is the length of a [`Layout`] as 8 little-endian bytes, the layout in CBOR, and then its
//! [gaps](Layout::gaps). Invariant: a decoded layout names no path outside a folder, and no range outside its files.

use std::collections::{BTreeMap, BTreeSet};

use coel_model::tools::assembly::Run;
use coel_store::{BlobEntry, BlobId, cbor};
use coel_weights::parts::Part;
use serde::{Deserialize, Serialize};

/// A layout takes about 100 bytes per expert.
const LAYOUT_BYTES_MAX: usize = 64 << 20;
/// Far above any model, and low enough that sums of offsets cannot overflow.
const TOTAL_BYTES_MAX: u64 = 1 << 50;
pub(crate) const LENGTH_BYTES: usize = 8;

/// A file that a model was pulled or imported from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OriginalFile {
    /// A relative path with forward slashes.
    pub name: String,
    pub bytes: u64,
    /// The published hash, in hexadecimal.
    pub sha256: Option<String>,
}

/// The fields of a [`Run`], in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct StoredRun(u64, u64, usize, u64);

/// The original files, and the ranges of them that weight blobs hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    pub files: Vec<OriginalFile>,
    runs: BTreeMap<BlobId, Vec<StoredRun>>,
}

fn is_relative(name: &str) -> bool {
    let is_plain = |piece: &str| !matches!(piece, "" | "." | "..") && !coel_os::path::is_reserved(piece);
    name.split('/').all(is_plain) && !name.contains(|c: char| c.is_control() || matches!(c, '\\' | ':'))
}

impl Layout {
    /// Records that `blob` holds `part`, whose files are listed from `first_file` on. A blob of another length is
    /// ignored, which leaves the part's bytes to the gaps.
    pub fn place(&mut self, part: &Part, blob: &BlobEntry, first_file: usize) {
        let mut start = part.header().len() as u64;
        if start + part.data_bytes() != blob.bytes {
            return;
        }
        let runs = self.runs.entry(blob.id).or_default();
        for tensor in &part.tensors {
            runs.push(StoredRun(start, tensor.bytes, first_file + tensor.file, tensor.offset));
            start += tensor.bytes;
        }
    }

    pub fn blobs(&self) -> BTreeSet<BlobId> {
        self.runs.keys().copied().collect()
    }

    pub fn runs_of(&self, blob: &BlobId) -> Vec<Run> {
        let stored = self.runs.get(blob).into_iter().flatten();
        stored.map(|&StoredRun(start, bytes, file, offset)| Run { start, bytes, file, offset }).collect()
    }

    /// The ranges that no weight blob holds, as runs of a frame whose header ends at `start`.
    pub fn gaps(&self, mut start: u64) -> Vec<Run> {
        // The offset and length of each held range, by file. An empty range at the end of a file closes its last gap.
        let mut held: Vec<_> = self.files.iter().map(|file| vec![(file.bytes, 0)]).collect();
        for &StoredRun(_, bytes, file, offset) in self.runs.values().flatten() {
            held[file].push((offset, bytes));
        }
        let mut gaps = Vec::new();
        for (file, mut ranges) in held.into_iter().enumerate() {
            ranges.sort_unstable();
            let mut end = 0;
            for (offset, bytes) in ranges {
                if offset > end {
                    gaps.push(Run { start, bytes: offset - end, file, offset: end });
                    start += offset - end;
                }
                end = u64::max(end, offset + bytes);
            }
        }
        gaps
    }

    /// The frame's header.
    pub fn encode(&self) -> Vec<u8> {
        let encoded = cbor::to_vec(self).expect("plain data can be encoded");
        [&(encoded.len() as u64).to_le_bytes()[..], &encoded[..]].concat()
    }

    /// The length of the header that begins with `prefix`. The header of a weight blob has the same prefix.
    pub fn header_bytes(prefix: [u8; LENGTH_BYTES]) -> Option<usize> {
        let length = usize::try_from(u64::from_le_bytes(prefix)).ok()?;
        (length <= LAYOUT_BYTES_MAX).then(|| LENGTH_BYTES + length)
    }

    pub fn decode(header: &[u8]) -> Option<Self> {
        let layout: Self = cbor::from_slice(header.get(LENGTH_BYTES..)?, LAYOUT_BYTES_MAX).ok()?;
        let names: BTreeSet<_> = layout.files.iter().map(|file| file.name.as_str()).collect();
        let is_inside = |&StoredRun(start, bytes, file, offset): &StoredRun| {
            start <= TOTAL_BYTES_MAX
                && layout.files.get(file).is_some_and(|file| offset.saturating_add(bytes) <= file.bytes)
        };
        let is_valid = names.len() == layout.files.len()
            && names.into_iter().all(is_relative)
            && layout.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add) <= TOTAL_BYTES_MAX
            && layout.runs.values().flatten().all(is_inside);
        is_valid.then_some(layout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(name: &str, runs: &[StoredRun]) -> Layout {
        let files = [name, "other.gguf"].map(|name| OriginalFile { name: name.into(), bytes: 100, sha256: None });
        Layout { files: files.into(), runs: [(BlobId([1; 32]), runs.to_vec())].into() }
    }

    #[test]
    fn gaps_are_the_bytes_outside_all_runs_even_if_those_overlap() {
        let runs = [StoredRun(0, 30, 0, 60), StoredRun(30, 40, 0, 10), StoredRun(70, 5, 0, 20)];
        let gaps = layout("a.gguf", &runs).gaps(8);
        let gaps: Vec<_> = gaps.iter().map(|gap| (gap.start, gap.bytes, gap.file, gap.offset)).collect();
        assert_eq!(gaps, [(8, 10, 0, 0), (18, 10, 0, 50), (28, 10, 0, 90), (38, 100, 1, 0)]);
    }

    #[test]
    fn a_layout_stays_inside_its_folder_and_its_files() {
        let valid = layout("1_Pooling/config.json", &[StoredRun(64, 100, 1, 0)]);
        assert_eq!(Layout::decode(&valid.encode()), Some(valid));
        for name in ["../a", "/a", "", "C:a", "other.gguf"] {
            assert_eq!(Layout::decode(&layout(name, &[]).encode()), None, "{name}");
        }
        for run in [StoredRun(0, 1, 2, 0), StoredRun(0, u64::MAX, 0, 1)] {
            assert_eq!(Layout::decode(&layout("a", &[run]).encode()), None, "{run:?}");
        }
    }
}
