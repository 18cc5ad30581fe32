//! Antialiased resizing that gives the bytes of torchvision, which transformers' processors use.
//!
//! Rows are filtered first and then columns, with 16-bit fixed-point weights and 8-bit results after each pass. The
//! platform's math library is not used, so every machine gives the same bytes.

use std::f64::consts::PI;

use serde::{Deserialize, Serialize};

use crate::pixels::{Pixels, Size};

/// A window's weights are padded with zeros to a multiple of this, so that dot products vectorize without a tail.
const LANES: usize = 8;
/// The most fractional bits of a weight.
const BITS_MAX: u32 = 22;

/// A resampling filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Filter {
    Bilinear,
    Bicubic,
    Lanczos,
}

impl Filter {
    fn radius(self) -> f64 {
        match self {
            Self::Bilinear => 1.0,
            Self::Bicubic => 2.0,
            Self::Lanczos => 3.0,
        }
    }

    /// The weight at the distance `x`.
    fn weight(self, x: f64) -> f64 {
        let sinc = |x: f64| if x == 0.0 { 1.0 } else { libm::sin(x * PI) / (x * PI) };
        if x >= self.radius() {
            return 0.0;
        }
        match self {
            Self::Bilinear => 1.0 - x,
            Self::Bicubic if x < 1.0 => (1.5 * x - 2.5) * x * x + 1.0,
            Self::Bicubic => ((-0.5 * x + 2.5) * x - 4.0) * x + 2.0,
            Self::Lanczos => sinc(x) * sinc(x / 3.0),
        }
    }
}

/// The filter along one axis.
struct Axis {
    /// For each output pixel, its first input pixel and the weights from there on.
    windows: Vec<(usize, Vec<i16>)>,
    /// Fractional bits of the weights: as many as the largest weight leaves.
    bits: u32,
}

impl Axis {
    fn new(filter: Filter, from: usize, to: usize) -> Self {
        let scale = from as f64 / to as f64;
        // Scaling down widens the filter, which antialiases.
        let radius = filter.radius() * scale.max(1.0);
        let step = 1.0 / scale.max(1.0);
        let window = |index: usize| {
            let center = scale * (index as f64 + 0.5);
            let start = (center - radius + 0.5) as usize;
            let end = from.min((center + radius + 0.5) as usize);
            let weight = |at: usize| filter.weight(((at as f64 - center + 0.5) * step).abs());
            let mut weights: Vec<f64> = (start..end).map(weight).collect();
            let total: f64 = weights.iter().sum();
            weights.iter_mut().for_each(|weight| *weight /= total);
            (start, weights)
        };
        let exact: Vec<_> = (0..to).map(window).collect();
        let largest = exact.iter().flat_map(|(_, weights)| weights).copied().fold(0.0, f64::max);
        let next_bit_overflows = |bits: &u32| largest * f64::from(2u32 << bits) + 0.5 >= 32768.0;
        let bits = (1..BITS_MAX).find(next_bit_overflows).unwrap_or(BITS_MAX);
        let windows = exact.into_iter().map(|(start, weights)| (start, to_fixed_point(&weights, bits))).collect();
        Self { windows, bits }
    }

    /// Converts a fixed-point sum to the nearest byte.
    fn round(&self, sum: i32) -> u8 {
        ((sum + (1 << (self.bits - 1))) >> self.bits).clamp(0, 255) as u8
    }
}

/// `weights` with `bits` fractional bits, padded to a multiple of [`LANES`].
fn to_fixed_point(weights: &[f64], bits: u32) -> Vec<i16> {
    let mut fixed = vec![0; weights.len().next_multiple_of(LANES)];
    for (fixed, weight) in fixed.iter_mut().zip(weights) {
        *fixed = (weight * f64::from(1u32 << bits)).round() as i16;
    }
    fixed
}

impl Pixels {
    /// This image at `size`, which must not be empty.
    #[must_use]
    pub fn resized(mut self, size: Size, filter: Filter) -> Self {
        if size.width != self.size.width {
            self.filter_rows(&Axis::new(filter, self.size.width, size.width));
        }
        if size.height != self.size.height {
            self.filter_columns(&Axis::new(filter, self.size.height, size.height));
        }
        self
    }

    fn filter_rows(&mut self, axis: &Axis) {
        let mut rgb = Vec::with_capacity(axis.windows.len() * self.size.height * 3);
        // One row of each channel, with room for the padding of the last window.
        let mut planes = [(); 3].map(|()| vec![0; self.size.width + LANES]);
        for row in self.rgb.as_chunks::<3>().0.chunks_exact(self.size.width) {
            for (channel, plane) in planes.iter_mut().enumerate() {
                plane.iter_mut().zip(row).for_each(|(value, pixel)| *value = i16::from(pixel[channel]));
            }
            for (start, weights) in &axis.windows {
                for plane in &planes {
                    let products = weights.iter().zip(&plane[*start..]).map(|(a, b)| i32::from(*a) * i32::from(*b));
                    rgb.push(axis.round(products.sum()));
                }
            }
        }
        self.size.width = axis.windows.len();
        self.rgb = rgb;
    }

    fn filter_columns(&mut self, axis: &Axis) {
        let mut sums = vec![0; self.size.width * 3];
        let mut rgb = Vec::with_capacity(axis.windows.len() * sums.len());
        for (start, weights) in &axis.windows {
            sums.fill(0);
            for (&weight, row) in weights.iter().zip(self.rgb[start * sums.len()..].chunks_exact(sums.len())) {
                sums.iter_mut().zip(row).for_each(|(sum, value)| *sum += i32::from(weight) * i32::from(*value));
            }
            rgb.extend(sums.iter().map(|sum| axis.round(*sum)));
        }
        self.size.height = axis.windows.len();
        self.rgb = rgb;
    }
}
