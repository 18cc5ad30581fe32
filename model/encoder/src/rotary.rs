//! Rotary tables, rounded as in transformers. They use `libm`, because the platforms' functions differ in the last bit.

use coel_kernels::angles::Angles;

/// `base^(-i / count)` for each `i` below `count`.
pub fn frequencies(base: f32, count: usize) -> Vec<f32> {
    (0..count).map(|index| 1.0 / libm::pow(base.into(), (index as f32 / count as f32).into()) as f32).collect()
}

/// A table with a row for every `axes` consecutive positions. Each position contributes one angle per frequency.
pub fn angles(frequencies: &[f32], axes: usize, positions: impl IntoIterator<Item = usize>) -> Angles {
    let angles = positions.into_iter().flat_map(|at| frequencies.iter().map(move |frequency| at as f32 * frequency));
    let (sin, cos) = angles.map(libm::sincosf).unzip();
    Angles::new(axes * frequencies.len(), cos, sin)
}
