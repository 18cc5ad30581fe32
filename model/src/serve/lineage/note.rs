//! The stored list of keys, by which the pages of earlier plans are found after a restart or a move of layers. Nothing
//! in it depends on tokens.
//!
//! ```text
//! note  := entry*, the newest first
//! entry := first layer u16 LE, layer count u16 LE, the input's fingerprint, one fingerprint per layer
//! ```

use std::{collections::HashSet, ops::Range};

use super::fingerprint::{Fingerprint, key_of, take};

/// The maximum size of a note, beyond which the oldest entries are dropped. It holds 235 entries of 60 layers.
const BYTES_MAX: usize = 1 << 20;
/// The most keys that a note lists and an engine remembers. At the limit of 12 replans an hour, this covers the plans
/// and blends of most of a day. Pages under a forgotten key are found again only if their plan becomes current again.
pub(super) const KEYS_MAX: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) first: usize,
    /// The fingerprint of the input, followed by those of the layers from `first` on.
    pub(super) fingerprints: Vec<Fingerprint>,
}

/// The entries up to the first truncated one.
pub(super) fn decode(mut note: &[u8]) -> Vec<Entry> {
    let entries = std::iter::from_fn(|| {
        let first = u16::from_le_bytes(take(&mut note)?);
        let count = u16::from_le_bytes(take(&mut note)?);
        let fingerprints = (0..=count).map(|_| Fingerprint::decode(&mut note)).collect::<Option<Vec<_>>>()?;
        Some(Entry { first: first.into(), fingerprints })
    });
    entries.take(KEYS_MAX).collect()
}

/// Encodes `entries` as a note. Keeps only the first entry for each key, and stops at the size limit.
pub(super) fn encode(entries: impl Iterator<Item = Entry>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut seen = HashSet::new();
    let distinct = entries.filter(|entry| seen.insert(key_of(&entry.fingerprints)));
    for Entry { first, fingerprints } in distinct.take(KEYS_MAX) {
        let entry_start = bytes.len();
        bytes.extend((first as u16).to_le_bytes());
        bytes.extend(((fingerprints.len() - 1) as u16).to_le_bytes());
        fingerprints.iter().for_each(|fingerprint| fingerprint.encode(&mut bytes));
        if bytes.len() > BYTES_MAX {
            bytes.truncate(entry_start);
            break;
        }
    }
    bytes
}

/// The chains of fingerprints that cover `layers`. Each chain has the input's fingerprint, then one fingerprint per
/// layer. An entry that ends before the last layer is joined with every entry that took its output rows as input.
pub(super) fn covering(entries: &[Entry], layers: Range<usize>) -> Vec<Vec<Fingerprint>> {
    let end = layers.end;
    // Of each entry that has `layer`, the fingerprints from that layer's input up to `end` at most.
    let tails_from = |layer: usize| {
        entries.iter().filter_map(move |entry| {
            let tail = entry.fingerprints.get(layer.checked_sub(entry.first)?..)?;
            if tail.len() <= 1 {
                return None;
            }
            Some(&tail[..tail.len().min(end - layer + 1)])
        })
    };
    let mut chains: Vec<Vec<Fingerprint>> = tails_from(layers.start).map(<[Fingerprint]>::to_vec).collect();
    for layer in layers.clone() {
        let at = layer - layers.start;
        let mut longer = Vec::new();
        for chain in chains {
            let has_layer = chain.len() > at + 1;
            if has_layer {
                longer.push(chain);
            } else {
                for tail in tails_from(layer).filter(|tail| tail[0].id == chain[at].id) {
                    longer.push([&chain[..at], tail].concat());
                }
            }
            longer.truncate(KEYS_MAX);
        }
        chains = longer;
    }
    chains
}
