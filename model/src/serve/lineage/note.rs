//! The stored list of keys, by which the pages of earlier plans are found after a restart. Nothing in it depends on
//! tokens.
//!
//! ```text
//! note  := entry*, the newest first
//! entry := first layer u16 LE, layer count u16 LE, one mark per layer
//! ```

use std::ops::Range;

use super::mark::{Mark, key_of, take};

/// The oldest entries are dropped at this size, which holds 239 entries of 60 layers.
const BYTES_MAX: usize = 1 << 20;

/// The first layer and the marks of each entry, up to the first truncated one.
fn entries(mut note: &[u8]) -> impl Iterator<Item = (usize, Vec<Mark>)> {
    std::iter::from_fn(move || {
        let (first, count) = (u16::from_le_bytes(take(&mut note)?), u16::from_le_bytes(take(&mut note)?));
        Some((usize::from(first), (0..count).map(|_| Mark::decode(&mut note)).collect::<Option<Vec<_>>>()?))
    })
}

/// The marks of `layers` from each entry that has them all.
pub(super) fn covering(note: &[u8], layers: Range<usize>) -> impl Iterator<Item = Vec<Mark>> {
    entries(note).filter_map(move |(first, marks)| {
        Some(marks.get(layers.start.checked_sub(first)?..)?.get(..layers.len())?.to_vec())
    })
}

/// `note` with the `marks` of the layers from `first` on, or `None` if it has them already.
pub(super) fn with(note: &[u8], first: usize, marks: &[Mark]) -> Option<Vec<u8>> {
    if entries(note).any(|(_, known)| known == marks) {
        return None;
    }
    let (mut bytes, key) = (Vec::new(), key_of(marks));
    let others = entries(note).filter(|(_, known)| key_of(known) != key);
    for (first, marks) in [(first, marks.to_vec())].into_iter().chain(others) {
        let whole = bytes.len();
        bytes.extend((first as u16).to_le_bytes());
        bytes.extend((marks.len() as u16).to_le_bytes());
        marks.iter().for_each(|mark| mark.encode(&mut bytes));
        if bytes.len() > BYTES_MAX {
            bytes.truncate(whole);
            break;
        }
    }
    Some(bytes)
}
