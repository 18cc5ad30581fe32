//! Finds the best precision at which a set of nodes can supply a model's trunk from disk.

use std::ops::Range;

use coel_common::inventory::range_needs;
use coel_store::{Manifest, ModelId, Nesting, Precision, Slice};
use coel_weights::config::ModelSpec;
use coel_weights::parts::PartKind;

use super::Offer;

/// The highest precision at which `holders` together have the trunk of `layers`; `None` if some part is missing. A
/// holder that has not advertised its blobs is assumed to have all of them.
pub fn best_trunk(
    model: ModelId,
    manifest: &Manifest,
    spec: &ModelSpec,
    layers: &Range<usize>,
    holders: &[Option<&Offer>],
) -> Option<Precision> {
    let lists = holders.iter().map(|offer| {
        let partial = offer.filter(|offer| !offer.has_all_of(model))?;
        partial.holds.as_ref().filter(|holds| holds.model() == model)
    });
    // A holder without a list has every blob, or is assumed to.
    let Some(lists) = lists.collect::<Option<Vec<_>>>() else { return Some(Precision::Exact) };
    let best = |index| precision(manifest, |slice| lists.iter().any(|holds| holds.has_trunk(index, slice)));
    needed_parts(manifest, spec, layers).map(best).min().unwrap_or(Some(Precision::Exact))
}

/// The indices in `manifest.trunk` of the parts that `layers` need.
pub(crate) fn needed_parts(
    manifest: &Manifest,
    spec: &ModelSpec,
    layers: &Range<usize>,
) -> impl Iterator<Item = usize> {
    let kind = |index: usize| PartKind::Trunk { name: manifest.trunk[index].name.clone() };
    (0..manifest.trunk.len()).filter(move |index| range_needs(spec, layers, &kind(*index)))
}

/// The best precision of a part, given the slices for which `has` is true.
pub(crate) fn precision(manifest: &Manifest, has: impl Fn(Slice) -> bool) -> Option<Precision> {
    match [Slice::Exact, Slice::Base, Slice::Refine].map(has) {
        [true, ..] => Some(Precision::Exact),
        [_, base, true] if base || Nesting::of(manifest) == Nesting::Separate => Some(Precision::Q8),
        [_, base, _] => base.then_some(Precision::Q4),
    }
}
