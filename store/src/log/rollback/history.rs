//! Digests of recently applied entries, used to compare two logs.

use crate::state::Applied;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The result of looking up another node's digest in this node's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Comparison {
    /// The digests match.
    Same,
    /// The digests differ.
    Other,
    /// The index is not applied yet, or too old.
    Unknown,
}

/// The digests of the most recently applied entries, without gaps. Every snapshot includes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Packed", into = "Packed")]
pub(crate) struct History(VecDeque<Applied>);

/// The encoded form of a history: the first index and the concatenated digests.
#[derive(Serialize, Deserialize)]
struct Packed {
    first: u64,
    #[serde(with = "serde_bytes")]
    digests: Vec<u8>,
}

impl From<History> for Packed {
    fn from(History(entries): History) -> Self {
        let first = entries.front().map_or(0, |first| first.index);
        Self { first, digests: entries.into_iter().flat_map(|applied| applied.digest).collect() }
    }
}

impl TryFrom<Packed> for History {
    type Error = &'static str;

    fn try_from(Packed { first, digests }: Packed) -> Result<Self, Self::Error> {
        let (digests, rest) = digests.as_chunks();
        let is_valid = rest.is_empty() && digests.len() <= History::MAX && first <= u64::MAX - History::MAX as u64;
        if !is_valid {
            return Err("invalid digest history");
        }
        Ok(Self((first..).zip(digests).map(|(index, &digest)| Applied { index, digest }).collect()))
    }
}

impl History {
    /// Maximum length. Each digest takes 16 bytes.
    pub const MAX: usize = 4096;

    /// Appends an entry and keeps only the last `kept`.
    pub fn push(&mut self, applied: Applied, kept: usize) {
        self.0.push_back(applied);
        self.0.drain(..self.0.len().saturating_sub(kept));
    }

    /// The last `count` entries up to and including `index`.
    pub fn until(&self, index: u64, count: usize) -> Self {
        let newest_first = self.0.iter().rev().skip_while(|entry| entry.index > index).take(count);
        Self(newest_first.copied().collect::<Vec<_>>().into_iter().rev().collect())
    }

    /// Appends the entries that follow in `later`, up to a total length of `count`. Does nothing unless `later`
    /// contains this history's last entry.
    pub fn extend_from(&mut self, later: &Self, count: usize) {
        if self.0.len() >= count {
            return;
        }
        let Some(&last) = self.0.back() else { return };
        if let Ok(at) = later.0.binary_search_by_key(&last.index, |entry| entry.index)
            && later.0[at] == last
        {
            let missing = count - self.0.len();
            self.0.extend(later.0.range(at + 1..).take(missing));
        }
    }

    /// Compares another node's last applied entry with this history.
    pub fn compare(&self, other: Applied) -> Comparison {
        // An empty log is a prefix of every log.
        if other == Applied::default() {
            return Comparison::Same;
        }
        let first = self.0.front().map_or(0, |first| first.index);
        let own = other.index.checked_sub(first).and_then(|at| self.0.get(at as usize));
        match own {
            Some(own) if *own == other => Comparison::Same,
            Some(_) => Comparison::Other,
            // The other node has only entries of format 1, which have no digest to compare.
            None if other.index < first && other.digest == [0; 16] => Comparison::Same,
            None => Comparison::Unknown,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::cbor;

    pub fn applied(index: u64, what: u8) -> Applied {
        Applied { index, digest: [what; 16] }
    }

    pub const KEPT: usize = 200;

    #[test]
    fn digests_are_compared_only_at_indexes_in_the_history() {
        let mut history = History::default();
        assert_eq!(history.compare(applied(3, 9)), Comparison::Unknown);
        (3..6).for_each(|index| history.push(applied(index, 1), KEPT));
        for (other, expected) in [
            (applied(2, 9), Comparison::Unknown),
            (applied(4, 1), Comparison::Same),
            (applied(4, 9), Comparison::Other),
            (applied(6, 9), Comparison::Unknown),
            (Applied::default(), Comparison::Same),
        ] {
            assert_eq!(history.compare(other), expected, "{other:?}");
        }
        (6..6 + KEPT as u64).for_each(|index| history.push(applied(index, 1), KEPT));
        assert_eq!(history.0.len(), KEPT);
        assert_eq!(history.compare(applied(6, 2)), Comparison::Other);
        assert_eq!(history.compare(applied(5, 2)), Comparison::Unknown);
    }

    #[test]
    fn a_history_encodes_compactly_and_round_trips() {
        let mut history = History::default();
        assert_eq!(read(&cbor::to_vec(&history).unwrap()), Ok(history.clone()));
        (90..190).for_each(|index| history.push(applied(index, index as u8), KEPT));
        let bytes = cbor::to_vec(&history).unwrap();
        assert!(bytes.len() < 100 * 16 + 30, "{}", bytes.len());
        assert_eq!(read(&bytes), Ok(history));
        let forged = |first, bytes| cbor::to_vec(&Packed { first, digests: vec![0; bytes] }).unwrap();
        for bytes in [forged(0, 17), forged(0, 16 * History::MAX + 16), forged(u64::MAX, 32)] {
            assert!(read(&bytes).is_err());
        }
    }

    fn read(bytes: &[u8]) -> Result<History, String> {
        cbor::from_slice(bytes, 1 << 20).map_err(|error| error.to_string())
    }
}
