//! Computes the cache keys of an engine's pages, and decides which keys a request may reuse.
//!
//! A key is a hash of one chained [`Fingerprint`] per layer. Rows depend on several precision plans if they continue
//! another plan's pages, or if the plan changes while they are computed. Such rows get a separate key, that of a
//! *blend* of the plans. Pages under a plan's own key are therefore always bit-identical to an uncached run of that
//! plan.

use std::{
    collections::VecDeque,
    iter::once,
    ops::Range,
    sync::{Arc, Mutex},
};

use coel_os::sync::lock;

use super::{
    Input, Lineage, Plan, Provenance, Tolerance,
    fingerprint::{Fingerprint, blend, key_of},
    handle,
    note::{self, Entry, KEYS_MAX},
};

#[derive(Clone, Debug)]
struct Layers {
    fingerprints: Vec<Fingerprint>,
    /// See [`Input::is_stable`].
    is_stable: bool,
    /// Whether any rows were computed under this key. Keys without rows are evicted first, because a rollout changes
    /// one expert at a time and so creates many short-lived plans.
    has_rows: bool,
}

impl Layers {
    fn blend(&self, other: &Self) -> Option<Self> {
        Some(Self {
            fingerprints: blend(&self.fingerprints, &other.fingerprints)?,
            is_stable: self.is_stable && other.is_stable,
            has_rows: false,
        })
    }
}

/// Fingerprints by their key, the most recently used first.
#[derive(Debug, Default)]
struct Recent(VecDeque<(u64, Layers)>);

impl Recent {
    fn get(&self, key: u64) -> Option<&Layers> {
        self.0.iter().find(|(known, _)| *known == key).map(|(_, layers)| layers)
    }

    fn remove(&mut self, key: u64) -> Option<(u64, Layers)> {
        self.0.remove(self.0.iter().position(|(known, _)| *known == key)?)
    }

    fn insert(&mut self, mut layers: Layers) -> u64 {
        let key = key_of(&layers.fingerprints);
        layers.has_rows |= self.remove(key).is_some_and(|(_, known)| known.has_rows);
        if self.0.len() >= KEYS_MAX {
            // Prefer to evict the oldest key without rows. Spare the newest keys, whose first batch may still be
            // running.
            let oldest_without_rows = self.0.iter().rposition(|(_, known)| !known.has_rows);
            let evicted = match oldest_without_rows {
                Some(age) if age >= KEYS_MAX / 8 => age,
                _ => KEYS_MAX - 1,
            };
            self.0.remove(evicted);
        }
        self.0.push_front((key, layers));
        key
    }

    /// Returns the key of the blend of `keys`, and marks each of them as recently used.
    fn blend(&mut self, keys: &[u64]) -> Option<u64> {
        let mut all = self.get(*keys.first()?)?.clone();
        for key in keys {
            let used = self.remove(*key)?;
            self.0.push_front(used);
            let (_, layers) = &self.0[0];
            all = all.blend(layers)?;
        }
        Some(self.insert(all))
    }
}

#[derive(Debug, Default)]
struct Known {
    layers: Range<usize>,
    /// The fingerprints of single layers, by arrangement.
    plans: Recent,
    /// The input's fingerprint and the chained fingerprints of the layers, by page key.
    pages: Recent,
    /// `None` if only the present plan's pages are reused.
    tolerance: Option<Arc<Tolerance>>,
    /// The loss of the engine's layers under the latest plan.
    present_loss: u64,
}

impl Known {
    fn page_key(&mut self, input: Input, arrangement: u64) -> u64 {
        let (Some(upstream), Some(plan)) = (input.provenance, self.plans.get(arrangement)) else {
            // There are no fingerprints to chain, so the key is a plain hash and is not recorded.
            let upstream = input.provenance.map_or_else(Vec::new, |it| it.rows.id.to_vec());
            return handle(&[&upstream, &input.options, &arrangement.to_le_bytes()]);
        };
        let chained = plan.fingerprints.iter().scan(upstream.rows, |rows, layer| {
            *rows = rows.then(layer, &input.options);
            Some(*rows)
        });
        let layers = Layers {
            fingerprints: once(upstream.rows).chain(chained).collect(),
            is_stable: plan.is_stable && input.is_stable,
            has_rows: false,
        };
        self.pages.insert(layers)
    }

    fn stable(&self, key: u64) -> Option<&[Fingerprint]> {
        self.pages.get(key).filter(|layers| layers.is_stable).map(|layers| layers.fingerprints.as_slice())
    }

    /// The predicted loss of all layers up to this engine's last, assuming that no stage reuses cached pages.
    fn present_loss(&self, upstream: Option<Provenance>) -> u64 {
        upstream.map_or(0, |it| it.present_loss).saturating_add(self.present_loss)
    }
}

/// An engine's keys. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Keys(Arc<Mutex<Known>>);

impl Keys {
    pub(crate) fn new(layers: Range<usize>) -> Self {
        Self(Arc::new(Mutex::new(Known { layers, ..Known::default() })))
    }

