//! Rotary tables, rounded as in transformers. They use `libm`, because the platforms' functions differ in the last bit.

use coel_kernels::angles::Angles;

/// `base^(-i / count)` for each `i` below `count`.
pub fn frequencies(base: f32, count: usize) -> Vec<f32> {
    let frequency = |index: usize| {
        let exponent = index as f32 / count as f32;
        let power = libm::pow(f64::from(base), f64::from(exponent)) as f32;
        1.0 / power
    };
    (0..count).map(frequency).collect()
}

/// A table with a row for every `axes` consecutive positions. Each position contributes one angle per frequency.
pub fn angles(frequencies: &[f32], axes: usize, positions: impl IntoIterator<Item = usize>) -> Angles {
    let angles = positions.into_iter().flat_map(|at| frequencies.iter().map(move |frequency| at as f32 * frequency));
    let (sin, cos) = angles.map(libm::sincosf).unzip();
    Angles::new(axes * frequencies.len(), cos, sin)
}
