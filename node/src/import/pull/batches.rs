//! Decides which parts a node downloads next, and how much it has in flight. Pure.

use std::cmp::Reverse;

use coel_weights::parts::Part;

/// Concurrent batches per node: enough to fill its link while some wait for a response or for the disk. The cloud
/// client allows eight requests, which leaves two for the checks.
pub(super) const LANES: usize = 6;
/// Maximum parts per batch. Each part in flight has two open files and a write buffer.
pub(super) const BATCH_PARTS_MAX: usize = 16;
/// Bytes in flight per node.
pub(super) const WINDOW_BYTES: u64 = 192 << 20;

/// Sorts parts in file order, so that neighbors share requests and the file can be hashed as it arrives. A part is
/// located by its largest tensor, since a file may store norms and scales elsewhere.
pub(super) fn position(part: &Part) -> Option<(usize, u64)> {
    part.tensors.iter().min_by_key(|tensor| Reverse(tensor.bytes)).map(|tensor| (tensor.file, tensor.offset))
}

/// Whether a node with these batches in flight starts another. Few large parts are downloaded at once, because the file
/// is hashed sequentially and an incomplete part blocks the hashing.
pub(super) fn may_start(batches: usize, bytes: u64) -> bool {
    batches < 2 || bytes < WINDOW_BYTES
}

/// The size of a batch. An interruption loses the data in flight, so that is capped at an eighth of the model. Batches
/// shrink near the end, so that a slow node does not hold up the others.
pub(super) fn batch_bytes(total_bytes: u64, open_bytes: u64, nodes: usize) -> u64 {
    let in_flight_bytes = open_bytes.clamp(total_bytes / 32, total_bytes / 8);
    let node_bytes = (in_flight_bytes / nodes.max(1) as u64).min(WINDOW_BYTES);
    node_bytes / LANES as u64
}

/// Scales a batch's size by the number of batches already `running`, so that batches which start together end at
/// different times. Equal batches would all wait for a response or for the disk at once, and leave the link idle.
pub(super) fn staggered(bytes: u64, running: usize) -> u64 {
    bytes * (running as u64 + 2) / (LANES as u64 + 1)
}

/// Forms a batch from the leading `candidates`. Only a batch of one part may exceed `wanted_bytes`, and none may exceed
/// `room_bytes`.
pub(super) fn take(
    candidates: impl Iterator<Item = usize>,
    sizes: &[u64],
    wanted_bytes: u64,
    room_bytes: u64,
) -> Vec<usize> {
    let mut bytes = 0;
    let fits = |index: &usize| {
        let is_first = bytes == 0;
        bytes += sizes[*index];
        bytes <= room_bytes && (is_first || bytes <= wanted_bytes)
    };
    candidates.take_while(fits).take(BATCH_PARTS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_bounded_by_bytes_parts_and_room() {
        let sizes = [&[100][..], &[2; 40]].concat();
        assert_eq!(take(0..41, &sizes, 7, 1000), [0]);
        assert_eq!(take(1..41, &sizes, 7, 1000), [1, 2, 3]);
        assert_eq!(take(1..41, &sizes, 7, 5), [1, 2]);
        assert_eq!(take(1..41, &sizes, 1000, 1000).len(), BATCH_PARTS_MAX);
        assert!(take(0..41, &sizes, 1000, 99).is_empty());
    }

    #[test]
    fn batches_that_start_together_differ_in_size() {
        assert!((0..LANES).map(|running| staggered(70, running)).eq([20, 30, 40, 50, 60, 70]));
    }

    #[test]
    fn batches_shrink_for_a_small_model_and_near_the_end() {
        let mib = |total: u64, open: u64, nodes| batch_bytes(total << 20, open << 20, nodes) >> 20;
        assert_eq!([mib(20_000, 20_000, 3), mib(960, 960, 1), mib(960, 960, 2), mib(960, 1, 1)], [32, 20, 10, 5]);
    }
}