    /// Makes `plan` the present one, and returns the id of its arrangement.
    pub(crate) fn adopt(&self, plan: &Plan<'_>) -> u64 {
        let mut known = lock(&self.0);
        let fingerprints = plan.fingerprints(known.layers.clone());
        known.present_loss = fingerprints.iter().map(|fingerprint| fingerprint.loss).fold(0, u64::saturating_add);
        known.tolerance = plan.sources.tolerance.clone().filter(|tolerance| !tolerance.is_strict);
        known.plans.insert(Layers { fingerprints, is_stable: plan.sources.opaque.is_none(), has_rows: false })
    }

    /// The blended arrangement for a batch during which the arrangement changed from `began` to `ended`. `None` if the
    /// batch's rows cannot be cached.
    pub(crate) fn between(&self, began: u64, ended: u64) -> Option<u64> {
        let mut known = lock(&self.0);
        // Blends are cached only if pages of other plans may be reused.
        known.tolerance.as_ref()?;
        known.plans.blend(&[began, ended])
    }

    /// The key of pages that are computed from `input` under `arrangement` alone.
    pub(crate) fn page_key(&self, input: Input, arrangement: u64) -> u64 {
        lock(&self.0).page_key(input, arrangement)
    }

    /// The keys whose pages a request may reuse: its [own](Self::page_key), then those of tolerated plans.
    pub(crate) fn usable(&self, input: Input, arrangement: u64) -> Vec<u64> {
        let mut known = lock(&self.0);
        let key = known.page_key(input, arrangement);
        let mut usable = vec![key];
        let Some(tolerance) = &known.tolerance else { return usable };
        let Some(last) = known.pages.get(key).and_then(|layers| layers.fingerprints.last()) else { return usable };
        // Compare with the loss under the current plans, not with the input's actual loss. Otherwise the tolerated
        // extra loss would compound from stage to stage.
        let present = Fingerprint { loss: known.present_loss(input.provenance), ..*last };
        let is_tolerated =
            |layers: &Layers| layers.fingerprints.last().is_some_and(|it| tolerance.accepts(it, &present));
        for (other_key, layers) in &known.pages.0 {
            if *other_key != key && layers.has_rows && is_tolerated(layers) {
                usable.push(*other_key);
            }
        }
        usable
    }

    /// The key of rows that depend on pages of all `keys`. `None` if there are none, or the rows cannot be cached.
    /// Also records that the returned key has rows.
    pub(crate) fn join(&self, keys: impl IntoIterator<Item = u64>) -> Option<u64> {
        let mut keys: Vec<u64> = keys.into_iter().collect();
        keys.dedup();
        let mut known = lock(&self.0);
        let key = match keys[..] {
            [key] => key,
            _ if known.tolerance.is_some() => known.pages.blend(&keys)?,
            _ => return None,
        };
        if let Some((_, layers)) = known.pages.0.iter_mut().find(|(other, _)| *other == key) {
            layers.has_rows = true;
        }
        Some(key)
    }

    /// The 256-bit identity of each layer's pages under `key`. `None` if they must not be on disk.
    pub(crate) fn identities(&self, key: u64) -> Option<Vec<[u8; 32]>> {
        // The first fingerprint is the input's.
        Some(lock(&self.0).stable(key)?.iter().skip(1).map(|fingerprint| fingerprint.id).collect())
    }

    /// The provenance to send to the next stage with output rows of `lineage`. `upstream` is the provenance that this
    /// stage received.
    pub(crate) fn provenance(&self, lineage: Lineage, upstream: Option<Provenance>) -> Option<Provenance> {
        let known = lock(&self.0);
        Some(Provenance { rows: *known.stable(lineage.0)?.last()?, present_loss: known.present_loss(upstream) })
    }

    /// The model's stored `note` with `key` added, or `None` if it needs no change.
    pub(crate) fn save(&self, key: u64, note: &[u8]) -> Option<Vec<u8>> {
        let known = lock(&self.0);
        let entry = Entry { first: known.layers.start, fingerprints: known.stable(key)?.to_vec() };
        drop(known);
        let entries = note::decode(note);
        (!entries.contains(&entry)).then(|| note::encode(once(entry).chain(entries)))
    }

    /// Merges this node's note, `own`, with the note of a `peer` that used to run some of the layers. Loads the merged
    /// note's keys, and returns that note.
    pub(crate) fn merge(&self, own: &[u8], peer: &[u8]) -> Vec<u8> {
        // Interleave the two notes, so that the newest entries of both survive the size limit.
        let mut entries: Vec<_> =
            [own, peer].into_iter().flat_map(|it| note::decode(it).into_iter().enumerate()).collect();
        entries.sort_by_key(|(age, _)| *age);
        let merged = note::encode(entries.into_iter().map(|(_, entry)| entry));
        self.load(&merged);
        merged
    }

    /// Learns the keys in a stored `note` that cover the engine's layers.
    pub(crate) fn load(&self, note: &[u8]) {
        let layers = lock(&self.0).layers.clone();
        let chains = note::covering(&note::decode(note), layers);
        let mut known = lock(&self.0);
        for fingerprints in chains.into_iter().rev() {
            // A known key keeps its fingerprints, since their predicted loss is more recent than the note's.
            let fingerprints = match known.pages.get(key_of(&fingerprints)) {
                Some(layers) => layers.fingerprints.clone(),
                None => fingerprints,
            };
            known.pages.insert(Layers { fingerprints, is_stable: true, has_rows: true });
        }
    }
}
