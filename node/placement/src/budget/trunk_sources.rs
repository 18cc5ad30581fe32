//! At which precision a model's trunk can be read from the disks of some nodes.

use std::ops::Range;

use coel_common::inventory::range_needs;
use coel_store::{Manifest, ModelId, Precision, Slice};
use coel_weights::config::ModelSpec;
use coel_weights::parts::PartKind;

use super::Offer;

/// The highest precision at which `holders` together have the trunk of `layers`; `None` if they lack a part of it. A holder
/// that has not listed its blobs is assumed to have all of them.
pub fn best_trunk(
    (model, manifest, spec): (ModelId, &Manifest, &ModelSpec),
    layers: &Range<usize>,
    holders: &[Option<&Offer>],
) -> Option<Precision> {
    let lists = holders.iter().map(|offer| {
        offer.filter(|offer| !offer.has_all_of(model))?.holds.as_ref().filter(|holds| holds.model() == model)
    });
    let Some(lists) = lists.collect::<Option<Vec<_>>>() else { return Some(Precision::Exact) };
    let parts = manifest.trunk.iter().enumerate();
    let needed = parts.filter(|(_, part)| range_needs(spec, layers, &PartKind::Trunk { name: part.name.clone() }));
    let best = needed.map(|(index, _)| precision(|slice| lists.iter().any(|holds| holds.has_trunk(index, slice))));
    best.min().unwrap_or(Some(Precision::Exact))
}

/// The best precision of a part of which one `has` these slices.
pub(crate) fn precision(has: impl Fn(Slice) -> bool) -> Option<Precision> {
    match [Slice::Exact, Slice::Base, Slice::Refine].map(has) {
        [true, ..] => Some(Precision::Exact),
        [_, true, true] => Some(Precision::Q8),
        [_, base, _] => base.then_some(Precision::Q4),
    }
}
