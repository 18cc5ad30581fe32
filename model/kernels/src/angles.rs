//! Angles and preprocessing options for rotary position embedding (RoPE).

/// The steps applied to queries and keys between projection and attention, in field order.
pub struct Rotary<'a, V> {
    /// RMS norm weights for queries and keys. A weight's length decides whether it normalizes each head or the whole
    /// row.
    pub norms: Option<[&'a V; 2]>,
    pub eps: f32,
    /// Clamps queries, keys and values to `-clip..=clip`.
    pub clip: Option<f32>,
    /// The angles at each row's position.
    pub angles: &'a Angles,
}

impl<'a, V> From<&'a Angles> for Rotary<'a, V> {
    fn from(angles: &'a Angles) -> Self {
        Self { norms: None, eps: 0.0, clip: None, angles }
    }
}

/// RoPE cosines and sines for the position of each row, both `[n, half]`.
#[derive(Clone, Debug)]
pub struct Angles {
    half: usize,
    cos: Vec<f32>,
    sin: Vec<f32>,
}

impl Angles {
    /// `cos` and `sin` are `[n, half]`.
    pub fn new(half: usize, cos: Vec<f32>, sin: Vec<f32>) -> Self {
        assert!(cos.len() == sin.len() && cos.len().is_multiple_of(half.max(1)), "one angle for each pair of a head");
        Self { half, cos, sin }
    }

    /// The number of angles per position: half the number of rotated values in a head.
    pub fn half(&self) -> usize {
        self.half
    }

    pub fn cos(&self) -> &[f32] {
        &self.cos
    }

    pub fn sin(&self) -> &[f32] {
        &self.sin
    }

    /// Cosines and sines of row `row`.
    pub fn row(&self, row: usize) -> (&[f32], &[f32]) {
        let range = row * self.half..(row + 1) * self.half;
        (&self.cos[range.clone()], &self.sin[range])
    }
}
