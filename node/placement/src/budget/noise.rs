//! Treats measurements that differ only by noise as equal.

use std::collections::BTreeMap;

/// Measurements on busy machines vary by up to this factor.
const NOISE_FACTOR: f64 = 2.0;

/// Whether two measurements differ by no more than noise.
pub(crate) fn within_noise(a: f64, b: f64) -> bool {
    a <= b * NOISE_FACTOR && b <= a * NOISE_FACTOR
}

/// Replaces each cluster of similar values with a single value.
pub(crate) fn level<K: Ord>(figures: BTreeMap<K, f64>) -> BTreeMap<K, f64> {
    let mut sorted: Vec<_> = figures.into_iter().collect();
    sorted.sort_by(|(_, a), (_, b)| a.total_cmp(b));
    level_sorted(&mut sorted);
    sorted.into_iter().collect()
}

/// Sets all values that are within noise of the median to the median, then recurses on the values below and above.
fn level_sorted<K>(figures: &mut [(K, f64)]) {
    let Some(&(_, median)) = figures.get(figures.len() / 2) else { return };
    let below = figures.partition_point(|(_, figure)| *figure < median && !within_noise(*figure, median));
    let (low, rest) = figures.split_at_mut(below);
    let alike_count = rest.partition_point(|(_, figure)| within_noise(*figure, median));
    let (alike, high) = rest.split_at_mut(alike_count);
    alike.iter_mut().for_each(|(_, figure)| *figure = median);
    level_sorted(low);
    level_sorted(high);
}
